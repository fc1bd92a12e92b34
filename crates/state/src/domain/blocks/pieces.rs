//! Counts the references from files to their blocks.
//!
//! The content of a file is a list of *pieces*: ranges of consecutive block numbers. A file, its older versions and its
//! copies can share the same blocks.
//!
//! Invariants:
//!
//! - Every piece begins and ends at the boundary of a block run. Runs are split where necessary.
//! - Each run counts the references from current entries and from entries in the history. So a block becomes garbage
//!   only when no readable file uses it. An entry with very many runs releases them over several commands; meanwhile
//!   its remaining pieces are stored as an *unreleased* list.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::BlockId;

use super::extents::{self, References};
use super::replicas::discard_run;
use crate::domain::formats::WITH_STEADY_WRITES;
use crate::domain::state::{Entry, GarbageReason, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// Iterates over the block runs that hold the content of `entry`, in file order. The runs are read lazily, because a
/// file can refer to the same runs very many times.
pub fn runs_of<T: ReadTables>(tables: &T, entry: &Entry) -> impl Iterator<Item = Result<UsedRun, T::Error>> {
    entry
        .pieces()
        .iter()
        .flat_map(|piece| each_run(tables, piece.blocks()))
}

/// Collects the block runs of a file ([`runs_of`]) into a vector.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn runs_of_file<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Vec<UsedRun>, T::Error> {
    runs_of(tables, entry).collect()
}

/// Returns the block runs that make up the range `blocks`, which must begin at the start of a run.
pub(crate) fn runs_in<T: ReadTables>(tables: &T, blocks: Range<u64>) -> Result<Vec<UsedRun>, T::Error> {
    each_run(tables, blocks).collect()
}

fn each_run<T: ReadTables>(
    tables: &T,
    mut blocks: Range<u64>,
) -> impl Iterator<Item = Result<UsedRun, T::Error>> {
    std::iter::from_fn(move || {
        let used = tables.run(BlockId(blocks.next()?)).transpose()?;
        blocks.start = used
            .as_ref()
            .map_or(blocks.end, |used| used.run.first.0 + used.run.count);
        Some(used)
    })
}

/// Returns the blocks of `pieces` as sorted, disjoint ranges, each with the number of pieces that contain it. This lets
/// the caller update each block run only once, even if a file repeats a piece.
fn counted(pieces: &[Piece]) -> Vec<(Range<u64>, u64)> {
    if let [piece] = pieces {
        return vec![(piece.blocks(), 1)];
    }
    let mut borders: BTreeMap<u64, i64> = BTreeMap::new();
    for blocks in pieces.iter().map(|piece| piece.blocks()) {
        *borders.entry(blocks.start).or_default() += 1;
        *borders.entry(blocks.end).or_default() -= 1;
    }
    let mut counted = Vec::new();
    let mut start = 0;
    let mut times = 0_u64;
    for (border, change) in borders {
        if times > 0 {
            counted.push((start..border, times));
        }
        (start, times) = (border, times.saturating_add_signed(change));
    }
    counted
}

/// Increments the reference counts of all block runs that `entry` uses.
pub(crate) fn add_references<T: Tables>(tables: &mut T, entry: &Entry) -> Result<(), T::Error> {
    for (blocks, times) in counted(entry.pieces()) {
        add_references_in(tables, blocks, times)?;
    }
    Ok(())
}

/// Adds `times` references to each written block run in `blocks`.
pub(crate) fn add_references_in<T: Tables>(
    tables: &mut T,
    blocks: Range<u64>,
    times: u64,
) -> Result<(), T::Error> {
    for mut used in runs_in(tables, blocks)? {
        if let WriteState::Written { references, .. } = &mut used.write {
            *references += times;
            tables.put_run(&used)?;
        }
    }
    Ok(())
}

/// Decrements the reference counts of all block runs that `entry` uses. Runs without references become garbage.
pub(crate) fn remove_references<T: Tables>(tables: &mut T, now: i64, entry: &Entry) -> Result<(), T::Error> {
    release_pieces(tables, now, entry.pieces())
}

/// Returns the pieces of two versions of a file, without the pieces that both versions have at the same position. In
/// formats before `WITH_STEADY_WRITES`, returns both lists unchanged.
pub(crate) fn differing(old: &[Piece], new: &[Piece], format: u32) -> [Vec<Piece>; 2] {
    if format < WITH_STEADY_WRITES {
        return [old.to_vec(), new.to_vec()];
    }
    // For each version, `rests` holds the pieces that are still to be compared, and `passed` counts the blocks before
    // them.
    let mut rests = [old, new];
    let mut passed = [0_u64; 2];
    let mut differing = [Vec::new(), Vec::new()];
    while let [[one, ..], [other, ..]] = rests {
        let is_same = one == other && passed[0] == passed[1];
        let behind = usize::from(passed[1] < passed[0]);
        for side in (0..2).filter(|side| is_same || *side == behind) {
            differing[side].extend((!is_same).then_some(rests[side][0]));
            passed[side] = passed[side].saturating_add(rests[side][0].count);
            rests[side] = &rests[side][1..];
        }
    }
    (0..2).for_each(|side| differing[side].extend(rests[side]));
    differing
}

/// Updates the reference counts for an entry whose pieces change from `old` to `new`. Only the block runs that differ
/// are touched.
pub(crate) fn move_references<T: Tables>(
    tables: &mut T,
    now: i64,
    old: &[Piece],
    new: &[Piece],
) -> Result<(), T::Error> {
    let same = |(old, new): &(&Piece, &Piece)| old == new;
    let start = old.iter().zip(new).take_while(same).count();
    let old = &old[start..];
    let new = &new[start..];
    let end = old.iter().rev().zip(new.iter().rev()).take_while(same).count();
    let mut borders: BTreeMap<u64, i64> = BTreeMap::new();
    for (pieces, change) in [(old, -1), (new, 1)] {
        for blocks in pieces[..pieces.len() - end].iter().map(|piece| piece.blocks()) {
            *borders.entry(blocks.start).or_default() += change;
            *borders.entry(blocks.end).or_default() -= change;
        }
    }
    let mut lost = Vec::new();
    let mut first = 0;
    let mut times = 0_i64;
    for (border, change) in borders {
        if times > 0 {
            add_references_in(tables, first..border, times.unsigned_abs())?;
        }
        let block = BlockId(first);
        let count = border - first;
        lost.extend((times..0).map(|_| Piece { first: block, count }));
        (first, times) = (border, times + change);
    }
    release_pieces(tables, now, &lost)
}

/// Decrements the reference counts of the block runs in `pieces`. Runs without references become garbage. If the work
/// budget is used up, the remaining pieces are queued, and a later command releases them.
pub(crate) fn release_pieces<T: Tables>(tables: &mut T, now: i64, pieces: &[Piece]) -> Result<(), T::Error> {
    let mut has_begun = false;
    for (blocks, times) in counted(pieces) {
        let mut next = blocks.start;
        while next < blocks.end {
            if std::mem::replace(&mut has_begun, true) && tables.has_done_enough() {
                return tables.push_unreleased(&from_block(pieces, next));
            }
            let Some(mut used) = tables.run(BlockId(next))? else {
                break;
            };
            next += used.run.count;
            match (used.storage(), &mut used.write) {
                (_, WriteState::Written { references, .. }) if *references > times => {
                    *references -= times;
                    tables.put_run(&used)?;
                }
                (Storage::Patched, _) => extents::discard(tables, &used)?,
                (
                    Storage::Allocated | Storage::Inline | Storage::Replicated { .. } | Storage::Coded { .. },
                    _,
                ) => {
                    discard_run(tables, now, used.run.first, GarbageReason::Expired)?;
                }
            }
        }
    }
    Ok(())
}

/// Continues to release block references that an earlier change has queued, starting with the newest list of pieces.
/// Returns `false` if the queue is empty.
pub(crate) fn release_more<T: Tables>(tables: &mut T, now: i64) -> Result<bool, T::Error> {
    let Some(pieces) = tables.last_unreleased()? else {
        return Ok(false);
    };
    if let Some(blocks) = extents::discarded(tables, &pieces)? {
        let mut references = References::default();
        extents::release_next(tables, blocks, &mut references)?;
        return references.write(tables, now).map(|()| true);
    }
    tables.pop_unreleased()?;
    release_pieces(tables, now, &pieces).map(|()| true)
}

/// Returns the parts of `pieces` whose block numbers are at least `from`.
fn from_block(pieces: &[Piece], from: u64) -> Vec<Piece> {
    let rest = |piece: &Piece| {
        let first = piece.first.0.max(from);
        let count = piece.blocks().end.saturating_sub(first);
        let first = BlockId(first);
        (count > 0).then_some(Piece { first, count })
    };
    pieces.iter().filter_map(rest).collect()
}

/// Splits the block run that contains `block`, if any, so that a run begins at `block`. Both halves keep the original
/// reference count.
pub(crate) fn split_before<T: Tables>(tables: &mut T, block: u64) -> Result<(), T::Error> {
    let found = tables.run_of(BlockId(block))?;
    if let Some(mut used) = found.filter(|used| used.run.first.0 < block) {
        let rest = used.split_off(block - used.run.first.0);
        tables.put_run(&used)?;
        tables.put_run(&rest)?;
    }
    Ok(())
}
