//! Heartbeats, registrations and reports.

use minfs_raft::clock::own_ms;

use super::*;

#[actix::test]
async fn only_the_leader_takes_heartbeats() {
    let mut harness = Harness::new();
    assert_eq!(
        harness.receive(heartbeat(1, vec![1])).await,
        Err(HeartbeatError::NotLeader)
    );
    for now in [Role::Learner, Role::Follower, Role::Candidate] {
        harness.becomes(1, now).await;
        assert_eq!(
            harness.receive(heartbeat(1, vec![1])).await,
            Err(HeartbeatError::NotLeader)
        );
    }
    assert_eq!(harness.proposed().await, []);
    assert_eq!(harness.reports().await, []);
}

#[actix::test]
async fn a_new_dataserver_is_registered_once_and_reported() {
    let mut harness = Harness::new();
    let before = own_ms();
    harness.becomes(1, Role::Leader).await;
    assert_eq!(harness.receive(heartbeat(1, vec![9, 7, 8])).await, Ok(vec![]));
    let proposal = harness.raft.next().await;
    assert_eq!(proposal.op, register_data_server(1));
    assert!(
        proposal.forwarded,
        "a proposal of a former leader is not forwarded"
    );
    for _ in 0..3 {
        assert_eq!(harness.receive(heartbeat(1, vec![9, 7, 8])).await, Ok(vec![]));
    }
    assert_eq!(harness.proposed().await, [], "nothing changed");
    let reports = harness.reports().await;
    let reported_ms = reports[0].reported_ms.unwrap();
    assert!((before..=own_ms()).contains(&reported_ms), "{reported_ms}");
    let expected = DataServerReport {
        takes_shards: false,
        addr: "host-1:8001".to_owned(),
        reported_ms: Some(reported_ms),
        blocks: [7, 8, 9].into(),
        total_capacity: 1 << 41,
        ..crate::testing::report(1)
    };
    assert_eq!(reports, [expected]);
}

#[actix::test]
async fn a_server_with_a_new_address_or_status_is_registered_again() {
    let mut harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    let left = departure("ds-1", None);
    harness.actor.send(left).await.unwrap();
    let moved = HeartbeatReceived {
        addr: "elsewhere:9000".to_owned(),
        ..heartbeat(1, vec![])
    };
    assert_eq!(harness.receive(moved).await, Ok(vec![]));
    assert_eq!(harness.proposed().await.len(), 1);
    assert_eq!(harness.state.servers()[0].addr, "elsewhere:9000");
    for lost in [ServerStatus::Unhealthy, ServerStatus::Down] {
        harness.apply(set_status(2, lost));
        assert_eq!(harness.receive(heartbeat(2, vec![])).await, Ok(vec![]));
        assert_eq!(harness.proposed().await, [register_data_server(2)]);
        assert_eq!(harness.state.servers()[1].status, ServerStatus::Healthy);
    }
}

#[actix::test]
async fn two_heartbeats_share_one_registration_and_others_do_not_wait() {
    let (mut harness, gate) = Harness::gated();
    harness.becomes(1, Role::Leader).await;
    let first = actix::spawn(harness.actor.send(heartbeat(1, vec![1])));
    let second = actix::spawn(harness.actor.send(heartbeat(1, vec![1, 2])));
    assert_eq!(harness.raft.next().await.op, register_data_server(1));
    // The mailbox is free meanwhile: other messages are answered.
    assert_eq!(harness.reports().await, []);
    let other = actix::spawn(harness.actor.send(heartbeat(2, vec![])));
    assert_eq!(harness.raft.next().await.op, register_data_server(2));
    let elsewhere = HeartbeatReceived {
        addr: "elsewhere:9000".to_owned(),
        ..heartbeat(1, vec![])
    };
    std::assert_matches!(
        harness.receive(elsewhere).await,
        Err(HeartbeatError::Unavailable(_))
    );
    gate.add_permits(2);
    for answer in [first, second, other] {
        assert_eq!(answer.await.unwrap().unwrap(), Ok(vec![]));
    }
    assert_eq!(harness.proposed().await, [], "one registration each");
    assert_eq!(
        harness.reports().await[0].blocks,
        [1, 2].into(),
        "the report of the later heartbeat"
    );
}

#[actix::test]
async fn a_heartbeat_is_answered_by_its_deadline() {
    let (harness, _gate) = Harness::gated();
    harness.becomes(1, Role::Leader).await;
    let hasty = HeartbeatReceived {
        deadline: Instant::now(),
        ..heartbeat(1, vec![])
    };
    let late = HeartbeatError::Unavailable("registering takes too long".to_owned());
    assert_eq!(harness.receive(hasty).await, Err(late));
}

#[actix::test]
async fn without_a_raft_node_registering_is_unavailable() {
    let harness = Harness::new();
    harness.becomes(1, Role::Leader).await;
    harness.raft.stop().await;
    for _ in 0..2 {
        let gone = HeartbeatError::Unavailable("the raft node has stopped".to_owned());
        assert_eq!(harness.receive(heartbeat(1, vec![])).await, Err(gone));
    }
    harness.apply(register_data_server(1));
    assert_eq!(
        harness.receive(heartbeat(1, vec![])).await,
        Ok(vec![]),
        "a registered server needs no proposal"
    );
    harness.check_health(Instant::now() + THRESHOLD).await;
    harness.check_health(Instant::now() + THRESHOLD).await;
    assert_eq!(harness.reports().await.len(), 1, "the actor goes on");
}

#[actix::test]
async fn the_result_of_the_proposal_answers_the_heartbeat() {
    let refusal = Refusal::invalid_argument("no");
    let unavailable = |why: &str| HeartbeatError::Unavailable(why.to_owned());
    for (answer, expected) in [
        (Err(ProposeError::NotLeader(None)), HeartbeatError::NotLeader),
        (
            Err(ProposeError::Unavailable("later".to_owned())),
            unavailable("later"),
        ),
        (
            Err(ProposeError::Unknown("connection lost".to_owned())),
            unavailable("outcome unknown: connection lost"),
        ),
        (
            Err(ProposeError::Overloaded),
            unavailable("too many proposals in flight"),
        ),
        (
            Err(ProposeError::Refused(refusal.clone())),
            HeartbeatError::Refused(refusal.clone()),
        ),
        (Ok(Err(refusal.clone())), HeartbeatError::Refused(refusal.clone())),
    ] {
        let raft = Probe::new(move |_: &Propose| answer.clone());
        let state = TestState::empty();
        let contacts = watch::Sender::new(Contacts::default());
        let refusals = watch::Sender::default().subscribe();
        let actor = DataServersActor::new(
            settings(),
            state.reader(),
            Clock::default(),
            contacts,
            refusals,
            raft.recipient(),
        )
        .start();
        actor.send(role(1, Role::Leader)).await.unwrap();
        assert_eq!(
            actor.send(heartbeat(1, vec![])).await.unwrap(),
            Err(expected.clone())
        );
    }
}

#[actix::test]
async fn a_heartbeat_is_refused_if_the_leadership_ends_during_the_registration() {
    let (mut harness, gate) = Harness::gated();
    harness.becomes(1, Role::Leader).await;
    let answer = actix::spawn(harness.actor.send(heartbeat(1, vec![1])));
    harness.raft.next().await;
    harness.becomes(2, Role::Follower).await;
    gate.add_permits(1);
    assert_eq!(answer.await.unwrap().unwrap(), Err(HeartbeatError::NotLeader));
}

#[actix::test]
async fn an_unchanged_report_of_100_000_blocks_is_not_proposed() {
    let mut harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    let sent: Vec<u64> = (1..=100_000).rev().collect();
    harness.receive(heartbeat(1, sent.clone())).await.unwrap();
    let before = harness.reports().await[0].blocks.clone();
    assert!(before.iter().eq(1..=100_000));
    harness.receive(heartbeat(1, sent)).await.unwrap();
    assert_eq!(harness.reports().await[0].blocks, before);
    assert_eq!(harness.proposed().await, []);
}

#[actix::test]
async fn a_leadership_of_an_older_term_is_ignored() {
    let harness = Harness::new().with_three();
    harness.becomes(3, Role::Leader).await;
    harness.becomes(2, Role::Follower).await;
    assert_eq!(harness.receive(heartbeat(1, vec![1])).await, Ok(vec![]));
    harness.becomes(4, Role::Follower).await;
    harness.becomes(3, Role::Leader).await;
    assert_eq!(
        harness.receive(heartbeat(1, vec![1])).await,
        Err(HeartbeatError::NotLeader)
    );
}

#[actix::test]
async fn reports_are_dropped_when_the_leadership_ends() {
    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    harness.receive(heartbeat(1, vec![1])).await.unwrap();
    harness.becomes(1, Role::Leader).await;
    assert_eq!(
        harness.reports().await[0].blocks,
        [1].into(),
        "the same leadership"
    );
    harness.becomes(2, Role::Follower).await;
    assert_eq!(harness.reports().await, []);
    harness.becomes(3, Role::Leader).await;
    let blocks: usize = harness
        .reports()
        .await
        .iter()
        .map(|report| report.blocks.len())
        .sum();
    assert_eq!(blocks, 0);
    harness.receive(heartbeat(1, vec![1])).await.unwrap();
    harness.becomes(5, Role::Leader).await;
    assert!(
        harness.reports().await[0].blocks.is_empty(),
        "another leader may have led in between"
    );
}
