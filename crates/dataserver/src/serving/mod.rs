//! Answers clients. `incoming` accepts connections, and `service` and `small_blocks` implement the gRPC services.
//! `direct_reads` and `direct_writes` transfer blocks without gRPC, and `local` serves a client in the same process.

pub(crate) mod direct_reads;
pub(crate) mod direct_writes;
pub(crate) mod download;
pub(crate) mod incoming;
pub(crate) mod local;
pub(crate) mod service;
pub(crate) mod small_blocks;
pub(crate) mod upload;
