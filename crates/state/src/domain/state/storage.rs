//! Defines the ways in which the blocks of a block run can be stored, and how the run's record encodes them.
//!
//! Invariant: all other code calls [`UsedRun::storage`], and never infers the kind of storage from the fields of the
//! record.

use minfs_proto::admin::StoredBlocks;

use super::{BlockRun, Piece, UsedRun, WriteState};

/// How the blocks of a block run are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// The blocks are allocated, and a client is still writing them.
    Allocated,
    /// Only the MetaServers have the content. The leader delivers it to the DataServers of the block run.
    Inline,
    /// DataServers store complete replicas of the blocks.
    Replicated {
        /// When the DataServers received the blocks, in Unix milliseconds by the leader's clock.
        since_ms: i64,
    },
    /// DataServers store erasure-coded shards, according to the block run's scheme.
    Coded {
        /// When DataServers first got the blocks.
        since_ms: i64,
    },
    /// The blocks are not stored themselves. They consist of extents (byte ranges) of other blocks, and of zeros.
    Patched,
}

impl Storage {
    /// Returns whether the blocks are finalized and contain their own data. Patched blocks do not: they only refer to
    /// other blocks.
    pub fn is_stored(self) -> bool {
        match self {
            Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => true,
            Storage::Allocated | Storage::Patched => false,
        }
    }
}

impl UsedRun {
    /// Returns how the blocks of this block run are stored.
    pub fn storage(&self) -> Storage {
        match self.write {
            WriteState::Open(_) => Storage::Allocated,
            WriteState::Written { .. } if self.run.servers.is_empty() => Storage::Patched,
            WriteState::Written { at_ms, .. } if StoredBlocks::is_inline(at_ms) => Storage::Inline,
            WriteState::Written { at_ms, .. } if self.run.scheme.is_some() => {
                Storage::Coded { since_ms: at_ms }
            }
            WriteState::Written { at_ms, .. } => Storage::Replicated { since_ms: at_ms },
        }
    }

    /// A new [`Storage::Inline`] block run of `size` bytes.
    pub fn inline(run: BlockRun, size: u64) -> UsedRun {
        UsedRun::written(run, size, StoredBlocks::INLINE_MS)
    }

    /// A new [`Storage::Patched`] block run of `size` bytes.
    pub fn patched(blocks: Piece, block_size: u64, replication: u32, size: u64, now_ms: i64) -> UsedRun {
        let run = BlockRun {
            scheme: None,
            first: blocks.first,
            count: blocks.count,
            block_size,
            replication,
            servers: Vec::new(),
        };
        UsedRun::written(run, size, now_ms)
    }

    fn written(run: BlockRun, size: u64, at_ms: i64) -> UsedRun {
        let write = WriteState::Written {
            at_ms,
            size,
            references: 1,
        };
        UsedRun { run, write }
    }
}
