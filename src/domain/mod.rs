//! The rules of MinFS: pure functions and data. No actor, database, network, clock or randomness.
//!
//! A module imports only modules above it in this list; a unit test checks that.
//!
//! 1. [`state`]: the records.
//! 2. [`command`]: the commands and their answers.
//! 3. [`tables`]: access to the records.
//! 4. [`access`]: users and rights.
//! 5. [`tree`]: paths, totals, quotas and buckets.
//! 6. [`blocks`]: where blocks are stored, and who refers to them.
//! 7. [`history`]: the past, snapshots and versions.
//! 8. [`names`]: create, delete, rename, link and restore.
//! 9. [`content`]: the bytes of files.
//! 10. [`objects`]: the tree as an object store.
//! 11. [`mounts`]: sessions and locks.
//! 12. [`apply`]: applies a command. The same commands in the same order give the same state on every node.
//! 13. [`upkeep`]: judges blocks, and plans repairs and deletions.

pub mod access;
pub mod apply;
pub mod blocks;
pub mod command;
pub mod content;
pub mod history;
pub mod mounts;
pub mod names;
pub mod objects;
pub mod state;
pub mod tables;
pub mod tree;
pub mod upkeep;
