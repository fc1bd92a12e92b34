//! What openraft needs from MinFS: its type parameters, the log, the state machine and the network.
//!
//! This crate knows no actor. It reaches the state machine through the messages in [`ports`]; the store actor handles
//! them. The formats on the wire and on the disk are MinFS's own (`raft.proto`), so a new release of openraft changes
//! neither.
//!
//! In reading order: [`types`] and [`ports`]; [`identity`] of a node; [`log_store`], [`state_machine`], and [`recovery`]
//! when the state is ahead of the log; [`epoch`] after a lost majority; [`network`] calls the peers over [`channels`], [`server`] answers them behind
//! [`admission`]; [`read_index`] confirms that this node leads, or trusts the [`lease`] of its followers. [`patience`] lets elections work on slow disks.
//! [`clock`] gives the time on which most nodes agree.
//!
//! In a data directory `<dir>`: `<dir>/lock`, `<dir>/raft/identity`, [`log_dir`] and [`snapshot_dir`].

// Its macros log under the paths that the root crate gives these modules.
extern crate minfs_log as log;

use std::path::{Path, PathBuf};

pub mod admission;
pub mod call_metadata;
pub mod channels;
pub mod clock;
pub mod config;
pub mod convert;
pub mod epoch;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod fuzzing;
pub mod identity;
pub mod lease;
pub mod log_store;
pub mod network;
pub mod patience;
mod pipeline;
#[cfg(feature = "planted-bugs")]
pub mod planted;
pub mod ports;
pub mod read_index;
pub mod recovery;
pub mod request_stream;
mod runtime;
pub mod server;
mod snapshot_transfer;
pub mod state_machine;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod types;

/// The folder of the log in a data directory.
pub fn log_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft/log")
}

/// The folder of the snapshots in a data directory. Snapshots that are being received are there too.
pub fn snapshot_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("raft/snapshots")
}
