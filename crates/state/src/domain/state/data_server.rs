//! The record of a DataServer: its address, its health, and what an operator has decided about it.

use minfs_proto::ids::{BlockId, ServerId};

/// A registered DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataServer {
    /// The number that the cluster has assigned to this DataServer.
    pub server: ServerId,
    /// The id from the DataServer's own configuration.
    pub id: String,
    /// The DataServer's address, as `host:port`.
    pub addr: String,
    /// The DataServer's health, as the leader last recorded it.
    pub status: ServerStatus,
    /// The lowest block number that can belong to this cluster on this DataServer. Blocks with lower numbers belong to
    /// another cluster: they are never read, counted, replaced or deleted. The value is `None` if the DataServer holds
    /// another cluster's blocks and no operator has admitted it yet; it then gets no blocks.
    pub own_from: Option<BlockId>,
    /// The name of the DataServer's zone, for example a rack. All DataServers with an empty name are in one common
    /// zone.
    pub zone: String,
    /// The mode that an operator has chosen, such as draining or maintenance.
    pub mode: ServerMode,
    /// Whether the DataServer can assemble patched blocks for clients that cannot read extents.
    pub assembles: bool,
    /// Whether the DataServer can also assemble blocks with more extents than release 0.4.0 accepts. Such a DataServer
    /// also supports erasure-coded shards.
    pub assembles_wide: bool,
    /// The encryption status that the DataServer last reported. `None` if it does not encrypt, or reports no status.
    pub encryption: Option<minfs_proto::admin::Encryption>,
}

/// [`DataServer::own_from`] of a DataServer that registered without blocks of another cluster.
pub const ALL_OWN: Option<BlockId> = Some(BlockId(0));

/// The health of a DataServer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStatus {
    /// The DataServer sends heartbeats and can take new blocks.
    Healthy,
    /// The DataServer has sent no heartbeat for `cluster.heartbeat_timeout`.
    Unhealthy,
    /// The DataServer has sent no heartbeat for `cluster.permanent_down_threshold`. Its replicas count as lost.
    Down,
}

/// The operating mode that an operator has chosen for a DataServer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerMode {
    /// The DataServer is in normal use.
    #[default]
    Normal,
    /// The DataServer gets no new blocks, and its replicas move to other DataServers.
    Draining,
    /// Until `until_ms`, the DataServer gets no new blocks, and may be offline without counting as down. Afterwards
    /// this mode behaves like `Normal`.
    Maintenance {
        /// The end of the maintenance, in Unix milliseconds by the leader's clock.
        until_ms: i64,
    },
    /// The DataServer was down, and an operator has declared that it will not return. Its record stays, because block
    /// runs refer to its number, but listings hide it. If it registers again, it becomes `Normal`.
    Forgotten,
}

impl ServerMode {
    /// Returns the effective mode at `now_ms`, which is `Normal` after a maintenance has ended.
    pub fn at(self, now_ms: i64) -> ServerMode {
        match self {
            ServerMode::Maintenance { until_ms } if until_ms <= now_ms => ServerMode::Normal,
            mode => mode,
        }
    }
}
