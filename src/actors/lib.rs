//! The actors that make up a MetaServer. Each piece of mutable state belongs to one actor, and changes only when that
//! actor handles a message from its mailbox.
//!
//! - [`gateway`] answers gRPC requests. To follow a request through the server, begin reading there.
//! - [`raft_node`] proposes commands to Raft, and grants the permits that reads wait for. The other actors send it
//!   their commands through [`proposer`].
//! - [`store`] applies the Raft log to the state.
//! - [`data_servers`] tracks the health and the blocks of the DataServers.
//! - [`delivery`] copies the content of small files, which the MetaServers store at first, to DataServers.
//! - [`scheduler`] runs the upkeep: repair, rebalancing, garbage collection and expiry.
//! - [`sealer`] records the checksums of blocks whose writers sent none.
//! - [`surveyor`] computes how many zones, hosts or disks the cluster can lose without losing data. It also keeps
//!   what servers and followers report about the site.
//! - [`timekeeper`] derives the cluster's time from the clocks of the MetaServers.
//! - [`auditor`] checks that all MetaServers have the same state.
//! - [`registrar`] registers this node in etcd.
//!
//! `minfs::node` creates the actors and connects them. In the folder of an actor, `messages.rs` defines its messages,
//! and `mod.rs` contains its state and handlers. The tests of an actor replace the other actors with probes
//! (`testing.rs`).

// The macros of `minfs_log` use the module paths under which the root crate exports these modules as log targets.
extern crate minfs_log as log;

use std::time::{Duration, Instant};

use actix::{Actor, AsyncContext, Context, Handler, Message};

pub mod auditor;
pub mod data_servers;
pub mod delivery;
pub mod gateway;
pub mod key_uses;
mod leader_work;
pub mod proposer;
pub mod raft_node;
pub mod registrar;
pub mod scheduler;
pub mod sealer;
pub mod store;
pub mod surveyor;
#[cfg(test)]
mod testing;
pub mod timekeeper;

/// Returns the current time on tokio's clock. That clock also drives the timers of the actors, so a test can pause the
/// time and the timers together.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Sends the message `due` to the actor repeatedly, with a pause of `every` in between. Stops once nothing else holds
/// an address of the actor.
fn notify_every<A, M>(ctx: &mut Context<A>, every: Duration, due: M)
where
    A: Actor<Context = Context<A>> + Handler<M>,
    M: Message<Result = ()> + Clone + 'static,
{
    // `run_interval` does not fit here: after the process was suspended, it would send all missed messages at once.
    ctx.run_later(every, move |_, ctx| {
        if ctx.connected() {
            ctx.notify(due.clone());
            notify_every(ctx, every, due);
        }
    });
}
