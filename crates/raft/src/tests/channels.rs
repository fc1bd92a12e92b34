//! Tests which address a connection to a peer uses, and when the connection closes.

use std::time::Duration;

use minfs_proto::raft as pb;
use pb::raft_service_client::RaftServiceClient;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;

use crate::channels::{Channels, ConnectionClass};
use crate::types::Node;

const LONG: Duration = Duration::from_secs(30);

const PEER: &str = "meta-2";

/// An address at which a peer may listen. It accepts connections and answers nothing.
struct PeerAddress {
    listener: TcpListener,
    address: String,
}

impl PeerAddress {
    async fn new() -> PeerAddress {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        PeerAddress { listener, address }
    }

    fn node(&self) -> Node {
        super::node_at(PEER, self.address.clone())
    }

    async fn connected(&self) -> TcpStream {
        let stream = timeout(LONG, self.listener.accept()).await.unwrap().unwrap().0;
        // Wait for the client's first byte, which shows that it has registered the connection.
        timeout(LONG, stream.peek(&mut [0])).await.unwrap().unwrap();
        stream
    }
}

fn call(channels: &Channels) -> JoinHandle<Result<(), Status>> {
    let mut client = RaftServiceClient::new(channels.get(PEER, ConnectionClass::Peer));
    tokio::spawn(async move { client.vote(pb::VoteRequest::default()).await.map(drop) })
}

#[actix_rt::test]
async fn a_connection_closes_when_its_peer_gets_another_address() {
    let old = PeerAddress::new().await;
    let new = PeerAddress::new().await;
    let channels = Channels::default();
    channels.update_members([&old.node()]);
    let under_way = call(&channels);
    let connection = old.connected().await;

    // The old address still accepts connections, so the socket itself sees no error.
    channels.update_members([&new.node()]);
    timeout(LONG, under_way).await.unwrap().unwrap().unwrap_err();
    closed(connection).await;

    let next = call(&channels);
    new.connected().await;
    next.abort();
}

/// Waits until the client has closed this connection.
async fn closed(mut connection: TcpStream) {
    let mut sent = Vec::new();
    let ended = timeout(LONG, connection.read_to_end(&mut sent)).await;
    assert!(ended.is_ok(), "the connection is still open");
}

#[actix_rt::test]
async fn the_address_of_the_membership_is_tried_before_the_configured_one() {
    let configured = PeerAddress::new().await;
    let recorded = PeerAddress::new().await;
    let channels = Channels::with_configured([(PEER.to_owned(), configured.address.clone())]);
    channels.update_members([&recorded.node()]);
    let first = call(&channels);
    drop(recorded.connected().await);
    timeout(LONG, first).await.unwrap().unwrap().unwrap_err();

    // Now nothing listens there.
    drop(recorded);
    let second = call(&channels);
    configured.connected().await;
    second.abort();
}

#[actix_rt::test]
async fn a_peer_that_has_moved_is_found_where_it_says() {
    let old = PeerAddress::new().await;
    let new = PeerAddress::new().await;
    let channels = Channels::default();
    channels.update_members([&old.node()]);
    let under_way = call(&channels);
    let connection = old.connected().await;
    channels.announce(PEER, &new.address);
    closed(connection).await;
    timeout(LONG, under_way).await.unwrap().unwrap().unwrap_err();
    // The membership is updated only later, so it still has the old address.
    channels.update_members([&old.node()]);
    let next = call(&channels);
    new.connected().await;
    next.abort();
}

#[actix_rt::test]
async fn a_peer_whose_address_has_another_node_is_looked_for_elsewhere() {
    let configured = PeerAddress::new().await;
    let recorded = PeerAddress::new().await;
    let channels = Channels::with_configured([(PEER.to_owned(), configured.address.clone())]);
    channels.update_members([&recorded.node()]);
    let first = call(&channels);
    let connection = recorded.connected().await;
    channels.answered_by_another(PEER);
    closed(connection).await;
    timeout(LONG, first).await.unwrap().unwrap().unwrap_err();
    let next = call(&channels);
    configured.connected().await;
    next.abort();
}
