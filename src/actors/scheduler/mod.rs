//! The scheduler runs the leader's periodic background work, called *upkeep*. It is driven by timers. The gateway also
//! sends it session renewals and the requests of operators.
//!
//! | file | work |
//! |---|---|
//! | this file | starts the timers, and tells `data_servers` to check the health of the DataServers |
//! | `fsck` | repairs, rebalances and erasure-codes blocks |
//! | `gc` | deletes blocks that no file uses |
//! | `abandoned` | deletes the blocks of abandoned writes without waiting for `gc` |
//! | `reclaim`, `heavy_past`, `free_space` | expire the history, and free its records |
//! | `thinning` | drops versions of very busy files, and applies the retentions of directories |
//! | `shedding` | frees the largest history when the DataServers are short of space |
//! | `quotas` | reviews the open writes in directories with a quota |
//! | `sessions` | ends the sessions of mounts that have gone silent |
//! | `leases` | revokes the leases that mounts do not give back |
//!
//! `fsck` and `gc` work in *passes*, which `passes` explains. Begin reading there. A pass compares the replicated state
//! with the block reports on a background thread, and makes a plan by the rules in `domain`. The plan is sent to
//! `data_servers` as orders, and to the Raft log as commands (`proposals`). Clients never wait for a pass.
//!
//! Invariants:
//!
//! - The actor acts only while this node leads. A plan that was made in one term is not carried out in another.
//! - Passes of the same kind never overlap. A pass begins only after the orders and commands of the previous pass were
//!   submitted, so it sees their effect on the state.
//! - Nothing is copied or deleted until the reports are complete, and this node has applied everything that was
//!   committed when the reports were collected.

mod abandoned;
mod free_space;
mod fsck;
mod gc;
mod heavy_past;
mod leases;
pub mod messages;
mod passes;
mod proposals;
mod quotas;
mod reclaim;
mod sessions;
mod shedding;
#[cfg(test)]
mod tests;
mod thinning;

use std::time::{Duration, Instant};

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::prelude::SendError;
use actix::{Actor, AsyncContext, Context, Handler, Message, MessageResult, Recipient};
use minfs_raft::clock::Clock;
use minfs_state::domain::tables::ReadTables;
use minfs_state::space::SpaceWatch;
use minfs_state::storage::StateReader;

use self::abandoned::AbandonedState;
use self::fsck::FsckState;
use self::gc::GcState;
use self::messages::{
    EarlyPassCheckDue, FsckDue, GcDue, GetUpkeepStatus, HealthCheckDue, ReclaimDue, UpkeepStatus,
};
use self::passes::PassSources;
use self::quotas::ReviewState;
use self::reclaim::ReclaimState;
use self::sessions::SessionsState;
use super::data_servers::messages::{CheckHealth, GetDataServerReports, RemoveGarbage, RepairReplicas};
use super::notify_every;
use super::proposer::Proposer;
use super::raft_node::messages::{GetReadIndex, LeadershipChanged, Propose};

/// The shortest and the longest time between two health checks.
const HEALTH_CHECK: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// How long the DataServer registry may take to accept the scheduler's copy and delete orders.
const ORDER_TIMEOUT: Duration = Duration::from_secs(5);

/// The intervals and thresholds of the scheduler's work.
#[derive(Clone, Debug)]
pub struct SchedulerSettings {
    /// `cluster.heartbeat_timeout`. Health is checked five times within it.
    pub heartbeat_timeout: Duration,
    /// `cluster.permanent_down_threshold`: how long a DataServer may be silent before it counts as down.
    pub permanent_down_threshold: Duration,
    /// How often to check for upkeep that must not wait for the next pass: expired records, and lost replicas.
    pub poll_interval: Duration,
    /// `scheduler.fsck_interval`: how often to compare all replicas with the records.
    pub fsck_interval: Duration,
    /// `scheduler.gc_interval`: how often to collect garbage.
    pub gc_interval: Duration,
    /// `scheduler.write_lease`: how long a write may stay open without progress.
    pub write_lease: Duration,
    /// How long a client's ticket still lets it store a block after the write has ended. It is zero if the cluster uses
    /// no tickets.
    pub late_writes: Duration,
    /// `scheduler.orphan_grace`: how long a block may be reported without a record.
    pub orphan_grace: Duration,
    /// `scheduler.mass_delete_share`: if a larger share of a DataServer's blocks has no record, their deletion waits
    /// for an operator. See [`minfs_state::domain::upkeep::gc`].
    pub mass_delete_share: f64,
    /// Whether replicas move to less full DataServers, and to better failure domains.
    pub balances: bool,
    /// `scheduler.erasure_delay`: how old a block must be before it is erasure-coded.
    pub erasure_delay: Duration,
    /// `cluster.default_replication`. Files with this replication factor are eligible for erasure coding.
    pub replication: u32,
    /// `history.keep`: how long deleted and replaced entries stay in the history.
    pub keep_past: Duration,
    /// `history.min_free`: if less than this share of the DataServers' space is free, the history gives way.
    pub min_free: f64,
    /// Replaces `min_free` until the history that a restore has brought has expired.
    pub min_free_after_restore: f64,
}

/// The recipients of the scheduler's messages.
#[derive(Clone)]
pub struct SchedulerNeighbours {
    /// The Raft node: puts commands into the log.
    pub propose: Recipient<Propose>,
    /// The Raft node, which confirms the leadership and returns the read index.
    pub read_index: Recipient<GetReadIndex>,
    /// The DataServer registry, which checks the health of the DataServers on request.
    pub check_health: Recipient<CheckHealth>,
    /// The DataServer registry, which provides the block reports.
    pub reports: Recipient<GetDataServerReports>,
    /// The DataServer registry, which queues the copy and delete orders that FSCK plans.
    pub repair: Recipient<RepairReplicas>,
    /// The DataServer registry, which queues the delete orders that garbage collection plans.
    pub remove: Recipient<RemoveGarbage>,
}

/// The actor that runs the leader's periodic work: repair, garbage collection and expiry.
pub struct SchedulerActor {
    settings: SchedulerSettings,
    state: StateReader,
    clock: Clock,
    space: SpaceWatch,
    proposer: Proposer,
    neighbours: SchedulerNeighbours,
    leadership: LeadershipChanged,
    reclaiming: ReclaimState,
    thinning: thinning::ThinningState,
    shedding: shedding::SheddingState,
    review: ReviewState,
    sessions: SessionsState,
    leases: leases::LeasesState,
    fsck: FsckState,
    gc: GcState,
    abandoned: AbandonedState,
    /// Whether the scheduler is currently fetching the block reports to see if an FSCK pass must begin early.
    checking_reports: bool,
}

impl SchedulerActor {
    /// Creates the scheduler. Its timers start when the actor is started.
    pub fn new(
        settings: SchedulerSettings,
        state: StateReader,
        clock: Clock,
        space: SpaceWatch,
        neighbours: SchedulerNeighbours,
    ) -> Self {
        SchedulerActor {
            settings,
            state,
            clock,
            space,
            proposer: Proposer::new(neighbours.propose.clone()),
            neighbours,
            leadership: LeadershipChanged::UNKNOWN,
            reclaiming: ReclaimState::default(),
            thinning: Default::default(),
            shedding: Default::default(),
            review: ReviewState::default(),
            sessions: SessionsState::default(),
            leases: Default::default(),
            fsck: FsckState::default(),
            gc: GcState::default(),
            abandoned: AbandonedState::default(),
            checking_reports: false,
        }
    }

    fn pass_sources(&self) -> PassSources {
        PassSources {
            reports: self.neighbours.reports.clone(),
            read_index: self.neighbours.read_index.clone(),
            state: self.state.clone(),
            clock: self.clock.clone(),
        }
    }

    /// Begins an FSCK pass early if the block reports have changed in a way that may require repairs. In a cluster that
    /// was restored or recovered, new reports also trigger a garbage collection pass.
    fn begin_fsck_if_reports_changed(&mut self, ctx: &mut Context<Self>) {
        if self.checking_reports || self.fsck.is_running() {
            return;
        }
        if let Ok(counters) = self.state.read(|view| view.counters()) {
            self.fsck.notice_erasure(counters.erasure);
        }
        self.checking_reports = true;
        let reports = passes::reports(self.neighbours.reports.clone());
        ctx.spawn(reports.into_actor(self).map(|reports, actor, ctx| {
            actor.checking_reports = false;
            match reports {
                Ok(reports) => {
                    actor.fsck.notice_replicas(&reports);
                    if actor.shedding.is_filling(&reports, actor.settings.min_free) {
                        actor.gc.begin_soon();
                    }
                    let has_epochs = passes::has_epochs(&actor.state);
                    let pause = actor.settings.poll_interval;
                    if (reports.complete || has_epochs) && actor.fsck.is_due_for(&reports, pause) {
                        actor.begin_fsck(ctx);
                    }
                    if has_epochs {
                        actor.begin_gc_for_new_reports(&reports, ctx);
                    }
                }
                Err(error) => error.log("the check for changed reports"),
            }
        }));
    }
}

/// Sends copy or delete orders to the DataServer registry. If they are lost, the next FSCK or garbage collection pass
/// plans them again.
async fn send_orders<M>(data_servers: Recipient<M>, orders: M)
where
    M: Message<Result = ()> + Send + 'static,
{
    match tokio::time::timeout(ORDER_TIMEOUT, data_servers.send(orders)).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) => log::warn!("data_servers has stopped: orders for DataServers are lost"),
        Err(_) => log::warn!("data_servers is busy: orders for DataServers wait for the next pass"),
    }
}

impl Actor for SchedulerActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let health_check = (self.settings.heartbeat_timeout / 5).clamp(HEALTH_CHECK.0, HEALTH_CHECK.1);
        notify_every(ctx, health_check, HealthCheckDue);
        notify_every(ctx, self.settings.poll_interval, ReclaimDue);
        notify_every(ctx, self.settings.poll_interval, EarlyPassCheckDue);
        notify_every(ctx, self.settings.fsck_interval, FsckDue);
        notify_every(ctx, leases::INTERVAL, messages::LeaseCheckDue);
        notify_every(ctx, self.settings.gc_interval, GcDue);
    }
}

impl Handler<LeadershipChanged> for SchedulerActor {
    type Result = ();

    /// Resets the state of the upkeep. A new leader immediately resumes freeing expired history where the previous
    /// leader stopped.
    fn handle(&mut self, change: LeadershipChanged, ctx: &mut Context<Self>) {
        let led = self.leadership.is_leader();
        let term = self.leadership.term;
        if !self.leadership.accept(change) {
            return;
        }
        if self.leadership.term != term || self.leadership.is_leader() != led {
            self.fsck.reset();
            self.gc.reset();
            self.reclaiming.reset();
            self.thinning.reset();
            self.sessions.reset();
            self.leases = Default::default();
        }
        if !led {
            self.begin_reclaiming(ctx);
        }
    }
}

impl Handler<HealthCheckDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: HealthCheckDue, _: &mut Context<Self>) {
        if !self.leadership.is_leader() {
            return;
        }
        match self
            .neighbours
            .check_health
            .try_send(CheckHealth { at: Instant::now() })
        {
            Ok(()) => {}
            Err(SendError::Full(_)) => log::debug!("data_servers is busy: a health check is left out"),
            Err(SendError::Closed(_)) => log::warn!("data_servers has stopped: no health checks"),
        }
    }
}

impl Handler<EarlyPassCheckDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: EarlyPassCheckDue, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() {
            return;
        }
        if self.gc.must_begin_early(self.settings.poll_interval) {
            self.begin_gc(ctx);
        }
        self.delete_abandoned(ctx);
        self.begin_fsck_if_reports_changed(ctx);
    }
}

impl Handler<GetUpkeepStatus> for SchedulerActor {
    type Result = MessageResult<GetUpkeepStatus>;

    fn handle(&mut self, _: GetUpkeepStatus, _: &mut Context<Self>) -> Self::Result {
        MessageResult(UpkeepStatus {
            fsck: self.fsck.summary,
            servers: self.fsck.servers.clone(),
            erasure: self.fsck.erasure,
            relocations: self.fsck.relocations.len(),
            gc: self.gc.summary.clone(),
            silences: self.leases.silences(),
            reclaiming: self.leadership.is_leader() && self.reclaiming.is_running(),
        })
    }
}
