//! Proposes upkeep commands to the Raft log. Actors use this module for decisions that only the leader makes.
//!
//! Invariants: if this node has lost the leadership, the command is not forwarded, because the new leader makes its own
//! decisions. Every proposal finishes within [`PROPOSAL_TIMEOUT`].

use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_state::domain::command::{Applied, Caller, Op};

use super::raft_node::messages::{Propose, ProposeError};

/// How long an upkeep command may take.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes the upkeep commands of this node while it leads.
#[derive(Clone)]
pub struct Proposer(Recipient<Propose>);

impl Proposer {
    /// Creates a proposer that sends its proposals to the actor `raft_node`.
    pub fn new(raft_node: Recipient<Propose>) -> Self {
        Proposer(raft_node)
    }

    /// Proposes `op` and returns its result. The first poll of the future puts the proposal into the Raft node's mailbox,
    /// so the proposals of one actor keep their order.
    ///
    /// # Errors
    /// Returns any error with which [`Propose`] is answered, or `Unavailable` if the Raft node has stopped.
    pub fn propose<O: Into<Op>>(
        &self,
        op: O,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + use<O> {
        // Clone the recipient for each proposal, because after a full mailbox actix wakes each sender handle only once.
        let raft_node = self.0.clone();
        let op = op.into();
        async move {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let proposal = raft_node.send(Propose {
                op,
                request_id: None,
                caller: Caller::default(),
                deadline,
                // Mark the proposal as already forwarded, so that the Raft node does not forward it. A decision of a
                // former leader then never enters the log through the next leader.
                forwarded: true,
            });
            match tokio::time::timeout_at(deadline.into(), proposal).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => Err(ProposeError::Unavailable("the raft node has stopped".to_owned())),
                Err(_) => Err(ProposeError::Unknown("no answer in time".to_owned())),
            }
        }
    }
}
