//! Remembers what FSCK found in each region, so that a pass reads only the regions that need it.
//!
//! | a region is checked again | when |
//! |---|---|
//! | if its records or the reports of its blocks have changed, or its result depends on the time | in the next pass |
//! | if it is *outdated*: one of its DataServers has another state, or this leader has not seen it | in the next passes, those with the fewest replicas first |
//! | if it has something to copy, correct or remove | while the plan has room for that |
//! | in any case | in its turn, [`SWEPT`] in each pass |
//!
//! Invariants:
//! - Every order comes from a check of the present pass. What is remembered only chooses regions, and makes totals.
//! - Without outdated regions, the plan and the totals are those of a pass over all blocks.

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

/// A pass checks so many outdated regions, about a second of work. So the first copies do not wait for all of them.
const OUTDATED_PER_PASS: usize = 256;

/// Reads a slice of the runs in a range of blocks.
pub type Read<'r, E> = &'r mut dyn FnMut(Range<u64>, SliceBounds) -> Result<RunSlice, E>;

/// See the module. It belongs to one leadership. After an error it must be dropped.
#[derive(Default)]
pub struct Ledger {
    /// The regions that have runs.
    regions: BTreeMap<Region, Found>,
    outdated: BTreeSet<Region>,
    /// The regions in which a replica may find a better place.
    unbalanced: BTreeSet<Region>,
    /// The sums of `regions`.
    totals: Totals,
    /// The reports, the rules, and the number of the record changes that the last pass had.
    seen: Option<(ReplicaMap, Rules, u64)>,
    /// The last region that had its turn.
    swept: Region,
    pass: u64,
    /// `None`: [`OUTDATED_PER_PASS`].
    regions_per_pass: Option<usize>,
    /// The open writes. Each pass observes all that are known.
    pub open_writes: OpenWrites,
}

/// The first block of the epoch, and the setting of erasure coding.
type Rules = (BlockId, Option<Erasure>);

/// What the last check of a region found.
#[derive(Default)]
struct Found {
    counts: FsckCounts,
    bytes: u64,
    /// Only the DataServers that have something to do with it.
    servers: Box<[(ServerId, ServerUse)]>,
    unfinished: Unfinished,
    /// 0: it was never checked.
    pass: u64,
}

#[derive(Default)]
struct Totals {
    counts: FsckCounts,
    bytes: u64,
    servers: BTreeMap<ServerId, ServerUse>,
}

/// The result of a pass.
pub struct Checked {
    /// Its totals are those of all regions.
    pub plan: FsckPlan,
    /// The size of the content of all blocks, in bytes.
    pub bytes: u64,
    /// Whether each region was checked at some time. Until then the totals are too low.
    pub has_all: bool,
    /// Whether no region was outdated before. Otherwise the next pass is much shorter, or goes on with this work.
    pub was_current: bool,
    /// Whether no region is outdated. Only then do the totals say that a DataServer is drained, or can be forgotten.
    pub is_current: bool,
}

impl Totals {
    /// `with` adds or subtracts.
    fn change(&mut self, found: &Found, with: fn(u64, u64) -> u64) {
        let change = |sum: &mut u64, part: u64| *sum = with(*sum, part);
        let (sums, counts) = (&mut self.counts, &found.counts);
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

impl Found {
    /// Whether it matters here which DataServers take copies.
    fn needs_targets(&self) -> bool {
        self.unfinished.copy.is_some() || self.counts.unplaceable > 0 || self.counts.coding.waiting > 0
    }
}

/// What the judge knows of a DataServer beside its report.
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

/// The size of a run's content, counted at its first part. 0 for an open write.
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
    /// A ledger whose passes check only so many regions. With it, a simulation of a small cluster reaches that limit.
    pub fn with_regions_per_pass(regions: usize) -> Ledger {
        Ledger {
            regions_per_pass: Some(regions),
            ..Ledger::default()
        }
    }

    fn regions_per_pass(&self) -> usize {
        self.regions_per_pass.unwrap_or(OUTDATED_PER_PASS)
    }

    /// The number for [`RecordChanges::since`](crate::domain::upkeep::regions::RecordChanges::since).
    pub fn seen_records(&self) -> Option<u64> {
        self.seen.as_ref().map(|(.., number)| *number)
    }

    /// Whether the last pass had this setting.
    pub fn knows_erasure(&self, erasure: Option<Erasure>) -> bool {
        self.seen
            .as_ref()
            .is_none_or(|(_, (_, seen), _)| *seen == erasure)
    }

    /// Whether the last pass had each of these DataServers in the same state.
    pub fn knows_states(&self, replica_map: &ReplicaMap) -> bool {
        let last = |server| self.seen.as_ref()?.0.server(server);
        let mut servers = replica_map.servers().iter();
        servers.all(|server| last(server.server).is_some_and(|last| state_of(last) == state_of(server)))
    }

    /// Runs a pass. `relocations` are those of the last plan.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn check<E>(
        &mut self,
        (replica_map, records): (&ReplicaMap, ChangedRecords),
        (settings, relocations): (FsckSettings, &Relocations),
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

    /// Adds relocations to the plan of a pass that is current. It looks where something has changed since it last found none.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn balance<E>(
        &mut self,
        replica_map: &ReplicaMap,
        (plan, most): (&mut FsckPlan, usize),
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

    /// Marks what is outdated. Returns the regions with changed records or reports.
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
        let (mut changed, mut others, mut has_other_targets) =
            (BTreeSet::from_iter(records), Vec::new(), false);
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

    /// Marks all regions as outdated. It reads one run of each.
    fn find_regions<E>(&mut self, read: Read<'_, E>) -> Result<(), E> {
        let (mut from, records, blocks) = (0, 1, 1);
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

    /// The regions whose turn it is.
    fn next_turns(&mut self) -> Vec<Region> {
        let later = self
            .regions
            .range((Bound::Excluded(self.swept), Bound::Unbounded));
        let turns = Vec::from_iter(later.chain(&self.regions).take(SWEPT).map(|(region, _)| *region));
        self.swept = turns.last().copied().unwrap_or_default();
        turns
    }

    fn most_urgent_outdated(&self, settings: FsckSettings) -> Vec<Region> {
        // Regions with few copies are all read in each pass. To read as many others keeps the sum of the passes linear.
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

    /// The regions that this pass has not checked and that have work, the most urgent first.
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
        let (mut bytes, mut has_runs) = (0, false);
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
            let found = Found {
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
    /// Whether the plan would take some of this work.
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
