//! The metrics and the readiness check of a MetaServer.
//!
//! [`Monitor`] stores no numbers itself. For each request it asks the actors that own them, as the admin service does.
//! Only the leader exports cluster-wide metrics, so their sum over all MetaServers is the correct value for the
//! cluster.
//!
//! To add a metric, register it in the function for its topic below. The alerts and the dashboard are in `ops/`.

use std::time::{Duration, Instant};

use actix::{Message, Recipient};
use futures::future::BoxFuture;
use minfs_daemon::monitoring::Monitored;
use minfs_daemon::observability::calls::Calls;
use minfs_daemon::observability::metrics::prometheus_client::metrics::gauge::ConstGauge;
use minfs_daemon::observability::metrics::prometheus_client::registry::{Registry, Unit};
use minfs_daemon::observability::metrics::{Durations, Labeled, certificates, registry};
use minfs_proto::ids::InodeId;
use minfs_security::Tls;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::actors::data_servers::messages::{
    DataServerReports, GetDataServerReports, GetOrders, OrderCounts,
};
use crate::actors::raft_node::messages::{
    AwaitRead, GetStatus, LeadershipChanged, NodeStatus, RaftStatus, Role,
};
use crate::actors::scheduler::messages::{GetUpkeepStatus, UpkeepStatus};
use crate::actors::surveyor::messages::{GetSiteReports, GetTolerance};
use crate::backups::BackupStatus;
use crate::domain::state::{ServerMode, ServerStatus};
use crate::domain::tables::ReadTables;
use crate::domain::upkeep::tolerance::Tolerance;
use crate::storage::{StateReader, StorageError};

/// How long to wait for an actor. If the actor does not answer in time, its metrics are omitted from this response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The sources from which a MetaServer's metrics and readiness are read.
#[derive(Clone)]
pub struct Monitor {
    /// The current leader, as the Raft node actor publishes it.
    pub leadership: watch::Receiver<LeadershipChanged>,
    /// Asks the Raft node actor whether this node can serve a read.
    pub await_read: Recipient<AwaitRead>,
    /// Asks the Raft node actor for its status.
    pub get_status: Recipient<GetStatus>,
    /// Asks the DataServer registry for the latest report of each DataServer.
    pub get_reports: Recipient<GetDataServerReports>,
    /// Asks the DataServer registry how many repairs are running and waiting.
    pub get_orders: Recipient<GetOrders>,
    /// Asks the scheduler for the results of its latest repair and garbage collection passes.
    pub get_upkeep: Recipient<GetUpkeepStatus>,
    /// Asks the surveyor actor how many failures the cluster can survive.
    pub get_tolerance: Recipient<GetTolerance>,
    /// Asks the surveyor actor for the reports of `minfs backup follow`.
    pub get_site_reports: Recipient<GetSiteReports>,
    /// Read access to this node's copy of the metadata.
    pub state: StateReader,
    /// The metrics of the gRPC requests that this node serves.
    pub calls: Calls,
    /// The TLS configuration, for monitoring when the certificates expire.
    pub tls: Tls,
    /// How the data directory is encrypted.
    pub at_rest: minfs_daemon::at_rest::AtRest,
    /// The durations of the Raft log's disk flushes.
    pub log_flushes: Durations,
    /// How long deleted files are kept, from `history.keep`.
    pub keep_past: Duration,
    /// The status of scheduled backups. It is `None` if no backups are scheduled, or if this node is not the leader.
    pub backups: watch::Receiver<Option<BackupStatus>>,
}

impl Monitored for Monitor {
    /// A MetaServer is ready when its certificate has not expired, it knows a leader, and the Raft node actor permits a
    /// read. With the default `reads: linearizable`, that shows that a majority is reachable, and that this node has
    /// caught up with the majority.
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async {
            self.tls.check_expiry()?;
            if self.leadership.borrow().leader.is_none() {
                return Err("no leader is known".to_owned());
            }
            let question = AwaitRead {
                is_linearizable: false,
                deadline: Instant::now() + ANSWER_TIMEOUT,
            };
            match ask(&self.await_read, question).await {
                Some(permit) => permit.map_err(|error| error.to_string()),
                None => Err(format!("the Raft node did not answer within {ANSWER_TIMEOUT:?}")),
            }
        })
    }

    fn metrics(&self) -> BoxFuture<'_, Registry> {
        Box::pin(async {
            let mut registry = registry();
            self.calls.register(&mut registry);
            self.at_rest.register(&mut registry);
            certificates(&mut registry, self.tls.expires(), self.tls.authority_expires());
            registry.register_with_unit(
                "raft_log_flush_duration",
                "Time from a write to the Raft log until it is on the disk",
                Unit::Seconds,
                self.log_flushes.clone(),
            );
            if let Some(status) = &*self.backups.borrow() {
                backups(&mut registry, status);
            }
            let question = GetTolerance {
                within: ANSWER_TIMEOUT / 2,
                ..GetTolerance::default()
            };
            let (status, reports, orders, upkeep, tolerance) = tokio::join!(
                ask(&self.get_status, GetStatus),
                ask(&self.get_reports, GetDataServerReports),
                ask(&self.get_orders, GetOrders),
                ask(&self.get_upkeep, GetUpkeepStatus),
                ask(&self.get_tolerance, question),
            );
            if let Some((tolerance, _)) = tolerance.flatten() {
                fault_tolerance(&mut registry, &tolerance);
            }
            if let Some(status) = status {
                raft(&mut registry, &status.raft);
                disk(&mut registry, &status);
            }
            // Only the leader has the DataServers' reports, so other nodes omit the cluster-wide metrics.
            let reports = reports.filter(|reports| reports.generation > 0);
            if let (Some(reports), Some(orders), Some(upkeep)) = (reports, orders, upkeep) {
                data_servers(&mut registry, &reports);
                if let Some(Ok(site)) = ask(&self.get_site_reports, GetSiteReports).await {
                    followers(&mut registry, site.followers);
                }
                replicas(&mut registry, &orders, &upkeep);
                if let Err(error) = self.files(&mut registry, &upkeep) {
                    log::error!("the metrics of files cannot be read: {error}");
                }
            }
            registry
        })
    }
}

impl Monitor {
    /// Registers the metrics for current files and for the history.
    fn files(&self, registry: &mut Registry, upkeep: &UpkeepStatus) -> Result<(), StorageError> {
        let (root, counters) = self
            .state
            .read(|view| Ok((view.directory(InodeId::ROOT)?, view.counters()?)))?;
        let live = root.map(|root| root.totals).unwrap_or_default();
        gauge(registry, "files", "Files, directories and links", live.files);
        let help = "Size of all files, without their replicas";
        bytes(registry, "live", help, live.bytes);
        if let Some(fsck) = upkeep.fsck {
            // This can underestimate the size of the history, because `live` counts a shared block once for each file
            // that uses it.
            let past = fsck.bytes.saturating_sub(live.bytes);
            let help = "Size of deleted and replaced files that can be brought back";
            bytes(registry, "past", help, past);
        }
        seconds(
            registry,
            "history_keep",
            "For how long deleted files are kept (history.keep)",
            self.keep_past.as_secs_f64(),
        );
        // Omit this metric until some history has expired, because until then the history has no start time.
        if counters.horizon.0 > 0 {
            seconds(
                registry,
                "history_start_timestamp",
                "Unix time from which the whole history is readable",
                counters.horizon.ms() as f64 / 1000.0,
            );
        }
        Ok(())
    }
}

fn raft(registry: &mut Registry, raft: &RaftStatus) {
    let leads = raft.role == Role::Leader;
    let index = Option::unwrap_or_default;
    for (name, help, value) in [
        ("raft_is_leader", "1 if this node leads", leads.into()),
        (
            "raft_knows_leader",
            "1 if this node knows a leader",
            raft.leader.is_some().into(),
        ),
        ("raft_term", "The current term", raft.term),
        ("raft_last_log_index", "The last log entry", index(raft.last_log)),
        (
            "raft_committed_index",
            "The last log entry that a majority has",
            index(raft.committed),
        ),
        (
            "raft_applied_index",
            "The last log entry that this node has applied",
            index(raft.applied),
        ),
        (
            "raft_snapshot_index",
            "The last log entry in the newest Raft snapshot",
            index(raft.snapshot),
        ),
    ] {
        gauge(registry, name, help, value);
    }
    if leads {
        let peers = raft
            .members
            .iter()
            .filter(|member| member.incarnation != raft.incarnation);
        let lags = peers.map(|peer| {
            let lag = index(raft.last_log).saturating_sub(index(peer.matched));
            (vec![("peer", peer.name.clone())], ConstGauge::new(lag))
        });
        registry.register(
            "raft_peer_lag_entries",
            "Log entries that a peer does not have yet; only the leader knows",
            lags.collect::<Labeled<_>>(),
        );
    }
}

fn disk(registry: &mut Registry, status: &NodeStatus) {
    let space = &status.space;
    for (name, help, value) in [
        (
            "disk_free",
            "Free space for this node's data",
            space.measured.free,
        ),
        (
            "disk_required",
            "Free space that this node needs in order to accept writes",
            space.required,
        ),
        ("state", "Size of the state of this node", space.measured.state),
        (
            "state_limit",
            "Largest possible size of the state (database.map_size)",
            space.measured.state_limit,
        ),
    ] {
        bytes(registry, name, help, value);
    }
    let refused = status.writes_refused.is_some();
    let help = "1 if this node refuses writes for lack of space";
    gauge(registry, "writes_refused", help, refused.into());
}

fn data_servers(registry: &mut Registry, reports: &DataServerReports) {
    let statuses = [
        (ServerStatus::Healthy, "healthy"),
        (ServerStatus::Unhealthy, "unhealthy"),
        (ServerStatus::Down, "down"),
    ];
    let counts = statuses.into_iter().map(|(status, name)| {
        let count = reports.listed().filter(|server| server.status == status);
        (
            vec![("status", name.to_owned())],
            ConstGauge::new(count.count() as u64),
        )
    });
    let help = "Registered DataServers";
    registry.register("data_servers", help, counts.collect::<Labeled<_>>());
    let modes = |name: &str, is_mode: fn(ServerMode) -> bool| {
        let count = reports.listed().filter(|server| is_mode(server.mode)).count();
        (vec![("mode", name.to_owned())], ConstGauge::new(count as u64))
    };
    let modes = [
        modes("draining", |mode| mode == ServerMode::Draining),
        modes("maintenance", |mode| {
            matches!(mode, ServerMode::Maintenance { .. })
        }),
    ];
    let help = "DataServers that are being drained, or in maintenance";
    registry.register(
        "data_servers_away",
        help,
        modes.into_iter().collect::<Labeled<_>>(),
    );
    let alive = || reports.servers.iter().filter(|server| server.alive);
    let free = alive().map(|server| server.free_space).sum();
    let help = "Free space of all live DataServers";
    bytes(registry, "data_servers_free", help, free);
    let capacity = alive().map(|server| server.total_capacity).sum();
    let help = "Disk space of all live DataServers";
    bytes(registry, "data_servers_capacity", help, capacity);
}

fn replicas(registry: &mut Registry, orders: &OrderCounts, upkeep: &UpkeepStatus) {
    let running = orders.repairs_running as u64;
    let waiting = orders.repairs_waiting as u64;
    gauge(
        registry,
        "repairs_running",
        "Repairs of replicas under way",
        running,
    );
    gauge(
        registry,
        "repairs_waiting",
        "Repairs of replicas that are planned and not ordered yet, at most 10,000",
        waiting,
    );
    gauge(
        registry,
        "relocations",
        "Replicas that move to rebalance the DataServers, and are not copied yet",
        upkeep.relocations as u64,
    );
    let Some(fsck) = upkeep.fsck else {
        return; // This node has just become the leader, and has not checked the blocks yet.
    };
    let counts = fsck.counts;
    for (name, help, value) in [
        ("blocks", "Blocks of all files", counts.blocks),
        (
            "blocks_under_replicated",
            "Blocks with too few replicas, but at least one",
            counts.under_replicated,
        ),
        (
            "blocks_missing",
            "Blocks without a replica that can be read",
            counts.unrepairable,
        ),
        (
            "replicas_unplaceable",
            "Missing replicas that no DataServer can take",
            counts.unplaceable,
        ),
    ] {
        gauge(registry, name, help, value);
    }
    if let Some(gc) = &upkeep.gc {
        let help = "Blocks that garbage collection is deleting";
        gauge(registry, "blocks_garbage", help, gc.counts.garbage_blocks);
        let help = "Orphan blocks that wait for minfs fsck --allow-mass-delete";
        gauge(registry, "blocks_held_back", help, gc.counts.held_back);
    }
}

fn fault_tolerance(registry: &mut Registry, tolerance: &Tolerance) {
    let losses = [
        ("zone", tolerance.zones),
        ("host", tolerance.hosts),
        ("disk", tolerance.disks),
        ("metaserver", tolerance.meta_servers),
    ];
    let losses =
        losses.map(|(domain, most)| (vec![("domain", domain.to_owned())], ConstGauge::new(most as u64)));
    let help = "Number of zones, hosts, disks or MetaServers that can fail together without harm";
    registry.register("fault_tolerance", help, Labeled::from_iter(losses));
    let help = "1 if a single failure would lose files or stop the cluster; minfs cluster says what to do";
    gauge(registry, "at_risk", help, tolerance.at_risk.into());
}

fn followers(registry: &mut Registry, all: Vec<minfs_proto::admin::Follower>) {
    let lags = all.into_iter().map(|it| {
        (
            vec![("user", it.user)],
            ConstGauge::new(it.behind_ms as f64 / 1000.0),
        )
    });
    registry.register_with_unit(
        "follower_lag",
        minfs_backup::LAG_HELP,
        Unit::Seconds,
        Labeled::from_iter(lags),
    );
}

fn backups(registry: &mut Registry, status: &BackupStatus) {
    let help = "Time between two backups (backup.every)";
    seconds(registry, "backup_every", help, status.every.as_secs_f64());
    if let Some(newest) = status.newest {
        let age = newest.elapsed();
        seconds(
            registry,
            "backup_age",
            "Age of the newest backup",
            age.as_secs_f64(),
        );
    }
    let help = "1 if the last try to make a backup failed";
    gauge(registry, "backup_failed", help, status.failed.into());
    let help = "1 if the scheduled backups are metadata only (backup.with_content is false)";
    gauge(
        registry,
        "backup_metadata_only",
        help,
        status.is_metadata_only.into(),
    );
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register(name, help, ConstGauge::new(value));
}

fn bytes(registry: &mut Registry, name: &str, help: &str, value: u64) {
    registry.register_with_unit(name, help, Unit::Bytes, ConstGauge::new(value));
}

fn seconds(registry: &mut Registry, name: &str, help: &str, value: f64) {
    registry.register_with_unit(name, help, Unit::Seconds, ConstGauge::new(value));
}

/// Sends `question` to an actor. Returns `None` if the actor does not answer in time.
fn ask<M>(actor: &Recipient<M>, question: M) -> impl Future<Output = Option<M::Result>> + Send + use<M>
where
    M: Message + Send + 'static,
    M::Result: Send,
{
    // Use a separate clone for each message: when a mailbox is full, actix wakes each waiting sender only once.
    let actor = actor.clone();
    async move { timeout(ANSWER_TIMEOUT, actor.send(question)).await.ok()?.ok() }
}
