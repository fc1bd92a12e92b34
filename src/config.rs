//! Reads `config.yaml` into typed, validated settings.
//!
//! [`Config::load`] reads the file, rejects unknown keys and invalid values, and fills in defaults. It reports all
//! problems at once, each with the full dotted name of its key. [`Config::for_node`] adds the command line, and
//! derives the node's name, listen addresses and data directory. `metaserver` calls both at start.
//!
//! Sizes, durations and addresses have the forms of [`minfs_daemon::values`] and [`minfs_daemon::addresses`].
//! Relative paths start at the working directory; `${config_dir}/…` starts at the file's.
//!
//! Invariant: every value of a [`Config`] from here is valid; callers need no checks.

pub mod arguments;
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
use minfs_daemon::values::{GIB, MIB, TIB};
use minfs_etcd::DATA_SERVERS;
use minfs_security::Mode;

use crate::domain::command::MAX_REPLICAS;

pub use minfs_actors::raft_node::settings::{Peer, ReadMode};
pub use node::{NodeSettings, Overrides};
pub(crate) use paths::{CONFIG_DIR, STANDALONE_TITLE};
use read::{section, with_plain_spaces};
use values::*;

/// A setting that is shown with a unit.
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
    /// `security`: encryption, and who is who.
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
        /// `max_in_flight`: the most concurrent requests; further ones are refused with `RESOURCE_EXHAUSTED`.
        max_in_flight: usize = 4096, number(1..=1 << 24);
        /// `max_connections`: the most concurrent client connections; requests on further ones are refused with
        /// `RESOURCE_EXHAUSTED`. The limit of open files can lower it.
        max_connections: usize = 16_384, number(1..=1 << 24);
        /// `grpc_threads`: threads that serve client connections, in addition to the thread of the actors. `None`,
        /// written `auto`: chosen by the number of processors.
        grpc_threads: Option<usize> = None, threads;
    }
}

section! {
    /// `database`: the state on disk.
    Database in "database" {
        /// `dir` (old name `badger_dir`): the data directory. [`NodeSettings::data_dir`] is the one to use.
        dir: PathBuf = "./metadb".into(), path;
        /// `map_size`, bytes: the maximum size of the state. Reserves neither memory nor disk.
        map_size: Bytes = TIB, map_size;
        /// `min_free_space`, bytes: the node refuses writes when less than this and the size of a snapshot is free. 0
        /// turns the check off.
        min_free_space: Bytes = 512 * MIB, bytes(0..=1 << 47);
        /// `verify_at_start`: whether to verify the state and the newest snapshot before the node serves requests.
        verify_at_start: bool = true, boolean;
        /// `verify_first_up_to`, bytes: a larger state that was closed cleanly is verified while the node serves
        /// requests.
        verify_first_up_to: Bytes = 256 * MIB, bytes(0..=1 << 47);
        /// `compare_interval`: how often this node compares its state hash with its peers.
        compare_interval: Duration = seconds(10), duration;
    }
}

section! {
    /// `cluster`: replication of blocks and the health of DataServers.
    Cluster in "cluster" {
        /// `default_replication`: replicas of each block.
        default_replication: u32 = 3, number(1..=MAX_REPLICAS.into());
        /// `min_write_replicas`: with fewer healthy DataServers, writes are refused. At most `default_replication`.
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
        /// `heartbeat_timeout`, as the first server defined it; see [`Raft::timing`].
        heartbeat_timeout: Duration = seconds(1), duration;
        /// `election_timeout`, as the first server defined it; see [`Raft::timing`].
        election_timeout: Duration = seconds(1), duration;
        /// `bootstrap_wait`: how long a node without data waits for a cluster that it is a member of, before it forms one.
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
        /// `fsck_interval`: the time between two FSCK passes over what has changed. Changes that DataServers report are
        /// handled earlier.
        fsck_interval: Duration = seconds(30), duration;
        /// `gc_interval`: the time between two passes of garbage collection.
        gc_interval: Duration = seconds(60), duration;
        /// `block_size`, bytes. The SDK always uses blocks of 4 MiB.
        block_size: Bytes = 4 * MIB, bytes(1..=GIB);
        /// `max_concurrent_repairs`: the most concurrent copies of full blocks. More copies of smaller blocks are
        /// allowed, up to the same number of bytes.
        max_concurrent_repairs: usize = 100, number(1..=1 << 20);
        /// `balance_rate`, bytes per second: how fast each DataServer sends and receives replicas that move to less full
        /// DataServers or to other failure domains. 0: none moves.
        balance_rate: Bytes = 16 * MIB, rate;
        /// `erasure_delay`: a block is erasure-coded when it is so old. Temporary files are gone by then.
        erasure_delay: Duration = seconds(60), duration_or_zero;
        /// `erasure_rate`, bytes per second: how fast each DataServer reads blocks to code them, or to replicate them again. 0: none
        /// does.
        erasure_rate: Bytes = 32 * MIB, rate;
        /// `write_lease`: a write without any progress for this long is abandoned.
        write_lease: Duration = seconds(3600), duration;
        /// `orphan_grace`: how long an orphan is kept before it becomes garbage. Longer than `write_lease`.
        orphan_grace: Duration = seconds(2 * 3600), duration;
        /// `mass_delete_share`: if more than this share of a DataServer's blocks are orphans, they are deleted only
        /// after an operator allows it. More than 0, at most 1.
        mass_delete_share: f64 = 0.2, fraction;
    }
}

section! {
    /// `history`: how long deleted and replaced files can be brought back.
    History in "history" {
        /// `keep`: for so long. 0 turns it off: blocks of deleted files are freed at once.
        keep: Duration = seconds(7 * 24 * 3600), duration_or_zero;
        /// `min_free`: with less than this share of the DataServers' space free, the oldest goes first. From 0 to 1.
        min_free: f64 = 0.15, share;
    }
}

section! {
    /// `backup`: backups on a schedule.
    Backup in "backup" {
        /// `to`: a directory, or `s3://bucket/path`. Empty, null or missing: there is no schedule.
        to: Option<String> = None, backups_place;
        /// `every`: the time between two backups.
        every: Duration = seconds(6 * 3600), duration;
        /// `keep`: older backups are deleted, but never the newest one.
        keep: Duration = seconds(7 * 24 * 3600), duration;
        /// `keep_last`: so many of the newest backups stay, however old they are.
        keep_last: usize = 0, number(0..=100_000);
        /// `keep_daily`: the newest backup of so many days stays.
        keep_daily: usize = 0, number(0..=100_000);
        /// `keep_weekly`: the same for weeks.
        keep_weekly: usize = 0, number(0..=100_000);
        /// `keep_monthly`: the same for months.
        keep_monthly: usize = 0, number(0..=100_000);
        /// `with_content`: backups hold the content of files, too.
        with_content: bool = false, boolean;
        /// `bwlimit`: the most bytes of content in a second. 0: no limit.
        bwlimit: Bytes = 0, rate;
        /// `key_file`: the file with the key that encrypts backups. Empty, null or missing: they are not encrypted.
        key_file: Option<PathBuf> = None, path_or_none;
    }
}

section! {
    /// `security`: encryption, and who is who.
    Security in "security" {
        /// `tls`: which connections are encrypted.
        tls: Mode = Mode::Off, tls_mode;
        /// `dir`: the directory with `ca.pem`, `node.pem` and `node.key`.
        dir: PathBuf = "./security".into(), path;
        /// `legacy_networks`: old clients in these networks have a port of their own, 2,000 above the other one. Empty:
        /// there is none.
        legacy_networks: Vec<IpNet> = vec![], read::list(read::network);
        /// `legacy_user`: the user that their requests count as.
        legacy_user: String = "legacy".into(), text;
        /// `legacy_data_servers`: the ids of old DataServers in these networks. They know neither encryption nor tickets.
        legacy_data_servers: Vec<String> = vec![], read::list(text);
        /// `open_to_all`: only for `minfs server`. Other accounts than its owner and root need no token.
        open_to_all: bool = false, boolean;
    }
}

section! {
    /// `logging`: log level and log file, for `minfs_daemon::logging`.
    Logging in "logging" {
        /// `level`: a level, or directives as in `RUST_LOG`. `RUST_LOG` has precedence.
        level: String = "info".into(), log_level;
        /// `file`: the log file, in addition to stderr. Empty, null or missing: only stderr.
        file: Option<PathBuf> = None, path_or_none;
        /// `record`: the file with every change, refusal and operator's command, one JSON document a line. Empty, null or
        /// missing: none.
        record: Option<PathBuf> = None, path_or_none;
        /// `record_keep`: the size of the record's ten files together. 0: there is one file without a limit.
        record_keep: Bytes = minfs_daemon::record::KEEP, bytes(0..=1 << 50);
    }
}

section! {
    /// `monitoring`: metrics and slow requests.
    Monitoring in "monitoring" {
        /// `port`: the HTTP port for `/metrics`, `/live` and `/ready`. 0: none. `None`, written `auto`: 3,000 above the
        /// port for clients.
        port: Option<u16> = None, port_or_auto;
        /// `slow_request`: requests that take so long are logged with what they waited for. 0: none.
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
    /// The maximum of that time, and the length of the leader's lease. Whole milliseconds.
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
        /// The line of each, if its key is in the file.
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
    /// The problem.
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
    /// Converts the two timeouts of the first server to the three timeouts of openraft.
    ///
    /// In the first server, a follower without a heartbeat for `heartbeat_timeout` became a candidate, and waited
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
