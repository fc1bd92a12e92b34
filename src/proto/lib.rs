//! The protocol of MinFS, shared by clients and servers: messages and services, ids, paths, addresses.
//!
//! - [`dfs`]: the contract with existing clients and DataServers
//! - [`v1`]: the service for clients of today, and the operations in the Raft log
//! - [`blocks`]: the DataServers' service for several small blocks in one call
//! - [`admin`]: the service for operators
//! - [`raft`]: messages between MetaServers, and the entries of the Raft log
//! - [`address`], [`channel`], [`metadata`]: connections and request metadata, for every client and server
//! - [`reports`]: the heartbeats that name only changed blocks
//! - [`shards`]: the schemes of erasure coding
//! - [`refusals`]: the reason and the wording of each refusal
//! - [`causes`]: the causes of failures on which a client acts, such as a full disk
//! - [`clock`]: the real times of stamps after a clock was ahead
//! - [`old_servers`]: which servers do not know a newer call
//! - [`object_keys`]: the paths of S3 objects
//! - [`Rpc`]: every call of a MetaServer's port for clients

pub mod address;
pub mod causes;
pub mod channel;
pub mod clock;
pub mod cluster_id;
pub mod codec;
mod convert;
pub mod direct_reads;
pub mod direct_writes;
mod elements;
mod file_counts;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod heartbeat;
pub mod ids;
pub mod limits;
pub mod metadata;
pub mod modes;
pub mod object_keys;
pub mod old_servers;
pub mod path;
pub mod refusals;
pub mod reports;
pub mod shards;
pub mod state_hash;
mod timeout;

pub use timeout::grpc_timeout;

// These are no part of the wire. Programs that were written for 0.5.0 find them here.
pub use minfs_etcd as etcd;
pub use minfs_input::{home, pem, text_file};

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod dfs {
    //! `metaserver.proto` and `dataserver.proto`, package `dfs_project`.
    tonic::include_proto!("dfs_project");

    pub use super::heartbeat::HeartbeatRequest;
}

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod v1 {
    //! `minfs.proto`, package `minfs.v1`.
    tonic::include_proto!("minfs.v1");
}

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod blocks {
    //! `blocks.proto`, package `minfs.blocks`.
    tonic::include_proto!("minfs.blocks");

    /// The bytes of a chunk, in which blocks are sent. The contract says so. Block files have a checksum for each chunk, so it
    /// must not change.
    pub const CHUNK: usize = 64 << 10;
    /// The most blocks of one call.
    pub const MAX_BLOCKS: usize = 128;
    /// The largest block of a call, in bytes.
    pub const MAX_BLOCK_BYTES: usize = 256 << 10;
    /// The most bytes of all blocks of a call.
    pub const MAX_BYTES: usize = 1 << 20;
    /// A block counts as written when so many DataServers have it; one, if the file has one replica.
    pub const QUORUM: usize = 2;
    /// The largest content that a MetaServer takes itself (`Put` in `minfs.proto`), in bytes.
    pub const MAX_INLINE_BYTES: usize = 16 << 10;
    /// The blocks in a page of a file's locations. Only the last page has fewer.
    pub const PAGE_BLOCKS: usize = 1024;

    /// The bytes of the chunks that cover `range`, in a block of `length` bytes. It is empty if the block has none of `range`.
    pub fn chunks_of(range: &std::ops::Range<u64>, length: u64) -> std::ops::Range<u64> {
        let (chunk, end) = (CHUNK as u64, range.end.min(length));
        match range.start < end {
            true => range.start / chunk * chunk..end.div_ceil(chunk).saturating_mul(chunk).min(length),
            false => 0..0,
        }
    }
}

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod raft {
    //! `raft.proto`, package `minfs.raft`.
    tonic::include_proto!("minfs.raft");
}

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod admin {
    //! `admin.proto`, package `minfs.admin`.
    tonic::include_proto!("minfs.admin");

    /// The most blocks of a [`GetBlockSizesRequest`].
    pub const MAX_BLOCK_SIZES: usize = 4096;

    /// The most elements of a [`LocateBlocksRequest`] or a [`PlaceLostBlocksRequest`].
    pub const MAX_LOCATED: usize = 4096;

    impl StoredBlocks {
        /// The `written_ms` of content that only the MetaServers have.
        pub const INLINE_MS: i64 = i64::MAX;

        /// Whether `written_ms` is no time, because only the MetaServers have the content.
        pub fn is_inline(written_ms: i64) -> bool {
            written_ms == Self::INLINE_MS
        }
    }

    /// The most blocks of a [`PlaceLostBlocksRequest`].
    pub const MAX_PLACED: u64 = 1 << 17;
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));

/// The descriptors of all services for gRPC server reflection: encoded `FileDescriptorSet`s.
pub const DESCRIPTORS: [&[u8]; 2] = [
    tonic::include_file_descriptor_set!("contract"),
    tonic::include_file_descriptor_set!("ours"),
];
