//! The metadata of blocks: their numbers, the DataServers that store them, and their reference counts.
//!
//! The rules for file content and history call these modules, and `apply` calls them for upkeep commands. Begin with
//! [`placement`], which explains block runs, and continue with [`pieces`].
//!
//! - [`failure_domains`]: spreads replicas and shards over zones and hosts.
//! - [`placement`]: chooses the DataServers for new blocks.
//! - `data_servers`: updates the records of DataServers.
//! - [`replicas`]: records moved replicas, and turns unused blocks into garbage.
//! - [`extents`]: manages patched blocks, which consist of byte ranges of other blocks.
//! - [`pieces`]: counts the references from files to blocks.
//! - [`checksums`]: records the writer's checksum of each block.
//! - [`replication`]: changes the replication factor.
//! - [`coding`]: switches blocks between replicas and erasure-coded shards.
//! - [`epoch`]: skips inode and block numbers after a recovery, so that none is used twice.

pub mod checksums;
pub mod coding;
pub(super) mod data_servers;
pub mod epoch;
pub mod extents;
pub mod failure_domains;
pub mod pieces;
pub mod placement;
pub mod replicas;
pub mod replication;
