//! The DataServer stores blocks on a disk, serves them to clients, and carries out the leader's orders.
//!
//! It depends on the client and the protocol, not on the MetaServer. In reading order:
//!
//! 1. [`settings`]: the command line
//! 2. [`block_store`]: blocks in packs and files, with checksums; the only part that accesses the disk
//! 3. `members`, `peers`, `liveness`, `pipeline`, `fetch`: writing a block to several DataServers, and copying one from another
//! 4. `incoming`, `shares`, `admission`, `guard`, `upload`, `service`, `small_blocks`: the connections, what each client may take, the
//!    check of tickets, and the gRPC services
//! 5. `identity`, `owning_cluster`, `blank`, `meta_servers`, `heartbeat`, `orders`: reports to the leader, and the leader's orders
//! 6. `registration`: the key in etcd
//! 7. `scrubber`: finds silent damage; `surplus`: removes bytes that belong to no file
//! 8. `monitoring`: metrics, and whether this DataServer can serve
//!
//! [`DataServer`] starts and connects these parts. `src/bin/dataserver.rs` runs one; tests run several in one
//! process.

mod admission;
mod blank;
pub mod block_store;
mod direct_reads;
mod fetch;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod guard;
mod heartbeat;
mod identity;
mod incoming;
mod liveness;
mod members;
mod meta_servers;
mod monitoring;
mod orders;
mod owning_cluster;
mod peers;
mod pipeline;
mod registration;
mod rewrite;
mod scrubber;
mod service;
pub mod settings;
mod shares;
mod small_blocks;
mod surplus;
#[cfg(any(test, feature = "testing"))]
#[allow(missing_docs, clippy::new_without_default, clippy::unwrap_used)]
pub mod testing;
#[cfg(test)]
mod tests;
mod upload;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use minfs_client::Source;
use minfs_daemon::calls::{Calls, Measured};
use minfs_daemon::logging::LoggingError;
use minfs_daemon::monitoring::ListenError;
use minfs_daemon::record::{self, Recorder};
use minfs_proto::DESCRIPTORS;
use minfs_proto::blocks::blocks_server::BlocksServer;
use minfs_proto::channel::MAX_FRAME;
use minfs_proto::dfs::data_server_service_server::DataServerServiceServer;
use minfs_security::accounts::Owner;
use minfs_security::old_clients::{OldClients, address_for_old_clients, port_for_old_clients};
use minfs_security::tickets::TicketKeys;
use minfs_security::{Mode, Role, Tls, TlsError};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tonic::server::NamedService;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder as Reflection;

use self::admission::Admission;
use self::blank::Blank;
use self::block_store::BlockStore;
use self::direct_reads::DirectReads;
use self::guard::Guard;
use self::heartbeat::{HeartbeatSchedule, HeartbeatSender};
use self::incoming::Connection;
use self::liveness::HealthChecks;
use self::members::Members;
use self::monitoring::Monitor;
use self::orders::Orders;
use self::owning_cluster::OwningCluster;
use self::peers::{CONNECTION_WINDOW, OwnAddress, Peers, STREAM_WINDOW};
use self::registration::Registration;
use self::rewrite::Rewriter;
use self::scrubber::Pace;
use self::service::{CLIENT_TIMEOUT_FACTOR, Service};
pub use self::settings::{Arguments, Settings};
use self::small_blocks::SmallBlocks;

/// Interval and timeout of keep-alive pings to clients.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The most calls at once on one connection. Further ones wait in the client.
const MAX_CALLS: u32 = 1024;

/// How often the DataServer looks for packs with deleted blocks, and how many bytes per second it moves then.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
/// See [`COMPACTION_INTERVAL`].
const COMPACTION_RATE: u64 = 32 << 20;

/// The longest time between two probes of the disk. There is one for each heartbeat if these come more often.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// A rescan takes at most one part in [`RESCAN_SHARE`] of the time.
const RESCAN_SHARE: u32 = 20;

/// Why a DataServer did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No MetaServer and no etcd is configured.
    #[error("neither --metaserver nor --etcd is given")]
    NobodyToReportTo,
    /// The data directory cannot be used.
    #[error("{0}")]
    Store(io::Error),
    /// The port cannot be used.
    #[error("cannot listen on {addr}: {source}")]
    Listen {
        /// The listen address.
        addr: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The port for monitoring cannot be used.
    #[error("{0} (--monitoring-port)")]
    Monitoring(#[from] ListenError),
    /// The certificates cannot be used.
    #[error("{0} (--security-dir)")]
    Tls(#[from] TlsError),
    /// The record cannot be opened.
    #[error("{0} (--record)")]
    Record(#[from] LoggingError),
    /// The gRPC server cannot be created.
    #[error("gRPC server: {0}")]
    Grpc(String),
}

/// A running DataServer. Dropping it stops it at once, like a crash. [`stop`](Self::stop) shuts it down
/// cleanly.
#[derive(Debug)]
pub struct DataServer {
    id: String,
    addr: String,
    local_addr: SocketAddr,
    store: BlockStore,
    blank: Blank,
    record: Recorder,
    stop_timeout: Duration,
    stop_serving: Option<oneshot::Sender<()>>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
    stop_reporting: watch::Sender<bool>,
    /// The heartbeat and the registration in etcd. Both sign off at a clean stop.
    reporting: Vec<JoinHandle<()>>,
    /// Orders, scrubber, rescans, monitoring.
    tasks: JoinSet<()>,
}

impl DataServer {
    /// Opens the data directory, listens, and starts to report. It also starts when no MetaServer answers.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start(settings: Settings) -> Result<DataServer, StartError> {
        DataServer::start_for(settings, None).await
    }

    /// The same. With an `owner`, all accounts but this one and root need tickets.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn start_for(settings: Settings, owner: Option<Owner>) -> Result<DataServer, StartError> {
        let source = match (settings.metaservers.is_empty(), settings.etcd.is_empty()) {
            (false, _) => Source::Servers(meta_servers::recall(&settings.data_dir, &settings.metaservers)),
            (true, false) => Source::Etcd(settings.etcd.clone()),
            (true, true) => return Err(StartError::NobodyToReportTo),
        };
        let tls = Tls::open_server(&settings.security, Role::DataServer, settings.id.as_deref())?;
        let record = Recorder::open(settings.record.as_deref(), record::KEEP)?;
        let tls = tls.owned_by(owner).on_refusal(record.of_connections());
        // The cluster knows this DataServer by the name in its certificate.
        let given = tls
            .identity()
            .map(|identity| identity.name)
            .or(settings.id.clone());
        let (store, owning_cluster, id) = open(&settings, given).await?;
        let addr = settings.listen;
        let listen_error = |source| StartError::Listen { addr, source };
        let listener = minfs_daemon::listener::bind(addr).await.map_err(listen_error)?;
        let local_addr = listener.local_addr().map_err(listen_error)?;
        let monitoring = minfs_daemon::monitoring::listen(settings.monitoring_port, local_addr).await?;
        let port = local_addr.port();
        let addr = settings
            .advertise
            .clone()
            .unwrap_or_else(|| match local_addr.ip() {
                ip if ip.is_unspecified() || ip == minfs_proto::address::localhost() => {
                    format!("localhost:{port}")
                }
                _ => local_addr.to_string(),
            });
        log_start(&id, &addr, &store, &owning_cluster);
        if tls.mode() != Mode::Required && !local_addr.ip().is_loopback() {
            log::warn!(
                "{local_addr} is open: everybody who reaches it can read, change and delete all blocks. Start this \
                 DataServer with --tls required"
            );
        }

        let own_address = OwnAddress {
            advertised: addr.clone(),
            listening: local_addr,
        };
        // While a cluster is switched over, old clients come without tickets.
        let (tickets, members) = match tls.mode() {
            Mode::Required => (TicketKeys::needed(), Members::of_secured_cluster()),
            Mode::Off | Mode::Optional => (TicketKeys::not_needed(), Members::default()),
        };
        let peers = Peers::new(own_address, tls.clone(), members.clone());
        let copies = Arc::new(Semaphore::new(settings.max_copies));
        let mut tasks = JoinSet::new();
        let orders = Orders::start(
            store.clone(),
            peers.clone(),
            copies.clone(),
            settings.max_copies,
            settings.stall_timeout,
            tickets.clone(),
            &mut tasks,
        );
        // The orders come from the owner's MetaServer, which may have no secret for tickets.
        let tickets = match owner {
            Some(_) if !tickets.are_needed() => TicketKeys::needed(),
            Some(_) | None => tickets,
        };
        let blank = Blank::new(owning_cluster.cluster().is_none() && store.counts() == (0, 0));
        let mut service = Service::new(
            store.clone(),
            peers,
            settings.max_writes,
            copies,
            settings.stall_timeout,
            Guard {
                tickets: tickets.clone(),
                record: record.clone(),
                ..Guard::default()
            },
        );
        service.blank = blank.clone();
        let surplus = service.guard.surplus.clone();
        let (stop_serving, stopped) = oneshot::channel();
        let services = [
            DataServerServiceServer::<Service>::NAME,
            BlocksServer::<SmallBlocks>::NAME,
        ];
        let calls = Calls::of(&DESCRIPTORS, &services);
        if !settings.legacy_networks.is_empty() {
            let old_clients = OldClients {
                networks: settings.legacy_networks.clone(),
                ..OldClients::default()
            };
            tasks.spawn(
                serve_old_clients(
                    &service,
                    &calls,
                    tls.for_old_clients(old_clients),
                    &addr,
                    local_addr,
                )
                .await?,
            );
        }
        let direct_reads = DirectReads::new(service.clone(), calls.clone());
        let incoming = incoming::incoming(listener, tls.clone(), direct_reads);
        let serving = tokio::spawn(serve(service, &calls, incoming, stopped)?);
        let problem = watch::Sender::new(Some("no heartbeat was sent yet".to_owned()));
        if let Some(listener) = monitoring {
            let monitor = Monitor {
                problem: problem.subscribe(),
                store: store.clone(),
                orders: orders.clone(),
                calls,
                tls: tls.clone(),
            };
            tasks.spawn(minfs_daemon::monitoring::serve(listener, monitor));
        }
        let sender = HeartbeatSender {
            id: id.clone(),
            addr: addr.clone(),
            zone: settings.zone.clone(),
            source,
            metaservers: settings.metaservers.clone(),
            blank: blank.clone(),
            tls: tls.clone(),
            tickets,
            members,
            surplus,
            store: store.clone(),
            orders,
            rewriter: Rewriter::start(&mut tasks),
            owning_cluster,
            schedule: HeartbeatSchedule::new(settings.heartbeat_interval),
            problem,
        };
        let (stop_reporting, stop_requested) = watch::channel(false);
        let mut reporting = vec![tokio::spawn(sender.run(stop_requested.clone()))];
        tasks.spawn(
            store
                .disk()
                .clone()
                .watch(settings.heartbeat_interval.min(PROBE_INTERVAL)),
        );
        tasks.spawn(rescan(store.clone(), settings.rescan_interval));
        tasks.spawn(compact(store.clone()));
        if settings.scrub_rate > 0 {
            tasks.spawn(scrubber::run(
                store.clone(),
                settings.scrub_rate,
                settings.scrub_interval,
            ));
        }
        if !settings.etcd.is_empty() {
            let registration = Registration {
                endpoints: settings.etcd,
                tls,
                prefix: settings.etcd_prefix,
                id: id.clone(),
                addr: addr.clone(),
            };
            reporting.push(tokio::spawn(registration.run(stop_requested)));
        }
        Ok(DataServer {
            id,
            addr,
            local_addr,
            store,
            blank,
            record,
            stop_timeout: settings.stop_timeout,
            stop_serving: Some(stop_serving),
            serving,
            stop_reporting,
            reporting,
            tasks,
        })
    }

    /// Its id in the cluster.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The advertised address, `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// The listen address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        self.store.dir()
    }

    /// The block store.
    pub fn store(&self) -> &BlockStore {
        &self.store
    }

    /// Waits until a disk is mounted on the data directory while that is still blank. A new start then uses the disk.
    pub fn disk_mounted(&self) -> impl Future<Output = ()> + use<> {
        let (disk, blank) = (self.store.disk().clone(), self.blank.clone());
        async move {
            while blank.is_blank() {
                if disk.is_replaced() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
            std::future::pending().await
        }
    }

    /// Waits until the server ends on its own, and returns the reason.
    pub async fn failed(&mut self) -> String {
        match (&mut self.serving).await {
            Ok(Ok(())) => "the gRPC server ended".to_owned(),
            Ok(Err(e)) => format!("the gRPC server ended: {e}"),
            Err(e) => format!("the gRPC server ended: {e}"),
        }
    }

    /// Stops cleanly: signs off at the leader and in etcd, accepts no more requests, waits for running ones
    /// (at most `stop_timeout`), and releases the data directory.
    pub async fn stop(mut self) {
        log::info!("stopping");
        // No heartbeat may follow the sign-off, or the leader would send clients here again.
        let _ = self.stop_reporting.send(true);
        for task in &mut self.reporting {
            let _ = task.await;
        }
        self.tasks.shutdown().await;
        if let Some(stop) = self.stop_serving.take() {
            let _ = stop.send(());
        }
        if timeout(self.stop_timeout, &mut self.serving).await.is_err() {
            log::warn!("requests were still running after {:?}", self.stop_timeout);
        }
        let store = self.store.clone();
        let _ = tokio::task::spawn_blocking(move || store.close()).await;
        self.record.flush();
        log::info!("stopped");
    }
}

impl Drop for DataServer {
    fn drop(&mut self) {
        self.serving.abort();
        self.reporting.iter().for_each(JoinHandle::abort);
        // Running requests fail because the store is closed.
        self.store.close();
    }
}

/// Opens the data directory of the DataServer with the `given` id.
async fn open(
    settings: &Settings,
    given: Option<String>,
) -> Result<(BlockStore, OwningCluster, String), StartError> {
    let (dir, reserve) = (settings.data_dir.clone(), settings.reserved_space);
    let port = settings.listen.port();
    let opened = tokio::task::spawn_blocking(move || {
        let store = BlockStore::open(&dir, reserve)?;
        let owning_cluster = OwningCluster::open(&dir)?;
        let given = given.or_else(|| identity::of_first_release(&dir, port));
        let id = identity::identity(&dir, given.as_deref())?;
        Ok((store, owning_cluster, id))
    });
    let opened = opened.await.unwrap_or_else(|ended| Err(io::Error::other(ended)));
    opened.map_err(StartError::Store)
}

fn log_start(id: &str, addr: &str, store: &BlockStore, owning_cluster: &OwningCluster) {
    let (good, corrupt) = store.counts();
    let space = match store.space() {
        Ok(space) => format!("{} of {} MiB free", space.free >> 20, space.total >> 20),
        Err(e) => e.to_string(),
    };
    log::info!(
        "DataServer {id} at {addr}: {good} blocks, {corrupt} damaged, in {} ({space}), cluster {}",
        store.dir().display(),
        owning_cluster.cluster().unwrap_or("unknown")
    );
}

fn serve(
    service: Service,
    calls: &Calls,
    incoming: impl Stream<Item = io::Result<Connection>> + Send + 'static,
    stop: oneshot::Receiver<()>,
) -> Result<impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static, StartError> {
    let grpc_error = |e: tonic_reflection::server::Error| StartError::Grpc(e.to_string());
    let health = HealthServer::new(HealthChecks::new(service.store.disk().clone()));
    let admission = Admission::new(
        service.memory.clone(),
        service.stall_timeout * CLIENT_TIMEOUT_FACTOR,
    );
    let service = Arc::new(service);
    let small_blocks = BlocksServer::new(SmallBlocks(service.clone()));
    let router = Server::builder()
        .max_frame_size(MAX_FRAME)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(MAX_CALLS)
        // Detects clients that disappeared without closing the connection.
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .layer(InterceptorLayer::new(incoming::identify))
        .layer(admission)
        .add_service(Measured::new(DataServerServiceServer::from_arc(service), calls))
        .add_service(Measured::new(small_blocks, calls))
        .add_service(health)
        .add_service(reflection().build_v1().map_err(grpc_error)?)
        .add_service(reflection().build_v1alpha().map_err(grpc_error)?);
    Ok(router.serve_with_incoming_shutdown(incoming, async {
        // The sender was dropped: the task will be aborted.
        if stop.await.is_err() {
            std::future::pending::<()>().await;
        }
    }))
}

/// Serves the old clients of a secured cluster on a port of their own. What they write goes to the ports for old clients of
/// the other DataServers.
async fn serve_old_clients(
    service: &Service,
    calls: &Calls,
    tls: Tls,
    advertised: &str,
    mut listening: SocketAddr,
) -> Result<impl Future<Output = ()> + Send + 'static, StartError> {
    let addr = listening;
    let listen_error = |source| StartError::Listen { addr, source };
    let port = port_for_old_clients(addr.port()).map_err(|why| listen_error(io::Error::other(why)))?;
    listening.set_port(port);
    let listener = minfs_daemon::listener::bind(listening)
        .await
        .map_err(listen_error)?;
    let own_address = OwnAddress {
        advertised: address_for_old_clients(advertised),
        listening,
    };
    let members = service.peers.members.for_old_clients();
    let service = service.for_old_clients(Peers::new(own_address, Tls::off(), members));
    let direct_reads = DirectReads::new(service.clone(), calls.clone());
    let incoming = incoming::incoming(listener, tls, direct_reads);
    let (never, stopped) = oneshot::channel();
    let served = serve(service, calls, incoming, stopped)?;
    Ok(async move {
        let _never = never;
        if let Err(error) = served.await {
            log::error!("old clients are not served any more: {error}");
        }
    })
}

fn reflection() -> Reflection<'static> {
    let ours =
        Reflection::configure().register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    DESCRIPTORS
        .into_iter()
        .fold(ours, Reflection::register_encoded_file_descriptor_set)
}

/// Frees the space of deleted small blocks.
async fn compact(store: BlockStore) {
    let pace = Pace::new(COMPACTION_RATE);
    loop {
        let begun = store.clone();
        let mut compaction = match tokio::task::spawn_blocking(move || begun.compact()).await {
            Ok(Ok(compaction)) => compaction,
            Ok(Err(e)) => {
                log::warn!("the space of deleted blocks cannot be freed: {e}");
                None
            }
            Err(_) => return,
        };
        while let Some(mut running) = compaction.take() {
            let began = Instant::now();
            let step = tokio::task::spawn_blocking(move || running.step().map(|bytes| (bytes, running)));
            match step.await {
                Ok(Ok((Some(bytes), same))) => {
                    compaction = Some(same);
                    tokio::time::sleep(pace.pause(bytes, began.elapsed())).await;
                }
                Ok(Ok((None, _))) => (),
                Ok(Err(e)) => log::warn!("the space of deleted blocks cannot be freed: {e}"),
                Err(_) => return,
            }
        }
        tokio::time::sleep(COMPACTION_INTERVAL).await;
    }
}

/// Regularly checks for changes that other programs made to the block files. The first check starts at once.
async fn rescan(store: BlockStore, interval: Duration) {
    // The first rescan reads every footer. Its duration says nothing about the next one.
    let mut share = 0;
    loop {
        let began = Instant::now();
        let scanning = {
            let store = store.clone();
            tokio::task::spawn_blocking(move || store.rescan())
        };
        match scanning.await {
            Ok(Ok(found)) if found == Default::default() => (),
            Ok(Ok(found)) => log::warn!(
                "another program changed the block files: {} removed, {} added, {} damaged",
                found.vanished,
                found.appeared,
                found.damaged
            ),
            Ok(Err(e)) => log::warn!("the blocks cannot be listed: {e}"),
            Err(_) => return,
        }
        let took = began.elapsed();
        tokio::time::sleep_until(began + took + interval.max(took * share)).await;
        share = RESCAN_SHARE;
    }
}
