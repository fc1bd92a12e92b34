//! Starts a DataServer: opens its data directory and its ports, and connects its parts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use minfs_client::{Client, Options, Source};
use minfs_daemon::observability::record::{self, Recorder};
use minfs_proto::transport::address::HostPort;
use minfs_security::callers::accounts::Owner;
use minfs_security::callers::tickets::TicketKeys;
use minfs_security::callers::trusted::{Exposure, TrustError, Trusted};
use minfs_security::transport::old_clients::OldClients;
use minfs_security::{Mode, Role, Tls};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::access::guard::Guard;
use crate::block_store::BlockStore;
use crate::cluster::heartbeat::{self, HeartbeatSchedule, HeartbeatSender};
use crate::cluster::orders::Orders;
use crate::cluster::registration::Registration;
use crate::cluster::rewrite::Rewriter;
use crate::directory::blank::Blank;
use crate::directory::copies::CopyCheck;
use crate::directory::owning_cluster::OwningCluster;
use crate::directory::served::Served;
use crate::directory::{copies, identity, meta_servers, offer};
use crate::monitoring::Monitor;
use crate::serving::incoming::Ports;
use crate::serving::service::Service;
use crate::transfers::members::Members;
use crate::transfers::peers::{OwnAddress, Peers};
use crate::upkeep::scrubber::{self, ScrubPosition};
use crate::upkeep::{checker, maintenance};
use crate::{DataServer, SMALL_FILES, Settings, StartError};

/// The longest interval between two health probes of the disk. If the heartbeat interval is shorter, that is used
/// instead.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn start(
    settings: Settings,
    owner: Option<Owner>,
    standalone: bool,
    siblings: Option<watch::Receiver<Vec<String>>>,
) -> Result<DataServer, StartError> {
    let (mut startup, listener, owning_cluster) = Startup::open(settings, owner, standalone).await?;
    let (mut service, orders) = startup.service(owner, siblings);
    service.blank = Blank::new(owning_cluster.cluster().is_none() && startup.store.counts() == (0, 0));
    let (stop_serving, stopped) = oneshot::channel();
    let serving = startup.serve(listener, service.clone(), stopped).await?;
    let heartbeats = startup.heartbeats(&service, orders, owning_cluster);
    let is_copy = heartbeats.is_copy.subscribe();
    let scrub = watch::Sender::new(ScrubPosition::open(&startup.store));
    startup.monitor(&heartbeats, scrub.subscribe());
    let (stop_reporting, stop_requested) = watch::channel(false);
    let mut reporting = vec![tokio::spawn(heartbeats.run(stop_requested.clone()))];
    startup.start_upkeep(service.checker, scrub);
    reporting.extend(startup.register(stop_requested));
    Ok(DataServer {
        id: startup.id,
        addr: startup.address.advertised,
        local_addr: startup.address.listening,
        store: startup.store,
        blank: service.blank,
        states: service.guard.states,
        record: startup.record,
        stop_timeout: startup.settings.stop_timeout,
        stop_serving: Some(stop_serving),
        serving,
        is_copy,
        stop_reporting,
        reporting,
        tasks: startup.tasks,
    })
}

/// What the steps of [`start`] share.
struct Startup {
    settings: Settings,
    standalone: bool,
    source: Source,
    tls: Tls,
    record: Recorder,
    store: BlockStore,
    id: String,
    copy_check: Arc<CopyCheck>,
    address: OwnAddress,
    ports: Ports,
    monitoring: Option<TcpListener>,
    tasks: JoinSet<()>,
}

impl Startup {
    /// Opens the data directory, refuses it if it is a clone, and binds the ports.
    async fn open(
        settings: Settings,
        owner: Option<Owner>,
        standalone: bool,
    ) -> Result<(Startup, TcpListener, OwningCluster), StartError> {
        let source = match (settings.metaservers.is_empty(), settings.etcd.is_empty()) {
            (false, _) => Source::Servers(meta_servers::recall(&settings.data_dir, &settings.metaservers)),
            (true, false) => Source::Etcd(settings.etcd.clone()),
            (true, true) => return Err(StartError::NobodyToReportTo),
        };
        let tls = Tls::open_server(&settings.security, Role::DataServer, settings.id.as_deref())?;
        // `minfs server` has its own check of accounts, which also admits the holders of tickets.
        let tls = if standalone {
            tls
        } else {
            tls.trusting(trusted(&settings)?)
        };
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
        let listener = minfs_daemon::host::listener::bind(addr)
            .await
            .map_err(listen_error)?;
        let local_addr = listener.local_addr().map_err(listen_error)?;
        let monitoring = minfs_daemon::monitoring::listen(settings.monitoring_port, local_addr).await?;
        let addr = advertised(&settings, local_addr);
        // `minfs server` assigns the addresses and directories of its DataServers itself.
        if !standalone {
            copy_check.store_address(&addr);
        }
        log_start(&id, &addr, &store, &owning_cluster);
        log_access(&tls, local_addr);
        let mut ports = Ports::new();
        ports.copies = Some(copy_check.clone());
        let startup = Startup {
            settings,
            standalone,
            source,
            tls,
            record,
            store,
            id,
            copy_check,
            address: OwnAddress {
                advertised: addr,
                listening: local_addr,
            },
            ports,
            monitoring,
            tasks: JoinSet::new(),
        };
        Ok((startup, listener, owning_cluster))
    }

    /// Creates the service for clients, and starts the workers for the leader's orders.
    fn service(
        &mut self,
        owner: Option<Owner>,
        siblings: Option<watch::Receiver<Vec<String>>>,
    ) -> (Service, Orders) {
        // While a cluster is being migrated to TLS (optional mode), old clients still connect without tickets.
        let (tickets, members) = match self.tls.mode() {
            Mode::Required => (TicketKeys::needed(), Members::of_secured_cluster()),
            Mode::Off | Mode::Optional => (TicketKeys::not_needed(), Members::default()),
        };
        let of_orders = tickets.clone();
        // If a local account owns this server (`minfs server`), clients need tickets, but copy and delete orders do
        // not. Those orders come from the owner's MetaServer, which may have no secret to sign tickets with.
        let tickets = match owner {
            Some(_) if !tickets.are_needed() => TicketKeys::needed(),
            Some(_) | None => tickets,
        };
        let service = Service::new(
            self.store.clone(),
            Peers::new(self.address.clone(), self.tls.clone(), members),
            self.settings.max_writes,
            Arc::new(Semaphore::new(self.settings.max_copies)),
            self.settings.stall_timeout,
            Guard {
                tickets,
                record: self.record.clone(),
                siblings,
                ..Guard::default()
            },
        );
        let orders = Orders::start(&service, self.settings.max_copies, of_orders, &mut self.tasks);
        (service, orders)
    }

    async fn serve(
        &mut self,
        listener: TcpListener,
        service: Service,
        stopped: oneshot::Receiver<()>,
    ) -> Result<JoinHandle<()>, StartError> {
        if !self.settings.legacy_networks.is_empty() {
            let tls = self.tls.for_old_clients(OldClients {
                networks: self.settings.legacy_networks.clone(),
                ..OldClients::default()
            });
            let own = &self.address;
            let serving = self
                .ports
                .serve_old_clients(&service, tls, &own.advertised, own.listening);
            self.tasks.spawn(serving.await?);
        }
        let stopped = Box::pin(async { drop(stopped.await) });
        let tls = self.tls.clone();
        let serving = self.ports.serve("clients", listener, service, tls, stopped)?;
        Ok(tokio::spawn(serving))
    }

    fn heartbeats(
        &mut self,
        service: &Service,
        orders: Orders,
        owning_cluster: OwningCluster,
    ) -> HeartbeatSender {
        HeartbeatSender {
            copies: self.copy_check.clone(),
            checker: service.checker.clone(),
            log: minfs_daemon::observability::logging::LogThrottle::new(),
            is_copy: watch::Sender::new(None),
            served: Served::open(&self.settings.data_dir),
            is_standalone: self.standalone,
            id: self.id.clone(),
            addr: self.address.advertised.clone(),
            zone: self.settings.zone.clone(),
            at_rest: self.settings.at_rest.clone(),
            source: self.source.clone(),
            metaservers: self.settings.metaservers.clone(),
            blank: service.blank.clone(),
            tls: self.tls.clone(),
            tickets: service.guard.tickets.clone(),
            members: service.peers.members.clone(),
            surplus: service.guard.surplus.clone(),
            states: service.guard.states.clone(),
            assembler: service.assembler.clone(),
            store: self.store.clone(),
            orders,
            rewriter: Rewriter::start(&mut self.tasks),
            owning_cluster,
            schedule: HeartbeatSchedule::new(self.settings.heartbeat_interval),
            problem: watch::Sender::new(Some("no heartbeat was sent yet".to_owned())),
        }
    }

    fn monitor(&mut self, heartbeats: &HeartbeatSender, scrub: watch::Receiver<ScrubPosition>) {
        let Some(listener) = self.monitoring.take() else {
            return;
        };
        let monitor = Box::new(Monitor {
            problem: heartbeats.problem.subscribe(),
            scrub,
            store: self.store.clone(),
            orders: heartbeats.orders.clone(),
            checker: heartbeats.checker.clone(),
            calls: self.ports.calls.clone(),
            at_rest: self.settings.at_rest.clone(),
            tls: self.tls.clone(),
        });
        let serving = minfs_daemon::monitoring::serve(listener, monitor, self.ports.connections.clone());
        self.tasks.spawn(serving);
    }

    fn start_upkeep(&mut self, checker: checker::Checker, scrub: watch::Sender<ScrubPosition>) {
        let Startup {
            settings,
            store,
            tasks,
            ..
        } = self;
        let probe_interval = settings.heartbeat_interval.min(PROBE_INTERVAL);
        tasks.spawn(store.disk().clone().watch(probe_interval));
        tasks.spawn(maintenance::rescan(store.clone(), settings.rescan_interval));
        tasks.spawn(maintenance::compact(store.clone()));
        if settings.scrub_rate > 0 {
            let (intact, scrubbed) = mpsc::channel(checker::MAX_WAITING);
            tasks.spawn(scrubber::run(
                store.clone(),
                settings.scrub_rate,
                settings.scrub_interval,
                scrub,
                intact,
            ));
            tasks.spawn(checker.compare_scrubbed(scrubbed));
        }
    }

    /// Starts the registration in etcd, if etcd is configured.
    fn register(&self, stop: watch::Receiver<bool>) -> Option<JoinHandle<()>> {
        if self.settings.etcd.is_empty() {
            return None;
        }
        let registration = Registration {
            endpoints: self.settings.etcd.clone(),
            tls: self.tls.clone(),
            prefix: self.settings.etcd_prefix.clone(),
            id: self.id.clone(),
            addr: self.address.advertised.clone(),
        };
        Some(tokio::spawn(registration.run(stop)))
    }
}

/// Returns the address that this DataServer advertises to the cluster, given the address that it listens on.
fn advertised(settings: &Settings, listening: SocketAddr) -> String {
    settings
        .advertise
        .clone()
        .unwrap_or_else(|| match listening.ip() {
            ip if ip.is_unspecified() || ip == minfs_proto::transport::address::localhost() => {
                format!("localhost:{}", listening.port())
            }
            _ => listening.to_string(),
        })
}

/// Returns who may connect without a certificate, as [`Exposure::trusted`] does.
fn trusted(settings: &Settings) -> Result<Option<Trusted>, TrustError> {
    let address = advertised(settings, settings.listen);
    // A DataServer that advertises `localhost` expects no other machine, even if it listens on all interfaces.
    let is_local =
        settings.listen.ip().is_loopback() || HostPort::split(&address).is_some_and(|it| it.is_loopback());
    let exposure = Exposure {
        tls: settings.security.tls,
        networks: &settings.trusted_networks,
        public_address: (!is_local).then_some(address.as_str()),
        dir: &settings.data_dir,
        was_open: identity::was_open(&settings.data_dir),
    };
    exposure.trusted()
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
    let dir = settings.data_dir.clone();
    let reserve = settings.reserved_space;
    let port = settings.listen.port();
    let return_to = settings.return_to.clone();
    let opened = tokio::task::spawn_blocking(move || {
        let store = BlockStore::open(&dir, reserve)?;
        for name in SMALL_FILES {
            minfs_daemon::disk::checksum::verify(&dir.join(name)).inspect(|warning| log::warn!("{warning}"));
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

fn log_access(tls: &Tls, listening: SocketAddr) {
    let admits_everybody =
        tls.mode() != Mode::Required && tls.trusted().is_none_or(Trusted::admits_everybody);
    if admits_everybody && !listening.ip().is_loopback() {
        log::warn!(
            "{listening} is open: everybody who reaches it can read, change and delete all blocks. Start this \
             DataServer with --tls required, or name the cluster's networks in --trusted-networks"
        );
    } else if let Some(trusted) = tls.trusted() {
        log::info!("without a certificate, this DataServer admits {trusted}");
    }
}
