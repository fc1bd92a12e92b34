//! Plans for random clusters. A second, simple calculation for each block checks them.

use proptest::prelude::*;

use super::*;

proptest! {
    /// Random records, reports and slices: the plan is the same as when each block is checked separately.
    #[test]
    fn each_block_is_checked_once(
        shapes in prop::collection::vec((1..5u64, 0..3u64, any::<bool>(), any::<bool>()), 0..12),
        held in prop::collection::vec(prop::collection::btree_map(0..70u64, any::<bool>(), 0..40), 1..5),
        alive in prop::collection::vec(prop::bool::weighted(0.8), 4),
        cuts in prop::collection::btree_set(1..60u64, 0..4),
    ) {
        let mut named = Vec::new();
        let mut next = 1;
        for (count, gap, is_garbage, fresh) in shapes {
            let run = run(next + gap, count, 1, &[1, 2]);
            next = run.first.0 + count;
            let since_ms = if fresh { REPORTED } else { LONG_AGO };
            named.push(if is_garbage { garbage(run, since_ms, &[]) } else { owned(&run) });
        }
        let next_block = next + 1;
        let servers: Vec<ReportedServer> = held.iter().zip(&alive).zip(1..).map(|((held, alive), server)| {
            let of = |whole| held.iter().filter(move |(_, good)| **good == whole).map(|(block, _)| *block);
            ReportedServer {
                alive: *alive,
                ..holds(server, &of(true).collect::<Vec<_>>(), &of(false).collect::<Vec<_>>())
            }
        }).collect();
        let holders = |block: u64| -> Vec<ServerId> {
            let alive = servers.iter().filter(|reported| reported.alive);
            let mut holders: Vec<_> = alive.clone().filter(|r| r.blocks.contains(block)).map(|r| r.server).collect();
            holders.extend(alive.filter(|r| r.corrupt.contains(block)).map(|r| r.server));
            holders
        };

        let settings = GcSettings { orphan_grace: Duration::ZERO, mass_delete_share: 1.0, ..SETTINGS };
        let replica_map = ReplicaMap::new(servers.clone());
        let mut orphans = KnownOrphans::default();
        let allowed = BTreeSet::new();
        let mut plan = GcPlan::default();
        // The grace time is 0, so orphans of the first pass become garbage in the second.
        for _ in 0..2 {
            let mut gc = Gc::new(&replica_map, settings, now(), &mut orphans, &allowed);
            // A slice ends inside a record or at its end, as in `read_named`.
            let mut ends: Vec<u64> = cuts.iter().copied().filter(|cut| named.iter().any(|part| {
                part.blocks.start < *cut && *cut <= part.blocks.end
            })).collect();
            ends.push(u64::MAX);
            let mut start = 0;
            for end in ends {
                let parts = named.iter().filter_map(|part| {
                    let blocks = part.blocks.start.max(start)..part.blocks.end.min(end);
                    (!blocks.is_empty()).then(|| Named { blocks, ..part.clone() })
                });
                let last = end == u64::MAX;
                gc.check(&NamedSlice {
                    named: parts.collect(),
                    next_block,
                    next: (!last).then_some(BlockId(end)),
                });
                start = end;
            }
            plan = gc.finish();
        }

        let mut expected = GcPlan::default();
        for part in &named {
            let Some(garbage) = &part.garbage else { continue };
            expected.counts.garbage_runs += 1;
            let mut reported = false;
            for block in part.blocks.clone() {
                expected.counts.garbage_blocks += 1;
                let mut damaged_first = holders(block);
                damaged_first.sort_by_key(|server| !servers[server.0 as usize - 1].corrupt.contains(block));
                for server in damaged_first {
                    reported = true;
                    expected.counts.garbage_replicas += 1;
                    expected.removals.push(Replica { server, block: BlockId(block) });
                }
            }
            // A run of one block has its replica on the first DataServer, a longer run uses both.
            let used = if garbage.garbage.run.count == 1 { 1 } else { 2 };
            let all_reported = (0..used).all(|at| servers.get(at).is_some_and(|server| server.alive));
            if !reported && all_reported && garbage.garbage.since_ms == LONG_AGO {
                expected.releases.push(garbage.garbage.run.first);
            }
        }
        for block in (1..next_block).filter(|block| !named.iter().any(|part| part.blocks.contains(block))) {
            let holders = holders(block);
            if !holders.is_empty() {
                expected.orphans.push(Orphan { block: BlockId(block), holders: holders.clone() });
            }
            for server in holders {
                expected.unrecorded.entry(server).or_default().orphans += 1;
            }
        }
        for reported in servers.iter().filter(|reported| reported.alive) {
            let lists = reported.blocks.iter().chain(reported.corrupt.iter());
            let foreign = lists.filter(|block| *block == 0 || *block >= next_block).count() as u64;
            if foreign > 0 {
                expected.unrecorded.entry(reported.server).or_default().foreign = foreign;
            }
        }
        prop_assert_eq!(plan, expected);
    }
}
