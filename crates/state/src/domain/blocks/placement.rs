//! Chooses the DataServers for the blocks of a new allocation, and computes where each block of a run is.
//!
//! A file of 1 TiB has 262,144 blocks of 4 MiB. A record with the locations of each block would make the state and the
//! Raft log grow with the amount of data. So an allocation gets consecutive block numbers, and a single record, the
//! *run*, stores a rule for all of them: the first number, the count, and a list of DataServers that is used round
//! robin. Replica `j` of block `i` is on `servers[(i + j) % servers.len()]`. Erasure-coded shards follow the same rule.
//!
//! For example, a run with `first = 100`, `count = 5`, three replicas and the servers `[A, B, C, D]` means:
//!
//! ```text
//! block      100  101  102  103  104
//! replica 0   A    B    C    D    A
//! replica 1   B    C    D    A    B
//! replica 2   C    D    A    B    C
//! ```
//!
//! A run can be split without moving data. After a split before block 102, the second half has the rotated list
//! `[C, D, A, B]`.
//!
//! Invariant: the servers in the list are distinct, so the replicas of a block are on different DataServers. The order
//! of the list also keeps them in different failure domains ([`super::failure_domains`]).
//!
//! In each row of the table, all servers appear equally often, give or take one. Successive files start at successive
//! servers, so many small files are spread as evenly as one large file. (The small files of one request all start at
//! the same server.)
//!
//! If the list is shorter than the replication factor, each block is on all listed servers. The run still records the
//! full factor, and FSCK adds the missing replicas later.
//!
//! The trade-off is that the rule cannot express exceptions. When a repair moves one replica, that block gets a *moved*
//! record with its own list of servers, which overrides the rule (see `replicas::replicas_of`).

use minfs_proto::data::shards::{MAX_CODED_BYTES, Scheme};
use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, ServerId};

use super::failure_domains::{FailureDomains, Spread, arrange, spreads_shards, take_spread};
use crate::domain::command::{AllocationPlan, Refusal};
use crate::domain::state::BlockRun;

/// The minimum size of an erasure-coded block run, in bytes. A smaller run stays replicated, because the saved space
/// would not be worth the extra seeks and files.
pub const MIN_CODED_BYTES: u64 = 256 << 10;

/// The number of replicas of a new file's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replicas {
    /// The replication factor, from `cluster.default_replication`. If the cluster has fewer DataServers than this, the
    /// blocks get their missing replicas when more DataServers become available.
    pub wanted: u32,
    /// The minimum number of replicas, from `cluster.min_write_replicas`; between 1 and `wanted`. An allocation is
    /// refused if fewer DataServers are available.
    pub at_least: u32,
}

/// Chooses the DataServers for an allocation of `size` bytes (more than 0). Returns `None` if there are fewer
/// DataServers than a write needs.
///
/// `eligible` lists the DataServers that may take blocks, without duplicates, in a stable order. The caller increases
/// `start` by 1 for each allocation, so that successive files begin at different DataServers.
pub fn plan(
    eligible: &[(ServerId, FailureDomains)],
    size: u64,
    block_size: u64,
    Replicas { wanted, at_least }: Replicas,
    start: u64,
) -> Option<AllocationPlan> {
    if eligible.len() < at_least.max(1) as usize {
        return None;
    }
    // The list has only the servers that the file's blocks use, so a large cluster does not make the record larger.
    let used = blocks_in(size, block_size).saturating_add(u64::from(wanted) - 1);
    let mut servers = arrange(eligible, wanted as usize, start);
    servers.truncate(usize::try_from(used).unwrap_or(usize::MAX));
    Some(AllocationPlan {
        block_size,
        replication: wanted,
        servers,
        scheme: None,
    })
}

/// Converts a plan for `size` bytes into an erasure-coded plan with `scheme`, and chooses DataServers for the shards.
/// Returns `None` if the sizes are unsuitable for erasure coding, or if the `eligible` DataServers cannot spread the
/// shards over the cluster's failure `domains`.
pub fn plan_shards(
    eligible: &[(ServerId, FailureDomains)],
    domains: Spread,
    scheme: Scheme,
    plan: &AllocationPlan,
    size: u64,
    start: u64,
) -> Option<AllocationPlan> {
    let width = scheme.width();
    let blocks = blocks_in(size, plan.block_size);
    if eligible.len() < width || size < MIN_CODED_BYTES || plan.block_size > MAX_CODED_BYTES {
        return None;
    }
    let place = |server: &ServerId| {
        eligible
            .iter()
            .find(|(it, _)| it == server)
            .map(|(_, place)| *place)
    };
    let is_spread = |servers: &Vec<ServerId>| {
        let places = Vec::from_iter(servers.iter().filter_map(place));
        let of_block = |block| places.iter().copied().cycle().skip(block).take(width);
        (0..places.len().min(blocks as usize)).all(|block| spreads_shards(scheme, of_block(block), domains))
    };
    let all = arrange(eligible, width, start);
    let used = usize::try_from(blocks.saturating_add(width as u64 - 1)).unwrap_or(usize::MAX);
    // Fallback: if round robin over the whole list would spread some block badly, all blocks use the same, best-spread
    // set of DataServers.
    let best = || {
        let mut rest = Vec::from_iter(all.iter().filter_map(|server| Some((*server, place(server)?))));
        take_spread(&mut rest, Some(scheme), width).filter(is_spread)
    };
    Some(AllocationPlan {
        servers: Some(Vec::from_iter(all.iter().copied().take(used)))
            .filter(is_spread)
            .or_else(best)?,
        scheme: Some(scheme),
        ..*plan
    })
}

/// Builds the refusal for an allocation that finds too few DataServers. `have` counts the DataServers that may take
/// blocks, and `full` counts those that are healthy but have no free space.
pub fn too_few(replicas: Replicas, have: usize, full: usize) -> Refusal {
    let need = replicas.at_least;
    Refusal::from(match full {
        0 => refusals::too_few_healthy(need, have),
        full => refusals::too_few_with_space(need, have, have + full, full),
    })
}

/// The number of blocks for `size` bytes.
pub fn blocks_in(size: u64, block_size: u64) -> u64 {
    size.div_ceil(block_size)
}

impl AllocationPlan {
    /// Returns whether the placement plan is valid: its block size and replication factor are not 0, and it lists
    /// enough DataServers, each only once. A leader makes only valid plans, but a command from the log is checked
    /// anyway.
    pub fn is_sound(&self) -> bool {
        let distinct: std::collections::BTreeSet<_> = self.servers.iter().collect();
        self.block_size > 0
            && self.replication > 0
            && self.servers.len() >= self.scheme.map_or(1, Scheme::width)
            && distinct.len() == self.servers.len()
    }
}

impl BlockRun {
    /// The blocks, in the order of the file.
    pub fn blocks(&self) -> impl Iterator<Item = BlockId> + use<> {
        (self.first.0..self.first.0 + self.count).map(BlockId)
    }

    /// Whether `block` is in the block run.
    pub fn contains(&self, block: BlockId) -> bool {
        block >= self.first && block.0 - self.first.0 < self.count
    }

    /// How many replicas or shards each block should have.
    pub fn width(&self) -> usize {
        self.scheme.map_or(self.replication as usize, Scheme::width)
    }

    /// Returns the DataServers on which the block run's rule places `block`, ignoring later moves. `block` must be in
    /// the run. If the run lists fewer DataServers than `replication`, returns all of them.
    pub fn placed(&self, block: BlockId) -> impl Iterator<Item = ServerId> + '_ {
        let len = self.servers.len() as u64;
        let index = block.0 - self.first.0;
        (0..len.min(self.width() as u64)).map(move |j| self.servers[((index + j) % len) as usize])
    }

    /// Shortens the block run to its first `kept` blocks (fewer than `count`), and returns the remaining blocks as a
    /// new run. Every block stays on the same DataServers.
    pub fn split_off(&mut self, kept: u64) -> BlockRun {
        let mut rest = self.clone();
        rest.first = BlockId(self.first.0 + kept);
        rest.count = self.count - kept;
        let turns = kept.checked_rem(self.servers.len() as u64);
        rest.servers.rotate_left(turns.unwrap_or(0) as usize);
        self.count = kept;
        rest
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::domain::command::RefusalKind;

    fn servers(n: u32) -> Vec<ServerId> {
        (1..=n).map(ServerId).collect()
    }

    /// Returns DataServers that each run on a separate host.
    fn eligible(n: u32) -> Vec<(ServerId, FailureDomains)> {
        let on_host = |host| FailureDomains { zone: 0, host };
        (1..=n).map(|n| (ServerId(n), on_host(n))).collect()
    }

    const REPLICAS: Replicas = Replicas {
        wanted: 3,
        at_least: 2,
    };

    fn plan(n: u32, size: u64, block_size: u64, start: u64) -> AllocationPlan {
        super::plan(&eligible(n), size, block_size, REPLICAS, start).unwrap()
    }

    fn run(plan: &AllocationPlan, first: u64, count: u64) -> BlockRun {
        BlockRun {
            scheme: None,
            first: BlockId(first),
            count,
            block_size: plan.block_size,
            replication: plan.replication,
            servers: plan.servers.clone(),
        }
    }

    #[test]
    fn too_few_servers_are_refused_with_the_contracts_words() {
        assert_eq!(super::plan(&eligible(1), 1, 4, REPLICAS, 0), None);
        for (have, full, message) in [
            (1, 0, "need 2 healthy DataServers, have 1"),
            (
                1,
                2,
                "need 2 healthy DataServers with free space, have 1: 3 are healthy, 2 of them full",
            ),
        ] {
            let refusal = too_few(REPLICAS, have, full);
            assert_eq!(refusal.kind, RefusalKind::FailedPrecondition);
            assert_eq!(refusal.message, message);
        }
    }

    #[test]
    fn fewer_servers_than_replicas_get_every_block_and_the_full_number_stays_wanted() {
        for start in 0..3 {
            let plan = plan(2, 9, 4, start);
            assert!(plan.is_sound());
            assert_eq!((plan.replication, plan.servers.len()), (3, 2));
            let whole = run(&plan, 10, 3);
            for block in whole.blocks() {
                let mut placed: Vec<_> = whole.placed(block).collect();
                placed.sort_unstable();
                assert_eq!(placed, servers(2), "{block}");
            }
        }
    }

    #[test]
    fn replicas_are_distinct_and_a_large_file_is_even() {
        for n in 3..12 {
            let plan = plan(n, 1000, 1, 7);
            assert!(plan.is_sound());
            let run = run(&plan, 10, 1000);
            let mut held: BTreeMap<ServerId, u64> = BTreeMap::new();
            let mut first: BTreeMap<ServerId, u64> = BTreeMap::new();
            for block in run.blocks() {
                let replicas: Vec<_> = run.placed(block).collect();
                assert_eq!(replicas.len(), 3);
                assert!(
                    replicas[0] != replicas[1] && replicas[1] != replicas[2] && replicas[0] != replicas[2]
                );
                *first.entry(replicas[0]).or_default() += 1;
                for replica in replicas {
                    *held.entry(replica).or_default() += 1;
                }
            }
            for counts in [held, first] {
                assert_eq!(counts.len(), n as usize, "every server takes part");
                let least = counts.values().min().unwrap();
                let most = counts.values().max().unwrap();
                assert!(most - least <= 3, "{n} servers: {counts:?}");
            }
        }
    }

    #[test]
    fn many_small_files_are_even_and_their_records_small() {
        let mut held: BTreeMap<ServerId, u64> = BTreeMap::new();
        for start in 0..1000 {
            let plan = plan(100, 1, 4096, start);
            assert_eq!(plan.servers.len(), 3, "one block reaches three servers");
            for replica in run(&plan, 1, 1).placed(BlockId(1)) {
                *held.entry(replica).or_default() += 1;
            }
        }
        assert!(held.values().all(|&count| count == 30), "{held:?}");
    }

    #[test]
    fn splitting_moves_no_replica() {
        let plan = plan(7, 100, 1, 2);
        let whole = run(&plan, 50, 100);
        for kept in [1, 6, 7, 50, 99] {
            let mut head = whole.clone();
            let rest = head.split_off(kept);
            assert_eq!(head.count + rest.count, 100);
            for block in whole.blocks() {
                let part = if head.contains(block) { &head } else { &rest };
                assert!(part.contains(block));
                assert!(part.placed(block).eq(whole.placed(block)), "{block} after {kept}");
            }
        }
    }

    #[test]
    fn sizes_round_up_to_blocks() {
        assert_eq!([0, 1, 4, 5, 8].map(|size| blocks_in(size, 4)), [0, 1, 1, 2, 2]);
        assert_eq!(blocks_in(1 << 44, 4 << 20), 1 << 22, "16 TiB of 4 MiB blocks");
    }

    #[test]
    fn unsound_plans() {
        let sound = AllocationPlan {
            block_size: 1,
            replication: 2,
            servers: servers(2),
            scheme: None,
        };
        assert!(sound.is_sound());
        for unsound in [
            AllocationPlan {
                block_size: 0,
                ..sound.clone()
            },
            AllocationPlan {
                replication: 0,
                ..sound.clone()
            },
            AllocationPlan {
                servers: vec![],
                ..sound.clone()
            },
            AllocationPlan {
                servers: vec![ServerId(1), ServerId(1)],
                ..sound.clone()
            },
        ] {
            assert!(!unsound.is_sound(), "{unsound:?}");
        }
    }
}
