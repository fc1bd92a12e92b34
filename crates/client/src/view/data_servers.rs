//! The DataServers, as the leader knows them.

use minfs_proto::admin::{DataServerUpkeep, Encryption, GetUpkeepResponse};
use serde::Serialize;

/// One DataServer. Its sizes are out of date unless it is `alive`.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct DataServer {
    /// The DataServer's id in the cluster.
    pub id: String,
    /// The address at which clients reach the DataServer.
    pub address: String,
    /// The DataServer's zone, or an empty string if it has none.
    pub zone: String,
    /// The most important of the states that currently apply to the DataServer.
    pub state: DataServerState,
    /// Whether the DataServer is sending heartbeats.
    pub alive: bool,
    /// The reason why the DataServer's disk accepts no blocks, or `None` if the disk works.
    pub disk_failure: Option<String>,
    /// The number of blocks that the DataServer stores.
    pub blocks: u64,
    /// The total size of the stored blocks, in bytes.
    pub block_bytes: u64,
    /// The free space for further blocks, in bytes.
    pub free_bytes: u64,
    /// `block_bytes` as a percentage of `block_bytes + free_bytes`.
    pub used_percent: f64,
    /// Whether the leader has counted the DataServer's blocks. Until then, 0 in the figures above means unknown.
    pub counted: bool,
    /// The encryption at rest that the DataServer last reported, or `None` if it is not encrypted.
    pub encryption: Option<Encryption>,
    /// The path of the data directory. It is known only for the disks of `minfs server`, and for a disk that has failed
    /// or is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// The state of a DataServer. If several variants apply, the one that is listed first is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum DataServerState {
    /// The DataServer started with an empty data directory, and waits until its disk is mounted or an operator admits
    /// it.
    EmptyDirectory,
    /// The DataServer is running, but its disk accepts no blocks.
    DiskFailed,
    /// Draining has finished, so the cluster does not need this DataServer any more.
    Drained,
    /// The DataServer's blocks are being moved to other DataServers.
    Draining,
    /// The DataServer is in maintenance: it may be stopped without its blocks being copied elsewhere.
    Maintenance {
        /// The remaining maintenance time, in milliseconds.
        left_ms: u64,
    },
    /// The DataServer is working normally.
    Alive,
    /// The DataServer has been silent for so long that its replicas are being recreated elsewhere.
    Down,
    /// The DataServer sends no heartbeats, but does not count as down yet.
    Silent,
}

impl DataServer {
    /// Returns all DataServers in `upkeep`, sorted by id.
    pub(super) fn all(upkeep: &GetUpkeepResponse) -> Vec<DataServer> {
        let mut servers: Vec<_> = upkeep.data_servers.iter().map(DataServer::from).collect();
        for server in &mut servers {
            server.counted &= upkeep.fsck_ms_ago.is_some();
        }
        servers.sort_by(|a, b| a.id.cmp(&b.id));
        servers
    }

    /// Formats one of the DataServer's figures with `format`, or returns a dash if the leader does not know it yet.
    pub fn show(&self, figure: u64, format: impl Fn(u64) -> String) -> String {
        if figure > 0 || self.counted {
            format(figure)
        } else {
            "-".to_owned()
        }
    }
}

impl From<&DataServerUpkeep> for DataServer {
    fn from(server: &DataServerUpkeep) -> Self {
        let space = server.block_bytes.saturating_add(server.free_space).max(1);
        DataServer {
            id: server.id.clone(),
            address: server.addr.clone(),
            zone: server.zone.clone(),
            state: match server.maintenance_ms {
                _ if server.blank => DataServerState::EmptyDirectory,
                _ if server.alive && !server.disk_failure.is_empty() => DataServerState::DiskFailed,
                _ if server.drained => DataServerState::Drained,
                _ if server.draining => DataServerState::Draining,
                left_ms @ 1.. => DataServerState::Maintenance { left_ms },
                0 if server.alive => DataServerState::Alive,
                0 if server.status == "down" => DataServerState::Down,
                0 => DataServerState::Silent,
            },
            alive: server.alive,
            disk_failure: if server.blank {
                Some("the data directory is empty".to_owned())
            } else {
                Some(server.disk_failure.clone()).filter(|why| !why.is_empty())
            },
            encryption: server.encryption.clone(),
            directory: None,
            counted: server.silent_ms.is_some() && (server.blocks == 0 || server.block_bytes > 0),
            blocks: server.blocks,
            block_bytes: server.block_bytes,
            free_bytes: server.free_space,
            used_percent: server.block_bytes as f64 * 100.0 / space as f64,
        }
    }
}
