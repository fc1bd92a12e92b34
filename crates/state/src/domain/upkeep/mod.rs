//! What the leader concludes from the records and the block reports. Nothing here changes the state.
//!
//! - [`regions`]: where something has changed.
//! - [`block_set`]: the blocks of one DataServer.
//! - [`replica_map`]: the records next to the reports.
//! - [`judge`]: the one answer to whether a block is safe.
//! - [`tolerance`]: which losses the cluster survives.
//! - [`slices`]: reads the records in parts.
//! - [`open_writes`]: finds abandoned writes.
//! - [`balance`]: plans which replicas move.
//! - [`fsck`]: plans repairs.
//! - [`gc`]: plans deletions.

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
