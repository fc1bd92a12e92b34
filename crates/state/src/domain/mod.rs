//! The rules of MinFS, as pure functions and data. Nothing here uses an actor, a database, the network, a clock or
//! randomness.
//!
//! The storage layer calls [`apply`] for each committed Raft command. The MetaServer's gRPC services call the other
//! modules to answer reads, and the leader's scheduler calls [`upkeep`]. Begin with [`state`] and [`command`], and then
//! follow one command through [`apply`].
//!
//! Many functions return two nested `Result`s. The outer error is a failure of the database. The inner error is a
//! *refusal*: the rules forbid the request, and the client gets the refusal as its answer.
//!
//! A module imports only modules above it in this list; a unit test checks that.
//!
//! 1. [`formats`]: the format version of the state from which each command and rule applies.
//! 2. [`state`]: the records that make up the replicated state.
//! 3. [`command`]: the commands and their answers.
//! 4. [`tables`]: the traits through which the rules read and write records.
//! 5. [`access`]: users and rights.
//! 6. [`tree`]: paths, directory totals, quotas and buckets.
//! 7. [`blocks`]: where blocks are stored, and how many files refer to them.
//! 8. [`history`]: deleted and replaced entries, snapshots and object versions.
//! 9. [`names`]: create, delete, rename, link and restore.
//! 10. [`content`]: writing the content of files.
//! 11. [`objects`]: the directory tree as an S3 object store.
//! 12. [`mounts`]: the sessions, locks and leases of mounts.
//! 13. [`apply`]: applies a command. The same commands in the same order give the same state on every node.
//! 14. [`upkeep`]: checks the health of blocks, and plans repairs and deletions.

pub mod access;
pub mod apply;
pub mod blocks;
pub mod command;
pub mod content;
pub mod formats;
pub mod history;
pub mod mounts;
pub mod names;
pub mod objects;
pub mod state;
pub mod tables;
pub mod tree;
pub mod upkeep;
