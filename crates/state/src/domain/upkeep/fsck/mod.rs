//! FSCK: compares the records with what DataServers report, and plans repairs.
//!
//! For each pass the [`Ledger`] creates an [`Fsck`] and gives it the runs that need a check, slice by slice. The scheduler carries
//! out the [`FsckPlan`]. Each block is [judged](super::judge) separately:
//!
//! | an expected DataServer | counts as | the plan |
//! |---|---|---|
//! | reports the block | healthy | |
//! | reports it damaged, or does not report it | a gap | copy it there again; if its disk is full, to another |
//! | is permanently down | a gap | copy it to another |
//! | is silent, but not yet down | missing | wait |
//! | has not reported since the block was written | not known | check the block in a later pass |
//! | does not exist: too few could take the block when it was written | a gap | copy it to another |
//! | is drained | a gap, after all others | copy it to another |
//!
//! If a DataServer that the record does not name has a good replica, it fills a gap: the record is corrected and
//! nothing is copied. A copy to a new DataServer ends in the same way: it is ordered, the new DataServer reports the
//! block, and the next pass corrects the record. The replicas that [`super::balance`] moves end in the same way.
//! A record from before the epoch is also corrected for a DataServer that is silent or has not reported, because a restored state
//! lacks the moves since its backup. So is the record of a block that readers do not find.
//!
//! `shards` does the same for the shards of a coded block, and `conversion` changes the form of blocks.
//!
//! Invariant: the plan depends only on the replica map, the records and the settings.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::shards::Scheme;

use super::balance::{Relocation, Relocations, ServerUse};
use super::judge::{Health, Judgement, ReplicaState, judge};
use super::open_writes::OpenWrites;
use super::replica_map::{BlockView, ReplicaMap, ReportedServer, Sweep, Views, fragment_bytes, number_of};
use super::slices::RunSlice;
use crate::domain::state::{BlockRun, ServerStatus, Storage, UsedRun, WriteState};

mod conversion;
mod copies;
mod ledger;
mod shards;
#[cfg(test)]
mod tests;

use self::conversion::{Choice, Conversion};
pub use self::conversion::{CodingCounts, Policy};
use self::copies::Copies;
pub use self::ledger::{Checked, Ledger};

/// The limits of a plan.
#[derive(Clone, Copy, Debug)]
pub struct FsckSettings {
    /// The most copies in one plan. The most urgent ones are planned.
    pub max_copies: usize,
    /// The most corrections of records in one plan.
    pub max_moves: usize,
    /// The most removals in one plan.
    pub max_surplus: usize,
    /// The first block of the present [`epoch`](crate::domain::blocks::epoch).
    pub epoch_from: BlockId,
    /// Which blocks are erasure-coded.
    pub policy: Policy,
}

/// A replica or a shard to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copy {
    /// The block, or the shard.
    pub block: BlockId,
    /// The DataServer that gets the replica.
    pub to: ServerId,
    /// The DataServers that have a good replica, best source first. None: it is made of the block's recorded form.
    pub from: Vec<ServerId>,
    /// The bytes that must be read for it.
    pub bytes: u64,
}

/// A record to correct: it names the wrong DataServer for a replica, or one replica too few.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The block, or the shard.
    pub block: BlockId,
    /// The DataServer that the record names; `None`: the record names fewer replicas than the file should have.
    pub from: Option<ServerId>,
    /// The DataServer that has a good replica.
    pub to: ServerId,
}

/// A replica to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Replica {
    /// The DataServer that has it.
    pub server: ServerId,
    /// The block, or the shard.
    pub block: BlockId,
}

/// The totals of a pass. Only blocks of finalized files are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsckCounts {
    /// All blocks.
    pub blocks: u64,
    /// Blocks with too few good replicas, but at least one.
    pub under_replicated: u64,
    /// Blocks with too many good replicas.
    pub over_replicated: u64,
    /// Blocks without a good replica on a DataServer that is alive. They cannot be copied.
    pub unrepairable: u64,
    /// Blocks that were not checked: a DataServer that should have them has not reported since they were written.
    pub unreported: u64,
    /// Missing replicas that no DataServer can take: too few are healthy, or their disks are full.
    pub unplaceable: u64,
    /// Runs that are allocated and not finalized.
    pub open_writes: u64,
    /// How far erasure coding is.
    pub coding: CodingCounts,
}

/// What to do after a pass.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FsckPlan {
    /// The replicas to create. Blocks with the fewest good replicas come first.
    pub copies: Vec<Copy>,
    /// What gives each of these blocks its other form. It has time.
    pub conversions: BTreeMap<BlockId, Vec<Copy>>,
    /// The blocks whose records get another form.
    pub switches: Vec<BlockRun>,
    /// The records to correct.
    pub moves: Vec<Move>,
    /// The replicas to remove. Every expected DataServer reports a good replica of their blocks.
    pub surplus: Vec<Replica>,
    /// What stays of the blocks of `surplus`: the DataServers of each block or shard.
    pub keepers: BTreeMap<BlockId, Vec<ServerId>>,
    /// The moves of replicas that still wait for their copies.
    pub relocations: Relocations,
    /// Each DataServer, in the order of the replica map.
    pub servers: Vec<ServerUse>,
    /// The totals.
    pub counts: FsckCounts,
}

/// The most urgent repair comes first: the number of good replicas, then the block. Blocks with enough good replicas come last.
type Urgency = (usize, BlockId);

/// Why checked blocks need another look although nothing changes. It includes what has no room in the plan.
#[derive(Clone, Copy, Debug, Default)]
struct Unfinished {
    /// The most urgent copy.
    copy: Option<Urgency>,
    /// The first block that lacks a part of its next form.
    conversion: Option<BlockId>,
    has_moves: bool,
    has_surplus: bool,
    /// Their result depends on the time: a write is open, or a report is awaited.
    is_timed: bool,
    /// The fewest good replicas of a block that has too few, also if it is too early for a copy.
    fewest: Option<usize>,
}

/// The smaller one.
fn lowest<T: Ord + std::marker::Copy>(known: Option<T>, new: T) -> Option<T> {
    Some(known.map_or(new, |known| known.min(new)))
}

/// One pass.
pub struct Fsck<'c> {
    replica_map: &'c ReplicaMap,
    settings: FsckSettings,
    sweep: Sweep<'c>,
    repairs: BTreeMap<Urgency, Repair>,
    unfinished: Unfinished,
    /// What [`crate::domain::upkeep::balance`] planned after the last pass.
    relocations: &'c Relocations,
    plan: FsckPlan,
    /// The DataServers that take new replicas, as positions in the replica map.
    candidates: Vec<usize>,
    choice: Choice,
}

/// A block that needs copies.
struct Repair {
    block: BlockId,
    bytes: u64,
    good: Vec<ServerId>,
    corrupt: Vec<ServerId>,
    expected: Vec<ServerId>,
    /// Expected DataServers that get the block again.
    in_place: Vec<ServerId>,
    /// How many other DataServers get the block.
    elsewhere: usize,
    scheme: Option<Scheme>,
    /// With a scheme: the shard for each of these DataServers, and those that have it.
    shards: Vec<(BlockId, Vec<ServerId>)>,
}

impl Repair {
    fn can_go_to(&self, candidate: &ReportedServer) -> bool {
        let server = &candidate.server;
        candidate.may_hold(self.block)
            && (self.scheme.is_none() || candidate.takes_shards)
            && !self.expected.contains(server)
            && !self.good.contains(server)
    }
}

impl<'c> Fsck<'c> {
    /// Begins a pass.
    pub fn new(replica_map: &'c ReplicaMap, relocations: &'c Relocations, settings: FsckSettings) -> Self {
        let servers = replica_map.servers().iter().enumerate();
        let candidates = servers.filter(|(_, reported)| reported.alive && reported.takes_blocks);
        Fsck {
            replica_map,
            settings,
            sweep: replica_map.sweep(0..u64::MAX),
            repairs: BTreeMap::new(),
            unfinished: Unfinished::default(),
            relocations,
            plan: FsckPlan {
                servers: replica_map.servers().iter().map(ServerUse::new).collect(),
                ..FsckPlan::default()
            },
            candidates: candidates.map(|(at, _)| at).collect(),
            choice: Choice::default(),
        }
    }

    /// Checks the next slice. Open runs are not checked; `open` records their progress.
    pub fn check(&mut self, slice: &RunSlice, open: &mut OpenWrites, now: Instant) {
        for part in &slice.parts {
            let (run, blocks) = (&part.used.run, part.blocks.clone());
            match part.used.write {
                WriteState::Open(_) => {
                    self.unfinished.is_timed = true;
                    if blocks.start == run.first.0 {
                        self.plan.counts.open_writes += 1;
                    }
                    self.sweep.pass_over(BlockId(blocks.start));
                    let mut replicas = 0;
                    while let Some(held) = self.sweep.next_below(BlockId(blocks.end)) {
                        replicas += held.servers().count() as u64;
                    }
                    open.observe(run.first, replicas, now);
                    self.count_open(run, blocks);
                }
                WriteState::Written { .. } => {
                    let Fsck {
                        replica_map, sweep, ..
                    } = self;
                    let mut check = RunCheck {
                        replica_map,
                        settings: self.settings,
                        repairs: &mut self.repairs,
                        unfinished: &mut self.unfinished,
                        plan: &mut self.plan,
                        relocations: self.relocations,
                        candidates: &self.candidates,
                        used: &part.used,
                        conversion: Conversion::of(&part.used, self.settings.policy),
                        choice: &mut self.choice,
                    };
                    let moved = slice.moved_from(blocks.start);
                    let mut views = Views::new(sweep, run, blocks, moved);
                    while let Some(view) = views.next() {
                        check.block(view);
                    }
                    check.end_group();
                }
            }
        }
    }

    /// Counts the blocks of an open write that are placed on DataServers that are drained.
    fn count_open(&mut self, run: &BlockRun, blocks: Range<u64>) {
        let replica_map = self.replica_map;
        let drained = run
            .servers
            .iter()
            .filter(|server| replica_map.is_draining(**server));
        for &server in drained {
            if let Some(at) = replica_map.position(server) {
                let placed = blocks.clone().map(BlockId);
                let placed = placed.filter(|block| run.placed(*block).any(|other| other == server));
                self.plan.servers[at].open_blocks += placed.count() as u64;
            }
        }
    }

    /// Ends the pass. The caller must have given it every slice.
    pub fn finish(self) -> FsckPlan {
        let Fsck {
            replica_map,
            settings,
            repairs,
            mut plan,
            candidates,
            ..
        } = self;
        let mut balance = Copies {
            replica_map,
            candidates,
            load: vec![(0, 0); replica_map.servers().len()],
        };
        for ((_, block), repair) in repairs {
            let mut targets = repair.in_place.clone();
            for &server in &repair.in_place {
                balance.assign(server);
            }
            for _ in 0..repair.elsewhere {
                match balance.choose_target(&repair, &targets) {
                    Some(server) => targets.push(server),
                    None => plan.counts.unplaceable += 1,
                }
            }
            let mut shards = repair.shards.into_iter();
            for to in targets {
                if plan.copies.len() >= settings.max_copies {
                    return plan;
                }
                let (block, holders) = shards.next().unwrap_or_else(|| (block, repair.good.clone()));
                let from = balance.sources(&holders, to);
                let bytes = fragment_bytes(repair.scheme.filter(|_| !from.is_empty()), repair.bytes);
                plan.copies.push(Copy {
                    block,
                    to,
                    from,
                    bytes,
                });
            }
        }
        plan
    }
}

/// Checks the blocks of one written run.
struct RunCheck<'j> {
    replica_map: &'j ReplicaMap,
    settings: FsckSettings,
    repairs: &'j mut BTreeMap<Urgency, Repair>,
    unfinished: &'j mut Unfinished,
    plan: &'j mut FsckPlan,
    relocations: &'j Relocations,
    candidates: &'j [usize],
    used: &'j UsedRun,
    /// `None`: the run has the form that it should have.
    conversion: Option<Conversion>,
    choice: &'j mut Choice,
}

impl RunCheck<'_> {
    fn block(&mut self, view: BlockView<'_>) {
        self.plan.counts.blocks += 1;
        self.count_use(&view);
        let block = judge(self.replica_map, view, self.used.storage());
        let counts = &mut self.plan.counts;
        match block.health {
            Health::Healthy => {}
            Health::OverReplicated => counts.over_replicated += 1,
            Health::Unreported => counts.unreported += 1,
            Health::Missing if block.readable_form().is_none() => {
                counts.unrepairable += 1;
                self.count(view.expected, |server| server.missing += 1);
            }
            Health::Missing => {
                counts.under_replicated += 1;
                let holders = view.fragments().filter(|it| it.is_good).map(|it| it.server);
                self.count(&Vec::from_iter(holders), |server| server.missing += 1);
            }
            Health::UnderReplicated => counts.under_replicated += 1,
        }
        if block.health != Health::Healthy {
            self.note_unfinished(block);
        }
        self.convert(block);
        if view.scheme.is_some() {
            self.repair_shards(block);
        } else if view.good.is_empty() || self.follow_replicas(block) {
            return;
        } else if let gaps @ [_, ..] = &*block.gaps() {
            self.fill_gaps(block, gaps);
        }
        if block.is_settled() && !self.relocate(&view) {
            self.remove_surplus(block);
        }
    }

    /// Plans to remove what the record does not name, except the parts of the block's next form.
    fn remove_surplus(&mut self, judged: Judgement<'_>) {
        let (view, next) = (
            judged.view,
            self.conversion.as_ref().map(|conversion| conversion.scheme),
        );
        for surplus in judged.removable().filter(|it| Some(it.scheme) != next) {
            self.unfinished.has_surplus = true;
            if self.plan.surplus.len() >= self.settings.max_surplus {
                return;
            }
            let (server, block) = (
                surplus.server,
                number_of(view.block, surplus.scheme, surplus.index),
            );
            self.plan.surplus.push(Replica { server, block });
            for (index, keeper) in view.expected.iter().enumerate() {
                let keepers = self.plan.keepers.entry(view.number(index)).or_default();
                keepers.extend(Some(keeper).filter(|keeper| !keepers.contains(keeper)));
            }
        }
    }

    fn note_unfinished(&mut self, judged: Judgement<'_>) {
        // The first report of a DataServer is a change, and so is the delivery of inline content.
        let awaits = |server| {
            self.replica_map
                .server(server)
                .is_none_or(|it| it.reported_ms.is_some())
        };
        let is_stored = matches!(
            self.used.storage(),
            Storage::Replicated { .. } | Storage::Coded { .. }
        );
        self.unfinished.is_timed |= is_stored && judged.with(ReplicaState::Unreported).any(awaits);
        let left = (judged.view.servers_with(true).count() + 1).saturating_sub(judged.view.needed());
        if judged.health >= Health::UnderReplicated && left > 0 {
            self.unfinished.fewest = lowest(self.unfinished.fewest, left);
        }
    }

    /// Corrects a record without a wait for DataServers that may be gone. Returns whether it does.
    fn follow_replicas(&mut self, judged: Judgement<'_>) -> bool {
        let block = judged.view.block;
        if block >= self.settings.epoch_from && judged.health != Health::Missing {
            return false;
        }
        let unheard = judged
            .with(ReplicaState::Silent)
            .chain(judged.with(ReplicaState::Unreported));
        let mut moves = false;
        for (from, to) in unheard.zip(judged.spares()) {
            moves = true;
            self.add_move(block, Some(from), to);
        }
        moves
    }

    /// Returns whether the plan has room for it.
    fn add_move(&mut self, block: BlockId, from: Option<ServerId>, to: ServerId) -> bool {
        self.unfinished.has_moves = true;
        let has_room = self.plan.moves.len() < self.settings.max_moves;
        self.plan
            .moves
            .extend(has_room.then_some(Move { block, from, to }));
        has_room
    }

    /// Counts what the replicas of a block use.
    fn count_use(&mut self, view: &BlockView<'_>) {
        let bytes = self.used.bytes_of(view.block);
        self.count(view.good, |server| server.held_bytes += bytes);
        self.count(view.corrupt, |server| server.held_bytes += bytes);
        for shard in view.shards {
            self.count(&[shard.server], |server| {
                server.held_bytes += fragment_bytes(shard.scheme, bytes)
            });
        }
        self.count(view.expected, |server| {
            server.placed_bytes += fragment_bytes(view.scheme, bytes);
            server.placed_blocks += 1;
        });
    }

    fn count(&mut self, servers: &[ServerId], mut change: impl FnMut(&mut ServerUse)) {
        for &server in servers {
            if let Some(at) = self.replica_map.position(server) {
                change(&mut self.plan.servers[at]);
            }
        }
    }

    /// Goes on with the planned move of a replica, while all expected replicas exist. Returns whether the new replica exists:
    /// then the record is corrected, and the old replica is surplus in the next pass.
    fn relocate(&mut self, view: &BlockView<'_>) -> bool {
        let Some(planned) = self.relocations.get(&view.block) else {
            return false;
        };
        let &Relocation {
            from,
            to,
            bytes,
            fragment,
            ..
        } = planned;
        let Some(index) = view.expected.iter().position(|server| *server == from) else {
            return false;
        };
        let is_valid = view.number(index) == fragment && !view.expected.contains(&to);
        let target = self.replica_map.server(to);
        if !is_valid || !target.is_some_and(|target| target.runs() && target.takes_blocks) {
            return false;
        }
        let arrived = view.reports(to, index, true);
        if arrived && self.add_move(fragment, Some(from), to) {
            self.count(&[to], |server| server.placed_bytes += bytes);
            self.count(&[from], |server| server.placed_bytes -= bytes);
        } else {
            self.plan.relocations.insert(view.block, planned.clone());
        }
        arrived
    }

    /// Plans one correction or one copy for each gap.
    fn fill_gaps(&mut self, judged: Judgement<'_>, gaps: &[Option<ServerId>]) {
        let BlockView {
            block,
            wanted,
            expected,
            good,
            corrupt,
            ..
        } = judged.view;
        let mut spare = judged.spares();
        let mut repair = Repair {
            block,
            bytes: self.used.bytes_of(block),
            good: good.to_vec(),
            corrupt: corrupt.to_vec(),
            expected: expected.to_vec(),
            in_place: Vec::new(),
            elsewhere: 0,
            scheme: None,
            shards: Vec::new(),
        };
        for &from in gaps {
            if let Some(to) = spare.next() {
                self.add_move(block, from, to);
                continue;
            }
            match from.and_then(|server| self.replica_map.server(server)) {
                Some(reported) if reported.alive && reported.takes_blocks => {
                    repair.in_place.push(reported.server);
                }
                // It has just come back. The leader will record it as healthy soon.
                Some(reported) if reported.alive && reported.status != ServerStatus::Healthy => {}
                Some(_) | None => repair.elsewhere += 1,
            }
        }
        let has_enough = good.len() >= wanted;
        self.add_repair(repair, has_enough);
    }

    /// Keeps a repair if it is possible and among the most urgent.
    fn add_repair(&mut self, mut repair: Repair, has_enough: bool) {
        if repair.elsewhere > 0 {
            let servers = self.replica_map.servers();
            let usable = |at: &&usize| repair.can_go_to(&servers[**at]);
            let places = self
                .candidates
                .iter()
                .filter(usable)
                .take(repair.elsewhere)
                .count();
            // A copy that no DataServer can take must not displace a possible one.
            self.plan.counts.unplaceable += (repair.elsewhere - places) as u64;
            repair.elsewhere = places;
        }
        if repair.in_place.is_empty() && repair.elsewhere == 0 {
            return;
        }
        let needed = repair.scheme.map_or(1, Scheme::data);
        let good = if has_enough {
            usize::MAX
        } else {
            (repair.good.len() + 1).saturating_sub(needed)
        };
        let urgency = (good, repair.block);
        self.unfinished.copy = lowest(self.unfinished.copy, urgency);
        if self.repairs.len() >= self.settings.max_copies {
            match self.repairs.last_entry() {
                Some(last) if *last.key() > urgency => drop(last.remove()),
                Some(_) | None => return,
            }
        }
        self.repairs.insert(urgency, repair);
    }
}
