//! Values that describe a whole cluster: its id, its clock and the hash of its state.

pub mod clock;
pub mod cluster_id;
pub mod state_hash;
