//! The MetaServer of MinFS. It keeps the names, attributes and block locations of a distributed file system. Several
//! MetaServers replicate them through Raft.
//!
//! # Modules
//!
//! In reading order. A module imports only modules above it in this list; a unit test checks that.
//!
//! 1. [`domain`]: the rules. What each command does to the state, where blocks go, which repairs are needed. No I/O, no
//!    clock, no randomness.
//! 2. [`encoding`]: converts commands and their outcomes to protobuf, for the log and for messages between nodes.
//! 3. [`config`]: reads and validates `config.yaml`.
//! 4. `planted`: deliberate bugs, with which `tests/faults` tests itself. Only with the feature `planted-bugs`.
//! 5. `background`: runs long jobs at low priority and throttles their disk writes.
//! 6. [`storage`]: the replicated state in LMDB, and its snapshots.
//! 7. [`space`]: measures free disk space, and decides which writes it allows.
//! 8. [`raft`]: what openraft needs from us: the log, the state machine, the network, and the identity of a node.
//! 9. [`actors`]: the running server. Each actor owns one part of the mutable data: `raft_node` proposes commands
//!    and grants read permits, `store` applies the log, `data_servers` tracks the DataServers, `scheduler` runs the
//!    upkeep, `surveyor` says which losses the cluster survives,
//!    `auditor` compares the states of the nodes, `registrar` registers this node in etcd, and `gateway`
//!    answers gRPC requests.
//! 10. [`catalog`]: looks into the state of a backup.
//! 11. [`backups`]: makes backups on a schedule.
//! 12. [`delivery`]: gives DataServers the contents of small files that MetaServers took.
//! 13. [`monitoring`]: the metrics of a MetaServer, and whether it can serve.
//! 14. [`node`]: creates, connects, starts and stops the actors.
//! 15. [`standalone`]: all servers in one process, for `minfs server`.
//! 16. [`convert`]: converts a stopped cluster of format 3.
//! 17. [`program`]: reads the command line of `metaserver`, and runs a [`node`].
//! 18. `fuzzing`: the fuzz targets of `fuzz/`. Only with the feature `fuzzing`, and in unit tests.
//!
//! # Other crates of the workspace
//!
//! - `minfs-proto` (`src/proto`): the wire. `metaserver.proto` and `dataserver.proto` are a contract with existing
//!   clients. The others may grow: two releases run side by side during an upgrade (`docs/formats.md`).
//! - `minfs-security` (`crates/security`): certificates, TLS for all connections, tickets for blocks, tokens, and the
//!   encryption of keys.
//! - `minfs-daemon` (`crates/daemon`): [`connections`], logging, the record of who did what, monitoring, durable files and the parsing of
//!   settings, for all servers.
//! - `minfs-backup` (`crates/backup`): writes, reads and verifies backups.
//! - `minfs-s3` (`crates/s3`): the gateway for programs that speak S3.
//! - `minfs-console` (`crates/console`): the web console.
//! - `minfs-client`, `minfs-cli`, `minfs-dataserver` (`crates/`): the Rust client, the command `minfs`, and the
//!   DataServer. They do not import this crate.

pub mod actors;
mod background;
pub mod backups;
pub mod catalog;
pub mod config;
pub use minfs_daemon::connections;
pub mod convert;
pub mod delivery;
pub mod domain;
pub mod encoding;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod module_order;
pub mod monitoring;
pub mod node;
#[cfg(feature = "planted-bugs")]
mod planted;
pub mod program;
pub mod raft;
pub mod space;
pub mod standalone;
pub mod storage;

/// The client of the first release (7fa99fd). Deprecated: new programs use the crate `minfs-client`.
#[allow(deprecated)]
pub use minfs_client::first_release as client;
/// The messages that [`client`] takes and returns. New programs use the crate `minfs-proto`.
pub use minfs_proto as proto;
