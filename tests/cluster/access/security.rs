//! A secured cluster of real processes: how an open one becomes one, and what it refuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use minfs_client::files::{Content, Files, TransferOptions};
use minfs_client::{Client, Options, Source};
use minfs_proto::admin::Right;
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::write_block_request::Content as Sent;
use minfs_proto::dfs::*;
use minfs_proto::raft::IdentifyRequest;
use minfs_proto::raft::peer_service_client::PeerServiceClient;
use minfs_proto::transport::metadata;
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Authority, Identity, Mode, Role, Tls};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

use crate::support::blocks::{DataServers, content, delete_request, impatient, read_request};
use crate::support::cluster::{Cluster, Setup, connect_with, shared_turn};
use crate::support::requests;
use crate::support::wait::eventually;
use crate::support::writers::Writers;

/// A client that puts files and gets them back, one after the other. None of it may fail.
struct Transfers {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    task: JoinHandle<()>,
}

impl Transfers {
    fn start(client: Client) -> Transfers {
        let stop = Arc::<AtomicBool>::default();
        let done = Arc::<AtomicUsize>::default();
        let ends = stop.clone();
        let count = done.clone();
        let runtime = Handle::current();
        // The future of a transfer must stay on one thread.
        let task = tokio::task::spawn_blocking(move || runtime.block_on(transfer(client, &ends, &count)));
        Transfers { stop, done, task }
    }

    /// Waits for one more file, which was put and got with the servers as they are now.
    async fn go_on(&self) {
        let goal = self.done.load(Ordering::Relaxed) + 2;
        eventually("two more files", async || {
            self.done.load(Ordering::Relaxed) >= goal || self.task.is_finished()
        })
        .await;
    }

    async fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
        self.done.load(Ordering::Relaxed)
    }
}

async fn transfer(client: Client, ends: &AtomicBool, count: &AtomicUsize) {
    let files = Files::new(client, TransferOptions::default());
    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("local");
    let copy = dir.path().join("copy");
    while !ends.load(Ordering::Relaxed) {
        let n = count.load(Ordering::Relaxed);
        // Every other one is small: it takes another way to the DataServers.
        let bytes = content(n as u64, [2_000, 600_000][n % 2]);
        std::fs::write(&local, &bytes).unwrap();
        let from = Content::open(&local).await.unwrap();
        let remote = format!("/file-{n}");
        files.put(from, &remote, &|_| ()).await.unwrap();
        files.get(&remote, &copy, &|_| ()).await.unwrap();
        assert!(
            std::fs::read(&copy).unwrap() == bytes,
            "{remote} came out different"
        );
        count.fetch_add(1, Ordering::Relaxed);
    }
}

/// Whether `client` gets an answer.
async fn is_served(cluster: &Cluster, tls: Tls) -> Result<(), String> {
    let options = Options {
        timeout: Duration::from_secs(2),
        tls,
        ..Options::default()
    };
    let source = Source::servers(&cluster.servers()).unwrap();
    let client = Client::connect(source, options).await.unwrap();
    client
        .list("/")
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

#[tokio::test]
async fn an_open_cluster_is_secured_under_load_and_no_request_fails() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(impatient()).await;
    let mut data = DataServers::started(&cluster, 3).await;
    cluster.certify(&["ds-0", "ds-1", "ds-2"].map(|id| (Role::DataServer, id)));
    let writers = Writers::start(&cluster, 2).await;
    let transfers = Transfers::start(cluster.any_client().await);
    transfers.go_on().await;
    for mode in [Mode::Optional, Mode::Required] {
        cluster.secure(mode);
        for n in cluster.all() {
            assert!(cluster.terminate(n).await.success());
            cluster.start(n);
            cluster.complete().await;
            writers.go_on(10).await;
        }
        let client = cluster.any_client().await;
        for n in 0..data.len() {
            data.terminate(n).await;
            data.start_secured(n, &cluster, mode, &[]);
            data.alive(&client, 3).await;
        }
        transfers.go_on().await;
        let open = is_served(&cluster, Tls::off()).await;
        assert_eq!(open.is_ok(), mode == Mode::Optional, "{open:?}");
    }
    let transferred = transfers.stop().await;
    let all = cluster.all();
    let written = writers.lost_nothing(&cluster, &all).await;
    println!("{written} files created, {transferred} transferred, 0 requests failed");
    let refused = is_served(&cluster, Tls::off()).await.unwrap_err();
    assert!(refused.contains("only encrypted connections"), "{refused}");

    // A renewed certificate is taken up by a running node, and no connection breaks.
    let client = cluster.client(0).await;
    client.create("/before", FileType::Directory).await.unwrap();
    let authority = Authority::open(&cluster.dir().join("security")).unwrap();
    let identity = Identity {
        role: Role::MetaServer,
        name: cluster.node(0).name.clone(),
    };
    let two_years = Duration::from_hours(730 * 24);
    authority.issue(&identity, &[], two_years).unwrap();
    eventually("the next connection gets the new certificate", async || {
        let other = cluster.client(0).await;
        other.list("/").await.unwrap();
        cluster.log(0).contains("new certificates from")
    })
    .await;
    client.create("/after", FileType::Directory).await.unwrap();
}

/// The code of an answer. `Unavailable`: the connection was refused, whatever the client makes of that.
pub(crate) fn code<T>(answer: Result<T, Status>) -> Code {
    match answer.map_err(|status| status.code()) {
        Ok(_) => Code::Ok,
        Err(Code::Cancelled | Code::Unknown | Code::Internal) => Code::Unavailable,
        Err(code) => code,
    }
}

#[tokio::test]
async fn whoever_has_the_wrong_certificate_or_ticket_changes_and_sees_nothing() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup {
        nodes: 1,
        cluster: "{ default_replication: 1 }",
        ..impatient()
    });
    cluster.certify(&[
        (Role::DataServer, "ds-0"),
        (Role::DataServer, "ds-1"),
        (Role::User, "ann"),
    ]);
    cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
    cluster.form().await;
    let mut data = DataServers::new(cluster.servers(), 1);
    let networks = ["--legacy-networks", "127.0.0.0/8"];
    data.start_secured(0, &cluster, Mode::Required, &networks);
    let admin = cluster.any_client().await;
    data.alive(&admin, 1).await;
    cluster.add_user("ann", "/", Right::Read).await;
    cluster.add_user("legacy", "/", Right::Write).await;

    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("local");
    let bytes = content(1, 300_000);
    std::fs::write(&local, &bytes).unwrap();
    let files = Files::new(admin.clone(), TransferOptions::default());
    for path in ["/secret", "/other"] {
        let from = Content::open(&local).await.unwrap();
        files.put(from, path, &|_| ()).await.unwrap();
    }

    metaservers_refuse(&cluster).await;
    dataservers_refuse(&admin, &cluster.tls_of("ann", Mode::Required), &data.addr(0)).await;

    old_clients_have_their_own_port(&cluster, &bytes).await;

    let copy = dir.path().join("copy");
    files.get("/secret", &copy, &|_| ()).await.unwrap();
    assert!(std::fs::read(&copy).unwrap() == bytes, "the file was changed");
    let names: Vec<_> = admin
        .list("/")
        .await
        .unwrap()
        .into_iter()
        .map(|node| node.name)
        .collect();
    assert_eq!(names, ["by an old client", "other", "secret"]);
}

/// Every port of a MetaServer, with valid certificates that are not for it. `intruders` has the invalid ones.
async fn metaservers_refuse(cluster: &Cluster) {
    let named = |name| cluster.tls_of(name, Mode::Required);
    let node = cluster.node(0);
    let denied = Code::PermissionDenied;
    for (who, tls, list, beat, identify) in [
        ("a user", named("ann"), Code::Ok, denied, denied),
        ("a DataServer", named("ds-1"), denied, denied, denied),
        ("a MetaServer", named(&node.name), Code::Ok, Code::Ok, Code::Ok),
    ] {
        let clients = || connect_with(&tls, &node.grpc_addr);
        let directory = GetNodeInfoRequest { path: "/".to_owned() };
        let listed = MetaServerServiceClient::new(clients())
            .get_node_info(directory)
            .await;
        assert_eq!(code(listed), list, "{who} lists");
        // For another DataServer than that of the certificate.
        let leaves = HeartbeatRequest {
            data_server_id: "ds-9".to_owned(),
            leaving: true,
            ..HeartbeatRequest::default()
        };
        let beaten = MetaServerServiceClient::new(clients()).heartbeat(leaves).await;
        assert_eq!(code(beaten), beat, "{who} speaks for a DataServer");
        let mut peer = PeerServiceClient::new(connect_with(&tls, &node.raft_addr));
        assert_eq!(
            code(peer.identify(IdentifyRequest {}).await),
            identify,
            "{who} speaks Raft"
        );
    }
    // Only a MetaServer may say that it forwards the request of somebody else.
    let mut forwarded = tonic::Request::new(CreateNodeRequest {
        path: "/mine".to_owned(),
        ..CreateNodeRequest::default()
    });
    for (name, value) in [(metadata::FORWARDED, "meta"), (metadata::USER, "admin")] {
        forwarded.metadata_mut().insert(name, value.parse().unwrap());
    }
    let mut client = MetaServerServiceClient::new(connect_with(&named("ann"), &node.grpc_addr));
    assert_eq!(code(client.create_node(forwarded).await), denied);
}

fn small_write(metadata: WriteBlockMetadata) -> impl futures::Stream<Item = WriteBlockRequest> {
    let messages = [
        Sent::Metadata(metadata),
        Sent::ChunkData(Bytes::from_static(b"mine")),
    ];
    futures::stream::iter(messages.map(|content| WriteBlockRequest {
        content: Some(content),
    }))
}

/// A DataServer, with tickets that are not for the request. `tls` is that of a user.
async fn dataservers_refuse(admin: &Client, tls: &Tls, addr: &str) {
    let endpoint = minfs_proto::transport::channel::endpoint(addr).unwrap();
    let mut server = DataServerServiceClient::new(tls.connect_lazy(&endpoint, Role::DataServer));
    let block = async |path: &str| admin.locate(path).await.unwrap().blocks.remove(0);
    let secret = block("/secret").await;
    let other = block("/other").await;
    let mut altered = secret.ticket.to_vec();
    // It would allow everything.
    altered[0] = 0xff;
    let none = Code::Unauthenticated;
    let wrong = Code::PermissionDenied;
    for (ticket, read, write) in [
        (secret.ticket.clone(), Code::Ok, wrong),
        (Bytes::new(), none, none),
        (other.ticket, wrong, wrong),
        (altered.into(), wrong, wrong),
    ] {
        let request = ReadBlockRequest {
            block_id: secret.id,
            ticket: ticket.clone(),
            ..ReadBlockRequest::default()
        };
        assert_eq!(code(server.read_block(request).await), read, "{ticket:?}");
        let request = DeleteBlockRequest {
            block_id: secret.id,
            ticket: ticket.clone(),
        };
        assert_eq!(code(server.delete_block(request).await), write, "{ticket:?}");
        let request = CopyBlockRequest {
            block_id: secret.id,
            source_address: addr.to_owned(),
            ticket: ticket.clone(),
        };
        assert_eq!(code(server.copy_block(request).await), write, "{ticket:?}");
        let metadata = WriteBlockMetadata {
            block_id: secret.id,
            ticket: ticket.clone(),
            ..WriteBlockMetadata::default()
        };
        let written = server.write_block(small_write(metadata)).await;
        assert_eq!(code(written), write, "{ticket:?}");
    }
}

/// What the Java SDK does, without encryption and tickets.
async fn old_clients_have_their_own_port(cluster: &Cluster, bytes: &[u8]) {
    let addr = address_for_old_clients(&cluster.node(0).grpc_addr);
    let mut meta = MetaServerServiceClient::new(connect_with(&Tls::off(), &addr));
    let leader = meta
        .get_leader(GetLeaderRequest {})
        .await
        .unwrap()
        .into_inner()
        .leader
        .unwrap();
    assert_eq!(minfs_client::host_port(&leader), addr);
    let located = async |meta: &mut MetaServerServiceClient<_>, path: &str, size| {
        let request = requests::locations(path, size);
        meta.get_block_locations(request).await.unwrap().into_inner()
    };
    let secret = located(&mut meta, "/secret", 0).await.block_locations.remove(0);
    let endpoint = minfs_proto::transport::channel::endpoint(&secret.locations[0]).unwrap();
    let mut data = DataServerServiceClient::new(endpoint.connect_lazy());
    let read = read_request(secret.block_id);
    let mut chunks = data.read_block(read).await.unwrap().into_inner();
    let mut got = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        got.extend(chunk.chunk_data);
    }
    assert!(got == bytes, "an old client reads other bytes");

    let path = "/by an old client";
    let allocated = located(&mut meta, path, 4).await;
    let block = &allocated.block_locations[0];
    let metadata = WriteBlockMetadata {
        block_id: block.block_id,
        replica_locations: block.locations.clone(),
        ..WriteBlockMetadata::default()
    };
    let written = data.write_block(small_write(metadata)).await.unwrap();
    assert!(written.into_inner().success);
    let finalize = requests::finalize(path, allocated.inode, 4, "");
    meta.finalize_write(finalize).await.unwrap();

    let delete = delete_request(secret.block_id);
    assert_eq!(code(data.delete_block(delete).await), Code::PermissionDenied);
    let beat = HeartbeatRequest {
        data_server_id: "ds-0".to_owned(),
        leaving: true,
        ..HeartbeatRequest::default()
    };
    assert_eq!(code(meta.heartbeat(beat).await), Code::PermissionDenied);
}
