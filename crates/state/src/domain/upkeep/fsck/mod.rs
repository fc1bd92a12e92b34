//! Plans repairs (FSCK), by comparing the block records with what the DataServers report.
//!
//! For each pass, the [`Ledger`] creates an [`Fsck`] and feeds it the runs that need a check, in slices. The scheduler
//! carries out the resulting [`FsckPlan`]. Begin with [`Fsck::check`].
//!
//! A repair takes several steps, and any server can fail between them. So FSCK does not track repairs in progress. Each
//! pass [judges](super::judge) each block again, and plans only its next step. A replica that must be replaced is
//! called a *gap*:
//!
//! | a DataServer in the record | its replica counts as | the plan |
//! |---|---|---|
//! | reports the block | healthy | |
//! | reports it damaged, or does not report it | a gap | copy the block to it again; if its disk is full, copy elsewhere |
//! | is permanently down | a gap | copy elsewhere |
//! | is silent, but not yet down | missing | wait |
//! | has not reported since the block was written | unknown | check the block in a later pass |
//! | is absent, because too few DataServers were available for the write | a gap | copy elsewhere |
//! | is being drained | a gap, with the lowest priority | copy elsewhere |
//!
//! If a DataServer outside the record already has a good replica, that replica fills the gap: the record is corrected
//! and nothing is copied. Every copy to a new DataServer is completed in this way, including the moves that
//! [`super::balance`] plans. For example:
//!
//! ```text
//! pass  record   reported by               plan
//! 1     A B C    A B      (C is down)      copy the block from A to D
//! 2     A B C    A B D                     correct the record: replace C with D
//! 3     A B D    A B C D  (C is back)      remove the surplus replica from C
//! ```
//!
//! This costs several passes, but a record changes only after a report has confirmed the copy, and a new leader needs
//! no handover. A plan has a limited size, so the blocks that are closest to being lost are copied first.
//!
//! In two cases a record is corrected without waiting for a silent or unreported DataServer. One is a block that
//! readers cannot find. The other is a block from before the last restore or recovery, because the restored state lacks
//! the moves since its backup.
//!
//! `shards` repairs erasure-coded blocks by the same rules, `copies` chooses sources and targets, and `conversion`
//! converts between replicas and shards.
//!
//! Invariant: the plan depends only on the replica map, the records and the settings.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, ServerId};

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

/// The settings of an FSCK pass, and the size limits of its repair plan.
#[derive(Clone, Copy, Debug)]
pub struct FsckSettings {
    /// The maximum number of copies in one plan. The most urgent copies are chosen.
    pub max_copies: usize,
    /// The maximum number of record corrections in one plan.
    pub max_moves: usize,
    /// The maximum number of surplus replicas that one plan removes.
    pub max_surplus: usize,
    /// The first block number of the current [`epoch`](crate::domain::blocks::epoch). Blocks with lower numbers predate
    /// the last recovery, restore or move of a MetaServer.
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
    /// The DataServers that have a good replica, best source first. If the list is empty, the target computes the data
    /// from the replicas or shards in the block's record.
    pub from: Vec<ServerId>,
    /// The number of bytes that must be read to create the copy.
    pub bytes: u64,
}

/// A correction to a block's record, which either lists the wrong DataServer for a replica or lists too few replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    /// The block, or the shard.
    pub block: BlockId,
    /// The DataServer to replace in the block's record, or `None` if the record lists too few replicas, so that `to` is
    /// added.
    pub from: Option<ServerId>,
    /// The DataServer that has a good replica.
    pub to: ServerId,
}

/// A replica to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Replica {
    /// The DataServer that holds the replica.
    pub server: ServerId,
    /// The block, or the shard.
    pub block: BlockId,
}

/// The totals of an FSCK pass. The block counts cover only finalized writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsckCounts {
    /// The total number of blocks.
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
    /// The number of block runs that are allocated but not finalized.
    pub open_writes: u64,
    /// The progress of erasure coding.
    pub coding: CodingCounts,
}

/// The repairs and other actions that an FSCK pass has planned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FsckPlan {
    /// The replicas to create. Blocks with the fewest good replicas come first.
    pub copies: Vec<Copy>,
    /// For each block that is being converted between replicas and shards, the copies that it still needs. They are
    /// less urgent than repairs.
    pub conversions: BTreeMap<BlockId, Vec<Copy>>,
    /// The blocks whose records switch to another storage form (replicas or shards), with their new placement.
    pub switches: Vec<BlockRun>,
    /// The corrections to the lists of DataServers in block records.
    pub moves: Vec<Move>,
    /// The surplus replicas to remove. A replica is listed only if every DataServer in its block's record reports a
    /// good replica.
    pub surplus: Vec<Replica>,
    /// For each block in `surplus`, the DataServers that keep its replicas or shards. The key is the number of the
    /// block or shard.
    pub keepers: BTreeMap<BlockId, Vec<ServerId>>,
    /// The rebalancing moves whose new replicas are not recorded yet.
    pub relocations: Relocations,
    /// The statistics of each DataServer, in the order of the replica map.
    pub servers: Vec<ServerUse>,
    /// The number of blocks in each state of health.
    pub counts: FsckCounts,
}

/// The sort key of a repair, lowest first: the number of good replicas, then the block number. Blocks that have enough
/// good replicas come last.
type Urgency = (usize, BlockId);

/// The pending work for which a set of checked blocks must be checked again, even if their records and reports do not
/// change. It includes work that did not fit into the plan.
#[derive(Clone, Copy, Debug, Default)]
struct Unfinished {
    /// The urgency of the most urgent copy that the blocks still need, if any.
    copy: Option<Urgency>,
    /// The first block that still needs copies for its conversion between replicas and shards.
    conversion: Option<BlockId>,
    has_moves: bool,
    has_surplus: bool,
    /// Whether the result can change merely because time passes: a write is open, or a report is awaited.
    is_timed: bool,
    /// The lowest number of good replicas among the under-replicated blocks, including blocks for which no copy is
    /// planned yet.
    fewest: Option<usize>,
}

/// Returns the minimum of `known` and `new`, or `new` if nothing is known yet.
fn lowest<T: Ord + std::marker::Copy>(known: Option<T>, new: T) -> Option<T> {
    Some(known.map_or(new, |known| known.min(new)))
}

/// The state of one FSCK pass, which checks slices of block runs and builds a plan.
pub struct Fsck<'c> {
    replica_map: &'c ReplicaMap,
    settings: FsckSettings,
    sweep: Sweep<'c>,
    repairs: BTreeMap<Urgency, Repair>,
    unfinished: Unfinished,
    /// The replica moves that [`crate::domain::upkeep::balance`] planned after the last FSCK pass.
    relocations: &'c Relocations,
    plan: FsckPlan,
    /// The DataServers that accept new replicas, as indices into `ReplicaMap::servers`.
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
    /// The DataServers in the record that get a fresh copy of the block.
    in_place: Vec<ServerId>,
    /// The number of copies that go to DataServers outside the block's record.
    elsewhere: usize,
    scheme: Option<Scheme>,
    /// For an erasure-coded block: the shard that each target gets, with the DataServers that still hold that shard.
    /// The targets in `in_place` come first.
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
    /// Begins an FSCK pass over the block reports in `replica_map`.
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

    /// Checks the next batch (slice) of block runs. The blocks of unfinalized writes are not checked; their progress is
    /// only recorded in `open`.
    pub fn check(&mut self, slice: &RunSlice, open: &mut OpenWrites, now: Instant) {
        for part in &slice.parts {
            let run = &part.used.run;
            let blocks = part.blocks.clone();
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

    /// Ends the FSCK pass, chooses the sources and targets of the copies, and returns the plan. The caller must first
    /// have passed every slice to `check`.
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

/// Checks the blocks of one written block run.
struct RunCheck<'j> {
    replica_map: &'j ReplicaMap,
    settings: FsckSettings,
    repairs: &'j mut BTreeMap<Urgency, Repair>,
    unfinished: &'j mut Unfinished,
    plan: &'j mut FsckPlan,
    relocations: &'j Relocations,
    candidates: &'j [usize],
    used: &'j UsedRun,
    /// The state of the block run's conversion between replicas and shards, or `None` if it needs no conversion.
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

    /// Plans to remove the replicas and shards that the record does not list, except those that a running conversion
    /// has created.
    fn remove_surplus(&mut self, judged: Judgement<'_>) {
        let view = judged.view;
        let next = self.conversion.as_ref().map(|conversion| conversion.scheme);
        for surplus in judged.removable().filter(|it| Some(it.scheme) != next) {
            self.unfinished.has_surplus = true;
            if self.plan.surplus.len() >= self.settings.max_surplus {
                return;
            }
            let server = surplus.server;
            let block = number_of(view.block, surplus.scheme, surplus.index);
            self.plan.surplus.push(Replica { server, block });
            for (index, keeper) in view.expected.iter().enumerate() {
                let keepers = self.plan.keepers.entry(view.number(index)).or_default();
                keepers.extend(Some(keeper).filter(|keeper| !keepers.contains(keeper)));
            }
        }
    }

    fn note_unfinished(&mut self, judged: Judgement<'_>) {
        // No timed check is needed while waiting for a DataServer's first report or for the delivery of inline content.
        // Both events trigger a new check anyway.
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

    /// Plans to correct the block's record so that it lists good replicas on other DataServers, without waiting for
    /// silent DataServers. This applies only if the block is unreadable or predates the last recovery. Returns whether
    /// the record needs such a correction.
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

    /// Adds a record correction to the plan. Returns `false` if the plan is full.
    fn add_move(&mut self, block: BlockId, from: Option<ServerId>, to: ServerId) -> bool {
        self.unfinished.has_moves = true;
        let has_room = self.plan.moves.len() < self.settings.max_moves;
        self.plan
            .moves
            .extend(has_room.then_some(Move { block, from, to }));
        has_room
    }

    /// Adds the replicas and shards of a block to the space statistics of their DataServers.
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

    /// Continues the rebalancing move that is planned for a healthy block, if any. Returns whether the new replica has
    /// arrived. In that case the record is corrected, and the next pass finds the old replica to be surplus.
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

    /// Plans to replace each replica in `gaps`: with a spare replica that already exists, or otherwise with a new copy.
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
                // The DataServer has just come back. Wait, because the leader will soon record it as healthy.
                Some(reported) if reported.alive && reported.status != ServerStatus::Healthy => {}
                Some(_) | None => repair.elsewhere += 1,
            }
        }
        let has_enough = good.len() >= wanted;
        self.add_repair(repair, has_enough);
    }

    /// Adds a repair to the plan if some DataServer can take a copy and the repair is among the `max_copies` most
    /// urgent ones.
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
