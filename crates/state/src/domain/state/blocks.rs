//! The records of blocks: block runs, open writes and garbage.

use std::ops::Range;

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::{BlockId, InodeId, ServerId};

use super::Reservation;

/// Consecutive blocks of one file, and the rule that places their replicas.
///
/// The record stores the rule, not a list of blocks: it stays small for a file of any size. Replicas that were moved
/// later have records of their own: [`ReadTables::moved`](crate::domain::tables::ReadTables::moved).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRun {
    /// The number of the first block. Block `i` of the block run has the number `first + i`.
    pub first: BlockId,
    /// The number of blocks; more than 0.
    pub count: u64,
    /// Bytes per block. The last block may be shorter.
    pub block_size: u64,
    /// The number of replicas per block. If `servers` lists fewer DataServers than this, a block has one replica on
    /// each of them.
    pub replication: u32,
    /// Replica `j` of block `i` was placed on `servers[(i + j) % servers.len()]`.
    pub servers: Vec<ServerId>,
    /// The erasure coding scheme, if the blocks are stored as shards instead of replicas. Shard `j` is placed like
    /// replica `j`. `replication` then applies only if the blocks are converted back.
    pub scheme: Option<Scheme>,
}

/// Which blocks are erasure-coded, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Erasure {
    /// The numbers of data shards and parity shards.
    pub scheme: Scheme,
    /// Blocks with this replication factor are erasure-coded. It is the default factor at the time when the scheme was
    /// set, so a later change of the default does not convert these blocks back.
    pub replication: u32,
    /// The later defaults under which blocks were erasure-coded. Bit `n - 1` stands for the factor `n`.
    pub later_factors: u32,
}

impl Erasure {
    /// Returns the setting for a `scheme` that is chosen while the default factor is `replication`.
    pub fn new(scheme: Scheme, replication: u32) -> Erasure {
        Erasure {
            scheme,
            replication,
            later_factors: 0,
        }
    }

    fn bit_of(factor: u32) -> u32 {
        1u32.checked_shl(factor.wrapping_sub(1)).unwrap_or(0)
    }

    /// Returns whether blocks with the replication factor `factor` are erasure-coded while the default is `default`.
    pub fn covers(self, factor: u32, default: u32) -> bool {
        factor == default || factor == self.replication || self.later_factors & Erasure::bit_of(factor) != 0
    }

    /// Makes the setting cover `factor` under every default.
    pub fn keep_covering(&mut self, factor: u32) {
        if factor != self.replication {
            self.later_factors |= Erasure::bit_of(factor);
        }
    }
}

/// A [`BlockRun`] that belongs to a file or to an open write, as opposed to garbage. The key of the record is the run's
/// first block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsedRun {
    /// The blocks and their placement.
    pub run: BlockRun,
    /// Whether the write of these blocks is still open or has been finalized.
    pub write: WriteState,
}

/// The state of the write for which a block run was allocated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteState {
    /// The blocks are allocated, but the write is not finalized. DataServers may not have the blocks yet.
    Open(OpenWrite),
    /// The write is finalized and a file uses the blocks, so every replica should exist.
    Written {
        /// When the DataServers received the blocks, in Unix milliseconds by the leader's clock. A special value marks
        /// inline content, so read this field through [`UsedRun::storage`].
        at_ms: i64,
        /// The content's size in bytes. The last block may be shorter than the others.
        size: u64,
        /// The number of references to this block run from current entries, history entries and extents; at least 1.
        references: u64,
    },
}

impl UsedRun {
    /// Updates the directory and name in an open write after its file was renamed.
    pub fn move_to(&mut self, directory: InodeId, file_name: &str) {
        if let WriteState::Open(OpenWrite { parent, name, .. }) = &mut self.write {
            *parent = directory;
            file_name.clone_into(name);
        }
    }

    /// The size of `block` in bytes. `block` must be in the block run. While the write is open, this is the block size.
    pub fn bytes_of(&self, block: BlockId) -> u64 {
        self.bytes_in(block.0..block.0 + 1)
    }

    /// Returns the total size in bytes of `blocks`, which must lie within the block run.
    pub fn bytes_in(&self, blocks: Range<u64>) -> u64 {
        let before = |block: u64| (block - self.run.first.0).saturating_mul(self.run.block_size);
        let size = match self.write {
            WriteState::Open(_) => u64::MAX,
            WriteState::Written { size, .. } => size,
        };
        before(blocks.end).min(size) - before(blocks.start).min(size)
    }

    /// Shortens a written block run to its first `kept` blocks (fewer than its count). Returns the remaining blocks as
    /// a new run with the same reference count.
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
    /// Whether the write is staged: its inode appears in the tree only when the write is finalized.
    pub staged: bool,
    /// Whether the blocks were allocated for an in-place `Write` to the file `inode`. No other command can finalize
    /// them. The file may have been renamed since.
    pub for_write: bool,
    /// The quota that the write has reserved, or `None` if it counts against no quota.
    pub reservation: Option<Reservation>,
}

/// A record of blocks that no current entry and no history entry uses, so that they may be deleted. The key is the
/// first block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Garbage {
    /// The blocks, and where they were placed.
    pub run: BlockRun,
    /// Why the blocks became garbage. No block is deleted without such a replicated reason.
    pub reason: GarbageReason,
    /// When the blocks became garbage, Unix milliseconds by the leader's clock.
    pub since_ms: i64,
    /// Whether the block is known to have been inline content. No client has a ticket to write such a block.
    pub was_inline: bool,
}

/// Why blocks became garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GarbageReason {
    /// The last history entry with this content has expired.
    Expired,
    /// The file was finalized with fewer bytes than were allocated.
    Truncated,
    /// The write was not finalized for `scheduler.write_lease`, or its file was deleted.
    Abandoned,
    /// A DataServer held the block for `scheduler.orphan_grace`, although no record in the state referred to it.
    Orphaned,
}

/// What the metadata know about the content of a stored block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seal {
    /// The writer has sent no checksum, and the leader has not found one yet.
    Unsealed,
    /// The block has no checksum, and a read could give wrong bytes: its replicas differ, or its file does not match the
    /// file's checksum. Readers refuse the block until it is sealed.
    Disputed,
    /// The CRC-32C of the whole block.
    Sealed(u32),
}

impl Seal {
    /// Returns the checksum of a sealed block.
    pub fn crc32c(self) -> Option<u32> {
        match self {
            Seal::Sealed(crc32c) => Some(crc32c),
            Seal::Unsealed | Seal::Disputed => None,
        }
    }
}

/// The writers' checksums of [`ChecksumPage::BLOCKS`] consecutive blocks. The key of the record is the number of its
/// first block, divided by that constant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChecksumPage {
    /// One bit for each block, from the lowest bit on. A set bit means that the block has a checksum.
    present: u64,
    /// One CRC-32C for each set bit.
    checksums: Vec<u32>,
    /// One bit for each block. A set bit means that the block is disputed.
    disputed: u64,
}

impl ChecksumPage {
    /// The number of blocks in a page.
    pub const BLOCKS: u64 = u64::BITS as u64;

    /// Builds a page from its stored parts. Returns `None` unless there is one checksum for each bit in `present`, and
    /// none for a disputed block.
    pub fn from_parts(present: u64, checksums: Vec<u32>, disputed: u64) -> Option<ChecksumPage> {
        let is_valid = checksums.len() == present.count_ones() as usize && present & disputed == 0;
        is_valid.then_some(ChecksumPage {
            present,
            checksums,
            disputed,
        })
    }

    /// Returns the bits that say which blocks have a checksum, those checksums, and the bits of the disputed blocks.
    pub fn parts(&self) -> (u64, &[u32], u64) {
        (self.present, &self.checksums, self.disputed)
    }

    /// Returns the bit of `block`, and the position that its checksum has or would have.
    fn place(&self, block: BlockId) -> (u64, usize) {
        let bit = 1 << (block.0 % Self::BLOCKS);
        (bit, (self.present & (bit - 1)).count_ones() as usize)
    }

    /// Returns the seal of `block`, which must belong to this page.
    pub fn get(&self, block: BlockId) -> Seal {
        let (bit, at) = self.place(block);
        if self.present & bit != 0 {
            Seal::Sealed(self.checksums[at])
        } else if self.disputed & bit != 0 {
            Seal::Disputed
        } else {
            Seal::Unsealed
        }
    }

    /// Sets the seal of `block`, which must belong to this page.
    pub fn set(&mut self, block: BlockId, seal: Seal) {
        let (bit, at) = self.place(block);
        if self.present & bit != 0 {
            self.checksums.remove(at);
        }
        self.present &= !bit;
        self.disputed &= !bit;
        match seal {
            Seal::Unsealed => {}
            Seal::Disputed => self.disputed |= bit,
            Seal::Sealed(checksum) => {
                self.checksums.insert(at, checksum);
                self.present |= bit;
            }
        }
    }
}

/// A byte range of a patched block, and its location in a stored block. See
/// [`extents`](crate::domain::blocks::extents).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The offset of the range within the patched block.
    pub offset: u64,
    /// The length of the range in bytes; more than 0.
    pub length: u64,
    /// The stored block that contains the bytes.
    pub stored: BlockId,
    /// The offset of the bytes within the stored block.
    pub stored_offset: u64,
}

impl Extent {
    /// Returns an extent that maps all `length` bytes of a stored block to the same offsets in the patched block.
    pub fn whole(stored: BlockId, length: u64) -> Extent {
        Extent {
            offset: 0,
            length,
            stored,
            stored_offset: 0,
        }
    }

    /// Returns the part of this extent that lies within `range` of the patched block, if any.
    pub fn within(&self, range: Range<u64>) -> Option<Extent> {
        let offset = self.offset.max(range.start);
        let end = (self.offset + self.length).min(range.end);
        (offset < end).then(|| Extent {
            offset,
            length: end - offset,
            stored: self.stored,
            stored_offset: self.stored_offset + (offset - self.offset),
        })
    }

    /// Returns whether `next` starts exactly where this extent ends, both in the patched block and in the same stored
    /// block.
    pub fn is_continued_by(&self, next: &Extent) -> bool {
        (
            self.stored,
            self.offset + self.length,
            self.stored_offset + self.length,
        ) == (next.stored, next.offset, next.stored_offset)
    }
}
