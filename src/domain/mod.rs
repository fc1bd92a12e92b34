//! The rules of MinFS: pure functions and data. No actor, database, network, clock or randomness.
//!
//! Imports between these modules go in one direction: each imports only modules that stand above it in its list, and
//! the second list imports the first.
//!
//! What a command does to the state:
//! - [`state`]: the records. [`command`]: the commands and their answers. [`tables`]: access to the records.
//! - [`access`]: who may do what, and where. [`users`]: who there is.
//! - [`spread`]: failure domains. [`placement`]: which DataServers get the blocks of a file.
//! - [`tree`]: walks paths. `depth`: how deep they go. `totals`: what directories count. `quotas`: their limits. `buckets`: where
//!   versioning applies. `object_lock`: which versions nobody may remove.
//! - [`replicas`] and `servers`: the rules of blocks and of DataServers. [`patches`]: blocks that consist of extents.
//!   [`pieces`]: who has which blocks.
//! - `thinning`: which versions go early. [`past`]: keeps what was deleted or replaced. [`names`]: hard links and
//!   forwards. `adoption`: finds the versions of
//!   objects in the past of older formats. [`expiry`]: removes the past in the end.
//! - [`versions`]: reads the versions of an object. `versioning`: makes and deletes them.
//! - [`inodes`]: finds a file by its inode, and changes it at all its names.
//! - `restore`: brings back what was deleted. `namespace`: the rules of names. `links`: those for a file by its inode.
//! - [`claims`]: what a change needs of leases. `locks`: pins and locks. [`sessions`]: who has them.
//! - [`allocations`]: begins writes. `writes`: ends them.
//!   [`inline`]: content that comes with the command. `compose`: new files of old content. `forget`: takes single changes out
//!   of the past.
//! - `layout`: the blocks of a file while its bytes change. `patching`: their records. `in_place`: the commands for that.
//! - [`keys`]: the commands that name an object by its key. `bucket_commands`: those that configure a bucket or lock a version.
//!   [`objects`]: lists directories as an object store does.
//! - [`kept_files`]: the files that only snapshots have, and the noncurrent versions of objects.
//! - [`epoch`]: the jump of all numbers after a recovery.
//! - [`requests`]: keeps answers for repeats. [`work`]: counts what a command costs. `leases`: who may cache a directory.
//! - [`apply`]: applies a command. The same commands in the same order give the same state on every node.
//!
//! What the leader's upkeep does:
//! - [`replica_map`]: the records next to what DataServers report. [`slices`]: reads the records in parts.
//! - [`open_writes`]: finds abandoned writes. [`balance`]: plans which replicas move. [`fsck`] and [`gc`]: plan repairs and
//!   deletions. [`past_shares`]: finds whose past goes first. [`held_space`]: finds the snapshots that hold space.
//!
//! [`state_hash`] finds the node whose state differs from that of a majority.

pub mod access;
mod adoption;
pub mod allocations;
pub mod apply;
pub mod balance;
mod bucket_commands;
mod buckets;
pub mod claims;
pub mod command;
mod compose;
mod depth;
pub mod epoch;
pub mod expiry;
mod forget;
mod format;
pub mod fsck;
pub mod gc;
pub mod held_space;
mod in_place;
pub mod inline;
pub mod inodes;
pub mod kept_files;
pub mod keys;
mod layout;
mod leases;
mod links;
mod locks;
pub mod names;
mod namespace;
mod object_lock;
pub mod objects;
pub mod open_writes;
pub mod past;
pub mod past_shares;
pub mod patches;
mod patching;
pub mod pieces;
pub mod placement;
mod quotas;
pub mod replica_map;
pub mod replicas;
pub mod requests;
mod restore;
mod servers;
pub mod sessions;
pub mod slices;
pub mod spread;
pub mod state;
pub mod state_hash;
pub mod tables;
mod thinning;
mod totals;
pub mod tree;
pub mod users;
mod versioning;
pub mod versions;
pub mod work;
mod writes;
