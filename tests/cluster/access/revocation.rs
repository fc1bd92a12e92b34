//! Stolen certificates: once they are revoked, no server and no client accepts them, and open connections end.

use std::path::Path;
use std::time::Duration;

use minfs_proto::admin::Right;
use minfs_proto::data::direct_reads::{PREFACE, REFUSED, request};
use minfs_proto::dfs::data_server_service_client::DataServerServiceClient;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{FileType, GetNodeInfoRequest};
use minfs_proto::raft::IdentifyRequest;
use minfs_proto::raft::peer_service_client::PeerServiceClient;
use minfs_security::{Authority, Identity, Mode, Role, Settings, Stream, Tls};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;
use tonic::transport::Channel;

use super::security::code;
use crate::support::blocks::{DataServers, impatient, read_request};
use crate::support::cluster::{Cluster, connect_with, shared_turn};
use crate::support::wait::eventually;

/// The ports of the cluster, as somebody reaches them who has a copy of a stolen certificate.
struct Thief {
    who: &'static str,
    tls: Tls,
    addresses: [String; 3],
    /// To a MetaServer's ports for clients and for Raft, and to a DataServer.
    channels: [Channel; 3],
    direct: Stream,
}

impl Thief {
    async fn new(who: &'static str, stolen: &Path, copy: &Path, addresses: [String; 3]) -> Thief {
        std::fs::create_dir(copy).unwrap();
        for name in ["ca.pem", "node.pem", "node.key"] {
            std::fs::copy(stolen.join(name), copy.join(name)).unwrap();
        }
        let settings = Settings {
            tls: Mode::Required,
            dir: copy.to_owned(),
        };
        let tls = Tls::open(&settings).unwrap();
        let mut direct = tls.connect_to(&addresses[2], Role::DataServer).await.unwrap();
        direct.write_all(&PREFACE).await.unwrap();
        Thief {
            who,
            channels: connect(&tls, &addresses),
            tls,
            addresses,
            direct,
        }
    }

    /// Whether the DataServer answers on the connection for direct reads, which was opened before.
    async fn reads_directly(&mut self) -> bool {
        let asked = request(1, b"no ticket").unwrap();
        let stream = &mut self.direct;
        stream.write_all(&asked).await.is_ok()
            && stream.flush().await.is_ok()
            && stream.read_u64().await.is_ok_and(|answer| answer == REFUSED)
    }
}

fn connect(tls: &Tls, addresses: &[String; 3]) -> [Channel; 3] {
    let [clients, raft, data] = addresses;
    let data = minfs_proto::transport::channel::endpoint(data).unwrap();
    [
        connect_with(tls, clients),
        connect_with(tls, raft),
        tls.connect_lazy(&data, Role::DataServer),
    ]
}

/// What each port says.
async fn answers([clients, raft, data]: &[Channel; 3]) -> [Code; 3] {
    let directory = GetNodeInfoRequest { path: "/".to_owned() };
    let without_ticket = read_request(1);
    let mut clients = MetaServerServiceClient::new(clients.clone());
    let mut raft = PeerServiceClient::new(raft.clone());
    let mut data = DataServerServiceClient::new(data.clone());
    [
        code(clients.get_node_info(directory).await),
        code(raft.identify(IdentifyRequest {}).await),
        code(data.read_block(without_ticket).await),
    ]
}

#[tokio::test]
async fn revoked_certificates_are_refused_everywhere_and_servers_get_new_ones() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(impatient());
    let users = [(Role::User, "ann"), (Role::User, "bob")];
    let mut data = DataServers::secured(&mut cluster, 3, &users).await;
    for user in ["ann", "bob"] {
        cluster.add_user(user, "/", Right::Read).await;
    }
    let admin = cluster.any_client().await;
    let leader = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    let node = cluster.node(follower);
    let addresses = [node.grpc_addr.clone(), node.raft_addr.clone(), data.addr(1)];

    let copies = tempfile::tempdir().unwrap();
    let denied = Code::PermissionDenied;
    let no_ticket = Code::Unauthenticated;
    let of_users = [Code::Ok, denied, no_ticket];
    let stolen = [
        ("ann", Role::User, "ann".to_owned(), of_users),
        (
            "a DataServer",
            Role::DataServer,
            "ds-0".to_owned(),
            [denied, denied, no_ticket],
        ),
        (
            "the leader",
            Role::MetaServer,
            cluster.node(leader).name.clone(),
            [Code::Ok, Code::Ok, no_ticket],
        ),
    ];
    let mut thieves = Vec::new();
    for (who, _, name, before) in &stolen {
        let dir = cluster.security_dir(name);
        let copy = copies.path().join(name);
        let mut thief = Thief::new(who, &dir, &copy, addresses.clone()).await;
        assert_eq!(answers(&thief.channels).await, *before, "{who}");
        assert!(thief.reads_directly().await, "{who}");
        thieves.push(thief);
    }
    let bob = connect(&cluster.tls_of("bob", Mode::Required), &addresses);
    assert_eq!(answers(&bob).await, of_users);

    let authority = Authority::open(&cluster.dir().join("security")).unwrap();
    let identities = stolen.map(|(_, role, name, _)| Identity { role, name });
    for (thief, identity) in thieves.iter_mut().zip(&identities) {
        authority.revoke(identity).unwrap();
        let who = thief.who;
        eventually(&format!("{who} is refused"), async || {
            answers(&thief.channels).await == [Code::Unavailable; 3]
        })
        .await;
        assert!(!thief.reads_directly().await, "{who} has an old connection");
        let new = connect(&thief.tls, &thief.addresses);
        assert_eq!(
            answers(&new).await,
            [Code::Unavailable; 3],
            "{who} connects again"
        );
    }

    // The servers themselves are cut off, too, until they have new certificates. They need no restart.
    let others = cluster.others(leader);
    cluster.leader_of(&others).await;
    data.alive(&admin, 2).await;
    assert_eq!(answers(&bob).await, of_users);
    admin.create("/without them", FileType::Directory).await.unwrap();
    let year = Duration::from_hours(365 * 24);
    for identity in &identities {
        authority.issue(identity, &[], year).unwrap();
    }
    cluster.complete().await;
    data.alive(&admin, 3).await;
    for Thief { who, channels, .. } in &thieves {
        assert_eq!(answers(channels).await, [Code::Unavailable; 3], "{who}");
    }
}
