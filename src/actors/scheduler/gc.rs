//! Runs the garbage collection passes, which compare the block reports with the block records, and delete what no file
//! uses.
//!
//! A pass orders the deletion of blocks that have a garbage record, and removes that record once no DataServer reports
//! the blocks. It also finds *orphans*: reported blocks without any record. After `scheduler.orphan_grace`, an orphan
//! gets a garbage record.
//!
//! A pass is due every `scheduler.gc_interval`. It begins early when this node becomes the leader, when the previous
//! pass has turned orphans into garbage, and when an operator has allowed deletions that were held back. After a
//! restore or a recovery, it also begins when another DataServer has reported, because that DataServer may store blocks
//! of lost files.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_raft::clock::Clock;
use minfs_state::domain::blocks::epoch;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::fsck::Replica;
use minfs_state::domain::upkeep::gc::{Collector, GcInput, GcPlan, GcSettings, Now, UnrecordedBlocks};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::slices::{SLICE, read_named};
use minfs_state::storage::StateReader;

use super::SchedulerActor;
use super::messages::{AllowMassDelete, GcDue, GcSummary};
use super::passes::{Cancel, PassError, PassSources, RunningPass, SliceReader, has_rested};
use super::proposals::{discard_orphans, release_garbage, skip_numbers};
use crate::data_servers::messages::{DataServerReports, Removal, RemoveGarbage};

/// The limits on the size of one plan. Work that does not fit is found again by the next pass.
pub(super) const MAX_REMOVALS: usize = 500_000;
const MAX_RELEASES: usize = 262_144;
const MAX_ORPHANS: usize = 16_384;

/// What the actor keeps between passes of garbage collection.
#[derive(Default)]
pub(super) struct GcState {
    running: Option<RunningPass>,
    collector: Collector,
    /// Orphans whose deletion is held back until an operator allows it.
    held_back: BTreeSet<BlockId>,
    /// Orphans whose deletion an operator has allowed.
    allowed: BTreeSet<BlockId>,
    /// The result of the last complete pass.
    pub summary: Option<GcSummary>,
    /// When the last complete pass began, in Unix milliseconds.
    pub planned_ms: i64,
    /// Whether the next pass must begin early.
    begin_early: bool,
    /// When the last complete pass ended, and how long it took.
    ended: Option<(Instant, Duration)>,
    /// The [`coverage`] of the reports that the last complete pass used.
    covered: (usize, bool),
    /// The DataServers for which the warning about held-back deletions has already been logged.
    warned: BTreeSet<ServerId>,
}

impl GcState {
    /// Drops all results of garbage collection and cancels the running pass, after a change of leadership.
    /// `scheduler.orphan_grace` starts again for every orphaned block.
    pub fn reset(&mut self) {
        if let Some(running) = &self.running {
            running.cancel();
        }
        *self = GcState {
            running: self.running.take(),
            begin_early: true,
            ..GcState::default()
        };
    }

    /// Asks for an early pass.
    pub fn begin_soon(&mut self) {
        self.begin_early = true;
    }

    /// Returns whether an early pass is wanted and may start. Early passes are spaced so that they run for at most a
    /// twentieth of the time.
    pub fn must_begin_early(&self, pause: Duration) -> bool {
        self.begin_early && !self.is_running() && has_rested(self.ended, pause, 20)
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }
}

/// How many DataServers have reported, and whether the reports are complete.
fn coverage(reports: &DataServerReports) -> (usize, bool) {
    let reported = reports
        .servers
        .iter()
        .filter(|report| report.alive && report.reported_ms.is_some());
    (reported.count(), reports.complete)
}

/// The result of a pass.
struct GcResult {
    reports: DataServerReports,
    summary: GcSummary,
    plan: GcPlan,
}

/// Runs a pass and computes its plan, without carrying the plan out. Gives `collector` back together with the result.
async fn run_pass(
    sources: PassSources,
    mut collector: Collector,
    allowed: BTreeSet<BlockId>,
    settings: GcSettings,
    cancel: Cancel,
) -> (Collector, Result<GcResult, PassError>) {
    let reports = match sources.read().await {
        Ok(reports) => reports,
        Err(error) => return (collector, Err(error)),
    };
    let replica_map = ReplicaMap::from(&reports);
    let pass = tokio::task::spawn_blocking(move || {
        let found = compare(
            &sources.state,
            &sources.clock,
            &replica_map,
            &mut collector,
            &allowed,
            settings,
            &cancel,
        )?;
        Ok((collector, found))
    });
    match pass.await.unwrap_or_else(|error| Err(PassError::from(error))) {
        Ok((collector, (summary, plan))) => {
            let found = GcResult {
                reports,
                summary,
                plan,
            };
            (collector, Ok(found))
        }
        Err(error) => (Collector::default(), Err(error)),
    }
}

/// Compares the reports with the block records. This blocks the calling thread.
fn compare(
    state: &StateReader,
    clock: &Clock,
    replica_map: &ReplicaMap,
    collector: &mut Collector,
    allowed: &BTreeSet<BlockId>,
    settings: GcSettings,
    cancel: &Cancel,
) -> Result<(GcSummary, GcPlan), PassError> {
    let now = Now {
        instant: Instant::now(),
        unix_ms: clock.unix_ms(),
    };
    let records = state.changed_blocks(collector.seen_records());
    let counters = state.read(|view| view.counters())?;
    let settings = GcSettings {
        epoch_from: BlockId(counters.epoch_from),
        ..settings
    };
    let mut reader = SliceReader::new(state, cancel);
    let read = &mut |stretch| reader.read(|view| read_named(view, stretch, SLICE));
    let input = GcInput {
        replica_map,
        records,
        next_block: counters.next_block,
    };
    let mut plan = collector.check(input, settings, allowed, now, read)?;
    let finished = Instant::now();
    let summary = GcSummary {
        finished,
        took: finished - now.instant,
        counts: plan.counts,
        unrecorded: std::mem::take(&mut plan.unrecorded),
    };
    Ok((summary, plan))
}

/// The orders to delete replicas of garbage.
pub(super) fn orders_to_remove(term: u64, replicas: Vec<Replica>) -> RemoveGarbage {
    let replicas = replicas
        .into_iter()
        .map(|Replica { server, block }| Removal { server, block });
    RemoveGarbage {
        term,
        replicas: replicas.collect(),
    }
}

impl SchedulerActor {
    /// Begins a garbage collection pass if this node leads and no such pass is running.
    pub(super) fn begin_gc(&mut self, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() || self.gc.is_running() {
            return;
        }
        let (running, cancel) = RunningPass::new(self.leadership.term);
        self.gc.running = Some(running);
        let early = std::mem::take(&mut self.gc.begin_early);
        let settings = GcSettings {
            report_margin: self.settings.heartbeat_timeout,
            late_writes: self.settings.late_writes,
            orphan_grace: self.settings.orphan_grace,
            mass_delete_share: self.settings.mass_delete_share,
            epoch_from: BlockId(0),
            max_removals: MAX_REMOVALS,
            max_releases: MAX_RELEASES,
            max_orphans: MAX_ORPHANS,
        };
        let collector = std::mem::take(&mut self.gc.collector);
        let allowed = self.gc.allowed.clone();
        let pass = run_pass(self.pass_sources(), collector, allowed, settings, cancel.clone());
        ctx.spawn(pass.into_actor(self).map(move |(collector, found), actor, ctx| {
            if let Some(found) = actor.end_gc_pass(collector, found, early, &cancel) {
                actor.carry_out_gc(found, cancel, ctx);
            }
        }));
    }

    /// Begins a pass early if the number of reporting DataServers, or the completeness of the reports, has changed
    /// since the last pass.
    pub(super) fn begin_gc_for_new_reports(&mut self, reports: &DataServerReports, ctx: &mut Context<Self>) {
        self.gc.begin_early |= !self.gc.is_running() && coverage(reports) != self.gc.covered;
        if self.gc.must_begin_early(Duration::ZERO) {
            self.begin_gc(ctx);
        }
    }

    /// Returns how many block numbers to skip, if DataServers store blocks from before a restore or recovery whose
    /// numbers this state has not allocated yet. After the skip, those blocks count as orphans.
    fn numbers_to_skip(&self, reports: &DataServerReports) -> Option<u64> {
        // The state was up to date when the reports were collected. So a reported block above the state's next number
        // cannot be a recent allocation.
        let counters = self.state.read(|view| view.counters()).ok()?;
        let lists = reports
            .servers
            .iter()
            .flat_map(|report| [&report.blocks, &report.corrupt]);
        let last_below = |end| lists.clone().filter_map(|list| list.last_whole_below(end)).max();
        epoch::skip_past(&counters, last_below, rand::random())
    }

    /// Stores the result of a garbage collection pass, and returns it so that the caller can carry out its plan.
    /// Returns `None` if the pass has failed or the leadership has changed.
    fn end_gc_pass(
        &mut self,
        collector: Collector,
        found: Result<GcResult, PassError>,
        early: bool,
        cancel: &Cancel,
    ) -> Option<GcResult> {
        let current = self.gc.running.as_ref().map(|running| running.term) == Some(self.leadership.term);
        if !self.leadership.is_leader() || !current || cancel.is_cancelled() {
            self.gc.running = None;
            return None;
        }
        self.gc.collector = collector;
        match found {
            Err(error) => {
                error.log("garbage collection");
                self.gc.begin_early |= early;
                self.gc.running = None;
                None
            }
            Ok(found) => {
                let gc = &mut self.gc;
                let held_back = found.plan.held_back.difference(&gc.allowed);
                gc.held_back = held_back.copied().collect();
                // Forget the operator's permission for blocks that have stopped being orphans.
                gc.allowed.retain(|block| gc.collector.orphans.contains(*block));
                gc.begin_early |= gc.collector.wants_all();
                gc.ended = Some((found.summary.finished, found.summary.took));
                gc.planned_ms =
                    self.clock.unix_ms() - i64::try_from(found.summary.took.as_millis()).unwrap_or(0);
                gc.summary = Some(found.summary.clone());
                gc.covered = coverage(&found.reports);
                if found.reports.complete {
                    self.check_free_space(&found.reports);
                }
                self.log_gc(&found);
                Some(found)
            }
        }
    }

    fn carry_out_gc(&mut self, found: GcResult, cancel: Cancel, ctx: &mut Context<Self>) {
        let term = self.leadership.term;
        let remove = self.neighbours.remove.clone();
        let proposer = self.proposer.clone();
        let skip = self.numbers_to_skip(&found.reports);
        let carried_out = async move {
            let skipped = match skip {
                Some(skip) => skip_numbers(&proposer, &cancel, skip).await,
                None => false,
            };
            if !found.reports.complete {
                return (skipped, 0);
            }
            let GcPlan {
                removals,
                releases,
                orphans,
                ..
            } = found.plan;
            super::send_orders(remove, orders_to_remove(term, removals)).await;
            release_garbage(&proposer, &cancel, &releases).await;
            (skipped, discard_orphans(&proposer, &cancel, &orphans).await)
        };
        ctx.spawn(
            carried_out
                .into_actor(self)
                .map(|(skipped, discarded), actor, ctx| {
                    if discarded > 0 {
                        log::info!("{discarded} orphans are garbage now");
                        actor.gc.begin_early = true;
                    }
                    actor.gc.running = None;
                    if skipped {
                        log::info!("DataServers hold blocks of a lost epoch: new blocks get higher numbers");
                        actor.begin_gc(ctx);
                    }
                }),
        );
    }

    /// Logs the counts at `debug` level. Warns once about each DataServer whose deletes are held back.
    fn log_gc(&mut self, found: &GcResult) {
        let counts = &found.summary.counts;
        log::debug!(
            "garbage: {} entries of {} blocks, {} replicas of them are reported; {} can be released, {} orphans \
             become garbage, {} are held back; {} ms",
            counts.garbage_runs,
            counts.garbage_blocks,
            counts.garbage_replicas,
            found.plan.releases.len(),
            found.plan.orphans.len(),
            counts.held_back,
            found.summary.took.as_millis(),
        );
        if self.gc.held_back.is_empty() {
            self.gc.warned.clear();
            return;
        }
        for report in &found.reports.servers {
            let Some(UnrecordedBlocks {
                orphans, held_back, ..
            }) = found.summary.unrecorded.get(&report.server).copied()
            else {
                continue;
            };
            if held_back > 0 && self.gc.warned.insert(report.server) {
                log::warn!(
                    "DataServer {} at {}: {orphans} of its {} blocks have no record. That may be a mistake, so \
                     {held_back} deletes are held back until an operator runs `minfs fsck --allow-mass-delete`",
                    report.id,
                    report.addr,
                    report.blocks.len() + report.corrupt.len(),
                );
            }
        }
    }
}

impl Handler<GcDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: GcDue, ctx: &mut Context<Self>) {
        self.begin_gc(ctx);
    }
}

impl Handler<AllowMassDelete> for SchedulerActor {
    type Result = u64;

    fn handle(&mut self, _: AllowMassDelete, ctx: &mut Context<Self>) -> u64 {
        let mut held_back = std::mem::take(&mut self.gc.held_back);
        let blocks = held_back.len() as u64;
        if blocks > 0 {
            log::warn!("an operator allows the deletion of {blocks} orphans");
            self.gc.allowed.append(&mut held_back);
            self.gc.begin_early = true;
            self.begin_gc(ctx);
        }
        blocks
    }
}
