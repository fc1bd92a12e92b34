//! Limits on connections: their number, and the time of each phase.

use super::*;

#[tokio::test]
async fn a_client_that_does_not_speak_http2_is_disconnected() {
    let server = TestServer::start(ConnectionLimits {
        preface_timeout: SHORT,
        ..no_limits()
    })
    .await;
    let mut idle = server.h2().await;
    let begins: [&[u8]; 3] = [b"", b"PRI * HTTP/2.0\r\n", b"P"];
    for begin in begins {
        let mut silent = server.tcp().await;
        silent.write_all(begin).await.unwrap();
        closed(&mut silent).await;
    }
    let noise: [&[u8]; 3] = [
        b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        &[
            0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
        ],
        &[0; 100],
    ];
    for noise in noise {
        let mut noisy = server.tcp().await;
        noisy.write_all(noise).await.unwrap();
        closed(&mut noisy).await;
    }
    assert_eq!(
        idle.call("10").await.unwrap().1,
        10,
        "a client may be silent after the preface"
    );
}

#[tokio::test]
async fn a_client_that_does_not_answer_pings_is_disconnected() {
    let server = TestServer::start(ConnectionLimits {
        keepalive: (SHORT, SHORT),
        ..no_limits()
    })
    .await;
    let mut idle = server.h2().await;
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    // HEADERS of stream 1, without END_HEADERS, that announce 100 bytes.
    let headers = [0, 0, 100, 1, 1, 0, 0, 0, 1, 0x82];
    let parts: [&[&[u8]]; 3] = [&[], &[&settings], &[&settings, &headers]];
    for parts in parts {
        let mut half = server.tcp().await;
        half.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        for part in parts {
            half.write_all(part).await.unwrap();
        }
        closed(&mut half).await;
    }
    assert_eq!(
        idle.call("10").await.unwrap().1,
        10,
        "a client that answers pings may be silent"
    );
}

#[tokio::test]
async fn excess_connections_are_marked_and_further_ones_are_closed() {
    let server = TestServer::start_with(Tls::off(), 2, no_limits(), |port| port.excess = 1).await;
    let excess = |answer: (http::HeaderMap, usize, _)| answer.0["excess"] == "true";
    let mut first = server.h2().await;
    let mut second = server.h2().await;
    let mut third = server.h2().await;
    assert!(!excess(first.call("1").await.unwrap()));
    assert!(!excess(second.call("1").await.unwrap()));
    assert!(excess(third.call("1").await.unwrap()));
    closed(&mut server.tcp().await).await;
    drop(first.send);
    first.ended.await.unwrap().unwrap();
    let begun = Instant::now();
    loop {
        // The server counts the first connection until its task has ended.
        let mut next = server.h2().await;
        if next.call("1").await.is_ok_and(|answer| !excess(answer)) {
            break;
        }
        assert!(begun.elapsed() < EVENTUALLY);
    }
}

#[tokio::test]
async fn an_excess_connection_is_closed_after_its_timeout() {
    let limits = ConnectionLimits {
        excess_timeout: SHORT,
        ..no_limits()
    };
    let server = TestServer::start_with(Tls::off(), 1, limits, |port| port.excess = 1).await;
    let mut served = server.h2().await;
    assert_eq!(served.call("1").await.unwrap().1, 1);
    let mut excess = server.h2().await;
    assert_eq!(excess.call("1").await.unwrap().1, 1);
    let ended = timeout(EVENTUALLY, excess.ended).await.unwrap();
    assert!(ended.unwrap().is_ok(), "the server sends GOAWAY first");
    assert_eq!(served.call("1").await.unwrap().1, 1);
}

#[tokio::test]
async fn a_connection_that_is_not_verified_is_closed_after_its_timeout() {
    let server = TestServer::start(ConnectionLimits {
        verify_timeout: Some(SHORT),
        ..no_limits()
    })
    .await;
    let mut peer = server.h2().await;
    peer.call("verify").await.unwrap();
    let mut unverified = server.h2().await;
    unverified.call("1").await.unwrap();
    let ended = timeout(EVENTUALLY, unverified.ended).await.unwrap();
    assert!(ended.unwrap().is_ok());
    assert_eq!(peer.call("1").await.unwrap().1, 1);
}

#[tokio::test]
async fn too_many_stream_resets_close_the_connection() {
    let server = TestServer::start(no_limits()).await;
    let mut client = server.tcp().await;
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend([0, 0, 0, 4, 0, 0, 0, 0, 0]);
    for stream in (1..20_000_u32).step_by(2) {
        // HEADERS with END_HEADERS: POST, http, `/`; then RST_STREAM, CANCEL.
        bytes.extend([0, 0, 3, 1, 4]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend([0x83, 0x86, 0x84]);
        bytes.extend([0, 0, 4, 3, 0]);
        bytes.extend(stream.to_be_bytes());
        bytes.extend([0, 0, 0, 8]);
    }
    // The server may close the connection before everything is sent.
    let _ = client.write_all(&bytes).await;
    closed(&mut client).await;
    server.wait_for_permits(PERMITS).await;
}
