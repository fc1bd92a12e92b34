//! Manages patched blocks: their numbers, their extents, and the references that the extents hold.
//!
//! A patched block has no replicas of its own. It consists of *extents*, which are byte ranges of stored blocks, and
//! reads as zeros between them. `content/write_at.rs` explains how writes create patched blocks. They are recorded in a
//! [`UsedRun`] like other blocks, so a file lists them as an ordinary piece. A block without extents needs no further
//! record, so a hole of any length costs only one block run.
//!
//! Invariants:
//!
//! - The extents of a block never change. Each extent holds one reference to its stored block, and that stored block is
//!   the only block in its run.
//! - Extents are released gradually after their run has been removed. Until then, their patched blocks are on an
//!   *unreleased* list.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minfs_proto::ids::{BlockId, ID_LIMIT, PATCHED_FROM};

use super::replicas::discard_run;
use crate::domain::state::{Counters, Entry, Extent, GarbageReason, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// The ratio of all block numbers to the numbers reserved for patched blocks. A new epoch skips the same fraction of
/// both ranges.
pub(crate) const SHARE: u64 = ID_LIMIT / (ID_LIMIT - PATCHED_FROM);

/// Allocates `count` consecutive numbers for patched blocks, and returns the first. Returns `None` if too few numbers
/// are left.
pub(crate) fn draw(counters: &mut Counters, count: u64) -> Option<BlockId> {
    // An epoch that was lost in a recovery may have used patched blocks even if this state has none. So start after the
    // numbers that it could have used.
    let used = counters.patched_blocks.max(counters.epoch_from / SHARE);
    counters.patched_blocks = used
        .checked_add(count)
        .filter(|end| *end < ID_LIMIT - PATCHED_FROM)?;
    Some(BlockId(PATCHED_FROM + used))
}

/// The extents of a patched block, in order.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn extents_of<T: ReadTables>(tables: &T, block: BlockId) -> Result<Vec<Extent>, T::Error> {
    let found = tables.next_extents(block.0..block.0 + 1)?;
    Ok(found.map(|(_, extents)| extents).unwrap_or_default())
}

/// Returns the first block in `blocks` that is not a hole, together with the extents that hold its bytes. `blocks` must
/// lie within the block run `used`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn next_with_bytes<T: ReadTables>(
    tables: &T,
    used: &UsedRun,
    blocks: &Range<u64>,
) -> Result<Option<(BlockId, Vec<Extent>)>, T::Error> {
    let block = BlockId(blocks.start);
    match used.storage() {
        _ if blocks.is_empty() => Ok(None),
        Storage::Patched => tables.next_extents(blocks.clone()),
        Storage::Allocated | Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. } => {
            Ok(Some((block, vec![Extent::whole(block, used.bytes_of(block))])))
        }
    }
}

/// Iterates over the stored block runs that hold the bytes of `used`: the run itself or, for a patched run, the runs
/// that its extents refer to. Each stored run is paired with the first block of `used` that needs it.
pub fn stored_runs<T: ReadTables>(
    tables: &T,
    used: UsedRun,
) -> impl Iterator<Item = Result<(BlockId, UsedRun), T::Error>> {
    let mut blocks = used.run.first.0..used.run.first.0 + used.run.count;
    let mut itself = (used.storage() != Storage::Patched).then_some((used.run.first, used));
    if itself.is_some() {
        blocks = 0..0;
    }
    let mut block = BlockId(0);
    let mut waiting = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut next = move || {
        loop {
            if let Some(stored) = waiting.pop_first() {
                match tables.run(stored)? {
                    Some(stored) => return Ok(Some((block, stored))),
                    None => continue,
                }
            }
            if blocks.is_empty() {
                return Ok(itself.take());
            }
            let Some((found, extents)) = tables.next_extents(blocks.clone())? else {
                return Ok(None);
            };
            // Adjacent patched blocks often share a stored block, so skip the stored blocks that the previous block has
            // already yielded.
            let named: BTreeSet<_> = extents.iter().map(|extent| extent.stored).collect();
            (block, blocks.start, waiting) = (found, found.0 + 1, &named - &seen);
            seen = named;
        }
    };
    std::iter::from_fn(move || next().transpose())
}

/// Returns whether `file` uses `block`, either directly or through an extent of a patched block.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn names_block<T: ReadTables>(tables: &T, file: &Entry, block: BlockId) -> Result<bool, T::Error> {
    if file
        .pieces()
        .iter()
        .any(|piece| piece.blocks().contains(&block.0))
    {
        return Ok(true);
    }
    for piece in file.pieces().iter().filter(|piece| piece.first.is_patched()) {
        let mut blocks = piece.blocks();
        while let Some((found, extents)) = tables.next_extents(blocks.clone())? {
            if extents.iter().any(|extent| extent.stored == block) {
                return Ok(true);
            }
            blocks.start = found.0 + 1;
        }
    }
    Ok(false)
}

/// Pending changes to the reference counts of stored blocks. They are summed in memory first, so changes that cancel
/// out cause no write.
#[derive(Default)]
pub(crate) struct References(BTreeMap<BlockId, i64>);

impl References {
    /// Adds (`sign` is 1) or removes (`sign` is -1) one reference to the stored block of each extent.
    pub(crate) fn count<'e>(&mut self, extents: impl IntoIterator<Item = &'e Extent>, sign: i64) {
        for extent in extents {
            *self.0.entry(extent.stored).or_default() += sign;
        }
    }

    /// Writes the new reference counts. Each affected block must be the only block in its block run. A block whose
    /// count reaches zero becomes garbage.
    pub(crate) fn write<T: Tables>(self, tables: &mut T, now: i64) -> Result<(), T::Error> {
        for (block, change) in self.0.into_iter().filter(|(_, change)| *change != 0) {
            if let Some(mut used) = tables.run(block)?
                && let WriteState::Written { references, .. } = &mut used.write
            {
                *references = references.saturating_add_signed(change);
                match references {
                    0 => discard_run(tables, now, block, GarbageReason::Expired)?,
                    _ => tables.put_run(&used)?,
                }
            }
        }
        Ok(())
    }
}

/// Removes a patched block run that no entry refers to. Its extents are only queued for a later release, because one
/// file can have a million of them.
pub(crate) fn discard<T: Tables>(tables: &mut T, used: &UsedRun) -> Result<(), T::Error> {
    let first = used.run.first;
    let count = used.run.count;
    let piece = Piece { first, count };
    tables.remove_run(first)?;
    match tables.next_extents(piece.blocks())? {
        Some(_) => tables.push_unreleased(&[piece]),
        None => Ok(()),
    }
}

/// Returns the patched blocks of `list`, a list of pieces that await release, if [`discard`] queued that list. Returns
/// `None` otherwise. A list from `discard` is recognized by its missing block run: the pieces in all other queued lists
/// still have their runs.
pub(crate) fn discarded<T: ReadTables>(tables: &T, list: &[Piece]) -> Result<Option<Range<u64>>, T::Error> {
    Ok(match list {
        [piece] if piece.first.is_patched() && tables.run(piece.first)?.is_none() => Some(piece.blocks()),
        _ => None,
    })
}

/// Removes the extents of the next patched block in `blocks`, which must be the range that was queued for release last.
/// Subtracts the extents' references in `references`, and queues the remaining blocks again.
pub(crate) fn release_next<T: Tables>(
    tables: &mut T,
    blocks: Range<u64>,
    references: &mut References,
) -> Result<(), T::Error> {
    tables.pop_unreleased()?;
    let Some((block, extents)) = tables.next_extents(blocks.clone())? else {
        return Ok(());
    };
    tables.put_extents(block, &[])?;
    references.count(&extents, -1);
    let first = BlockId(block.0 + 1);
    let count = blocks.end - block.0 - 1;
    match count {
        0 => Ok(()),
        _ => tables.push_unreleased(&[Piece { first, count }]),
    }
}
