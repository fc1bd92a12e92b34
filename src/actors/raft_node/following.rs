//! The Raft node as follower: sends the waiting proposals and reads to the leader, and passes its answers on.
//!
//! Every forwarded proposal has a request id, so it can be sent again to the next leader. Requests to the old leader
//! are cancelled when leadership changes.

use actix::prelude::*;
use minfs_state::domain::command::ClientOp;

use super::messages::{Leader, ProposeError};
use super::peers::{PeerError, ProposalResult};
use super::proposals::Proposal;
use super::{READ_ROUND_TIMEOUT, RaftNodeActor};

/// How many batches of proposals are sent to the leader at a time.
const FORWARDS_IN_FLIGHT: usize = 8;

impl RaftNodeActor {
    /// Sends the waiting proposals to the leader.
    pub(super) fn forward(&mut self, leader: &Leader, ctx: &mut Context<Self>) {
        while self.in_flight < FORWARDS_IN_FLIGHT {
            let mut batch = self.queue.next_batch(crate::now(), |_| Ok(()));
            let Some(deadline) = batch.iter().map(|proposal| proposal.deadline).max() else {
                break;
            };
            for proposal in &mut batch {
                // The leader chooses the DataServers. Drop any plan that this node made while it was the leader,
                // because that plan is out of date.
                for op in proposal.command.op.client_ops_mut() {
                    if let ClientOp::Allocate { plan, .. } | ClientOp::Stage { plan, .. } = op {
                        *plan = None;
                    }
                }
                proposal.ensure_request_id();
                proposal.mark_sent();
            }
            let commands = batch.iter().map(|proposal| proposal.command.clone()).collect();
            let answered = self.peers.propose(leader, commands, deadline);
            let mut leadership = self.watch_leadership();
            let sent = async move {
                tokio::select! {
                    answered = answered => answered,
                    _ = leadership.changed() => Err(PeerError("another node leads now".to_owned())),
                }
            };
            self.in_flight += 1;
            ctx.spawn(sent.into_actor(self).map(move |answered, actor, ctx| {
                actor.in_flight -= 1;
                actor.forwarded(batch, answered, ctx);
                actor.schedule_send(ctx);
            }));
        }
    }

    /// Answers the proposals of a batch, or puts them back into the queue for another attempt.
    fn forwarded(
        &mut self,
        mut batch: Vec<Proposal>,
        answered: Result<Vec<ProposalResult>, PeerError>,
        ctx: &mut Context<Self>,
    ) {
        let results = match answered {
            Ok(results) if results.len() == batch.len() => results,
            Ok(results) => {
                log::error!(
                    "the leader sent {} answers to {} proposals",
                    results.len(),
                    batch.len()
                );
                let why = "the leader's answer is invalid".to_owned();
                vec![Err(ProposeError::Unknown(why)); batch.len()]
            }
            Err(PeerError(why)) => vec![Err(ProposeError::Unknown(why)); batch.len()],
        };
        let mut retries = Vec::new();
        for (mut proposal, result) in batch.drain(..).zip(results) {
            match result {
                Ok(applied) => proposal.answer(Ok(applied)),
                Err(ProposeError::Refused(refusal)) => proposal.answer(Err(ProposeError::Refused(refusal))),
                Err(error @ (ProposeError::Overloaded | ProposeError::NoSpace(_))) => {
                    proposal.mark_without_effect();
                    proposal.reject(error);
                }
                Err(ProposeError::NotLeader(_) | ProposeError::Unavailable(_)) => {
                    proposal.mark_without_effect();
                    retries.push(proposal);
                }
                Err(ProposeError::Unknown(_)) => {
                    proposal.mark_effect_unknown();
                    retries.push(proposal);
                }
            }
        }
        if !retries.is_empty() {
            self.queue.put_back(retries, "the leader was lost");
            self.delay_retry(ctx);
        }
    }

    /// Asks the leader for the read index of the waiting reads.
    pub(super) fn forward_reads(&mut self, leader: &Leader, ctx: &mut Context<Self>) {
        if let Some(round) = self.reads.begin_round(crate::now()) {
            let answered = self.peers.read_index(leader, crate::now() + READ_ROUND_TIMEOUT);
            let mut leadership = self.watch_leadership();
            let asked = async move {
                tokio::select! {
                    answered = answered => answered.map_err(|PeerError(why)| why),
                    _ = leadership.changed() => Err("another node leads now".to_owned()),
                }
            };
            ctx.spawn(
                asked
                    .into_actor(self)
                    .map(move |answered, actor, ctx| actor.finish_read_round(round, answered, ctx)),
            );
        }
    }
}
