//! The gateway: the gRPC server for clients, DataServers and operators.
//!
//! [`GatewayActor`] owns the server's life: it starts and stops the server, and sets its health. The services run as
//! tasks beside the actors, so requests do not queue behind each other. They own nothing.
//!
//! Imports point down this list:
//!
//! 1. `server`: which services there are, and the limits of connections;
//! 2. `admission`: the layer in front of every service; it limits calls, bytes and time;
//! 3. `guard`: the layer behind it: who asks, and whether it may ask this at all. `rights` is its table;
//! 4. `contract`, `files` and `operators`: the gRPC services: the contract with old clients, the one for clients of today,
//!    and the one for operators; each RPC goes to the module of its subject;
//! 5. `allocations`, `leases`, `lowering`, and `heartbeats` with `copies`: the subjects that several services share;
//! 6. `backend`: what all subjects share: `neighbours` (the other actors), `leadership` (who leads, and forwarding to
//!    the leader), `scanner` (reads of this node's state) and its `locator` (addresses of replicas);
//! 7. `call`, `slow`, `status`, `record`, `about` and `settings`: what each request brings, what it waits for, how it
//!    fails, what the record says of it, and what the operator configures.
//!
//! Invariant: health is SERVING exactly while a leader is known and the gateway is not stopping.

use std::time::Duration;

use actix::prelude::*;
use futures::FutureExt;
use minfs_daemon::calls::Calls;
use minfs_daemon::connections::Threads;
use minfs_security::old_clients::OldClients;
use minfs_state::storage::StateReader;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::raft_node::messages::LeadershipChanged;

mod about;
mod admission;
mod allocations;
mod backend;
mod by_policy;
mod call;
mod conditions;
mod contract;
mod copies;
mod files;
mod guard;
mod heartbeats;
mod leadership;
mod leases;
mod locator;
mod lowering;
pub mod messages;
mod neighbours;
mod operators;
mod outage;
mod record;
mod rights;
mod scanner;
mod server;
mod settings;
mod slow;
mod status;
#[cfg(test)]
mod tests;

use backend::Backend;
pub(crate) use locator::Locator;
use messages::Stop;
pub use neighbours::{
    AuditorClient, GatewayNeighbours, MembershipClient, RaftNodeClient, RegistryClient, SchedulerClient,
    StoreClient,
};
pub use server::count_calls;
pub use settings::{GatewaySettings, Security};

pub use self::copies::lacks_position;
pub use self::guard::owner_of;

/// The gateway. See the module's documentation.
pub struct GatewayActor {
    settings: GatewaySettings,
    neighbours: GatewayNeighbours,
    state: StateReader,
    health: HealthReporter,
    /// `None` after the start.
    listener: Option<(TcpListener, Threads)>,
    /// The port for old clients of a secured cluster, if there is one.
    for_old_clients: Option<(TcpListener, OldClients)>,
    calls: Calls,
    /// `None` before the start and from the stop on.
    server: Option<RunningServer>,
}

/// The task of the gRPC server.
struct RunningServer {
    /// Makes the server take no more requests.
    stop: watch::Sender<bool>,
    /// Ends when every request is answered.
    done: JoinHandle<()>,
}

/// Starts the gateway in the current actix system. It serves on `listener` and `threads` until it gets [`Stop`]. It must
/// be subscribed to [`LeadershipChanged`]. It counts its calls in `calls`.
pub fn start(
    settings: GatewaySettings,
    neighbours: GatewayNeighbours,
    state: StateReader,
    (listener, for_old_clients): (TcpListener, Option<(TcpListener, OldClients)>),
    threads: Threads,
    calls: Calls,
) -> Addr<GatewayActor> {
    GatewayActor {
        settings,
        neighbours,
        state,
        health: HealthReporter::new(),
        listener: Some((listener, threads)),
        for_old_clients,
        calls,
        server: None,
    }
    .start()
}

impl GatewayActor {
    fn serve(&mut self) {
        let Some((listener, threads)) = self.listener.take() else {
            return;
        };
        let (stop, stopping) = watch::channel(false);
        let (settings, neighbours) = (self.settings.clone(), self.neighbours.clone());
        let backend = Backend::new(settings, neighbours, self.state.clone(), stopping);
        let stopped = backend.stopped().shared();
        let listeners = (listener, self.for_old_clients.take());
        match server::serve(
            backend,
            self.health.clone(),
            self.calls.clone(),
            listeners,
            threads,
            stopped,
        ) {
            Ok(serve) => {
                let done = tokio::spawn(serve);
                self.server = Some(RunningServer { stop, done });
            }
            Err(error) => log::error!("the gRPC server failed: {error}"),
        }
    }

    fn serving_status(&self) -> ServingStatus {
        let leader_known = self.neighbours.leadership.borrow().leader.is_some();
        match self.server.is_some() && leader_known {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        }
    }
}

/// The names that clients ask the health of: the whole server, and the contract's service.
const HEALTH_NAMES: [&str; 2] = ["", server::ContractService::NAME];

async fn set_health(health: HealthReporter, status: ServingStatus) {
    for name in HEALTH_NAMES {
        health.set_service_status(name, status).await;
    }
}

impl Actor for GatewayActor {
    type Context = Context<Self>;

    /// Sets the health before the first request: its default is SERVING.
    fn started(&mut self, ctx: &mut Self::Context) {
        let set = set_health(self.health.clone(), ServingStatus::NotServing);
        ctx.wait(set.into_actor(self).map(|(), gateway, _| gateway.serve()));
    }
}

impl Handler<LeadershipChanged> for GatewayActor {
    /// The health is set before the next message is handled.
    type Result = AtomicResponse<Self, ()>;

    /// The published value counts: it is never older than the message.
    fn handle(&mut self, _: LeadershipChanged, _: &mut Self::Context) -> Self::Result {
        let set = set_health(self.health.clone(), self.serving_status());
        AtomicResponse::new(Box::pin(set.into_actor(self)))
    }
}

impl Handler<Stop> for GatewayActor {
    type Result = ResponseActFuture<Self, ()>;

    fn handle(&mut self, _: Stop, _: &mut Self::Context) -> Self::Result {
        // From here on health cannot become SERVING again.
        let Some(server) = self.server.take() else {
            return Box::pin(fut::ready(())); // it is stopping already
        };
        let drained = drain(server, self.health.clone(), self.settings.request_timeout);
        Box::pin(drained.into_actor(self).map(|(), _, ctx| ctx.stop()))
    }
}

/// Ends a server when every request in flight is answered, or after `timeout`.
async fn drain(server: RunningServer, mut health: HealthReporter, timeout: Duration) {
    set_health(health.clone(), ServingStatus::NotServing).await;
    server.stop.send_replace(true);
    // Ends the streams of those who watch the health. Otherwise these streams keep the server open.
    for name in HEALTH_NAMES {
        health.clear_service_status(name).await;
    }
    if tokio::time::timeout(timeout, server.done).await.is_err() {
        log::warn!("the gateway stopped with requests in flight after {timeout:?}");
    }
}
