//! Encrypted connections keep the limits of others.

use std::path::Path;

use minfs_security::{Authority, Identity, Mode, Role, Settings, Stream, Tls};

use super::*;

fn tls(dir: &Path, role: Role, name: &str) -> Tls {
    let authority = Authority::open(dir).or_else(|_| Authority::create(dir)).unwrap();
    let identity = Identity {
        role,
        name: name.to_owned(),
    };
    let year = Duration::from_hours(365 * 24);
    let dir = authority.issue(&identity, &[], year).unwrap();
    Tls::open(&Settings {
        tls: Mode::Required,
        dir,
    })
    .unwrap()
}

async fn encrypted(server: &TestServer, tls: &Tls) -> Stream {
    let expected = minfs_security::Expected::any(Role::MetaServer);
    let dial = || TcpStream::connect(server.address);
    tls.connect(&expected, "127.0.0.1", dial).await.unwrap()
}

#[tokio::test]
async fn a_handshake_that_never_ends_costs_a_place_for_a_bounded_time_and_delays_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let limits = ConnectionLimits {
        preface_timeout: Duration::from_secs(2),
        ..no_limits()
    };
    let server = tls(dir.path(), Role::MetaServer, "meta-1");
    let server = TestServer::start_with(server, 2, limits, |_| ()).await;
    let user = tls(dir.path(), Role::User, "ann");

    // The beginning of a handshake: a record of 256 bytes, of which nothing comes.
    let mut silent = server.tcp().await;
    silent.write_all(&[0x16, 3, 1, 1, 0]).await.unwrap();
    let (mut send, connection) = h2::client::handshake(encrypted(&server, &user).await)
        .await
        .unwrap();
    let ended = tokio::spawn(connection);
    poll_fn(|cx| send.poll_ready(cx)).await.unwrap();
    let (answer, _) = send.send_request(request("3"), true).unwrap();
    assert!(answer.await.is_ok());

    // Both places are taken. One is free again when the handshake has taken too long.
    closed(&mut silent).await;
    let (mut send, connection) = h2::client::handshake(encrypted(&server, &user).await)
        .await
        .unwrap();
    tokio::spawn(connection);
    poll_fn(|cx| send.poll_ready(cx)).await.unwrap();
    let (answer, _) = send.send_request(request("3"), true).unwrap();
    assert!(answer.await.is_ok());
    assert!(!ended.is_finished());
}

#[tokio::test]
async fn a_connection_that_must_be_encrypted_gets_an_answer_that_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let server = tls(dir.path(), Role::MetaServer, "meta-1");
    let server = TestServer::start_with(server, 100, no_limits(), |_| ()).await;
    let mut client = server.h2().await;
    let (headers, _, _) = client.call("3").await.unwrap();
    assert_eq!(headers.get("grpc-status").unwrap(), "16");
    assert_eq!(
        server.permits.available_permits(),
        PERMITS,
        "the service was not called"
    );
}
