//! The tree as an object store.
//!
//! - [`keys`]: the commands that name an object by its key.
//! - `bucket_commands`: those that configure a bucket or lock a version.
//! - [`listing`]: lists keys in their byte order.

pub(super) mod bucket_commands;
pub mod keys;
pub mod listing;
