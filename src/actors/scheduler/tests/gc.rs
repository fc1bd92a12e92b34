//! Passes of garbage collection: what they delete, release, make garbage and hold back.

use minfs_state::domain::command::Orphan;
use minfs_state::domain::state::GarbageReason;
use minfs_state::domain::upkeep::gc::UnrecordedBlocks;
use minfs_state::storage::testing::release;

use super::super::messages::{AllowMassDelete, GcSummary};
use super::*;
use crate::testing::removal;

fn removals(replicas: &[(u32, u64)]) -> RemoveGarbage {
    RemoveGarbage {
        term: 1,
        replicas: replicas
            .iter()
            .map(|&(server, block)| removal(server, block))
            .collect(),
    }
}

async fn summary(harness: &Harness) -> GcSummary {
    let status = harness.actor.send(GetUpkeepStatus).await.unwrap();
    status.gc.expect("a pass is complete")
}

/// A report counts if it is at least one second younger than the garbage.
fn soon() -> SchedulerSettings {
    SchedulerSettings {
        heartbeat_timeout: Duration::from_secs(1),
        ..settings()
    }
}

#[actix::test]
async fn garbage_is_deleted_and_its_record_released_when_no_server_reports_it() {
    let mut harness = Harness::leading(soon(), 3).await;
    harness.write("/f", 2, &[1, 2]);
    harness.reports(1, &[1, 2]);
    harness.reports(2, &[1, 2]);
    harness.gc().await;
    assert_eq!(
        harness.remove.so_far().await,
        [removals(&[])],
        "the blocks belong to a file"
    );

    harness.delete("/f");
    harness.gc().await;
    let all = removals(&[(1, 1), (2, 1), (1, 2), (2, 2)]);
    assert_eq!(harness.remove.so_far().await, [all]);
    let counts = summary(&harness).await.counts;
    let counted = (
        counts.garbage_runs,
        counts.garbage_blocks,
        counts.garbage_replicas,
    );
    assert_eq!(counted, (1, 2, 4));

    harness.reports(1, &[]);
    harness.reports(2, &[2]);
    harness.gc().await;
    assert_eq!(harness.remove.so_far().await, [removals(&[(2, 2)])]);
    // No DataServer reports the blocks, but the last report of DataServer 2 is older than the garbage.
    harness.reports(2, &[]);
    harness.change(2, |report| report.reported_ms = Some(1_700_000_000_000));
    harness.gc().await;
    harness.change(2, |report| report.reported_ms = None);
    harness.gc().await;
    assert_eq!(harness.proposed().await, []);

    harness.change(2, |report| report.reported_ms = Some(1_700_000_100_000));
    harness.gc().await;
    assert_eq!(harness.proposed().await, [release(&[1])]);
    harness.gc().await;
    assert_eq!(harness.proposed().await, []);
    assert_eq!(summary(&harness).await.counts.garbage_runs, 0);
}

#[actix::test]
async fn releases_go_out_in_batches() {
    let mut harness = Harness::leading(soon(), 2).await;
    for n in 0..600 {
        harness.allocate(&format!("/{n}"), 1, &[1, 2]);
        harness.delete(&format!("/{n}"));
    }
    harness.gc().await;
    let sizes = harness.proposed().await.into_iter().map(|op| match op {
        Op::Upkeep(UpkeepOp::ReleaseGarbage { runs }) => runs.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [512, 88]);
}

fn no_grace() -> SchedulerSettings {
    SchedulerSettings {
        orphan_grace: Duration::ZERO,
        ..soon()
    }
}

/// A leader whose DataServer 1 has `unknown` orphans, and 100 blocks of a file. `orphan_grace` is over for the orphans.
async fn with_unknown_blocks(unknown: u64) -> Harness {
    let mut harness = Harness::leading(no_grace(), 2).await;
    harness.allocate("/gone", unknown, &[1, 2]);
    harness.delete("/gone");
    harness.state.apply(release(&[1])).unwrap();
    harness.write("/f", 100, &[1, 2]);
    let all: Vec<u64> = (1..=unknown + 100).collect();
    harness.reports(1, &all);
    harness.reports(2, &all[unknown as usize..]);
    // The first pass that sees an orphan starts its `orphan_grace`.
    harness.gc().await;
    assert_eq!(harness.proposed().await, []);
    assert_eq!(harness.remove.so_far().await, [removals(&[])]);
    harness
}

#[actix::test]
async fn orphans_become_garbage_before_they_are_deleted() {
    let mut harness = with_unknown_blocks(2).await;
    harness.gc().await;
    let orphan = |block| Orphan {
        block: BlockId(block),
        holders: ids(&[1]),
    };
    let discard = Op::Upkeep(UpkeepOp::DiscardOrphans {
        orphans: vec![orphan(1), orphan(2)],
    });
    assert_eq!(harness.proposed().await, [discard]);
    assert_eq!(
        harness.remove.so_far().await,
        [removals(&[])],
        "blocks without a garbage record are not deleted"
    );
    let garbage = harness
        .state
        .reader()
        .read(|view| view.garbage(BlockId(1)))
        .unwrap();
    assert_eq!(garbage.unwrap().reason, GarbageReason::Orphaned);
    harness.gc().await;
    assert_eq!(harness.remove.so_far().await, [removals(&[(1, 1), (1, 2)])]);
}

#[actix::test]
async fn orphan_grace_starts_again_in_another_term() {
    let mut harness = with_unknown_blocks(2).await;
    harness.becomes(2, Role::Leader).await;
    harness.gc().await;
    assert_eq!(harness.proposed().await, []);
}

#[actix::test]
async fn a_mass_delete_waits_for_an_operator() {
    let mut harness = with_unknown_blocks(90).await;
    for _ in 0..2 {
        harness.gc().await;
        assert_eq!(harness.proposed().await, []);
    }
    let found = summary(&harness).await;
    assert_eq!(found.counts.held_back, 90);
    let unrecorded = UnrecordedBlocks {
        orphans: 90,
        held_back: 90,
        foreign: 0,
    };
    assert_eq!(found.unrecorded, [(ServerId(1), unrecorded)].into());

    harness.remove.so_far().await;
    assert_eq!(harness.actor.send(AllowMassDelete).await.unwrap(), 90);
    assert_eq!(
        harness.actor.send(AllowMassDelete).await.unwrap(),
        0,
        "nothing else is held back"
    );
    match harness.next_proposal().await {
        Op::Upkeep(UpkeepOp::DiscardOrphans { orphans }) => assert_eq!(orphans.len(), 90, "at once"),
        other => panic!("{other:?}"),
    }
    harness.idle().await;
    harness.remove.so_far().await;
    // The next pass begins early, but not before `poll_interval` is over.
    harness.actor.send(EarlyPassCheckDue).await.unwrap();
    harness.idle().await;
    assert_eq!(harness.remove.so_far().await, [], "too early after the last pass");
    harness.gc().await;
    assert_eq!(harness.remove.so_far().await[0].replicas.len(), 90);
    assert_eq!(summary(&harness).await.counts.held_back, 0);
}

#[actix::test]
async fn a_permission_during_a_pass_counts_for_the_next_pass() {
    let mut harness = with_unknown_blocks(90).await;
    harness.gc().await;
    harness.confirmations.forget_permits(Semaphore::MAX_PERMITS);
    harness.read_index.so_far().await;
    harness.actor.send(GcDue).await.unwrap();
    harness.read_index.next().await;
    assert_eq!(harness.actor.send(AllowMassDelete).await.unwrap(), 90);
    harness.confirmations.add_permits(100);
    harness.idle().await;
    assert_eq!(
        harness.proposed().await,
        [],
        "this pass began before the permission"
    );
    assert_eq!(harness.actor.send(AllowMassDelete).await.unwrap(), 0);
    harness.gc().await;
    std::assert_matches!(&harness.proposed().await[..], [Op::Upkeep(UpkeepOp::DiscardOrphans { orphans })] if orphans.len() == 90);
}

#[actix::test]
async fn an_operator_can_allow_only_what_a_leader_holds_back() {
    let harness = with_unknown_blocks(2).await;
    assert_eq!(harness.actor.send(AllowMassDelete).await.unwrap(), 0);
    let mut harness = with_unknown_blocks(90).await;
    harness.gc().await;
    harness.becomes(2, Role::Follower).await;
    assert_eq!(harness.actor.send(AllowMassDelete).await.unwrap(), 0);
    harness.becomes(3, Role::Leader).await;
    harness.gc().await;
    harness.gc().await;
    assert_eq!(
        harness.proposed().await,
        [],
        "the permission ended with the leadership"
    );
}

#[actix::test]
async fn gc_begins_early_after_an_election_and_for_new_garbage() {
    let mut harness = Harness::leading(
        SchedulerSettings {
            poll_interval: Duration::from_millis(1),
            ..no_grace()
        },
        2,
    )
    .await;
    let run = harness.allocate("/gone", 1, &[1, 2]);
    assert_eq!(run.first, BlockId(1));
    harness.delete("/gone");
    harness.state.apply(release(&[1])).unwrap();
    harness.reports(1, &[1]);
    assert_eq!(harness.remove.next().await, removals(&[]));
    harness.idle().await;
    harness.reports.so_far().await;
    for _ in 0..20 {
        harness.reports.next().await;
    }
    assert_eq!(harness.remove.so_far().await, [], "no other pass begins");

    harness.actor.send(GcDue).await.unwrap();
    assert_eq!(
        harness.remove.next().await,
        removals(&[]),
        "the garbage record comes first"
    );
    assert_eq!(
        harness.remove.next().await,
        removals(&[(1, 1)]),
        "the next pass begins at once"
    );
}

#[actix::test]
async fn a_garbage_record_stays_while_a_ticket_can_store_its_blocks() {
    let late_writes = Duration::from_hours(1);
    let mut harness = Harness::leading(
        SchedulerSettings {
            late_writes,
            ..soon()
        },
        1,
    )
    .await;
    harness.allocate("/f", 100, &[1]);
    harness.delete("/f");
    harness.change(1, |report| report.reported_ms = Some(1_700_003_600_000));
    harness.gc().await;
    assert_eq!(harness.proposed().await, []);

    // If these blocks counted as orphans, there would be so many that their deletion would be held back.
    let late: Vec<u64> = (1..=100).collect();
    harness.reports(1, &late);
    harness.gc().await;
    assert_eq!(harness.remove.so_far().await.pop().unwrap().replicas.len(), 100);
    assert_eq!(summary(&harness).await.unrecorded, [].into());

    harness.reports(1, &[]);
    harness.change(1, |report| report.reported_ms = Some(1_700_003_602_000));
    harness.gc().await;
    let runs = vec![BlockId(1)];
    assert_eq!(
        harness.proposed().await,
        [Op::Upkeep(UpkeepOp::ReleaseGarbage { runs })]
    );
}

#[actix::test]
async fn the_blocks_of_an_abandoned_write_do_not_wait_for_a_pass() {
    let poll_interval = Duration::from_millis(1);
    let mut harness = Harness::leading(
        SchedulerSettings {
            poll_interval,
            ..soon()
        },
        1,
    )
    .await;
    assert_eq!(
        harness.remove.next().await,
        removals(&[]),
        "the pass of a new leader"
    );
    harness.write("/kept", 1, &[1]);
    harness.allocate("/open", 1, &[1]);
    let runs = (0..3)
        .map(|n| harness.allocate(&format!("/{n}"), 1, &[1]).first)
        .collect();
    harness
        .state
        .apply(Op::Upkeep(UpkeepOp::AbandonWrites { runs }))
        .unwrap();
    harness.reports(1, &[1, 2, 3, 5]);
    assert_eq!(harness.remove.next().await, removals(&[(1, 3), (1, 5)]));
}
