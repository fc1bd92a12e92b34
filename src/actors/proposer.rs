//! Puts upkeep commands into the log. Actors use it for decisions that only the leader makes.
//!
//! Invariants: such a command is never forwarded to another leader, which decides for itself. Every proposal ends within
//! [`PROPOSAL_TIMEOUT`].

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
    /// Sends the proposals to this Raft node actor.
    pub fn new(raft_node: Recipient<Propose>) -> Self {
        Proposer(raft_node)
    }

    /// Proposes `op` and returns its result. The first poll of the future puts the proposal into the Raft node's mailbox,
    /// so the proposals of one actor keep their order.
    ///
    /// # Errors
    /// Those of [`Propose`]; `Unavailable` when the Raft node is gone.
    pub fn propose<O: Into<Op>>(
        &self,
        op: O,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + use<O> {
        // One clone per proposal: actix wakes a sender only once after a full mailbox.
        let raft_node = self.0.clone();
        let op = op.into();
        async move {
            let deadline = Instant::now() + PROPOSAL_TIMEOUT;
            let proposal = raft_node.send(Propose {
                op,
                request_id: None,
                caller: Caller::default(),
                deadline,
                // A proposal that counts as forwarded is not forwarded again. So a decision of a former leader
                // never enters the log through the next one.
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
