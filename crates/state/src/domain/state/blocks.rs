//! The records of blocks: runs, open writes and garbage.

use std::ops::Range;

use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::shards::Scheme;

use super::Reservation;

/// Consecutive blocks of one file, and the rule that places their replicas.
///
/// The record stores the rule, not a list of blocks: it stays small for a file of any size. Replicas that were moved
/// later have records of their own: [`ReadTables::moved`](crate::domain::tables::ReadTables::moved).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRun {
    /// Block `i` of the file has the number `first + i`.
    pub first: BlockId,
    /// The number of blocks; more than 0.
    pub count: u64,
    /// Bytes per block. The last block may be shorter.
    pub block_size: u64,
    /// Replicas per block. With fewer `servers`, a block has one replica on each of them.
    pub replication: u32,
    /// Replica `j` of block `i` was placed on `servers[(i + j) % servers.len()]`.
    pub servers: Vec<ServerId>,
    /// With a scheme, a block has shards in the place of replicas, and shard `j` is placed like replica `j`. `replication` is then
    /// what the block gets back.
    pub scheme: Option<Scheme>,
}

/// Which blocks are erasure-coded, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Erasure {
    /// How.
    pub scheme: Scheme,
    /// Those with this replication factor: the default when the scheme was set. So a change of the settings converts nothing.
    pub replication: u32,
}

/// A [`BlockRun`] that has a use. Its key is the run's first block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedRun {
    /// Its blocks.
    pub run: BlockRun,
    /// Whether they are written.
    pub write: WriteState,
}

/// The state of the write for which a run was allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteState {
    /// Allocated, not finalized. DataServers may not have the blocks yet.
    Open(OpenWrite),
    /// A file has it. Every replica should exist.
    Written {
        /// When DataServers got it, Unix milliseconds by the leader's clock. Read it with [`UsedRun::storage`].
        at_ms: i64,
        /// The content's size in bytes. The last block may be shorter than the others.
        size: u64,
        /// How often entries, present and past, and extents have this content; at least 1.
        references: u64,
    },
}

impl UsedRun {
    /// Records that the file of an open write has another place.
    pub fn move_to(&mut self, directory: InodeId, file_name: &str) {
        if let WriteState::Open(OpenWrite { parent, name, .. }) = &mut self.write {
            *parent = directory;
            file_name.clone_into(name);
        }
    }

    /// The size of `block` in bytes. `block` must be in the run. While the write is open, this is the block size.
    pub fn bytes_of(&self, block: BlockId) -> u64 {
        self.bytes_in(block.0..block.0 + 1)
    }

    /// The size of some of its blocks together, in bytes.
    pub fn bytes_in(&self, blocks: Range<u64>) -> u64 {
        let before = |block: u64| (block - self.run.first.0).saturating_mul(self.run.block_size);
        let size = match self.write {
            WriteState::Open(_) => u64::MAX,
            WriteState::Written { size, .. } => size,
        };
        before(blocks.end).min(size) - before(blocks.start).min(size)
    }

    /// Cuts a written run after `kept` blocks (fewer than its count). Returns the others, with the same references.
    pub fn split_off(&mut self, kept: u64) -> UsedRun {
        let mut rest = self.clone();
        rest.run = self.run.split_off(kept);
        if let (WriteState::Written { size, .. }, WriteState::Written { size: of_rest, .. }) =
            (&mut self.write, &mut rest.write)
        {
            let all = *size;
            *size = all.min(kept.saturating_mul(self.run.block_size));
            *of_rest = all - *size;
        }
        rest
    }
}

/// A write that is not finalized, and the entry that it is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenWrite {
    /// The inode of the file.
    pub inode: InodeId,
    /// When the blocks were allocated, Unix milliseconds by the leader's clock.
    pub since_ms: i64,
    /// The bytes that the client asked for.
    pub size: u64,
    /// The inode of the directory.
    pub parent: InodeId,
    /// The file's name in the directory.
    pub name: String,
    /// The file's inode is not in the tree until the write is finalized.
    pub staged: bool,
    /// It is for a `Write` of the file that has `inode`, and ends in no other way. The file may have another name by now.
    pub for_write: bool,
    /// What it has reserved of quotas. `None`: it counts for none.
    pub reservation: Option<Reservation>,
}

/// Blocks that no entry, present or past, has any more. The key is the first block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Garbage {
    /// The blocks, and where they were placed.
    pub run: BlockRun,
    /// The reason. No block is deleted without a replicated reason.
    pub reason: GarbageReason,
    /// When the blocks became garbage, Unix milliseconds by the leader's clock.
    pub since_ms: i64,
}

/// Why blocks became garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbageReason {
    /// The last past entry with this content has expired.
    Expired,
    /// The file was finalized with fewer bytes than were allocated.
    Truncated,
    /// The write was not finalized for `scheduler.write_lease`, or its file was deleted.
    Abandoned,
    /// A DataServer held the block for `scheduler.orphan_grace`, and no record named it.
    Orphaned,
}

/// Bytes of a patched block that a stored block has, see [`extents`](crate::domain::blocks::extents).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Where they begin in the patched block.
    pub offset: u64,
    /// More than 0.
    pub length: u64,
    /// The stored block.
    pub stored: BlockId,
    /// Where they begin in the stored block.
    pub stored_offset: u64,
}

impl Extent {
    /// All `length` bytes of a stored block, at their own offsets.
    pub fn whole(stored: BlockId, length: u64) -> Extent {
        Extent {
            offset: 0,
            length,
            stored,
            stored_offset: 0,
        }
    }

    /// What it has of these bytes of the patched block.
    pub fn within(&self, range: Range<u64>) -> Option<Extent> {
        let (offset, end) = (
            self.offset.max(range.start),
            (self.offset + self.length).min(range.end),
        );
        (offset < end).then(|| Extent {
            offset,
            length: end - offset,
            stored: self.stored,
            stored_offset: self.stored_offset + (offset - self.offset),
        })
    }

    /// Whether `next` has the bytes behind it, in both blocks.
    pub fn is_continued_by(&self, next: &Extent) -> bool {
        (
            self.stored,
            self.offset + self.length,
            self.stored_offset + self.length,
        ) == (next.stored, next.offset, next.stored_offset)
    }
}
