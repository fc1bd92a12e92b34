//! The block layer: moves one block, or a range of it, between this process and its replicas.
//!
//! - `read`: chooses the transport of a read, and has the retry over replicas
//! - `write`: the same for a write, with its quorum
//! - `direct`: reads without gRPC

mod direct;
mod read;
mod write;

pub(super) use self::direct::DirectReads;
pub(super) use self::read::{BlockRead, Piece};
pub(super) use self::write::Payload;
