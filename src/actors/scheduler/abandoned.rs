//! Deletes the blocks of refused and abandoned writes within seconds. They count against no quota, so they must not wait for the
//! next pass of garbage collection.
//!
//! A check reads only the garbage records, not those of files. It changes no record.
//!
//! Invariant: new orders replace those of the last pass, so they include them.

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

/// Checks take at most one part in so many of the time.
const TIME_SHARE: u32 = 10;

/// The pause between checks for each garbage record. So garbage that waits for days costs about a hundredth of a core.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(50);

/// What the actor keeps between checks.
#[derive(Default)]
pub(super) struct AbandonedState {
    running: Option<RunningPass>,
    /// When the last check ended, and how long it took.
    ended: Option<(Instant, Duration)>,
}

/// The replicas to delete. None, unless a DataServer reports a block of an abandoned write.
async fn check(sources: PassSources, planned_ms: i64, cancel: Cancel) -> Result<Vec<Replica>, PassError> {
    // A garbage record is committed, and its numbers are never used again. So it holds even if this node is behind.
    let reports = passes::reports(sources.reports).await?;
    if !reports.complete {
        return Err(PassError::MissingReports);
    }
    let replica_map = ReplicaMap::from(&reports);
    let checked = tokio::task::spawn_blocking(move || {
        let epoch_from = BlockId(sources.state.read(|view| view.counters())?.epoch_from);
        let mut due = DueGarbage::new(&replica_map, planned_ms, epoch_from, MAX_REMOVALS);
        let (mut reader, mut next) = (SliceReader::new(&sources.state, &cancel), Some(FIRST_BLOCK));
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
    /// Begins a check if there is garbage, and the last check is long enough ago.
    pub(super) fn delete_abandoned(&mut self, ctx: &mut Context<Self>) {
        let AbandonedState { running, ended } = &self.abandoned;
        let records = self.state.read(|view| view.garbage_len()).unwrap_or(0);
        let pause = PAUSE_PER_RECORD * u32::try_from(records).unwrap_or(u32::MAX);
        if running.is_some() || records == 0 || !has_rested(*ended, pause, TIME_SHARE) {
            return;
        }
        let (term, planned_ms, began) = (self.leadership.term, self.gc.planned_ms, Instant::now());
        let (running, cancel) = RunningPass::new(term);
        self.abandoned.running = Some(running);
        let found = check(self.pass_sources(), planned_ms, cancel).into_actor(self);
        ctx.spawn(found.map(move |found, actor, ctx| {
            actor.abandoned = AbandonedState {
                running: None,
                ended: Some((Instant::now(), began.elapsed())),
            };
            match found {
                // `data_servers` drops the orders of another term.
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
