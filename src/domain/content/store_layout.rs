//! Makes records of a [`Layout`]: the pieces of the file, and the runs and extents of its new patched blocks.
//!
//! Invariants: a file has at most [`MAX_PIECES`] runs, and a patched block at most [`MAX_EXTENTS`] extents. The stored blocks that
//! they name have a bounded size together: else one byte of a quota could hold many blocks.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::ids::BlockId;
use minfs_proto::limits::{MAX_EXTENTS, MAX_PIECES};
use minfs_proto::refusals;

use super::layout::{Content, Layout, Span};
use crate::domain::blocks::extents::{self, References, discarded, extents_of, release_next};
use crate::domain::blocks::pieces::{release_pieces, runs_in, split_before};
use crate::domain::command::Refusal;
use crate::domain::state::{Extent, Piece, UsedRun};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::allowed;

/// The stored blocks of a patched block may have so many times its bytes, and one inline content more.
const KEPT_FACTOR: u64 = 3;

/// A file with too many runs loses so many more than it must, so that the next Write need not fold again.
const FOLDED_AHEAD: usize = 16;

/// The most blocks, not counting holes, that one Write folds.
const MAX_FOLDED: u64 = 2048;

/// The new content of a file, whose records exist.
pub(crate) struct Patched {
    pub(crate) pieces: Vec<Piece>,
    pub(crate) is_uneven: bool,
    /// The new patched runs. Each has one reference that no entry accounts for.
    held: Vec<Piece>,
    /// Those of the new extents on blocks that the replaced extents name, too. They are not written yet.
    inherited: References,
    /// How many new blocks have extents.
    patches: usize,
}

/// Writes the records for `layout`. `file` names it in refusals; the caller must then roll back.
pub(crate) fn record<T: Tables>(
    tables: &mut T,
    now: i64,
    mut layout: Layout,
    replication: u32,
    file: &impl Display,
) -> Result<Result<Patched, Refusal>, T::Error> {
    let (size, inherited) = (layout.size(), std::mem::take(&mut layout.inherited));
    let mut spans = Vec::new();
    for (start, mut span) in layout.into_spans() {
        if !simplify(tables, &mut span, size)? {
            return Ok(Err(refusals::fragmented(start, file).into()));
        }
        join(&mut spans, span);
    }
    // A file has no more runs than blocks.
    if spans.iter().map(Span::count).sum::<u64>() > MAX_PIECES as u64 && !fold(tables, &mut spans)? {
        return Ok(Err(refusals::too_many_pieces(MAX_PIECES, file).into()));
    }
    let mut patched = Patched {
        pieces: Vec::new(),
        is_uneven: is_uneven(&spans),
        held: Vec::new(),
        inherited: References::default(),
        patches: 0,
    };
    let mut added = References::default();
    for run in spans.chunk_by(is_one_new_run) {
        let count = run.iter().map(Span::count).sum();
        let first = match run[0].content {
            Content::Blocks(first) => first,
            Content::Hole | Content::Patch(_) => {
                let first = allowed!(new_run(tables, now, run, replication)?);
                patched.held.push(Piece { first, count });
                patched.put_extents(tables, first, run, &inherited, &mut added)?;
                first
            }
        };
        match patched.pieces.last_mut() {
            Some(last) if last.blocks().end == first.0 => last.count += count,
            _ => patched.pieces.push(Piece { first, count }),
        }
    }
    added.write(tables, now)?;
    Ok(Ok(patched))
}

impl Patched {
    /// Lets runs begin and end where the new pieces do. `old` are the pieces that the file had.
    pub(crate) fn split_runs<T: Tables>(&self, tables: &mut T, old: &[Piece]) -> Result<(), T::Error> {
        let borders = |pieces: &[Piece]| -> BTreeSet<u64> {
            let ends = pieces.iter().map(|piece| piece.blocks().end);
            ends.chain(pieces.iter().map(|piece| piece.first.0)).collect()
        };
        let new = &borders(&self.pieces) - &borders(old);
        new.into_iter()
            .try_for_each(|border| split_before(tables, border))
    }

    /// Ends the change, when the entry has its references.
    ///
    /// If that has freed the replaced blocks, the new extents take over their references. So a small Write changes few records,
    /// however many extents its block has.
    ///
    /// `stored` are the new stored blocks. They, too, have one reference that no entry accounts for.
    pub(crate) fn settle<T: Tables>(
        mut self,
        tables: &mut T,
        now: i64,
        stored: Vec<Piece>,
    ) -> Result<(), T::Error> {
        for _ in 0..=self.patches {
            let list = tables.last_unreleased()?.unwrap_or_default();
            match discarded(tables, &list)? {
                Some(blocks) if !tables.has_done_enough() => {
                    release_next(tables, blocks, &mut self.inherited)?
                }
                _ => break,
            }
        }
        self.inherited.write(tables, now)?;
        self.held.extend(stored);
        release_pieces(tables, now, &self.held)
    }

    /// Writes the extents of the new run that begins with `block`. Counts their references.
    fn put_extents<T: Tables>(
        &mut self,
        tables: &mut T,
        mut block: BlockId,
        run: &[Span],
        inherited: &BTreeSet<BlockId>,
        added: &mut References,
    ) -> Result<(), T::Error> {
        for span in run {
            if let Content::Patch(extents) = &span.content {
                let (old, new): (Vec<&Extent>, Vec<_>) = extents
                    .iter()
                    .partition(|extent| inherited.contains(&extent.stored));
                for extent in &new {
                    split_before(tables, extent.stored.0)?;
                    split_before(tables, extent.stored.0 + 1)?;
                }
                self.inherited.count(old, 1);
                added.count(new, 1);
                tables.put_extents(block, extents)?;
                self.patches += 1;
            }
            block.0 += span.count();
        }
        Ok(())
    }
}

/// Turns a patch into a hole or a stored block, if it is no more than that. Returns whether it is within the bounds, in a file of
/// `size` bytes.
fn simplify<T: ReadTables>(tables: &T, span: &mut Span, size: u64) -> Result<bool, T::Error> {
    let Content::Patch(extents) = &span.content else {
        return Ok(true);
    };
    if extents.len() > MAX_EXTENTS {
        return Ok(false);
    }
    let mut kept = 0;
    for block in BTreeSet::from_iter(extents.iter().map(|extent| extent.stored)) {
        let Some(used) = tables.run_of(block)? else {
            continue;
        };
        let bytes = used.bytes_of(block);
        if (bytes, used.run.block_size) == (span.bytes, span.block_size)
            && *extents == [Extent::whole(block, bytes)]
        {
            span.content = Content::Blocks(block);
            return Ok(true);
        }
        kept += bytes;
    }
    if extents.is_empty() {
        span.content = Content::Hole;
    }
    // Not the block's own length: where a long range ends, a short last block may have to name a full one.
    Ok(kept
        <= KEPT_FACTOR
            .saturating_mul(span.block_size.min(size))
            .saturating_add(MAX_INLINE_BYTES as u64))
}

/// Adds a span behind the others. It becomes a part of the last one if it can.
fn join(spans: &mut Vec<Span>, span: Span) {
    if let Some(last) = spans.last_mut()
        && last.is_full()
        && last.block_size == span.block_size
        && match (&last.content, &span.content) {
            (Content::Blocks(before), Content::Blocks(first)) => before.0 + last.count() == first.0,
            (Content::Hole, Content::Hole) => true,
            _ => false,
        }
    {
        last.bytes += span.bytes;
    } else {
        spans.push(span);
    }
}

/// Whether both neighbours get new blocks, which can be in one run.
fn is_one_new_run(before: &Span, span: &Span) -> bool {
    let is_new = |span: &Span| !matches!(span.content, Content::Blocks(_));
    is_new(before) && is_new(span) && before.is_full() && before.block_size == span.block_size
}

/// Whether a block before the last one is short, or the blocks have different sizes.
fn is_uneven(spans: &[Span]) -> bool {
    let is_regular = |pair: &[Span]| pair[0].is_full() && pair[0].block_size == pair[1].block_size;
    !spans.windows(2).all(is_regular)
}

/// Writes a patched run for these spans, with one reference. Returns its first block.
fn new_run<T: Tables>(
    tables: &mut T,
    now: i64,
    spans: &[Span],
    replication: u32,
) -> Result<Result<BlockId, Refusal>, T::Error> {
    let (mut counters, count) = (tables.counters()?, spans.iter().map(Span::count).sum());
    let Some(first) = extents::draw(&mut counters, count) else {
        return Ok(Err(refusals::no_block_numbers().into()));
    };
    tables.put_counters(counters)?;
    let (blocks, size) = (Piece { first, count }, spans.iter().map(|span| span.bytes).sum());
    tables.put_run(&UsedRun::patched(
        blocks,
        spans[0].block_size,
        replication,
        size,
        now,
    ))?;
    Ok(Ok(first))
}

/// Brings a file below the limit of runs without moving data: neighbouring runs with few blocks become one patched run, whose
/// extents name these blocks. Returns whether the file is within the limit.
fn fold<T: ReadTables>(tables: &T, spans: &mut Vec<Span>) -> Result<bool, T::Error> {
    let mut runs = Vec::new();
    for span in spans.iter() {
        split_into_runs(tables, span, &mut runs)?;
    }
    let count = |spans: &[Span]| spans.chunk_by(is_one_new_run).count();
    let excess = count(&runs).saturating_sub(MAX_PIECES);
    if excess == 0 {
        return Ok(true);
    }
    let Some(window) = cheapest(tables, &runs, excess + FOLDED_AHEAD)? else {
        return Ok(false);
    };
    let mut folded = Vec::new();
    for span in &runs[window.clone()] {
        as_new_blocks(tables, span, &mut folded)?;
    }
    runs.splice(window, folded);
    *spans = runs;
    Ok(count(spans) <= MAX_PIECES)
}

/// Adds one span to `runs` for each run that `span` has blocks of.
fn split_into_runs<T: ReadTables>(tables: &T, span: &Span, runs: &mut Vec<Span>) -> Result<(), T::Error> {
    let mut rest = span.clone();
    if let Content::Blocks(first) = span.content
        && span.count() > 1
        && let Some(head) = tables.run_of(first)?
    {
        let others = head.run.first.0 + head.run.count..first.0 + span.count();
        let mut next = first.0;
        for border in runs_in(tables, others)?.iter().map(|used| used.run.first.0) {
            let behind = rest.split_off(border - std::mem::replace(&mut next, border));
            runs.push(std::mem::replace(&mut rest, behind));
        }
    }
    runs.push(rest);
    Ok(())
}

/// The `len` neighbours among `runs` with the fewest blocks to fold. `None`: all have too many.
fn cheapest<T: ReadTables>(tables: &T, runs: &[Span], len: usize) -> Result<Option<Range<usize>>, T::Error> {
    let mut sums = vec![0];
    for span in runs {
        let cost = match (&span.content, span.count()) {
            (Content::Blocks(first), count @ 2..) if first.is_patched() => {
                count * u64::from(tables.next_extents(first.0..first.0 + count)?.is_some())
            }
            (Content::Blocks(_), count) => count,
            // New blocks may be in one run already. Then they gain nothing.
            (Content::Hole | Content::Patch(_), _) => 2,
        };
        sums.push(sums[sums.len() - 1] + cost);
    }
    let costs = sums.windows(len + 1).map(|sums| sums[len] - sums[0]);
    let best = costs.zip(0..).min().filter(|(cost, _)| *cost <= MAX_FOLDED);
    Ok(best.map(|(_, start)| start..start + len))
}

/// Adds spans of new blocks with the bytes of `span` to `spans`.
fn as_new_blocks<T: ReadTables>(tables: &T, span: &Span, spans: &mut Vec<Span>) -> Result<(), T::Error> {
    let Content::Blocks(first) = span.content else {
        spans.push(span.clone());
        return Ok(());
    };
    let blocks = first.0..first.0 + span.count();
    if first.is_patched() && tables.next_extents(blocks.clone())?.is_none() {
        let content = Content::Hole;
        spans.push(Span { content, ..*span });
        return Ok(());
    }
    for block in blocks.map(BlockId) {
        let bytes = (span.bytes - (block.0 - first.0) * span.block_size).min(span.block_size);
        let content = Content::Patch(match block.is_patched() {
            true => extents_of(tables, block)?,
            false => vec![Extent::whole(block, bytes)],
        });
        spans.push(Span {
            bytes,
            content,
            ..*span
        });
    }
    Ok(())
}
