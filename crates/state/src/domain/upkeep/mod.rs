//! Plans the leader's background work by comparing the block records with the reports of the DataServers.
//!
//! Nothing here changes the state: the scheduler calls these modules and carries out their plans. Begin with [`judge`],
//! and continue with [`fsck`].
//!
//! - [`regions`]: tracks which ranges of block numbers have changed.
//! - [`block_set`]: stores the block numbers that one DataServer reports.
//! - [`replica_map`]: combines the reports of all DataServers with the records.
//! - [`judge`]: determines the health of one block, for all other modules.
//! - [`tolerance`]: computes which failures the cluster would survive.
//! - [`slices`]: reads the block records in small batches.
//! - [`open_writes`]: finds abandoned writes.
//! - [`balance`]: plans moves of replicas between DataServers.
//! - [`fsck`]: plans repairs.
//! - [`gc`]: plans the deletion of unused blocks.

pub mod balance;
pub mod block_set;
pub mod fsck;
pub mod gc;
pub mod judge;
pub mod open_writes;
pub mod regions;
pub mod replica_map;
pub mod slices;
pub mod tolerance;
