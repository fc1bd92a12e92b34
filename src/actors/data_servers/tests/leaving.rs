//! DataServers that leave get no new blocks until their next heartbeat, unless too few others are left.

use super::*;

impl Harness {
    /// Plans four allocations, and returns all DataServers that they use.
    async fn targets(&self) -> Vec<u32> {
        let mut targets = BTreeSet::new();
        for _ in 0..4 {
            let plan = self.plan(1).unwrap();
            targets.extend(plan.servers.into_iter().map(|server| server.0));
        }
        targets.into_iter().collect()
    }

    async fn left(&self, n: u32, connection: Option<u64>) {
        let id = format!("ds-{n}");
        self.actor.send(departure(&id, connection)).await.unwrap();
    }

    async fn withdrawn(&self, n: u32) {
        let id = format!("ds-{n}");
        self.actor.send(DataServerWithdrawn { id }).await.unwrap();
    }
}

#[actix::test]
async fn a_server_that_left_gets_no_blocks_until_its_next_heartbeat() {
    let harness = leader_of(4).await;
    for way in 0..3 {
        assert_eq!(harness.targets().await, [1, 2, 3, 4]);
        match way {
            0 => harness.left(2, None).await,
            1 => harness.left(2, Some(2)).await,
            _ => harness.withdrawn(2).await,
        }
        assert_eq!(harness.targets().await, [1, 3, 4], "{way}");
        harness.receive(heartbeat(2, vec![])).await.unwrap();
    }
    assert_eq!(harness.targets().await, [1, 2, 3, 4]);
}

#[actix::test]
async fn the_end_of_an_older_connection_is_ignored() {
    let harness = leader_of(4).await;
    let over_another = HeartbeatReceived {
        connection: 77,
        ..heartbeat(2, vec![])
    };
    harness.receive(over_another).await.unwrap();
    harness.left(2, Some(2)).await;
    assert_eq!(harness.targets().await, [1, 2, 3, 4]);
    harness.left(2, Some(77)).await;
    assert_eq!(harness.targets().await, [1, 3, 4]);
}

#[actix::test]
async fn if_too_few_others_are_left_the_servers_that_left_still_get_blocks() {
    let harness = leader_of(4).await;
    for n in 1..=4 {
        harness.withdrawn(n).await;
    }
    assert_eq!(
        harness.targets().await,
        [1, 2, 3, 4],
        "etcd stalled and withdrew all servers"
    );
    // A heartbeat proves that a server is present.
    for n in 1..=3 {
        harness.receive(heartbeat(n, vec![])).await.unwrap();
    }
    assert_eq!(harness.targets().await, [1, 2, 3]);
}

#[actix::test]
async fn a_new_leader_knows_which_servers_were_withdrawn_before() {
    let harness = Harness::new().with_three();
    harness.apply(register_data_server(4));
    harness.becomes(1, Role::Follower).await;
    harness.withdrawn(1).await;
    harness.withdrawn(2).await;
    let back = DataServerAnnounced {
        id: "ds-2".to_owned(),
        addr: "host-2:8002".to_owned(),
    };
    harness.actor.send(back).await.unwrap();
    harness.becomes(2, Role::Leader).await;
    assert_eq!(harness.targets().await, [2, 3, 4]);
}

#[actix::test]
async fn a_server_that_a_new_leader_does_not_hear_gets_no_blocks_when_others_have_sent_two_heartbeats() {
    let harness = leader_of(4).await;
    harness.becomes(2, Role::Leader).await;
    for n in [1, 2, 4] {
        harness.receive(heartbeat(n, vec![])).await.unwrap();
    }
    assert_eq!(
        harness.targets().await,
        [1, 2, 3, 4],
        "the third may still be heard in time"
    );
    harness.receive(heartbeat(1, vec![])).await.unwrap();
    assert_eq!(harness.targets().await, [1, 2, 4]);
    harness.receive(heartbeat(3, vec![])).await.unwrap();
    assert_eq!(harness.targets().await, [1, 2, 3, 4]);
}

#[actix::test]
async fn a_new_leader_gives_a_staged_write_all_replicas_before_it_has_heard_each_server() {
    let harness = Harness::new().with_three();
    harness.becomes(2, Role::Leader).await;
    let elected = Instant::now();
    for n in [1, 1, 2] {
        harness.receive(heartbeat(n, vec![])).await.unwrap();
    }
    let replicas = |is_staged, now| {
        let plan = harness
            .planner
            .borrow_mut()
            .plan_as(is_staged, &Default::default(), 1, 2, now);
        plan.unwrap().servers.len()
    };
    assert_eq!(replicas(true, elected), 3);
    assert_eq!(
        replicas(false, elected),
        2,
        "an old client would not notice a dead one"
    );
    assert_eq!(replicas(true, elected + TIMEOUT / 2), 2);
}
