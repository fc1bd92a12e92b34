//! What was deleted, replaced or renamed: how it is kept, found and expired.
//!
//! - `thinning`: which short-lived versions go early.
//! - [`past`]: keeps an entry that ends.
//! - [`inode_names`]: follows a file from name to name: hard links and forwards.
//! - `adoption`: finds the versions of objects in the past of older formats.
//! - [`expiry`]: removes the past in the end.
//! - `forget`: takes single changes out of the past.
//! - [`read_versions`]: lists the versions of an object.
//! - `change_versions`: makes and deletes them.
//! - [`kept_files`]: walks over the files of snapshots, and over noncurrent versions.
//! - [`held_space`]: the snapshots that hold space.
//! - [`past_shares`]: whose past goes first.

pub(super) mod adoption;
pub(super) mod change_versions;
pub mod expiry;
pub(super) mod forget;
pub mod held_space;
pub mod inode_names;
pub mod kept_files;
pub mod past;
pub mod past_shares;
pub mod read_versions;
pub(super) mod thinning;
