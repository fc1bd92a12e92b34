//! Deadlines, the limit of requests in flight, and actors that do not answer.

use minfs_proto::ids::InodeId;
use minfs_state::domain::command::Outcome;
use minfs_state::domain::state::BlockRun;
use minfs_state::domain::upkeep::replica_map::testing::run;

use super::*;

fn closed() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(0))
}

/// A leader that answers every request within a second.
async fn with_timeout_of_a_second() -> Rig {
    Rig::leading_with(|settings| settings.request_timeout = Duration::from_secs(1)).await
}

#[actix::test]
async fn a_request_is_answered_in_time_when_an_actor_does_not_answer() {
    let rig = with_timeout_of_a_second().await;
    rig.with(|neighbour, _| {
        neighbour.on_propose = Script::Hold(closed());
        neighbour.on_read = Script::Hold(closed());
        neighbour.on_beat = Script::Hold(closed());
    })
    .await;
    let silent = (
        Code::Unavailable,
        "the Raft node did not answer within 1 s".to_owned(),
    );
    let all = async {
        let (create, stat, blocks) = tokio::join!(rig.create("/f", 2), rig.stat("/"), rig.blocks("/f", 3));
        assert_eq!(
            refused(create),
            (
                Code::DeadlineExceeded,
                "outcome unknown: the Raft node did not answer within 1 s".into()
            )
        );
        assert_eq!(refused(stat), silent);
        assert_eq!(refused(blocks), silent, "nothing was proposed yet");
        let (info, replication, beat) =
            tokio::join!(rig.cluster_info(), rig.replication(""), rig.beat("ds-1", "h:1"));
        assert_eq!(refused(info), silent);
        assert_eq!(refused(replication), silent);
        assert_eq!(
            refused(beat),
            (
                Code::Unavailable,
                "the DataServer registry did not answer within 1 s".into()
            )
        );
        assert!(rig.get_leader().await.leader.is_some());
    };
    tokio::time::timeout(Duration::from_secs(20), all).await.unwrap();
    let deadlines = rig.with(|neighbour, _| neighbour.reads[0].deadline).await;
    assert!(deadlines < Instant::now(), "the deadline is part of the question");
}

#[actix::test]
async fn an_allocation_without_known_addresses_has_an_unknown_outcome() {
    let rig = with_timeout_of_a_second().await;
    rig.with(|neighbour, _| {
        let blocks = BlockRun {
            block_size: BLOCK,
            ..run(9, 1, 1, &[77])
        };
        let inode = InodeId(5);
        neighbour.on_propose = Script::Answer(Ok(Ok(Outcome::Allocated { inode, blocks })));
        // The first read gets a permit. The second one, which waits for DataServer 77, does not.
        neighbour.on_read = Script::Hold(Arc::new(Semaphore::new(1)));
    })
    .await;
    assert_eq!(refused(rig.blocks("/f", 3).await).0, Code::DeadlineExceeded);
}

#[actix::test]
async fn a_request_is_answered_in_time_when_the_leader_does_not_answer() {
    let first = Rig::leading().await;
    first
        .with(|neighbour, _| neighbour.on_beat = Script::Hold(closed()))
        .await;
    let follower = with_timeout_of_a_second().await;
    let addr = first.addr.to_string();
    follower
        .tell(news(2, Role::Follower, Some(leader("meta-9", &addr))))
        .await;
    let (code, _, named) = refusal(follower.beat("ds-1", "h:1").await);
    assert_eq!((code, named), (Code::Unavailable, Some(addr)));
}

#[actix::test]
async fn requests_beyond_the_limit_are_refused_but_get_leader_is_answered() {
    let rig = Rig::leading_with(|settings| settings.max_in_flight = 2).await;
    let gate = closed();
    let held = gate.clone();
    rig.with(move |neighbour, _| neighbour.on_read = Script::Hold(held))
        .await;

    let under_way: Vec<_> = (0..2)
        .map(|_| {
            let mut client = rig.client.clone();
            actix::spawn(async move {
                client
                    .get_node_info(GetNodeInfoRequest { path: "/".into() })
                    .await
            })
        })
        .collect();
    until("both reads wait", async || {
        rig.with(|neighbour, _| neighbour.reads.len()).await == 2
    })
    .await;

    let full = (Code::ResourceExhausted, "too many requests in flight".to_owned());
    assert_eq!(refused(rig.create("/f", 2).await), full);
    assert_eq!(refused(rig.stat("/").await), full);
    assert!(rig.get_leader().await.leader.is_some());
    rig.beat("ds-1", "h:1").await.unwrap();
    assert!(rig.with(|neighbour, _| neighbour.proposals.is_empty()).await);

    gate.add_permits(2);
    for request in under_way {
        request.await.unwrap().unwrap();
    }
    rig.create("/f", 2).await.unwrap();
}

#[actix::test]
async fn connections_beyond_the_limit_serve_only_urgent_requests() {
    let rig = Rig::leading_with(|settings| settings.connections = Capacity { served: 1, excess: 1 }).await;
    rig.stat("/").await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", rig.addr)).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let excess = Rig {
        addr: rig.addr,
        leadership: rig.leadership.clone(),
        members: rig.members.clone(),
        gateway: rig.gateway.clone(),
        neighbour: rig.neighbour.clone(),
        client: MetaServerServiceClient::new(channel.clone()),
        channel,
    };
    let full = (Code::ResourceExhausted, "too many connections".to_owned());
    assert_eq!(refused(excess.stat("/").await), full);
    assert_eq!(refused(excess.create("/f", 2).await), full);
    assert!(excess.get_leader().await.leader.is_some());
    excess.beat("ds-1", "h:1").await.unwrap();
    rig.create("/f", 2).await.unwrap();
}

/// Sends bytes as the body of a call and, unless `ended`, leaves it open. Returns the status of the answer.
async fn send_body(rig: &Rig, path: &str, bytes: &[u8], ended: bool) -> Status {
    let socket = tokio::net::TcpStream::connect(rig.addr).await.unwrap();
    let (mut send, connection) = h2::client::handshake(socket).await.unwrap();
    actix::spawn(connection);
    let request = tonic::codegen::http::Request::post(format!("http://localhost{path}"))
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    let (answer, mut body) = send.send_request(request, false).unwrap();
    body.send_data(bytes::Bytes::copy_from_slice(bytes), ended)
        .unwrap();
    let (head, mut rest) = answer.await.unwrap().into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return status;
    }
    while rest.data().await.transpose().unwrap().is_some() {}
    Status::from_header_map(&rest.trailers().await.unwrap().unwrap()).unwrap()
}

#[actix::test]
async fn a_request_that_never_ends_is_answered_in_time() {
    let rig = with_timeout_of_a_second().await;
    let create = "/dfs_project.MetaServerService/CreateNode";
    let bodies: [&[u8]; 5] = [
        b"",
        b"\0",
        b"\0\0\0\0\x04",
        b"\0\0\0\0\x04\x0a\x02/",
        b"\0\0\0\0\x04\x0a\x02/f",
    ];
    let answers = bodies.map(|body| send_body(&rig, create, body, false));
    let answers = tokio::time::timeout(Duration::from_secs(20), futures::future::join_all(answers));
    for status in answers.await.unwrap() {
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    }
    assert!(rig.with(|neighbour, _| neighbour.proposals.is_empty()).await);
}

#[actix::test]
async fn sync_wal_answers_without_reading_its_stream() {
    let rig = Rig::leading().await;
    let status = send_body(
        &rig,
        "/dfs_project.MetaServerService/SyncWAL",
        b"\0\0\0\x7f",
        false,
    )
    .await;
    assert_eq!(status.code(), Code::Unimplemented);
}

#[actix::test]
async fn a_request_that_is_too_large_is_refused() {
    let rig = Rig::leading().await;
    let mut two = b"\0\0\0\0\x04\x0a\x02/f".to_vec();
    two.extend_from_within(..);
    let announced = |bytes: u32| [&[0][..], &bytes.to_be_bytes()].concat();
    for (rpc, body) in [
        ("CreateNode", announced(u32::MAX)),
        ("CreateNode", announced((1 << 20) + 1)),
        ("Heartbeat", announced((64 << 20) + 1)),
        ("GetLeader", announced(5000)),
        ("CreateNode", two),
    ] {
        let path = format!("/dfs_project.MetaServerService/{rpc}");
        let status = send_body(&rig, &path, &body, false).await;
        assert_eq!(status.code(), Code::InvalidArgument, "{rpc}: {status:?}");
    }
    assert!(rig.with(|neighbour, _| neighbour.proposals.is_empty()).await);
}

#[actix::test]
async fn a_request_is_answered_in_time_when_a_mailbox_is_full() {
    let rig = with_timeout_of_a_second().await;
    rig.with(|_, ctx| ctx.set_mailbox_capacity(1)).await;
    let gate = closed();
    let held = gate.clone();
    rig.with(move |neighbour, _| neighbour.on_read = Script::Hold(held))
        .await;
    let reads = (0..20).map(|_| rig.stat("/"));
    for outcome in futures::future::join_all(reads).await {
        assert_eq!(refused(outcome).0, Code::Unavailable);
    }
    gate.add_permits(100);
    rig.stat("/").await.unwrap();
}

#[actix::test]
async fn a_request_fails_at_once_when_an_actor_has_stopped() {
    let rig = Rig::leading().await;
    rig.with(|_, ctx| ctx.stop()).await;
    until("the neighbour is gone", async || !rig.neighbour.connected()).await;
    let named = Some(rig.addr.to_string());
    let gone = (
        Code::Unavailable,
        "the Raft node has stopped".to_owned(),
        named.clone(),
    );
    assert_eq!(
        refusal(rig.create("/f", 2).await),
        gone,
        "it was not asked: nothing has changed"
    );
    assert_eq!(refusal(rig.stat("/").await), gone);
    let gone = (
        Code::Unavailable,
        "the DataServer registry has stopped".to_owned(),
        named,
    );
    assert_eq!(refusal(rig.beat("ds-1", "h:1").await), gone);
    assert!(rig.get_leader().await.leader.is_some());
}

#[actix::test]
async fn a_proposal_has_an_unknown_outcome_when_the_raft_node_stops() {
    let rig = Rig::leading().await;
    rig.with(|neighbour, _| neighbour.on_propose = Script::Hold(closed()))
        .await;
    let mut client = rig.client.clone();
    let request = creation("/f", 2);
    let create = actix::spawn(async move { client.create_node(request).await });
    until("it is asked", async || {
        rig.with(|neighbour, _| neighbour.proposals.len()).await == 1
    })
    .await;
    rig.with(|_, ctx| ctx.terminate()).await;
    assert_eq!(refused(create.await.unwrap()).0, Code::DeadlineExceeded);
}
