//! How a server and its threads end.

use super::*;

#[tokio::test]
async fn a_stopping_server_refuses_new_connections_and_finishes_open_requests() {
    let mut server = TestServer::start(no_limits()).await;
    let mut client = server.h2().await;
    let (answer, _) = client.send.send_request(request("never"), true).unwrap();
    server.wait_for_permits(PERMITS - 1).await;
    server.stop.take().unwrap().send(()).unwrap();
    let begun = Instant::now();
    while TcpStream::connect(server.address).await.is_ok() {
        assert!(begun.elapsed() < EVENTUALLY);
    }
    assert!(!server.done.is_finished());
    drop(answer);
    timeout(EVENTUALLY, server.done).await.unwrap().unwrap();
}

/// The number of threads of this process whose names begin with `name`.
fn threads_named(name: &str) -> usize {
    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|found| found.starts_with(name)).count()
}

#[tokio::test]
async fn threads_serve_connections_in_turn_and_end_after_the_last_response() {
    let threads = Threads::start(2, "in-turn").unwrap();
    let mut server =
        TestServer::start_with(Tls::off(), 100, no_limits(), |port| port.threads = threads).await;
    let mut served = Vec::new();
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mut client = server.h2().await;
        for _ in 0..2 {
            let (head, bytes, _) = client.call("70000").await.unwrap();
            assert_eq!(bytes, 70_000);
            served.push(head["thread"].to_str().unwrap().to_owned());
        }
        clients.push(client);
    }
    let turns = [0, 0, 1, 1, 0, 0, 1, 1].map(|n| format!("in-turn-{n}"));
    assert_eq!(served, turns);

    // The threads end only after the responses that are not read yet.
    let window = 64 << 10;
    let mut slow = Vec::new();
    for client in &mut clients {
        poll_fn(|cx| client.send.poll_ready(cx)).await.unwrap();
        let (answer, _) = client.send.send_request(request("100000"), true).unwrap();
        slow.push(answer.await.unwrap().into_body());
    }
    drop(server.stop.take());
    assert_eq!(threads_named("in-turn"), 2);
    for mut body in slow {
        let mut bytes = 0;
        while let Some(piece) = body.data().await {
            bytes += piece.as_ref().unwrap().len();
            body.flow_control()
                .release_capacity(piece.unwrap().len())
                .unwrap();
        }
        assert!(bytes > window, "{bytes}");
    }
    timeout(EVENTUALLY, server.done).await.unwrap().unwrap();
    let begun = Instant::now();
    while threads_named("in-turn") > 0 {
        assert!(begun.elapsed() < EVENTUALLY, "the threads do not end");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
