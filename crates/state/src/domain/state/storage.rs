//! How the blocks of a run are stored, and how its record encodes that.
//!
//! Invariant: all other rules ask [`UsedRun::storage`]. They never conclude it from the fields of a record.

use minfs_proto::admin::StoredBlocks;

use super::{BlockRun, Piece, UsedRun, WriteState};

/// How the blocks of a run are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// Not yet: a client is writing the replicas.
    Allocated,
    /// Only the MetaServers have the content. The leader delivers it to the DataServers of the run.
    Inline,
    /// DataServers have whole copies.
    Replicated {
        /// When they got them, Unix milliseconds by the leader's clock.
        since_ms: i64,
    },
    /// DataServers have shards, by the scheme of the run.
    Coded {
        /// When DataServers first got the blocks.
        since_ms: i64,
    },
    /// On no disk: the bytes are extents of other blocks, and zeros.
    Patched,
}

impl Storage {
    /// Whether the blocks are written, and have bytes of their own.
    pub fn is_stored(self) -> bool {
        match self {
            Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => true,
            Storage::Allocated | Storage::Patched => false,
        }
    }
}

impl UsedRun {
    /// How its blocks are stored.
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

    /// A new [`Storage::Inline`] run of `size` bytes.
    pub fn inline(run: BlockRun, size: u64) -> UsedRun {
        UsedRun::written(run, size, StoredBlocks::INLINE_MS)
    }

    /// A new [`Storage::Patched`] run of `size` bytes.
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
