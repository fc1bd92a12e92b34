//! Converts blocks to another storage *form*: from replicas to erasure-coded shards, back to replicas, or to another
//! scheme. `docs/decisions/0043-erasure-coding.md` gives the reasons for this design.
//!
//! 1. The plan orders the shards or replicas of the new form that do not exist yet.
//! 2. When the block reports show all of them, the record is switched to the new form.
//! 3. The old form is then surplus, and is removed when the judge allows it.
//!
//! A block that is unreadable in its recorded form is switched to any form that is readable.
//!
//! Invariant: the progress of a conversion is derived from the block reports alone. So a conversion continues after any
//! restart, failover or restore.

use std::collections::BTreeMap;

use minfs_proto::data::shards::{CODED_BELOW, MAX_CODED_BYTES, Scheme};
use minfs_proto::ids::{BlockId, ServerId};

use super::{Copy, FsckPlan, RunCheck, lowest};
use crate::domain::blocks::placement::MIN_CODED_BYTES;
use crate::domain::state::{BlockRun, Erasure, Storage, UsedRun};
use crate::domain::upkeep::judge::{Health, Judgement};
use crate::domain::upkeep::replica_map::{ReplicaMap, ReportedServer, number_of};

/// The number of consecutive blocks that are converted between replicas and shards as a group: they get the same
/// DataServers, and their records are switched together. Smaller groups would split the largest file into so many block
/// runs that copying it would exceed the work budget. `REGION_BLOCKS` is a multiple of this value.
const GROUP: u64 = 256;

/// The maximum number of blocks that one plan converts between replicas and shards. During the conversion, both the old
/// and the new copies use disk space.
pub(super) const MAX_CONVERSIONS: usize = 4 * GROUP as usize;

/// Which blocks are erasure-coded.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The erasure coding setting that the operator has chosen, or `None` if erasure coding is off.
    pub erasure: Option<Erasure>,
    /// The setting `cluster.default_replication`. A file is erasure-coded if its replication factor equals this value
    /// or a factor in `erasure`.
    pub replication: u32,
    /// The leader's clock, Unix milliseconds.
    pub now_ms: i64,
    /// How old a replicated block must be before it is erasure-coded, in milliseconds (`scheduler.erasure_delay`).
    pub delay_ms: u64,
}

impl Policy {
    /// The policy under which no block is erasure-coded.
    pub const OFF: Policy = Policy {
        erasure: None,
        replication: 0,
        now_ms: 0,
        delay_ms: 0,
    };
}

/// The progress of erasure coding, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CodingCounts {
    /// The bytes of file content in erasure-coded blocks.
    pub coded: u64,
    /// The disk space that the shards of the erasure-coded blocks use.
    pub shards: u64,
    /// The disk space that the erasure-coded blocks would use as replicas.
    pub replaced: u64,
    /// The bytes of file content in blocks that still need to be converted.
    pub waiting: u64,
    /// The part of `waiting` that cannot be converted for lack of DataServers, space or a readable source.
    pub blocked: u64,
}

/// A cache for the chosen target DataServers, keyed by scheme, replication factor and group. The next block usually
/// needs the same targets.
#[derive(Default)]
pub(super) struct Choice(Option<(Option<Scheme>, u32, u64)>, Option<Vec<ServerId>>);

/// The state of one block run's conversion between replicas and erasure-coded shards.
pub(super) struct Conversion {
    /// The target scheme, or `None` for a conversion to replicas.
    pub scheme: Option<Scheme>,
    is_due: bool,
    /// The blocks of the present group whose new shards or replicas are all reported.
    ready: Vec<BlockRun>,
    /// Whether other blocks of the current group are still being converted.
    is_busy: bool,
}

impl Conversion {
    /// Returns the conversion that `policy` requires for a block run, or `None` if the run stays as it is.
    pub fn of(used: &UsedRun, policy: Policy) -> Option<Conversion> {
        let run = &used.run;
        let wanted = policy
            .erasure
            .filter(|it| it.covers(run.replication, policy.replication))
            .map(|it| it.scheme);
        if wanted == run.scheme {
            return None;
        }
        let is_due = match used.storage() {
            Storage::Coded { .. } => true,
            Storage::Replicated { since_ms } => {
                let blocks = run.first.0..run.first.0 + run.count;
                let fits = blocks.end <= CODED_BELOW && used.bytes_of(run.first) <= MAX_CODED_BYTES;
                if !fits || used.bytes_in(blocks) < MIN_CODED_BYTES {
                    return None;
                }
                // Use the absolute difference: a write time far in the future comes from a wrong clock, and must not
                // delay the conversion.
                policy.now_ms.abs_diff(since_ms) >= policy.delay_ms
            }
            Storage::Allocated | Storage::Inline | Storage::Patched => return None,
        };
        Some(Conversion {
            scheme: wanted,
            is_due,
            ready: Vec::new(),
            is_busy: false,
        })
    }
}

/// Appends `block` with its new scheme and DataServers to `runs`. Extends the last block run if that run's placement
/// rule already yields these DataServers.
fn extend(
    runs: &mut Vec<BlockRun>,
    run: &BlockRun,
    block: BlockId,
    scheme: Option<Scheme>,
    servers: Vec<ServerId>,
) {
    let has_places = |last: &BlockRun| match scheme {
        Some(_) => last.placed(block).eq(servers.iter().copied()),
        None => last.servers.len() == servers.len() && servers.iter().all(|it| last.servers.contains(it)),
    };
    let is_next = |last: &BlockRun| run.contains(last.first) && last.first.0 + last.count == block.0;
    match runs.last_mut() {
        Some(last) if is_next(last) && last.scheme == scheme && has_places(last) => last.count += 1,
        Some(_) | None => runs.push(BlockRun {
            first: block,
            count: 1,
            scheme,
            servers,
            ..*run
        }),
    }
}

impl FsckPlan {
    /// Drops the planned conversions whose target DataServers lack the space, but always keeps the first. Otherwise the
    /// shards of many blocks could fill the disks before any block is complete and frees its replicas.
    pub fn fit_conversions(&mut self, replica_map: &ReplicaMap) {
        let mut taken = BTreeMap::<ServerId, u64>::new();
        let mut is_first = true;
        self.conversions.retain(|_, copies| {
            let mut fits = true;
            for copy in copies {
                let shard = copy.block.shard();
                let sum = taken.entry(copy.to).or_default();
                *sum += shard.map_or(copy.bytes, |shard| shard.scheme.shard_bytes(copy.bytes));
                let free = replica_map.server(copy.to).and_then(|it| it.free_space);
                fits &= free.is_none_or(|free| *sum <= free);
            }
            std::mem::take(&mut is_first) || fits
        });
    }
}

impl RunCheck<'_> {
    /// Plans the next step in converting a block between replicas and shards, if it needs a conversion.
    pub(super) fn convert(&mut self, judged: Judgement<'_>) {
        let view = judged.view;
        let run = &self.used.run;
        let bytes = self.used.bytes_of(judged.view.block);
        if view.block.0.is_multiple_of(GROUP) {
            self.end_group();
        }
        if let Some(scheme) = run.scheme {
            let counts = &mut self.plan.counts.coding;
            counts.coded += bytes;
            counts.shards += scheme.shard_bytes(bytes) * scheme.width() as u64;
            counts.replaced += bytes * u64::from(run.replication);
        }
        if judged.health == Health::Missing
            && let Some((scheme, mut servers)) =
                judged.readable_form().filter(|(form, _)| *form != run.scheme)
        {
            servers.truncate(scheme.map_or(run.replication as usize, Scheme::width));
            self.unfinished.has_moves = true;
            if self.plan.switches.len() < self.settings.max_moves {
                extend(&mut self.plan.switches, run, view.block, scheme, servers);
            }
        } else if let Some(mut conversion) = self.conversion.take() {
            self.plan.counts.coding.waiting += bytes;
            self.unfinished.is_timed |= !conversion.is_due;
            if conversion.is_due && !self.advance(&mut conversion, judged) {
                self.plan.counts.coding.blocked += bytes;
            }
            self.conversion = Some(conversion);
        }
    }

    /// Marks a block as ready for the switch of its record if all its new shards or replicas are reported, and
    /// otherwise plans the missing copies. Returns `false` if the conversion is blocked.
    fn advance(&mut self, conversion: &mut Conversion, judged: Judgement<'_>) -> bool {
        let block = judged.view.block;
        let run = &self.used.run;
        let scheme = conversion.scheme;
        let group = block.0 - block.0 % GROUP;
        if self.choice.0.replace((scheme, run.replication, group)) != Some((scheme, run.replication, group)) {
            self.choice.1 = self
                .replica_map
                .choose(scheme, run.replication, BlockId(group.max(1)));
        }
        let mut targets = self.choice.1.clone().unwrap_or_default();
        let turns = block.0.checked_rem(targets.len() as u64);
        targets.rotate_left(turns.unwrap_or(0) as usize);
        let mut found = judged.find(scheme, &targets, |it| it.takes_shards && !it.draining);
        let is_whole = match scheme {
            Some(scheme) => self.replica_map.is_spread(scheme, &found),
            None => {
                found.truncate(run.replication as usize);
                found.len() >= self.replica_map.replicas_needed(run.replication)
            }
        };
        if is_whole {
            extend(&mut conversion.ready, run, block, scheme, found);
            return true;
        }
        // Require a source on a DataServer of a newer release. Old DataServers let clients overwrite a block, so shards
        // computed from them could mix different contents.
        let is_new = |server| {
            self.replica_map
                .server(server)
                .is_some_and(|it: &ReportedServer| it.takes_shards)
        };
        let has_source = match run.scheme {
            Some(_) => judged.health != Health::Missing,
            None => judged.missing().next().is_none() && judged.sources().any(is_new),
        };
        if targets.is_empty() || !has_source {
            // A block under repair will be convertible soon. Let its group wait, so that the block run is not split
            // around it.
            conversion.is_busy |=
                !targets.is_empty() && matches!(judged.health, Health::Unreported | Health::UnderReplicated);
            return false;
        }
        // If the targets are short of space, do not wait for the whole group: each block must free its replicas before
        // the next block can be erasure-coded.
        let servers = || {
            targets
                .iter()
                .filter_map(|server| self.replica_map.server(*server))
        };
        conversion.is_busy |= !servers().any(|it| it.is_full || it.is_nearly_full);
        let waits_for_space = servers().any(|it| it.is_full);
        let lacks = |(index, to): &(usize, ServerId)| match scheme {
            Some(_) => found[*index] != *to,
            None => !found.contains(to),
        };
        let copies = targets
            .into_iter()
            .enumerate()
            .filter(lacks)
            .map(|(index, to)| Copy {
                block: number_of(block, scheme, index),
                to,
                from: Vec::new(),
                bytes: self.used.bytes_of(block),
            });
        self.unfinished.conversion = lowest(self.unfinished.conversion, block);
        self.plan.conversions.insert(block, copies.collect());
        if self.plan.conversions.len() > MAX_CONVERSIONS {
            self.plan.conversions.pop_last();
        }
        !waits_for_space
    }

    /// Ends a group of consecutive blocks that are converted together. Plans to record the new shards or replicas of
    /// the finished blocks, unless other blocks of the group are still being converted.
    pub(super) fn end_group(&mut self) {
        let Some(conversion) = &mut self.conversion else {
            return;
        };
        let ready = std::mem::take(&mut conversion.ready);
        if !std::mem::take(&mut conversion.is_busy) && !ready.is_empty() {
            self.unfinished.has_moves = true;
            let room = self.settings.max_moves.saturating_sub(self.plan.switches.len());
            self.plan.switches.extend(ready.into_iter().take(room));
        }
    }
}
