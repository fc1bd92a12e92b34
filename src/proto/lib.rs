//! The wire protocol of MinFS: the gRPC messages and services, and the ids, paths and addresses in them. Clients and
//! servers both depend on this crate.
//!
//! Begin with `minfs.proto`, which defines the file system operations. `build.rs` generates the Rust types from the
//! `.proto` files.
//!
//! - [`v1`]: the service for current clients, and the operations in the Raft log
//! - [`dfs`]: the protocol of the earlier Go server, which existing clients and DataServers rely on
//! - [`blocks`]: the DataServers' service for several small blocks in one call
//! - [`admin`]: the service for operators
//! - [`raft`]: messages between MetaServers, and the entries of the Raft log
//! - [`transport`]: addresses, connections, the codec and gRPC headers
//! - [`data`]: the content of blocks, its checksums and shards, and the DataServers' reports
//! - [`errors`]: the reason and the message of each refusal, and the causes of other failures
//! - [`cluster`]: a cluster's id, its clock and the hash of its state
//! - [`objects`]: the keys of S3 objects, and the origin of imported versions
//! - [`Rpc`]: lists every call on a MetaServer's client port

pub mod cluster;
pub mod data;
mod disputes;
pub mod errors;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub mod ids;
pub mod limits;
mod messages;
pub mod modes;
pub mod objects;
pub mod path;
#[cfg(feature = "planted-bugs")]
pub mod planted;
pub mod sign_on;
pub mod transport;

pub use transport::timeout::grpc_timeout;

#[allow(missing_docs, clippy::unwrap_used, unused_qualifications)]
pub mod dfs {
    //! `metaserver.proto` and `dataserver.proto`, package `dfs_project`.
    tonic::include_proto!("dfs_project");

    pub use super::data::heartbeat::HeartbeatRequest;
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

    /// The size in bytes of a chunk, the unit in which blocks are sent. It must not change: the legacy protocol fixes
    /// it, and block files store one checksum per chunk.
    pub const CHUNK: usize = 64 << 10;
    /// The maximum number of blocks in one batched call.
    pub const MAX_BLOCKS: usize = 128;
    /// The maximum size of a block in a batched call, in bytes.
    pub const MAX_BLOCK_BYTES: usize = 256 << 10;
    /// The maximum total size of the blocks in one batched call, in bytes.
    pub const MAX_BYTES: usize = 1 << 20;
    /// The number of DataServers that must store a block before it counts as written. With a replication factor of 1,
    /// one is enough.
    pub const QUORUM: usize = 2;
    /// The maximum size in bytes of content that is stored inline in the MetaServers (`Put` in `minfs.proto`).
    pub const MAX_INLINE_BYTES: usize = 16 << 10;
    /// The maximum number of blocks in one page of a file's block list. The last page, and a page with many extents,
    /// may have fewer.
    pub const PAGE_BLOCKS: usize = 1024;

    /// Widens `range` to chunk boundaries within a block of `length` bytes. The result is empty if `range` lies outside
    /// the block.
    pub fn chunks_of(range: &std::ops::Range<u64>, length: u64) -> std::ops::Range<u64> {
        let chunk = CHUNK as u64;
        let end = range.end.min(length);
        if range.start < end {
            range.start / chunk * chunk..end.div_ceil(chunk).saturating_mul(chunk).min(length)
        } else {
            0..0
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

    /// The maximum number of blocks in a [`GetBlockSizesRequest`].
    pub const MAX_BLOCK_SIZES: usize = 4096;

    /// The maximum number of list elements in a [`LocateBlocksRequest`] or a [`PlaceLostBlocksRequest`].
    pub const MAX_LOCATED: usize = 4096;

    impl StoredBlocks {
        /// The special value of `written_ms` that marks inline content, which only the MetaServers store.
        pub const INLINE_MS: i64 = i64::MAX;

        /// Returns whether `written_ms` is the marker for inline content instead of a real time.
        pub fn is_inline(written_ms: i64) -> bool {
            written_ms == Self::INLINE_MS
        }
    }

    /// The maximum total number of blocks that a [`PlaceLostBlocksRequest`] covers.
    pub const MAX_PLACED: u64 = 1 << 17;
}

include!(concat!(env!("OUT_DIR"), "/calls.rs"));

/// The descriptors of all services for gRPC server reflection: encoded `FileDescriptorSet`s.
pub const DESCRIPTORS: [&[u8]; 2] = [
    tonic::include_file_descriptor_set!("contract"),
    tonic::include_file_descriptor_set!("ours"),
];
