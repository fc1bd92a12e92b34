//! Plans of garbage collection for single cases. [`random`] checks plans for random clusters.

use super::*;
use crate::domain::state::{BlockRun, Garbage, GarbageReason};
use crate::domain::upkeep::replica_map::ReportedServer;
use crate::domain::upkeep::replica_map::testing::{down, holds, ids, run, silent};

mod random;

const SETTINGS: GcSettings = GcSettings {
    report_margin: Duration::from_secs(15),
    late_writes: Duration::ZERO,
    orphan_grace: Duration::from_hours(2),
    epoch_from: BlockId(0),
    mass_delete_share: 0.2,
    max_removals: 10_000,
    max_releases: 10_000,
    max_orphans: 10_000,
};

/// A time that precedes every report in these tests by more than the margin.
const LONG_AGO: i64 = 0;

/// When the reports of the tests came.
const REPORTED: i64 = 1_000_000;

fn now() -> Now {
    Now {
        instant: Instant::now(),
        unix_ms: REPORTED + 1_000,
    }
}

fn later(now: Now, by: Duration) -> Now {
    Now {
        instant: now.instant + by,
        unix_ms: now.unix_ms + ms(by),
    }
}

fn owned(run: &BlockRun) -> Named {
    Named {
        blocks: run.first.0..run.first.0 + run.count,
        garbage: None,
    }
}

fn garbage(run: BlockRun, since_ms: i64, moved: &[(u64, &[u32])]) -> Named {
    let blocks = run.first.0..run.first.0 + run.count;
    let garbage = Garbage {
        run,
        reason: GarbageReason::Expired,
        since_ms,
        was_inline: false,
    };
    let moved = moved
        .iter()
        .map(|(block, servers)| (BlockId(*block), ids(servers)));
    Named {
        blocks,
        garbage: Some(GarbagePart {
            garbage,
            moved: moved.collect(),
        }),
    }
}

/// One leader's passes over a cluster whose next block is 1,000.
struct Leader {
    settings: GcSettings,
    orphans: KnownOrphans,
    allowed: BTreeSet<BlockId>,
}

impl Leader {
    fn new() -> Self {
        Leader {
            settings: SETTINGS,
            orphans: KnownOrphans::default(),
            allowed: BTreeSet::new(),
        }
    }

    fn begin<'c>(&'c mut self, replica_map: &'c ReplicaMap, now: Now) -> Gc<'c> {
        Gc::new(replica_map, self.settings, now, &mut self.orphans, &self.allowed)
    }

    fn pass(&mut self, now: Now, servers: &[ReportedServer], named: Vec<Named>) -> GcPlan {
        let replica_map = ReplicaMap::new(servers.to_vec());
        let mut gc = self.begin(&replica_map, now);
        gc.check(&NamedSlice {
            named,
            next_block: 1_000,
            next: None,
        });
        gc.finish()
    }
}

fn replica(server: u32, block: u64) -> Replica {
    Replica {
        server: ServerId(server),
        block: BlockId(block),
    }
}

fn orphan(block: u64, holders: &[u32]) -> Orphan {
    Orphan {
        block: BlockId(block),
        holders: ids(holders),
    }
}

#[test]
fn garbage_is_deleted_on_every_data_server_that_reports_it() {
    let servers = [
        holds(1, &[4, 5], &[]),
        holds(2, &[], &[6]),
        silent(3, &[5]),
        holds(9, &[7, 8], &[]),
    ];
    let named = vec![
        garbage(run(5, 3, 2, &[1, 2, 3]), LONG_AGO, &[]),
        owned(&run(8, 2, 1, &[9])),
    ];
    let plan = Leader::new().pass(now(), &servers, named);
    assert_eq!(plan.removals, [replica(1, 5), replica(2, 6), replica(9, 7)]);
    assert_eq!(plan.releases, []);
    let counts = GcCounts {
        garbage_runs: 1,
        garbage_blocks: 3,
        garbage_replicas: 3,
        held_back: 0,
    };
    assert_eq!(plan.counts, counts);
    let unrecorded = UnrecordedBlocks {
        orphans: 1,
        ..UnrecordedBlocks::default()
    };
    assert_eq!(plan.unrecorded, [(ServerId(1), unrecorded)].into(), "block 4");
}

#[test]
fn a_garbage_record_is_released_when_all_data_servers_that_may_hold_it_have_reported() {
    let unreported = |server| ReportedServer {
        reported_ms: None,
        ..holds(server, &[], &[])
    };
    let none = |server| holds(server, &[], &[]);
    let week = ms(MAX_WAIT);
    let entry = || run(5, 2, 2, &[1, 2, 3, 4]);
    for (what, servers, since_ms, released) in [
        (
            "all have reported",
            vec![none(1), none(2), none(3), down(4)],
            LONG_AGO,
            true,
        ),
        (
            "a replica is reported",
            vec![none(1), none(2), holds(3, &[6], &[]), none(4)],
            LONG_AGO,
            false,
        ),
        (
            "a damaged replica is reported",
            vec![none(1), none(2), holds(3, &[], &[6]), none(4)],
            LONG_AGO,
            false,
        ),
        (
            "a replica is reported by another DataServer",
            vec![none(1), none(2), none(3), holds(4, &[5], &[])],
            LONG_AGO,
            false,
        ),
        (
            "the report came within the margin",
            vec![none(1), none(2), none(3)],
            REPORTED - 15_000,
            false,
        ),
        (
            "the report came just after the margin",
            vec![none(1), none(2), none(3)],
            REPORTED - 15_001,
            true,
        ),
        (
            "garbage from the future",
            vec![none(1), none(2), none(3)],
            i64::MAX,
            false,
        ),
        (
            "never reported",
            vec![none(1), unreported(2), none(3)],
            LONG_AGO,
            false,
        ),
        ("silent", vec![none(1), none(2), silent(3, &[])], LONG_AGO, false),
        ("down", vec![none(1), none(2), down(3)], LONG_AGO, false),
        (
            "down for a week",
            vec![none(1), none(2), down(3)],
            REPORTED + 1_000 - week - 1,
            true,
        ),
        (
            "down for nearly a week",
            vec![none(1), none(2), down(3)],
            REPORTED + 1_000 - week,
            false,
        ),
        ("not registered", vec![none(1), none(2)], LONG_AGO, false),
    ] {
        let plan = Leader::new().pass(now(), &servers, vec![garbage(entry(), since_ms, &[])]);
        let expected: &[BlockId] = if released { &[BlockId(5)] } else { &[] };
        assert_eq!(plan.releases, expected, "{what}");
    }
    // A DataServer to which a replica was moved must have reported, too.
    let servers = [none(1), none(2), none(3), down(4)];
    let moved: &[(u64, &[u32])] = &[(6, &[2, 4])];
    let plan = Leader::new().pass(now(), &servers, vec![garbage(entry(), LONG_AGO, moved)]);
    assert_eq!(plan.releases, []);
}

#[test]
fn the_garbage_of_inline_content_does_not_wait_for_tickets_to_expire() {
    for was_inline in [false, true] {
        let mut leader = Leader::new();
        leader.settings.late_writes = Duration::from_hours(1);
        let mut named = garbage(run(5, 1, 1, &[1]), LONG_AGO, &[]);
        named.garbage.as_mut().unwrap().garbage.was_inline = was_inline;
        let plan = leader.pass(now(), &[holds(1, &[], &[])], vec![named]);
        assert_eq!(plan.releases.len(), usize::from(was_inline));
    }
}

#[test]
fn a_garbage_record_in_several_slices_is_released_as_a_whole() {
    let replica_map =
        |blocks: &[u64]| ReplicaMap::new(vec![holds(1, blocks, &[]), down(2), holds(3, &[], &[])]);
    let entry = |range: std::ops::Range<u64>, moved: &[(u64, &[u32])]| Named {
        blocks: range,
        ..garbage(run(5, 6, 1, &[1]), LONG_AGO, moved)
    };
    type Case<'c> = (&'c [u64], &'c [(u64, &'c [u32])], bool);
    let parts: [Case<'_>; 4] = [
        (&[], &[], true),
        (&[5], &[], false),
        (&[10], &[], false),
        (&[], &[(6, &[2])], false),
    ];
    for (reported, moved, released) in parts {
        let replica_map = replica_map(reported);
        let mut leader = Leader::new();
        let mut gc = leader.begin(&replica_map, now());
        for (blocks, next) in [
            (5..7, Some(BlockId(7))),
            (7..10, Some(BlockId(10))),
            (10..11, None),
        ] {
            let moved = if blocks.contains(&6) { moved } else { &[] };
            gc.check(&NamedSlice {
                named: vec![entry(blocks, moved)],
                next_block: 1_000,
                next,
            });
        }
        let plan = gc.finish();
        assert_eq!(
            plan.releases.len(),
            usize::from(released),
            "{reported:?} {moved:?}"
        );
        assert_eq!((plan.counts.garbage_runs, plan.counts.garbage_blocks), (1, 6));
    }
    // A record whose beginning was not in this pass.
    let replica_map = replica_map(&[]);
    let mut leader = Leader::new();
    let mut gc = leader.begin(&replica_map, now());
    gc.check(&NamedSlice {
        named: vec![entry(8..11, &[])],
        next_block: 1_000,
        next: None,
    });
    assert_eq!(gc.finish().releases, []);
}

#[test]
fn orphans_become_garbage_after_the_grace_time() {
    let mut leader = Leader::new();
    let servers = [holds(1, &[5, 6], &[]), holds(2, &[], &[5])];
    let named = || vec![owned(&run(6, 1, 1, &[1]))];
    let start = now();
    let grace = SETTINGS.orphan_grace;
    let almost = later(start, grace - Duration::from_millis(1));
    assert_eq!(leader.pass(start, &servers, named()).orphans, []);
    assert_eq!(leader.pass(almost, &servers, named()).orphans, []);
    let plan = leader.pass(later(start, grace), &servers, named());
    assert_eq!(plan.orphans, [orphan(5, &[1, 2])]);
    assert_eq!(plan.removals, [], "the garbage record must exist first");
    assert!(leader.orphans.contains(BlockId(5)) && !leader.orphans.contains(BlockId(6)));

    // If a record names the block or nobody reports it in between, the grace time starts again.
    for (seen, known) in [
        (&servers[..], vec![owned(&run(5, 2, 1, &[1]))]),
        (&[silent(1, &[5, 6])], named()),
    ] {
        let mut leader = Leader::new();
        leader.pass(start, &servers, named());
        leader.pass(later(start, grace / 2), seen, known);
        assert_eq!(leader.pass(later(start, grace), &servers, named()).orphans, []);
        let plan = leader.pass(later(start, grace * 2), &servers, named());
        assert_eq!(plan.orphans.len(), 1);
    }
}

#[test]
fn foreign_blocks_are_counted_and_never_deleted() {
    let mut leader = Leader::new();
    let servers = [holds(1, &[0, 999, 1_000], &[u64::MAX]), silent(2, &[5_000])];
    let start = now();
    leader.pass(start, &servers, vec![]);
    let plan = leader.pass(later(start, SETTINGS.orphan_grace), &servers, vec![]);
    assert_eq!(plan.orphans, [orphan(999, &[1])]);
    let unrecorded = UnrecordedBlocks {
        orphans: 1,
        held_back: 0,
        foreign: 3,
    };
    assert_eq!(plan.unrecorded, [(ServerId(1), unrecorded)].into());
}

/// A leader whose grace time is over. DataServer 1 has `all` blocks; `orphans` of them are orphans.
fn after_the_grace(orphans: u64, all: u64) -> (Leader, Now, [ReportedServer; 2], Vec<Named>) {
    let mut leader = Leader::new();
    let blocks: Vec<u64> = (1..=all).collect();
    // DataServer 2 also has the orphan 1, and many blocks that a record names.
    let other: Vec<u64> = [1].into_iter().chain(orphans + 1..=999).collect();
    let servers = [holds(1, &blocks, &[]), holds(2, &other, &[])];
    let named = vec![owned(&run(orphans + 1, 999 - orphans, 1, &[1]))];
    let start = now();
    leader.pass(start, &servers, named.clone());
    (leader, later(start, SETTINGS.orphan_grace), servers, named)
}

#[test]
fn orphans_beyond_a_share_are_held_back() {
    for (orphans, all, held_back) in [
        (64, 64, false),
        (65, 65, true),
        (80, 400, false),
        (81, 400, true),
        (0, 400, false),
    ] {
        let (mut leader, now, servers, named) = after_the_grace(orphans, all);
        let plan = leader.pass(now, &servers, named);
        let counted = plan.held_back.len() as u64;
        assert_eq!(plan.counts.held_back, counted);
        if held_back {
            assert_eq!((plan.orphans.len(), counted), (0, orphans), "{orphans} of {all}");
            assert_eq!(plan.unrecorded[&ServerId(1)].held_back, orphans);
            assert_eq!(
                plan.unrecorded[&ServerId(2)].held_back,
                1,
                "block 1 is held back on every DataServer"
            );
        } else {
            assert_eq!(
                (plan.orphans.len() as u64, counted),
                (orphans, 0),
                "{orphans} of {all}"
            );
        }
    }
}

#[test]
fn orphans_within_the_grace_time_count_for_the_share() {
    // 90 of 400 blocks are orphans. The grace time is over for the first 10 only.
    let mut leader = Leader::new();
    let start = now();
    let known = |from: u64| vec![owned(&run(from, 1_000 - from, 1, &[1]))];
    let servers = [holds(1, &(1..=400).collect::<Vec<_>>(), &[])];
    leader.pass(start, &servers, known(11));
    let due = later(start, SETTINGS.orphan_grace);
    let plan = leader.pass(due, &servers, known(91));
    assert_eq!((plan.orphans.len(), plan.held_back.len()), (0, 10));
    assert_eq!(plan.unrecorded[&ServerId(1)].orphans, 90);
}

#[test]
fn an_operator_allows_the_deletion_of_certain_orphans_only() {
    let (mut leader, due, servers, mut named) = after_the_grace(90, 400);
    let plan = leader.pass(due, &servers, named.clone());
    leader.allowed = plan.held_back.iter().copied().take(50).collect();
    let plan = leader.pass(due, &servers, named.clone());
    assert_eq!(
        (plan.orphans.len(), plan.held_back.len()),
        (90, 0),
        "the other 40 are not more than the minimum"
    );
    leader.allowed = [BlockId(1)].into();
    let plan = leader.pass(due, &servers, named.clone());
    assert_eq!(plan.orphans, [orphan(1, &[1, 2])]);
    assert_eq!(plan.held_back.len(), 89);

    // An allowed block is kept if a record names it by now.
    named.insert(0, owned(&run(1, 1, 1, &[1])));
    let plan = leader.pass(due, &servers, named);
    assert!(plan.orphans.is_empty() && !leader.orphans.contains(BlockId(1)));
}

#[test]
fn plans_have_limits() {
    let (mut leader, due, servers, mut named) = after_the_grace(60, 400);
    leader.settings.max_orphans = 7;
    leader.settings.max_removals = 5;
    leader.settings.max_releases = 2;
    let reported = |range: std::ops::Range<u64>| {
        let blocks: Vec<u64> = range.collect();
        garbage(run(blocks[0], blocks.len() as u64, 1, &[1]), LONG_AGO, &[])
    };
    named[0].blocks.start = 101;
    named.insert(0, reported(61..101));
    let plan = leader.pass(due, &servers, named);
    assert_eq!((plan.orphans.len(), plan.removals.len()), (7, 5));
    assert_eq!(plan.counts.garbage_replicas, 80, "all are counted");
    let entries = (1..=5).map(|first| garbage(run(first, 1, 1, &[1]), LONG_AGO, &[]));
    let plan = leader.pass(due, &[holds(1, &[], &[])], entries.collect());
    assert_eq!(plan.releases, [BlockId(1), BlockId(2)]);
}

#[test]
fn between_passes_abandoned_blocks_are_due_with_those_of_the_last_pass() {
    let replica_map = ReplicaMap::new(vec![holds(1, &[1, 2, 3, 4, 5], &[6]), silent(2, &[4])]);
    let due = |records: &[(u64, GarbageReason, i64)]| {
        let mut due = DueGarbage::new(&replica_map, 100, BlockId(4), 10);
        for &(first, reason, since_ms) in records {
            let run = run(first, 1, 1, &[1]);
            due.check(&Garbage {
                run,
                reason,
                since_ms,
                was_inline: false,
            });
        }
        due.finish()
    };
    let expired = [(1, GarbageReason::Expired, 100), (2, GarbageReason::Expired, 101)];
    let abandoned = [
        (4, GarbageReason::Abandoned, 200),
        (6, GarbageReason::Truncated, 200),
    ];
    assert_eq!(
        due(&[expired, abandoned].concat()),
        [replica(1, 4), replica(1, 6), replica(1, 1)]
    );
    assert_eq!(
        due(&[(3, GarbageReason::Abandoned, 0)]),
        [],
        "of an earlier epoch"
    );
    let unreported = (9, GarbageReason::Abandoned, 0);
    assert_eq!(due(&[expired[0], unreported]), []);
}

#[test]
fn blocks_that_lost_files_may_have_are_held_back_at_once() {
    let mut leader = Leader::new();
    leader.settings.epoch_from = BlockId(500);
    let servers = [holds(1, &[7, 8, 600], &[])];
    let mut abandoned = garbage(run(8, 1, 1, &[1]), LONG_AGO, &[]);
    abandoned.garbage.as_mut().unwrap().garbage.reason = GarbageReason::Abandoned;
    let plan = leader.pass(now(), &servers, vec![abandoned.clone()]);
    assert_eq!(plan.held_back, [BlockId(7), BlockId(8)].into());
    assert_eq!(plan.unrecorded[&ServerId(1)].held_back, 2);
    assert!(plan.orphans.is_empty() && plan.removals.is_empty() && plan.releases.is_empty());

    leader.allowed = plan.held_back;
    let plan = leader.pass(now(), &servers, vec![abandoned]);
    assert_eq!(
        (plan.orphans, plan.removals),
        (vec![orphan(7, &[1])], vec![replica(1, 8)])
    );
}
