//! The DataServer stores blocks on a disk, serves them to clients, and carries out the leader's orders.
//!
//! It depends on the client and the protocol, not on the MetaServer. In reading order:
//!
//! 1. [`settings`]: the command line
//! 2. [`block_store`]: blocks in packs and files, with checksums; the only part that accesses the disk
//! 3. `members`, `peers`, `liveness`, `pipeline`, `fetch`: writing a block to several DataServers, and copying one from another
//! 4. `incoming`, `shares`, `admission`, `block_states`, `guard`, `upload`, `download`, `service`, `small_blocks`: the connections, what each client may take, the
//!    check of tickets, and the gRPC services; `assembler`: patched blocks for clients that know no extents; `local`: for a
//!    client in the same process
//! 5. `identity`, `owning_cluster`, `blank`, `copies`, `served`, `meta_servers`, `heartbeat`, `orders`: reports to the leader, and the leader's orders
//! 6. `registration`: the key in etcd
//! 7. `scrubber`: finds silent damage; `surplus`: removes bytes that belong to no file
//! 8. `monitoring`: metrics, and whether this DataServer can serve
//!
//! [`DataServer`] starts and connects these parts. `src/bin/dataserver.rs` runs one; tests run several in one
//! process.

mod admission;
mod assembler;
mod blank;
mod block_states;
pub mod block_store;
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
mod lineage;
mod liveness;
mod local;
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

/// How often the DataServer looks for packs with deleted blocks, and how many bytes per second it moves then.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
/// See [`COMPACTION_INTERVAL`].
const COMPACTION_RATE: u64 = 32 << 20;

/// The longest time between two probes of the disk. There is one for each heartbeat if these come more often.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// A rescan takes at most one part in [`RESCAN_SHARE`] of the time.
const RESCAN_SHARE: u32 = 100;

/// The files beside the blocks whose [checksums](minfs_daemon::checksum) a start verifies.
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
    serving: JoinHandle<()>,
    is_copy: watch::Receiver<Option<String>>,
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
    pub fn start(settings: Settings) -> BoxFuture<'static, Result<DataServer, StartError>> {
        Box::pin(Self::starting(settings, None, false, None))
    }

    /// The same for `minfs server`, whose MetaServer decides whether the directory is a copy.
    /// With an `owner`, all accounts but this one and root need tickets.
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

    /// The same for one of several disks. It passes the blocks of every account on to the DataServers at `siblings`.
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

    /// For [`Client::with_local`](minfs_client::Client::with_local). Whoever has it can read all blocks.
    pub fn shortcut(&self) -> Arc<dyn minfs_client::LocalDataServer> {
        Arc::new(local::Local {
            address: self.addr.clone(),
            store: self.store.clone(),
            blank: self.blank.clone(),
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
            refuse_copy(&copy_check, &settings, &id, &source, &tls).await?;
        }
        let addr = settings.listen;
        let listen_error = |source| StartError::Listen { addr, source };
        let listener = minfs_daemon::listener::bind(addr).await.map_err(listen_error)?;
        let local_addr = listener.local_addr().map_err(listen_error)?;
        let monitoring = minfs_daemon::monitoring::listen(settings.monitoring_port, local_addr).await?;
        let addr = advertised(&settings, local_addr);
        // `minfs server` chooses the addresses and the directories of its DataServers itself.
        let lineage = (!standalone).then(|| {
            let lineage = lineage::Lineage::open(&settings.data_dir, copy_check.former_address(), &addr);
            copy_check.store_address(&addr);
            lineage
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
        let of_orders = tickets.clone();
        // The orders come from the owner's MetaServer, which may have no secret for tickets.
        let tickets = match owner {
            Some(_) if !tickets.are_needed() => TicketKeys::needed(),
            Some(_) | None => tickets,
        };
        let blank = Blank::new(owning_cluster.cluster().is_none() && store.counts() == (0, 0));
        let mut service = Service::new(
            store.clone(),
            peers.clone(),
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
        let orders = Orders::start(
            store.clone(),
            (peers, assembler.clone()),
            copies,
            settings.max_copies,
            settings.stall_timeout,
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
        let serving = tokio::spawn(ports.serve(("clients", listener), service, tls.clone(), stopped)?);
        let problem = watch::Sender::new(Some("no heartbeat was sent yet".to_owned()));
        let scrub = watch::Sender::new(scrubber::Position::open(&store));
        if let Some(listener) = monitoring {
            let monitor = Monitor {
                problem: problem.subscribe(),
                scrub: scrub.subscribe(),
                store: store.clone(),
                orders: orders.clone(),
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
            lineage,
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
            states,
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
            tasks.spawn(scrubber::run(
                store.clone(),
                settings.scrub_rate,
                settings.scrub_interval,
                scrub,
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
            is_copy,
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
        let ended = tokio::select! {
            ended = &mut self.serving => ended,
            Ok(why) = self.is_copy.wait_for(Option::is_some) => return why.clone().unwrap_or_default(),
        };
        match ended {
            Ok(()) => "the gRPC server ended".to_owned(),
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

/// The address that a DataServer on the socket `listening` tells the cluster.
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

/// Fails if the data directory is a copy, and lets the leader show that.
async fn refuse_copy(
    check: &CopyCheck,
    settings: &Settings,
    id: &str,
    source: &Source,
    tls: &Tls,
) -> Result<(), StartError> {
    let addr = advertised(settings, settings.listen);
    // An original without a fixed port does not return to its address.
    let has_port = settings.listen.port() != 0;
    let patience = if has_port {
        copies::RESTART_TIME
    } else {
        Duration::ZERO
    };
    let checked = check.before_start(&addr, patience).await;
    // With the address of its original, it would sign that one off.
    if checked.is_err() && has_port && check.former_address().is_some_and(|former| former != addr) {
        let options = Options {
            tls: tls.clone(),
            ..Options::default()
        };
        heartbeat::sign_off(Client::connect(source.clone(), options), id.to_owned(), addr).await;
    }
    checked.map_err(StartError::Store)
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
