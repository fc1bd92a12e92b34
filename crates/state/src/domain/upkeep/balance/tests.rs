//! Balances random clusters to the end, by repeated plans.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::domain::blocks::failure_domains::FailureDomains;
use crate::domain::state::UsedRun;
use crate::domain::upkeep::fsck::{Fsck, FsckSettings, Policy};
use crate::domain::upkeep::open_writes::OpenWrites;
use crate::domain::upkeep::replica_map::ReportedServer;
use crate::domain::upkeep::replica_map::testing::{holds, run};
use crate::domain::upkeep::slices::RunPart;

/// The size of a block in these tests.
const BLOCK: u64 = 4;

const SETTINGS: FsckSettings = FsckSettings {
    policy: Policy::OFF,
    max_copies: 1_000,
    max_moves: 1_000,
    max_surplus: 1_000,
    epoch_from: BlockId(0),
};

/// A cluster whose blocks have all their replicas.
#[derive(Clone, Debug)]
struct Cluster {
    /// Zone, host, and the number of blocks for which the disk has space.
    servers: Vec<(u32, u32, u64)>,
    /// The DataServers of each block, counted from 0.
    blocks: Vec<Vec<usize>>,
}

impl Cluster {
    fn held(&self, server: usize) -> u64 {
        self.blocks.iter().filter(|block| block.contains(&server)).count() as u64
    }

    fn share(&self, server: usize) -> f64 {
        self.held(server) as f64 / self.servers[server].2 as f64
    }

    fn spread(&self, block: usize) -> Spread {
        let places = self.blocks[block].iter().map(|at| self.servers[*at]);
        spread(places.map(|(zone, host, _)| FailureDomains { zone, host }))
    }

    fn replica_map(&self) -> ReplicaMap {
        let reported = self
            .servers
            .iter()
            .enumerate()
            .map(|(at, &(zone, host, blocks))| {
                let has = |block: &u64| self.blocks[*block as usize - 1].contains(&at);
                let held: Vec<u64> = (1..=self.blocks.len() as u64).filter(has).collect();
                ReportedServer {
                    free_space: Some(blocks.saturating_sub(self.held(at)) * BLOCK),
                    place: FailureDomains { zone, host },
                    ..holds(at as u32 + 1, &held, &[])
                }
            });
        ReplicaMap::new(reported.collect())
    }

    fn records(&self) -> RunSlice {
        let parts = (1..).zip(&self.blocks).map(|(first, servers)| {
            let servers: Vec<u32> = servers.iter().map(|at| *at as u32 + 1).collect();
            RunPart {
                used: UsedRun {
                    run: run(first, 1, servers.len() as u32, &servers),
                    write: crate::domain::state::WriteState::Written {
                        at_ms: 0,
                        size: BLOCK,
                        references: 1,
                    },
                },
                blocks: first..first + 1,
            }
        });
        RunSlice {
            parts: parts.collect(),
            ..RunSlice::default()
        }
    }

    /// The next plan, after a pass of FSCK that finds nothing to do.
    fn plan(&self, limit: usize) -> Relocations {
        let replica_map = self.replica_map();
        let slice = self.records();
        let none = Relocations::new();
        let mut fsck = Fsck::new(&replica_map, &none, SETTINGS);
        fsck.check(&slice, &mut OpenWrites::default(), std::time::Instant::now());
        let found = fsck.finish();
        assert!(found.copies.is_empty() && found.moves.is_empty() && found.surplus.is_empty());
        let mut balance = Balance::new(&replica_map, &found.servers, none, limit);
        if balance.goes_on() {
            balance.check(&slice);
        }
        balance.finish()
    }

    /// Carries out plans until there is nothing to do. Returns the number of moved replicas.
    fn balance(&mut self, limit: usize) -> usize {
        let mut moved = 0;
        for _ in 0..10_000 {
            let plan = self.plan(limit);
            assert!(plan.len() <= limit);
            if plan.is_empty() {
                return moved;
            }
            moved += plan.len();
            for (block, relocation) in plan {
                let at = block.0 as usize - 1;
                let before = self.spread(at);
                let replicas = &mut self.blocks[at];
                let from = replicas
                    .iter_mut()
                    .find(|at| **at as u32 + 1 == relocation.from.0);
                *from.unwrap() = relocation.to.0 as usize - 1;
                let distinct: BTreeSet<_> = replicas.iter().collect();
                assert_eq!(
                    distinct.len(),
                    replicas.len(),
                    "no DataServer has two replicas of a block"
                );
                assert!(self.spread(at) >= before);
            }
        }
        panic!("balancing does not end: {self:?}");
    }
}

fn cluster() -> impl Strategy<Value = Cluster> {
    let servers = prop::collection::vec((0..3u32, 0..6u32, 100..400u64), 2..8);
    (servers, 1..4usize).prop_flat_map(|(servers, replicas)| {
        let all: Vec<usize> = (0..servers.len()).collect();
        let replicas = replicas.min(all.len());
        let block = prop::sample::subsequence(all, replicas).prop_shuffle();
        let blocks = prop::collection::vec(block, 0..90);
        blocks.prop_map(move |blocks| Cluster {
            servers: servers.clone(),
            blocks,
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    /// The number of replicas never changes, and no spread gets worse.
    #[test]
    fn balancing_ends_and_each_block_has_the_best_spread(mut cluster in cluster(), limit in 1..20usize) {
        let blocks = cluster.blocks.len();
        let moved = cluster.balance(limit);
        // A replica moves once for its spread, and then only towards emptier servers.
        prop_assert!(moved <= 6 * blocks, "{moved} moves for {blocks} blocks");
        let zones: BTreeSet<u32> = cluster.servers.iter().map(|server| server.0).collect();
        for block in 0..blocks {
            let wanted = cluster.blocks[block].len();
            prop_assert_eq!(cluster.spread(block).zones, zones.len().min(wanted));
        }
    }
}

#[test]
fn a_new_empty_server_is_filled_until_all_are_within_5_percent() {
    for (capacities, expected_moves) in [([10_000; 5], 240), ([5_000, 10_000, 10_000, 10_000, 12_000], 320)] {
        let servers = (0..5).map(|n| (0, n as u32, capacities[n])).collect();
        let blocks = (0..400).map(|n| (0..3).map(|j| (n + j) % 4).collect()).collect();
        let mut cluster = Cluster { servers, blocks };
        let moved = cluster.balance(50);
        let shares: Vec<f64> = (0..5).map(|server| cluster.share(server)).collect();
        let most = shares.iter().copied().fold(0.0, f64::max);
        let least = shares.iter().copied().fold(1.0, f64::min);
        assert!(least >= 0.95 * most, "{shares:?}");
        assert!(moved <= expected_moves, "{moved} replicas moved");
    }
}
