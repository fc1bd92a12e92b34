//! Applies the commands that change names and attributes. `apply` calls these rules. Begin with `namespace`.
//!
//! - `carry`: decides which attributes survive an overwrite, copy, rename or restore.
//! - [`inodes`]: finds a file by its inode, and changes it under all its hard links.
//! - `namespace`: creates and deletes entries and sets their attributes, by path.
//! - `rename`: renames, replaces and exchanges entries, by path.
//! - `links`: implements the operations that only mounts use: hard links, unnamed files, whiteouts, and attribute
//!   changes by inode.
//! - `expected`: verifies the preconditions that a mount sends with a change.
//! - `restore`: restores entries from the history, and copies entries.

pub(super) mod carry;
pub(super) mod expected;
pub mod inodes;
pub(super) mod links;
pub(super) mod namespace;
pub(super) mod rename;
pub mod restore;
