//! The messages of the DataServer registry.

use std::collections::BTreeMap;
use std::time::Instant;

use actix::Message;
use minfs_proto::admin::Encryption;
use minfs_proto::heartbeat::BlockIds;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_proto::reports::BlockChanges;
use minfs_state::domain::blocks::failure_domains::places;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{ServerMode, ServerStatus};
use minfs_state::domain::upkeep::block_set::BlockSet;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};

/// The key of a DataServer appeared or changed in etcd.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerAnnounced {
    /// The last part of its key.
    pub id: String,
    /// `host:port`, as it advertises itself.
    pub addr: String,
}

/// The key of a DataServer is gone from etcd: the DataServer left, or its lease ended.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerWithdrawn {
    /// The last part of its key.
    pub id: String,
}

/// A heartbeat of a DataServer. Only the leader takes it; the gateways of followers forward it to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<Vec<DataServerCommand>, HeartbeatError>")]
pub struct HeartbeatReceived {
    /// The id that it gives itself.
    pub id: String,
    /// `host:port` at which it can be reached: never an unspecified address such as `0.0.0.0`.
    pub addr: String,
    /// All blocks that it has, as they were sent.
    pub blocks: BlockIds,
    /// The damaged blocks.
    pub corrupt: Vec<u64>,
    /// In the place of both lists: the number of its process, and what has changed.
    pub changes: Option<(u64, BlockChanges)>,
    /// Bytes.
    pub free_space: u64,
    /// Bytes.
    pub total_capacity: u64,
    /// When the DataServer stops waiting for the answer.
    pub deadline: Instant,
    /// Whether it advertises no host. Then `addr` has the host that the heartbeat came from.
    pub addr_is_derived: bool,
    /// Whether its directory is older than one that has reported with this id.
    pub is_outdated: bool,
    /// The addresses at which the cluster may know its directory. Empty: they are not known.
    pub known_at: Vec<String>,
    /// Whether its directory is a copy from before the last blocks of this id were written.
    pub lacks_acknowledged: bool,
    /// The zone that it names; empty: none.
    pub zone: String,
    /// Whether it says that it assembles patched blocks.
    pub assembles: bool,
    /// Whether it says that its blocks belong to this cluster.
    pub of_this_cluster: bool,
    /// The number of the connection that the heartbeat came over. 0: none.
    pub connection: u64,
    /// Why its disk takes no blocks, as it says; `None`: it works.
    pub disk_failure: Option<String>,
    /// Whether its data directory is empty, and no cluster has accepted it.
    pub blank: bool,
    /// `None`: its data are not encrypted, or it does not say.
    pub encryption: Option<Encryption>,
}

/// A DataServer stops, or its connection has ended: it gets no new blocks until its next heartbeat. Gateways forward
/// this to the leader, as they do with heartbeats.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerLeft {
    /// The id that it gives itself.
    pub id: String,
    /// Its address, if it names one with a host. A copy has the id of its original, and does not speak for it.
    pub addr: Option<String>,
    /// The connection that has ended. It counts only if the last heartbeat came over it. `None`: the DataServer says
    /// itself that it stops.
    pub connection: Option<u64>,
}

/// An operator allows a DataServer to take blocks although it has blocks of another cluster, or an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<(), HeartbeatError>")]
pub struct AdmitDataServer {
    /// Its id, or its address.
    pub name: String,
}

/// An operator has decided about a DataServer. The rules were checked.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<(), HeartbeatError>")]
pub struct SetServerMode {
    /// Its id, for the log.
    pub id: String,
    /// Its number.
    pub server: ServerId,
    /// What it is from now on.
    pub mode: ServerMode,
}

/// An order for a DataServer, in the answer to its heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataServerCommand {
    /// Delete the block: it is garbage, or a surplus replica.
    Delete(BlockId),
    /// Fetch the block.
    Copy {
        /// Which one.
        block: BlockId,
        /// `host:port` of a DataServer that has it.
        from: String,
    },
    /// Make a shard of its block, or a replica of a block's shards.
    Rebuild(BlockId),
    /// Make this shard together with one that a `Rebuild` of the same answer names, and send it to another DataServer.
    Deliver {
        /// Which one.
        shard: BlockId,
        /// `host:port` of the DataServer that gets it.
        to: String,
    },
    /// Write a file anew, in one piece.
    Rewrite {
        /// Its path.
        path: String,
    },
    /// Send the page of blocks that begins with this number.
    List(u64),
    /// Report again soon: copies wait.
    ComeBack,
}

/// Why a heartbeat was not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeartbeatError {
    /// This node does not lead: send the heartbeat to the leader.
    #[error("not the leader")]
    NotLeader,
    /// The DataServer could not be registered now. Its next heartbeat tries again.
    #[error("{0}")]
    Unavailable(String),
    /// The rules forbid it; the refusal says why.
    #[error("{0}")]
    Refused(Refusal),
}

/// Asks for the last report of every DataServer. Only the leader has them: the answer of other nodes is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "DataServerReports")]
pub struct GetDataServerReports;

/// The last reports of all DataServers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataServerReports {
    /// Whether upkeep may copy and delete by these reports: every DataServer that is not down has reported to this
    /// leader, or this node has led for `cluster.heartbeat_timeout`.
    pub complete: bool,
    /// What a DataServer has said about itself is on its way into the state.
    pub is_recording: bool,
    /// Changes with every event that may call for upkeep: a replica is lost or damaged, a copy that was ordered has
    /// arrived, the status of a DataServer has changed. 0 exactly when there are no reports: this node does not lead,
    /// or cannot read its state.
    pub generation: u64,
    /// Every registered DataServer, in the order of their numbers.
    pub servers: Vec<DataServerReport>,
    /// Which DataServers are refused because another one has the same id or address: sentences for operators.
    pub conflicts: Vec<String>,
    /// See [`ReplicaMap::written_replicas`].
    pub written_replicas: Option<usize>,
    /// How many allocations this leader has refused only because DataServers were full.
    pub refused_for_space: u64,
}

impl DataServerReports {
    /// The DataServers that lists show: all that no operator has forgotten.
    pub fn listed(&self) -> impl DoubleEndedIterator<Item = &DataServerReport> + Clone {
        let servers = self.servers.iter();
        servers.filter(|report| report.mode != ServerMode::Forgotten)
    }

    /// Whether operators can rely on them: they are complete, and no DataServer that runs is still sending its list.
    pub fn are_whole(&self) -> bool {
        let is_listing = |report: &DataServerReport| report.is_listing && report.runs();
        self.complete && !self.is_recording && !self.servers.iter().any(is_listing)
    }

    /// The DataServer with this id or address.
    pub fn named(&self, name: &str) -> Option<&DataServerReport> {
        // The newest record first: an older one may have the same address.
        let mut known = self.listed().rev();
        known.find(|known| known.id == name || known.addr == name)
    }
}

impl DataServerReport {
    /// Whether it answers readers now.
    pub fn runs(&self) -> bool {
        self.alive && !self.has_left
    }

    /// Whether only a lack of space keeps it from taking blocks.
    pub fn is_full(&self) -> bool {
        let works =
            self.runs() && self.status == ServerStatus::Healthy && self.disk_failure.is_none() && !self.blank;
        works && !self.takes_blocks && self.own_from.is_some() && self.mode == ServerMode::Normal
    }
}

impl From<&DataServerReports> for ReplicaMap {
    fn from(reports: &DataServerReports) -> Self {
        let servers = reports.servers.iter();
        let places = places(servers.clone().map(|report| (&*report.zone, &*report.addr)));
        let servers = servers.zip(places).map(|(report, place)| ReportedServer {
            takes_shards: report.takes_shards,
            is_full: report.is_full(),
            is_nearly_full: report.free_space < report.total_capacity / 20,
            server: report.server,
            status: report.status,
            alive: report.alive,
            has_left: report.has_left,
            reported_ms: report.reported_ms,
            takes_blocks: report.takes_blocks,
            free_space: (report.total_capacity > 0).then_some(report.free_space),
            place,
            // A disk that only reads may stop that, too.
            draining: report.mode == ServerMode::Draining || report.disk_failure.is_some(),
            blocks: report.blocks.clone(),
            corrupt: report.corrupt.clone(),
            own_from: report.own_from,
        });
        let mut replica_map = ReplicaMap::new(servers.collect());
        replica_map.written_replicas = reports.written_replicas;
        replica_map
    }
}

/// The record and the last report of one DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataServerReport {
    /// Its number.
    pub server: ServerId,
    /// The id that it gives itself.
    pub id: String,
    /// `host:port`.
    pub addr: String,
    /// Its replicated status.
    pub status: ServerStatus,
    /// When its last report arrived, in Unix milliseconds by the clock of this leader; `None` until this leader
    /// has all its blocks.
    pub reported_ms: Option<i64>,
    /// The blocks of this cluster that it has; empty without `reported_ms`.
    pub blocks: BlockSet,
    /// The damaged blocks. None of them is in [`DataServerReport::blocks`].
    pub corrupt: BlockSet,
    /// Whether it is sending its list, page by page.
    pub is_listing: bool,
    /// Whether new replicas may be placed there.
    pub takes_blocks: bool,
    /// Whether its release knows shards.
    pub takes_shards: bool,
    /// Bytes.
    pub free_space: u64,
    /// Bytes.
    pub total_capacity: u64,
    /// Whether a heartbeat came within `cluster.heartbeat_timeout`. Before the first heartbeat to a new leader, the
    /// replicated status decides, for the same time.
    pub alive: bool,
    /// Whether it has stopped or lost its connection since its last heartbeat. It counts as alive for some time then.
    pub has_left: bool,
    /// See [`DataServer::own_from`](minfs_state::domain::state::DataServer::own_from).
    pub own_from: Option<BlockId>,
    /// See [`DataServer::zone`](minfs_state::domain::state::DataServer::zone).
    pub zone: String,
    /// What an operator has decided about it. A maintenance that is over does not count.
    pub mode: ServerMode,
    /// How many blocks of another cluster it has.
    pub foreign_blocks: u64,
    /// See [`HeartbeatReceived::disk_failure`].
    pub disk_failure: Option<String>,
    /// Whether it has started with an empty data directory, and is refused.
    pub blank: bool,
    /// See [`DataServer::encryption`](minfs_state::domain::state::DataServer::encryption).
    pub encryption: Option<Encryption>,
}

/// Check the health of all DataServers. Sent by the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct CheckHealth {
    /// Now.
    pub at: Instant,
}

/// A replica to make, because one is missing or moves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// Which block.
    pub block: BlockId,
    /// The DataServer that must copy it.
    pub to: ServerId,
    /// The DataServers that have it, the best source first. None: it is rebuilt from the block's recorded form.
    pub from: Vec<ServerId>,
    /// Its size.
    pub bytes: u64,
    /// Whether the block has all its replicas, and only gets a better place or another form. Such copies are slow.
    pub is_relocation: bool,
}

/// A replica to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removal {
    /// The DataServer that has it.
    pub server: ServerId,
    /// Which block.
    pub block: BlockId,
}

/// The orders of a pass of FSCK. They replace those of the last pass that were not sent yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct RepairReplicas {
    /// The term that the plan was made in. Orders of another term are dropped.
    pub term: u64,
    /// The [`DataServerReports::generation`] of the reports that the plan was made from. If it has changed, `surplus` is
    /// dropped: a surplus replica may be the last one now.
    pub generation: u64,
    /// The most urgent first.
    pub repairs: Vec<Repair>,
    /// Surplus replicas.
    pub surplus: Vec<Removal>,
    /// What stays of the blocks of `surplus`: the DataServers of each block or shard. A removal waits for their next reports.
    pub keepers: BTreeMap<BlockId, Vec<ServerId>>,
}

/// The orders of a pass of garbage collection. They replace those of the last pass that were not sent yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct RemoveGarbage {
    /// The term that the plan was made in. Orders of another term are dropped.
    pub term: u64,
    /// The replicas of garbage that DataServers still report.
    pub replicas: Vec<Removal>,
}

/// Asks how many orders there are. All counts are 0 on nodes that do not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "OrderCounts")]
pub struct GetOrders;

/// See [`GetOrders`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OrderCounts {
    /// Copies under way: sent, and neither reported nor expired.
    pub repairs_running: usize,
    /// Copies that were not sent yet.
    pub repairs_waiting: usize,
    /// Removals that were not sent yet.
    pub removals_waiting: usize,
}
