//! Builds, starts and stops one MetaServer. The programs `metaserver` and `minfs server` both use it.
//!
//! Begin with [`Node::start`], which starts the parts in dependency order. First, `core` opens the data directory, the
//! state and Raft. Then `actors` starts the actors. The network servers and background tasks start last, so no request
//! arrives before its actor exists. [`Node::stop`] reverses this order, but first hands over leadership while clients
//! are still being served.
//!
//! [`recover`] and [`restore`] work on a stopped node, and rebuild a cluster after a disaster.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use actix::prelude::*;
use minfs_daemon::monitoring::{self, ListenError};
use minfs_daemon::observability::logging::LoggingError;
use minfs_daemon::observability::record::Recorder;
use minfs_proto::raft::CheckCopyRequest;
use minfs_security::callers::trusted::TrustError;
use minfs_security::{SecretsError, TlsError};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::actors::gateway::messages::GetLocalServer;
use crate::actors::gateway::{self, GatewayActor, MembershipClient};
use crate::actors::proposer::Proposer;
use crate::actors::raft_node::copies::{CopyCheck, Moves};
use crate::actors::raft_node::membership::{Membership, MembershipPorts};
use crate::actors::raft_node::messages::{HandOver, Subscribe};
use crate::actors::raft_node::peer_service::{LocalNode, PeerServer, PeerServerNeighbours};
use crate::actors::raft_node::snapshots::{SnapshotPolicy, take_snapshots};
use crate::actors::raft_node::space::watch_space;
use crate::actors::raft_node::{RaftNodeActor, watch_raft};
use crate::actors::registrar::Registrar;
use crate::actors::registrar::messages::Unregister;
use crate::actors::store::{CloseStore, StoreActor};
use crate::config::NodeSettings;
use crate::connections::{Grpc, Limited, Port, Routes};
use crate::domain::state::ServerMode;
use crate::domain::tables::ReadTables;
use crate::raft::admission::{MAX_CONNECTIONS, PeerAdmission, connection_limits};
use crate::raft::identity::{Identity, was_open};
use crate::raft::server::{Raft, RaftServer};
use crate::raft::snapshot_dir;
use crate::space::{SpaceMonitor, mebibytes};
use crate::storage::{StateReader, UnverifiedState};
use minfs_state::background;

mod actors;
mod core;
mod encryption;
mod former_keys;
mod new_site;
pub mod recover;
pub mod restore;
pub(crate) mod revocations;
mod threads;

use self::actors::{Actors, max_waiting};
use self::core::{Core, Listeners, listen, lock_data_dir};

/// How long a clean stop may take to hand leadership over.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(3);

/// The maximum number of queued requests to change the membership.
const MAX_MEMBER_CHANGES: usize = 16;

/// Why a MetaServer did not start, or stopped by itself.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error("data directory {dir}: {source}")]
    Data {
        /// The path of the data directory.
        dir: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An address cannot be listened on.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The address that could not be bound.
        addr: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The port for monitoring cannot be listened on.
    #[error("{0} (monitoring.port)")]
    Monitoring(#[from] ListenError),
    /// The certificates cannot be used.
    #[error("{0} (security.dir)")]
    Tls(#[from] TlsError),
    /// The node could not keep strangers out.
    #[error("{0}")]
    Trust(#[from] TrustError),
    /// The threads that serve connections cannot be started.
    #[error("cannot start server.grpc_threads: {0}")]
    Threads(io::Error),
    /// The audit log cannot be written.
    #[error("{0} (logging.record)")]
    Record(LoggingError),
    /// The keys of users cannot be decrypted.
    #[error("{0} (security.dir)")]
    Secrets(#[from] SecretsError),
    /// Raft did not start.
    #[error("cannot start Raft: {0}")]
    Raft(String),
    /// The node stopped by itself rather than answer from a state it cannot trust.
    #[error("the node cannot go on: {0}")]
    Fatal(String),
    /// The node stopped after a fatal error while its disk was full. After a restart, it waits until there is free
    /// space.
    #[error("the node cannot go on, its disk is full ({free}): {why}")]
    DiskFull {
        /// A description of the fatal error.
        why: String,
        /// A description of the remaining free space, with the directory.
        free: String,
    },
}

/// A running MetaServer.
pub struct Node {
    raft: Raft,
    raft_node: Addr<RaftNodeActor>,
    store: Addr<StoreActor>,
    gateway: Addr<GatewayActor>,
    registrar: Addr<Registrar>,
    /// The task that serves requests from the other MetaServers.
    peer_server: JoinHandle<()>,
    /// The task that serves `/metrics`, `/live` and `/ready`.
    monitoring: JoinHandle<()>,
    /// The background tasks that use Raft. They are aborted before Raft shuts down.
    tasks: Vec<JoinHandle<()>>,
    space_monitor: SpaceMonitor,
    record: Recorder,
    fatal: mpsc::Receiver<String>,
    removed: watch::Receiver<bool>,
    state: StateReader,
    /// Keeps the data directory locked.
    _identity: Identity,
}

impl Node {
    /// Starts a MetaServer in the current actix system. If `bootstrap` is set and no cluster exists yet, it forms one
    /// from `raft.peers`. If the disk is full, this function waits, without writing anything, until there is enough
    /// space.
    ///
    /// # Errors
    /// Fails if the data directory or an address cannot be used, if the data cannot be read, or if the directory turns
    /// out to be a copy of another MetaServer's directory.
    pub async fn start(settings: NodeSettings, bootstrap: bool) -> Result<Node, NodeError> {
        Node::start_as(settings, bootstrap, false).await
    }

    /// Starts a MetaServer as a part of `minfs server`. There, the MetaServer and its DataServer share a directory, and
    /// are always copied or moved together.
    pub(crate) async fn start_standalone(settings: NodeSettings, bootstrap: bool) -> Result<Node, NodeError> {
        Node::start_as(settings, bootstrap, true).await
    }

    async fn start_as(settings: NodeSettings, bootstrap: bool, standalone: bool) -> Result<Node, NodeError> {
        // `minfs server` has its own check of accounts, which also admits the holders of tokens.
        let trusted = if standalone {
            None
        } else {
            settings.trusted(was_open(&settings.data_dir))?
        };
        let identity = lock_data_dir(&settings).await?;
        let mut listeners = Listeners::bind(&settings).await?;
        let (mut core, unverified) = Core::open(settings, identity, trusted).await?;
        core.is_standalone = standalone;
        let data = |error| core.data_error(error);
        let copy_check = copy_check(&core, standalone).await.map_err(data)?;
        if let Some(check) = copy_check
            .as_ref()
            .filter(|check| check.original_address().is_some())
        {
            drop(listeners.raft);
            check.before_start().await.map_err(data)?;
            listeners.raft = listen(&core.settings.raft_listen).await?;
        }
        encryption::check_before_start(&core)
            .await
            .map_err(NodeError::Fatal)?;
        let (failed, fatal) = mpsc::channel(1);
        let (change_members, requests) = mpsc::channel(MAX_MEMBER_CHANGES);
        let membership = MembershipClient::new(change_members);
        let actors = Actors::start(
            &core,
            listeners.grpc,
            listeners.for_old_clients,
            listeners.threads,
            membership,
            failed.clone(),
        );
        subscribe_to_leadership(&actors, unverified, failed.clone());
        let moves = Moves::default();
        let told = moves.subscribe();
        let peer_server = serve_peers(
            &core,
            &actors.raft_node,
            moves,
            listeners.raft,
            bootstrap,
            failed.clone(),
        )?;
        let connections = core.connections.clone();
        let monitoring = actix::spawn(async move {
            if let Some(listener) = listeners.monitoring {
                monitoring::serve(listener, Box::new(actors.monitor), connections).await;
            }
        });
        let removed = watch::Sender::new(false);
        let was_removed = removed.subscribe();
        let ports = MembershipPorts {
            is_standalone: standalone,
            space: actors.raft_node.clone().recipient(),
            outdated: actors.raft_node.clone().recipient(),
            requests,
            removed,
            format: core.format.clone(),
            state: core.reader.clone(),
            clock: core.clock.clone(),
            lacks_encryption: core.settings.lacks_encryption(),
        };
        let mut tasks = start_tasks(&core, &actors.raft_node, ports, bootstrap, failed.clone());
        tasks.extend(copy_check.map(|check| actix::spawn(stop_if_copy(check, told, failed))));

        core.log_start();
        Ok(Node {
            raft: core.raft,
            raft_node: actors.raft_node,
            store: core.store,
            gateway: actors.gateway,
            registrar: actors.registrar,
            peer_server,
            monitoring,
            tasks,
            space_monitor: core.space_monitor,
            record: core.security.record,
            fatal,
            removed: was_removed,
            state: core.reader,
            _identity: core.identity,
        })
    }

    /// Returns a handle for reading this node's copy of the metadata.
    pub fn state(&self) -> StateReader {
        self.state.clone()
    }

    /// Returns this node's gRPC services for a client in this process, or `None` if the node does not serve.
    pub async fn local_server(&self) -> Option<minfs_client::LocalMetaServer> {
        self.gateway.send(GetLocalServer).await.ok()?
    }

    /// Returns a handle for proposing maintenance commands, which works while this node is the leader.
    pub fn proposer(&self) -> Proposer {
        Proposer::new(self.raft_node.clone().recipient())
    }

    /// Completes when this node was removed from its cluster and must stop.
    pub fn removed(&self) -> impl Future<Output = ()> + use<> {
        let mut removed = self.removed.clone();
        async move {
            // A closed channel means that the node is already stopping, not that it was removed.
            if removed.wait_for(|removed| *removed).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits for a fatal error, such as an I/O error in the Raft log or the state, and returns it.
    pub async fn failed(&mut self) -> NodeError {
        let why = self.fatal.recv().await;
        let why = why.unwrap_or_else(|| "Raft has stopped".to_owned());
        // Measure the free space again, because the disk may have filled up since the last periodic check.
        match self.space_monitor.measure(None) {
            Ok(space) if space.is_exhausted() => {
                let free = mebibytes(space.measured.free);
                let dir = space.measured.dir.display();
                let free = format!("{free} free in {dir}");
                NodeError::DiskFull { why, free }
            }
            Ok(_) | Err(_) => NodeError::Fatal(why),
        }
    }

    /// Stops cleanly: hands leadership over while clients are still served, lets requests finish,
    /// takes the node out of discovery, and flushes the state.
    pub async fn stop(self) {
        log::info!("stopping");
        // Stop answering health checks first, so that load balancers send no more requests.
        self.monitoring.abort();
        match self
            .raft_node
            .send(HandOver {
                within: HAND_OVER_WITHIN,
            })
            .await
        {
            Ok(true) => {}
            Ok(false) => log::info!("no other node took leadership over; the others will elect a leader"),
            Err(error) => log::warn!("leadership was not handed over: {error}"),
        }
        if let Err(error) = self.gateway.send(gateway::messages::Stop).await {
            log::warn!("requests under way were cut off: {error}");
        }
        self.record.flush();
        if let Err(error) = self.registrar.send(Unregister).await {
            log::warn!("not taken out of discovery: {error}");
        }
        // Stop everything that uses Raft before Raft itself. Abort the peer server instead of waiting, because the
        // peers' streams never end on their own.
        self.tasks.iter().for_each(JoinHandle::abort);
        self.peer_server.abort();
        if let Err(error) = self.raft.shutdown().await {
            log::warn!("Raft did not stop cleanly: {error}");
        }
        match self.store.send(CloseStore).await {
            Ok(Ok(())) => log::info!("stopped"),
            Ok(Err(error)) => log::warn!("the state was not flushed: {error}"),
            Err(error) => log::warn!("the store did not close: {error}"),
        }
    }
}

/// Creates the check that stops this node if its directory is a copy of another node's. Returns `None` for a
/// self-contained `minfs server`: its copy can safely run next to the server that it was copied from, because it
/// contacts no server outside its own process.
async fn copy_check(core: &Core, standalone: bool) -> io::Result<Option<CopyCheck>> {
    let check = CopyCheck::new(core.raft.clone(), core.peers.clone(), &core.settings).await?;
    if standalone && check.is_alone() && core.settings.config.etcd.endpoints.is_empty() {
        let mut servers = core.reader.read(|view| view.servers())?;
        servers.retain(|server| server.mode != ServerMode::Forgotten);
        return Ok((servers.len() > 1).then_some(check));
    }
    Ok(Some(check))
}

async fn stop_if_copy(
    check: CopyCheck,
    moves: watch::Receiver<CheckCopyRequest>,
    failed: mpsc::Sender<String>,
) {
    if let Err(error) = check.while_running(moves).await {
        // The send fails only if the node is already stopping.
        let _ = failed.send(error.to_string()).await;
    }
}

/// Subscribes the actors that depend on leadership to its changes.
///
/// If the state is still being verified in the background, the scheduler is subscribed only after that has succeeded.
/// Until then the scheduler does not know that this node leads, and plans nothing. So no block is deleted because of a
/// damaged metadata record.
fn subscribe_to_leadership(
    actors: &Actors,
    unverified: Option<UnverifiedState>,
    failed: mpsc::Sender<String>,
) {
    let raft_node = &actors.raft_node;
    raft_node.do_send(Subscribe(actors.data_servers.clone().recipient()));
    raft_node.do_send(Subscribe(actors.registrar.clone().recipient()));
    raft_node.do_send(Subscribe(actors.gateway.clone().recipient()));
    let scheduler = Subscribe(actors.scheduler.clone().recipient());
    match unverified {
        None => raft_node.do_send(scheduler),
        Some(state) => {
            actix::spawn(verify(state, raft_node.clone(), scheduler, failed));
        }
    }
}

/// Verifies a large state while the node serves it, then subscribes the scheduler. When the state is damaged, the node
/// must stop: `failed` gets the reason.
async fn verify(
    state: UnverifiedState,
    raft_node: Addr<RaftNodeActor>,
    scheduler: Subscribe,
    failed: mpsc::Sender<String>,
) {
    let why = match background::run("verify", move || state.verify()).await {
        Ok(Ok(())) => return raft_node.do_send(scheduler),
        Ok(Err(error)) => format!("{error}; it was verified while it was served already"),
        Err(error) => format!("the state cannot be verified: {error}"),
    };
    let _ = failed.send(why).await;
}

/// Starts the gRPC server that answers requests from the other MetaServers.
fn serve_peers(
    core: &Core,
    raft_node: &Addr<RaftNodeActor>,
    moves: Moves,
    listener: TcpListener,
    bootstrap: bool,
    failed: mpsc::Sender<String>,
) -> Result<JoinHandle<()>, NodeError> {
    let identity = &core.identity;
    let raft = &core.raft;
    let snapshots = snapshot_dir(&core.settings.data_dir);
    let raft_server = RaftServer::new(raft.clone(), identity.clone(), &snapshots, core.space.subscribe())
        .map_err(|error| core.data_error(error))?
        .voting_from(core.lease.ends, core.patience.clone())
        .with_clocks(core.peer_clocks.clone())
        .without_encryption(
            core.settings
                .lacks_encryption()
                .as_deref()
                .map(encryption::broken),
            failed,
        );
    let peer_server = PeerServer::service(
        LocalNode {
            identity: identity.clone(),
            peer: core.settings.peer.clone(),
            bootstrap,
        },
        raft.clone(),
        core.channels.clone(),
        PeerServerNeighbours {
            propose: raft_node.clone().recipient(),
            read_index: raft_node.clone().recipient(),
            moves,
            lacks_encryption: core.settings.lacks_encryption(),
        },
        core.space.subscribe(),
        core.reader.clone(),
    );
    let calls = max_waiting(&core.settings.config);
    let tls = core.channels.tls().clone();
    let admission = PeerAdmission::new(identity.clone(), tls.mode(), core.security.record.clone(), calls);
    let routes = Routes::default()
        .with(Limited::new(raft_server.into_service(), admission.clone()))
        .with(Limited::new(peer_server, admission));
    // This port does not accept extra connections just to refuse them with a status, because peers retry by themselves
    // and need no explanation.
    let mut port = Port::new("raft", listener, MAX_CONNECTIONS, &core.connections);
    port.is_vital = true;
    let grpc = Grpc::new(tls, routes, connection_limits(calls));
    Ok(tokio::spawn(port.serve(grpc, Box::pin(std::future::pending()))))
}

/// Starts the tasks that use Raft: disk space, membership, snapshots and leadership.
fn start_tasks(
    core: &Core,
    raft_node: &Addr<RaftNodeActor>,
    membership: MembershipPorts,
    bootstrap: bool,
    failed: mpsc::Sender<String>,
) -> Vec<JoinHandle<()>> {
    let config = &core.settings.config.raft;
    let watch_space = watch_space(
        core.space_monitor.clone(),
        core.space.clone(),
        raft_node.clone().recipient(),
    );
    let membership = Membership::new(
        core.raft.clone(),
        core.identity.clone(),
        core.peers.clone(),
        membership,
        core.settings.peer.clone(),
        config.peers.clone(),
    );
    let policy = SnapshotPolicy {
        interval: config.snapshot_interval,
        threshold: config.snapshot_threshold,
    };
    let snapshots = take_snapshots(
        core.raft.clone(),
        core.log.clone(),
        policy,
        core.space.subscribe(),
    );
    let silence = config.timing().election_timeout_max * 2;
    let watch_raft = watch_raft(
        core.raft.clone(),
        raft_node.clone(),
        core.channels.clone(),
        core.members.clone(),
        core.alone.clone(),
        silence,
    );
    let former_keys = former_keys::carry_over(core, raft_node.clone().recipient());
    let rule = encryption::stop_if_required(core, raft_node.clone().recipient(), failed.clone());
    let mut tasks = vec![
        actix::spawn(core.lease.clone().allow_elections(core.raft.clone())),
        actix::spawn(watch_space),
        actix::spawn(membership.run(bootstrap, config.bootstrap_wait)),
        actix::spawn(snapshots),
        actix::spawn(async move {
            // The send fails only if the node is already stopping.
            let _ = failed.send(watch_raft.await).await;
        }),
    ];
    tasks.extend(former_keys.map(actix::spawn));
    tasks.extend(rule.map(actix::spawn));
    tasks
}
