//! Creates the actors of a MetaServer, and connects them to each other.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use minfs_client::{Client, Options, Source};
use minfs_daemon::settings::addresses;
use minfs_security::transport::old_clients::OldClients;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

use super::core::Core;
use super::threads;
use crate::actors::auditor::AuditorActor;
use crate::actors::data_servers::allocation::AllocationPlanner;
use crate::actors::data_servers::{DataServersActor, DataServersSettings};
use crate::actors::delivery::DeliveryActor;
use crate::actors::gateway::{
    self, AuditorClient, GatewayActor, GatewayNeighbours, GatewaySettings, MembershipClient, RaftNodeClient,
    RegistryClient, SchedulerClient, StoreClient, SurveyorClient,
};
use crate::actors::key_uses::KeyUses;
use crate::actors::raft_node::consensus::Openraft;
use crate::actors::raft_node::messages::{LeadershipChanged, Subscribe};
use crate::actors::raft_node::{RaftNodeActor, RaftNodeSettings};
use crate::actors::registrar::{Registrar, RegistrarSettings};
use crate::actors::scheduler::{SchedulerActor, SchedulerNeighbours, SchedulerSettings};
use crate::actors::sealer::{SealerActor, SealerNeighbours};
use crate::actors::surveyor::{SurveyorActor, SurveyorNeighbours};
use crate::backups::{BackupStatus, Schedule, make_backups};
use crate::config::{Config, History};
use crate::connections::{self, Threads};
use crate::domain::blocks::placement::Replicas;
use crate::domain::upkeep::tolerance::{Backup, Defect};
use crate::monitoring::Monitor;

/// How often the leader's scheduler checks for work that cannot wait for the next periodic repair or garbage collection
/// pass.
const UPKEEP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of the running actors. The store and the timekeeper start with the [`Core`]. The other actors are
/// omitted, because the node sends them no messages.
pub(super) struct Actors {
    pub raft_node: Addr<RaftNodeActor>,
    pub data_servers: Addr<DataServersActor>,
    pub scheduler: Addr<SchedulerActor>,
    pub registrar: Addr<Registrar>,
    pub gateway: Addr<GatewayActor>,
    pub monitor: Monitor,
}

impl Actors {
    /// Starts all actors. The gateway actor starts last, because it immediately begins to serve clients on `listener`.
    /// An actor reports a fatal error by sending it to `failed`.
    pub fn start(
        core: &Core,
        listener: TcpListener,
        for_old_clients: Option<(TcpListener, OldClients)>,
        threads: Threads,
        membership: MembershipClient,
        failed: mpsc::Sender<String>,
    ) -> Actors {
        let (raft_node, data_servers, leadership) = start_raft_node(core);
        let scheduler = start_scheduler(core, &raft_node, &data_servers);
        let registrar = start_registrar(core, &data_servers);
        let auditor = AuditorActor::new(
            core.settings.config.database.compare_interval,
            core.reader.clone(),
            raft_node.clone().recipient(),
            Rc::new(core.peers.clone()),
            failed,
        )
        .start();
        let backups = start_backups(core, &leadership);
        let surveyor = start_surveyor(core, &raft_node, &data_servers, backups.clone());
        let calls = gateway::count_calls();
        let monitor = Monitor {
            leadership: leadership.clone(),
            await_read: raft_node.clone().recipient(),
            get_status: raft_node.clone().recipient(),
            get_reports: data_servers.clone().recipient(),
            get_orders: data_servers.clone().recipient(),
            get_upkeep: scheduler.clone().recipient(),
            state: core.reader.clone(),
            calls: calls.clone(),
            tls: core.channels.tls().clone(),
            at_rest: core.settings.at_rest.clone(),
            log_flushes: core.log.flushes(),
            keep_past: core.settings.config.history.keep,
            backups,
            get_tolerance: surveyor.clone().recipient(),
            get_site_reports: surveyor.clone().recipient(),
        };
        start_delivery_and_sealer(core, &raft_node, &data_servers);
        let neighbours = GatewayNeighbours {
            clock: core.clock.clone(),
            key_uses: KeyUses::start(
                core.reader.clone(),
                core.clock.clone(),
                raft_node.clone().recipient(),
            ),
            leadership,
            members: core.members.subscribe(),
            membership,
            raft_node: RaftNodeClient::new(&raft_node)
                .with_facts(core.alone.subscribe(), core.format.clone()),
            store: StoreClient::new(core.store.clone().recipient()),
            registry: RegistryClient::new(&data_servers),
            scheduler: SchedulerClient::new(&scheduler),
            auditor: AuditorClient::new(&auditor),
            surveyor: SurveyorClient::new(&surveyor),
            monitor: std::sync::Arc::new(monitor.clone()),
        };
        let settings = gateway_settings(core);
        let gateway = gateway::start(
            settings,
            neighbours,
            core.reader.clone(),
            (listener, for_old_clients),
            threads,
            calls,
        );
        Actors {
            raft_node,
            data_servers,
            scheduler,
            registrar,
            gateway,
            monitor,
        }
    }
}

/// Starts the Raft node and the DataServer registry. The registry publishes which DataServers take new blocks, and the
/// Raft node plans allocations with that. The Raft node in turn publishes how many it has refused for lack of space.
fn start_raft_node(
    core: &Core,
) -> (
    Addr<RaftNodeActor>,
    Addr<DataServersActor>,
    watch::Receiver<LeadershipChanged>,
) {
    let config = &core.settings.config;
    let data_servers = data_servers_settings(config);
    let contacts = watch::Sender::default();
    let planner = AllocationPlanner::new(
        data_servers.clone(),
        core.reader.clone(),
        core.clock.clone(),
        contacts.subscribe(),
    );
    let refusals = planner.watch_refusals();
    let raft_node = RaftNodeActor::new(
        RaftNodeSettings {
            name: core.settings.name.clone(),
            reads: config.reads,
            max_waiting: max_waiting(config),
            max_file_size: config.cluster.max_file_size,
        },
        Openraft::new(core.raft.clone(), core.confirmations.clone()),
        core.peers.clone().port(),
        planner,
        core.applied.clone(),
        core.format.clone(),
        core.space.borrow().clone(),
    )
    .with_costs(core.costs.clone())
    .with_clock(core.clock.clone());
    let leadership = raft_node.watch_leadership();
    let raft_node = raft_node.start();
    let propose = raft_node.clone().recipient();
    let data_servers = DataServersActor::new(
        data_servers,
        core.reader.clone(),
        core.clock.clone(),
        contacts,
        refusals,
        propose,
    )
    .start();
    (raft_node, data_servers, leadership)
}

/// Starts the delivery and the sealer, and subscribes them to the leadership. Both actors reach the DataServers through
/// a client of this node. If that client cannot be created, the node serves without them.
fn start_delivery_and_sealer(
    core: &Core,
    raft_node: &Addr<RaftNodeActor>,
    data_servers: &Addr<DataServersActor>,
) {
    let state = core.reader.clone();
    let tickets = core.tickets.clone();
    let client = connect(core);
    let propose = raft_node.clone().recipient();
    let make = async move || Some(DeliveryActor::new(state, tickets, client.await?, propose));
    match threads::start_actor(&core.settings.config, "delivery", make) {
        Ok(delivery) => raft_node.do_send(Subscribe(delivery.recipient())),
        Err(error) => log::error!("small files do not reach the DataServers: {error}"),
    }

    let state = core.reader.clone();
    let tickets = core.tickets.clone();
    let client = connect(core);
    let raft_node = raft_node.clone();
    let neighbours = SealerNeighbours {
        propose: raft_node.clone().recipient(),
        reports: data_servers.clone().recipient(),
        unchecked: data_servers.clone().recipient(),
        checked: data_servers.clone().recipient(),
    };
    actix::spawn(async move {
        if let Some(client) = client.await {
            let sealer = SealerActor::new(state, tickets, client, neighbours).start();
            raft_node.do_send(Subscribe(sealer.recipient()));
        }
    });
}

/// Creates a client of this node, on the runtime that awaits the result.
fn connect(core: &Core) -> impl Future<Output = Option<Client>> + Send + use<> {
    let server = core.settings.peer.grpc_addr.clone();
    let options = Options {
        tls: core.channels.tls().clone(),
        ..Options::default()
    };
    async move {
        let client = async { Client::connect(Source::servers(&server)?, options).await };
        let log = |error: &_| {
            log::error!("small files do not reach the DataServers, and blocks get no checksums: {error}");
        };
        client.await.inspect_err(log).ok()
    }
}

/// Starts the schedule of backups, if there is one.
fn start_backups(
    core: &Core,
    leadership: &watch::Receiver<LeadershipChanged>,
) -> watch::Receiver<Option<BackupStatus>> {
    let status = watch::Sender::default();
    let published = status.subscribe();
    let settings = core.settings.config.backup.clone();
    if let Some(to) = settings.to.clone() {
        let schedule = Schedule {
            to,
            settings,
            scratch: core.settings.data_dir.clone(),
            tls: core.channels.tls().clone(),
            server: core.settings.peer.grpc_addr.clone(),
        };
        actix::spawn(make_backups(schedule, leadership.clone(), status));
    }
    published
}

fn start_scheduler(
    core: &Core,
    raft_node: &Addr<RaftNodeActor>,
    data_servers: &Addr<DataServersActor>,
) -> Addr<SchedulerActor> {
    let config = &core.settings.config;
    let settings = SchedulerSettings {
        erasure_delay: config.scheduler.erasure_delay,
        replication: config.cluster.default_replication,
        heartbeat_timeout: config.cluster.heartbeat_timeout,
        permanent_down_threshold: config.cluster.permanent_down_threshold,
        poll_interval: UPKEEP_POLL_INTERVAL,
        fsck_interval: config.scheduler.fsck_interval,
        gc_interval: config.scheduler.gc_interval,
        write_lease: config.scheduler.write_lease,
        // A client may write a block for as long as its block ticket is valid. Allow twice that lifetime, to cover a
        // slow upload and clock skew on the DataServers.
        late_writes: core
            .tickets
            .period()
            .map_or(Duration::ZERO, |_| 2 * minfs_security::callers::tickets::LIFETIME),
        orphan_grace: config.scheduler.orphan_grace,
        mass_delete_share: config.scheduler.mass_delete_share,
        balances: config.scheduler.balance_rate > 0,
        keep_past: config.history.keep,
        min_free: config.history.min_free,
        // A backup has no settings, and the lost site may have had a lower value or larger disks.
        min_free_after_restore: if config.history.min_free <= History::default().min_free {
            config.history.min_free.min(0.01)
        } else {
            config.history.min_free
        },
    };
    let neighbours = SchedulerNeighbours {
        propose: raft_node.clone().recipient(),
        read_index: raft_node.clone().recipient(),
        check_health: data_servers.clone().recipient(),
        reports: data_servers.clone().recipient(),
        repair: data_servers.clone().recipient(),
        remove: data_servers.clone().recipient(),
    };
    SchedulerActor::new(
        settings,
        core.reader.clone(),
        core.clock.clone(),
        core.space.subscribe(),
        neighbours,
    )
    .start()
}

fn start_surveyor(
    core: &Core,
    raft_node: &Addr<RaftNodeActor>,
    data_servers: &Addr<DataServersActor>,
    backups: watch::Receiver<Option<BackupStatus>>,
) -> Addr<SurveyorActor> {
    let peers = core.peers.clone();
    let neighbours = SurveyorNeighbours {
        is_standalone: core.is_standalone,
        followers_file: Some(core.settings.data_dir.join("raft/followers")),
        state: core.reader.clone(),
        reports: data_servers.clone().recipient(),
        status: raft_node.clone().recipient(),
        ping: Box::new(move |member, within| {
            let peers = peers.clone();
            Box::pin(async move {
                let answer = peers.identify(&member.name, false, within).await;
                match answer
                    .ok()
                    .filter(|answer| answer.incarnation == member.incarnation)
                {
                    Some(answer) => (!answer.low_on_space.is_empty()).then_some(Defect::Full),
                    None => Some(Defect::Silent),
                }
            })
        }),
        backup: Box::new(move || {
            backups
                .borrow()
                .as_ref()
                .map_or(Backup::Unknown, |status| status.content)
        }),
    };
    SurveyorActor::new(neighbours).start()
}

fn start_registrar(core: &Core, data_servers: &Addr<DataServersActor>) -> Addr<Registrar> {
    let settings = &core.settings;
    let etcd = &settings.config.etcd;
    let registrar = RegistrarSettings {
        node_name: settings.name.clone(),
        has_old_clients: settings.old_clients().is_some(),
        grpc_addr: settings.peer.grpc_addr.clone(),
        endpoints: etcd.endpoints.clone(),
        security_dir: core.channels.tls().dir().map(Path::to_owned),
        timeout: etcd.timeout,
        data_server_key_prefix: etcd.data_server_key_prefix.clone(),
    };
    let announced = data_servers.clone().recipient();
    let withdrawn = data_servers.clone().recipient();
    let name = settings.name.clone();
    let mut members = core.members.subscribe();
    let serves = async move {
        let serves = members.wait_for(|members| members.iter().any(|member| member.name == name));
        if serves.await.is_err() {
            std::future::pending().await
        }
    };
    Registrar::new(registrar, announced, withdrawn)
        .register_after(serves)
        .start()
}

/// The minimum number of members to assume when sizing queues, because `raft.peers` may list fewer nodes than the
/// cluster has.
const USUAL_MEMBERS: usize = 5;

/// Returns how many proposals or reads may be queued at the leader. The limit covers the clients of all nodes, because
/// followers forward to the leader.
pub(super) fn max_waiting(config: &Config) -> usize {
    connections::FairBudget::with_reserve(config.server.max_in_flight)
        * config.raft.peers.len().max(USUAL_MEMBERS)
}

fn data_servers_settings(config: &Config) -> DataServersSettings {
    DataServersSettings {
        erasure_rate: config.scheduler.erasure_rate,
        heartbeat_timeout: config.cluster.heartbeat_timeout,
        permanent_down_threshold: config.cluster.permanent_down_threshold,
        block_size: config.scheduler.block_size,
        replicas: Replicas {
            wanted: config.cluster.default_replication,
            at_least: config.cluster.min_write_replicas,
        },
        max_concurrent_repairs: config.scheduler.max_concurrent_repairs,
        balance_rate: config.scheduler.balance_rate,
    }
}

fn gateway_settings(core: &Core) -> GatewaySettings {
    let settings = &core.settings;
    let config = &settings.config;
    GatewaySettings {
        node_name: settings.name.clone(),
        grpc_addr: settings.peer.grpc_addr.clone(),
        raft_addr: settings.peer.raft_addr.clone(),
        peers: config
            .raft
            .peers
            .iter()
            .map(|peer| (peer.id.clone(), peer.grpc_addr.clone()))
            .collect(),
        tls: core.channels.tls().clone(),
        tickets: core.tickets.clone(),
        request_timeout: config.server.request_timeout,
        max_in_flight: config.server.max_in_flight,
        connections: connections::capacity_for(config.server.max_connections, "server.max_connections"),
        connection_metrics: core.connections.clone(),
        slow_request: Some(config.monitoring.slow_request).filter(|threshold| !threshold.is_zero()),
        replication: config.cluster.default_replication,
        min_free: config.history.min_free,
        min_write_replicas: config.cluster.min_write_replicas,
        backup_to: config.backup.to.clone(),
        at_rest: settings.at_rest.clone(),
        backup_key_file: config.backup.key_file.clone(),
        config_text: settings.to_string(),
        max_file_size: config.cluster.max_file_size,
        block_size: config.scheduler.block_size,
        member_since_ms: core.identity.written_ms().unwrap_or_else(|| core.clock.unix_ms()),
        history_keep: config.history.keep,
        starting_time: Duration::from_secs(10),
        port_beside: core.is_standalone.then_some(addresses::data_port_beside),
        security: core.security.clone(),
    }
}
