//! Opens the foundations of a MetaServer: the data directory, the state, Raft, the listening sockets and the disk space
//! monitor.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use actix::prelude::*;
use minfs_daemon::disk::copies;
use minfs_daemon::monitoring;
use minfs_daemon::observability::record::Recorder;
use minfs_security::callers::tickets::TicketOffice;
use minfs_security::callers::trusted::Trusted;
use minfs_security::transport::old_clients::{OldClients, port_for_old_clients};
use minfs_security::{Mode, Role, Secrets, Tls};
use openraft::storage::RaftLogReader;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::{NodeError, threads};
use crate::actors::gateway::Security;
use crate::actors::raft_node::peers::GrpcPeers;
use crate::actors::raft_node::{AloneWatch, MembersWatch};
use crate::actors::store::state_port;
use crate::actors::store::{AppliedIndex, ClusterFormat, StoreActor};
use crate::actors::timekeeper::{BeginAfter, TimekeeperActor};
use crate::config::NodeSettings;
use crate::connections::{ConnectionMetrics, Threads};
use crate::domain::tables::ReadTables;
use crate::raft::channels::Channels;
use crate::raft::clock::{Clock, ClockReporter};
use crate::raft::config::{RaftSettings, openraft_config};
use crate::raft::identity::{Identity, refuse_first_server};
use crate::raft::lease::GrantedLease;
use crate::raft::log_store::{LogLimits, LogStore};
use crate::raft::network::Network;
use crate::raft::patience::Patience;
use crate::raft::read_index::Confirmations;
use crate::raft::recovery::snapshot_if_ahead_of_log;
use crate::raft::server::{Raft, start_openraft};
use crate::raft::state_machine::StateMachine;
use crate::raft::{log_dir, snapshot_dir};
use crate::space::{self, SpaceMonitor, SpaceStatus};
use crate::storage::costs::ApplyCosts;
use crate::storage::{StateReader, Storage, StorageOptions, UnverifiedState};

/// The resources that the actors, network servers and background tasks of one node share.
pub(super) struct Core {
    pub settings: NodeSettings,
    pub identity: Identity,
    /// The connections to the other MetaServers.
    pub channels: Channels,
    /// Issues the tickets with which clients may read or write blocks on DataServers.
    pub tickets: TicketOffice,
    /// Publishes which MetaServers of the cluster currently serve clients.
    pub members: MembersWatch,
    pub alone: AloneWatch,
    pub peers: GrpcPeers,
    pub raft: Raft,
    /// The lease that this node may have granted to a leader before a restart. The node starts no election until that
    /// lease has expired.
    pub lease: GrantedLease,
    pub patience: Patience,
    pub confirmations: Confirmations,
    /// The cluster's time, as published by the timekeeper.
    pub clock: Clock,
    /// Passes the clocks of the other MetaServers to the timekeeper.
    pub peer_clocks: ClockReporter,
    /// The Raft log.
    pub log: LogStore,
    /// The counts of the connections to all ports.
    pub connections: ConnectionMetrics,
    pub store: Addr<StoreActor>,
    pub applied: AppliedIndex,
    pub format: ClusterFormat,
    pub reader: StateReader,
    pub costs: ApplyCosts,
    pub space_monitor: SpaceMonitor,
    /// The free disk space, published several times a second.
    pub space: watch::Sender<SpaceStatus>,
    /// The settings for authenticating callers, and the audit log.
    pub security: Security,
    /// Whether this MetaServer runs as a part of `minfs server`.
    pub is_standalone: bool,
}

impl Core {
    /// Opens the state and the Raft log, and starts Raft. If the state is too large to verify now, also returns it so
    /// that the caller can verify it in the background.
    pub async fn open(
        settings: NodeSettings,
        identity: Identity,
        trusted: Option<Trusted>,
    ) -> Result<(Core, Option<UnverifiedState>), NodeError> {
        let data = |source| data_error(&settings, source);
        let tls = Tls::open_server(&settings.security(), Role::MetaServer, Some(&settings.name))?;
        let security = security(&settings, &tls, trusted.as_ref())?;
        // In `minfs server`, accounts other than the owner need tickets to access blocks, even without TLS. Without
        // `secrets.key` they cannot have a token, so they need no tickets either.
        let has_tokens = settings.owner.is_some() && security.secrets.is_some();
        let tickets = match tls.mode() {
            Mode::Off if !has_tokens => TicketOffice::closed(),
            Mode::Off | Mode::Optional | Mode::Required => TicketOffice::open(
                &settings.security().dir,
                &settings.config.security.legacy_data_servers,
            )?,
        };
        let tls = tls
            .owned_by(settings.owner)
            .trusting(trusted)
            .on_refusal(security.record.of_connections());
        let config = &settings.config;
        let options = StorageOptions {
            dir: settings.data_dir.clone(),
            map_size: config.database.map_size,
            verify: config.database.verify_at_start,
        };
        let (storage, unverified) = Storage::open_verify_later(&options, config.database.verify_first_up_to)
            .map_err(|error| data(error.into()))?;
        let reader = storage.reader();
        let costs = storage.costs();
        let (store, applied) = StoreActor::new(storage).map_err(data)?;
        let format = store.watch_format();
        let store =
            threads::start_actor(config, "store", async move || Some(store)).map_err(NodeError::Threads)?;

        let timekeeper = TimekeeperActor::default();
        let clock = timekeeper.clock();
        let timekeeper = timekeeper.start();
        let peer_clocks = ClockReporter::new(clock.clone(), timekeeper.clone().recipient());

        let configured = config.raft.peers.iter();
        let channels =
            Channels::with_configured(configured.map(|peer| (peer.id.clone(), peer.raft_addr.clone())))
                .secured(tls);
        let network = Network::new(identity.clone(), channels.clone())
            .with_rules_of(reader.clone())
            .with_clocks(peer_clocks.clone());
        let confirmations = network.confirmations();
        let (raft, lease, log) = start_raft(&settings, &identity, network, &store).await?;
        // Starting Raft may have applied entries, so the state shows its last change only from here on.
        if let Ok(counters) = reader.read(|view| view.counters()) {
            let unix_ms = counters.corrections.time_of(counters.last_stamp);
            timekeeper.do_send(BeginAfter { unix_ms });
        }

        // Monitor each directory separately, because an operator may have put them on different file systems.
        let dirs = vec![
            options.dir.join("lmdb"),
            log_dir(&options.dir),
            snapshot_dir(&options.dir),
        ];
        let space_monitor = SpaceMonitor::new(dirs, config.database.min_free_space, reader.clone());
        let space = space_monitor.measure(None).map_err(data)?;
        let core = Core {
            peers: GrpcPeers::new(identity.clone(), channels.clone()),
            settings,
            identity,
            channels,
            tickets,
            members: MembersWatch::default(),
            alone: AloneWatch::default(),
            raft,
            lease,
            confirmations,
            clock,
            peer_clocks,
            patience: log.patience(),
            log,
            connections: ConnectionMetrics::default(),
            store,
            applied,
            format,
            reader,
            costs,
            space_monitor,
            space: watch::Sender::new(space),
            security,
            is_standalone: false,
        };
        Ok((core, unverified))
    }

    /// Logs where the node serves, and whom it serves without a certificate.
    pub fn log_start(&self) {
        let settings = &self.settings;
        log::info!(
            "{} serves clients on {} and peers on {}, data in {}, incarnation {}",
            settings.name,
            settings.grpc_listen,
            settings.raft_listen,
            settings.data_dir.display(),
            self.identity.incarnation()
        );
        if self.security.open {
            log::warn!(
                "{} is open: everybody who reaches it can read, change and delete all files. Set security.tls to \
                 required, or name the cluster's networks in security.trusted_networks",
                settings.grpc_listen
            );
        } else if let Some(trusted) = self.channels.tls().trusted() {
            log::info!("without a certificate, this MetaServer admits {trusted}");
        }
    }

    /// The error for a failure in the data directory.
    pub fn data_error(&self, source: io::Error) -> NodeError {
        data_error(&self.settings, source)
    }
}

/// Opens the audit log, and loads the secret that encrypts the users' access keys.
fn security(settings: &NodeSettings, tls: &Tls, trusted: Option<&Trusted>) -> Result<Security, NodeError> {
    let logging = &settings.config.logging;
    let required = tls.mode() == Mode::Required;
    let listen: Result<SocketAddr, _> = settings.grpc_listen.parse();
    let is_local = listen.is_ok_and(|address| address.ip().is_loopback());
    Ok(Security {
        record: Recorder::open(logging.record.as_deref(), logging.record_keep).map_err(NodeError::Record)?,
        required,
        open: !required
            && !is_local
            && settings.owner.is_none()
            && trusted.is_none_or(Trusted::admits_everybody),
        old_clients: settings.old_clients(),
        secrets: Secrets::open(&settings.security().dir)?.map(Arc::new),
    })
}

fn data_error(settings: &NodeSettings, source: io::Error) -> NodeError {
    NodeError::Data {
        dir: settings.data_dir.clone(),
        source,
    }
}

/// Locks the data directory. Waits until its disk has enough space for a start.
pub(super) async fn lock_data_dir(settings: &NodeSettings) -> Result<Identity, NodeError> {
    let data = |source| data_error(settings, source);
    refuse_first_server(&settings.data_dir, &settings.config.database.dir).map_err(data)?;
    copies::check_unmarked(&settings.data_dir.join("raft")).map_err(data)?;
    space::wait_for_space(&settings.data_dir).await;
    Identity::open(&settings.data_dir, &settings.name).map_err(data)
}

/// The listening sockets of a node, and the threads that serve its clients.
pub(super) struct Listeners {
    pub grpc: TcpListener,
    pub raft: TcpListener,
    /// The separate port for old clients without TLS, if it is configured.
    pub for_old_clients: Option<(TcpListener, OldClients)>,
    /// The HTTP port for `/metrics`, `/live` and `/ready`, unless it is turned off.
    pub monitoring: Option<TcpListener>,
    pub threads: Threads,
}

impl Listeners {
    pub async fn bind(settings: &NodeSettings) -> Result<Self, NodeError> {
        let grpc = listen(&settings.grpc_listen).await?;
        let raft = listen(&settings.raft_listen).await?;
        let address = grpc.local_addr().map_err(|source| NodeError::Listen {
            addr: settings.grpc_listen.clone(),
            source,
        })?;
        let for_old_clients = match settings.old_clients() {
            None => None,
            Some(old_clients) => {
                let port = port_for_old_clients(address.port()).map_err(|why| NodeError::Listen {
                    addr: settings.grpc_listen.clone(),
                    source: io::Error::other(why),
                })?;
                let address = SocketAddr::new(address.ip(), port).to_string();
                Some((listen(&address).await?, old_clients))
            }
        };
        Ok(Listeners {
            for_old_clients,
            grpc,
            raft,
            monitoring: monitoring::listen(settings.config.monitoring.port, address).await?,
            threads: Threads::start(threads::for_clients(&settings.config), "grpc")
                .map_err(NodeError::Threads)?,
        })
    }
}

pub(super) async fn listen(addr: &str) -> Result<TcpListener, NodeError> {
    let bound = match addr.parse() {
        Ok(address) => minfs_daemon::host::listener::bind(address).await,
        Err(_) => TcpListener::bind(addr).await,
    };
    bound.map_err(|source| NodeError::Listen {
        addr: addr.to_owned(),
        source,
    })
}

async fn start_raft(
    settings: &NodeSettings,
    identity: &Identity,
    network: Network,
    store: &Addr<StoreActor>,
) -> Result<(Raft, GrantedLease, LogStore), NodeError> {
    let timing = settings.config.raft.timing();
    let raft_config = openraft_config(&RaftSettings {
        heartbeat: timing.heartbeat_interval,
        election_min: timing.election_timeout_min,
        election_max: timing.election_timeout_max,
        entries_kept: settings.config.raft.snapshot_threshold,
        elects: false,
    })
    .map_err(|error| NodeError::Raft(error.to_string()))?;
    let log_dir = log_dir(&settings.data_dir);
    let limits = LogLimits::keeping(settings.config.raft.snapshot_threshold);
    let data = |source| data_error(settings, source);
    let mut log = LogStore::open(&log_dir, limits).map_err(data)?;
    let vote = log.read_vote().await.map_err(data)?;
    let lease = GrantedLease::open(
        &settings.data_dir,
        identity.incarnation(),
        vote,
        timing.election_timeout_max,
    )
    .map_err(data)?;
    let state = state_port(store);
    snapshot_if_ahead_of_log(&mut log, &state).await.map_err(data)?;
    let network = network.with_patience(log.patience());
    let state_machine = StateMachine::new(state, log.clone());
    start_openraft(
        identity.incarnation(),
        raft_config,
        network,
        log.clone(),
        state_machine,
    )
    .await
    .map(|raft| (raft, lease, log))
    .map_err(NodeError::Raft)
}
