//! Decides which work of a MetaServer gets threads of its own, and starts actors on them.

use std::{io, thread};

use actix::dev::channel::channel;
use actix::{Actor, Addr, Context};
use minfs_daemon::host::capacity::cores;

use crate::config::Config;
use crate::connections::Threads;

/// The capacity that actix gives a mailbox by default.
const MAILBOX: usize = 16;

/// Returns the number of threads that serve clients. With 0, everything runs on the thread of the Raft node.
pub(super) fn for_clients(config: &Config) -> usize {
    let configured = config.server.grpc_threads;
    configured.unwrap_or_else(|| Threads::count_for(cores()))
}

/// Starts the actor that `make` returns. It gets a thread called `name` if the clients have threads, too. That thread ends
/// with the actor. If `make` returns `None`, the actor's mailbox is closed.
pub(super) fn start_actor<A: Actor<Context = Context<A>>>(
    config: &Config,
    name: &str,
    make: impl AsyncFnOnce() -> Option<A> + Send + 'static,
) -> io::Result<Addr<A>> {
    let (sender, mailbox) = channel(MAILBOX);
    let run = async move || {
        if let Some(actor) = make().await {
            Context::with_receiver(mailbox).into_future(actor).await;
        }
    };
    if for_clients(config) == 0 {
        actix::spawn(run());
    } else {
        let thread = thread::Builder::new().name(name.to_owned());
        thread.spawn(move || actix_rt::System::new().block_on(run()))?;
    }
    Ok(Addr::new(sender))
}
