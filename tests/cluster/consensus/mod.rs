//! MetaServers are killed, cut off, replaced and damaged, and the cluster keeps what it has acknowledged.

pub(crate) mod all_killed;
pub(crate) mod back_through_a_snapshot;
pub(crate) mod damaged_files;
pub(crate) mod leader_cut_off;
pub(crate) mod leader_killed;
pub(crate) mod leader_leaves;
pub(crate) mod lease_reads;
pub(crate) mod log_behind_state;
pub(crate) mod members;
pub(crate) mod no_quorum;
pub(crate) mod partial_partition;
pub(crate) mod replaced_disks;
pub(crate) mod retries;
pub(crate) mod start_order;
pub(crate) mod state_hash;
pub(crate) mod wiped_node;
