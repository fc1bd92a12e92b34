//! Passes of FSCK: when they begin, and what they order and propose.

use super::super::messages::FsckSummary;
use super::super::passes::{PassError, RunningPass, SliceReader};
use super::*;
use crate::data_servers::messages::Repair;
use crate::testing::removal;

/// A file of one block, placed on DataServers 1 and 2. DataServer 2 has lost it, and 3 is empty.
async fn one_replica_lost() -> Harness {
    let harness = Harness::leading(settings(), 3).await;
    let run = harness.write("/f", 1, &[1, 2]);
    assert_eq!(run.first, BlockId(1));
    harness.reports(1, &[1]);
    harness
}

fn repair(to: u32) -> RepairReplicas {
    RepairReplicas {
        term: 1,
        generation: 0,
        repairs: vec![Repair {
            block: BlockId(1),
            to: ServerId(to),
            from: ids(&[1]),
            bytes: 4,
            is_relocation: false,
        }],
        ..RepairReplicas::default()
    }
}

async fn summary(harness: &Harness) -> Option<FsckSummary> {
    harness.actor.send(GetUpkeepStatus).await.unwrap().fsck
}

#[actix::test]
async fn a_copy_is_ordered_for_a_lost_replica() {
    let mut harness = one_replica_lost().await;
    harness.fsck().await;
    assert_eq!(harness.repairs().await, [repair(2)]);
    harness.nothing_left("no other orders").await;
    let counts = summary(&harness).await.unwrap().counts;
    assert_eq!((counts.blocks, counts.under_replicated), (1, 1));
}

#[actix::test]
async fn nothing_is_ordered_before_the_reports_are_complete() {
    let mut harness = one_replica_lost().await;
    harness.reported.borrow_mut().complete = false;
    harness.fsck().await;
    harness.gc().await;
    harness.nothing_left("the reports are not complete").await;
    assert_eq!(summary(&harness).await, None);
    harness.reported.borrow_mut().complete = true;
    harness.fsck().await;
    assert_eq!(harness.repairs().await, [repair(2)]);
}

#[actix::test]
async fn nothing_is_ordered_before_this_node_has_applied_what_a_majority_committed() {
    let mut harness = one_replica_lost().await;
    let applied = harness
        .state
        .reader()
        .read(|view| view.progress())
        .unwrap()
        .applied
        .unwrap()
        .index;
    for answer in [
        Ok(applied + 1),
        Err(ReadError::NoLeader(None)),
        Err(ReadError::Unavailable("stopping".to_owned())),
    ] {
        *harness.index.borrow_mut() = answer;
        harness.fsck().await;
        harness.gc().await;
        harness.nothing_left("not confirmed").await;
    }
    *harness.index.borrow_mut() = Ok(applied);
    harness.fsck().await;
    assert_eq!(harness.repairs().await, [repair(2)]);
}

#[actix::test]
async fn followers_run_no_passes() {
    let mut harness = one_replica_lost().await;
    harness.becomes(2, Role::Follower).await;
    harness.fsck().await;
    harness.gc().await;
    harness.actor.send(EarlyPassCheckDue).await.unwrap();
    harness.nothing_left("this node follows").await;
    assert!(harness.reports.so_far().await.is_empty());
    assert_eq!(
        harness.actor.send(GetUpkeepStatus).await.unwrap(),
        UpkeepStatus::default()
    );
}

#[actix::test]
async fn a_plan_of_one_term_is_not_carried_out_in_another() {
    for next in [Role::Follower, Role::Leader] {
        let mut harness = one_replica_lost().await;
        harness.confirmations.forget_permits(Semaphore::MAX_PERMITS);
        harness.actor.send(FsckDue).await.unwrap();
        harness.actor.send(GcDue).await.unwrap();
        harness.read_index.next().await;
        harness.read_index.next().await;
        harness.becomes(2, next).await;
        harness.confirmations.add_permits(2);
        harness.idle().await;
        harness.nothing_left("the term is over").await;
        assert_eq!(
            harness.actor.send(GetUpkeepStatus).await.unwrap(),
            UpkeepStatus::default()
        );
    }
}

#[actix::test]
async fn passes_of_fsck_do_not_overlap() {
    let mut harness = one_replica_lost().await;
    harness.confirmations.forget_permits(Semaphore::MAX_PERMITS);
    for _ in 0..3 {
        harness.actor.send(FsckDue).await.unwrap();
    }
    harness.read_index.next().await;
    harness.actor.send(EarlyPassCheckDue).await.unwrap();
    harness.confirmations.add_permits(100);
    harness.idle().await;
    assert_eq!(harness.repair.so_far().await.len(), 1);
}

#[actix::test]
async fn a_record_changes_when_the_copy_is_reported() {
    let mut harness = one_replica_lost().await;
    harness.loses(2);
    harness.fsck().await;
    assert_eq!(harness.repairs().await, [repair(3)]);
    assert_eq!(harness.proposed().await, [], "the copy has not arrived");
    let moved = |harness: &Harness| {
        harness
            .state
            .reader()
            .read(|view| view.moved(BlockId(1)))
            .unwrap()
    };
    assert_eq!(moved(&harness), None);

    harness.reports(3, &[1]);
    harness.fsck().await;
    let op = crate::testing::move_replica(1, 2, 3);
    assert_eq!(harness.proposed().await, [op]);
    assert_eq!(moved(&harness), Some(ids(&[1, 3])));
    let nothing = RepairReplicas {
        term: 1,
        ..RepairReplicas::default()
    };
    assert_eq!(harness.repairs().await, std::slice::from_ref(&nothing));

    // DataServer 2 returns with its block: this replica is surplus now.
    harness.change(2, |report| {
        (report.status, report.alive) = (ServerStatus::Healthy, true)
    });
    harness.reports(2, &[1]);
    harness.fsck().await;
    let surplus = vec![removal(2, 1)];
    let keepers = [(BlockId(1), ids(&[1, 3]))].into();
    assert_eq!(
        harness.repairs().await,
        [RepairReplicas {
            surplus,
            keepers,
            ..nothing
        }]
    );
}

#[actix::test]
async fn a_plan_has_the_generation_of_its_reports() {
    let mut harness = one_replica_lost().await;
    for server in 1..=3 {
        harness.reports(server, &[1]);
    }
    let planned_from = harness.reported.borrow().generation;
    harness.confirmations.forget_permits(Semaphore::MAX_PERMITS);
    harness.actor.send(FsckDue).await.unwrap();
    harness.read_index.next().await;
    // The pass has its reports by now.
    harness.reports(2, &[]);
    harness.confirmations.add_permits(1);
    harness.idle().await;
    let orders = harness.repair.so_far().await;
    assert_eq!(orders.len(), 1);
    assert_eq!(orders[0].generation, planned_from);
    assert_ne!(harness.reported.borrow().generation, planned_from);
}

#[actix::test]
async fn proposals_stop_when_the_leadership_ends_or_one_fails() {
    for fails in [false, true] {
        let mut harness = one_replica_lost().await;
        harness.gate.forget_permits(1 << 20);
        harness.write("/many", 199, &[1, 2]);
        let all: Vec<u64> = (1..=200).collect();
        harness.reports(1, &all);
        harness.reports(3, &all);
        harness.loses(2);
        harness.actor.send(FsckDue).await.unwrap();
        for _ in 0..64 {
            harness.next_proposal().await;
        }
        assert_eq!(harness.proposed().await, [], "64 commands are under way");
        if fails {
            harness
                .answers
                .borrow_mut()
                .push_back(ProposeError::Unknown("lost".to_owned()));
        } else {
            harness.becomes(2, Role::Follower).await;
        }
        harness.gate.add_permits(1);
        harness.idle().await;
        harness.gate.add_permits(1000);
        assert!(
            harness.proposed().await.len() <= 1,
            "the next pass proposes the rest"
        );
    }
}

#[actix::test]
async fn abandoned_writes_are_freed() {
    let mut harness = Harness::leading(
        SchedulerSettings {
            write_lease: Duration::ZERO,
            ..settings()
        },
        2,
    )
    .await;
    let written = harness.write("/written", 1, &[1, 2]);
    let open: Vec<BlockId> = (0..300)
        .map(|n| harness.allocate(&format!("/{n}"), 1, &[1, 2]).first)
        .collect();
    harness.reports(1, &[written.first.0]);
    harness.reports(2, &[written.first.0]);
    harness.fsck().await;
    assert_eq!(summary(&harness).await.unwrap().counts.open_writes, 300);
    let abandon = |runs: &[BlockId]| Op::Upkeep(UpkeepOp::AbandonWrites { runs: runs.to_vec() });
    assert_eq!(
        harness.proposed().await,
        [abandon(&open[..256]), abandon(&open[256..])]
    );
    harness.fsck().await;
    assert_eq!(harness.proposed().await, [], "their blocks are garbage already");
    assert_eq!(summary(&harness).await.unwrap().counts.open_writes, 0);
}

#[actix::test]
async fn fsck_begins_early_when_the_reports_change() {
    let mut harness = Harness::leading(
        SchedulerSettings {
            poll_interval: Duration::from_millis(1),
            ..settings()
        },
        3,
    )
    .await;
    harness.write("/f", 1, &[1, 2]);
    // The first pass of a leader begins when the reports are complete.
    harness.reported.borrow_mut().complete = false;
    for _ in 0..10 {
        harness.reports.next().await;
    }
    harness.idle().await;
    harness.repair.so_far().await;
    let was_ordered = |orders: &RepairReplicas| !orders.repairs.is_empty();
    {
        let mut reported = harness.reported.borrow_mut();
        reported.complete = true;
        reported.servers[0].blocks = [1].into();
        reported.servers[1].blocks = [1].into();
    }
    assert!(!was_ordered(&harness.repair.next().await));
    harness.idle().await;
    // Without a change, no other pass begins.
    harness.reports.so_far().await;
    for _ in 0..20 {
        harness.reports.next().await;
    }
    assert_eq!(harness.repair.so_far().await, []);
    harness.reports(2, &[]);
    assert!(was_ordered(&harness.repair.next().await));
}

#[test]
fn a_cancelled_pass_ends_after_the_present_slice() {
    let state = TestState::empty();
    let (running, cancel) = RunningPass::new(1);
    let state_reader = state.reader();
    let mut reader = SliceReader::new(&state_reader, &cancel);
    assert!(reader.read(|view| view.counters()).is_ok());
    // This happens when the actor is dropped during a pass.
    drop(running);
    std::assert_matches!(reader.read(|view| view.counters()), Err(PassError::Cancelled));
}
