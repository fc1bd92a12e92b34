//! The commands that change names and attributes.
//!
//! - `carry`: which attributes an operation carries over.
//! - [`inodes`]: finds a file by its inode, and changes it at all its names.
//! - `namespace`: create, delete and attributes, by path.
//! - `rename`: rename, replace and exchange, by path.
//! - `links`: what only mounts do: hard links, files without a name, whiteouts, and attributes by inode.
//! - `expected`: what a mount has checked before a change.
//! - `restore`: restore and copy.

pub(super) mod carry;
pub(super) mod expected;
pub mod inodes;
pub(super) mod links;
pub(super) mod namespace;
pub(super) mod rename;
pub(super) mod restore;
