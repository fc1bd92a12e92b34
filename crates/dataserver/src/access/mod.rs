//! Decides what a client may do. `guard` and `block_states` authorize requests, `shares` and `admission` limit each
//! client's resources, and `surplus` removes bytes that belong to no file.

pub(crate) mod admission;
pub(crate) mod block_states;
pub(crate) mod guard;
pub(crate) mod shares;
pub(crate) mod surplus;
