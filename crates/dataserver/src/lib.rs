//! The DataServer stores blocks of file content on one disk, and serves them to clients. It reports its blocks to the
//! leading MetaServer, and executes the leader's *orders* to copy or delete blocks. It identifies blocks by number
//! only.
//!
//! Begin at [`DataServer`], which starts and connects all parts. `src/bin/dataserver.rs` and `minfs server` run it, and
//! tests run several in one process. The crate depends on the client library and the protocol, but not on the
//! MetaServer's code.
//!
//! The modules, in reading order:
//!
//! 1. [`settings`] defines the command line.
//! 2. [`block_store`] stores blocks with checksums, in packs and in separate files.
//! 3. `pipeline` writes a block to several DataServers, and `fetch` copies a block from another one. They use
//!    `members`, `peers` and `liveness`.
//! 4. `incoming` accepts connections, and `shares` and `admission` limit each client's resources. `guard` and
//!    `block_states` authorize requests.
//! 5. `service`, `upload`, `download` and `small_blocks` implement the gRPC services. `direct_reads` and
//!    `direct_writes` transfer blocks without gRPC, and `local` serves a client in the same process.
//! 6. `assembler` builds patched and erasure-coded blocks from their parts.
//! 7. `heartbeat` reports to the leader, and `orders` executes the leader's orders. `meta_servers` remembers the
//!    MetaServers' addresses, and `registration` announces this server in etcd.
//! 8. `identity`, `owning_cluster`, `blank`, `copies`, `offer` and `served` protect against a wrong cluster, an
//!    unmounted disk, and cloned or outdated data directories.
//! 9. `scrubber` and `checker` find damaged and wrong replicas, and `surplus` removes bytes that belong to no file.
//! 10. `monitoring` provides metrics and readiness.

mod admission;
mod assembler;
mod blank;
mod block_states;
pub mod block_store;
mod checker;
mod conversion_pace;
mod copies;
mod direct_reads;
mod direct_writes;
mod download;
mod fetch;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod guard;
mod heartbeat;
mod identity;
mod incoming;

mod liveness;
mod local;
mod members;
mod meta_servers;
mod monitoring;
mod offer;
mod orders;
mod owning_cluster;
mod peers;
mod pipeline;
mod registration;
mod rewrite;
mod scrubber;
mod served;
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

use futures::future::BoxFuture;
use minfs_client::{Client, Options, Source};
use minfs_daemon::logging::LoggingError;
use minfs_daemon::monitoring::ListenError;
use minfs_daemon::record::{self, Recorder};
use minfs_security::accounts::Owner;
use minfs_security::old_clients::OldClients;
use minfs_security::tickets::TicketKeys;
use minfs_security::{Mode, Role, Tls, TlsError};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout};

use self::blank::Blank;
use self::block_store::BlockStore;
use self::copies::CopyCheck;
use self::guard::Guard;
use self::heartbeat::{HeartbeatSchedule, HeartbeatSender};
use self::incoming::Ports;
use self::members::Members;
use self::monitoring::Monitor;
use self::orders::Orders;
use self::owning_cluster::OwningCluster;
use self::peers::{OwnAddress, Peers};
use self::registration::Registration;
use self::rewrite::Rewriter;
use self::scrubber::Pace;
use self::served::Served;
use self::service::Service;
pub use self::settings::{Arguments, Settings};

/// How often the DataServer checks whether a pack (a file that holds many small blocks) should be compacted.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
/// The rate limit of compaction, in bytes per second.
const COMPACTION_RATE: u64 = 32 << 20;

/// The longest interval between two health probes of the disk. If the heartbeat interval is shorter, that is used
/// instead.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a rescan of the block files is at least this many times the rescan's duration, so rescans take at
/// most 1% of the time.
const RESCAN_SHARE: u32 = 100;

/// The metadata files in the data directory whose [checksums](minfs_daemon::checksum) are verified at startup.
pub const SMALL_FILES: [&str; 5] = ["id", "cluster", "former-epochs", "served", "address"];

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
    /// The audit log cannot be opened.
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
    states: block_states::BlockStates,
    record: Recorder,
    stop_timeout: Duration,
    stop_serving: Option<oneshot::Sender<()>>,
    serving: JoinHandle<()>,
    is_copy: watch::Receiver<Option<String>>,
    stop_reporting: watch::Sender<bool>,
    /// The tasks that send heartbeats and keep the registration in etcd. On a clean shutdown, both announce that this
    /// DataServer is leaving.
    reporting: Vec<JoinHandle<()>>,
    /// The background tasks: the leader's copy and delete orders, scrubbing, rescans, compaction and monitoring.
    tasks: JoinSet<()>,
}

impl DataServer {
    /// Opens the data directory, starts listening, and begins to send heartbeats. This succeeds even if no MetaServer
    /// is reachable.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(settings: Settings) -> BoxFuture<'static, Result<DataServer, StartError>> {
        Box::pin(Self::starting(settings, None, false, None))
    }

    /// Starts a DataServer as part of `minfs server`. It skips the startup check for a cloned data directory, which the
    /// MetaServer does in that case.
    ///
    /// If `owner` is given, all local accounts except the owner and root need tickets to access blocks.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_for(
        settings: Settings,
        owner: Option<Owner>,
    ) -> BoxFuture<'static, Result<DataServer, StartError>> {
        // Boxed, so that the server is compiled here, and not in each program that starts it.
        Box::pin(Self::starting(settings, owner, true, None))
    }

    /// Starts the DataServer for one of several disks of `minfs server`, like [`Self::start_for`]. `siblings` contains
    /// the addresses of the other disks' DataServers. Any account may have its writes forwarded to those addresses.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_beside(
        settings: Settings,
        owner: Option<Owner>,
        siblings: watch::Receiver<Vec<String>>,
    ) -> BoxFuture<'static, Result<DataServer, StartError>> {
        Box::pin(Self::starting(settings, owner, true, Some(siblings)))
    }

    /// Returns a handle for in-process access to the blocks, to pass to
    /// [`Client::with_local`](minfs_client::Client::with_local). It bypasses ticket checks, so its holder can read
    /// every block.
    pub fn shortcut(&self) -> Arc<dyn minfs_client::LocalDataServer> {
        Arc::new(local::Local {
            address: self.addr.clone(),
            store: self.store.clone(),
            blank: self.blank.clone(),
            states: self.states.clone(),
        })
    }

    async fn starting(
        settings: Settings,
        owner: Option<Owner>,
        standalone: bool,
        siblings: Option<watch::Receiver<Vec<String>>>,
    ) -> Result<DataServer, StartError> {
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
        let copy_check = Arc::new(CopyCheck::new(settings.data_dir.clone(), id.clone(), tls.clone()));
        if !standalone {
            let refused = refuse_copy(&copy_check, &settings, &id, &source, &tls).await;
            if refused.is_err() {
                offer_at_start(&store, &id, &owning_cluster, &source, &tls).await;
            }
            refused?;
        }
        let addr = settings.listen;
        let listen_error = |source| StartError::Listen { addr, source };
        let listener = minfs_daemon::listener::bind(addr).await.map_err(listen_error)?;
        let local_addr = listener.local_addr().map_err(listen_error)?;
        let monitoring = minfs_daemon::monitoring::listen(settings.monitoring_port, local_addr).await?;
        let addr = advertised(&settings, local_addr);
        // `minfs server` assigns the addresses and directories of its DataServers itself.
        if !standalone {
            copy_check.store_address(&addr);
        }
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
        // While a cluster is being migrated to TLS (optional mode), old clients still connect without tickets.
        let (tickets, members) = match tls.mode() {
            Mode::Required => (TicketKeys::needed(), Members::of_secured_cluster()),
            Mode::Off | Mode::Optional => (TicketKeys::not_needed(), Members::default()),
        };
        let peers = Peers::new(own_address, tls.clone(), members.clone());
        let copies = Arc::new(Semaphore::new(settings.max_copies));
        let mut tasks = JoinSet::new();
        let of_orders = tickets.clone();
        // If a local account owns this server (`minfs server`), clients need tickets, but copy and delete orders do
        // not. Those orders come from the owner's MetaServer, which may have no secret to sign tickets with.
        let tickets = match owner {
            Some(_) if !tickets.are_needed() => TicketKeys::needed(),
            Some(_) | None => tickets,
        };
        let blank = Blank::new(owning_cluster.cluster().is_none() && store.counts() == (0, 0));
        let mut service = Service::new(
            store.clone(),
            peers,
            settings.max_writes,
            copies.clone(),
            settings.stall_timeout,
            Guard {
                tickets: tickets.clone(),
                record: record.clone(),
                siblings,
                ..Guard::default()
            },
        );
        service.blank = blank.clone();
        let (surplus, assembler) = (service.guard.surplus.clone(), service.assembler.clone());
        let checker = service.checker.clone();
        let orders = Orders::start(
            &service,
            orders::CopyLimits {
                permits: copies,
                workers: settings.max_copies,
            },
            of_orders,
            &mut tasks,
        );
        let states = service.guard.states.clone();
        let (stop_serving, stopped) = oneshot::channel();
        let ports = Ports {
            copies: Some(copy_check.clone()),
            ..Ports::new()
        };
        if !settings.legacy_networks.is_empty() {
            let old_clients = OldClients {
                networks: settings.legacy_networks.clone(),
                ..OldClients::default()
            };
            let tls = tls.for_old_clients(old_clients);
            tasks.spawn(ports.serve_old_clients(&service, tls, &addr, local_addr).await?);
        }
        let stopped = Box::pin(async { drop(stopped.await) });
        let serving = tokio::spawn(ports.serve("clients", listener, service, tls.clone(), stopped)?);
        let problem = watch::Sender::new(Some("no heartbeat was sent yet".to_owned()));
        let scrub = watch::Sender::new(scrubber::ScrubPosition::open(&store));
        if let Some(listener) = monitoring {
            let monitor = Monitor {
                problem: problem.subscribe(),
                scrub: scrub.subscribe(),
                store: store.clone(),
                orders: orders.clone(),
                checker: checker.clone(),
                calls: ports.calls,
                at_rest: settings.at_rest.clone(),
                tls: tls.clone(),
            };
            tasks.spawn(minfs_daemon::monitoring::serve(
                listener,
                Box::new(monitor),
                ports.connections,
            ));
        }
        let (found_copy, is_copy) = watch::channel(None);
        let sender = HeartbeatSender {
            copies: copy_check,
            checker: checker.clone(),
            log: minfs_daemon::logging::LogThrottle::new(),
            is_copy: found_copy,
            served: Served::open(&settings.data_dir),
            is_standalone: standalone,
            id: id.clone(),
            addr: addr.clone(),
            zone: settings.zone.clone(),
            at_rest: settings.at_rest.clone(),
            source,
            metaservers: settings.metaservers.clone(),
            blank: blank.clone(),
            tls: tls.clone(),
            tickets,
            members,
            surplus,
            states: states.clone(),
            assembler,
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
            let (intact, scrubbed) = tokio::sync::mpsc::channel(checker::MAX_WAITING);
            tasks.spawn(scrubber::run(
                store.clone(),
                settings.scrub_rate,
                settings.scrub_interval,
                scrub,
                intact,
            ));
            tasks.spawn(checker.compare_scrubbed(scrubbed));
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
            states,
            record,
            stop_timeout: settings.stop_timeout,
            stop_serving: Some(stop_serving),
            serving,
            is_copy,
            stop_reporting,
            reporting,
            tasks,
        })
    }

    /// Returns the id of this DataServer in the cluster.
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

    /// Completes if a disk is mounted over the data directory while the directory is still empty and not accepted by a
    /// cluster. The caller should then restart the DataServer, so that it uses the disk.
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
        let ended = tokio::select! {
            ended = &mut self.serving => ended,
            Ok(why) = self.is_copy.wait_for(Option::is_some) => return why.clone().unwrap_or_default(),
        };
        match ended {
            Ok(()) => "the gRPC server ended".to_owned(),
            Err(e) => format!("the gRPC server ended: {e}"),
        }
    }

    /// Shuts down cleanly: tells the leader and etcd that this DataServer is leaving, stops accepting requests, waits
    /// up to `stop_timeout` for running requests, and releases the data directory.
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

/// Returns the address that this DataServer advertises to the cluster, given the address that it listens on.
fn advertised(settings: &Settings, listening: SocketAddr) -> String {
    settings
        .advertise
        .clone()
        .unwrap_or_else(|| match listening.ip() {
            ip if ip.is_unspecified() || ip == minfs_proto::address::localhost() => {
                format!("localhost:{}", listening.port())
            }
            _ => listening.to_string(),
        })
}

/// Fails if the data directory is a clone of a running DataServer's directory, and reports the conflict to the leader.
async fn refuse_copy(
    check: &CopyCheck,
    settings: &Settings,
    id: &str,
    source: &Source,
    tls: &Tls,
) -> Result<(), StartError> {
    let addr = advertised(settings, settings.listen);
    // If this directory is a clone, the DataServer that was cloned may just be restarting. Wait for it only if the port
    // is fixed, because otherwise it would not return to its old address.
    let has_port = settings.listen.port() != 0;
    let patience = if has_port {
        copies::RESTART_TIME
    } else {
        Duration::ZERO
    };
    let checked = check.before_start(&addr, patience).await;
    // Report the duplicate id by sending the leader a sign-off (a final heartbeat). Skip that if this clone has the
    // same address as the DataServer that was cloned, because the leader would then consider that DataServer stopped.
    if checked.is_err() && has_port && check.former_address().is_some_and(|former| former != addr) {
        let options = Options {
            tls: tls.clone(),
            ..Options::default()
        };
        heartbeat::sign_off(Client::connect(source.clone(), options), id.to_owned(), addr).await;
    }
    checked.map_err(StartError::Store)
}

/// Offers the blocks of a data directory that may not serve, because another one has its id.
async fn offer_at_start(store: &BlockStore, id: &str, owner: &OwningCluster, source: &Source, tls: &Tls) {
    let options = Options {
        tls: tls.clone(),
        ..Options::default()
    };
    match Client::connect(source.clone(), options).await {
        Ok(client) => {
            let client = client.for_data_server(Served::open(store.dir()).subscribe());
            offer::offer_blocks(&client, store, id, owner.cluster().unwrap_or_default()).await;
        }
        Err(error) => {
            log::error!("the blocks of this data directory are not offered to the cluster: {error}")
        }
    }
}

/// Opens the data directory of the DataServer with the `given` id.
async fn open(
    settings: &Settings,
    given: Option<String>,
) -> Result<(BlockStore, OwningCluster, String), StartError> {
    let (dir, reserve) = (settings.data_dir.clone(), settings.reserved_space);
    let (port, return_to) = (settings.listen.port(), settings.return_to.clone());
    let opened = tokio::task::spawn_blocking(move || {
        let store = BlockStore::open(&dir, reserve)?;
        for name in SMALL_FILES {
            minfs_daemon::checksum::verify(&dir.join(name)).inspect(|warning| log::warn!("{warning}"));
        }
        let mut owning_cluster = OwningCluster::open(&dir)?;
        if let Some(cluster) = return_to {
            owning_cluster.return_to(cluster.trim())?;
        }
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
    // The first rescan reads the footer of every block file, so it is unusually slow. Do not derive the first pause
    // from its duration.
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
