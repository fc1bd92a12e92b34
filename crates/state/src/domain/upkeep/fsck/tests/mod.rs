//! Plans of FSCK for single cases. [`random`] checks plans for random clusters.

use std::time::Duration;

use minfs_proto::ids::InodeId;

use super::*;
use crate::domain::blocks::failure_domains::FailureDomains;
use crate::domain::state::{BlockRun, OpenWrite, UsedRun};
use crate::domain::upkeep::replica_map::testing::{down, holds, ids, run, silent};
use crate::domain::upkeep::slices::RunPart;

mod random;

const SETTINGS: FsckSettings = FsckSettings {
    policy: Policy::OFF,
    max_copies: 10_000,
    max_moves: 10_000,
    max_surplus: 10_000,
    epoch_from: BlockId(0),
};

/// A time that precedes every report in these tests by more than the report delay.
const LONG_AGO: i64 = 0;

fn written(run: BlockRun, at_ms: i64) -> UsedRun {
    UsedRun {
        write: WriteState::Written {
            at_ms,
            size: run.count * run.block_size - 1,
            references: 1,
        },
        run,
    }
}

fn open(run: BlockRun) -> UsedRun {
    let write = OpenWrite {
        for_write: false,
        reservation: None,
        inode: InodeId(7),
        since_ms: LONG_AGO,
        size: 1,
        parent: InodeId::ROOT,
        name: "f".to_owned(),
        staged: false,
    };
    UsedRun {
        write: WriteState::Open(write),
        ..written(run, LONG_AGO)
    }
}

fn whole(used: UsedRun) -> RunPart {
    let blocks = used.run.first.0..used.run.first.0 + used.run.count;
    RunPart { used, blocks }
}

fn plan_with(
    settings: FsckSettings,
    servers: Vec<ReportedServer>,
    runs: Vec<UsedRun>,
    moved: &[(u64, &[u32])],
) -> FsckPlan {
    let replica_map = ReplicaMap::new(servers);
    let none = Relocations::new();
    let mut fsck = Fsck::new(&replica_map, &none, settings);
    let slice = RunSlice {
        parts: runs.into_iter().map(whole).collect(),
        moved: moved
            .iter()
            .map(|(block, servers)| (BlockId(*block), ids(servers)))
            .collect(),
        next: None,
    };
    let mut open = OpenWrites::default();
    open.begin_pass();
    fsck.check(&slice, &mut open, Instant::now());
    fsck.finish()
}

/// The plan for block 5, whose record names the DataServers 1 to 3.
fn plan(servers: Vec<ReportedServer>) -> FsckPlan {
    plan_with(
        SETTINGS,
        servers,
        vec![written(run(5, 1, 3, &[1, 2, 3]), LONG_AGO)],
        &[],
    )
}

fn copy(to: u32, from: &[u32]) -> Copy {
    Copy {
        block: BlockId(5),
        to: ServerId(to),
        from: ids(from),
        bytes: 3,
    }
}

fn moving(from: u32, to: u32) -> Move {
    Move {
        block: BlockId(5),
        from: Some(ServerId(from)),
        to: ServerId(to),
    }
}

fn removing(server: u32) -> Replica {
    Replica {
        server: ServerId(server),
        block: BlockId(5),
    }
}

/// A healthy server that has the block.
fn has(server: u32) -> ReportedServer {
    holds(server, &[5], &[])
}

/// A healthy server that lacks the block.
fn lacks(server: u32) -> ReportedServer {
    holds(server, &[], &[])
}

/// A healthy server that has a damaged replica of the block.
fn damaged(server: u32) -> ReportedServer {
    holds(server, &[], &[5])
}

#[test]
fn one_block_case_by_case() {
    let full = |server| ReportedServer {
        takes_blocks: false,
        ..lacks(server)
    };
    let from_6 = |server| ReportedServer {
        own_from: Some(BlockId(6)),
        ..lacks(server)
    };
    let returning = |server| ReportedServer {
        status: ServerStatus::Unhealthy,
        takes_blocks: false,
        ..lacks(server)
    };
    type Case = (
        &'static str,
        Vec<ReportedServer>,
        Vec<Copy>,
        Vec<Move>,
        Vec<Replica>,
    );
    let cases: Vec<Case> = vec![
        (
            "all replicas exist",
            vec![has(1), has(2), has(3), lacks(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "one replica lost",
            vec![has(1), has(2), lacks(3), lacks(4)],
            vec![copy(3, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "down, and the only other server may have a foreign block with this number",
            vec![has(1), has(2), down(3), from_6(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "down, and one more server can take the block",
            vec![has(1), has(2), down(3), from_6(4), lacks(5)],
            vec![copy(5, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "one replica damaged",
            vec![has(1), damaged(2), has(3)],
            vec![copy(2, &[1, 3])],
            vec![],
            vec![],
        ),
        (
            "two replicas lost",
            vec![lacks(1), has(2), lacks(3)],
            vec![copy(1, &[2]), copy(3, &[2])],
            vec![],
            vec![],
        ),
        (
            "all replicas lost",
            vec![lacks(1), lacks(2), lacks(3), lacks(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "only damaged replicas",
            vec![damaged(1), lacks(2), down(3), damaged(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "one server silent",
            vec![has(1), has(2), silent(3, &[5]), lacks(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "one server down",
            vec![has(1), has(2), down(3), lacks(4)],
            vec![copy(4, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "down, and no other server",
            vec![has(1), has(2), down(3)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "down, and no other server with free space",
            vec![has(1), has(2), down(3), full(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "down, and the new server has the copy",
            vec![has(1), has(2), down(3), has(4), lacks(5)],
            vec![],
            vec![moving(3, 4)],
            vec![],
        ),
        (
            "the server came back after the copy and before the correction of the record",
            vec![has(1), has(2), has(3), has(4)],
            vec![],
            vec![],
            vec![removing(4)],
        ),
        (
            "a good replica on another server replaces a copy",
            vec![has(1), lacks(2), has(3), has(4)],
            vec![],
            vec![moving(2, 4)],
            vec![],
        ),
        (
            "the replica on a server that is down is replaced first",
            vec![lacks(1), damaged(2), down(3), has(4)],
            vec![copy(2, &[4]), copy(1, &[4])],
            vec![moving(3, 4)],
            vec![],
        ),
        (
            "too many replicas: the damaged one is removed first",
            vec![has(1), has(2), has(3), has(4), damaged(5)],
            vec![],
            vec![],
            vec![removing(5), removing(4)],
        ),
        (
            "nothing is removed while a server is silent",
            vec![has(1), has(2), silent(3, &[5]), has(4), has(5)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "nothing is removed while a replica is missing",
            vec![has(1), has(2), lacks(3), damaged(4)],
            vec![copy(3, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "lost on a server with a full disk: copied to another",
            vec![has(1), has(2), full(3), lacks(4)],
            vec![copy(4, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "a server that has just come back gets no copy yet",
            vec![has(1), has(2), returning(3), lacks(4)],
            vec![],
            vec![],
            vec![],
        ),
        (
            "a copy replaces a damaged replica if no other server can take it",
            vec![has(1), has(2), down(3), damaged(4)],
            vec![copy(4, &[1, 2])],
            vec![],
            vec![],
        ),
        (
            "another server is better than one with a damaged replica",
            vec![has(1), has(2), down(3), damaged(4), lacks(5)],
            vec![copy(5, &[1, 2])],
            vec![],
            vec![],
        ),
    ];
    for (what, servers, copies, moves, surplus) in cases {
        let plan = plan(servers);
        assert_eq!(plan.copies, copies, "{what}");
        assert_eq!(plan.moves, moves, "{what}");
        assert_eq!(plan.surplus, surplus, "{what}");
    }
}

#[test]
fn a_block_that_was_placed_on_too_few_servers_gets_the_missing_replicas() {
    let two_of_three = || vec![written(run(5, 1, 3, &[1, 2]), LONG_AGO)];
    let plan = |servers| plan_with(SETTINGS, servers, two_of_three(), &[]);
    let alone = plan(vec![has(1), has(2), down(3)]);
    assert_eq!((alone.copies.len(), alone.counts.unplaceable), (0, 1));
    assert_eq!(alone.counts.under_replicated, 1);
    let back = plan(vec![has(1), has(2), lacks(3)]);
    assert_eq!(back.copies, [copy(3, &[1, 2])]);
    let copied = plan(vec![has(1), has(2), has(3), has(4)]);
    let added = Move {
        from: None,
        ..moving(0, 3)
    };
    assert_eq!((&copied.copies[..], &copied.moves[..]), (&[][..], &[added][..]));
    assert_eq!(copied.surplus, [], "the record must be corrected first");
    let silent = plan(vec![has(1), silent(2, &[5]), lacks(3), lacks(4)]);
    assert_eq!(
        silent.copies,
        [copy(3, &[1])],
        "the silent server may come back, so one copy is enough"
    );
}

#[test]
fn a_missing_replica_counts_only_if_the_report_is_newer_than_the_write() {
    let reported = 1_000_000;
    for (at_ms, judged) in [
        (LONG_AGO, true),
        (reported - 5_001, true),
        (reported - 5_000, false),
        (reported, false),
        (reported + 1_000, false),
        (reported + 3_600_000, false),
        // The clock was wrong.
        (reported + 3_600_001, true),
        (i64::MAX - 1, true),
    ] {
        let used = written(run(5, 1, 3, &[1, 2, 3]), at_ms);
        let servers = vec![has(1), has(2), lacks(3)];
        let plan = plan_with(SETTINGS, servers, vec![used.clone()], &[]);
        assert_eq!(plan.copies.len(), usize::from(judged), "written at {at_ms}");
        assert_eq!(plan.counts.unreported, u64::from(!judged));
        assert_eq!(plan.counts.under_replicated, u64::from(judged));

        // A reported replica counts at once.
        let plan = plan_with(SETTINGS, vec![has(1), has(2), has(3), has(4)], vec![used], &[]);
        assert_eq!(plan.surplus, [removing(4)]);
    }
    let unreported = ReportedServer {
        reported_ms: None,
        ..lacks(3)
    };
    for servers in [vec![has(1), has(2), unreported], vec![has(1), has(2)]] {
        let plan = plan(servers);
        assert_eq!((plan.copies.len(), plan.counts.unreported), (0, 1));
    }
}

/// Inline content does not count as lost, even if all DataServers of its block are down.
#[test]
fn a_block_that_only_the_metaservers_have_is_not_lost() {
    let used = UsedRun::inline(run(5, 1, 3, &[1, 2, 3]), 4);
    for (servers, unreported) in [
        (vec![lacks(1), lacks(2), lacks(3)], 1),
        (vec![down(1), down(2), down(3), lacks(4)], 0),
    ] {
        let plan = plan_with(SETTINGS, servers, vec![used.clone()], &[]);
        assert_eq!((plan.copies.len(), plan.moves.len()), (0, 0));
        assert_eq!(
            (plan.counts.unreported, plan.counts.unrepairable),
            (unreported, 0)
        );
    }
}

#[test]
fn blocks_with_the_fewest_good_replicas_are_copied_first() {
    let runs: Vec<_> = (1..=30)
        .map(|first| written(run(first, 1, 3, &[1, 2, 3]), LONG_AGO))
        .collect();
    // Blocks 10, 20 and 30 have one replica left, the others two.
    let all: Vec<u64> = (1..=30).collect();
    let most: Vec<u64> = (1..=30).filter(|block| block % 10 != 0).collect();
    let servers = || vec![holds(1, &all, &[]), holds(2, &most, &[]), lacks(3)];
    let blocks = |plan: &FsckPlan| {
        let blocks = plan.copies.iter().map(|copy| copy.block.0);
        blocks.collect::<Vec<_>>()
    };
    let plan = plan_with(SETTINGS, servers(), runs.clone(), &[]);
    let mut expected = vec![10, 10, 20, 20, 30, 30];
    expected.extend(&most);
    assert_eq!(blocks(&plan), expected);
    let bounded = FsckSettings {
        max_copies: 7,
        ..SETTINGS
    };
    let plan = plan_with(bounded, servers(), runs, &[]);
    assert_eq!(blocks(&plan), expected[..7]);
}

#[test]
fn an_impossible_copy_does_not_displace_a_possible_one() {
    // Block 1 has one replica, and no server can take a copy. Block 2 has two, and lost one on a server that is alive.
    let servers = vec![holds(1, &[1, 2], &[]), holds(2, &[1, 2], &[]), down(3), lacks(4)];
    let bounded = FsckSettings {
        max_copies: 1,
        ..SETTINGS
    };
    let runs = vec![
        written(run(1, 1, 4, &[1, 2, 3, 4]), LONG_AGO),
        written(run(2, 1, 3, &[1, 2, 4]), LONG_AGO),
    ];
    let servers: Vec<_> = servers
        .into_iter()
        .map(|mut reported| {
            if reported.server == ServerId(4) {
                reported.blocks = [1].as_slice().into();
            }
            reported
        })
        .collect();
    let plan = plan_with(bounded, servers, runs, &[]);
    let expected = Copy {
        block: BlockId(2),
        to: ServerId(4),
        from: ids(&[1, 2]),
        bytes: 3,
    };
    assert_eq!(plan.copies, [expected]);
    assert_eq!(plan.counts.unplaceable, 1);
}

#[test]
fn corrections_and_removals_have_limits() {
    let all: Vec<u64> = (1..=10).collect();
    let bounded = FsckSettings {
        max_moves: 3,
        max_surplus: 4,
        ..SETTINGS
    };
    let runs = |servers: &[u32]| {
        let run = |first| written(run(first, 1, 2, servers), LONG_AGO);
        (1..=10).map(run).collect::<Vec<_>>()
    };
    let servers = || {
        vec![
            holds(1, &all, &[]),
            holds(2, &all, &[]),
            holds(3, &all, &[]),
            down(4),
        ]
    };
    let plan = plan_with(bounded, servers(), runs(&[1, 2]), &[]);
    assert_eq!((plan.moves.len(), plan.surplus.len()), (0, 4));
    let plan = plan_with(bounded, servers(), runs(&[1, 4]), &[]);
    assert_eq!((plan.moves.len(), plan.surplus.len()), (3, 0));
    assert_eq!(
        plan.copies,
        [],
        "a record that will be corrected later needs no copy"
    );
}

#[test]
fn copies_are_spread_over_targets_and_sources() {
    let all: Vec<u64> = (1..=90).collect();
    let with_space = |server, free_space| ReportedServer {
        free_space: Some(free_space),
        ..lacks(server)
    };
    let servers = vec![
        holds(1, &all, &[]),
        holds(2, &all, &[]),
        down(3),
        with_space(4, 10),
        with_space(5, 30),
        with_space(6, 20),
    ];
    let runs = (1..=90).map(|first| written(run(first, 1, 3, &[1, 2, 3]), LONG_AGO));
    let plan = plan_with(SETTINGS, servers, runs.collect(), &[]);
    let mut targets: BTreeMap<u32, usize> = BTreeMap::new();
    let mut sources: BTreeMap<u32, usize> = BTreeMap::new();
    for copy in &plan.copies {
        *targets.entry(copy.to.0).or_default() += 1;
        *sources.entry(copy.from[0].0).or_default() += 1;
    }
    assert_eq!(targets, [(4, 30), (5, 30), (6, 30)].into());
    assert_eq!(sources, [(1, 45), (2, 45)].into());
    assert_eq!(
        plan.copies[0].to,
        ServerId(5),
        "the server with the most free space comes first"
    );
}

#[test]
fn open_runs_are_not_checked_but_their_progress_is_recorded() {
    let replica_map = ReplicaMap::new(vec![holds(1, &[4, 5, 6], &[7]), lacks(2), lacks(3)]);
    let none = Relocations::new();
    let mut fsck = Fsck::new(&replica_map, &none, SETTINGS);
    let used = open(run(5, 4, 3, &[1, 2, 3]));
    let mut writes = OpenWrites::default();
    let start = Instant::now();
    let lease = Duration::from_secs(10);
    writes.begin_pass();
    for blocks in [5..7, 7..9] {
        let slice = RunSlice {
            parts: vec![RunPart {
                used: used.clone(),
                blocks,
            }],
            ..RunSlice::default()
        };
        fsck.check(&slice, &mut writes, start);
    }
    assert_eq!(writes.end_pass(lease, start), []);
    let counts = FsckCounts {
        open_writes: 1,
        ..FsckCounts::default()
    };
    let expected = FsckPlan {
        counts,
        servers: vec![ServerUse::default(); 3],
        ..FsckPlan::default()
    };
    assert_eq!(fsck.finish(), expected);
    // Three replicas were reported. A fourth is progress.
    for (replicas, abandoned) in [(3, vec![BlockId(5)]), (4, vec![])] {
        writes.begin_pass();
        writes.observe(BlockId(5), replicas, start + lease);
        assert_eq!(writes.end_pass(lease, start + lease), abandoned);
    }
}

/// A DataServer that is drained.
fn drained(server: u32, good: &[u64]) -> ReportedServer {
    ReportedServer {
        draining: true,
        takes_blocks: false,
        ..holds(server, good, &[])
    }
}

#[test]
fn a_drained_server_keeps_its_replica_until_another_one_has_it() {
    let found = plan(vec![drained(1, &[5]), has(2), has(3), lacks(4)]);
    assert_eq!(found.copies, [copy(4, &[1, 2, 3])]);
    assert_eq!((found.moves.len(), found.surplus.len()), (0, 0));
    assert_eq!(
        (found.servers[0].placed_blocks, found.counts.under_replicated),
        (1, 0)
    );

    let found = plan(vec![drained(1, &[5]), has(2), has(3), has(4)]);
    assert_eq!((found.copies, found.moves), (vec![], vec![moving(1, 4)]));
    assert_eq!(found.surplus, []);

    let servers = vec![drained(1, &[5]), has(2), has(3), has(4)];
    let runs = vec![written(run(5, 1, 3, &[4, 2, 3]), LONG_AGO)];
    let found = plan_with(SETTINGS, servers, runs, &[]);
    assert_eq!((found.copies, found.surplus), (vec![], vec![removing(1)]));
    assert_eq!(found.servers[0].placed_blocks, 0);
}

#[test]
fn lost_replicas_are_copied_before_those_of_drained_servers() {
    let one = FsckSettings {
        max_copies: 1,
        ..SETTINGS
    };
    let servers = vec![drained(1, &[5]), holds(2, &[5, 6], &[]), lacks(3)];
    let runs = vec![
        written(run(5, 1, 1, &[1]), LONG_AGO),
        written(run(6, 1, 2, &[2, 3]), LONG_AGO),
    ];
    let found = plan_with(one, servers, runs, &[]);
    assert_eq!(found.copies[0].block, BlockId(6));
}

#[test]
fn open_writes_on_a_drained_server_are_counted() {
    let runs = vec![open(run(5, 4, 2, &[1, 2, 3]))];
    let found = plan_with(SETTINGS, vec![drained(1, &[]), lacks(2), lacks(3)], runs, &[]);
    assert_eq!(found.servers[0].open_blocks, 3, "blocks 5, 7 and 8");
}

#[test]
fn a_relocated_replica_replaces_the_old_one_when_it_exists() {
    let relocation = Relocation {
        fragment: BlockId(5),
        from: ServerId(1),
        to: ServerId(4),
        bytes: 3,
        holders: ids(&[1, 2, 3]),
    };
    let planned: Relocations = [(BlockId(5), relocation)].into();
    let check = |servers| {
        let replica_map = ReplicaMap::new(servers);
        let mut fsck = Fsck::new(&replica_map, &planned, SETTINGS);
        let slice = RunSlice {
            parts: vec![whole(written(run(5, 1, 3, &[1, 2, 3]), LONG_AGO))],
            ..RunSlice::default()
        };
        fsck.check(&slice, &mut OpenWrites::default(), Instant::now());
        fsck.finish()
    };
    let waits = check(vec![has(1), has(2), has(3), lacks(4)]);
    assert_eq!((waits.moves, waits.surplus), (vec![], vec![]));
    assert_eq!(waits.relocations, planned);

    let arrived = check(vec![has(1), has(2), has(3), has(4)]);
    assert_eq!((arrived.moves, arrived.surplus), (vec![moving(1, 4)], vec![]));
    assert_eq!(arrived.relocations, Relocations::new());

    // The new replica fills a gap first.
    let lost = check(vec![has(1), lacks(2), has(3), has(4)]);
    assert_eq!((lost.moves, lost.surplus), (vec![moving(2, 4)], vec![]));
    let down = check(vec![has(1), has(2), has(3), down(4)]);
    assert_eq!(down.relocations, Relocations::new());
}

#[test]
fn a_copy_goes_to_another_failure_domain() {
    let at = |reported: ReportedServer, zone, host| ReportedServer {
        place: FailureDomains { zone, host },
        ..reported
    };
    let servers = |last| {
        vec![
            at(has(1), 1, 1),
            at(has(2), 2, 2),
            down(3),
            at(lacks(4), 1, 1),
            at(lacks(5), 2, 5),
            last,
        ]
    };
    let found = plan(servers(at(lacks(6), 3, 1)));
    assert_eq!(found.copies, [copy(6, &[1, 2])], "another zone");
    let found = plan(servers(at(lacks(6), 1, 1)));
    assert_eq!(found.copies, [copy(5, &[2, 1])], "another host, from its zone");
}

#[test]
fn a_restored_record_follows_moved_replicas_at_once() {
    let moves = |epoch_from, servers| {
        let settings = FsckSettings {
            epoch_from: BlockId(epoch_from),
            ..SETTINGS
        };
        let runs = vec![written(run(5, 1, 3, &[1, 2, 3]), LONG_AGO)];
        plan_with(settings, servers, runs, &[]).moves
    };
    let unheard = |server| ReportedServer {
        reported_ms: None,
        ..lacks(server)
    };
    let stranded = vec![silent(1, &[]), unheard(2), unheard(3), has(4), has(5)];
    assert_eq!(moves(6, stranded), [moving(1, 4), moving(2, 5)]);
    let readable = vec![has(1), has(2), unheard(3), has(4)];
    assert_eq!(moves(5, readable.clone()), []);
    assert_eq!(moves(6, readable), [moving(3, 4)]);
}
