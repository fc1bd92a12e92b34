//! The messages of the DataServer registry.

use std::collections::BTreeMap;
use std::time::Instant;

use actix::Message;
use minfs_proto::admin::Encryption;
use minfs_proto::data::heartbeat::BlockIds;
use minfs_proto::data::reports::BlockChanges;
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::blocks::failure_domains::places;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{ServerMode, ServerStatus};
use minfs_state::domain::upkeep::block_set::BlockSet;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};

/// The key of a DataServer appeared or changed in etcd.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerAnnounced {
    /// The DataServer's id, which is the last component of its key in etcd.
    pub id: String,
    /// The address that the DataServer advertises, as `host:port`.
    pub addr: String,
}

/// The key of a DataServer is gone from etcd: the DataServer left, or its lease ended.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerWithdrawn {
    /// The DataServer's id, which is the last component of its key in etcd.
    pub id: String,
}

/// A heartbeat of a DataServer. Only the leader takes it; the gateways of followers forward it to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<Vec<DataServerCommand>, HeartbeatError>")]
pub struct HeartbeatReceived {
    /// The id that the DataServer has chosen for itself.
    pub id: String,
    /// The `host:port` at which the DataServer can be reached. It is never an unspecified address such as `0.0.0.0`.
    pub addr: String,
    /// The full list of a Go DataServer's blocks, still encoded as it was sent.
    pub blocks: BlockIds,
    /// A report of changes, which replaces `blocks`: the number that identifies the DataServer's process,
    /// and the blocks that changed.
    pub changes: Option<(u64, BlockChanges)>,
    /// The free disk space, in bytes.
    pub free_space: u64,
    /// The capacity of the disk, in bytes.
    pub total_capacity: u64,
    /// When the DataServer stops waiting for the answer.
    pub deadline: Instant,
    /// True if the DataServer advertises no host, so that the host in `addr` was taken from the heartbeat's connection.
    pub addr_is_derived: bool,
    /// The log index of the newest state that the DataServer has seen of this cluster, if it names one.
    pub served: Option<u64>,
    /// The number that identifies the DataServer's process, or 0 if a clone of its directory could not be recognized.
    pub process: u64,
    /// Whether the gateway has made sure that no other process with this id answers at `addr`.
    pub is_probed: bool,
    /// The zone of the DataServer, or an empty string if it has none.
    pub zone: String,
    /// Whether the DataServer reports that it can assemble patched blocks.
    pub assembles: bool,
    /// Whether the DataServer reports that its blocks belong to this cluster.
    pub of_this_cluster: bool,
    /// The number of the connection on which the heartbeat arrived, or 0 if there is no such number.
    pub connection: u64,
    /// The DataServer's explanation of why its disk cannot store blocks, or `None` if the disk works.
    pub disk_failure: Option<String>,
    /// Whether the DataServer's data directory is empty, and no cluster has accepted the directory yet.
    pub blank: bool,
    /// How the DataServer encrypts its data. `None` if it does not encrypt, or does not report it.
    pub encryption: Option<Encryption>,
}

/// Reports that a DataServer is shutting down, or that its connection has closed. The DataServer gets no new blocks
/// until its next heartbeat. Followers forward this message to the leader, like a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct DataServerLeft {
    /// The id that the DataServer has chosen for itself.
    pub id: String,
    /// The sender's address, if it advertises a host. A DataServer on a copied directory has the same id as the
    /// DataServer that was copied. The address tells the leader which of the two is shutting down.
    pub addr: Option<String>,
    /// The connection that has closed, or `None` if the DataServer itself announced its shutdown. A closed connection
    /// is ignored unless the last heartbeat arrived on it.
    pub connection: Option<u64>,
}

/// An operator allows a DataServer to take blocks although it has blocks of another cluster, or an empty data directory.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<(), HeartbeatError>")]
pub struct AdmitDataServer {
    /// The id or the address of the DataServer.
    pub name: String,
}

/// Sets the mode that an operator has chosen for a DataServer, such as draining. The sender has already checked that
/// the change is allowed.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<(), HeartbeatError>")]
pub struct SetServerMode {
    /// The DataServer's id, which is used only in the log message.
    pub id: String,
    /// The DataServer's number in the state.
    pub server: ServerId,
    /// The new mode.
    pub mode: ServerMode,
}

/// Asks to delete a replica or shard whose bytes are wrong although its own checksums match. The scheduler then repairs
/// the block as after any other loss.
#[derive(Clone, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Result<(), HeartbeatError>")]
pub struct DiscardReplica {
    /// The block, or the shard.
    pub block: BlockId,
    /// The id or the address of the DataServer that stores it.
    pub holder: String,
}

/// Asks for the copies that old DataServers have made and reported, and that nobody has read back yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "Vec<Removal>")]
pub struct GetUncheckedCopies;

/// A copy on an old DataServer was read back, and compared with the writer's checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct CopyChecked {
    /// The DataServer and the block.
    pub replica: Removal,
    /// Whether the copy matches the checksum.
    pub is_right: bool,
}

/// An order for a DataServer, in the answer to its heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataServerCommand {
    /// Delete the block: it is garbage, or a surplus replica.
    Delete(BlockId),
    /// Copy the block from another DataServer.
    Copy {
        /// The block to copy.
        block: BlockId,
        /// The `host:port` of a DataServer that stores the block.
        from: String,
    },
    /// Compute and store this shard from the data of its block. If the id names a whole block, reconstruct a replica
    /// from the block's shards instead.
    Rebuild(BlockId),
    /// Compute an additional shard and send it to another DataServer. The same answer contains a `Rebuild` for another
    /// shard of the same block, so the block is read only once.
    Deliver {
        /// The shard to compute.
        shard: BlockId,
        /// The `host:port` of the DataServer that receives the shard.
        to: String,
    },
    /// Rewrite a fragmented file, so that it consists of consecutive blocks.
    Rewrite {
        /// The path of the file.
        path: String,
    },
    /// Send the page of the block list that begins at this block number.
    List(u64),
    /// Send the next heartbeat early, because more orders are waiting.
    ComeBack,
}

/// The reason why a heartbeat was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeartbeatError {
    /// This node does not lead: send the heartbeat to the leader.
    #[error("not the leader")]
    NotLeader,
    /// The DataServer could not be registered now. Its next heartbeat tries again.
    #[error("{0}")]
    Unavailable(String),
    /// The request is not allowed, for the reason in the `Refusal`.
    #[error("{0}")]
    Refused(Refusal),
    /// This leader does not know the process that sent the heartbeat. It may be a clone of a running DataServer, so the
    /// gateway first checks who answers at its address, and then passes the heartbeat on again.
    #[error("the DataServer is not known yet")]
    NewProcess(Box<HeartbeatReceived>),
}

/// Asks for the last report of every DataServer. Only the leader has them: the answer of other nodes is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "DataServerReports")]
pub struct GetDataServerReports;

/// The last reports of all DataServers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataServerReports {
    /// Whether the reports are complete enough for the upkeep to copy and delete replicas. This is true once every
    /// DataServer that is not down has reported to this leader, or once this node has led for
    /// `cluster.heartbeat_timeout`.
    pub complete: bool,
    /// Whether a change in a DataServer's abilities or encryption has been proposed, but is not in the state yet.
    pub is_recording: bool,
    /// A counter that changes with every event that may require upkeep: a replica is lost or damaged, an ordered copy
    /// arrives, or the status of a DataServer changes. It is 0 exactly when there are no reports, because this node
    /// does not lead or cannot read its state.
    pub generation: u64,
    /// The report of every registered DataServer, sorted by `ServerId`.
    pub servers: Vec<DataServerReport>,
    /// Messages for operators about DataServers that are refused because another DataServer has the same id or address.
    pub conflicts: Vec<String>,
    /// The number of replicas with which new blocks are written. See [`ReplicaMap::written_replicas`].
    pub written_replicas: Option<usize>,
    /// How many allocations this leader has refused only because DataServers were full.
    pub refused_for_space: u64,
}

impl DataServerReports {
    /// Returns the DataServers to show in listings: all except those that were removed with `minfs node forget`.
    pub fn listed(&self) -> impl DoubleEndedIterator<Item = &DataServerReport> + Clone {
        let servers = self.servers.iter();
        servers.filter(|report| report.mode != ServerMode::Forgotten)
    }

    /// Returns whether operators can rely on the reports: they are `complete`, no change of abilities is being
    /// recorded, and no running DataServer is still sending its list of blocks.
    pub fn are_whole(&self) -> bool {
        let is_listing = |report: &DataServerReport| report.is_listing && report.runs();
        self.complete && !self.is_recording && !self.servers.iter().any(is_listing)
    }

    /// The DataServer with this id or address.
    pub fn named(&self, name: &str) -> Option<&DataServerReport> {
        // Search the newest records first, because an older record may have the same address.
        let mut known = self.listed().rev();
        known.find(|known| known.id == name || known.addr == name)
    }
}

impl DataServerReport {
    /// Returns whether the DataServer can serve reads: it is alive and has not left.
    pub fn runs(&self) -> bool {
        self.alive && !self.has_left
    }

    /// Returns whether lack of space is the only reason why the DataServer accepts no new blocks.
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
            // A failed disk may still be readable, but reads can start to fail, too. So move its replicas away.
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
    /// The DataServer's number in the state.
    pub server: ServerId,
    /// The id that the DataServer has chosen for itself.
    pub id: String,
    /// The DataServer's address, as `host:port`.
    pub addr: String,
    /// The DataServer's health as recorded in the replicated state.
    pub status: ServerStatus,
    /// When the last report arrived, in Unix milliseconds on the leader's clock. `None` until the leader has the
    /// DataServer's complete list of blocks.
    pub reported_ms: Option<i64>,
    /// The blocks of this cluster that the DataServer stores. The set is empty while `reported_ms` is `None`.
    pub blocks: BlockSet,
    /// The damaged blocks. None of them is in [`DataServerReport::blocks`].
    pub corrupt: BlockSet,
    /// The blocks that the last report names as gone. The DataServer may still have them, because each of its reports
    /// names a replica as gone while it checks an order to delete that replica.
    pub just_gone: BlockSet,
    /// Whether the DataServer is still sending its full list of blocks, page by page.
    pub is_listing: bool,
    /// Whether new replicas may be placed on the DataServer.
    pub takes_blocks: bool,
    /// Whether the DataServer's version supports erasure-coded shards.
    pub takes_shards: bool,
    /// The free disk space, in bytes.
    pub free_space: u64,
    /// The capacity of the disk, in bytes.
    pub total_capacity: u64,
    /// Whether a heartbeat arrived within `cluster.heartbeat_timeout`. A new leader that has no heartbeat yet uses the
    /// replicated status instead, until that timeout has passed.
    pub alive: bool,
    /// Whether the DataServer has shut down or lost its connection since its last heartbeat. `alive` still stays true
    /// until the heartbeat timeout has passed.
    pub has_left: bool,
    /// The block number from which the DataServer's blocks belong to this cluster. See
    /// [`DataServer::own_from`](minfs_state::domain::state::DataServer::own_from).
    pub own_from: Option<BlockId>,
    /// The zone, such as a rack, that the DataServer is in. See
    /// [`DataServer::zone`](minfs_state::domain::state::DataServer::zone).
    pub zone: String,
    /// The mode that an operator has set, such as draining or maintenance. An expired maintenance is ignored.
    pub mode: ServerMode,
    /// How many blocks of another cluster the DataServer stores.
    pub foreign_blocks: u64,
    /// Why the DataServer's disk has failed, if it has. See [`HeartbeatReceived::disk_failure`].
    pub disk_failure: Option<String>,
    /// Whether the DataServer is refused because it started with an empty data directory.
    pub blank: bool,
    /// How the DataServer encrypts its data. See
    /// [`DataServer::encryption`](minfs_state::domain::state::DataServer::encryption).
    pub encryption: Option<Encryption>,
}

/// Makes the registry check the health of all DataServers. The scheduler sends this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct CheckHealth {
    /// The current time, against which the heartbeat timeouts are checked.
    pub at: Instant,
}

/// A replica that must be created, either to replace a missing replica or to move an existing one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repair {
    /// The block or shard to copy.
    pub block: BlockId,
    /// The DataServer that must create the new replica.
    pub to: ServerId,
    /// The DataServers to copy from, with the best source first. If the list is empty, the target instead computes the
    /// data from the replicas or shards that the state records for the block.
    pub from: Vec<ServerId>,
    /// The size of the block, in bytes.
    pub bytes: u64,
    /// True if no replica is missing, and the block is only being moved, or converted to or from erasure coding. Such
    /// copies are throttled.
    pub is_relocation: bool,
}

/// A replica to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removal {
    /// The DataServer that stores the replica.
    pub server: ServerId,
    /// The block or shard to delete there.
    pub block: BlockId,
}

/// The copy and delete orders that one FSCK pass has planned. They replace the unsent orders of the previous pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct RepairReplicas {
    /// The term that the plan was made in. Orders of another term are dropped.
    pub term: u64,
    /// The [`DataServerReports::generation`] of the block reports on which the plan is based. If the generation has
    /// changed since, the registry ignores `surplus`, because a surplus replica may have become the last replica of its
    /// block.
    pub generation: u64,
    /// The replicas to create, with the most urgent first.
    pub repairs: Vec<Repair>,
    /// The surplus replicas to delete.
    pub surplus: Vec<Removal>,
    /// For the blocks in `surplus`, the DataServers that keep each remaining replica or shard. A surplus replica is
    /// deleted only after these DataServers have confirmed their copies in a new report.
    pub keepers: BTreeMap<BlockId, Vec<ServerId>>,
}

/// The delete orders that one pass of garbage collection has planned. They replace the unsent orders of the previous
/// pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct RemoveGarbage {
    /// The term that the plan was made in. Orders of another term are dropped.
    pub term: u64,
    /// The replicas of garbage that DataServers still report.
    pub replicas: Vec<Removal>,
}

/// Asks how many copy and delete orders for DataServers are pending. All counts are 0 on nodes that do not lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "OrderCounts")]
pub struct GetOrders;

/// The counts of running and waiting copy and delete orders. This is the answer to [`GetOrders`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OrderCounts {
    /// How many copy orders were sent to DataServers, and have neither completed nor timed out.
    pub repairs_running: usize,
    /// How many copy orders have not been sent to DataServers yet.
    pub repairs_waiting: usize,
    /// How many delete orders have not been sent to DataServers yet.
    pub removals_waiting: usize,
}
