//! Registers DataServers: proposes their records, and tells the result to the heartbeats that wait for it.

use std::collections::btree_map::Entry;
use std::time::Instant;

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::command::{Applied, Outcome, UpkeepOp};
use tokio::sync::oneshot;

use super::DataServersActor;
use super::messages::HeartbeatError;
use crate::raft_node::messages::ProposeError;

/// The result of a registration.
pub(super) type Registered = Result<ServerId, HeartbeatError>;

/// A registration under way, and the heartbeats that wait for it.
pub(super) struct Registration {
    addr: String,
    waiting: Vec<oneshot::Sender<Registered>>,
}

impl DataServersActor {
    /// Registers a DataServer, or joins the same registration if one is under way.
    pub(super) fn register(
        &mut self,
        id: String,
        addr: String,
        own_from: Option<BlockId>,
        ctx: &mut Context<Self>,
    ) -> oneshot::Receiver<Registered> {
        let (sender, receiver) = oneshot::channel();
        match self.registrations.entry(id.clone()) {
            Entry::Occupied(mut same) if same.get().addr == addr => same.get_mut().waiting.push(sender),
            // Dropping `sender` makes this heartbeat fail. The DataServer tries again with its next heartbeat, after
            // the running registration.
            Entry::Occupied(_) => log::debug!("DataServer {id} moves to {addr} while it is being registered"),
            Entry::Vacant(free) => {
                free.insert(Registration {
                    addr: addr.clone(),
                    waiting: vec![sender],
                });
                let op = UpkeepOp::RegisterDataServer {
                    id: id.clone(),
                    addr,
                    own_from,
                };
                let proposal = self.proposer.propose(op).into_actor(self);
                ctx.spawn(proposal.map(move |answer, actor, _| actor.registered(&id, answer)));
            }
        }
        receiver
    }

    /// Finishes a registration, and passes its result to the heartbeats that wait for it.
    fn registered(&mut self, id: &str, answer: Result<Applied, ProposeError>) {
        let Some(Registration { addr, waiting }) = self.registrations.remove(id) else {
            return;
        };
        let registered = committed(answer).and_then(|outcome| match outcome {
            Outcome::DataServerRegistered { server } => Ok(server),
            other => Err(HeartbeatError::Unavailable(format!(
                "registering was answered with {other:?}"
            ))),
        });
        match &registered {
            Ok(server) => {
                log::info!("DataServer {id} at {addr} is registered as number {server}");
                if let Some(view) = &mut self.view {
                    view.registered(*server, Instant::now());
                }
                self.record_changed();
            }
            Err(error) => log::warn!("DataServer {id} at {addr} could not be registered: {error}"),
        }
        for sender in waiting {
            // Sending fails only if the heartbeat has stopped waiting, for example after the timeout in `wait`.
            let _ = sender.send(registered.clone());
        }
    }
}

/// Returns the outcome of a Raft proposal, or an error if the proposal failed or its command was refused.
pub(super) fn committed(answer: Result<Applied, ProposeError>) -> Result<Outcome, HeartbeatError> {
    match answer {
        Ok(Ok(outcome)) => Ok(outcome),
        Ok(Err(refusal)) | Err(ProposeError::Refused(refusal)) => Err(HeartbeatError::Refused(refusal)),
        Err(ProposeError::NotLeader(_)) => Err(HeartbeatError::NotLeader),
        Err(
            error @ (ProposeError::Unavailable(_)
            | ProposeError::Unknown(_)
            | ProposeError::Overloaded
            | ProposeError::NoSpace(_)),
        ) => Err(HeartbeatError::Unavailable(error.to_string())),
    }
}

/// Waits for a registration, at most until `deadline`.
pub(super) async fn wait(registered: oneshot::Receiver<Registered>, deadline: Instant) -> Registered {
    let unavailable = |why: &str| Err(HeartbeatError::Unavailable(why.to_owned()));
    match tokio::time::timeout_at(deadline.into(), registered).await {
        Ok(Ok(registered)) => registered,
        Ok(Err(_)) => unavailable("another address of this DataServer is being registered"),
        Err(_) => unavailable("registering takes too long"),
    }
}
