//! Everything that openraft needs from MinFS: its type parameters, the log, the state machine and the network.
//! `minfs::node` assembles these parts when a MetaServer starts.
//!
//! This crate does not depend on the actors. It reaches the state through the messages in [`ports`], which the store
//! actor handles, and the timekeeper through the message in [`clock`].
//!
//! The formats on the wire and on disk are MinFS's own (`raft.proto`), so a new release of openraft
//! changes neither.
//!
//! Read the modules in this order:
//!
//! 1. [`types`] and [`ports`] define the shared types, and [`identity`] ties a data directory to a node and a cluster.
//! 2. [`log_store`] stores the log, and [`state_machine`] applies it. [`recovery`] handles a state that is ahead of the
//!    log after a crash, and [`epoch`] restarts a cluster that has lost its majority.
//! 3. [`network`] calls the peers over [`channels`]. [`server`] answers their calls, after [`admission`] has checked
//!    them.
//! 4. [`read_index`] confirms that this node still leads, either by asking a majority or by relying on the [`lease`]
//!    that followers grant.
//! 5. [`patience`] lets elections finish on slow disks, and [`clock`] provides a time on which most nodes agree.
//!
//! In a data directory `<dir>`, this crate uses `<dir>/lock`, `<dir>/raft/identity`, `<dir>/raft/lease`, [`log_dir`]
//! and [`snapshot_dir`].

// The macros of `minfs_log` use the module paths under which the root crate exports these modules as log targets.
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
pub mod ports;
pub mod read_index;
pub mod recovery;
pub mod request_stream;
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
