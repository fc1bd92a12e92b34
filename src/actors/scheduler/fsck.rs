//! Runs the passes of FSCK: compares the records of all blocks with the block reports, and carries out the plan.
//!
//! A pass is due every `scheduler.fsck_interval`. It begins early when a replica was lost, or when a copy that was ordered
//! has arrived. The orders of a new plan replace those of the last one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use minfs_proto::ids::{BlockId, ServerId};

use super::SchedulerActor;
use super::messages::{FsckDue, FsckSummary};
use super::passes::{Cancel, PassError, PassSources, RunningPass, SLICE, for_each_slice};
use super::proposals::{abandon_writes, move_replicas};
use crate::actors::data_servers::messages::{DataServerReports, Removal, Repair, RepairReplicas};
use crate::domain::state::WriteState;
use crate::domain::tables::ReadTables;
use crate::domain::upkeep::balance::{Balance, Relocations, ServerUse};
use crate::domain::upkeep::fsck::{Fsck, FsckCounts, FsckPlan, FsckSettings};
use crate::domain::upkeep::open_writes::OpenWrites;
use crate::domain::upkeep::replica_map::ReplicaMap;
use crate::domain::upkeep::slices::{RunPart, read_runs};
use crate::storage::StateReader;

/// The bounds of one plan. The next pass finds the rest again.
const MAX_COPIES: usize = 10_000;
const MAX_MOVES: usize = 65_536;
const MAX_SURPLUS: usize = 100_000;
const MAX_RELOCATIONS: usize = 2_048;

/// The most writes that one pass frees.
const MAX_ABANDONED: usize = 4_096;

/// What the actor keeps between passes of FSCK.
#[derive(Default)]
pub(super) struct FsckState {
    running: Option<RunningPass>,
    open_writes: OpenWrites,
    /// The result of the last complete pass.
    pub summary: Option<FsckSummary>,
    /// What it found on each DataServer.
    pub servers: BTreeMap<ServerId, ServerUse>,
    /// The replicas that it moves to other DataServers.
    pub relocations: Relocations,
    /// When the last search for such replicas ended, and how long it took.
    balanced: Option<(Instant, Duration)>,
    /// The reports of the last complete pass.
    checked: Option<Checked>,
    /// When the last complete pass ended, and how long it took.
    ended: Option<(Instant, Duration)>,
    /// The counts that were logged last, and when.
    logged: Option<(FsckCounts, Instant)>,
}

/// Which reports a pass had: their [`generation`](DataServerReports::generation), and whether they were complete.
type Checked = (u64, bool);

impl FsckState {
    /// The leadership has changed: drops all results, and cancels the pass under way.
    pub fn reset(&mut self) {
        if let Some(running) = &self.running {
            running.cancel();
        }
        *self = FsckState {
            running: self.running.take(),
            ..FsckState::default()
        };
    }

    /// Whether a pass may begin early. Early passes take at most a twentieth of the time.
    pub fn may_begin_early(&self, pause: Duration) -> bool {
        !self.is_running() && has_rested(self.ended, pause)
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the last complete pass had these reports.
    pub fn has_checked(&self, reports: &DataServerReports) -> bool {
        self.checked == Some((reports.generation, reports.complete))
    }
}

/// Whether upkeep that last ended at a time, and took so long, may begin again: it takes at most a twentieth of the time.
fn has_rested(last: Option<(Instant, Duration)>, pause: Duration) -> bool {
    last.is_none_or(|(ended, took)| ended.elapsed() >= pause.max(took * 20))
}

/// What a pass begins with.
struct PassInput {
    settings: FsckSettings,
    write_lease: Duration,
    relocations: Relocations,
    /// Whether to look for more replicas to move.
    balances: bool,
}

/// The result of a pass.
struct FsckResult {
    summary: FsckSummary,
    plan: FsckPlan,
    servers: BTreeMap<ServerId, ServerUse>,
    balanced: Option<(Instant, Duration)>,
    abandoned: Vec<BlockId>,
}

/// Runs a pass up to its plan. Returns `open_writes`, and which reports it had with the result.
async fn run_pass(
    sources: PassSources,
    mut open_writes: OpenWrites,
    input: PassInput,
    cancel: Cancel,
) -> (OpenWrites, Result<(Checked, FsckResult), PassError>) {
    let reports = match sources.read().await {
        Ok(reports) => reports,
        Err(error) => return (open_writes, Err(error)),
    };
    let (generation, complete) = (reports.generation, reports.complete);
    let replica_map = ReplicaMap::from(&reports);
    let state = sources.state;
    let pass = tokio::task::spawn_blocking(move || {
        let found = compare_all(&state, &replica_map, &mut open_writes, &input, &cancel);
        let found = found.and_then(|mut found| {
            // Repairs must not wait for this.
            if complete && input.balances && found.plan.copies.is_empty() {
                balance(&state, &replica_map, &mut found, &cancel)?;
            }
            Ok(((generation, complete), found))
        });
        (open_writes, found)
    });
    pass.await
        .unwrap_or_else(|error| (OpenWrites::default(), Err(error.into())))
}

/// Compares all records with the reports, on the present thread.
fn compare_all(
    state: &StateReader,
    replica_map: &ReplicaMap,
    open_writes: &mut OpenWrites,
    input: &PassInput,
    cancel: &Cancel,
) -> Result<FsckResult, PassError> {
    let begun = Instant::now();
    let settings = FsckSettings {
        epoch_from: BlockId(state.read(|view| view.counters())?.epoch_from),
        ..input.settings
    };
    let mut fsck = Fsck::new(replica_map, &input.relocations, settings);
    let mut bytes = 0;
    open_writes.begin_pass();
    for_each_slice(cancel, |from| {
        let slice = state.read(|view| read_runs(view, from, SLICE))?;
        fsck.check(&slice, open_writes, begun);
        bytes += slice.parts.iter().map(content_bytes).sum::<u64>();
        Ok(slice.next)
    })?;
    let mut abandoned = open_writes.end_pass(input.write_lease, begun);
    abandoned.truncate(MAX_ABANDONED);
    let plan = fsck.finish();
    let finished = Instant::now();
    let summary = FsckSummary {
        finished,
        took: finished - begun,
        counts: plan.counts,
        bytes,
    };
    let numbers = replica_map.servers().iter().map(|reported| reported.server);
    Ok(FsckResult {
        summary,
        servers: numbers.zip(plan.servers.iter().copied()).collect(),
        plan,
        balanced: None,
        abandoned,
    })
}

/// Looks for more replicas to move, until the plan is full.
fn balance(
    state: &StateReader,
    replica_map: &ReplicaMap,
    found: &mut FsckResult,
    cancel: &Cancel,
) -> Result<(), PassError> {
    let begun = Instant::now();
    let pending = std::mem::take(&mut found.plan.relocations);
    let mut balance = Balance::new(replica_map, &found.plan.servers, pending, MAX_RELOCATIONS);
    for_each_slice(cancel, |from| {
        if !balance.goes_on() {
            return Ok(None);
        }
        let slice = state.read(|view| read_runs(view, from, SLICE))?;
        balance.check(&slice);
        Ok(slice.next)
    })?;
    found.plan.relocations = balance.finish();
    found.balanced = Some((Instant::now(), begun.elapsed()));
    Ok(())
}

/// The size of a run's content, counted at its first part. 0 for an open write.
fn content_bytes(part: &RunPart) -> u64 {
    match part.used.write {
        WriteState::Written { size, .. } if part.blocks.start == part.used.run.first.0 => size,
        WriteState::Written { .. } | WriteState::Open(_) => 0,
    }
}

impl SchedulerActor {
    /// Begins a pass if this node leads and no pass is under way.
    pub(super) fn begin_fsck(&mut self, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() || self.fsck.is_running() {
            return;
        }
        let (running, cancel) = RunningPass::new(self.leadership.term);
        self.fsck.running = Some(running);
        let settings = FsckSettings {
            max_copies: MAX_COPIES,
            max_moves: MAX_MOVES,
            max_surplus: MAX_SURPLUS,
            epoch_from: BlockId(0),
        };
        let open_writes = std::mem::take(&mut self.fsck.open_writes);
        let input = PassInput {
            settings,
            write_lease: self.settings.write_lease,
            relocations: self.fsck.relocations.clone(),
            balances: self.settings.balances && has_rested(self.fsck.balanced, Duration::ZERO),
        };
        let pass = run_pass(self.pass_sources(), open_writes, input, cancel.clone());
        ctx.spawn(
            pass.into_actor(self).map(|(open_writes, found), actor, ctx| {
                actor.carry_out_fsck(open_writes, found, cancel, ctx)
            }),
        );
    }

    /// Carries out the plan of a pass, unless the leadership has changed.
    fn carry_out_fsck(
        &mut self,
        open_writes: OpenWrites,
        found: Result<(Checked, FsckResult), PassError>,
        cancel: Cancel,
        ctx: &mut Context<Self>,
    ) {
        let term = self.leadership.term;
        let still_leads = self.leadership.is_leader();
        let current = self.fsck.running.as_ref().map(|running| running.term) == Some(term);
        if !still_leads || !current || cancel.is_cancelled() {
            self.fsck.running = None;
            return;
        }
        self.fsck.open_writes = open_writes;
        let ((generation, complete), found) = match found {
            Ok(found) => found,
            Err(error) => {
                error.log("fsck");
                self.fsck.running = None;
                return;
            }
        };
        // The corrections that did not fit into the plan must not wait for `scheduler.fsck_interval`.
        self.fsck.checked = (found.plan.moves.len() < MAX_MOVES).then_some((generation, complete));
        self.fsck.ended = Some((found.summary.finished, found.summary.took));
        if !complete {
            let proposer = self.proposer.clone();
            let moved = async move { move_replicas(&proposer, &cancel, found.plan.moves).await };
            ctx.spawn(
                moved
                    .into_actor(self)
                    .map(|_, actor, _| actor.fsck.running = None),
            );
            return;
        }
        self.fsck.summary = Some(found.summary);
        self.fsck.balanced = found.balanced.or(self.fsck.balanced);
        self.log_fsck(&found);
        self.log_balance(&found);
        self.give_orders(generation, found, cancel, ctx);
    }

    /// Sends the orders and the commands of a plan from complete reports.
    fn give_orders(&mut self, generation: u64, found: FsckResult, cancel: Cancel, ctx: &mut Context<Self>) {
        let term = self.leadership.term;
        self.fsck.servers = found.servers;
        self.fsck.relocations.clone_from(&found.plan.relocations);
        let (repair, proposer) = (self.neighbours.repair.clone(), self.proposer.clone());
        let carried_out = async move {
            let FsckPlan {
                copies,
                moves,
                surplus,
                keepers,
                relocations,
                servers: _,
                counts: _,
            } = found.plan;
            let repairs = copies.into_iter().map(|copy| Repair {
                block: copy.block,
                to: copy.to,
                from: copy.from,
                bytes: copy.bytes,
                is_relocation: false,
            });
            let relocations = relocations.into_iter().map(|(block, relocation)| Repair {
                block,
                to: relocation.to,
                from: relocation.holders,
                bytes: relocation.bytes,
                is_relocation: true,
            });
            let surplus = surplus.into_iter().map(|replica| Removal {
                server: replica.server,
                block: replica.block,
            });
            let orders = RepairReplicas {
                term,
                generation,
                repairs: repairs.chain(relocations).collect(),
                surplus: surplus.collect(),
                keepers,
            };
            super::send_orders(repair, orders).await;
            let moved = move_replicas(&proposer, &cancel, moves).await;
            let abandoned = abandon_writes(&proposer, &cancel, &found.abandoned).await;
            (moved, abandoned)
        };
        ctx.spawn(carried_out.into_actor(self).map(|(moved, abandoned), actor, _| {
            log::debug!("fsck: {moved} replicas have new places in the records");
            if abandoned > 0 {
                log::info!("{abandoned} writes were abandoned: their blocks are garbage");
            }
            actor.fsck.running = None;
        }));
    }

    /// Logs when balancing begins, and when it ends.
    fn log_balance(&self, found: &FsckResult) {
        let (before, now) = (self.fsck.relocations.len(), found.plan.relocations.len());
        match (before, now) {
            (0, 1..) => log::info!("balance: replicas move to other DataServers, {now} of them first"),
            (1.., 0) => log::info!("balance: no more replicas move"),
            (_, _) => {}
        }
    }

    /// Logs one line when the kinds of problems have changed. If only their numbers have changed, it logs at most once
    /// in `scheduler.fsck_interval`.
    fn log_fsck(&mut self, found: &FsckResult) {
        let FsckCounts {
            blocks,
            under_replicated,
            over_replicated,
            unrepairable,
            unreported,
            unplaceable,
            open_writes,
        } = found.plan.counts;
        let (copies, moves) = (found.plan.copies.len(), found.plan.moves.len());
        let surplus = found.plan.surplus.len();
        log::debug!(
            "fsck: {blocks} blocks in {} ms; {under_replicated} have too few replicas, {unrepairable} have none, \
             {over_replicated} too many; {unreported} not checked; {copies} copies, {moves} moves, {surplus} removals; \
             {open_writes} writes are open, {} abandoned",
            found.summary.took.as_millis(),
            found.abandoned.len(),
        );
        let kinds = |counts: &FsckCounts| {
            // Blocks have too many replicas while these move, which may take days.
            [counts.under_replicated, counts.unrepairable, counts.unplaceable]
        };
        let now = Instant::now();
        let new = match &self.fsck.logged {
            None => kinds(&found.plan.counts).iter().any(|&count| count > 0),
            Some((logged, at)) => {
                let (logged, found) = (kinds(logged), kinds(&found.plan.counts));
                let other_kind = logged.iter().zip(&found).any(|(a, b)| (*a > 0) != (*b > 0));
                other_kind || (logged != found && at.elapsed() >= self.settings.fsck_interval)
            }
        };
        if !new {
            return;
        }
        self.fsck.logged = Some((found.plan.counts, now));
        if kinds(&found.plan.counts) == [0; 3] {
            log::info!("fsck: all {blocks} blocks have their replicas");
        } else {
            log::info!(
                "fsck: of {blocks} blocks, {under_replicated} have too few replicas, {unrepairable} have none that \
                 can be read, {over_replicated} have too many; {copies} copies are ordered, for {unplaceable} no DataServer \
                 takes a copy"
            );
        }
    }
}

impl Handler<FsckDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: FsckDue, ctx: &mut Context<Self>) {
        self.begin_fsck(ctx);
    }
}
