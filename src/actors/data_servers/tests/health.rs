//! Which DataServers are alive, and which take new blocks.

use super::*;

#[actix::test]
async fn a_new_leader_allocates_at_once_by_the_replicated_statuses() {
    let harness = Harness::new().with_three();
    // The Raft node may plan before the actor knows that this node leads.
    assert!(harness.plan(1).is_ok());
    harness.becomes(1, Role::Leader).await;
    assert!(harness.plan(1).is_ok());
    assert!(harness.reports().await.iter().all(|report| report.alive));
    harness.apply(set_status(2, ServerStatus::Unhealthy));
    let plan = harness.plan(1).unwrap();
    assert_eq!((plan.replication, plan.servers.len()), (3, 2));
    let alive: Vec<bool> = harness
        .reports()
        .await
        .iter()
        .map(|report| report.alive)
        .collect();
    assert_eq!(alive, [true, false, true]);
    harness.apply(set_status(3, ServerStatus::Unhealthy));
    let refusal = harness.plan(1).unwrap_err();
    assert_eq!(refusal.kind, RefusalKind::FailedPrecondition);
    assert_eq!(refusal.message, "need 2 healthy DataServers, have 1");
}

#[actix::test]
async fn servers_that_are_silent_or_full_get_no_blocks() {
    let strict = DataServersSettings {
        heartbeat_timeout: Duration::ZERO,
        ..settings()
    };
    let harness = Harness::with(strict, None).with_three();
    harness.becomes(1, Role::Leader).await;
    assert_eq!(
        harness.plan(1).unwrap_err().message,
        "need 2 healthy DataServers, have 0"
    );
    assert!(harness.reports().await.iter().all(|report| !report.alive));
    assert_eq!(harness.all_reports().await.refused_for_space, 0);

    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    let full = |n| HeartbeatReceived {
        free_space: BLOCK - 1,
        ..heartbeat(n, vec![])
    };
    harness.receive(full(1)).await.unwrap();
    assert_eq!(harness.plan(1).unwrap().servers, [ServerId(2), ServerId(3)]);
    harness.receive(full(3)).await.unwrap();
    assert_eq!(
        harness.plan(1).unwrap_err().message,
        "need 2 healthy DataServers with free space, have 1: 3 are healthy, 2 of them full"
    );
    assert_eq!(harness.all_reports().await.refused_for_space, 1);
    harness.receive(heartbeat(1, vec![])).await.unwrap();
    assert!(harness.plan(1).is_ok());
}

#[actix::test]
async fn the_reports_count_the_refusals_for_space_of_this_term() {
    let harness = Harness::new().with_three();
    for term in [1, 2] {
        harness.becomes(term, Role::Leader).await;
        for n in [1, 2] {
            let full = HeartbeatReceived {
                free_space: BLOCK - 1,
                ..heartbeat(n, vec![])
            };
            harness.receive(full).await.unwrap();
        }
        for refused in 0..3 {
            assert_eq!(harness.all_reports().await.refused_for_space, refused);
            harness.plan(1).unwrap_err();
        }
    }
}

#[actix::test]
async fn successive_allocations_start_at_successive_servers() {
    let harness = Harness::new().with_three();
    harness.apply(register_data_server(4));
    harness.becomes(1, Role::Leader).await;
    let mut placed = Vec::new();
    for _ in 0..4 {
        let plan = harness.plan(1).unwrap();
        let run = BlockRun {
            scheme: None,
            first: BlockId(1),
            count: 1,
            block_size: plan.block_size,
            replication: plan.replication,
            servers: plan.servers,
        };
        placed.extend(run.placed(BlockId(1)));
    }
    placed.sort();
    let even: Vec<ServerId> = (1..=4).flat_map(|n| [ServerId(n); 3]).collect();
    assert_eq!(placed, even);
}

#[actix::test]
async fn silence_makes_a_server_unhealthy_then_down_and_a_heartbeat_healthy_again() {
    let mut harness = Harness::new().with_three();
    let before = Instant::now();
    harness.becomes(1, Role::Leader).await;
    harness.receive(heartbeat(1, vec![])).await.unwrap();
    let after = Instant::now();
    harness.check_health(before + TIMEOUT - MS).await;
    assert_eq!(
        harness.proposed().await,
        [],
        "too early, with and without a heartbeat"
    );

    harness.check_health(after + TIMEOUT).await;
    let unhealthy = (1..=3).map(|n| set_status(n, ServerStatus::Unhealthy));
    assert_eq!(harness.proposed().await, unhealthy.collect::<Vec<_>>());
    harness.reaches(3, ServerStatus::Unhealthy).await;
    harness.check_health(before + THRESHOLD - MS).await;
    assert_eq!(harness.proposed().await, [], "the status is right");

    harness.receive(heartbeat(2, vec![])).await.unwrap();
    assert_eq!(harness.proposed().await, [register_data_server(2)]);
    harness.receive(heartbeat(2, vec![])).await.unwrap();
    harness.check_health(after + TIMEOUT - MS).await;
    assert_eq!(harness.proposed().await, []);

    harness.check_health(after + THRESHOLD).await;
    let down = |n| set_status(n, ServerStatus::Down);
    let proposed = harness.proposed().await;
    assert_eq!(proposed[0], down(1));
    assert_eq!(proposed[2], down(3));
    harness.reaches(3, ServerStatus::Down).await;
    harness.check_health(after + THRESHOLD * 2).await;
    assert!(
        harness
            .proposed()
            .await
            .iter()
            .all(|op| *op != down(1) && *op != down(3))
    );
}

#[actix::test]
async fn every_heartbeat_restarts_the_timeout() {
    let mut harness = Harness::new();
    harness.apply(register_data_server(1));
    harness.becomes(1, Role::Leader).await;
    harness.receive(heartbeat(1, vec![])).await.unwrap();
    let between = Instant::now();
    harness.receive(heartbeat(1, vec![])).await.unwrap();
    harness.check_health(between + TIMEOUT).await;
    assert_eq!(harness.proposed().await, []);
    harness.check_health(Instant::now() + TIMEOUT).await;
    assert_eq!(harness.proposed().await, [set_status(1, ServerStatus::Unhealthy)]);
}

#[actix::test]
async fn a_new_leader_restarts_the_timeouts() {
    let mut harness = Harness::new().with_three();
    harness.apply(set_status(1, ServerStatus::Unhealthy));
    let before = Instant::now();
    harness.becomes(7, Role::Leader).await;
    let after = Instant::now();
    harness.check_health(before + TIMEOUT - MS).await;
    assert_eq!(harness.proposed().await, []);
    harness.check_health(before + THRESHOLD - MS).await;
    let unhealthy = |n| set_status(n, ServerStatus::Unhealthy);
    assert_eq!(harness.proposed().await, [unhealthy(2), unhealthy(3)]);
    harness.reaches(3, ServerStatus::Unhealthy).await;
    harness.check_health(after + THRESHOLD).await;
    assert_eq!(harness.proposed().await.len(), 3, "all down");
}

#[actix::test]
async fn followers_change_no_status() {
    let mut harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    harness.becomes(2, Role::Follower).await;
    harness.check_health(Instant::now() + THRESHOLD).await;
    assert_eq!(harness.proposed().await, []);
}

#[actix::test]
async fn one_change_of_status_is_under_way_and_a_heartbeat_reverts_it() {
    let (mut harness, gate) = Harness::gated();
    harness.apply(register_data_server(1));
    harness.becomes(1, Role::Leader).await;
    let late = Instant::now() + TIMEOUT;
    harness.check_health(late).await;
    harness.check_health(late).await;
    assert_eq!(harness.proposed().await, [set_status(1, ServerStatus::Unhealthy)]);
    // The state still says healthy. The change to unhealthy is applied before this registration.
    let answer = actix::spawn(harness.actor.send(heartbeat(1, vec![])));
    assert_eq!(harness.raft.next().await.op, register_data_server(1));
    gate.add_permits(2);
    assert_eq!(answer.await.unwrap().unwrap(), Ok(vec![]));
    assert_eq!(harness.state.servers()[0].status, ServerStatus::Healthy);
}

#[actix::test]
async fn the_timeout_starts_with_the_registration() {
    let (mut harness, gate) = Harness::gated();
    harness.becomes(1, Role::Leader).await;
    let hasty = HeartbeatReceived {
        deadline: Instant::now(),
        ..heartbeat(1, vec![])
    };
    harness.receive(hasty).await.unwrap_err();
    harness.raft.next().await;
    let registered_after = Instant::now();
    gate.add_permits(1);
    harness.reaches(1, ServerStatus::Healthy).await;
    // The timeout counts from the registration, not from the earlier start of the leadership.
    harness
        .check_health(registered_after + TIMEOUT - Duration::from_nanos(1))
        .await;
    assert_eq!(harness.proposed().await, []);
    harness.check_health(Instant::now() + TIMEOUT).await;
    assert_eq!(harness.proposed().await, [set_status(1, ServerStatus::Unhealthy)]);
}
