//! The history of the namespace: keeps, finds and expires entries that were deleted, replaced or renamed. Identifiers
//! in the code call the history "the past".
//!
//! The rules in `names` and `content` add to the history, point-in-time reads and restores use it, and the leader's
//! upkeep expires it. Begin with [`past`], which explains the data model, and continue with `thinning` and [`expiry`].
//!
//! - `thinning`: drops versions of files that are saved very often, and [`busy_names`] chooses them.
//! - `lineage`: finds the entries that came directly before an entry.
//! - [`past`]: moves an entry to the history, and lists a directory at an earlier moment.
//! - [`timeline`]: lists the versions of a path, through renames and deleted directories.
//! - [`inode_names`]: tracks hard links, and follows open files across renames and deletions.
//! - `imports`: records where an imported version or delete marker has come from.
//! - `adoption`: marks the object versions in history that older formats wrote.
//! - [`expiry`]: removes old history, and manages snapshots.
//! - [`retention`]: expires the history of directories that have their own retention.
//! - [`erasure`]: finds and erases everything that a path has had.
//! - `forget`: erases a single change from the history.
//! - [`read_versions`]: lists the versions of an S3 object.
//! - [`resolve`]: resolves a path at a moment, or at a version of an object.
//! - `change_versions`: creates and deletes the versions of an S3 object.
//! - [`kept_files`]: iterates over the files in snapshots and over noncurrent versions.
//! - [`held_space`]: finds the snapshots that keep disk space in use.
//! - [`holdings`]: finds the content that only the history holds.
//! - [`shedding`]: frees the largest history first when the DataServers are short of space.
//! - [`past_shares`]: decides which directories lose their history first when the history has too many records.

pub(super) mod adoption;
pub mod busy_names;
pub(super) mod change_versions;
pub mod erasure;
pub mod expiry;
pub(super) mod forget;
pub mod held_space;
pub mod holdings;
pub(super) mod imports;
pub mod inode_names;
pub mod kept_files;
mod lineage;
pub mod past;
pub mod past_shares;
pub mod read_versions;
pub mod resolve;
pub mod retention;
pub mod shedding;
pub mod thinning;
pub mod timeline;
