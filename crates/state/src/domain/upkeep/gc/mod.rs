//! Plans garbage collection: finds the replicas to delete, the garbage records to remove, and the orphans.
//!
//! For each pass, the [`Collector`] creates a [`Gc`] and feeds it the block records in slices. The scheduler carries
//! out the resulting [`GcPlan`]. Begin with [`Gc::check`]. `docs/decisions/0005-deleting-blocks.md` gives the reasons
//! for these rules:
//!
//! - A block in a garbage record is deleted on every DataServer that reports it. The record is removed (*released*)
//!   when no DataServer reports any of its blocks, and every DataServer that may hold one has reported since the blocks
//!   became garbage.
//! - The blocks of abandoned writes are deleted without waiting for a pass: see [`DueGarbage`].
//! - An *orphan* is a reported block that no record refers to. After a grace period, a replicated command turns it into
//!   garbage.
//! - A *foreign* block has a number that this cluster never allocated. It may belong to another cluster, so it is never
//!   deleted.
//! - Orphans can also mean that the state has lost records. So they are *held back*, until an operator allows their
//!   deletion, if they exceed a set fraction of a DataServer's blocks or predate the last recovery or restore. The
//!   blocks of an abandoned write from before that recovery are held back, too, because the state may have lost the
//!   command that finalized the write.
//!
//! Invariant: garbage collection deletes no block without a replicated garbage record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use minfs_proto::ids::{BlockId, ServerId};

use super::fsck::Replica;
use super::judge::judge;
use super::regions::Region;
use super::replica_map::{Held, ReplicaMap, Sweep, number_of};
use super::slices::{GarbagePart, Named, NamedSlice};
use crate::domain::command::Orphan;
use crate::domain::state::{Garbage, GarbageReason, Storage};

mod collector;
#[cfg(test)]
mod tests;

pub use self::collector::{Collector, GcInput};

/// A DataServer with at most this many orphans (blocks that no record refers to) never triggers the protection against
/// mass deletion.
pub const MASS_DELETE_MIN: u64 = 64;

/// How long a garbage record waits for a DataServer that does not report. If that DataServer comes back later, the
/// blocks that it still holds are orphans.
const MAX_WAIT: Duration = Duration::from_hours(7 * 24);

/// The maximum number of orphans that are tracked at a time. A later pass finds the others again.
const MAX_TRACKED: usize = 1_000_000;

/// The settings of a garbage collection pass, and the size limits of its plan.
#[derive(Clone, Copy, Debug)]
pub struct GcSettings {
    /// How long after blocks became garbage a report must arrive to prove that a DataServer has none of them. By then,
    /// transfers that were in progress have finished.
    pub report_margin: Duration,
    /// How much longer it takes until all write tickets have expired, so that a late client cannot create orphans. This does
    /// not apply to inline content, of which a busy database discards a million blocks in that time.
    pub late_writes: Duration,
    /// How long a block must be an orphan before it becomes garbage.
    pub orphan_grace: Duration,
    /// If more than this fraction of a DataServer's blocks are orphans, they are deleted only with an operator's
    /// permission.
    pub mass_delete_share: f64,
    /// The first block number of the current [`epoch`](crate::domain::blocks::epoch). Orphans with lower numbers are
    /// deleted only with an operator's permission, because they may belong to files that were lost from the state in a
    /// recovery.
    pub epoch_from: BlockId,
    /// The maximum number of replicas to delete in one plan.
    pub max_removals: usize,
    /// The maximum number of garbage records to release in one plan.
    pub max_releases: usize,
    /// The maximum number of orphans to turn into garbage in one plan.
    pub max_orphans: usize,
}

/// Returns whether `garbage` comes from an abandoned write that predates the last recovery. A command that the recovery
/// lost may have finalized that write.
fn may_be_a_lost_file(garbage: &Garbage, epoch_from: BlockId) -> bool {
    garbage.reason == GarbageReason::Abandoned && garbage.run.first < epoch_from
}

/// The replicas of a block of `garbage` that may be removed.
fn removable<'h>(
    replica_map: &'h ReplicaMap,
    garbage: &Garbage,
    held: Held<'h>,
) -> impl Iterator<Item = Replica> + use<'h> {
    let since_ms = garbage.since_ms;
    let judged = judge(replica_map, held.unwanted(), Storage::Replicated { since_ms });
    judged.removable().map(move |it| Replica {
        server: it.server,
        block: number_of(held.block, it.scheme, it.index),
    })
}

/// The current time, by both the monotonic clock and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// A monotonic clock.
    pub instant: Instant,
    /// Unix milliseconds.
    pub unix_ms: i64,
}

/// The totals of a garbage collection pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcCounts {
    /// The number of garbage records.
    pub garbage_runs: u64,
    /// The number of blocks in garbage records.
    pub garbage_blocks: u64,
    /// The number of replicas of garbage blocks that DataServers still report.
    pub garbage_replicas: u64,
    /// Orphans that are held back until an operator allows their deletion.
    pub held_back: u64,
}

/// The counts of the blocks on one DataServer that no record in the state refers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnrecordedBlocks {
    /// Blocks with numbers that this cluster has allocated.
    pub orphans: u64,
    /// The orphans that are held back until an operator allows their deletion.
    pub held_back: u64,
    /// Blocks with numbers that this cluster never allocated.
    pub foreign: u64,
}

/// The deletions and record changes that a garbage collection pass has planned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcPlan {
    /// The replicas to delete: those of garbage blocks that DataServers still report.
    pub removals: Vec<Replica>,
    /// The garbage records to remove because no DataServer holds their blocks any more. Each record is identified by
    /// its first block.
    pub releases: Vec<BlockId>,
    /// The orphans to turn into garbage.
    pub orphans: Vec<Orphan>,
    /// The orphans that are held back until an operator allows their deletion.
    pub held_back: BTreeSet<BlockId>,
    /// The counts of garbage and of held-back orphans.
    pub counts: GcCounts,
    /// For each DataServer that holds blocks which no record refers to, the counts of those blocks.
    pub unrecorded: BTreeMap<ServerId, UnrecordedBlocks>,
}

/// The orphans (blocks that no record refers to) that this leader has found, each with the time when it was first seen.
#[derive(Debug, Default)]
pub struct KnownOrphans {
    found: BTreeMap<BlockId, OrphanAge>,
    /// The regions in which the last pass found orphans.
    regions: BTreeSet<Region>,
    /// The number of the present pass.
    pass: u64,
}

#[derive(Debug)]
struct OrphanAge {
    first: Instant,
    last_pass: u64,
}

impl KnownOrphans {
    /// Whether `block` was an orphan in the last pass.
    pub fn contains(&self, block: BlockId) -> bool {
        self.found.contains_key(&block)
    }

    /// Records that `block` is an orphan now. Returns whether it has been one for `grace`.
    fn observe(&mut self, block: BlockId, grace: Duration, now: Instant) -> bool {
        let pass = self.pass;
        match self.found.get_mut(&block) {
            Some(found) => {
                found.last_pass = pass;
                now.saturating_duration_since(found.first) >= grace
            }
            None => {
                if self.found.len() < MAX_TRACKED {
                    let found = OrphanAge {
                        first: now,
                        last_pass: pass,
                    };
                    self.found.insert(block, found);
                }
                false
            }
        }
    }

    /// Ends a pass, and forgets the blocks that this pass did not find to be orphans.
    fn end_pass(&mut self) {
        let pass = self.pass;
        self.found.retain(|_, found| found.last_pass == pass);
    }
}

/// The state of one garbage collection pass, which checks slices of records and builds a plan.
pub struct Gc<'c> {
    replica_map: &'c ReplicaMap,
    settings: GcSettings,
    now: Now,
    orphans: &'c mut KnownOrphans,
    /// The orphans that an operator allowed to delete.
    allowed: &'c BTreeSet<BlockId>,
    sweep: Sweep<'c>,
    /// All blocks below this number have been checked. `sweep` may lag behind, because skipping many consecutive block
    /// runs at once is much cheaper than skipping each run.
    checked: BlockId,
    /// The end of the block range that is being read, and whether its slices include the block runs of files. Without
    /// those runs, orphans cannot be detected in the range.
    stretch: (u64, bool),
    plan: GcPlan,
    /// The garbage record that is being checked. A long record continues in later slices.
    record: Option<PartialRecord>,
    /// The replicas of blocks that have been orphans for the grace time, in the order of their blocks.
    expired: Vec<Replica>,
    /// The counts for each DataServer, in the order of the replica map.
    servers: Vec<ServerCounts>,
}

/// A garbage record that spans several slices and has been checked only in part.
struct PartialRecord {
    first: BlockId,
    /// Whether the record must stay: a DataServer reports one of its blocks, or may hold one and has not reported yet.
    in_use: bool,
}

#[derive(Clone, Copy, Default)]
struct ServerCounts {
    unrecorded: UnrecordedBlocks,
    /// The orphans that an operator allowed to delete.
    allowed: u64,
}

impl<'c> Gc<'c> {
    /// Begins a garbage collection pass. `allowed` contains the held-back blocks whose deletion an operator has
    /// permitted.
    pub fn new(
        replica_map: &'c ReplicaMap,
        settings: GcSettings,
        now: Now,
        orphans: &'c mut KnownOrphans,
        allowed: &'c BTreeSet<BlockId>,
    ) -> Self {
        orphans.pass += 1;
        orphans.regions.clear();
        Gc {
            replica_map,
            settings,
            now,
            orphans,
            allowed,
            // Start at block 1. This cluster never allocates block 0, so a reported block 0 counts as another cluster's
            // block.
            sweep: replica_map.sweep(1..u64::MAX),
            checked: BlockId(1),
            stretch: (u64::MAX, true),
            plan: GcPlan::default(),
            record: None,
            expired: Vec::new(),
            servers: vec![ServerCounts::default(); replica_map.servers().len()],
        }
    }

    /// Checks the next batch (slice) of block records: plans the deletion of garbage, and finds orphans in the gaps
    /// between the records.
    pub fn check(&mut self, slice: &NamedSlice) {
        for Named { blocks, garbage } in &slice.named {
            if blocks.start > self.checked.0 || garbage.is_some() {
                self.find_orphans(BlockId(blocks.start));
            }
            if let Some(part) = garbage {
                self.check_garbage(part, blocks.start, blocks.end);
            }
            self.checked = BlockId(blocks.end);
        }
        if slice.next.is_none() {
            self.find_orphans(BlockId(slice.next_block.min(self.stretch.0)));
            if self.stretch.0 == u64::MAX {
                self.count_foreign(slice.next_block);
            }
        }
    }

    /// Finds the orphans between the last checked block and `end`: no record names a block in this range.
    fn find_orphans(&mut self, end: BlockId) {
        self.sweep
            .pass_over(if self.stretch.1 { self.checked } else { end });
        while let Some(held @ Held { block, .. }) = self.sweep.next_below(end) {
            self.orphans.regions.insert(Region::of(block.0));
            let allowed = self.allowed.contains(&block);
            let expired = self
                .orphans
                .observe(block, self.settings.orphan_grace, self.now.instant);
            // The grace period protects writes in progress. A block from before the last recovery skips it, and waits
            // for an operator's permission instead.
            let expired = expired || block < self.settings.epoch_from && self.orphans.contains(block);
            for server in held.servers() {
                let Some(at) = self.replica_map.position(server) else {
                    continue;
                };
                self.servers[at].unrecorded.orphans += 1;
                self.servers[at].allowed += u64::from(allowed);
                if expired {
                    self.expired.push(Replica { server, block });
                }
            }
        }
    }

    fn check_garbage(&mut self, part: &GarbagePart, start: u64, end: u64) {
        let run = &part.garbage.run;
        self.plan.counts.garbage_blocks += end - start;
        let garbage = &part.garbage;
        if start == run.first.0 {
            self.plan.counts.garbage_runs += 1;
            // A short block run has replicas only on the first DataServers of its list.
            let used = run.count.saturating_add(run.width() as u64) - 1;
            let used = usize::try_from(used).map_or(run.servers.len(), |n| n.min(run.servers.len()));
            let placed = &run.servers[..used];
            self.record = Some(PartialRecord {
                first: run.first,
                in_use: !placed.iter().all(|server| self.has_reported(*server, garbage)),
            });
        }
        let moved = part.moved.iter().flat_map(|(_, servers)| servers);
        let mut in_use = !moved.copied().all(|server| self.has_reported(server, garbage));
        while let Some(held @ Held { block, .. }) = self.sweep.next_below(BlockId(end)) {
            in_use = true;
            if may_be_a_lost_file(&part.garbage, self.settings.epoch_from) {
                // Track the block like an orphan, because an operator's permission to delete it lasts only while it is
                // tracked.
                self.orphans.observe(block, Duration::ZERO, self.now.instant);
                if !self.allowed.contains(&block) {
                    self.plan.held_back.insert(block);
                    for at in held
                        .servers()
                        .filter_map(|server| self.replica_map.position(server))
                    {
                        self.servers[at].unrecorded.held_back += 1;
                    }
                    continue;
                }
            }
            self.plan.counts.garbage_replicas += held.servers().count() as u64;
            let room = self.settings.max_removals - self.plan.removals.len();
            let removals = removable(self.replica_map, &part.garbage, held);
            self.plan.removals.extend(removals.take(room));
        }
        // If this pass did not check the beginning of the record, it does not release the record.
        let Some(record) = self.record.as_mut().filter(|record| record.first == run.first) else {
            return;
        };
        record.in_use |= in_use;
        if end == run.first.0 + run.count
            && !record.in_use
            && self.plan.releases.len() < self.settings.max_releases
        {
            self.plan.releases.push(run.first);
        }
    }

    /// Whether a DataServer that may hold `garbage` has reported its blocks since they became garbage.
    /// After [`MAX_WAIT`], a DataServer that does not report counts as if it had.
    fn has_reported(&self, server: ServerId, garbage: &Garbage) -> bool {
        let since_ms = garbage.since_ms;
        let mut margin = self.settings.report_margin;
        if !garbage.was_inline {
            margin += self.settings.late_writes;
        }
        match self.replica_map.server(server) {
            Some(reported) if reported.alive => reported.reported_after(since_ms.saturating_add(ms(margin))),
            None if server == ServerId::NONE => true,
            Some(_) | None => self.now.unix_ms.saturating_sub(since_ms) > ms(MAX_WAIT),
        }
    }

    fn count_foreign(&mut self, next_block: u64) {
        for (reported, counts) in self.replica_map.servers().iter().zip(&mut self.servers) {
            if !reported.alive {
                continue;
            }
            let lists = [&reported.blocks, &reported.corrupt];
            let foreign = lists.map(|list| list.len() - list.count_of(1..next_block));
            counts.unrecorded.foreign = (foreign[0] + foreign[1]) as u64;
        }
    }

    /// Ends the garbage collection pass, and returns its plan. The caller must first have passed every slice to
    /// `check`.
    pub fn finish(self) -> GcPlan {
        let too_many_orphans = self.too_many_orphans();
        let Gc {
            replica_map,
            settings,
            orphans,
            allowed,
            mut plan,
            expired,
            mut servers,
            ..
        } = self;
        orphans.end_pass();
        for replicas in expired.chunk_by(|a, b| a.block == b.block) {
            let block = replicas[0].block;
            let at = |replica: &Replica| replica_map.position(replica.server);
            let mut holders = replicas.iter().filter_map(at);
            let held_back = block < settings.epoch_from || holders.any(|at| too_many_orphans[at]);
            if !allowed.contains(&block) && held_back {
                plan.held_back.insert(block);
                for at in replicas.iter().filter_map(at) {
                    servers[at].unrecorded.held_back += 1;
                }
            } else if plan.orphans.len() < settings.max_orphans {
                plan.orphans.push(Orphan {
                    block,
                    holders: replicas.iter().map(|replica| replica.server).collect(),
                });
            }
        }
        plan.counts.held_back = plan.held_back.len() as u64;
        let reported = replica_map.servers().iter().map(|reported| reported.server);
        let unrecorded = reported.zip(servers.into_iter().map(|counts| counts.unrecorded));
        plan.unrecorded = unrecorded
            .filter(|(_, blocks)| *blocks != UnrecordedBlocks::default())
            .collect();
        plan
    }

    /// Returns, for each DataServer, whether it has so many orphans that they may be deleted only with an operator's
    /// permission.
    fn too_many_orphans(&self) -> Vec<bool> {
        let reported = self.replica_map.servers().iter().zip(&self.servers);
        let too_many = reported.map(|(reported, counts)| {
            let blocks = reported.blocks.len() + reported.corrupt.len();
            let share = blocks as f64 * self.settings.mass_delete_share;
            // Count orphans that are still in their grace period, too. Otherwise blocks whose records were lost
            // together could be deleted in small batches that each stay below the limit.
            let orphans = counts.unrecorded.orphans - counts.allowed;
            orphans > MASS_DELETE_MIN && orphans as f64 > share
        });
        too_many.collect()
    }
}

/// Finds the replicas to delete between two garbage collection passes, from the garbage records alone.
///
/// Blocks that were never part of a file may be deleted at once. Other garbage may be deleted only from the next pass
/// on, so that a reader of a file that was just replaced can finish.
pub struct DueGarbage<'c> {
    replica_map: &'c ReplicaMap,
    sweep: Sweep<'c>,
    planned_ms: i64,
    epoch_from: BlockId,
    most: usize,
    /// The replicas of blocks that were never part of a file. `planned` holds the replicas of the other garbage that is
    /// due for deletion.
    abandoned: Vec<Replica>,
    planned: Vec<Replica>,
}

impl<'c> DueGarbage<'c> {
    /// Starts a search for at most `most` replicas of abandoned blocks, and as many of other garbage. `planned_ms` is
    /// the start of the last pass, in Unix milliseconds.
    pub fn new(replica_map: &'c ReplicaMap, planned_ms: i64, epoch_from: BlockId, most: usize) -> Self {
        DueGarbage {
            replica_map,
            sweep: replica_map.sweep(1..u64::MAX),
            planned_ms,
            epoch_from,
            most,
            abandoned: Vec::new(),
            planned: Vec::new(),
        }
    }

    /// Checks one garbage record. Records must be passed in block order.
    pub fn check(&mut self, garbage: &Garbage) {
        let found = match garbage.reason {
            _ if may_be_a_lost_file(garbage, self.epoch_from) => return,
            GarbageReason::Abandoned | GarbageReason::Truncated => &mut self.abandoned,
            GarbageReason::Expired | GarbageReason::Orphaned if garbage.since_ms <= self.planned_ms => {
                &mut self.planned
            }
            GarbageReason::Expired | GarbageReason::Orphaned => return,
        };
        self.sweep.pass_over(garbage.run.first);
        let end = BlockId(garbage.run.first.0 + garbage.run.count);
        while found.len() < self.most
            && let Some(held) = self.sweep.next_below(end)
        {
            found.extend(removable(self.replica_map, garbage, held));
        }
    }

    /// Returns all replicas that are due for deletion, starting with the replicas of abandoned blocks. Returns an empty
    /// list if there are no abandoned blocks, because the delete orders from the last garbage collection pass already
    /// cover the other replicas.
    pub fn finish(mut self) -> Vec<Replica> {
        if !self.abandoned.is_empty() {
            self.abandoned.append(&mut self.planned);
        }
        self.abandoned
    }
}

/// Converts a duration to whole milliseconds, saturating at `i64::MAX`.
fn ms(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
