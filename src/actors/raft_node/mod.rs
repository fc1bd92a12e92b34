//! The Raft node actor writes commands to the Raft log, and grants the permits that make reads linearizable. On a
//! follower, it forwards both kinds of request to the leader.
//!
//! The gateway, the other actors and other MetaServers send it `Propose` and `AwaitRead` or `GetReadIndex`. Begin
//! reading at these handlers, and then at `send_waiting`.
//!
//! - `proposals` and `queue` hold the waiting commands. A leader writes them in batches, with one log entry per batch
//!   (`leading`). A follower sends its batches to the leader (`following`).
//! - `reads` holds the waiting reads. They all share one confirmation of leadership.
//! - `format` holds requests back until the state has a format that this release can write.
//! - [`space`] decides what the leader does when disk space is short.
//! - [`consensus`] is the interface to openraft, and [`peers`] is the interface to other nodes.
//! - [`membership`] forms the cluster, and adds and removes members.
//! - [`copies`] keeps nodes with a copied data directory out of the cluster.
//!
//! [`watch_raft`] tells the actor who the leader is. The actor uses this only to route requests, so outdated
//! information is harmless: openraft rejects a proposal on the wrong node, and the proposal is sent again.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use futures::future::LocalBoxFuture;
use minfs_raft::clock::Clock;
use minfs_state::space::{Level, SpaceStatus};
use minfs_state::storage::costs::ApplyCosts;
use tokio::sync::watch;

use crate::data_servers::allocation::AllocationPlanner;
use crate::raft_node::settings::ReadMode;
use crate::store::{AppliedIndex, ClusterFormat};

pub mod consensus;
pub mod copies;
mod following;
mod format;
mod leadership;
mod leading;
pub mod membership;
pub mod messages;
pub mod peer_service;
pub mod peers;
#[cfg(feature = "planted-bugs")]
mod planted;
mod proposals;
mod queue;
mod reads;
pub mod settings;
pub mod snapshots;
pub mod space;
#[cfg(test)]
mod tests;

use consensus::Consensus;
pub use leadership::{AloneWatch, MembersWatch, watch_raft};
use messages::*;
use peers::Peers;
use proposals::{Proposal, Route};
use queue::Queue;
use reads::{ReadQueue, WaitingRead};
use space::ClusterSpace;

/// The delay before a request that reached no leader is retried. A change of leadership ends the delay early.
const RETRY_DELAY: Duration = Duration::from_millis(25);

/// How long one attempt to confirm leadership may take. A read that has time left tries again.
const READ_ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of the Raft node.
#[derive(Clone, Debug)]
pub struct RaftNodeSettings {
    /// This node's name.
    pub name: String,
    /// How reads are confirmed.
    pub reads: ReadMode,
    /// The maximum number of queued proposals. Reads have a separate limit of the same size.
    pub max_waiting: usize,
    /// The maximum file size, in bytes. The leader puts it into commands, because the size of a composed file is known
    /// only when the command is applied.
    pub max_file_size: u64,
}

/// The actor that batches proposals and reads, and routes them to openraft or to the leader.
pub struct RaftNodeActor {
    settings: RaftNodeSettings,
    consensus: Rc<dyn Consensus>,
    peers: Rc<dyn Peers>,
    planner: AllocationPlanner,
    applied: AppliedIndex,
    format: ClusterFormat,
    /// See [`OutdatedPeers`].
    outdated_peers: Vec<String>,
    subscribers: Vec<Recipient<LeadershipChanged>>,
    /// Publishes the current leader. A change also cancels the requests in flight to the old leader.
    leadership: watch::Sender<LeadershipChanged>,
    queue: Queue,
    costs: ApplyCosts,
    clock: Clock,
    /// How many batches of proposals have been sent to openraft or to the leader, and are not answered yet.
    in_flight: usize,
    /// When this node got its present role in the present term.
    in_role_since: Instant,
    reads: ReadQueue,
    space: ClusterSpace,
    /// True while sending is paused after a failed attempt, until [`RETRY_DELAY`] has passed or the leadership changes.
    retry_delayed: bool,
    /// Whether a call of [`RaftNodeActor::send_waiting`] is already scheduled.
    send_scheduled: bool,
}

impl RaftNodeActor {
    /// Creates the actor, which does not know a leader yet. `space` is the node's current disk space.
    pub fn new(
        settings: RaftNodeSettings,
        consensus: Rc<dyn Consensus>,
        peers: Rc<dyn Peers>,
        planner: AllocationPlanner,
        applied: AppliedIndex,
        format: ClusterFormat,
        space: SpaceStatus,
    ) -> Self {
        RaftNodeActor {
            settings,
            consensus,
            peers,
            planner,
            applied,
            format,
            outdated_peers: Vec::new(),
            subscribers: Vec::new(),
            leadership: watch::Sender::new(LeadershipChanged::UNKNOWN),
            queue: Queue::default(),
            costs: ApplyCosts::default(),
            clock: Clock::default(),
            in_flight: 0,
            in_role_since: crate::now(),
            reads: ReadQueue::default(),
            space: ClusterSpace::new(space),
            retry_delayed: false,
            send_scheduled: false,
        }
    }

    /// Lets the actor throttle callers whose commands are slow to apply. The store reports these commands through
    /// `costs`.
    pub fn with_costs(self, costs: ApplyCosts) -> Self {
        RaftNodeActor { costs, ..self }
    }

    /// Makes the actor write the time of `clock` into commands, instead of this machine's time.
    pub fn with_clock(self, clock: Clock) -> Self {
        RaftNodeActor { clock, ..self }
    }

    /// Returns a watch channel with the current leader, as far as this node knows. Actors that must act on a change
    /// [`Subscribe`] to messages instead.
    pub fn watch_leadership(&self) -> watch::Receiver<LeadershipChanged> {
        self.leadership.subscribe()
    }

    fn leader(&self) -> Option<Leader> {
        self.leadership.borrow().leader.clone()
    }

    fn is_leader(&self) -> bool {
        self.leadership.borrow().is_leader()
    }

    fn route(&self) -> Route {
        match self.leader() {
            _ if self.is_leader() => Route::Local,
            Some(leader) => Route::Leader(leader),
            None => Route::NoLeader,
        }
    }

    /// Sends the waiting requests after all other tasks that are ready have run. So requests that arrive together share
    /// a log entry or, for reads, one confirmation of leadership. There is no timer: a single request is sent at once.
    fn schedule_send(&mut self, ctx: &mut Context<Self>) {
        if self.route() != Route::Local {
            for proposal in self.queue.take_forwarded() {
                proposal.answer(Err(ProposeError::NotLeader(self.leader())));
            }
            for read in self.reads.take_forwarded() {
                read.answer(Err(ReadError::NoLeader(self.leader())));
            }
        }
        if !self.retry_delayed && !self.send_scheduled {
            self.send_scheduled = true;
            ctx.spawn(tokio::task::yield_now().into_actor(self).map(|(), actor, ctx| {
                actor.send_scheduled = false;
                actor.send_waiting(ctx);
            }));
        }
    }

    fn send_waiting(&mut self, ctx: &mut Context<Self>) {
        if self.retry_delayed {
            return;
        }
        for (caller, cost) in self.costs.take() {
            if let Some(pause) = self.queue.charge(caller, cost, crate::now()) {
                ctx.run_later(pause, Self::schedule_send);
            }
        }
        let obstacle = self.raise_obstacle();
        if let Some(why) = &obstacle {
            self.refuse_proposals(why);
        }
        match self.route() {
            Route::Local if obstacle.is_some() => self.confirm_reads(ctx),
            // Reads wait, too, because an old format lacks some of what they ask for, such as the versions of objects.
            Route::Local if self.needs_raise() => {}
            Route::Local => {
                if self.check_space(ctx) {
                    self.write(ctx);
                }
                self.confirm_reads(ctx);
            }
            Route::Leader(leader) => {
                self.forward(&leader, ctx);
                self.forward_reads(&leader, ctx);
            }
            Route::NoLeader => {}
        }
    }

    /// Delays the next attempt after a request that reached no leader.
    fn delay_retry(&mut self, ctx: &mut Context<Self>) {
        if !self.retry_delayed {
            self.retry_delayed = true;
            ctx.run_later(RETRY_DELAY, |actor, ctx| {
                actor.retry_delayed = false;
                actor.schedule_send(ctx);
            });
        }
    }

    /// Answers a batch of reads with the confirmed read index. If the confirmation failed, puts the reads back into the
    /// queue.
    fn finish_read_round(
        &mut self,
        round: Vec<WaitingRead>,
        index: Result<u64, String>,
        ctx: &mut Context<Self>,
    ) {
        match index {
            Ok(index) => {
                round.into_iter().for_each(|read| read.answer(Ok(index)));
                self.reads.end_round(Vec::new());
            }
            Err(why) => {
                log::debug!(
                    "{} reads were not confirmed and are tried again: {why}",
                    round.len()
                );
                self.reads.end_round(round);
                self.delay_retry(ctx);
            }
        }
        self.schedule_send(ctx);
    }

    /// Queues a read, and returns a future for its read index. `forwarded` is true if a peer is asking, in which case
    /// only a leader answers.
    fn get_read_index(
        &mut self,
        deadline: Instant,
        forwarded: bool,
        ctx: &mut Context<Self>,
    ) -> LocalBoxFuture<'static, Result<u64, ReadError>> {
        if self.reads.len() >= self.settings.max_waiting {
            return Box::pin(std::future::ready(Err(ReadError::Overloaded)));
        }
        let (read, answer) = WaitingRead::new(deadline, forwarded);
        self.reads.push(read);
        self.schedule_send(ctx);
        let leadership = self.leadership.subscribe();
        Box::pin(async move {
            match tokio::time::timeout_at(deadline.into(), answer).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) | Err(_) => Err(ReadError::NoLeader(leadership.borrow().leader.clone())),
            }
        })
    }

    fn tell_subscribers(&self) {
        for subscriber in &self.subscribers {
            // Use `do_send`, which ignores the mailbox's capacity, because this message is rare and must not be lost.
            subscriber.do_send(self.leadership.borrow().clone());
        }
    }
}

impl Actor for RaftNodeActor {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(self.settings.max_waiting);
        self.watch_format(ctx);
    }
}

impl Handler<Propose> for RaftNodeActor {
    type Result = ResponseFuture<Result<minfs_state::domain::command::Applied, ProposeError>>;

    fn handle(&mut self, message: Propose, ctx: &mut Self::Context) -> Self::Result {
        if self.queue.len() >= self.settings.max_waiting {
            return Box::pin(std::future::ready(Err(ProposeError::Overloaded)));
        }
        let (proposal, waiter) = Proposal::new(message);
        self.queue.push(proposal);
        self.schedule_send(ctx);
        Box::pin(waiter.wait())
    }
}

impl Handler<AwaitRead> for RaftNodeActor {
    type Result = ResponseFuture<Result<(), ReadError>>;

    fn handle(
        &mut self,
        AwaitRead {
            deadline,
            is_linearizable,
        }: AwaitRead,
        ctx: &mut Self::Context,
    ) -> Self::Result {
        if self.settings.reads == ReadMode::Local && !is_linearizable {
            return Box::pin(std::future::ready(Ok(())));
        }
        let index = self.get_read_index(deadline, false, ctx);
        let applied = self.applied.clone();
        // A follower with a full disk accepts no log entries, so it may never reach the read index. Fail early, so that
        // the client tries another node.
        let is_stuck = self.space.own().level == Level::Full && !self.leadership.borrow().is_leader();
        Box::pin(async move {
            let index = index.await?;
            let soon = is_stuck.then(|| crate::now() + WAIT_IF_FULL);
            wait_until_applied(applied, index, soon.map_or(deadline, |soon| soon.min(deadline))).await
        })
    }
}

/// How long a read waits for the log on a follower whose disk is full.
const WAIT_IF_FULL: Duration = Duration::from_millis(200);

/// Waits until this node has applied the log up to `index`.
async fn wait_until_applied(
    mut applied: AppliedIndex,
    index: u64,
    deadline: Instant,
) -> Result<(), ReadError> {
    let reached = applied.wait_for(|applied| *applied >= Some(index));
    match tokio::time::timeout_at(deadline.into(), reached).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(ReadError::Unavailable("the store has stopped".to_owned())),
        Err(_) => Err(ReadError::Unavailable(format!(
            "this node has not applied log entry {index} yet"
        ))),
    }
}

impl Handler<AwaitLeader> for RaftNodeActor {
    type Result = ResponseFuture<Result<(), ReadError>>;

    fn handle(&mut self, AwaitLeader { deadline }: AwaitLeader, ctx: &mut Self::Context) -> Self::Result {
        let confirmed = self.get_read_index(deadline, false, ctx);
        Box::pin(async move { confirmed.await.map(|_| ()) })
    }
}

impl Handler<GetReadIndex> for RaftNodeActor {
    type Result = ResponseFuture<Result<u64, ReadError>>;

    fn handle(&mut self, GetReadIndex { deadline }: GetReadIndex, ctx: &mut Self::Context) -> Self::Result {
        self.get_read_index(deadline, true, ctx)
    }
}

impl Handler<LeadershipChanged> for RaftNodeActor {
    type Result = ();

    fn handle(&mut self, now: LeadershipChanged, ctx: &mut Self::Context) {
        let before = self.leadership.borrow().clone();
        if before == now {
            return;
        }
        log_role_change(&before, &now);
        if before.is_leader() != now.is_leader() {
            self.space.set_leading(now.is_leader(), crate::now());
        }
        if (before.term, before.role) != (now.term, now.role) {
            self.in_role_since = crate::now();
        }
        self.leadership.send_replace(now);
        self.retry_delayed = false;
        self.tell_subscribers();
        self.schedule_send(ctx);
    }
}

fn log_role_change(before: &LeadershipChanged, now: &LeadershipChanged) {
    let LeadershipChanged { term, role, leader } = now;
    let leader = leader
        .as_ref()
        .map_or("unknown", |leader| leader.node.name.as_str());
    log::info!("term {term}: this node is {role:?}, the leader is {leader}");
    // Operators search the log for these lines.
    if now.is_leader() && !before.is_leader() {
        log::info!("✓ This node is LEADER");
        log::info!(">>> This node became LEADER <<<");
    } else if *role == Role::Follower && before.role != Role::Follower {
        log::info!(">>> This node became FOLLOWER <<<");
    }
}

impl Handler<Subscribe> for RaftNodeActor {
    type Result = ();

    fn handle(&mut self, Subscribe(subscriber): Subscribe, _: &mut Self::Context) {
        subscriber.do_send(self.leadership.borrow().clone());
        self.subscribers.push(subscriber);
    }
}

impl Handler<GetStatus> for RaftNodeActor {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _: &mut Self::Context) -> Self::Result {
        let LeadershipChanged { role, leader, .. } = self.leadership.borrow().clone();
        MessageResult(NodeStatus {
            name: self.settings.name.clone(),
            cluster_id: self.peers.cluster_id(),
            raft: RaftStatus {
                role,
                leader: leader.map(|leader| leader.node.name),
                ..self.consensus.status()
            },
            space: self.space.own().clone(),
            writes_refused: self.raise_obstacle().or_else(|| self.writes_refused()),
        })
    }
}

impl Handler<HandOver> for RaftNodeActor {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, HandOver { within }: HandOver, _: &mut Self::Context) -> Self::Result {
        if self.is_leader() {
            self.consensus.hand_over(within, BTreeSet::new())
        } else {
            Box::pin(std::future::ready(true))
        }
    }
}
