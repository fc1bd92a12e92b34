//! The actors. Each piece of mutable state of a MetaServer belongs to one actor, and only messages in that actor's
//! mailbox change it.
//!
//! - [`raft_node`] proposes commands and grants read permits. [`proposer`] is how the others ask it.
//! - [`store`] applies the log to the state.
//! - [`data_servers`] tracks the DataServers, and [`delivery`] gives them the contents of small files that MetaServers took.
//! - [`scheduler`] runs the upkeep, and [`surveyor`] says which losses the cluster survives.
//! - [`auditor`] compares the states of the nodes.
//! - [`registrar`] registers this node in etcd.
//! - [`gateway`] answers gRPC requests. To follow a request, begin there.
//!
//! `minfs::node` creates and connects them. Each actor has a folder: `messages.rs` with the messages that it handles, `mod.rs` with its state and handlers, and
//! tests that replace the other actors by probes (`testing.rs`).

// Its macros log under the paths that the root crate gives these modules.
extern crate minfs_log as log;

use std::time::{Duration, Instant};

use actix::{Actor, AsyncContext, Context, Handler, Message};

pub mod auditor;
pub mod data_servers;
pub mod delivery;
pub mod gateway;
pub mod proposer;
pub mod raft_node;
pub mod registrar;
pub mod scheduler;
pub mod store;
pub mod surveyor;
#[cfg(test)]
mod testing;

pub use minfs_raft::clock::unix_ms;

/// The time by the clock of the runtime, which also drives the timers of the actors. So a test can pause both together.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Sends `due` to an actor again and again, with a pause of `every` in between. Ends when no other address of the actor
/// is left.
fn notify_every<A, M>(ctx: &mut Context<A>, every: Duration, due: M)
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: Message<Result = ()> + Clone + 'static,
{
    // Not `run_interval`: after a pause of the process it would send all missed messages at once.
    ctx.run_later(every, move |_, ctx| {
        if ctx.connected() {
            ctx.notify(due.clone());
            notify_every(ctx, every, due);
        }
    });
}
