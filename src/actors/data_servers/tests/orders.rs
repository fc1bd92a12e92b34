//! The orders that DataServers get, and when the reports are complete enough for upkeep.

use super::*;
use crate::testing::removal;
use minfs_proto::data::reports::{BlockChanges, digest_of};

impl Harness {
    pub(super) async fn all_reports(&self) -> DataServerReports {
        self.actor.send(GetDataServerReports).await.unwrap()
    }

    async fn generation(&self) -> u64 {
        self.all_reports().await.generation
    }

    async fn counts(&self) -> (usize, usize, usize) {
        let counts = self.actor.send(GetOrders).await.unwrap();
        (
            counts.repairs_running,
            counts.repairs_waiting,
            counts.removals_waiting,
        )
    }

    /// FSCK orders copies from server 1 to server 2, and removals.
    pub(super) async fn fsck(&self, term: u64, blocks: &[u64], surplus: Vec<Removal>) {
        let repair = |&block| Repair {
            block: BlockId(block),
            to: ServerId(2),
            from: vec![ServerId(1)],
            bytes: BLOCK,
            is_relocation: false,
        };
        let plan = RepairReplicas {
            term,
            generation: self.actor.send(GetDataServerReports).await.unwrap().generation,
            repairs: blocks.iter().map(repair).collect(),
            surplus,
            ..RepairReplicas::default()
        };
        self.actor.send(plan).await.unwrap();
    }

    async fn gc(&self, term: u64, replicas: Vec<Removal>) {
        self.actor.send(RemoveGarbage { term, replicas }).await.unwrap();
    }

    /// The answer to a heartbeat.
    pub(super) async fn orders_for(&self, n: u32, blocks: &[u64]) -> Vec<DataServerCommand> {
        self.receive(heartbeat(n, blocks.to_vec())).await.unwrap()
    }
}

fn delete(block: u64) -> DataServerCommand {
    DataServerCommand::Delete(BlockId(block))
}

fn copy(block: u64) -> DataServerCommand {
    DataServerCommand::Copy {
        block: BlockId(block),
        from: "host-1:8001".to_owned(),
    }
}

/// A leader in term 1. Server 1 has blocks 7 and 8, servers 2 and 3 have none.
async fn leader_with_reports() -> Harness {
    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    for (n, blocks) in [(1, vec![7, 8]), (2, vec![]), (3, vec![])] {
        assert_eq!(harness.orders_for(n, &blocks).await, []);
    }
    harness
}

#[actix::test]
async fn orders_go_out_in_the_answers_to_heartbeats() {
    let harness = leader_with_reports().await;
    harness.fsck(1, &[7], vec![removal(1, 8)]).await;
    harness.gc(1, vec![removal(3, 9)]).await;
    assert_eq!(harness.counts().await, (0, 1, 2));
    assert_eq!(harness.orders_for(3, &[9]).await, [delete(9)]);
    assert_eq!(harness.orders_for(1, &[7, 8]).await, [delete(8)]);
    assert_eq!(harness.orders_for(2, &[]).await, [copy(7)]);
    assert_eq!(harness.counts().await, (1, 0, 0));
    assert_eq!(harness.orders_for(2, &[7]).await, []);
    assert_eq!(harness.counts().await, (0, 0, 0));
}

/// The report with the number `sequence`, in which DataServer 1 lists all its blocks.
fn with_damage(sequence: u64, good: &[u64], corrupt: &[u64]) -> HeartbeatReceived {
    let of_good = good.iter().map(|block| digest_of(*block, false));
    let of_corrupt = corrupt.iter().map(|block| digest_of(*block, true));
    let changes = BlockChanges {
        sequence,
        good: good.to_vec(),
        corrupt: corrupt.to_vec(),
        page: Some(0..=u64::MAX),
        digest: of_good.chain(of_corrupt).fold(0, u64::wrapping_add),
        ..BlockChanges::default()
    };
    HeartbeatReceived {
        changes: Some((1, changes)),
        ..heartbeat(1, vec![])
    }
}

#[actix::test]
async fn a_damaged_replica_is_no_source_and_can_be_removed() {
    let harness = leader_with_reports().await;
    harness.fsck(1, &[7], vec![removal(1, 8)]).await;
    let damaged = |sequence| with_damage(sequence, &[], &[7, 8]);
    // Replicas were damaged after the plan: the surplus one may be needed.
    assert_eq!(harness.receive(damaged(1)).await, Ok(vec![]));
    let report = harness.reports().await.remove(0);
    assert_eq!((report.blocks, report.corrupt), ([].into(), [7, 8].into()));
    assert_eq!(harness.orders_for(2, &[]).await, []);
    harness.gc(1, vec![removal(1, 8)]).await;
    assert_eq!(harness.receive(damaged(2)).await, Ok(vec![delete(8)]));
}

#[actix::test]
async fn a_plan_from_before_a_loss_removes_no_surplus() {
    let harness = leader_with_reports().await;
    let generation = harness.actor.send(GetDataServerReports).await.unwrap().generation;
    // A replica is lost between the plan and its arrival.
    assert_eq!(harness.orders_for(1, &[8]).await, []);
    let plan = RepairReplicas {
        term: 1,
        generation,
        surplus: vec![removal(1, 8)],
        ..RepairReplicas::default()
    };
    harness.actor.send(plan).await.unwrap();
    assert_eq!(harness.orders_for(1, &[8]).await, []);
    harness.fsck(1, &[], vec![removal(1, 8)]).await;
    assert_eq!(harness.orders_for(1, &[8]).await, [delete(8)]);
}

#[actix::test]
async fn a_surplus_replica_stays_until_the_others_are_reported_again() {
    let harness = leader_with_reports().await;
    for n in [2, 3] {
        harness.orders_for(n, &[8]).await;
    }
    let plan = RepairReplicas {
        term: 1,
        generation: harness.generation().await,
        surplus: vec![removal(1, 8)],
        keepers: [(BlockId(8), vec![ServerId(2), ServerId(3)])].into(),
        ..RepairReplicas::default()
    };
    for n in [2, 3] {
        harness.actor.send(plan.clone()).await.unwrap();
        assert_eq!(harness.orders_for(1, &[7, 8]).await, [], "{n} is silent");
        harness.orders_for(n, &[8]).await;
    }
    assert_eq!(harness.orders_for(1, &[7, 8]).await, [delete(8)]);
}

#[actix::test]
async fn a_server_is_registered_again_before_it_gets_orders() {
    let harness = leader_with_reports().await;
    harness.apply(set_status(2, ServerStatus::Down));
    harness.fsck(1, &[7], vec![]).await;
    assert_eq!(harness.orders_for(2, &[]).await, [copy(7)]);
    assert_eq!(harness.state.servers()[1].status, ServerStatus::Healthy);
}

#[actix::test]
async fn orders_of_another_term_are_dropped() {
    let harness = leader_with_reports().await;
    for term in [0, 2] {
        harness.fsck(term, &[7], vec![removal(1, 7)]).await;
        harness.gc(term, vec![removal(1, 8)]).await;
        assert_eq!(harness.counts().await, (0, 0, 0));
    }
    harness.fsck(1, &[7], vec![removal(1, 7)]).await;
    harness.gc(1, vec![removal(1, 8)]).await;
    assert_eq!(harness.counts().await, (0, 1, 2));
    harness.becomes(2, Role::Follower).await;
    assert_eq!(harness.counts().await, (0, 0, 0));
    harness.becomes(3, Role::Leader).await;
    assert_eq!(harness.orders_for(1, &[7, 8]).await, []);
    assert_eq!(harness.orders_for(2, &[]).await, []);
    harness.fsck(3, &[7], vec![]).await;
    assert_eq!(harness.orders_for(2, &[]).await, [copy(7)]);
    harness.becomes(4, Role::Leader).await;
    assert_eq!(
        harness.counts().await,
        (0, 0, 0),
        "another leader may have led in between"
    );
}

#[actix::test]
async fn max_concurrent_repairs_bounds_the_copies() {
    let few = DataServersSettings {
        max_concurrent_repairs: 1,
        ..settings()
    };
    let harness = Harness::with(few, None).with_three();
    harness.becomes(1, Role::Leader).await;
    harness.orders_for(1, &[7, 8]).await;
    harness.orders_for(2, &[]).await;
    harness.fsck(1, &[8, 7], vec![]).await;
    assert_eq!(harness.orders_for(2, &[]).await, [copy(8)]);
    assert_eq!(harness.orders_for(2, &[]).await, []);
    assert_eq!(harness.orders_for(2, &[8]).await, [copy(7)]);
}

#[actix::test]
async fn reports_are_complete_when_all_servers_that_are_not_down_reported_or_after_the_timeout() {
    let harness = Harness::new().with_three();
    assert!(!harness.all_reports().await.complete, "a follower has no reports");
    harness.becomes(1, Role::Leader).await;
    assert!(!harness.all_reports().await.complete);
    harness.orders_for(1, &[]).await;
    harness.orders_for(2, &[]).await;
    assert!(!harness.all_reports().await.complete);
    harness.apply(set_status(3, ServerStatus::Unhealthy));
    assert!(!harness.all_reports().await.complete, "server 3 may still report");
    harness.apply(set_status(3, ServerStatus::Down));
    assert!(harness.all_reports().await.complete);
    harness.becomes(2, Role::Leader).await;
    assert!(
        !harness.all_reports().await.complete,
        "they reported in another term"
    );

    let hasty = DataServersSettings {
        heartbeat_timeout: Duration::ZERO,
        ..settings()
    };
    let harness = Harness::with(hasty, None).with_three();
    harness.becomes(1, Role::Leader).await;
    assert!(harness.all_reports().await.complete);
}

#[actix::test]
async fn the_generation_changes_with_events_that_call_for_upkeep() {
    let harness = leader_with_reports().await;
    let mut last = harness.generation().await;
    let mut changed = async |harness: &Harness| {
        let now = harness.generation().await;
        std::mem::replace(&mut last, now) != now
    };
    assert!(!changed(&harness).await);
    harness.orders_for(1, &[8, 7]).await;
    assert!(!changed(&harness).await, "the same report");
    harness.orders_for(1, &[7, 8, 9, 10]).await;
    assert!(!changed(&harness).await, "clients wrote blocks");
    harness.orders_for(1, &[7, 8, 9]).await;
    assert!(changed(&harness).await, "block 10 is lost");
    let damaged = |sequence| with_damage(sequence, &[7, 8, 9], &[50]);
    harness.receive(damaged(1)).await.unwrap();
    assert!(changed(&harness).await, "block 50 is damaged");
    harness.receive(damaged(2)).await.unwrap();
    assert!(!changed(&harness).await, "already counted");

    harness.fsck(1, &[7], vec![]).await;
    harness.orders_for(2, &[]).await;
    assert!(!changed(&harness).await, "the copy is under way");
    harness.orders_for(2, &[7]).await;
    assert!(changed(&harness).await, "the copy has arrived");

    harness.gc(1, vec![removal(1, 9), removal(2, 7)]).await;
    assert_eq!(harness.orders_for(1, &[7, 8, 9]).await, [delete(9)]);
    harness.orders_for(1, &[7, 8]).await;
    assert!(!changed(&harness).await, "removed as ordered");
    harness.orders_for(2, &[]).await;
    assert!(changed(&harness).await, "lost before the order went out");

    harness.check_health(Instant::now() + TIMEOUT).await;
    harness.reaches(3, ServerStatus::Unhealthy).await;
    assert!(changed(&harness).await, "server 3 is unhealthy");
    harness.orders_for(3, &[]).await;
    assert!(changed(&harness).await, "server 3 is healthy again");
    harness.becomes(2, Role::Leader).await;
    assert!(changed(&harness).await, "the reports are dropped");
    harness.orders_for(1, &[]).await; // registered again: it was unhealthy
    harness.orders_for(2, &[]).await;
    changed(&harness).await;
    harness.orders_for(3, &[8]).await;
    assert!(changed(&harness).await, "the first report of server 3");
}

#[actix::test]
async fn a_change_of_status_cancels_the_removal_of_surplus() {
    let harness = leader_with_reports().await;
    harness.fsck(1, &[], vec![removal(1, 7)]).await;
    harness.gc(1, vec![removal(1, 8)]).await;
    harness.check_health(Instant::now() + TIMEOUT).await;
    harness.reaches(3, ServerStatus::Unhealthy).await;
    assert_eq!(
        harness.orders_for(1, &[7, 8]).await,
        [delete(8)],
        "garbage stays garbage"
    );
}

#[actix::test]
async fn a_copy_that_cannot_arrive_is_ordered_again_at_once() {
    for (n, blocks) in [(1, vec![7, 8]), (2, vec![])] {
        for way in ["it stops", "it restarts", "the source loses the block"] {
            let harness = leader_with_reports().await;
            harness.fsck(1, &[7], vec![]).await;
            assert_eq!(harness.orders_for(2, &[]).await, [copy(7)]);
            harness.fsck(1, &[7], vec![]).await;
            assert_eq!(harness.counts().await, (1, 0, 0));
            let id = format!("ds-{n}");
            let connection = None;
            let restarted = HeartbeatReceived {
                connection: 77,
                ..heartbeat(n, blocks.clone())
            };
            match way {
                "it stops" => harness.actor.send(departure(&id, connection)).await.unwrap(),
                "it restarts" => drop(harness.receive(restarted).await.unwrap()),
                _ => drop(harness.orders_for(1, &[8]).await),
            }
            harness.fsck(1, &[7], vec![]).await;
            assert_eq!(harness.counts().await, (0, 1, 0), "{n}: {way}");
        }
    }
}
