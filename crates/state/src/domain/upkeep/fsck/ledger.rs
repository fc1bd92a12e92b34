//! Remembers what FSCK found in each *region* (a fixed range of block numbers), so that a pass reads only the regions
//! that need a check.
//!
//! | condition of a region | when it is checked again |
//! |---|---|
//! | its records or block reports have changed, or its result depends on the time | in the next pass |
//! | it is *outdated*: one of its DataServers has changed state, or this leader has never checked it | over the next passes, starting with the regions that have the fewest replicas |
//! | it still needs copies, corrections or removals | whenever the plan has room for that work |
//! | none of these | in rotation, [`SWEPT`] regions per pass |
//!
//! Invariants:
//!
//! - Every planned copy or removal comes from a check in the current pass. Remembered results are used only to choose
//!   regions and to compute totals.
//! - If no region is outdated, the plan and the totals equal those of a pass over all blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range};
use std::time::Instant;

use minfs_proto::ids::{BlockId, ServerId};

use super::conversion::MAX_CONVERSIONS;
use super::{Fsck, FsckCounts, FsckPlan, FsckSettings, Unfinished};
use crate::domain::state::{Erasure, WriteState};
use crate::domain::upkeep::balance::{Balance, Relocations, ServerUse};
use crate::domain::upkeep::open_writes::OpenWrites;
use crate::domain::upkeep::regions::{ChangedRecords, Region, SWEPT};
use crate::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};
use crate::domain::upkeep::slices::{RunPart, RunSlice, SLICE, SliceBounds};

/// The number of regions (fixed ranges of block numbers) with outdated results that one FSCK pass checks, which takes
/// about a second. The limit lets the first repairs start before all regions are checked.
const OUTDATED_PER_PASS: usize = 256;

/// A callback that reads one batch (slice) of the block runs within a range of block numbers.
pub type Read<'r, E> = &'r mut dyn FnMut(Range<u64>, SliceBounds) -> Result<RunSlice, E>;

/// The remembered FSCK results for each region of block numbers. Drop the ledger when the node stops being leader, and
/// after any error.
#[derive(Default)]
pub struct Ledger {
    /// The last results for each region that contains block runs.
    regions: BTreeMap<Region, RegionFindings>,
    outdated: BTreeSet<Region>,
    /// The regions that rebalancing still has to examine.
    unbalanced: BTreeSet<Region>,
    /// The sum of the results in `regions`.
    totals: Totals,
    /// The inputs of the last pass: its block reports, its rules, and the number of the last record change that it saw.
    seen: Option<(ReplicaMap, Rules, u64)>,
    /// The region that the routine rotation checked last.
    swept: Region,
    pass: u64,
    /// The number of outdated regions to check per pass, or `None` for [`OUTDATED_PER_PASS`].
    regions_per_pass: Option<usize>,
    /// The progress of the open writes. Each pass checks all known open writes again.
    pub open_writes: OpenWrites,
}

/// The settings whose change invalidates all remembered FSCK results: the first block number of the current epoch, and
/// the erasure coding setting.
type Rules = (BlockId, Option<Erasure>);

/// The results of the last FSCK check of one region (a fixed range of block numbers).
#[derive(Default)]
struct RegionFindings {
    counts: FsckCounts,
    bytes: u64,
    /// The statistics of those DataServers that hold, or should hold, blocks of this region.
    servers: Box<[(ServerId, ServerUse)]>,
    unfinished: Unfinished,
    /// The number of the pass that last checked the region, or 0 if it was never checked.
    pass: u64,
}

#[derive(Default)]
struct Totals {
    counts: FsckCounts,
    bytes: u64,
    servers: BTreeMap<ServerId, ServerUse>,
}

/// The result of an FSCK pass.
pub struct Checked {
    /// The plan of this pass. Its totals cover all regions, including those that this pass skipped.
    pub plan: FsckPlan,
    /// The size of the content of all blocks, in bytes.
    pub bytes: u64,
    /// Whether this leader has checked each region of block numbers at least once. Until then the totals are too low.
    pub has_all: bool,
    /// Whether no region was outdated when the pass began. If some were, the pass did extra work, and the next pass
    /// either continues that work or is much shorter.
    pub was_current: bool,
    /// Whether no region is outdated after the pass. Only then can the totals prove that a DataServer is drained or can
    /// be forgotten.
    pub is_current: bool,
}

impl Totals {
    /// Adds the results of one region to the totals, or subtracts them, depending on the operator `with`.
    fn change(&mut self, found: &RegionFindings, with: fn(u64, u64) -> u64) {
        let change = |sum: &mut u64, part: u64| *sum = with(*sum, part);
        let sums = &mut self.counts;
        let counts = &found.counts;
        change(&mut sums.blocks, counts.blocks);
        change(&mut sums.under_replicated, counts.under_replicated);
        change(&mut sums.over_replicated, counts.over_replicated);
        change(&mut sums.unrepairable, counts.unrepairable);
        change(&mut sums.unreported, counts.unreported);
        change(&mut sums.unplaceable, counts.unplaceable);
        change(&mut sums.open_writes, counts.open_writes);
        change(&mut sums.coding.coded, counts.coding.coded);
        change(&mut sums.coding.shards, counts.coding.shards);
        change(&mut sums.coding.replaced, counts.coding.replaced);
        change(&mut sums.coding.waiting, counts.coding.waiting);
        change(&mut sums.coding.blocked, counts.coding.blocked);
        change(&mut self.bytes, found.bytes);
        for (server, part) in &found.servers {
            let sums = self.servers.entry(*server).or_default();
            change(&mut sums.held_bytes, part.held_bytes);
            change(&mut sums.placed_bytes, part.placed_bytes);
            change(&mut sums.placed_blocks, part.placed_blocks);
            change(&mut sums.open_blocks, part.open_blocks);
            change(&mut sums.missing, part.missing);
        }
    }
}

impl RegionFindings {
    /// Returns whether the region's result depends on which DataServers accept new copies.
    fn needs_targets(&self) -> bool {
        self.unfinished.copy.is_some() || self.counts.unplaceable > 0 || self.counts.coding.waiting > 0
    }
}

/// Returns the properties of a DataServer, other than its block report, that affect the health of its blocks.
fn state_of(server: &ReportedServer) -> impl PartialEq + use<> {
    let runs = (server.status, server.alive, server.has_left);
    (
        runs,
        server.reported_ms.is_some(),
        server.draining,
        server.own_from,
        server.takes_shards,
    )
}

/// Returns the size of the whole block run if `part` is its first part, so that each run is counted once. Returns 0 for
/// later parts and for open writes.
fn content_bytes(part: &RunPart) -> u64 {
    match part.used.write {
        WriteState::Written { size, .. } if part.blocks.start == part.used.run.first.0 => size,
        WriteState::Written { .. } | WriteState::Open(_) => 0,
    }
}

fn each_slice<E>(read: Read<'_, E>, region: Region, mut visit: impl FnMut(&RunSlice)) -> Result<(), E> {
    let mut blocks = region.blocks();
    loop {
        let slice = read(blocks.clone(), SLICE)?;
        visit(&slice);
        match slice.next {
            Some(next) => blocks.start = next.0,
            None => return Ok(()),
        }
    }
}

impl Ledger {
    /// Creates a ledger that checks only `regions` outdated regions per pass. Simulations use it to reach that limit
    /// with a small cluster.
    pub fn with_regions_per_pass(regions: usize) -> Ledger {
        Ledger {
            regions_per_pass: Some(regions),
            ..Ledger::default()
        }
    }

    fn regions_per_pass(&self) -> usize {
        self.regions_per_pass.unwrap_or(OUTDATED_PER_PASS)
    }

    /// Returns the number of the last record change that the previous pass saw. Pass it to
    /// [`RecordChanges::since`](crate::domain::upkeep::regions::RecordChanges::since).
    pub fn seen_records(&self) -> Option<u64> {
        self.seen.as_ref().map(|(.., number)| *number)
    }

    /// Returns whether the last pass used this erasure coding setting. Also returns `true` before the first pass.
    pub fn knows_erasure(&self, erasure: Option<Erasure>) -> bool {
        self.seen
            .as_ref()
            .is_none_or(|(_, (_, seen), _)| *seen == erasure)
    }

    /// Returns whether every DataServer in `replica_map` is in the same state as during the last pass.
    pub fn knows_states(&self, replica_map: &ReplicaMap) -> bool {
        let last = |server| self.seen.as_ref()?.0.server(server);
        let mut servers = replica_map.servers().iter();
        servers.all(|server| last(server.server).is_some_and(|last| state_of(last) == state_of(server)))
    }

    /// Runs one FSCK pass. `relocations` contains the unfinished rebalancing moves from the previous plan.
    ///
    /// # Errors
    /// Fails if `read` returns an error.
    pub fn check<E>(
        &mut self,
        replica_map: &ReplicaMap,
        records: ChangedRecords,
        settings: FsckSettings,
        relocations: &Relocations,
        now: Instant,
        read: Read<'_, E>,
    ) -> Result<Checked, E> {
        self.pass += 1;
        self.open_writes.begin_pass();
        let mut due = self.note_changes(
            replica_map,
            (settings.epoch_from, settings.policy.erasure),
            records,
            read,
        )?;
        let timed = self.regions.iter().filter(|(_, found)| found.unfinished.is_timed);
        due.extend(timed.map(|(region, _)| *region));
        due.extend(relocations.keys().map(|block| Region::of(block.0)));
        due.extend(self.next_turns());
        self.unbalanced.extend(&due);
        due.extend(self.most_urgent_outdated(settings));
        let was_current = self.outdated.is_empty();

        let mut fsck = Fsck::new(replica_map, relocations, settings);
        fsck.plan.servers.fill(ServerUse::default());
        for region in due {
            self.check_region(&mut fsck, region, now, read)?;
        }
        for (region, unfinished) in self.unfinished() {
            if fsck.has_room_for(unfinished) {
                self.check_region(&mut fsck, region, now, read)?;
            }
        }
        let mut plan = fsck.finish();
        let totals = |reported: &ReportedServer| {
            let ServerUse { down, draining, .. } = ServerUse::new(reported);
            let sums = self.totals.servers.get(&reported.server).copied();
            ServerUse {
                down,
                draining,
                ..sums.unwrap_or_default()
            }
        };
        (plan.counts, plan.servers) = (
            self.totals.counts,
            replica_map.servers().iter().map(totals).collect(),
        );
        Ok(Checked {
            plan,
            bytes: self.totals.bytes,
            has_all: self.regions.values().all(|found| found.pass > 0),
            was_current,
            is_current: self.outdated.is_empty(),
        })
    }

    /// Adds rebalancing moves to `plan`, which must come from a pass that left no region outdated. Skips regions in
    /// which an earlier call found nothing to move, unless something has changed since.
    ///
    /// # Errors
    /// Fails if `read` returns an error.
    pub fn balance<E>(
        &mut self,
        replica_map: &ReplicaMap,
        plan: &mut FsckPlan,
        most: usize,
        read: Read<'_, E>,
    ) -> Result<(), E> {
        let pending = std::mem::take(&mut plan.relocations);
        let mut balance = Balance::new(replica_map, &plan.servers, pending, most);
        for region in Vec::from_iter(self.unbalanced.iter().copied().take(self.regions_per_pass())) {
            let planned = balance.planned();
            if !balance.goes_on() {
                break;
            }
            each_slice(read, region, |slice| balance.check(slice))?;
            if balance.planned() == planned {
                self.unbalanced.remove(&region);
            }
        }
        plan.relocations = balance.finish();
        Ok(())
    }

    /// Compares the inputs with those of the last pass. Marks the regions that changed DataServers or settings make
    /// outdated, and returns the regions whose records or reports have changed.
    fn note_changes<E>(
        &mut self,
        replica_map: &ReplicaMap,
        rules: Rules,
        records: ChangedRecords,
        read: Read<'_, E>,
    ) -> Result<BTreeSet<Region>, E> {
        let last = self.seen.replace((replica_map.clone(), rules, records.number));
        let has_same_rules = |(last, before, _): &(ReplicaMap, Rules, u64)| {
            (last.written_replicas, *before) == (replica_map.written_replicas, rules)
        };
        let (Some((last, ..)), Some(records)) = (last.filter(has_same_rules), records.regions) else {
            return self.find_regions(read).map(|()| BTreeSet::new());
        };
        let mut changed = BTreeSet::from_iter(records);
        let mut others = Vec::new();
        let mut has_other_targets = false;
        for server in replica_map.servers() {
            match last
                .server(server.server)
                .filter(|last| state_of(last) == state_of(server))
            {
                Some(last) => {
                    has_other_targets |= (last.takes_blocks, last.is_nearly_full, last.place)
                        != (server.takes_blocks, server.is_nearly_full, server.place);
                    changed.extend(
                        server
                            .differing(last)
                            .filter(|region| self.regions.contains_key(region)),
                    );
                }
                None => others.push(server),
            }
        }
        if has_other_targets || !others.is_empty() {
            for (&region, found) in &self.regions {
                let is_involved = |server: &&ReportedServer| {
                    let named = found
                        .servers
                        .binary_search_by_key(&server.server, |(server, _)| *server);
                    named.is_ok() || server.regions(region.blocks()).next().is_some()
                };
                if found.needs_targets() || others.iter().any(is_involved) {
                    self.outdated.insert(region);
                }
            }
            self.unbalanced.extend(self.regions.keys());
        }
        Ok(changed)
    }

    /// Finds all regions that contain block runs, and marks them as outdated. Reads only one run per region.
    fn find_regions<E>(&mut self, read: Read<'_, E>) -> Result<(), E> {
        let mut from = 0;
        let records = 1;
        let blocks = 1;
        while let Some(part) = read(from..u64::MAX, SliceBounds { records, blocks })?
            .parts
            .first()
        {
            for region in Region::covering(&(part.blocks.start..part.used.run.first.0 + part.used.run.count))
            {
                self.regions.entry(region).or_default();
                from = region.blocks().end;
            }
        }
        self.outdated.extend(self.regions.keys());
        self.unbalanced.extend(self.regions.keys());
        Ok(())
    }

    /// Returns the next regions of the routine rotation, which are checked even if nothing has changed.
    fn next_turns(&mut self) -> Vec<Region> {
        let later = self
            .regions
            .range((Bound::Excluded(self.swept), Bound::Unbounded));
        let turns = Vec::from_iter(later.chain(&self.regions).take(SWEPT).map(|(region, _)| *region));
        self.swept = turns.last().copied().unwrap_or_default();
        turns
    }

    fn most_urgent_outdated(&self, settings: FsckSettings) -> Vec<Region> {
        // Each pass reads again all regions whose pending copies fit into the plan. Checking at least as many outdated
        // regions keeps the total work of all passes linear in the number of regions.
        let copies = self
            .regions
            .values()
            .filter(|found| found.unfinished.copy.is_some());
        let copies = copies.scan(0, |sum, found| {
            *sum += found.counts.under_replicated.max(1);
            (*sum <= settings.max_copies as u64).then_some(())
        });
        let mut outdated = Vec::from_iter(self.outdated.iter().copied());
        outdated.sort_by_cached_key(|region| {
            let found = self.regions.get(region);
            found.map(|found| (found.unfinished.fewest.unwrap_or(usize::MAX), found.pass))
        });
        outdated.truncate(self.regions_per_pass().max(copies.count()));
        outdated
    }

    /// Returns the regions that this pass has not checked yet and that still need copies, record corrections or
    /// removals. Regions that need no repair copy come first; the others follow in order of urgency.
    fn unfinished(&self) -> Vec<(Region, Unfinished)> {
        let unchecked = self.regions.iter().filter(|(_, found)| found.pass < self.pass);
        let mut all = Vec::from_iter(unchecked.map(|(region, found)| (*region, found.unfinished)));
        all.retain(|(_, it)| it.copy.is_some() || it.conversion.is_some() || it.has_moves || it.has_surplus);
        all.sort_by_key(|(_, it)| it.copy);
        all
    }

    fn check_region<E>(
        &mut self,
        fsck: &mut Fsck<'_>,
        region: Region,
        now: Instant,
        read: Read<'_, E>,
    ) -> Result<(), E> {
        let mut bytes = 0;
        let mut has_runs = false;
        each_slice(read, region, |slice| {
            if !slice.parts.is_empty() && !std::mem::replace(&mut has_runs, true) {
                fsck.sweep = fsck.replica_map.sweep(region.blocks());
            }
            fsck.check(slice, &mut self.open_writes, now);
            bytes += slice.parts.iter().map(content_bytes).sum::<u64>();
        })?;
        self.outdated.remove(&region);
        if let Some(old) = self.regions.remove(&region) {
            self.totals.change(&old, u64::wrapping_sub);
        }
        if has_runs {
            let servers = fsck.replica_map.servers().iter().zip(&mut fsck.plan.servers);
            let servers = servers.map(|(reported, used)| (reported.server, std::mem::take(used)));
            let found = RegionFindings {
                servers: servers
                    .filter(|(_, used)| *used != ServerUse::default())
                    .collect(),
                counts: std::mem::take(&mut fsck.plan.counts),
                bytes,
                unfinished: std::mem::take(&mut fsck.unfinished),
                pass: self.pass,
            };
            self.totals.change(&found, u64::wrapping_add);
            self.regions.insert(region, found);
        }
        Ok(())
    }
}

impl Fsck<'_> {
    /// Returns whether any of `work` would fit into the plan, or displace less urgent work in it.
    fn has_room_for(&self, work: Unfinished) -> bool {
        let least_urgent = self.repairs.keys().next_back();
        let least_urgent = least_urgent.filter(|_| self.repairs.len() >= self.settings.max_copies);
        let last = self.plan.conversions.keys().next_back();
        let last = last.filter(|_| self.plan.conversions.len() >= MAX_CONVERSIONS);
        work.copy
            .is_some_and(|copy| least_urgent.is_none_or(|least| copy < *least))
            || work
                .conversion
                .is_some_and(|block| last.is_none_or(|last| block < *last))
            || work.has_moves && self.plan.moves.len().max(self.plan.switches.len()) < self.settings.max_moves
            || work.has_surplus && self.plan.surplus.len() < self.settings.max_surplus
    }
}
