//! What the operator configures of the gateway.

use std::sync::Arc;
use std::time::Duration;

use minfs_daemon::connections::{Capacity, ConnectionMetrics};
use minfs_daemon::record::Recorder;
use minfs_security::old_clients::OldClients;
use minfs_security::tickets::TicketOffice;
use minfs_security::{Secrets, Tls};

/// The settings of the gateway.
#[derive(Clone, Debug)]
pub struct GatewaySettings {
    /// This node's name, as in `raft.peers`.
    pub node_name: String,
    /// Where clients reach this node, `host:port`.
    pub grpc_addr: String,
    /// Where other MetaServers reach this node, `host:port`.
    pub raft_addr: String,
    /// Name and gRPC address of every MetaServer in `raft.peers`.
    pub peers: Vec<(String, String)>,
    /// How connections are secured, those of clients and those to other MetaServers.
    pub tls: Tls,
    /// Makes the tickets for blocks.
    pub tickets: TicketOffice,
    /// How long a request may take. A client may ask for less.
    pub request_timeout: Duration,
    /// How many requests may be in flight, and as many heartbeats besides.
    pub max_in_flight: usize,
    /// How many connections are served, and how many more are refused with a status.
    pub connections: Capacity,
    /// Where they are counted.
    pub connection_metrics: ConnectionMetrics,
    /// Requests that take so long are logged. `None`: they are not.
    pub slow_request: Option<Duration>,
    /// The number of replicas of new blocks.
    pub replication: u32,
    /// With fewer DataServers nothing can be written.
    pub min_write_replicas: u32,
    /// `backup.to`: where this node makes backups.
    pub backup_to: Option<String>,
    /// `backup.key_file`.
    pub backup_key_file: Option<std::path::PathBuf>,
    /// How the data directory is encrypted.
    pub at_rest: minfs_daemon::at_rest::AtRest,
    /// The largest file, in bytes.
    pub max_file_size: u64,
    /// The size of new blocks, in bytes.
    pub block_size: u64,
    /// Since when this node has its data directory, in Unix milliseconds. The cluster is at least as old.
    pub member_since_ms: i64,
    /// `history.keep`.
    pub history_keep: Duration,
    /// In a `minfs server`: the port of the DataServer that shares the disk of the MetaServer at an address.
    pub port_beside: Option<fn(&str) -> u16>,
    /// Who may ask, and what is recorded.
    pub security: Security,
}

/// Who may ask, and what is recorded.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// Every request must prove who asks.
    pub required: bool,
    /// Other machines reach this node, and nobody must prove anything.
    pub open: bool,
    /// Who may come without encryption. `None`: nobody has a port for that.
    pub old_clients: Option<OldClients>,
    /// Decrypts the keys of users. `None`: this node has no [`Secrets::FILE`].
    pub secrets: Option<Arc<Secrets>>,
    /// `logging.record`.
    pub record: Recorder,
}

impl Security {
    /// The ids of the DataServers that may use the port for old clients.
    pub(super) fn old_data_servers(&self) -> &[String] {
        self.old_clients.as_ref().map_or(&[], |old| &old.data_servers)
    }
}
