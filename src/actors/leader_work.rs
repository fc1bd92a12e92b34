//! Runs an actor's work only while this node leads. The sealer and the delivery use it.
//!
//! Invariant: the work runs in the actor's context, and for at most one term. So nothing that it has learned as the
//! leader of one term is used in another.

use actix::{Actor, AsyncContext, Context, SpawnHandle};

use crate::raft_node::messages::LeadershipChanged;

/// The leadership as an actor knows it, and the work that the actor runs for it.
pub(crate) struct LeaderWork {
    leadership: LeadershipChanged,
    /// `Some` exactly while this node leads.
    running: Option<SpawnHandle>,
}

impl LeaderWork {
    /// Creates the state of an actor that does not know a leader yet.
    pub fn new() -> Self {
        LeaderWork {
            leadership: LeadershipChanged::UNKNOWN,
            running: None,
        }
    }

    /// Cancels the running work if `change` ends this node's term as the leader. Starts `work` if `change` begins one.
    pub fn follow<A>(
        &mut self,
        change: LeadershipChanged,
        ctx: &mut Context<A>,
        work: impl Future<Output = ()> + 'static,
    ) where
        A: Actor<Context = Context<A>>,
    {
        let term = self.leadership.term;
        if !self.leadership.accept(change) {
            return;
        }
        let has_ended = self.leadership.term != term || !self.leadership.is_leader();
        if has_ended && let Some(running) = self.running.take() {
            ctx.cancel_future(running);
        }
        if self.leadership.is_leader() && self.running.is_none() {
            self.running = Some(ctx.spawn(actix::fut::wrap_future(work)));
        }
    }
}
