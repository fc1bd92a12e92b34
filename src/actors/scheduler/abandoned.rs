//! Deletes the blocks of refused and abandoned writes within seconds. These blocks count against no quota, so they must
//! not occupy space until the next garbage collection pass.
//!
//! A check is cheaper than a pass: it reads only the garbage records, not the records of files, and it changes no
//! record.
//!
//! Invariant: the orders of a check include the deletions of the last pass, because new orders replace the previous
//! ones.

use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use minfs_proto::ids::BlockId;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::fsck::Replica;
use minfs_state::domain::upkeep::gc::DueGarbage;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::slices::SLICE;

use super::SchedulerActor;
use super::gc::{MAX_REMOVALS, orders_to_remove};
use super::passes::{
    self, Cancel, FIRST_BLOCK, PassError, PassSources, RunningPass, SliceReader, has_rested,
};

/// After a check for blocks of abandoned writes, the scheduler pauses for this many times as long as the check took.
const TIME_SHARE: u32 = 10;

/// The minimum pause between checks, per garbage record. It limits the cost of garbage that stays for days to about 1%
/// of a core.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(50);

/// The scheduler's state between its checks for blocks of abandoned writes.
#[derive(Default)]
pub(super) struct AbandonedState {
    running: Option<RunningPass>,
    /// When the last check ended, and how long it took.
    ended: Option<(Instant, Duration)>,
}

/// Returns the replicas to delete. The list is empty unless a DataServer reports a block of an abandoned write.
async fn check(sources: PassSources, planned_ms: i64, cancel: Cancel) -> Result<Vec<Replica>, PassError> {
    // No read index is needed. Block numbers are never reused, so a committed garbage record stays true even if this
    // node's state lags.
    let reports = passes::reports(sources.reports).await?;
    if !reports.complete {
        return Err(PassError::MissingReports);
    }
    let replica_map = ReplicaMap::from(&reports);
    let checked = tokio::task::spawn_blocking(move || {
        let epoch_from = BlockId(sources.state.read(|view| view.counters())?.epoch_from);
        let mut due = DueGarbage::new(&replica_map, planned_ms, epoch_from, MAX_REMOVALS);
        let mut reader = SliceReader::new(&sources.state, &cancel);
        let mut next = Some(FIRST_BLOCK);
        while let Some(from) = next {
            let records = reader.read(|view| view.garbage_from(from, SLICE.records))?;
            records.iter().for_each(|garbage| due.check(garbage));
            let last = records.get(SLICE.records - 1);
            next = last.map(|last| BlockId(last.run.first.0 + 1));
        }
        Ok(due.finish())
    });
    checked.await?
}

impl SchedulerActor {
    /// Begins a check for blocks of abandoned writes, and orders their deletion. Does nothing if there is no garbage,
    /// or if the previous check is still running or too recent.
    pub(super) fn delete_abandoned(&mut self, ctx: &mut Context<Self>) {
        let AbandonedState { running, ended } = &self.abandoned;
        let records = self.state.read(|view| view.garbage_len()).unwrap_or(0);
        let pause = PAUSE_PER_RECORD * u32::try_from(records).unwrap_or(u32::MAX);
        if running.is_some() || records == 0 || !has_rested(*ended, pause, TIME_SHARE) {
            return;
        }
        let term = self.leadership.term;
        let planned_ms = self.gc.planned_ms;
        let began = Instant::now();
        let (running, cancel) = RunningPass::new(term);
        self.abandoned.running = Some(running);
        let found = check(self.pass_sources(), planned_ms, cancel).into_actor(self);
        ctx.spawn(found.map(move |found, actor, ctx| {
            actor.abandoned = AbandonedState {
                running: None,
                ended: Some((Instant::now(), began.elapsed())),
            };
            match found {
                // The term is not checked here, because `data_servers` drops orders from another term.
                Ok(replicas) if !replicas.is_empty() && actor.gc.planned_ms == planned_ms => {
                    let sent =
                        super::send_orders(actor.neighbours.remove.clone(), orders_to_remove(term, replicas));
                    ctx.spawn(sent.into_actor(actor));
                }
                Ok(_) => {}
                Err(error) => error.log("the check for abandoned blocks"),
            }
        }));
    }
}
