//! A MetaServer meets a peer whose release is too old for a rolling upgrade. A mock plays that peer.

use std::path::Path;
use std::process::Command;

use futures::stream::BoxStream;
use minfs::encoding::BASE_FORMAT;
use minfs_proto::admin::ChangeMembersRequest;
use minfs_proto::raft as pb;
use minfs_proto::raft::peer_service_server::{PeerService, PeerServiceServer};
use tokio::sync::oneshot;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use crate::single_server::first_steps::refused;
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::{done, ended, minfs};
use crate::support::process::{program, run_ok};

const STOP_ALL: &str = "the MetaServer release on meta-1 is older than 0.7.0. A rolling upgrade reaches only one release \
    back: stop all servers, and start the new release on each of them";

const UPGRADE_IT: &str = "the MetaServer release on meta-1 is older than 0.7.0. It cannot read the state of this cluster: \
    stop it, and start the release of the other MetaServers";

/// Answers `Identify` as a blank MetaServer of an older release does.
struct OutdatedPeer(pb::IdentifyResponse);

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl PeerService for OutdatedPeer {
    type ReadIndexStream = BoxStream<'static, Result<pb::ReadIndexResponse, Status>>;

    async fn identify(&self, _: Request<pb::IdentifyRequest>) -> Answer<pb::IdentifyResponse> {
        Ok(Response::new(self.0.clone()))
    }

    async fn claim(&self, request: Request<pb::ClaimRequest>) -> Answer<pb::ClaimResponse> {
        let cluster_id = request.into_inner().cluster_id;
        Ok(Response::new(pb::ClaimResponse { cluster_id }))
    }

    async fn announce(&self, _: Request<pb::AnnounceRequest>) -> Answer<pb::AnnounceResponse> {
        Err(Status::unimplemented("announce"))
    }

    async fn check_copy(&self, _: Request<pb::CheckCopyRequest>) -> Answer<pb::CheckCopyResponse> {
        Err(Status::unimplemented("check_copy"))
    }

    async fn propose(&self, _: Request<pb::ProposeRequest>) -> Answer<pb::ProposeResponse> {
        Err(Status::unimplemented("propose"))
    }

    async fn read_index(&self, _: Request<Streaming<pb::ReadIndexRequest>>) -> Answer<Self::ReadIndexStream> {
        Err(Status::unimplemented("read_index"))
    }

    async fn get_state_hashes(
        &self,
        _: Request<pb::GetStateHashesRequest>,
    ) -> Answer<pb::GetStateHashesResponse> {
        Err(Status::unimplemented("get_state_hashes"))
    }
}

/// Runs the mock in the place of node 1, until the result is dropped.
fn start_outdated_peer(cluster: &Cluster) -> oneshot::Sender<()> {
    let node = cluster.node(1);
    let peer = OutdatedPeer(pb::IdentifyResponse {
        name: node.name.clone(),
        incarnation: 77,
        blank: true,
        raft_addr: node.raft_addr.clone(),
        grpc_addr: node.grpc_addr.clone(),
        format: BASE_FORMAT - 1,
        ..Default::default()
    });
    let (_, port) = node.raft_addr.rsplit_once(':').unwrap();
    let incoming = TcpIncoming::bind(format!("127.0.0.1:{port}").parse().unwrap()).unwrap();
    let (running, stopped) = oneshot::channel();
    let server = Server::builder().add_service(PeerServiceServer::new(peer));
    tokio::spawn(server.serve_with_incoming_shutdown(incoming, async {
        let _ = stopped.await;
    }));
    running
}

fn cluster_of(nodes: usize) -> Cluster {
    Cluster::new(Setup {
        names: vec!["meta-0", "meta-1", "meta-2"],
        ..Setup::with_nodes(nodes)
    })
}

fn assert_refused(servers: &str, arguments: &[&str], why: &str) {
    let command = minfs(servers, arguments).spawn().unwrap();
    refused(&ended(command, why), 5, why);
}

#[tokio::test(flavor = "multi_thread")]
async fn old_data_are_only_read_beside_an_outdated_member_and_raised_when_it_stops() {
    let _turn = shared_turn();
    let mut cluster = cluster_of(3);
    // A converted cluster has the oldest format, and all configured nodes are its members.
    let old = tempfile::tempdir().unwrap();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/formats/3.tar.gz");
    run_ok(Command::new("tar").arg("-xzf").arg(archive).current_dir(&old));
    run_ok(
        Command::new(program("metaserver"))
            .args(["convert", "--yes", "--node-id", "meta-0", "--data-dir"])
            .arg(cluster.data_dir(0))
            .arg(old.path().join("meta-0"))
            .current_dir(cluster.dir()),
    );
    let peer = start_outdated_peer(&cluster);
    cluster.start(0);
    cluster.logged(0, STOP_ALL).await;
    let server = cluster.node(0).grpc_addr.clone();
    assert_refused(&server, &["mkdir", "/refused"], STOP_ALL);
    assert!(!done(&server, &["ls", "/"]).is_empty());

    drop(peer);
    cluster.logged(0, "No answer from meta-").await;
    done(&server, &["mkdir", "/accepted"]);

    let _peer = start_outdated_peer(&cluster);
    cluster.logged(0, UPGRADE_IT).await;
    done(&server, &["mkdir", "/still-accepted"]);
    let addition = ChangeMembersRequest {
        add: cluster.node(1).raft_addr.clone(),
        ..Default::default()
    };
    let error = cluster
        .client(0)
        .await
        .change_members(addition)
        .await
        .unwrap_err();
    assert!(error.to_string().contains(UPGRADE_IT), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_cluster_is_formed_with_an_outdated_peer() {
    let _turn = shared_turn();
    let mut cluster = cluster_of(2);
    let _peer = start_outdated_peer(&cluster);
    cluster.bootstrap(0);
    cluster.logged(0, STOP_ALL).await;
    assert_refused(&cluster.node(0).grpc_addr, &["mkdir", "/refused"], STOP_ALL);
    assert!(!cluster.log(0).contains("forming cluster"), "{}", cluster.log(0));
}
