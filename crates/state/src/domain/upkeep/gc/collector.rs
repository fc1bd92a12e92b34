//! Chooses which records a garbage collection pass reads. Each pass reads all garbage records, but reads the block runs
//! of files only in regions that may contain orphans.
//!
//! Orphans may be in regions whose records or reports have changed, in regions where the last pass found orphans, and
//! in [`SWEPT`] further regions that are checked in rotation.
//!
//! Invariant: orphans become garbage only in a pass that has examined every reported block. So the protection against
//! mass deletion does not depend on the tracking of changes.

use std::collections::BTreeSet;
use std::ops::Range;

use minfs_proto::ids::BlockId;

use super::{Gc, GcPlan, GcSettings, KnownOrphans, Now};
use crate::domain::upkeep::regions::{ChangedRecords, Region, SWEPT};
use crate::domain::upkeep::replica_map::ReplicaMap;
use crate::domain::upkeep::slices::NamedSlice;

/// A callback that reads one batch (slice) of the records within a range of block numbers. It reads the garbage records
/// and, if the flag is `true`, also the block runs of files.
pub type Read<'r, E> = &'r mut dyn FnMut((Range<u64>, bool)) -> Result<NamedSlice, E>;

/// The view of the cluster on which one garbage collection pass works.
pub struct GcInput<'a> {
    /// The blocks that the DataServers report.
    pub replica_map: &'a ReplicaMap,
    /// The regions whose block records have changed since the previous pass.
    pub records: ChangedRecords,
    /// The next block number that the cluster will allocate.
    pub next_block: u64,
}

/// The state that garbage collection keeps between passes. Drop it when the node stops being leader, and after any
/// error.
#[derive(Default)]
pub struct Collector {
    /// The orphans that earlier passes have found.
    pub orphans: KnownOrphans,
    /// The inputs of the last pass: its block reports, the next free block number, and the number of the last record
    /// change. If this is `None`, the next pass reads all records.
    seen: Option<(ReplicaMap, u64, u64)>,
    /// The region that the routine rotation checked last.
    swept: Region,
}

impl Collector {
    /// Returns the number of the last record change that the previous pass saw. Pass it to
    /// [`RecordChanges::since`](crate::domain::upkeep::regions::RecordChanges::since).
    pub fn seen_records(&self) -> Option<u64> {
        self.seen.as_ref().map(|(.., number)| *number)
    }

    /// Returns whether the next garbage collection pass will read all block records. Such a pass should start early.
    pub fn wants_all(&self) -> bool {
        self.seen.is_none()
    }

    /// Runs one garbage collection pass. `allowed` contains the held-back blocks whose deletion an operator has
    /// permitted.
    ///
    /// # Errors
    /// Fails if `read` returns an error.
    pub fn check<E>(
        &mut self,
        input: GcInput<'_>,
        settings: GcSettings,
        allowed: &BTreeSet<BlockId>,
        now: Now,
        read: Read<'_, E>,
    ) -> Result<GcPlan, E> {
        let GcInput {
            replica_map,
            records,
            next_block,
        } = input;
        let last = self
            .seen
            .replace((replica_map.clone(), next_block, records.number));
        let due = last.zip(records.regions).map(|((last, last_next, _), changed)| {
            self.due(replica_map, &last, last_next..next_block, changed)
        });
        let reported = || {
            replica_map
                .servers()
                .iter()
                .flat_map(|server| server.regions(0..u64::MAX))
        };
        let due = due.filter(|due| !reported().all(|region| due.contains(&region)));
        let mut gc = Gc::new(replica_map, settings, now, &mut self.orphans, allowed);
        let mut stretch = |mut blocks: Range<u64>, has_runs: bool| {
            (gc.checked, gc.stretch) = (BlockId(blocks.start), (blocks.end, has_runs));
            while !blocks.is_empty() {
                let slice = read((blocks.clone(), has_runs))?;
                gc.check(&slice);
                blocks.start = slice.next.map_or(blocks.end, |next| next.0);
            }
            Ok(())
        };
        let mut from = 1;
        // Blocks from `next_block` on were never allocated by this cluster, so they cannot be orphans. They are only
        // counted.
        let regions = due.iter().flat_map(|due| due.range(..=Region::of(next_block)));
        for blocks in regions.map(|region| region.blocks()) {
            stretch(from..blocks.start, false)?;
            stretch(from.max(blocks.start)..blocks.end, true)?;
            from = blocks.end;
        }
        stretch(from..u64::MAX, due.is_none())?;
        let mut plan = gc.finish();
        // A partial pass may not have counted all orphans. Discard nothing yet, and let the next pass read everything.
        if due.is_some() && !plan.orphans.is_empty() {
            (plan.orphans, self.seen) = (Vec::new(), None);
        }
        Ok(plan)
    }

    /// Returns the regions that may contain orphans. `allocated` contains the block numbers that were allocated since
    /// the reports in `last`.
    fn due(
        &mut self,
        replica_map: &ReplicaMap,
        last: &ReplicaMap,
        allocated: Range<u64>,
        changed: Vec<Region>,
    ) -> BTreeSet<Region> {
        let mut due = self.orphans.regions.clone();
        due.extend(changed);
        let alive = || replica_map.servers().iter().filter(|server| server.alive);
        let allocated = allocated.start.min(allocated.end)..allocated.end.saturating_add(1);
        for server in alive() {
            match last.server(server.server).filter(|last| last.alive) {
                Some(last) => due.extend(server.differing(last).chain(server.regions(allocated.clone()))),
                None => due.extend(server.regions(0..u64::MAX)),
            }
        }
        for _ in 0..SWEPT {
            let first = |from: u64| {
                let lanes = alive().flat_map(|server| server.blocks.whole_regions(from..u64::MAX));
                lanes.filter_map(|mut regions| regions.next()).min()
            };
            let next = first(self.swept.blocks().end).or_else(|| first(0));
            self.swept = next.unwrap_or_default();
            due.extend(next);
        }
        due
    }
}
