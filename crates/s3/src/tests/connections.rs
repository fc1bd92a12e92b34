//! Tests how the gateway handles silent clients, slow clients, and many connections. The MetaServers run inside the
//! test process.

use std::sync::Arc;
use std::time::Duration;

use minfs_client::testing::{Cluster, Server};
use minfs_client::{Client, Options, Source};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::{OneKey, Settings, serve};

/// How long a test waits for something that should happen without further action.
const EVENTUALLY: Duration = Duration::from_secs(20);

struct Gateway {
    address: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    _servers: Server,
}

async fn gateway(settings: Settings) -> Gateway {
    let servers = Cluster::default().serve();
    let source = Source::servers(&servers.addr).unwrap();
    let client = Client::connect(source, Options::default()).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopped) = oneshot::channel::<()>();
    let stopped = async { drop(stopped.await) };
    let key = Arc::new(OneKey::new("anna", "secret", "anna"));
    Gateway {
        address,
        stop,
        task: tokio::spawn(serve(listener, client, key, settings, stopped)),
        _servers: servers,
    }
}

/// The first line of the answer to a request without a signature.
async fn asked(address: &str) -> String {
    asked_for(address, "/bucket").await
}

async fn asked_for(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    timeout(EVENTUALLY, stream.read_to_string(&mut answer))
        .await
        .unwrap()
        .unwrap();
    answer.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test]
async fn silent_connections_give_way_to_others() {
    let gateway = gateway(Settings {
        connections: 5,
        ..Settings::default()
    })
    .await;
    let mut silent = Vec::new();
    for number in 0..20 {
        let mut stream = TcpStream::connect(&gateway.address).await.unwrap();
        if number % 2 == 0 {
            stream.write_all(b"GET / HTTP/1.1\r\nX-Endless: ").await.unwrap();
        }
        silent.push(stream);
    }
    assert_eq!(asked(&gateway.address).await, "HTTP/1.1 403 Forbidden");
    let mut nothing = [0];
    let ended = timeout(EVENTUALLY, silent[0].read(&mut nothing)).await.unwrap();
    std::assert_matches!(ended, Ok(0) | Err(_), "the oldest one has ended");
}

#[tokio::test]
async fn endless_headers_are_refused() {
    let gateway = gateway(Settings::default()).await;
    let mut stream = TcpStream::connect(&gateway.address).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    let line = format!("X-Long: {}\r\n", "x".repeat(8000));
    for _ in 0..100 {
        if stream.write_all(line.as_bytes()).await.is_err() {
            return;
        }
    }
    let mut answer = Vec::new();
    let read = timeout(EVENTUALLY, stream.read_to_end(&mut answer))
        .await
        .unwrap();
    let refused = answer.starts_with(b"HTTP/1.1 431") || answer.is_empty();
    assert!(refused || read.is_err(), "{}", String::from_utf8_lossy(&answer));
}

#[tokio::test]
async fn the_gateway_stops_although_connections_are_open() {
    let gateway = gateway(Settings::default()).await;
    let _silent = TcpStream::connect(&gateway.address).await.unwrap();
    assert_eq!(asked(&gateway.address).await, "HTTP/1.1 403 Forbidden");
    gateway.stop.send(()).unwrap();
    timeout(EVENTUALLY, gateway.task).await.unwrap().unwrap();
}

#[tokio::test]
async fn whoever_guesses_secrets_gains_nothing_by_more_connections() {
    let gateway = gateway(Settings::default()).await;
    let guess = |_| {
        asked_for(
            &gateway.address,
            "/bucket?AWSAccessKeyId=anna&Expires=9999999999&Signature=guessed",
        )
    };
    let guesses = async || {
        assert_eq!(
            futures::future::join_all((0..10).map(guess)).await,
            ["HTTP/1.1 403 Forbidden"; 10]
        )
    };
    guesses().await;
    let begun = std::time::Instant::now();
    guesses().await;
    assert!(begun.elapsed() >= 10 * minfs_security::Guesses::TURN);
}
