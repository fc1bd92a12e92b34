//! The rules of MinFS: pure functions and data. No actor, database, network, clock or randomness.
//!
//! A module imports only modules above it in this list; a unit test checks that.
//!
//! 1. [`formats`]: from which format of the state each command and rule holds.
//! 2. [`state`]: the records.
//! 3. [`command`]: the commands and their answers.
//! 4. [`tables`]: access to the records.
//! 5. [`access`]: users and rights.
//! 6. [`tree`]: paths, totals, quotas and buckets.
//! 7. [`blocks`]: where blocks are stored, and who refers to them.
//! 8. [`history`]: the past, snapshots and versions.
//! 9. [`names`]: create, delete, rename, link and restore.
//! 10. [`content`]: the bytes of files.
//! 11. [`objects`]: the tree as an object store.
//! 12. [`mounts`]: sessions and locks.
//! 13. [`apply`]: applies a command. The same commands in the same order give the same state on every node.
//! 14. [`upkeep`]: judges blocks, and plans repairs and deletions.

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
