//! The commands that change names and attributes.
//!
//! - [`inodes`]: finds a file by its inode, and changes it at all its names.
//! - `namespace`: create, delete, rename and attributes, by path.
//! - `links`: hard links and attributes, by inode.
//! - `restore`: restore and copy.

pub mod inodes;
pub(super) mod links;
pub(super) mod namespace;
pub(super) mod restore;
