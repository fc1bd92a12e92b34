//! Keeps the quota reservations of open writes correct. A *review* charges the writes of old clients to their quota
//! once their blocks are reported, and releases the reservations of writes in deleted directories.
//!
//! Each poll reviews a limited number of open writes, and only if some directory has a quota. At most one review runs
//! at a time.

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use minfs_proto::ids::BlockId;
use minfs_state::domain::command::UpkeepOp;
use minfs_state::domain::content::allocations::needs_review;
use minfs_state::domain::state::{BlockRun, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;

use super::SchedulerActor;
use super::passes::{PassError, PassSources, reports};
use crate::proposer::Proposer;

/// How many open writes one review examines.
const WRITES_PER_REVIEW: usize = 512;

/// The scheduler's state between its reviews of the quota reservations of open writes.
#[derive(Default)]
pub(super) struct ReviewState {
    is_running: bool,
    /// The first block of the write with which the next review begins.
    next: u64,
}

impl SchedulerActor {
    /// Begins to review the quota reservations of open writes, if this node leads and there are both quotas and open
    /// writes.
    pub(super) fn begin_review(&mut self, ctx: &mut Context<Self>) {
        let is_due = self.state.read(|view| {
            let counters = view.counters()?;
            Ok(counters.quotas && !view.open_writes_from(BlockId(0), 1)?.is_empty())
        });
        if !self.leadership.is_leader() || self.review.is_running || !is_due.is_ok_and(|is_due| is_due) {
            return;
        }
        self.review.is_running = true;
        let reviewed = review(
            self.pass_sources(),
            self.proposer.clone(),
            BlockId(self.review.next),
        );
        ctx.spawn(reviewed.into_actor(self).map(|next, actor, _| {
            actor.review.is_running = false;
            match next {
                Ok(next) => actor.review.next = next,
                Err(error) => error.log("the review of open writes"),
            }
        }));
    }
}

/// Reviews the quota reservations of open writes, starting at the block number `from`. Returns the block number at
/// which the next review begins.
async fn review(sources: PassSources, proposer: Proposer, from: BlockId) -> Result<u64, PassError> {
    let replica_map = ReplicaMap::from(&reports(sources.reports).await?);
    let state = sources.state;
    // Use a blocking thread, because walking up from a deeply nested write to its quotas can take long.
    let found = tokio::task::spawn_blocking(move || {
        state.read(|view| {
            let writes = view.open_writes_from(from, WRITES_PER_REVIEW)?;
            let last = writes.get(WRITES_PER_REVIEW - 1);
            let mut runs = Vec::new();
            for used in &writes {
                if let WriteState::Open(write) = &used.write
                    && needs_review(view, write, is_reported(&replica_map, &used.run))?
                {
                    runs.push(used.run.first);
                }
            }
            Ok((runs, last.map_or(0, |last| last.run.first.0 + 1)))
        })
    });
    let (runs, next) = found.await??;
    if !runs.is_empty()
        && let Err(error) = proposer.propose(UpkeepOp::ReviewWrites { runs }).await
    {
        log::debug!("open writes are not reviewed: {error}");
    }
    Ok(next)
}

fn is_reported(replica_map: &ReplicaMap, run: &BlockRun) -> bool {
    let blocks = run.first.0..run.first.0 + run.count;
    let mut servers = replica_map.servers().iter();
    servers.any(|server| server.blocks.range(blocks.clone()).next().is_some())
}
