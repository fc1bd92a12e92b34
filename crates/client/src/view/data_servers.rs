//! The DataServers, as the leader knows them.

use minfs_proto::admin::{DataServerUpkeep, Encryption, GetUpkeepResponse};
use serde::Serialize;

/// One DataServer. Its sizes are out of date unless it is `alive`.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct DataServer {
    /// Its id in the cluster.
    pub id: String,
    /// Where clients reach it.
    pub address: String,
    /// Empty: it names none.
    pub zone: String,
    /// What matters most about it now.
    pub state: DataServerState,
    /// Whether it sends heartbeats.
    pub alive: bool,
    /// Why its disk takes no blocks.
    pub disk_failure: Option<String>,
    /// The number of its blocks.
    pub blocks: u64,
    /// Their size.
    pub block_bytes: u64,
    /// The space for more.
    pub free_bytes: u64,
    /// The share of `block_bytes` in both sizes.
    pub used_percent: f64,
    /// What it has reported last. `None`: it is not encrypted.
    pub encryption: Option<Encryption>,
    /// Its data directory. It is known for the disks of `minfs server`, and for a disk that has failed or is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
}

/// The state of a DataServer. If several hold, it is the first of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum DataServerState {
    /// It has started with an empty data directory, and waits for its disk or an operator.
    EmptyDirectory,
    /// It runs, but its disk takes no blocks.
    DiskFailed,
    /// Nothing needs it any more.
    Drained,
    /// Its blocks move to others.
    Draining,
    /// It may be stopped: its blocks are not copied to others meanwhile.
    Maintenance {
        /// How long this still holds.
        left_ms: u64,
    },
    /// It works.
    Alive,
    /// It has been silent for so long that its blocks are replaced.
    Down,
    /// It sends no heartbeats.
    Silent,
}

impl DataServer {
    /// By id.
    pub(super) fn all(upkeep: &GetUpkeepResponse) -> Vec<DataServer> {
        let mut servers: Vec<_> = upkeep.data_servers.iter().map(DataServer::from).collect();
        servers.sort_by(|a, b| a.id.cmp(&b.id));
        servers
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
            disk_failure: match server.blank {
                true => Some("the data directory is empty".to_owned()),
                false => Some(server.disk_failure.clone()).filter(|why| !why.is_empty()),
            },
            encryption: server.encryption.clone(),
            directory: None,
            blocks: server.blocks,
            block_bytes: server.block_bytes,
            free_bytes: server.free_space,
            used_percent: server.block_bytes as f64 * 100.0 / space as f64,
        }
    }
}
