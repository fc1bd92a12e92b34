//! Which connection gives way when a port is full. Clients come from several addresses of the loopback interface.

use prometheus_client::encoding::text::encode;

use super::*;

impl TestServer {
    async fn tcp_from(&self, host: u8) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        socket.connect(self.address).await.unwrap()
    }

    /// A client that has made a call. `None`: it was refused.
    async fn served_from(&self, host: u8) -> Option<Client> {
        let mut client = Client::on(self.tcp_from(host).await, &h2::client::Builder::new()).await;
        let (headers, ..) = client.call("1").await.ok()?;
        (headers["excess"] == "false").then_some(client)
    }

    fn closed_for(&self, reason: &str) -> u64 {
        let mut text = String::new();
        let mut registry = crate::observability::metrics::registry();
        self.metrics.register(&mut registry);
        encode(&mut text, &registry).unwrap();
        let name = format!("minfs_connections_closed_total{{port=\"test\",reason=\"{reason}\"}} ");
        let count = text.lines().find_map(|line| line.strip_prefix(&name));
        count.unwrap().parse().unwrap()
    }
}

#[tokio::test]
async fn connections_without_a_request_give_way_also_to_their_own_address() {
    let server = TestServer::start_with(Tls::off(), 4, no_limits(), |port| port.excess = 1).await;
    let mut working = server.served_from(1).await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..10 {
        idle.push(server.tcp().await);
    }
    assert!(server.served_from(1).await.is_some());
    assert!(working.call("1").await.is_ok());
    assert_eq!(
        (server.closed_for("evicted"), server.closed_for("refused")),
        (7, 0)
    );
}

#[tokio::test]
async fn a_flood_does_not_break_the_handshake_of_another_address() {
    let server = TestServer::start_with(Tls::off(), 4, no_limits(), |_| ()).await;
    let slow = server.tcp_from(2).await;
    let mut flood = Vec::new();
    for _ in 0..20 {
        flood.push(server.tcp().await);
    }
    assert!(server.served_from(1).await.is_some());
    let mut slow = Client::on(slow, &h2::client::Builder::new()).await;
    assert!(slow.call("1").await.is_ok());
}

#[tokio::test]
async fn an_address_keeps_all_places_only_until_another_one_comes() {
    for excess in [0, 4] {
        let server = TestServer::start_with(Tls::off(), 4, no_limits(), |port| port.excess = excess).await;
        let mut clients = Vec::new();
        for host in [1, 1, 1, 1, 2, 2] {
            clients.push(server.served_from(host).await.unwrap());
        }
        assert!(server.served_from(2).await.is_none(), "both have half");
        assert_eq!(
            (server.closed_for("evicted"), server.closed_for("refused")),
            (2, 1)
        );
        for client in &mut clients[4..] {
            assert!(client.call("1").await.is_ok());
        }
    }
}

#[tokio::test]
async fn a_port_that_evicts_closes_the_connection_that_was_silent_for_longest() {
    let server = TestServer::start_with(Tls::off(), 2, no_limits(), |port| {
        port.when_full = WhenFull::Evict
    })
    .await;
    let mut old = server.served_from(1).await.unwrap();
    let silent = server.served_from(1).await.unwrap();
    for _ in 0..2 {
        old.call("1").await.unwrap();
    }
    assert!(server.served_from(1).await.is_some());
    silent.closed().await;
    assert!(old.call("1").await.is_ok());
}

#[tokio::test]
async fn unverified_connections_have_a_limit_of_their_own() {
    let server = TestServer::start_with(Tls::off(), 100, no_limits(), |port| port.max_unverified = 1).await;
    let mut first = server.tcp().await;
    let _second = server.tcp().await;
    closed(&mut first).await;
    let served = [server.served_from(1).await, server.served_from(1).await];
    assert!(served.iter().all(Option::is_some));
    assert_eq!(server.closed_for("evicted"), 2);
}

#[tokio::test]
async fn a_port_that_waits_refuses_nobody_and_keeps_verified_connections() {
    let server =
        TestServer::start_with(Tls::off(), 1, no_limits(), |port| port.when_full = WhenFull::Wait).await;
    let mut first = server.served_from(1).await.unwrap();
    let mut second = server.h2().await;
    assert!(first.call("1").await.is_ok());
    drop(first);
    assert!(second.call("1").await.is_ok());
    assert_eq!(
        (server.closed_for("evicted"), server.closed_for("refused")),
        (0, 0)
    );
}
