//! The history of the namespace: keeps, finds and expires entries that were deleted, replaced or renamed. Identifiers
//! in the code call the history "the past".
//!
//! The rules in `names` and `content` add to the history, point-in-time reads and restores use it, and the leader's
//! upkeep expires it. Begin with [`past`], which explains the data model, and continue with `thinning` and [`expiry`].
//!
//! - `thinning`: decides which short-lived versions are dropped early.
//! - [`past`]: moves an entry to the history, and lists a directory at an earlier moment.
//! - [`timeline`]: lists the versions of a path, through renames and deleted directories.
//! - [`inode_names`]: tracks hard links, and follows open files across renames and deletions.
//! - `imports`: records where an imported version or delete marker has come from.
//! - `adoption`: marks the object versions in history that older formats wrote.
//! - [`expiry`]: removes old history, and manages snapshots.
//! - `forget`: erases a single change from the history.
//! - [`read_versions`]: lists the versions of an S3 object.
//! - `change_versions`: creates and deletes the versions of an S3 object.
//! - [`kept_files`]: iterates over the files in snapshots and over noncurrent versions.
//! - [`held_space`]: finds the snapshots that keep disk space in use.
//! - [`past_shares`]: decides which directories lose their history first when space is short.

pub(super) mod adoption;
pub(super) mod change_versions;
pub mod expiry;
pub(super) mod forget;
pub mod held_space;
pub(super) mod imports;
pub mod inode_names;
pub mod kept_files;
pub mod past;
pub mod past_shares;
pub mod read_versions;
pub mod thinning;
pub mod timeline;
