//! The record of a DataServer: its address, its health, and what an operator has decided about it.

use minfs_proto::ids::{BlockId, ServerId};

/// A registered DataServer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataServer {
    /// Its number.
    pub server: ServerId,
    /// The id that it has in its own configuration.
    pub id: String,
    /// `host:port`.
    pub addr: String,
    /// Its health, as the leader recorded it.
    pub status: ServerStatus,
    /// The lowest block number that can belong to this cluster on this DataServer. Blocks with lower numbers belong to
    /// another cluster: they are never read, counted, replaced or deleted. `None`: the DataServer holds such blocks and
    /// no operator has admitted it yet, so it gets no blocks.
    pub own_from: Option<BlockId>,
    /// The name of its failure domain, for example a rack. Empty: it names none. All DataServers without a name are in one
    /// zone.
    pub zone: String,
    /// What an operator has decided about it.
    pub mode: ServerMode,
    /// It gives patched blocks to clients that do not read extents.
    pub assembles: bool,
    /// Also those with more extents than the release 0.4.0 takes. Such a DataServer takes shards, too.
    pub assembles_wide: bool,
    /// What it has reported last. `None`: it is not encrypted, or does not say.
    pub encryption: Option<minfs_proto::admin::Encryption>,
}

/// [`DataServer::own_from`] of a DataServer that registered without blocks of another cluster.
pub const ALL_OWN: Option<BlockId> = Some(BlockId(0));

/// The health of a DataServer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStatus {
    /// It sends heartbeats and takes new blocks.
    Healthy,
    /// No heartbeat came for `cluster.heartbeat_timeout`.
    Unhealthy,
    /// No heartbeat came for `cluster.permanent_down_threshold`. Its replicas count as lost.
    Down,
}

/// What an operator has decided about a DataServer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ServerMode {
    /// Nothing.
    #[default]
    Normal,
    /// It gets no new blocks, and its replicas move to other DataServers.
    Draining,
    /// It may be silent until `until_ms`, Unix milliseconds by the leader's clock, before it counts as down. It gets no new
    /// blocks. Later, this is the same as `Normal`.
    Maintenance {
        /// The end.
        until_ms: i64,
    },
    /// It was down and does not come back. Its record stays, because runs name its number, but no list shows it. It is
    /// `Normal` again when it registers.
    Forgotten,
}

impl ServerMode {
    /// The mode at `now_ms`: a maintenance ends by itself.
    pub fn at(self, now_ms: i64) -> ServerMode {
        match self {
            ServerMode::Maintenance { until_ms } if until_ms <= now_ms => ServerMode::Normal,
            mode => mode,
        }
    }
}
