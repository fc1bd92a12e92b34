//! Reads `config.yaml` into typed, validated settings.
//!
//! [`Config::load`] reads the file, rejects unknown keys and invalid values, and fills in defaults. It reports all
//! problems at once, each with the full dotted name of its key. [`Config::for_node`] adds the command line, and
//! derives the node's name, listen addresses and data directory. `metaserver` calls both at start.
//!
//! Sizes, durations and addresses have the forms of [`minfs_daemon::settings::values`] and [`minfs_daemon::settings::addresses`].
//! Relative paths start at the working directory; `${config_dir}/…` starts at the file's.
//!
//! Invariant: every value of a [`Config`] from here is valid; callers need no checks.

pub mod arguments;
mod former;
mod node;
mod paths;
mod read;
mod show;
#[cfg(test)]
mod tests;
mod values;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use minfs_daemon::settings::values::{GIB, MIB, TIB};
use minfs_etcd::DATA_SERVERS;
use minfs_security::Mode;

use crate::domain::command::MAX_REPLICAS;

pub(crate) use former::FormerSettings;
pub use minfs_actors::raft_node::settings::{Peer, ReadMode};
pub use node::{NodeSettings, Overrides};
pub(crate) use paths::{CONFIG_DIR, STANDALONE_TITLE};
use read::{section, with_plain_spaces};
use values::*;

/// A size in bytes. `--check-config` prints the settings of this type with a unit.
type Bytes = u64;

/// All settings of a MetaServer, validated.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    /// `server`: requests of clients and DataServers.
    pub server: Server,
    /// `database`: the state on disk.
    pub database: Database,
    /// `cluster`: replication of blocks and the health of DataServers.
    pub cluster: Cluster,
    /// `etcd`: discovery.
    pub etcd: Etcd,
    /// `raft`: replication between the MetaServers.
    pub raft: Raft,
    /// `scheduler`: upkeep (FSCK, garbage collection, repairs).
    pub scheduler: Scheduler,
    /// `history`: how long deleted and replaced files can be brought back.
    pub history: History,
    /// `backup`: backups on a schedule.
    pub backup: Backup,
    /// `security`: TLS and authentication.
    pub security: Security,
    /// `logging`: log level and log file.
    pub logging: Logging,
    /// `monitoring`: metrics and slow requests.
    pub monitoring: Monitoring,
    /// `reads`: the consistency of reads.
    pub reads: ReadMode,
}

section! {
    /// `server`: requests of clients and DataServers.
    Server in "server" {
        /// `grpc_port`: the port for clients and DataServers, unless `--port` or `--node-id` is given.
        grpc_port: u16 = 9090, number(1..=u16::MAX.into());
        /// `request_timeout`: every request gets an answer within this time, also without a leader.
        request_timeout: Duration = seconds(5), duration;
        /// `max_in_flight`: the maximum number of concurrent requests. Further requests are refused with
        /// `RESOURCE_EXHAUSTED`.
        max_in_flight: usize = 4096, number(1..=1 << 24);
        /// `max_connections`: the maximum number of client connections. Requests on further connections are refused
        /// with `RESOURCE_EXHAUSTED`. The process's limit of open files can lower this maximum.
        max_connections: usize = 16_384, number(1..=1 << 24);
        /// `grpc_threads`: the number of threads that serve client connections, in addition to the actors' thread.
        /// `None` (`auto` in the file) derives it from the number of CPUs.
        grpc_threads: Option<usize> = None, threads;
    }
}

section! {
    /// `database`: the state on disk.
    Database in "database" {
        /// `dir` (alias `badger_dir`): the configured data directory. Use [`NodeSettings::data_dir`] to get the actual
        /// directory of this node.
        dir: PathBuf = "./metadb".into(), path;
        /// `map_size`, bytes: the maximum size of the state. Reserves neither memory nor disk.
        map_size: Bytes = TIB, map_size;
        /// `min_free_space`, in bytes: the node refuses writes when its free disk space is below this value plus the
        /// size of a Raft snapshot. 0 turns the check off.
        min_free_space: Bytes = 512 * MIB, bytes(0..=1 << 47);
        /// `verify_at_start`: whether to verify the state and the newest snapshot before the node serves requests.
        verify_at_start: bool = true, boolean;
        /// `verify_first_up_to`, in bytes: a state up to this size is verified before the node serves requests. A
        /// larger state is verified in the background, provided that it was closed cleanly.
        verify_first_up_to: Bytes = 256 * MIB, bytes(0..=1 << 47);
        /// `compare_interval`: how often this node compares its state hash with its peers.
        compare_interval: Duration = seconds(10), duration;
    }
}

section! {
    /// `cluster`: replication of blocks and the health of DataServers.
    Cluster in "cluster" {
        /// `default_replication`: the number of replicas of each block of a new file.
        default_replication: u32 = 3, number(1..=MAX_REPLICAS.into());
        /// `min_write_replicas`: writes are refused when fewer DataServers than this are healthy. The value is at most
        /// `default_replication`.
        min_write_replicas: u32 = default_replication.min(2), number(1..=default_replication.into());
        /// `heartbeat_timeout`: a DataServer without a heartbeat for this long gets no new blocks.
        heartbeat_timeout: Duration = seconds(15), duration;
        /// `permanent_down_threshold`: the blocks of a DataServer without a heartbeat for this long count as lost. At
        /// least `heartbeat_timeout`.
        permanent_down_threshold: Duration = seconds(60), duration;
        /// `max_file_size`, bytes: the maximum size of a file.
        max_file_size: Bytes = 16 * TIB, bytes(1..=i64::MAX as u64);
    }
}

section! {
    /// `etcd`: discovery.
    Etcd in "etcd" {
        /// `endpoints`, each `host:port` (or `http://host:port`); an empty list turns discovery off.
        endpoints: Vec<String> = vec!["localhost:2379".into()], read::list(endpoint);
        /// `timeout`: the timeout of one request to etcd.
        timeout: Duration = seconds(5), duration;
        /// `dataServer_key_prefix`: the prefix of the DataServers' keys.
        data_server_key_prefix as "dataServer_key_prefix": String = DATA_SERVERS.into(), text;
    }
}

section! {
    /// `raft`: replication between the MetaServers.
    Raft in "raft" {
        /// `peers`: all MetaServers of the cluster, including this one. The only required key.
        peers: Vec<Peer> = vec![], read::peers;
        /// `heartbeat_timeout`: limits the interval between the leader's heartbeats. [`Raft::timing`] converts it for
        /// openraft.
        heartbeat_timeout: Duration = seconds(1), duration;
        /// `election_timeout`: determines how soon a dead leader is replaced. [`Raft::timing`] converts it for
        /// openraft.
        election_timeout: Duration = seconds(1), duration;
        /// `bootstrap_wait`: how long a node without data waits to be contacted by an existing cluster before it forms
        /// a new one.
        bootstrap_wait: Duration = seconds(3), duration_or_zero;
        /// `snapshot_interval`: the minimum time between two snapshots. Does not delay the first snapshot of a process.
        snapshot_interval: Duration = seconds(120), duration;
        /// `snapshot_threshold`: log entries between two snapshots. About as many older entries stay in the log for
        /// followers that lag.
        snapshot_threshold: u64 = 8192, number(1..=i64::MAX as u64);
    }
}

section! {
    /// `scheduler`: upkeep (FSCK, garbage collection, repairs).
    Scheduler in "scheduler" {
        /// `fsck_interval`: the time between two checks of the replicas that have changed. The leader handles changes
        /// that DataServers report without waiting for the next check.
        fsck_interval: Duration = seconds(30), duration;
        /// `gc_interval`: the time between two passes of garbage collection.
        gc_interval: Duration = seconds(60), duration;
        /// `block_size`: the size of a block in bytes. The Java SDK always uses blocks of 4 MiB.
        block_size: Bytes = 4 * MIB, bytes(1..=GIB);
        /// `max_concurrent_repairs`: the maximum number of full-size blocks that are copied concurrently. If the blocks
        /// are smaller, more are copied, up to the same total size.
        max_concurrent_repairs: usize = 100, number(1..=1 << 20);
        /// `balance_rate`, in bytes per second: how fast each DataServer sends and receives replicas that move to
        /// emptier DataServers or to other failure domains. 0 turns rebalancing off.
        balance_rate: Bytes = 16 * MIB, rate;
        /// `erasure_delay`: the age at which a replicated block is erasure-coded. The delay avoids that work for
        /// temporary files.
        erasure_delay: Duration = seconds(60), duration_or_zero;
        /// `erasure_rate`, in bytes per second: how fast each DataServer reads blocks to convert them between replicas
        /// and shards. 0 pauses the conversion.
        erasure_rate: Bytes = 32 * MIB, rate;
        /// `write_lease`: a write without any progress for this long is abandoned.
        write_lease: Duration = seconds(3600), duration;
        /// `orphan_grace`: how long an orphan (a stored block that the metadata does not mention) is kept before it may
        /// be deleted. The value is longer than `write_lease`.
        orphan_grace: Duration = seconds(2 * 3600), duration;
        /// `mass_delete_share`: if more than this share of a DataServer's blocks are orphans, they are deleted only
        /// after an operator allows it. More than 0, at most 1.
        mass_delete_share: f64 = 0.2, fraction;
    }
}

section! {
    /// `history`: how long deleted and replaced files can be brought back.
    History in "history" {
        /// `keep`: how long deleted and replaced files are kept. 0 turns the history off, so their blocks are freed
        /// immediately.
        keep: Duration = seconds(7 * 24 * 3600), duration_or_zero;
        /// `min_free`: when less than this fraction (0 to 1) of the DataServers' space is free, the largest history
        /// expires early.
        min_free: f64 = 0.15, share;
    }
}

section! {
    /// `backup`: backups on a schedule.
    Backup in "backup" {
        /// `to`: the backup location, a directory or `s3://bucket/path`. If it is empty, null or missing, no backups
        /// are scheduled.
        to: Option<String> = None, backups_place;
        /// `every`: the time between two backups.
        every: Duration = seconds(6 * 3600), duration;
        /// `keep`: backups older than this are deleted, except the newest backup.
        keep: Duration = seconds(7 * 24 * 3600), duration;
        /// `keep_last`: the number of newest backups that are kept regardless of their age.
        keep_last: usize = 0, number(0..=100_000);
        /// `keep_daily`: the number of days for which the newest backup of each day is kept.
        keep_daily: usize = 0, number(0..=100_000);
        /// `keep_weekly`: the number of weeks for which the newest backup of each week is kept.
        keep_weekly: usize = 0, number(0..=100_000);
        /// `keep_monthly`: the number of months for which the newest backup of each month is kept.
        keep_monthly: usize = 0, number(0..=100_000);
        /// `with_content`: whether backups include the content of files in addition to the metadata.
        with_content: bool = true, boolean;
        /// `bwlimit`: the maximum bytes of content that a backup copies per second. 0 means no limit.
        bwlimit: Bytes = 0, rate;
        /// `key_file`: the file with the key that encrypts backups. If the setting is empty, null or missing, backups
        /// are not encrypted.
        key_file: Option<PathBuf> = None, path_or_none;
    }
}

section! {
    /// `security`: TLS and authentication.
    Security in "security" {
        /// `tls`: which connections are encrypted.
        tls: Mode = Mode::Off, tls_mode;
        /// `dir`: the directory with `ca.pem`, `node.pem` and `node.key`.
        dir: PathBuf = "./security".into(), path;
        /// `trusted_networks`: the networks that have all rights without a certificate, unless TLS is required.
        trusted_networks: Vec<IpNet> = vec![], read::list(read::network);
        /// `legacy_networks`: the networks from which old clients may connect without TLS, on the client port plus
        /// 2,000. If the list is empty, that port is not opened.
        legacy_networks: Vec<IpNet> = vec![], read::list(read::network);
        /// `legacy_user`: the user with whose rights the requests of old clients run.
        legacy_user: String = "legacy".into(), text;
        /// `legacy_data_servers`: the ids of the old DataServers in `legacy_networks`. They support neither TLS nor
        /// block tickets.
        legacy_data_servers: Vec<String> = vec![], read::list(text);
        /// `open_to_all`: whether every Unix account may use `minfs server` without a token. Otherwise only root and
        /// the server's owner may. Other servers ignore this setting.
        open_to_all: bool = false, boolean;
    }
}

section! {
    /// `logging`: log level and log file, for `minfs_daemon::observability::logging`.
    Logging in "logging" {
        /// `level`: a level, or directives as in `RUST_LOG`. `RUST_LOG` has precedence.
        level: String = "info".into(), log_level;
        /// `file`: a file that receives a copy of the log. If the setting is empty, null or missing, the log goes only
        /// to stderr.
        file: Option<PathBuf> = None, path_or_none;
        /// `record`: the file for the audit log, which has one JSON line for every change, refusal and operator
        /// command. If the setting is empty, null or missing, no audit log is written.
        record: Option<PathBuf> = None, path_or_none;
        /// `record_keep`: the maximum total size of the ten rotated audit log files. 0 means a single file without a
        /// limit.
        record_keep: Bytes = minfs_daemon::observability::record::KEEP, bytes(0..=1 << 50);
    }
}

section! {
    /// `monitoring`: metrics and slow requests.
    Monitoring in "monitoring" {
        /// `port`: the HTTP port for `/metrics`, `/live` and `/ready`. 0 turns the port off. `None` (`auto` in the
        /// file) means the client port plus 3,000.
        port: Option<u16> = None, port_or_auto;
        /// `slow_request`: a request that takes at least this long is logged, together with what it waited for. 0 turns
        /// this logging off.
        slow_request: Duration = seconds(1), duration_or_zero;
    }
}

/// openraft's timing settings. See [`Raft::timing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The time between two heartbeats of the leader. Whole milliseconds.
    pub heartbeat_interval: Duration,
    /// The minimum time between the end of the leader's lease and a follower's candidacy. Whole milliseconds.
    pub election_timeout_min: Duration,
    /// The maximum time between the end of the leader's lease and a follower's candidacy, in whole milliseconds. It is
    /// also the length of the lease.
    pub election_timeout_max: Duration,
}

/// A valid configuration file.
#[derive(Debug, PartialEq)]
pub struct Loaded {
    /// The settings.
    pub config: Config,
    /// Messages for the operator, one line each. None of them needs an action.
    pub warnings: Vec<String>,
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The file is not YAML.
    #[error("{} is not valid YAML: {message}", path.display())]
    Yaml {
        /// The file.
        path: PathBuf,
        /// The parser's message, with the line number.
        message: String,
    },
    /// Invalid keys or values.
    #[error("the configuration {} is refused: {}", path.display(), Problems(problems, lines))]
    Refused {
        /// The file.
        path: PathBuf,
        /// All problems, sorted by key.
        problems: Vec<Problem>,
        /// The line number of each entry of `problems`, or `None` if its key does not appear in the file.
        lines: Vec<Option<usize>>,
    },
    /// This node is not one of `raft.peers`.
    #[error("raft.peers: no peer has the id `{id}` (the ids are {}); give --port or --node-id to name one of them", known.join(", "))]
    UnknownNode {
        /// The requested name.
        id: String,
        /// The names in `raft.peers`.
        known: Vec<String>,
    },
}

/// One problem of a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The full dotted name, such as `raft.peers[1].grpc_addr`.
    pub key: String,
    /// A description of what is wrong with the key or its value.
    pub what: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.what)
    }
}

/// Shows a single problem on the same line, and several problems on one line each.
struct Problems<'a>(&'a [Problem], &'a [Option<usize>]);

impl fmt::Display for Problems<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let before = if self.0.len() == 1 { "" } else { "\n  " };
        self.0
            .iter()
            .zip(self.1)
            .try_for_each(|(problem, line)| match line {
                Some(line) => write!(f, "{before}{problem} (line {line})"),
                None => write!(f, "{before}{problem}"),
            })
    }
}

impl Raft {
    /// Converts the two timeouts of the earlier MinFS server in Go to the three timeouts of openraft.
    ///
    /// In the Go server, a follower without a heartbeat for `heartbeat_timeout` became a candidate, and waited
    /// `election_timeout` for the result. With 1 s each, a new leader is expected within 1 to 2 s. In openraft, a
    /// follower refuses votes while the lease of the old leader is valid, for `election_timeout_max`. So a dead
    /// leader is replaced after about `election_timeout_max + random(election_timeout_min..max)`. This gives:
    ///
    /// | openraft | of `election_timeout` | at 1 s |
    /// |---|---|---|
    /// | `election_timeout_max` | 40 % | 400 ms |
    /// | `election_timeout_min` | 25 % | 250 ms |
    /// | `heartbeat_interval` | 10 %, and not over 10 % of `heartbeat_timeout` | 100 ms |
    ///
    /// A dead leader is then replaced within 0.65 to 0.8 s, which leaves time for the vote and for a second election.
    /// An `election_timeout` below 200 ms counts as 200 ms, and the heartbeat interval is at least 20 ms. With less,
    /// a slow flush of a busy disk looks like a dead leader.
    pub fn timing(&self) -> RaftTiming {
        const SHORTEST_ELECTION: u64 = 200;
        const SHORTEST_HEARTBEAT: u64 = 20;
        let election = millis(self.election_timeout).max(SHORTEST_ELECTION);
        let heartbeat = (election / 10)
            .min(millis(self.heartbeat_timeout) / 10)
            .max(SHORTEST_HEARTBEAT);
        RaftTiming {
            heartbeat_interval: Duration::from_millis(heartbeat),
            election_timeout_min: Duration::from_millis(election / 4),
            election_timeout_max: Duration::from_millis(election * 2 / 5),
        }
    }
}

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 2)
}

impl Config {
    /// The settings of a file that contains only `raft.peers`. Does not validate the peers.
    pub fn with_peers(peers: Vec<Peer>) -> Config {
        Config {
            server: Server::default(),
            database: Database::default(),
            cluster: Cluster::default(),
            etcd: Etcd::default(),
            raft: Raft {
                peers,
                ..Raft::default()
            },
            scheduler: Scheduler::default(),
            history: History::default(),
            backup: Backup::default(),
            security: Security::default(),
            logging: Logging::default(),
            monitoring: Monitoring::default(),
            reads: ReadMode::default(),
        }
    }

    /// Reads and validates a file.
    ///
    /// # Errors
    /// The file cannot be read, is not YAML, or has invalid keys or values.
    pub fn load(path: &Path) -> Result<Loaded, ConfigError> {
        let text = minfs_input::text_file::read(path).map_err(|source| ConfigError::Read {
            path: path.to_owned(),
            source,
        })?;
        let mut loaded = Config::parse(&text, path)?;
        loaded.config.resolve_paths(path, &text);
        Ok(loaded)
    }

    /// Validates the text of a file. `path` appears only in errors.
    pub(crate) fn parse(text: &str, path: &Path) -> Result<Loaded, ConfigError> {
        let read =
            read::config(text).or_else(|error| read::config(&with_plain_spaces(text)).map_err(|_| error));
        read.map_err(|error| match error {
            read::ParseError::Yaml(message) => ConfigError::Yaml {
                path: path.to_owned(),
                message,
            },
            read::ParseError::Problems(problems, lines) => ConfigError::Refused {
                path: path.to_owned(),
                problems,
                lines,
            },
        })
    }
}
