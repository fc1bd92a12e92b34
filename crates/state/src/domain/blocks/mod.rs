//! The records of blocks: their numbers, their DataServers, and who refers to them.
//!
//! - [`failure_domains`]: zones and hosts.
//! - [`placement`]: which DataServers get new blocks.
//! - `data_servers`: the records of DataServers.
//! - [`replicas`]: moved replicas, and garbage.
//! - [`extents`]: the extents of patched blocks.
//! - [`pieces`]: the references of files to blocks.
//! - [`replication`]: changes of the replication factor.
//! - [`coding`]: changes between replicas and shards.
//! - [`epoch`]: the jump of all numbers after a recovery.

pub mod coding;
pub(super) mod data_servers;
pub mod epoch;
pub mod extents;
pub mod failure_domains;
pub mod pieces;
pub mod placement;
pub mod replicas;
pub mod replication;
