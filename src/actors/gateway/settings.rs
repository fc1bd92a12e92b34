//! The configuration of the gateway.

use std::sync::Arc;
use std::time::Duration;

use minfs_daemon::connections::{Capacity, ConnectionMetrics};
use minfs_daemon::observability::record::Recorder;
use minfs_security::callers::tickets::TicketOffice;
use minfs_security::transport::old_clients::OldClients;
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
    /// The TLS configuration for connections from clients and to other MetaServers.
    pub tls: Tls,
    /// Makes the tickets for blocks.
    pub tickets: TicketOffice,
    /// How long a request may take. A client may ask for less.
    pub request_timeout: Duration,
    /// How many client requests may be in flight. Heartbeats have a separate limit of the same size.
    pub max_in_flight: usize,
    /// How many connections are served, and how many more are accepted only to be refused with a gRPC status.
    pub connections: Capacity,
    /// The metrics that count connections.
    pub connection_metrics: ConnectionMetrics,
    /// Requests that take at least this long are logged. `None` turns this logging off.
    pub slow_request: Option<Duration>,
    /// The number of replicas of new blocks.
    pub replication: u32,
    /// `history.min_free`: the share of the DataServers' space that the history leaves free.
    pub min_free: f64,
    /// The minimum number of DataServers that must accept blocks for a write to be allowed.
    pub min_write_replicas: u32,
    /// `backup.to`: where this node makes backups.
    pub backup_to: Option<String>,
    /// The file with the key that encrypts backups (`backup.key_file`).
    pub backup_key_file: Option<std::path::PathBuf>,
    /// All settings in effect, as the text of a `config.yaml`. Each backup stores them.
    pub config_text: String,
    /// How the data directory is encrypted.
    pub at_rest: minfs_daemon::at_rest::AtRest,
    /// For how long after this node's start the other servers of the site may still be starting.
    pub starting_time: Duration,
    /// The largest file, in bytes.
    pub max_file_size: u64,
    /// The size of new blocks, in bytes.
    pub block_size: u64,
    /// When this node's data directory was created, in Unix milliseconds. The cluster is at least that old.
    pub member_since_ms: i64,
    /// How long the history is kept (`history.keep`).
    pub history_keep: Duration,
    /// Maps the address of a MetaServer to the port of the DataServer on the same disk. It is set only in a
    /// `minfs server`.
    pub port_beside: Option<fn(&str) -> u16>,
    /// The settings for authentication and the audit log.
    pub security: Security,
}

/// The gateway's settings for authentication and the audit log.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// Whether every request must be authenticated.
    pub required: bool,
    /// Whether other machines can reach this node without authenticating.
    pub open: bool,
    /// The old clients that may connect without TLS, on a separate port. `None` if there is no such port.
    pub old_clients: Option<OldClients>,
    /// Encrypts and decrypts the users' access keys. `None` if this node has no [`Secrets::FILE`].
    pub secrets: Option<Arc<Secrets>>,
    /// The writer of the audit log (`logging.record`).
    pub record: Recorder,
}

impl Security {
    /// The ids of the DataServers that may use the port for old clients.
    pub(super) fn old_data_servers(&self) -> &[String] {
        self.old_clients.as_ref().map_or(&[], |old| &old.data_servers)
    }
}
