//! Computes the read index, which the leader may hand out only after a majority has confirmed that it still leads.
//!
//! openraft confirms the leadership with a round of heartbeats. A lease saves that round, but openraft assumes that all
//! nodes grant leases of the same length. [`Confirmations`] therefore records the length that each peer grants, and the
//! send time of the newest request that the peer accepted.
//!
//! Invariant: unless a lease is used, a read index is returned only after a majority has accepted a request of this
//! term that was sent after the read index was requested.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::{LinearizerOption, ReadLogId};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::time::Instant;

use super::server::Raft;
use super::types::{NodeId, TypeConfig};

/// Why there is no read index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadIndexError {
    /// This node does not lead.
    NotLeader,
    /// No majority confirmed in time that this node leads.
    NoQuorum(String),
}

/// The term and the send time of an append request or heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sent {
    term: u64,
    at: Instant,
}

impl Sent {
    /// Records the request's term and the current time. Call this before the request is sent.
    pub(super) fn now(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        Sent {
            term: request.vote.leader_id.term,
            at: Instant::now(),
        }
    }
}

#[derive(Default)]
struct Accepted {
    newest: BTreeMap<NodeId, Sent>,
    /// The shortest lease length that each peer has reported. A peer may report a longer one after a restart, but that
    /// does not apply to its earlier responses.
    leases: BTreeMap<NodeId, Duration>,
}

/// Records, for each peer, the newest request in whose response the peer accepted this node as its leader. Clones share
/// these records.
#[derive(Clone, Default)]
pub struct Confirmations(Arc<Mutex<Accepted>>);

impl Confirmations {
    fn accepted(&self) -> MutexGuard<'_, Accepted> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the result with which `peer` answered `request`. A log conflict also counts as a confirmation, because
    /// the peer has accepted this node as its leader.
    pub(super) fn record(&self, peer: NodeId, request: Sent, result: &AppendResult<TypeConfig>) {
        if matches!(result, Err(AppendError::HigherVote(_))) {
            return;
        }
        let mut accepted = self.accepted();
        let newest = accepted.newest.entry(peer).or_insert(request);
        *newest = request.max(*newest);
    }

    /// Records that `peer` grants leases of this length. A peer that reports no length is assumed to use this node's
    /// election timeout.
    pub(super) fn limit_lease(&self, peer: NodeId, length: Duration) {
        let mut accepted = self.accepted();
        let shortest = accepted.leases.entry(peer).or_insert(length);
        *shortest = length.min(*shortest);
    }

    /// Confirms that `raft` leads, and returns the read index. With `lease`, a recent confirmation is enough.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or if no majority confirms its leadership within `timeout`.
    pub async fn read_index(
        &self,
        raft: &Raft,
        lease: bool,
        timeout: Duration,
    ) -> Result<u64, ReadIndexError> {
        if lease && let Some(index) = self.within_lease(raft, Instant::now()).await {
            return Ok(index);
        }
        let confirm = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        match raft.get_read_linearizer(confirm).await {
            Ok(linearizer) => Ok(linearizer.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => {
                Err(ReadIndexError::NotLeader)
            }
            Err(error) => Err(ReadIndexError::NoQuorum(error.to_string())),
        }
    }

    async fn within_lease(&self, raft: &Raft, now: Instant) -> Option<u64> {
        let recent = LinearizerOption::new(None, false).with_wait_timeout(Duration::ZERO);
        let read = raft.get_read_linearizer(recent).await.ok()?.read_log_id();
        let lease = Duration::from_millis(raft.config().election_timeout_max);
        is_confirmed(raft, &self.accepted(), read, now, lease).then(|| read.index())
    }
}

/// Whether a majority of each set of voters has accepted a request in the term of `read` that was sent at most `lease`
/// before `now`.
fn is_confirmed(
    raft: &Raft,
    accepted: &Accepted,
    read: ReadLogId<TypeConfig>,
    now: Instant,
    lease: Duration,
) -> bool {
    let term = read.log_id().leader_id.term;
    let confirms = |voter: &&NodeId| {
        let lease = accepted
            .leases
            .get(voter)
            .map_or(lease, |granted| lease.min(*granted));
        let is_new = |sent: &Sent| sent.term == term && sent.at + lease > now;
        *voter == raft.node_id() || accepted.newest.get(voter).is_some_and(is_new)
    };
    let is_majority = |voters: &BTreeSet<NodeId>| voters.iter().filter(confirms).count() * 2 > voters.len();
    let members = raft.metrics().borrow_watched().membership_config.clone();
    members.membership().get_joint_config().iter().all(is_majority)
}
