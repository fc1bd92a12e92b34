//! The content of files: pieces, which files, their versions and copies share.
//!
//! Invariants:
//! - A piece begins and ends where runs do. Runs are split for that.
//! - A run counts how often entries, present and past, have it. So a block becomes garbage when nothing readable has it.
//!   An entry of very many runs gives them up in steps. Meanwhile the rest is an *unreleased* list of pieces.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::BlockId;

use super::extents::{self, References};
use super::replicas::discard_run;
use crate::domain::formats::WITH_STEADY_WRITES;
use crate::domain::state::{Entry, GarbageReason, Piece, Storage, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};

/// The runs with an entry's content, in order. They are read one at a time: a file can name the same runs again and again.
pub fn runs_of<T: ReadTables>(tables: &T, entry: &Entry) -> impl Iterator<Item = Result<UsedRun, T::Error>> {
    entry
        .pieces()
        .iter()
        .flat_map(|piece| each_run(tables, piece.blocks()))
}

/// All of [`runs_of`] at once.
///
/// # Errors
/// Those of the tables.
pub fn runs_of_file<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Vec<UsedRun>, T::Error> {
    runs_of(tables, entry).collect()
}

/// The runs of a piece.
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

/// The blocks of these pieces in the order of their numbers, each once, with the number of pieces that have them. So a file that
/// repeats a piece costs no more than one that has it once.
fn counted(pieces: &[Piece]) -> Vec<(Range<u64>, u64)> {
    if let [piece] = pieces {
        return vec![(piece.blocks(), 1)];
    }
    let mut borders: BTreeMap<u64, i64> = BTreeMap::new();
    for blocks in pieces.iter().map(|piece| piece.blocks()) {
        *borders.entry(blocks.start).or_default() += 1;
        *borders.entry(blocks.end).or_default() -= 1;
    }
    let (mut counted, mut start, mut times) = (Vec::new(), 0, 0_u64);
    for (border, change) in borders {
        if times > 0 {
            counted.push((start..border, times));
        }
        (start, times) = (border, times.saturating_add_signed(change));
    }
    counted
}

/// Records that one more entry, present or past, has the content of `entry`.
pub(crate) fn add_references<T: Tables>(tables: &mut T, entry: &Entry) -> Result<(), T::Error> {
    for (blocks, times) in counted(entry.pieces()) {
        add_references_in(tables, blocks, times)?;
    }
    Ok(())
}

/// The same for some blocks, which the entry has so many times.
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

/// Records that one entry less has the content of `entry`. Blocks that no entry has any more become garbage.
pub(crate) fn remove_references<T: Tables>(tables: &mut T, now: i64, entry: &Entry) -> Result<(), T::Error> {
    release_pieces(tables, now, entry.pieces())
}

/// Two versions of a file without the pieces that both have at the same place. Older formats keep those.
pub(crate) fn differing(old: &[Piece], new: &[Piece], format: u32) -> [Vec<Piece>; 2] {
    if format < WITH_STEADY_WRITES {
        return [old.to_vec(), new.to_vec()];
    }
    // The rest of each version, and how many blocks are before it.
    let (mut rests, mut passed, mut differing) = ([old, new], [0_u64; 2], [Vec::new(), Vec::new()]);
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

/// Records that an entry has the pieces `new` in place of `old`. Only the runs that differ are touched.
pub(crate) fn move_references<T: Tables>(
    tables: &mut T,
    now: i64,
    old: &[Piece],
    new: &[Piece],
) -> Result<(), T::Error> {
    let same = |(old, new): &(&Piece, &Piece)| old == new;
    let start = old.iter().zip(new).take_while(same).count();
    let (old, new) = (&old[start..], &new[start..]);
    let end = old.iter().rev().zip(new.iter().rev()).take_while(same).count();
    let mut borders: BTreeMap<u64, i64> = BTreeMap::new();
    for (pieces, change) in [(old, -1), (new, 1)] {
        for blocks in pieces[..pieces.len() - end].iter().map(|piece| piece.blocks()) {
            *borders.entry(blocks.start).or_default() += change;
            *borders.entry(blocks.end).or_default() -= change;
        }
    }
    let (mut lost, mut first, mut times) = (Vec::new(), 0, 0_i64);
    for (border, change) in borders {
        if times > 0 {
            add_references_in(tables, first..border, times.unsigned_abs())?;
        }
        let (block, count) = (BlockId(first), border - first);
        lost.extend((times..0).map(|_| Piece { first: block, count }));
        (first, times) = (border, times + change);
    }
    release_pieces(tables, now, &lost)
}

/// The same for some pieces of an entry.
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

/// Goes on with an unreleased list. Returns whether there was one.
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

/// What the pieces have from this block number on.
fn from_block(pieces: &[Piece], from: u64) -> Vec<Piece> {
    let rest = |piece: &Piece| {
        let first = piece.first.0.max(from);
        let count = piece.blocks().end.saturating_sub(first);
        let first = BlockId(first);
        (count > 0).then_some(Piece { first, count })
    };
    pieces.iter().filter_map(rest).collect()
}

/// Lets a run begin with `block`, if a run has it. Both parts of a split run keep the references.
pub(crate) fn split_before<T: Tables>(tables: &mut T, block: u64) -> Result<(), T::Error> {
    let found = tables.run_of(BlockId(block))?;
    if let Some(mut used) = found.filter(|used| used.run.first.0 < block) {
        let rest = used.split_off(block - used.run.first.0);
        tables.put_run(&used)?;
        tables.put_run(&rest)?;
    }
    Ok(())
}
