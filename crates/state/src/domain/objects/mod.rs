//! Presents the directory tree as an S3 object store, in which a bucket is a directory and a key is a path below it.
//!
//! `apply` calls these modules for the commands of S3 gateways, and the MetaServer's services call them for listings.
//! Begin with [`keys`].
//!
//! - [`keys`]: the commands that address an object by its key.
//! - `bucket_commands`: the commands that configure a bucket or lock a version.
//! - [`acls`]: finds the ACLs of all objects, and the buckets whose settings name a user.
//! - [`listing`]: lists keys in byte order.

pub mod acls;
pub(super) mod bucket_commands;
pub mod keys;
pub mod listing;
