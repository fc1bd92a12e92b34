//! Records the writer's CRC-32C of each stored block. A block with such a record is *sealed*.
//!
//! The checksums are kept apart from the block runs, in [pages](ChecksumPage) of consecutive block numbers. So
//! splitting a run or counting its references never touches them, and the blocks of many small files share a record.
//!
//! A writer sends the checksums with the command that completes its write. The leader seals the blocks of old clients
//! and earlier releases later, or marks them as [disputed](Seal::Disputed).
//!
//! Invariants:
//!
//! - The checksum of a written block is never replaced. It is removed with the block's garbage record, or when an old
//!   client has overwritten the block on old DataServers.
//! - In formats before [`WITH_BLOCK_CHECKSUMS`], these rules neither write nor do any metered work.

use std::ops::Range;

use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::v1::BlockChecksums;

use crate::domain::command::{Applied, Outcome};
use crate::domain::formats::WITH_BLOCK_CHECKSUMS;
use crate::domain::state::{ChecksumPage, OpenWrite, Seal, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// Looks up the checksums of blocks. It keeps the last page, because callers ask for consecutive blocks.
#[derive(Default)]
pub struct ChecksumReader(Option<(u64, ChecksumPage)>);

impl ChecksumReader {
    /// Returns the writer's checksum of `block`, or `None` if the block is not sealed.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn of<T: ReadTables>(&mut self, tables: &T, block: BlockId) -> Result<Option<u32>, T::Error> {
        Ok(self.seal_of(tables, block)?.crc32c())
    }

    /// Returns what the metadata know about the content of `block`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn seal_of<T: ReadTables>(&mut self, tables: &T, block: BlockId) -> Result<Seal, T::Error> {
        let number = block.0 / ChecksumPage::BLOCKS;
        let page = match self.0.take() {
            Some((known, page)) if known == number => page,
            Some(_) | None => tables.checksum_page(number)?,
        };
        Ok(self.0.insert((number, page)).1.get(block))
    }
}

/// Sets the seal of each block in `blocks` to what `change` returns for the block and its present seal.
fn update<T: Tables>(
    tables: &mut T,
    blocks: Range<u64>,
    change: impl Fn(u64, Seal) -> Seal,
) -> Result<(), T::Error> {
    if blocks.is_empty() || tables.counters()?.format < WITH_BLOCK_CHECKSUMS {
        return Ok(());
    }
    for number in blocks.start / ChecksumPage::BLOCKS..blocks.end.div_ceil(ChecksumPage::BLOCKS) {
        let mut page = tables.checksum_page(number)?;
        let start = number * ChecksumPage::BLOCKS;
        let mut has_changed = false;
        for block in blocks.start.max(start)..blocks.end.min(start + ChecksumPage::BLOCKS) {
            let old = page.get(BlockId(block));
            let new = change(block, old);
            has_changed |= new != old;
            page.set(BlockId(block), new);
        }
        if has_changed {
            tables.put_checksum_page(number, &page)?;
        }
    }
    Ok(())
}

/// Records the checksums in `list`, as far as their blocks belong to the run `used`. A block whose write has ended keeps
/// the checksum that it already has.
fn seal_in<T: Tables>(tables: &mut T, list: &BlockChecksums, used: &UsedRun) -> Result<(), T::Error> {
    let first = list.first_block;
    let end = first
        .saturating_add(list.crc32c.len() as u64)
        .min(used.run.first.0 + used.run.count);
    update(tables, first..end, |block, old| {
        let kept = old.crc32c().filter(|_| used.storage().is_stored());
        Seal::Sealed(kept.unwrap_or(list.crc32c[(block - first) as usize]))
    })
}

/// Records a writer's checksums for the open writes that `is_own` accepts. Other checksums are ignored.
pub(crate) fn seal_writes<T: Tables>(
    tables: &mut T,
    lists: &[BlockChecksums],
    is_own: impl Fn(&OpenWrite) -> bool,
) -> Result<(), T::Error> {
    for list in lists {
        if let Some(used) = tables.run_of(BlockId(list.first_block))?
            && matches!(&used.write, WriteState::Open(write) if is_own(write))
        {
            seal_in(tables, list, &used)?;
        }
    }
    Ok(())
}

/// Records a writer's checksums for the staged writes of the file `name` in `directory`.
pub(crate) fn seal_staged<T: Tables>(
    tables: &mut T,
    lists: &[BlockChecksums],
    (directory, name): (InodeId, &str),
) -> Result<(), T::Error> {
    seal_writes(tables, lists, |write| {
        write.staged && !write.for_write && write.parent == directory && write.name == name
    })
}

/// Records the checksum of a new block with inline content.
pub(crate) fn seal_inline<T: Tables>(tables: &mut T, block: BlockId, crc32c: u32) -> Result<(), T::Error> {
    update(tables, block.0..block.0 + 1, |_, _| Seal::Sealed(crc32c))
}

/// Records the checksums that the leader has found for written blocks. Skips blocks that are sealed, or not in use.
pub(crate) fn seal_written<T: Tables>(tables: &mut T, lists: &[BlockChecksums]) -> Result<Applied, T::Error> {
    for list in lists {
        let found = tables.run_of(BlockId(list.first_block))?;
        if let Some(used) = found.filter(|used| used.storage().is_stored()) {
            seal_in(tables, list, &used)?;
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// Marks written blocks as disputed. Skips blocks that are sealed, or not in use.
pub(crate) fn dispute<T: Tables>(tables: &mut T, blocks: &[BlockId]) -> Result<Applied, T::Error> {
    for &block in blocks {
        if tables
            .run_of(block)?
            .is_some_and(|used| used.storage().is_stored())
        {
            update(tables, block.0..block.0 + 1, |_, old| {
                old.crc32c().map_or(Seal::Disputed, Seal::Sealed)
            })?;
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// Removes the checksums and the disputes of `blocks`.
pub(crate) fn unseal<T: Tables>(tables: &mut T, blocks: Range<u64>) -> Result<(), T::Error> {
    update(tables, blocks, |_, _| Seal::Unsealed)
}
