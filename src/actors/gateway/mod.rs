//! The gateway is the MetaServer's gRPC server. Clients, DataServers and operators call it.
//!
//! [`GatewayActor`] starts and stops the server, and sets its health status. The services run as tasks outside the
//! actor, so requests do not queue behind each other. To follow a client's request, begin in `files`.
//!
//! Each module imports only from modules further down this list:
//!
//! 1. `server` lists the services, and limits the connections.
//! 2. `access` has the two layers in front of every service. `admission` limits the number, size and duration of calls.
//!    `guard` identifies the caller, and checks in the table `rights` whether the caller may use the RPC.
//! 3. The gRPC services are `contract` for old clients, `files` for current clients, and `operators`. They pass each
//!    RPC to the module for its topic.
//! 4. `blocks`, `leases` and `reports` cover the topics that several services share.
//! 5. `backend` bundles what all handlers need: `neighbours` (the other actors), `routing` (finding the leader and
//!    forwarding to it) and `scanner` (reads of this node's state).
//! 6. The basics are `call` (the context of a request), `rights`, `slow` (what a slow request waits for), `status`
//!    (errors), `audit` (the audit log) and `settings`.
//!
//! Invariant: the health status is SERVING exactly while a leader is known and the gateway is not stopping.

use std::time::Duration;

use actix::prelude::*;
use futures::FutureExt;
use minfs_client::LocalMetaServer;
use minfs_daemon::connections::Threads;
use minfs_daemon::observability::calls::Calls;
use minfs_security::transport::old_clients::OldClients;
use minfs_state::storage::StateReader;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::server::NamedService;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::raft_node::messages::LeadershipChanged;

mod access;
mod audit;
mod backend;
mod blocks;
mod call;
mod contract;
mod files;
mod leases;
pub mod messages;
mod neighbours;
mod operators;
mod reports;
mod rights;
mod routing;
mod scanner;
mod server;
mod settings;
mod slow;
mod status;
#[cfg(test)]
mod tests;

use backend::Backend;
pub(crate) use blocks::locator::Locator;
use messages::{GetLocalServer, Stop};
pub use neighbours::{
    AuditorClient, GatewayNeighbours, MembershipClient, RaftNodeClient, RegistryClient, SchedulerClient,
    StoreClient, SurveyorClient,
};
pub use server::count_calls;
pub use settings::{GatewaySettings, Security};

pub use self::access::guard::owner_of;
pub use self::reports::copies::lacks_position;

/// The actor that starts and stops the gRPC server, and keeps its health status up to date.
pub struct GatewayActor {
    settings: GatewaySettings,
    neighbours: GatewayNeighbours,
    state: StateReader,
    health: HealthReporter,
    /// The socket and threads for the server. The server takes them when it starts, which leaves `None`.
    listener: Option<(TcpListener, Threads)>,
    /// The port for old clients of a secured cluster, if there is one.
    for_old_clients: Option<(TcpListener, OldClients)>,
    calls: Calls,
    /// The running server. `None` before it has started, and once it has begun to stop.
    server: Option<RunningServer>,
}

/// The task of the gRPC server.
struct RunningServer {
    /// Makes the server take no more requests.
    stop: watch::Sender<bool>,
    /// The server's task, which finishes after the stop once every request is answered.
    done: JoinHandle<()>,
    local: LocalMetaServer,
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
        let settings = self.settings.clone();
        let neighbours = self.neighbours.clone();
        let backend = Backend::new(settings, neighbours, self.state.clone(), stopping);
        let stopped = backend.stopped().shared();
        match server::serve(
            backend,
            self.health.clone(),
            self.calls.clone(),
            listener,
            self.for_old_clients.take(),
            threads,
            stopped,
        ) {
            Ok((serve, local)) => {
                let done = tokio::spawn(serve);
                self.server = Some(RunningServer { stop, done, local });
            }
            Err(error) => log::error!("the gRPC server failed: {error}"),
        }
    }

    fn serving_status(&self) -> ServingStatus {
        let leader_known = self.neighbours.leadership.borrow().leader.is_some();
        if self.server.is_some() && leader_known {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }
}

/// The service names that gRPC health checks can ask for: the empty name for the whole server, and the service for old
/// clients.
const HEALTH_NAMES: [&str; 2] = ["", server::ContractService::NAME];

async fn set_health(health: HealthReporter, status: ServingStatus) {
    for name in HEALTH_NAMES {
        health.set_service_status(name, status).await;
    }
}

impl Actor for GatewayActor {
    type Context = Context<Self>;

    /// Sets the health status to NOT_SERVING before the server accepts requests, because the default status is SERVING.
    fn started(&mut self, ctx: &mut Self::Context) {
        let set = set_health(self.health.clone(), ServingStatus::NotServing);
        ctx.wait(set.into_actor(self).map(|(), gateway, _| gateway.serve()));
    }
}

impl Handler<LeadershipChanged> for GatewayActor {
    /// The health is set before the next message is handled.
    type Result = AtomicResponse<Self, ()>;

    /// Updates the health status. The leader is read from the watch channel, whose value is at least as recent as the
    /// message.
    fn handle(&mut self, _: LeadershipChanged, _: &mut Self::Context) -> Self::Result {
        let set = set_health(self.health.clone(), self.serving_status());
        AtomicResponse::new(Box::pin(set.into_actor(self)))
    }
}

impl Handler<GetLocalServer> for GatewayActor {
    type Result = Option<LocalMetaServer>;

    fn handle(&mut self, _: GetLocalServer, _: &mut Self::Context) -> Self::Result {
        self.server.as_ref().map(|server| server.local.clone())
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
    // End the streams of clients that watch the health status. Otherwise these streams would keep the server open.
    for name in HEALTH_NAMES {
        health.clear_service_status(name).await;
    }
    if tokio::time::timeout(timeout, server.done).await.is_err() {
        log::warn!("the gateway stopped with requests in flight after {timeout:?}");
    }
}
