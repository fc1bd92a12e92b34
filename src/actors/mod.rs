//! The actors. Each piece of mutable state of a MetaServer belongs to one actor, and only messages in that actor's
//! mailbox change it.
//!
//! Each actor has a folder: `messages.rs` with the messages that it handles, `mod.rs` with its state and handlers, and
//! tests that replace the other actors by probes (`testing.rs`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use actix::{Actor, AsyncContext, Context, Handler, Message};

pub mod auditor;
pub mod data_servers;
pub mod gateway;
pub mod proposer;
pub mod raft_node;
pub mod registrar;
pub mod scheduler;
pub mod store;
pub mod surveyor;
#[cfg(test)]
pub(crate) mod testing;

/// The time by this machine's clock, in Unix milliseconds.
pub(crate) fn unix_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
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
