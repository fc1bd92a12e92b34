//! Responses that a client reads slowly or never.

use super::*;

/// Settings of a client whose flow control lets the server send no response body.
fn never_reads() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(0);
    builder
}

#[tokio::test]
async fn an_unread_response_holds_its_permit_until_its_connection_is_closed() {
    let server = TestServer::start(ConnectionLimits {
        response_timeout: SHORT,
        ..no_limits()
    })
    .await;
    let mut good = server.h2().await;
    let mut client = server.h2_with(&never_reads()).await;
    let mut answers = Vec::new();
    for _ in 0..3 {
        let (answer, _) = client.send.send_request(request("1000"), true).unwrap();
        answers.push(answer.await.unwrap());
    }
    assert_eq!(server.permits.available_permits(), PERMITS - 3);
    assert_eq!(good.call("100000").await.unwrap().1, 100_000);
    assert_eq!(
        server.permits.available_permits(),
        PERMITS - 3,
        "the responses are not read yet"
    );
    client.closed().await;
    server.wait_for_permits(PERMITS).await;
    assert_eq!(good.call("100000").await.unwrap().1, 100_000);
}

#[tokio::test]
async fn a_client_that_reads_slowly_stays_connected() {
    let server = TestServer::start(ConnectionLimits {
        response_timeout: SHORT,
        ..no_limits()
    })
    .await;
    let mut client = server.h2().await;
    let begun = Instant::now();
    while begun.elapsed() < 4 * SHORT {
        assert_eq!(client.call("300000").await.unwrap().1, 300_000);
    }
}

#[tokio::test]
async fn bytes_of_unread_responses_are_limited() {
    let server = TestServer::start(ConnectionLimits {
        responses: Some(ResponseLimits {
            per_connection: 1 << 20,
            total: 2 << 20,
        }),
        ..no_limits()
    })
    .await;
    let mut waiting = Vec::new();
    for (n, fits) in [(0, true), (1, true), (2, false)] {
        let mut client = server.h2_with(&never_reads()).await;
        let (answer, _) = client.send.send_request(request("1000000"), true).unwrap();
        let (_, mut body) = answer.await.unwrap().into_parts();
        if fits {
            // A second response is beyond the limit of this connection.
            let (answer, _) = client.send.send_request(request("1000000"), true).unwrap();
            let (_, mut second) = answer.await.unwrap().into_parts();
            assert_resource_exhausted(&mut second).await;
        } else {
            assert_resource_exhausted(&mut body).await;
        }
        waiting.push((n, client, body));
    }
    drop(waiting);
    server.wait_for_permits(PERMITS).await;
    assert_eq!(server.h2().await.call("1000000").await.unwrap().1, 1_000_000);
}

async fn assert_resource_exhausted(body: &mut h2::RecvStream) {
    assert!(body.data().await.is_none());
    let trailers = body.trailers().await.unwrap().unwrap();
    let status = Status::from_header_map(&trailers).unwrap();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status:?}");
}

#[tokio::test]
async fn the_server_stops_reading_from_a_client_that_reads_nothing_and_then_closes() {
    let server = TestServer::start(ConnectionLimits {
        response_timeout: 4 * SHORT,
        ..no_limits()
    })
    .await;
    let mut greedy = server.tcp().await;
    greedy
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    greedy.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
    // The server must answer each ping. This client reads no answer.
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];
    let pings = ping.repeat(1000);
    let begun = Instant::now();
    let mut sent = 0;
    while greedy.write_all(&pings).await.is_ok() {
        sent += pings.len();
        assert!(
            begun.elapsed() < EVENTUALLY,
            "the connection is still open after {sent} bytes"
        );
    }
}
