//! The interface between the Raft node actor and openraft.
//!
//! The interface is small, so that tests can replace openraft and check the actor's own logic (batching, forwarding,
//! answers) without a cluster.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use minfs_raft::read_index::Confirmations;
pub use minfs_raft::read_index::ReadIndexError;
use minfs_raft::server::Raft;
use minfs_raft::types::{Batch, BatchOutcome, Leaving, NodeId, TypeConfig};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{RaftMetrics, ServerState};

use super::messages::{Leader, LeadershipChanged, MemberStatus, RaftStatus, Role};

/// What the Raft node actor needs from Raft.
pub trait Consensus {
    /// As leader, puts a batch into the log. Answers when this node has applied it.
    fn write(&self, batch: Batch) -> LocalBoxFuture<'static, Result<BatchOutcome, WriteError>>;

    /// Confirms that this node leads, and returns the read index: a linearizable read may start on a node that has
    /// applied the log up to it. With `lease`, a recent confirmation by a majority is enough.
    fn read_index(
        &self,
        lease: bool,
        timeout: Duration,
    ) -> LocalBoxFuture<'static, Result<u64, ReadIndexError>>;

    /// Transfers leadership to the voter with the longest log, excluding those in `unfit`, and waits for the result.
    /// Returns `true` if another node leads afterwards, or if there is no candidate.
    fn hand_over(&self, timeout: Duration, unfit: BTreeSet<NodeId>) -> LocalBoxFuture<'static, bool>;

    /// The status of Raft on this node.
    fn status(&self) -> RaftStatus;
}

/// The reason why writing a batch of commands to the Raft log produced no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// This node does not lead. The batch did not enter the log.
    NotLeader,
    /// The batch entered this node's log, and may be committed or not.
    Unknown(String),
}

/// Classifies an openraft error by whether the batch may have entered the log.
pub(super) fn write_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> WriteError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => WriteError::NotLeader,
        error => WriteError::Unknown(error.to_string()),
    }
}

/// The implementation of `Consensus` that uses openraft.
pub struct Openraft {
    raft: Raft,
    confirmations: Confirmations,
}

impl Openraft {
    /// Wraps a running openraft instance. `confirmations` confirms its leadership for reads.
    pub fn new(raft: Raft, confirmations: Confirmations) -> Rc<Self> {
        Rc::new(Openraft { raft, confirmations })
    }
}

impl Consensus for Openraft {
    fn write(&self, batch: Batch) -> LocalBoxFuture<'static, Result<BatchOutcome, WriteError>> {
        let raft = self.raft.clone();
        async move {
            #[cfg(feature = "planted-bugs")]
            if let Some(answer) = super::planted::write(&raft, &batch).await {
                return answer;
            }
            match raft.client_write(batch).await {
                Ok(response) => Ok(response.data),
                Err(error) => Err(write_error(error)),
            }
        }
        .boxed_local()
    }

    fn read_index(
        &self,
        lease: bool,
        timeout: Duration,
    ) -> LocalBoxFuture<'static, Result<u64, ReadIndexError>> {
        let raft = self.raft.clone();
        let confirmations = self.confirmations.clone();
        async move {
            #[cfg(feature = "planted-bugs")]
            if let Some(index) = super::planted::read_index(&raft) {
                return Ok(index);
            }
            confirmations.read_index(&raft, lease, timeout).await
        }
        .boxed_local()
    }

    fn hand_over(&self, timeout: Duration, unfit: BTreeSet<NodeId>) -> LocalBoxFuture<'static, bool> {
        hand_over(self.raft.clone(), timeout, unfit).boxed_local()
    }

    fn status(&self) -> RaftStatus {
        status(&self.raft.metrics().borrow_watched())
    }
}

/// Transfers leadership to another voter, trying the candidates one by one. See [`Consensus::hand_over`].
pub(super) async fn hand_over(raft: Raft, timeout: Duration, unfit: BTreeSet<NodeId>) -> bool {
    let deadline = tokio::time::Instant::now() + timeout;
    let me = *raft.node_id();
    // Compute this before the `for` loop. In the loop's header, the temporary would hold the lock on the metrics until
    // the loop ends.
    let mut successors = successors(&raft.metrics().borrow_watched());
    successors.retain(|successor| !unfit.contains(successor));
    if successors.is_empty() {
        log::info!("there is no other voter to hand leadership to");
        return true;
    }
    for successor in successors {
        log::info!("handing leadership over to node {successor}");
        if raft.trigger().transfer_leader(successor).await.is_err() {
            return true;
        }
        // A node that lags or is down does not become the leader: then the next one is asked.
        let wait = deadline
            .saturating_duration_since(tokio::time::Instant::now())
            .min(timeout / 2);
        let another_leads =
            |metrics: &RaftMetrics<TypeConfig>| metrics.current_leader.is_some_and(|leader| leader != me);
        if raft
            .wait(Some(wait))
            .metrics(another_leads, "leadership handed over")
            .await
            .is_ok()
        {
            return true;
        }
    }
    !raft.is_leader()
}

/// Returns the voters other than this leader, sorted so that the voter with the longest log comes first.
fn successors(metrics: &RaftMetrics<TypeConfig>) -> Vec<NodeId> {
    let Some(replication) = &metrics.replication else {
        return Vec::new();
    };
    let mut voters: Vec<_> = metrics
        .membership_config
        .voter_ids()
        .filter(|voter| *voter != metrics.id)
        .map(|voter| {
            (
                replication
                    .get(&voter)
                    .copied()
                    .flatten()
                    .map(|matched| matched.index),
                voter,
            )
        })
        .collect();
    voters.sort_unstable_by(|a, b| b.cmp(a));
    voters.into_iter().map(|(_, voter)| voter).collect()
}

/// Derives the current leader and this node's role from openraft's metrics. No leader is reported unless `fresh` is
/// true, or this node is the only voter. `fresh` means that a follower has recently heard from its leader, or that a
/// leader has recently heard from a majority.
pub fn leadership(metrics: &RaftMetrics<TypeConfig>, fresh: bool) -> LeadershipChanged {
    let term = metrics.current_term;
    let alone = metrics.membership_config.voter_ids().eq([metrics.id]);
    if !fresh && !alone {
        let role = match role(metrics.state) {
            Role::Leader => Role::Follower,
            other => other,
        };
        return LeadershipChanged {
            term,
            role,
            leader: None,
        };
    }
    let node = |id: NodeId| metrics.membership_config.membership().get_node(&id).cloned();
    let leader = metrics
        .current_leader
        .and_then(|id| node(id).map(|node| Leader { id, node }));
    LeadershipChanged {
        term,
        role: role(metrics.state),
        leader,
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner | ServerState::Shutdown => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
    }
}

fn status(metrics: &RaftMetrics<TypeConfig>) -> RaftStatus {
    let leader = metrics
        .current_leader
        .and_then(|id| metrics.membership_config.membership().get_node(&id));
    let matched = |id: &NodeId| {
        metrics
            .replication
            .as_ref()
            .and_then(|all| all.get(id)?.map(|matched| matched.index))
    };
    let voters: BTreeSet<_> = metrics.membership_config.voter_ids().collect();
    let members = metrics
        .membership_config
        .nodes()
        .map(|(id, node)| MemberStatus {
            name: node.name.clone(),
            incarnation: *id,
            raft_addr: node.raft_addr.clone(),
            grpc_addr: node.grpc_addr.clone(),
            voter: voters.contains(id),
            leaving: node.leaving != Leaving::No,
            matched: if *id == metrics.id {
                metrics.last_log_index
            } else {
                matched(id)
            },
        })
        .collect();
    RaftStatus {
        incarnation: metrics.id,
        role: role(metrics.state),
        term: metrics.current_term,
        leader: leader.map(|node| node.name.clone()),
        last_log: metrics.last_log_index,
        committed: metrics.local_committed.map(|id| id.index),
        applied: metrics.last_applied.map(|id| id.index),
        snapshot: metrics.snapshot.map(|id| id.index),
        purged: metrics.purged.map(|id| id.index),
        members,
    }
}
