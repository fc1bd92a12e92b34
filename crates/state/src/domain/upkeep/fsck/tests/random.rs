//! Plans for random clusters. A second, simple calculation for each block checks them.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// The state of one DataServer of a random cluster.
#[derive(Clone, Copy, Debug)]
enum ServerState {
    Healthy,
    Full,
    Draining,
    Silent,
    Down,
}

#[derive(Clone, Debug)]
struct Cluster {
    servers: Vec<ReportedServer>,
    runs: Vec<UsedRun>,
    moved: BTreeMap<u64, Vec<u32>>,
    cuts: Vec<u64>,
}

/// Up to seven DataServers, and up to 40 blocks in runs with the same replication. Some replicas are lost, damaged,
/// or on DataServers that the record does not name.
fn cluster() -> impl Strategy<Value = Cluster> {
    let state = prop_oneof![
        5 => Just(ServerState::Healthy),
        1 => Just(ServerState::Full),
        1 => Just(ServerState::Draining),
        1 => Just(ServerState::Silent),
        1 => Just(ServerState::Down),
    ];
    let states = prop::collection::vec(state, 3..8);
    (
        states,
        1..4u32,
        prop::collection::vec((1..6u64, 0..3u64, 0..8usize, 0..4u8), 1..9),
    )
        .prop_flat_map(|(states, replication, shapes)| {
            let n = states.len();
            // For each server and block: 0 no replica, 1 good, 2 damaged; `None`: good if it is expected.
            let replica =
                prop_oneof![12 => Just(None), 3 => Just(Some(0)), 1 => Just(Some(1)), 1 => Just(Some(2))];
            let replicas = prop::collection::vec(replica, n * 80);
            let moves = prop::collection::btree_map(0..60u64, (0..n, 0..n), 0..6);
            let cuts = prop::collection::vec(1..80u64, 0..4);
            (Just((states, replication, shapes)), replicas, moves, cuts)
        })
        .prop_map(|((states, replication, shapes), replicas, moves, cuts)| {
            let n = states.len();
            let mut runs = Vec::new();
            let mut next = 1;
            for (count, gap, start, kind) in shapes {
                let first = next + gap;
                next = first + count;
                // Some runs were written when there were fewer DataServers than the replication.
                let used = if kind == 3 { 2 } else { n };
                let servers: Vec<u32> = (0..used).map(|i| ((start + i) % n) as u32 + 1).collect();
                let run = run(first, count, replication, &servers);
                runs.push(match kind {
                    0 => open(run),
                    1 => written(run, 999_000),
                    _ => written(run, LONG_AGO),
                });
            }
            let expected_of = |block: u64, moved: &BTreeMap<u64, Vec<u32>>| -> Vec<u32> {
                let used = runs.iter().find(|used| used.run.contains(BlockId(block)));
                match (moved.get(&block), used) {
                    (Some(servers), _) => servers.clone(),
                    (None, Some(used)) => used.run.placed(BlockId(block)).map(|server| server.0).collect(),
                    (None, None) => Vec::new(),
                }
            };
            let mut moved = BTreeMap::new();
            for (block, (from, to)) in moves {
                let mut servers = expected_of(block, &BTreeMap::new());
                let from = from as u32 + 1;
                let to = to as u32 + 1;
                if servers.contains(&from) && !servers.contains(&to) {
                    servers
                        .iter_mut()
                        .filter(|server| **server == from)
                        .for_each(|server| *server = to);
                    moved.insert(block, servers);
                }
            }
            let servers = states.iter().enumerate().map(|(at, state)| {
                let server = at as u32 + 1;
                let mut good = Vec::new();
                let mut corrupt = Vec::new();
                for block in 1..80u64 {
                    let expected = expected_of(block, &moved).contains(&server);
                    match replicas[at * 80 + block as usize].unwrap_or(u8::from(expected)) {
                        1 => good.push(block),
                        2 => corrupt.push(block),
                        _ => {}
                    }
                }
                let reported = holds(server, &good, &corrupt);
                match state {
                    ServerState::Healthy => reported,
                    ServerState::Full => ReportedServer {
                        takes_blocks: false,
                        ..reported
                    },
                    ServerState::Draining => ReportedServer {
                        draining: true,
                        takes_blocks: false,
                        ..reported
                    },
                    ServerState::Silent => silent(server, &good),
                    ServerState::Down => down(server),
                }
            });
            Cluster {
                servers: servers.collect(),
                moved,
                cuts,
                runs: runs.clone(),
            }
        })
}

impl Cluster {
    /// The plan of a pass whose slices end at `cuts`.
    fn plan(&self, cuts: &[u64]) -> FsckPlan {
        let replica_map = ReplicaMap::new(self.servers.clone());
        let none = Relocations::new();
        let mut fsck = Fsck::new(&replica_map, &none, SETTINGS);
        let mut open = OpenWrites::default();
        open.begin_pass();
        let cuts: BTreeSet<u64> = cuts.iter().copied().chain([1_000]).collect();
        let mut start = 0;
        for end in cuts {
            let cut = |used: &UsedRun| {
                let part = whole(used.clone());
                let blocks = part.blocks.start.max(start)..part.blocks.end.min(end);
                (!blocks.is_empty()).then_some(RunPart { blocks, ..part })
            };
            let moved = self.moved.range(start..end);
            let slice = RunSlice {
                parts: self.runs.iter().filter_map(cut).collect(),
                moved: moved
                    .map(|(block, servers)| (BlockId(*block), ids(servers)))
                    .collect(),
                next: Some(BlockId(end)),
            };
            fsck.check(&slice, &mut open, Instant::now());
            start = end;
        }
        fsck.finish()
    }

    fn expected(&self, block: BlockId) -> BTreeSet<ServerId> {
        let placed = || {
            let used = self.runs.iter().find(|used| used.run.contains(block)).unwrap();
            used.run.placed(block).collect()
        };
        let moved = self.moved.get(&block.0);
        moved.map_or_else(placed, |servers| ids(servers).into_iter().collect())
    }

    fn wanted(&self, block: BlockId) -> usize {
        let used = self.runs.iter().find(|used| used.run.contains(block));
        used.unwrap().run.replication as usize
    }

    fn reported(&self, server: ServerId) -> &ReportedServer {
        &self.servers[server.0 as usize - 1]
    }

    fn holders(&self, block: BlockId, good: bool) -> BTreeSet<ServerId> {
        let alive = self.servers.iter().filter(|reported| reported.alive);
        let list = |reported: &&ReportedServer| {
            if good {
                reported.blocks.contains(block.0)
            } else {
                reported.corrupt.contains(block.0)
            }
        };
        alive.filter(list).map(|reported| reported.server).collect()
    }

    /// The blocks of finalized runs, and when these were finalized.
    fn written(&self) -> impl Iterator<Item = (BlockId, i64)> {
        self.runs.iter().flat_map(|used| {
            let at = match used.write {
                WriteState::Written { at_ms, .. } => Some(at_ms),
                WriteState::Open(_) => None,
            };
            at.into_iter()
                .flat_map(|at_ms| used.run.blocks().map(move |block| (block, at_ms)))
        })
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]
    #[test]
    fn plans_repair_each_block_and_nothing_else(cluster in cluster()) {
        let plan = cluster.plan(&cluster.cuts);
        prop_assert_eq!(&plan, &cluster.plan(&[]), "the plan does not depend on the slices");

        let mut removed: BTreeMap<BlockId, BTreeSet<ServerId>> = BTreeMap::new();
        for replica in &plan.surplus {
            prop_assert!(removed.entry(replica.block).or_default().insert(replica.server));
        }
        let mut moved: BTreeMap<BlockId, Vec<(Option<ServerId>, ServerId)>> = BTreeMap::new();
        for moving in &plan.moves {
            moved.entry(moving.block).or_default().push((moving.from, moving.to));
        }
        let mut copied: BTreeMap<BlockId, BTreeSet<ServerId>> = BTreeMap::new();
        let mut fewest = 0;
        for copy in &plan.copies {
            let good = cluster.holders(copy.block, true);
            let urgency = if good.len() < cluster.wanted(copy.block) { good.len() } else { usize::MAX };
            prop_assert!(urgency >= fewest, "blocks with the fewest good replicas come first");
            fewest = urgency;
            prop_assert!(copied.entry(copy.block).or_default().insert(copy.to));
            prop_assert!(!good.contains(&copy.to), "no copy to a server that has the block");
            prop_assert!(cluster.reported(copy.to).alive && cluster.reported(copy.to).takes_blocks);
            prop_assert_eq!(copy.from.iter().copied().collect::<BTreeSet<_>>(), good);
        }

        let mut counts = FsckCounts {
            open_writes: cluster.runs.len() as u64,
            unplaceable: plan.counts.unplaceable,
            ..FsckCounts::default()
        };
        let mut lacking = 0;
        for used in &cluster.runs {
            counts.open_writes -= u64::from(matches!(used.write, WriteState::Written { .. }));
        }
        for (block, at_ms) in cluster.written() {
            counts.blocks += 1;
            let expected = cluster.expected(block);
            let good = cluster.holders(block, true);
            let corrupt = cluster.holders(block, false);
            let removed = removed.remove(&block).unwrap_or_default();
            let moved = moved.remove(&block).unwrap_or_default();
            let copied = copied.remove(&block).unwrap_or_default();
            let unreported = expected.iter().filter(|&server| {
                let reported = cluster.reported(*server);
                reported.alive && !good.contains(server) && !corrupt.contains(server) && at_ms > 995_000 - 1
            }).count();
            let wanted = cluster.wanted(block);
            let found = expected.intersection(&good).count() + unreported;
            match good.len() {
                0 if unreported == 0 => counts.unrepairable += 1,
                _ if found < wanted => counts.under_replicated += 1,
                _ if unreported > 0 => counts.unreported += 1,
                good if good > wanted => counts.over_replicated += 1,
                _ => {}
            }
            if unreported > 0 {
                prop_assert!(removed.is_empty() && moved.is_empty() && copied.is_empty());
                continue;
            }
            // All surplus replicas are removed if all expected replicas exist, and none before.
            let all: BTreeSet<_> = good.union(&corrupt).copied().collect();
            let unplaced = wanted - expected.len();
            let drained = |server: &ServerId| cluster.reported(*server).draining;
            let stays = !expected.iter().any(drained);
            let surplus: BTreeSet<_> = if unplaced == 0 && stays && expected.is_subset(&good) {
all.difference(&expected).copied().collect()
} else {
BTreeSet::new()
};
            prop_assert_eq!(&removed, &surplus);
            let left = good.difference(&removed).count();
            prop_assert!(left >= wanted.min(good.len()));

            // Each gap is filled once: by a correction of the record, or by a copy.
            let lost = expected.difference(&good).copied().filter(|server| {
                let reported = cluster.reported(*server);
                reported.alive || reported.status == ServerStatus::Down
            });
            let leaving = expected.intersection(&good).copied().filter(drained);
            let gaps: Vec<_> = lost.chain(leaving).map(Some).chain(vec![None; unplaced]).collect();
            if good.is_empty() {
                prop_assert!(moved.is_empty() && copied.is_empty());
                continue;
            }
            let spare = good.difference(&expected).copied();
            let spare: BTreeSet<_> = spare.filter(|server| found == 0 || !drained(server)).collect();
            // Readers do not wait for a silent DataServer while another one has the block.
            let is_silent = |server: &&ServerId| cluster.reported(**server).status == ServerStatus::Unhealthy;
            let silent: Vec<_> = expected.iter().filter(is_silent).copied().map(Some).collect();
            if found == 0 && !silent.is_empty() {
                prop_assert_eq!((moved.len(), copied.len()), (silent.len().min(spare.len()), 0));
                prop_assert!(moved.iter().all(|(from, to)| silent.contains(from) && spare.contains(to)));
                continue;
            }
            prop_assert_eq!(moved.len(), gaps.len().min(spare.len()));
            let mut unfilled = gaps;
            for (from, _) in &moved {
                let filled = unfilled.iter().position(|gap| gap == from);
                prop_assert!(filled.is_some(), "{:?} lacks no replica", from);
                unfilled.remove(filled.unwrap());
            }
            let to: BTreeSet<_> = moved.iter().map(|(_, to)| *to).collect();
            prop_assert_eq!(to.len(), moved.len());
            prop_assert!(to.is_subset(&spare));
            prop_assert!(copied.len() <= unfilled.len());
            lacking += unfilled.len() - copied.len();
            for to in &copied {
                prop_assert!(unfilled.contains(&Some(*to)) || !expected.contains(to));
            }
        }
        prop_assert!(removed.is_empty() && moved.is_empty() && copied.is_empty(), "nothing for other blocks");
        prop_assert_eq!(lacking as u64, plan.counts.unplaceable);
        prop_assert_eq!(plan.counts, counts);
    }
}
