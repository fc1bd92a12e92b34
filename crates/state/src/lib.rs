//! The replicated state of MinFS: the rules that change it, its encoding, and its storage in LMDB. This crate depends
//! neither on Raft nor on the actors.
//!
//! The store actor of `minfs-actors` passes each committed command to [`storage::Storage`], which calls
//! [`domain::apply`] within a write transaction. All other code reads the state through a [`storage::StateReader`].
//!
//! # Modules
//!
//! The list is in reading order, so begin with [`domain`]. A module imports only modules above it in this list; a unit
//! test checks that.
//!
//! 1. [`domain`]: the rules. They define what each command does to the state, where blocks go, and which repairs are
//!    needed. They use no I/O, clock or randomness.
//! 2. [`encoding`]: converts commands and their outcomes to protobuf, for the log and for messages between nodes.
//! 3. [`background`]: runs long jobs at low priority and throttles their disk writes.
//! 4. [`storage`]: stores the replicated state in LMDB, and creates and installs its snapshots.
//! 5. [`space`]: measures free disk space, and decides which writes are still allowed.
//!
//! The domain and the storage share a crate because the rules are generic over the tables. This way the rules are
//! compiled only once, together with the tables that they use.

// The macros of `minfs_log` use the module paths under which the root crate exports these modules, such as
// `minfs::storage`.
extern crate minfs_log as log;

pub mod background;
pub mod domain;
pub mod encoding;
pub mod space;
pub mod storage;
