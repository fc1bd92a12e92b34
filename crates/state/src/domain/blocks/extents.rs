//! Patched blocks: their numbers, their extents, and the references that these hold.
//!
//! A patched block has no replicas. Its bytes are extents of stored blocks, and zeros between them. Its run is a [`UsedRun`],
//! too, so files have it as a piece like any other. A block without extents has no record of its own: a hole of
//! any length is one run.
//!
//! Invariants:
//! - The extents of a block never change. Each holds one reference on its stored block, which is a run by itself.
//! - Extents outlive their run. Until they are released, an *unreleased* list names their blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minfs_proto::ids::{BlockId, ID_LIMIT, PATCHED_FROM};

use super::replicas::discard_run;
use crate::domain::state::{Counters, Entry, Extent, GarbageReason, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// There are so many times more numbers than patched numbers. An epoch skips the same share of both.
pub(crate) const SHARE: u64 = ID_LIMIT / (ID_LIMIT - PATCHED_FROM);

/// Draws `count` numbers of patched blocks. `None`: there are not so many left.
pub(crate) fn draw(counters: &mut Counters, count: u64) -> Option<BlockId> {
    // A lost epoch may have had patched blocks, although this state had none before its own epoch.
    let used = counters.patched_blocks.max(counters.epoch_from / SHARE);
    counters.patched_blocks = used
        .checked_add(count)
        .filter(|end| *end < ID_LIMIT - PATCHED_FROM)?;
    Some(BlockId(PATCHED_FROM + used))
}

/// The extents of a patched block, in order.
///
/// # Errors
/// Those of the tables.
pub fn extents_of<T: ReadTables>(tables: &T, block: BlockId) -> Result<Vec<Extent>, T::Error> {
    let found = tables.next_extents(block.0..block.0 + 1)?;
    Ok(found.map(|(_, extents)| extents).unwrap_or_default())
}

/// The first of these blocks of a run that is no hole, and the stored blocks that have its bytes.
///
/// # Errors
/// Those of the tables.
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

/// The runs with replicas that hold the bytes of `used`: the run itself, or those that its extents name. Each comes with the first
/// block of `used` that has bytes of it.
pub fn stored_runs<T: ReadTables>(
    tables: &T,
    used: UsedRun,
) -> impl Iterator<Item = Result<(BlockId, UsedRun), T::Error>> {
    let mut blocks = used.run.first.0..used.run.first.0 + used.run.count;
    let mut itself = (used.storage() != Storage::Patched).then_some((used.run.first, used));
    if itself.is_some() {
        blocks = 0..0;
    }
    let (mut block, mut waiting, mut seen) = (BlockId(0), BTreeSet::new(), BTreeSet::new());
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
            // Neighbours often share a stored block.
            let named: BTreeSet<_> = extents.iter().map(|extent| extent.stored).collect();
            (block, blocks.start, waiting) = (found, found.0 + 1, &named - &seen);
            seen = named;
        }
    };
    std::iter::from_fn(move || next().transpose())
}

/// Whether `block` is a block of the file, or one that its extents name.
///
/// # Errors
/// Those of the tables.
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

/// How the references of extents on stored blocks change. What cancels out costs nothing.
#[derive(Default)]
pub(crate) struct References(BTreeMap<BlockId, i64>);

impl References {
    /// Counts one reference of each extent: `sign` is 1 or -1.
    pub(crate) fn count<'e>(&mut self, extents: impl IntoIterator<Item = &'e Extent>, sign: i64) {
        for extent in extents {
            *self.0.entry(extent.stored).or_default() += sign;
        }
    }

    /// Writes the changes. Each of the blocks must be a run by itself. Blocks without references become garbage.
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

/// Removes a patched run that no entry has any more. Its extents follow later: one file can have a million.
pub(crate) fn discard<T: Tables>(tables: &mut T, used: &UsedRun) -> Result<(), T::Error> {
    let (first, count) = (used.run.first, used.run.count);
    let piece = Piece { first, count };
    tables.remove_run(first)?;
    match tables.next_extents(piece.blocks())? {
        Some(_) => tables.push_unreleased(&[piece]),
        None => Ok(()),
    }
}

/// The blocks of an unreleased list that [`discard`] has made. In all other lists the pieces still have their runs.
pub(crate) fn discarded<T: ReadTables>(tables: &T, list: &[Piece]) -> Result<Option<Range<u64>>, T::Error> {
    Ok(match list {
        [piece] if piece.first.is_patched() && tables.run(piece.first)?.is_none() => Some(piece.blocks()),
        _ => None,
    })
}

/// Removes the extents of one of the `blocks` of the last unreleased list, and counts their references.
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
    let (first, count) = (BlockId(block.0 + 1), blocks.end - block.0 - 1);
    match count {
        0 => Ok(()),
        _ => tables.push_unreleased(&[Piece { first, count }]),
    }
}
