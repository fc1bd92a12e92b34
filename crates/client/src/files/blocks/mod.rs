//! The block layer: moves one block, or a range of it, between this process and its replicas.
//!
//! - `read`: chooses the transport of a read, and has the retry over replicas
//! - `direct`: reads without gRPC

mod direct;
mod read;

pub(super) use self::direct::DirectReads;
pub(super) use self::read::{BlockRead, Piece};
