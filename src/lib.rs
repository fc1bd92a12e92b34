//! The MetaServer of MinFS, and the programs. A MetaServer keeps the names, attributes and block locations of a distributed file
//! system. Several MetaServers replicate them through Raft.
//!
//! The programs in `src/bin/` and the integration tests call this crate. It reads the settings, and assembles a running
//! server from the three crates in the table. Begin with [`node`].
//!
//! | crate | re-exported as | contents |
//! |---|---|---|
//! | `minfs-actors` (`src/actors`) | [`actors`], [`delivery`] | the running server |
//! | `minfs-raft` (`crates/raft`) | [`raft`] | what openraft needs from us: the log, the state machine and the network |
//! | `minfs-state` (`crates/state`) | [`domain`], [`encoding`], [`storage`], [`space`] | the file system's rules, the encoding of its records, and their storage in LMDB |
//!
//! `docs/design/architecture.md` describes all crates of the workspace.
//!
//! # Modules
//!
//! The list is in reading order. A module imports only the modules above it; a unit test checks that.
//!
//! 1. [`profile`]: says whether this build is optimized.
//! 2. [`config`]: reads and validates `config.yaml`.
//! 3. [`catalog`]: lists the files and blocks in a backup.
//! 4. [`backups`]: makes backups on a schedule.
//! 5. [`monitoring`]: the metrics of a MetaServer, and whether it can serve.
//! 6. [`node`]: creates, connects, starts and stops the actors.
//! 7. [`standalone`]: runs all servers on one machine, for `minfs server`.
//! 8. [`convert`]: converts a stopped cluster of format 3.
//! 9. [`program`]: reads the command line of `metaserver`, and runs a [`node`].
//! 10. `fuzzing`: the fuzz targets of `fuzz/`. Only with the feature `fuzzing`, and in unit tests.

pub mod backups;
pub mod catalog;
pub mod config;
pub mod convert;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod module_order;
pub mod monitoring;
pub mod node;
pub mod profile;
pub mod program;
pub mod standalone;

pub use minfs_actors as actors;
pub use minfs_actors::delivery;
pub use minfs_daemon::connections;
pub use minfs_raft as raft;
pub use minfs_state::{domain, encoding, space, storage};
