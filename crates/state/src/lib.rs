//! The replicated state of MinFS: its rules, its bytes, and its storage in LMDB. It knows neither Raft nor an actor.
//!
//! The store actor of `minfs-actors` gives each committed command to [`storage::Storage`], which calls [`domain::apply`] within one
//! transaction. Everybody else reads through a [`storage::StateReader`].
//!
//! # Modules
//!
//! In reading order. A module imports only modules above it in this list; a unit test checks that.
//!
//! 1. [`domain`]: the rules. What each command does to the state, where blocks go, which repairs are needed. No I/O, no
//!    clock, no randomness.
//! 2. [`encoding`]: converts commands and their outcomes to protobuf, for the log and for messages between nodes.
//! 3. [`background`]: runs long jobs at low priority and throttles their disk writes.
//! 4. [`storage`]: the replicated state in LMDB, and its snapshots.
//! 5. [`space`]: measures free disk space, and decides which writes it allows.
//!
//! The domain and the storage share a crate, because the rules are generic over the tables. So they are compiled here, once,
//! together with the tables that they use.

// Its macros log under the paths that the root crate gives these modules.
extern crate minfs_log as log;

pub mod background;
pub mod domain;
pub mod encoding;
pub mod space;
pub mod storage;
