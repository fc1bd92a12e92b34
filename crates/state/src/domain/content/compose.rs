//! Builds a file from blocks that already exist: blocks of current or earlier files, and blocks of staged writes.
//!
//! Clients use this to append, to truncate, to replace some blocks and to join files. Only records change and no data
//! is copied, so the cost does not depend on the number of bytes in the file.

use std::collections::BTreeSet;
use std::ops::Range;

use minfs_proto::errors::refusals;
use minfs_proto::ids::BlockId;
use minfs_proto::limits::MAX_PIECES;
use minfs_proto::objects::object_keys::VERSION_MOMENTS;
use minfs_proto::v1::BlockChecksums;

use super::allocations::{abandon_refused, place_to_write};
use super::finalize::{
    Successor, check_condition, check_growth, check_room, close_run, next_version, put_version, staged_run,
};
use crate::domain::blocks::checksums::seal_staged;
use crate::domain::blocks::pieces::{add_references_in, split_before};
use crate::domain::blocks::placement::blocks_in;
use crate::domain::blocks::replication;
use crate::domain::command::{Applied, AttributeChange, Condition, Outcome, Part, Refusal, Target};
use crate::domain::formats::{WITH_FACTOR_OF_EDITS, WITH_MANY_PIECES};
use crate::domain::history::past::{ChangeContext, has_versions};
use crate::domain::history::resolve::place_at;
use crate::domain::names::carry::Operation;
use crate::domain::names::inodes::check_other_names;
use crate::domain::state::{Checksums, Entry, Piece, Right, Stamp, UsedRun, WriteState};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::Claim;
use crate::domain::tree::walk::{LastLink, allowed, assign_inode};

/// The maximum number of block runs in a composed file in formats before [`WITH_MANY_PIECES`]. There is a limit because
/// each new version and each copy updates the records of all its runs.
const FEW_RUNS: usize = 1024;

/// The parameters of a `Compose` operation.
pub(crate) struct Composition<'a> {
    pub(crate) parts: &'a [Part],
    pub(crate) checksums: &'a Checksums,
    pub(crate) block_checksums: &'a [BlockChecksums],
    pub(crate) attributes: &'a AttributeChange,
    pub(crate) condition: Condition,
    /// The maximum size of the composed file, in bytes.
    pub(crate) max_size: Option<u64>,
    /// Whether the quota check is left to `apply`, which makes it at the end of the command.
    pub(crate) is_judged_later: bool,
}

/// The range of blocks that a composed file takes from one block run.
struct Slice {
    /// The whole block run, as it is stored in the tables.
    used: UsedRun,
    blocks: Range<u64>,
    bytes: u64,
}

impl Slice {
    fn count(&self) -> u64 {
        self.blocks.end - self.blocks.start
    }

    /// Returns whether all blocks of the slice, except for the last one, have `size` bytes.
    fn has_blocks_of(&self, size: u64) -> bool {
        self.count() == 1 || self.used.run.block_size == size
    }
}

/// Returns whether the composed file is *uneven*: some block does not match the block size of the first block run. A
/// short last block is allowed.
fn is_uneven(slices: &[Slice]) -> bool {
    let Some((last, before)) = slices.split_last() else {
        return false;
    };
    let size = slices[0].used.run.block_size;
    let room = |slice: &Slice| slice.count().saturating_mul(size);
    let is_full = |slice: &Slice| slice.has_blocks_of(size) && slice.bytes == room(slice);
    !(before.iter().all(is_full) && last.has_blocks_of(size) && last.bytes <= room(last))
}

/// Converts slices to pieces, and merges slices whose block numbers are consecutive.
fn pieces_of<'s>(slices: impl IntoIterator<Item = &'s Slice>) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    for slice in slices {
        match pieces.last_mut() {
            Some(last) if last.blocks().end == slice.blocks.start => last.count += slice.count(),
            _ => pieces.push(Piece {
                first: BlockId(slice.blocks.start),
                count: slice.count(),
            }),
        }
    }
    pieces
}

/// Gives the file at `target` the content of all parts. A missing file is created; an existing one keeps its inode.
pub(crate) fn compose<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    composition: Composition<'_>,
) -> Result<Applied, T::Error> {
    let Composition {
        parts,
        checksums,
        block_checksums,
        attributes,
        condition,
        max_size,
        is_judged_later,
    } = composition;
    let place = allowed!(place_to_write(tables, context, target)?);
    allowed!(check_condition(target, &place, condition));
    let most = if tables.counters()?.format >= WITH_MANY_PIECES {
        MAX_PIECES
    } else {
        FEW_RUNS
    };
    let mut slices = Vec::new();
    let mut writes = BTreeSet::new();
    for part in parts {
        match part {
            Part::File { file, at, blocks } => {
                let file = allowed!(file_at(tables, context, file, *at)?);
                slices.extend(slices_of(tables, &file, blocks)?);
            }
            Part::Write { inode, first, size } => {
                let used = allowed!(staged_run(tables, context, target, &place, *inode, *first)?);
                allowed!(check_room(target, *size, &used.run));
                if !writes.insert(*first) {
                    let why = format!("two parts are the write that begins with block {first}: {target}");
                    return Ok(Err(Refusal::invalid_argument(why)));
                }
                let blocks = first.0..first.0 + blocks_in(*size, used.run.block_size);
                let bytes = *size;
                slices.push(Slice { used, blocks, bytes });
            }
        }
        if slices.len() > most {
            return Ok(Err(refusals::too_many_pieces(most, target).into()));
        }
    }
    let sizes = slices.iter().map(|slice| slice.bytes);
    let size = sizes.fold(0, u64::saturating_add);
    if size > i64::MAX as u64 {
        return Ok(Err(refusals::file_too_large(target).into()));
    }
    let successor = Successor::of(
        context,
        place.entry.as_ref(),
        size,
        checksums,
        attributes,
        condition,
    );
    // A file that already exceeds the size limit may still be truncated or rewritten, as long as it does not grow.
    if let Some(most) =
        max_size.filter(|most| size > place.entry.as_ref().map_or(0, |old| old.size).max(*most))
    {
        return Ok(Err(refusals::beyond_largest_file(size, most, target).into()));
    }
    let claim = if is_judged_later {
        Claim::Deferred
    } else {
        Claim::of(slices.iter().map(|slice| &slice.used))
    };
    if let Err(refusal) = check_growth(tables, &place, size, successor, claim)? {
        abandon_refused(tables, context.now_ms, &Vec::from_iter(writes))?;
        return Ok(Err(refusal));
    }
    let old = place.entry.as_ref();
    if let Some(old) = old {
        let name = (place.directory, place.name.as_str());
        allowed!(check_other_names(tables, name, old, size)?);
    }
    let mut entry = allowed!(next_version(
        tables, context, &place, size, checksums, attributes, successor
    )?);
    // An inode must never change its file type, so a file that replaces a device, FIFO or socket gets a new inode.
    entry.inode = match old.filter(|old| old.attributes.special.is_none()) {
        Some(old) => old.inode,
        None => allowed!(assign_inode(tables)?),
    };
    seal_staged(tables, block_checksums, (place.directory, &place.name))?;
    take_over(tables, context.now_ms, &slices)?;
    slices.retain(|slice| slice.bytes > 0);
    if let (Some(old), Successor::New(_, Operation::Edit)) = (old, successor)
        && context.format >= WITH_FACTOR_OF_EDITS
    {
        let written = slices
            .iter()
            .filter(|slice| matches!(slice.used.write, WriteState::Open(_)));
        let factor = replication::inherited(tables, old)?;
        replication::raise(tables, &pieces_of(written), factor)?;
    }
    entry.set_content(pieces_of(&slices), is_uneven(&slices));
    put_version(tables, context, place, entry, None, successor)?;
    Ok(Ok(Outcome::Finalized { since: context.stamp }))
}

/// Adds the composed file's references to its block runs. Finalizes staged runs, and splits runs that are used only in
/// part.
fn take_over<T: Tables>(tables: &mut T, now: i64, slices: &[Slice]) -> Result<(), T::Error> {
    for slice in slices {
        match slice.used.write {
            WriteState::Open(_) => drop(close_run(tables, now, slice.used.clone(), slice.bytes)?),
            WriteState::Written { .. } => {
                let run = slice.used.run.first.0..slice.used.run.first.0 + slice.used.run.count;
                for border in [slice.blocks.start, slice.blocks.end] {
                    if run.start < border && border < run.end {
                        split_before(tables, border)?;
                    }
                }
                add_references_in(tables, slice.blocks.clone(), 1)?;
            }
        }
    }
    Ok(())
}

/// Looks up the file at `target` as it was at the moment `at`, and checks the right to read it.
fn file_at<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    target: &Target,
    at: Stamp,
) -> Result<Result<Entry, Refusal>, T::Error> {
    // Older formats interpret every stamp as a time. There, the stamps that encode an object version mean a time in the
    // future.
    let at = if VERSION_MOMENTS.contains(&at.0) && !has_versions(tables)? {
        Stamp(VERSION_MOMENTS.end)
    } else {
        at
    };
    let place = allowed!(place_at(
        tables,
        context.access.to(Right::Read),
        target,
        at,
        LastLink::Follow
    )?);
    Ok(match place.entry {
        Some(entry) if entry.is_directory() => Err(refusals::is_a_directory(target).into()),
        Some(entry) => Ok(entry),
        None => Err(Refusal::not_found(format!("not found: {target}"))),
    })
}

/// Returns the slices that cover the blocks `wanted` of `file`, which are indexed from 0. Indices beyond the end of the
/// file are ignored.
fn slices_of<T: ReadTables>(tables: &T, file: &Entry, wanted: &Range<u64>) -> Result<Vec<Slice>, T::Error> {
    let mut slices = Vec::new();
    let mut index = 0;
    for piece in file.pieces() {
        let [start, end] =
            [wanted.start, wanted.end].map(|border| border.saturating_sub(index).min(piece.count));
        index += piece.count;
        let mut next = piece.first.0 + start;
        while next < piece.first.0 + end {
            let Some(used) = tables.run_of(BlockId(next))? else {
                break;
            };
            let until = (used.run.first.0 + used.run.count).min(piece.first.0 + end);
            let blocks = std::mem::replace(&mut next, until)..until;
            let bytes = used.bytes_in(blocks.clone());
            slices.push(Slice { used, blocks, bytes });
        }
    }
    Ok(slices)
}
