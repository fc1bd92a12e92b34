//! Runs the FSCK passes, which compare the block records with the block reports, and then repair, move or convert
//! replicas. `passes` explains the steps with an example.
//!
//! A pass is due every `scheduler.fsck_interval`. It begins early when a replica was lost, or when an ordered copy has
//! arrived. The orders of a new plan replace those of the previous plan.
//!
//! A pass does not read all blocks. The `Ledger` remembers the result for each *region* of block numbers. A region is
//! *outdated* if this leader has not checked it yet, or if the state of one of its DataServers has changed since. As
//! long as outdated regions remain, passes run back to back.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_raft::clock::Clock;
use minfs_state::domain::state::Erasure;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::balance::{Relocations, ServerUse};
use minfs_state::domain::upkeep::fsck::{Checked, FsckCounts, FsckPlan, FsckSettings, Ledger, Policy};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::slices::read_runs;
use minfs_state::storage::StateReader;

use super::SchedulerActor;
use super::messages::{FsckDue, FsckSummary};
use super::passes::{Cancel, PassError, PassSources, RunningPass, SHORT_PASS, SliceReader, has_rested};
use super::proposals::{abandon_writes, move_replicas, switch_forms};
use crate::data_servers::messages::{DataServerReports, Removal, Repair, RepairReplicas};

/// The limits on the size of one plan. Work that does not fit is found again by the next pass.
const SETTINGS: FsckSettings = FsckSettings {
    policy: Policy::OFF,
    max_copies: 10_000,
    max_moves: 65_536,
    max_surplus: 100_000,
    epoch_from: BlockId(0),
};
const MAX_RELOCATIONS: usize = 2_048;

/// The maximum number of abandoned writes whose blocks one pass frees.
const MAX_ABANDONED: usize = 4_096;

/// An FSCK pass that begins ahead of its timer first waits this many times as long as the previous pass took.
const REST: u32 = 20;
/// The smaller factor that replaces `REST` during repairs, so that the DataServers do not run out of copies to make.
const REST_IN_REPAIR: u32 = 3;

/// The cap on a pass's duration when the pause after it is computed. A pass that was slow because of a burst of changes
/// does not predict the next pass.
const LONGEST_PASS: Duration = Duration::from_secs(3);

/// What the actor keeps between passes of FSCK.
#[derive(Default)]
pub(super) struct FsckState {
    running: Option<RunningPass>,
    ledger: Ledger,
    /// Whether the last FSCK pass planned any repairs, or any conversions to or from erasure coding.
    is_repairing: bool,
    /// The totals of the last pass.
    pub summary: Option<FsckSummary>,
    /// The use of each DataServer, according to the last pass that had current results for all blocks.
    pub servers: BTreeMap<ServerId, ServerUse>,
    /// The erasure coding setting at the time of the pass that produced `servers`.
    pub erasure: Option<Erasure>,
    /// The replicas that are being moved to other DataServers for rebalancing.
    pub relocations: Relocations,
    /// When the last search for replicas to rebalance ended, and how long it took.
    balanced: Option<(Instant, Duration)>,
    /// Identifies the reports that the last finished pass used. If the current reports differ, or this is `None`, an
    /// early pass is due.
    checked: Option<Reports>,
    /// How many replicas the DataServers had reported when the last early pass for lost blocks began.
    replicas: usize,
    /// When the last complete pass ended, and how long it took.
    ended: Option<(Instant, Duration)>,
    /// The counts that were logged last, and when.
    logged: Option<(FsckCounts, Instant)>,
}

/// Identifies the reports that a pass used: their [`generation`](DataServerReports::generation), and whether they were
/// complete.
type Reports = (u64, bool);

impl FsckState {
    /// Drops all FSCK results and cancels the running pass. This is called after a change of leadership.
    pub fn reset(&mut self) {
        if let Some(running) = &self.running {
            running.cancel();
        }
        *self = FsckState {
            running: self.running.take(),
            ..FsckState::default()
        };
    }

    /// Returns whether enough time has passed since the last pass to begin an early one.
    fn has_rested(&self, pause: Duration) -> bool {
        let rest = if self.is_repairing { REST_IN_REPAIR } else { REST };
        let ended = self.ended.map(|(at, took)| (at, took.min(LONGEST_PASS)));
        has_rested(ended, pause, rest)
    }

    /// Returns whether these reports call for an early pass. If a DataServer's state has changed, the pass waits only
    /// for `pause`, however long the previous pass took.
    pub fn is_due_for(&self, reports: &DataServerReports, pause: Duration) -> bool {
        let is_urgent = || has_rested(self.ended, pause, 0) && !self.ledger.knows_states(&reports.into());
        self.checked != Some((reports.generation, reports.complete))
            && (self.has_rested(pause) || is_urgent())
    }

    /// Makes a pass due if the last pass found lost blocks, and the number of reported replicas has changed since. A
    /// restore from a backup writes lost blocks like any client, which would not trigger a pass otherwise.
    pub fn notice_replicas(&mut self, reports: &DataServerReports) {
        if !self.is_running()
            && self
                .summary
                .is_some_and(|summary| summary.counts.unrepairable > 0)
        {
            let replicas = reports.servers.iter().map(|report| report.blocks.len()).sum();
            if std::mem::replace(&mut self.replicas, replicas) != replicas {
                self.checked = None;
            }
        }
    }

    /// Makes a pass due if the erasure coding setting has changed since the last pass.
    pub fn notice_erasure(&mut self, erasure: Option<Erasure>) {
        if !self.ledger.knows_erasure(erasure) {
            self.checked = None;
        }
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }
}

/// The settings and the pending replica moves with which an FSCK pass begins.
struct PassInput {
    write_lease: Duration,
    erasure_delay: Duration,
    replication: u32,
    relocations: Relocations,
    /// Whether to look for more replicas to move.
    balances: bool,
}

/// The result of a pass.
struct FsckResult {
    /// The totals over all blocks. `None` until this leader has checked every region of block numbers once.
    summary: Option<FsckSummary>,
    /// When the pass finished reading, and an estimate of how long the next pass will take.
    ended: (Instant, Duration),
    plan: FsckPlan,
    erasure: Option<Erasure>,
    /// The use of each DataServer. `None` while some regions of block numbers still have to be checked again.
    servers: Option<BTreeMap<ServerId, ServerUse>>,
    balanced: Option<(Instant, Duration)>,
    abandoned: Vec<BlockId>,
}

/// Runs a pass and computes its plan, without carrying the plan out. Gives `ledger` back, together with the result and
/// the identity of the reports that were used.
async fn run_pass(
    sources: PassSources,
    mut ledger: Ledger,
    mut input: PassInput,
    cancel: Cancel,
) -> (Ledger, Result<(Reports, FsckResult), PassError>) {
    let reports = match sources.read().await {
        Ok(reports) => reports,
        Err(error) => return (ledger, Err(error)),
    };
    let generation = reports.generation;
    let complete = reports.complete;
    let replica_map = ReplicaMap::from(&reports);
    input.balances &= complete;
    let pass = tokio::task::spawn_blocking(move || {
        let found = compare(
            &sources.state,
            &sources.clock,
            &replica_map,
            &mut ledger,
            &input,
            &cancel,
        )?;
        Ok((ledger, found))
    });
    match pass.await.unwrap_or_else(|error| Err(PassError::from(error))) {
        Ok((ledger, found)) => (ledger, Ok(((generation, complete), found))),
        Err(error) => (Ledger::default(), Err(error)),
    }
}

/// Compares the block records with the reports. This blocks the calling thread.
fn compare(
    state: &StateReader,
    clock: &Clock,
    replica_map: &ReplicaMap,
    ledger: &mut Ledger,
    input: &PassInput,
    cancel: &Cancel,
) -> Result<FsckResult, PassError> {
    let begun = Instant::now();
    let records = state.changed_blocks(ledger.seen_records());
    let counters = state.read(|view| view.counters())?;
    let settings = FsckSettings {
        epoch_from: BlockId(counters.epoch_from),
        policy: Policy {
            erasure: counters.erasure,
            replication: input.replication,
            now_ms: clock.unix_ms(),
            delay_ms: input.erasure_delay.as_millis() as u64,
        },
        ..SETTINGS
    };
    let mut reader = SliceReader::new(state, cancel);
    let read = &mut |blocks, bounds| reader.read(|view| read_runs(view, blocks, bounds));
    let Checked {
        mut plan,
        bytes,
        has_all,
        was_current,
        is_current,
    } = ledger.check(replica_map, records, settings, &input.relocations, begun, read)?;
    plan.fit_conversions(replica_map);
    let mut abandoned = ledger.open_writes.end_pass(input.write_lease, begun);
    abandoned.truncate(MAX_ABANDONED);
    let finished = Instant::now();
    let counts = plan.counts;
    let took = finished - begun;
    let mut balanced = None;
    // Search for replicas to rebalance only if no repairs are pending, so that the search never delays a repair.
    if input.balances && is_current && plan.copies.is_empty() {
        ledger.balance(replica_map, &mut plan, MAX_RELOCATIONS, read)?;
        balanced = Some((Instant::now(), finished.elapsed()));
    }
    let numbers = replica_map.servers().iter().map(|reported| reported.server);
    Ok(FsckResult {
        summary: has_all.then_some(FsckSummary {
            finished,
            took,
            counts,
            bytes,
        }),
        erasure: counters.erasure,
        ended: (finished, if was_current { took } else { Duration::ZERO }),
        servers: is_current.then(|| numbers.zip(plan.servers.iter().copied()).collect()),
        plan,
        balanced,
        abandoned,
    })
}

impl SchedulerActor {
    /// Begins an FSCK pass if this node leads and no FSCK pass is running.
    pub(super) fn begin_fsck(&mut self, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() || self.fsck.is_running() {
            return;
        }
        let (running, cancel) = RunningPass::new(self.leadership.term);
        self.fsck.running = Some(running);
        let ledger = std::mem::take(&mut self.fsck.ledger);
        let input = PassInput {
            write_lease: self.settings.write_lease,
            erasure_delay: self.settings.erasure_delay,
            replication: self.settings.replication,
            relocations: self.fsck.relocations.clone(),
            balances: self.settings.balances && has_rested(self.fsck.balanced, Duration::ZERO, REST),
        };
        let pass = run_pass(self.pass_sources(), ledger, input, cancel.clone());
        ctx.spawn(
            pass.into_actor(self)
                .map(|(ledger, found), actor, ctx| actor.carry_out_fsck(ledger, found, cancel, ctx)),
        );
    }

    /// Carries out the plan of a pass, unless the leadership has changed.
    fn carry_out_fsck(
        &mut self,
        ledger: Ledger,
        found: Result<(Reports, FsckResult), PassError>,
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
        self.fsck.ledger = ledger;
        let ((generation, complete), found) = match found {
            Ok(found) => found,
            Err(error) => {
                error.log("fsck");
                self.fsck.running = None;
                return;
            }
        };
        let is_current = found.servers.is_some();
        // Make another pass due soon, without waiting for `scheduler.fsck_interval`, if work remains: record
        // corrections that did not fit into this plan, or the old replicas or shards of converted blocks.
        let is_done =
            is_current && found.plan.moves.len() < SETTINGS.max_moves && found.plan.switches.is_empty();
        self.fsck.checked = is_done.then_some((generation, complete));
        self.fsck.is_repairing = !found.plan.copies.is_empty() || !found.plan.conversions.is_empty();
        self.fsck.ended = Some(found.ended);
        // With incomplete reports, only correct the records. Nothing may be copied or deleted yet.
        if !complete {
            let proposer = self.proposer.clone();
            let moved = async move {
                move_replicas(&proposer, &cancel, found.plan.moves).await;
                switch_forms(&proposer, &cancel, &found.plan.switches).await;
            };
            let moved = moved.into_actor(self);
            ctx.spawn(moved.map(move |_, actor, ctx| actor.end_fsck(is_current, ctx)));
            return;
        }
        self.fsck.summary = found.summary.or(self.fsck.summary);
        self.fsck.balanced = found.balanced.or(self.fsck.balanced);
        if is_current {
            self.log_fsck(&found);
        }
        self.log_balance(&found);
        self.give_orders(generation, found, cancel, ctx);
    }

    fn end_fsck(&mut self, is_current: bool, ctx: &mut Context<Self>) {
        self.fsck.running = None;
        if !is_current {
            self.begin_fsck(ctx);
        }
    }

    /// Sends the copy and delete orders of an FSCK plan to the DataServer registry, and proposes the plan's commands.
    /// The plan must be based on complete block reports.
    fn give_orders(&mut self, generation: u64, found: FsckResult, cancel: Cancel, ctx: &mut Context<Self>) {
        let term = self.leadership.term;
        let is_current = found.servers.is_some();
        if let Some(servers) = found.servers {
            (self.fsck.servers, self.fsck.erasure) = (servers, found.erasure);
        }
        self.fsck.relocations.clone_from(&found.plan.relocations);
        let repair = self.neighbours.repair.clone();
        let proposer = self.proposer.clone();
        let carried_out = async move {
            let FsckPlan {
                copies,
                conversions,
                switches,
                moves,
                surplus,
                keepers,
                relocations,
                servers: _,
                counts: _,
            } = found.plan;
            let conversions = conversions.into_values().flatten().map(|copy| (copy, true));
            let copies = copies.into_iter().map(|copy| (copy, false)).chain(conversions);
            let repairs = copies.map(|(copy, is_relocation)| Repair {
                block: copy.block,
                to: copy.to,
                from: copy.from,
                bytes: copy.bytes,
                is_relocation,
            });
            let relocations = relocations.into_values().map(|relocation| Repair {
                block: relocation.fragment,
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
            switch_forms(&proposer, &cancel, &switches).await;
            let abandoned = abandon_writes(&proposer, &cancel, &found.abandoned).await;
            (moved, abandoned)
        };
        ctx.spawn(
            carried_out
                .into_actor(self)
                .map(move |(moved, abandoned), actor, ctx| {
                    log::debug!("fsck: {moved} replicas have new places in the records");
                    if abandoned > 0 {
                        log::info!("{abandoned} writes were abandoned: their blocks are garbage");
                    }
                    actor.end_fsck(is_current, ctx);
                }),
        );
    }

    /// Logs when balancing begins, and when it ends.
    fn log_balance(&self, found: &FsckResult) {
        let before = self.fsck.relocations.len();
        let now = found.plan.relocations.len();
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
            coding: _,
        } = found.plan.counts;
        let copies = found.plan.copies.len();
        let moves = found.plan.moves.len();
        let surplus = found.plan.surplus.len();
        log::debug!(
            "fsck: {blocks} blocks in {} ms; {under_replicated} have too few replicas, {unrepairable} have none, \
             {over_replicated} too many; {unreported} not checked; {copies} copies, {moves} moves, {surplus} removals; \
             {open_writes} writes are open, {} abandoned",
            found.summary.map_or(0, |summary| summary.took.as_millis()),
            found.abandoned.len(),
        );
        let kinds = |counts: &FsckCounts| {
            // Over-replication is not counted as a problem. It is normal while replicas are being moved, which may take
            // days.
            [counts.under_replicated, counts.unrepairable, counts.unplaceable]
        };
        let now = Instant::now();
        let new = match &self.fsck.logged {
            None => kinds(&found.plan.counts).iter().any(|&count| count > 0),
            Some((logged, at)) => {
                let logged = kinds(logged);
                let found = kinds(&found.plan.counts);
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
        let was_short = self.fsck.ended.is_none_or(|(_, took)| took < SHORT_PASS);
        if was_short || self.fsck.has_rested(Duration::ZERO) {
            self.begin_fsck(ctx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestState, report};

    #[test]
    fn the_loss_of_a_data_server_does_not_wait_for_the_rest_after_a_long_pass() {
        let mut reports = DataServerReports {
            servers: vec![report(1)],
            ..DataServerReports::default()
        };
        let input = PassInput {
            write_lease: Duration::MAX,
            erasure_delay: Duration::MAX,
            replication: 3,
            relocations: Relocations::new(),
            balances: false,
        };
        let state = TestState::empty();
        let mut fsck = FsckState::default();
        let cancel = Cancel::default();
        compare(
            &state.reader(),
            &Clock::default(),
            &(&reports).into(),
            &mut fsck.ledger,
            &input,
            &cancel,
        )
        .unwrap();
        fsck.ended = Some((Instant::now(), Duration::from_mins(1)));
        assert!(!fsck.is_due_for(&reports, Duration::ZERO));
        reports.servers[0].alive = false;
        assert!(fsck.is_due_for(&reports, Duration::ZERO));
        // Even after a very long pass, the next pass waits for at most a minute.
        let minute = Duration::from_mins(1);
        fsck.ended = Instant::now().checked_sub(minute).map(|at| (at, minute));
        assert!(fsck.has_rested(Duration::ZERO));
    }
}
