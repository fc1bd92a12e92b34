//! Limits the number of pieces and block runs in a file without moving data. To *fold* adjacent pieces means to replace
//! them with a single patched run, whose extents point to the original blocks.
//!
//! For example, the three pieces `[10] [P1] [12]` become the one piece `[P2 P3 P4]`. The patched blocks `P2` and `P4`
//! each have one extent for the whole block 10 or 12, and `P3` has the extents of `P1`.
//!
//! Each `Write` stores the file's whole list of pieces again, so a long list makes every write slow. A file with at
//! least [`FEW_PIECES`] pieces is therefore folded whenever that is cheap. Its runs are counted only when their number
//! may have grown a lot, because counting reads them all.
//!
//! Invariant: a file has at most [`MAX_PIECES`] runs after each count, and gains fewer than [`STEP`] runs before the
//! next count.

use std::ops::Range;

use minfs_proto::ids::BlockId;
use minfs_proto::limits::MAX_PIECES;

use super::layout::{Span, SpanKind};
use crate::domain::blocks::extents::draw;
use crate::domain::blocks::pieces::runs_in;
use crate::domain::state::Extent;
use crate::domain::tables::ReadTables;

/// A file with at least this many pieces is folded (adjacent pieces are merged into one patched block run) if that is
/// cheap.
const FEW_PIECES: usize = 2048;

/// A `Write` considers merging (folding) the pieces of a file whenever their number reaches the next multiple of this
/// value.
const STEP: usize = 256;

/// Merging (folding) pieces counts as cheap if it converts at most this many blocks to patched blocks for each piece
/// that it saves.
const CHEAP: u64 = 16;

/// When a file has too many block runs, this many extra runs are merged (folded), so that the next `Write` need not
/// fold again.
const FOLDED_AHEAD: usize = 16;

/// The maximum number of blocks that one `Write` converts to patched blocks in order to merge pieces. Holes are not
/// counted.
const MAX_FOLDED: u64 = 2048;

/// The facts about a `Write` that decide whether adjacent pieces of its file are merged (folded).
pub(crate) struct Folding {
    /// Whether the format is at least [`WITH_STEADY_WRITES`](crate::domain::formats::WITH_STEADY_WRITES). In older
    /// formats, every `Write` counts the block runs.
    pub(crate) is_steady: bool,
    /// The number of pieces that the file had before the write.
    pub(crate) pieces: usize,
    /// Whether the write may have joined several block runs into one piece, so that the number of pieces understates
    /// the number of runs.
    pub(crate) hides_runs: bool,
    /// Whether the client asked for a fold, by sending a compacting write without ranges. The file is then folded even
    /// if that is not cheap.
    pub(crate) is_asked: bool,
}

/// Returns whether two adjacent spans both need new patched blocks that can share one block run.
pub(super) fn is_one_new_run(before: &Span, span: &Span) -> bool {
    let is_new = |span: &Span| !matches!(span.content, SpanKind::Blocks(_));
    is_new(before) && is_new(span) && before.is_full() && before.block_size == span.block_size
}

fn count(spans: &[Span]) -> usize {
    spans.chunk_by(is_one_new_run).count()
}

impl Folding {
    /// Merges (folds) adjacent `spans` of a file if the file has too many pieces or block runs. Returns `false` if the
    /// file still has more than `MAX_PIECES` runs.
    pub(super) fn fold<T: ReadTables>(&self, tables: &T, spans: &mut Vec<Span>) -> Result<bool, T::Error> {
        let mut room = MAX_FOLDED;
        let pieces = count(spans);
        if self.is_steady {
            let is_due = self.is_asked || pieces / STEP > self.pieces / STEP;
            if is_due && pieces >= FEW_PIECES {
                // Fold down to just above a multiple of `STEP`, so that the file can gain almost `STEP` pieces before
                // the next fold.
                let most = (pieces - FEW_PIECES + STEP - 2).min(MAX_FOLDED as usize);
                if let Some(window) = cheapest(tables, spans, most, u64::MAX)? {
                    self.fold_window(tables, spans, window, &mut room, !self.is_asked)?;
                }
            }
            if !is_due && !self.hides_runs && !continues_last_run(tables, spans)? {
                return Ok(true);
            }
        }
        // A file has no more block runs than blocks.
        if spans.iter().map(Span::count).sum::<u64>() <= MAX_PIECES as u64 {
            return Ok(true);
        }
        let mut runs = Vec::new();
        for span in spans.iter() {
            split_into_runs(tables, span, &mut runs)?;
        }
        let excess = count(&runs).saturating_sub(MAX_PIECES);
        if excess == 0 {
            return Ok(true);
        }
        let most_blocks = if self.is_steady { u64::MAX } else { MAX_FOLDED };
        let Some(window) = cheapest(tables, &runs, excess + FOLDED_AHEAD, most_blocks)? else {
            return Ok(false);
        };
        room = if self.is_steady { room } else { u64::MAX };
        self.fold_window(tables, &mut runs, window, &mut room, false)?;
        *spans = runs;
        Ok(count(spans) <= MAX_PIECES)
    }

    /// Folds the spans in `window` into one block run, starting with the first span. `room` is the number of blocks
    /// that may still be folded; the fold stops when it is used up.
    fn fold_window<T: ReadTables>(
        &self,
        tables: &T,
        spans: &mut Vec<Span>,
        mut window: Range<usize>,
        room: &mut u64,
        only_if_cheap: bool,
    ) -> Result<(), T::Error> {
        let mut folded = Vec::new();
        let mut left = *room;
        for at in window.clone() {
            let Some((new, cost)) = self.as_new_blocks(tables, &spans[at], left)? else {
                window.end = at;
                break;
            };
            folded.extend(new);
            left -= cost;
        }
        let saved = count(&spans[window.clone()]).saturating_sub(count(&folded)) as u64;
        if !self.is_steady || saved > 0 && (!only_if_cheap || *room - left <= saved * CHEAP) {
            spans.splice(window, folded);
            *room = left;
        }
        Ok(())
    }

    /// Converts `span` to new patched blocks with the same bytes. Returns the new spans and the number of blocks that
    /// are not holes, or `None` if that number exceeds `most`.
    fn as_new_blocks<T: ReadTables>(
        &self,
        tables: &T,
        span: &Span,
        most: u64,
    ) -> Result<Option<(Vec<Span>, u64)>, T::Error> {
        let SpanKind::Blocks(first) = span.content else {
            return Ok(Some((vec![span.clone()], 0)));
        };
        let part = |blocks: Range<u64>, content| {
            let [start, end] =
                [blocks.start, blocks.end].map(|it| (it - first.0).saturating_mul(span.block_size));
            Span {
                bytes: end.min(span.bytes) - start,
                content,
                ..*span
            }
        };
        let mut blocks = first.0..first.0 + span.count();
        let mut spans = Vec::new();
        let mut cost = 0;
        if first.is_patched() && tables.next_extents(blocks.clone())?.is_none() {
            return Ok(Some((vec![part(blocks, SpanKind::Hole)], 0)));
        }
        while !blocks.is_empty() {
            let next = BlockId(blocks.start);
            let one = blocks.start..blocks.start + 1;
            // Older formats look up each block of a hole separately. Those reads count as work, so they must stay
            // exactly as they are.
            let sought = if self.is_steady {
                blocks.clone()
            } else {
                one.clone()
            };
            let found = if first.is_patched() {
                tables.next_extents(sought.clone())?
            } else {
                Some((next, vec![Extent::whole(next, part(one, SpanKind::Hole).bytes)]))
            };
            let hole = blocks.start..found.as_ref().map_or(sought.end, |(block, _)| block.0);
            blocks.start = hole.end;
            if !hole.is_empty() {
                let kind = if self.is_steady {
                    SpanKind::Hole
                } else {
                    SpanKind::Patch(Vec::new())
                };
                spans.push(part(hole, kind));
            }
            if let Some((block, extents)) = found {
                if cost == most {
                    return Ok(None);
                }
                spans.push(part(block.0..block.0 + 1, SpanKind::Patch(extents)));
                (cost, blocks.start) = (cost + 1, block.0 + 1);
            }
        }
        Ok(Some((spans, cost)))
    }
}

/// Returns whether the block numbers of the first new block run will directly follow those of the preceding span. In
/// that case both form one piece.
fn continues_last_run<T: ReadTables>(tables: &T, spans: &[Span]) -> Result<bool, T::Error> {
    let next = draw(&mut tables.counters()?, 1);
    let ends = spans.iter().map_while(|span| match span.content {
        SpanKind::Blocks(first) => Some((first, span)),
        SpanKind::Hole | SpanKind::Patch(_) => None,
    });
    Ok(ends
        .last()
        .is_some_and(|(first, span)| Some(BlockId(first.0 + span.count())) == next))
}

/// Splits `span` at the boundaries of its block runs, and appends the parts to `runs`.
fn split_into_runs<T: ReadTables>(tables: &T, span: &Span, runs: &mut Vec<Span>) -> Result<(), T::Error> {
    let mut rest = span.clone();
    if let SpanKind::Blocks(first) = span.content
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

/// Finds the window of `len` adjacent spans that has the fewest blocks to fold. Returns `None` if every window has more
/// than `most` blocks.
fn cheapest<T: ReadTables>(
    tables: &T,
    runs: &[Span],
    len: usize,
    most: u64,
) -> Result<Option<Range<usize>>, T::Error> {
    let mut sums = vec![0];
    for span in runs {
        let cost = match (&span.content, span.count()) {
            (SpanKind::Blocks(first), count @ 2..) if first.is_patched() => {
                count * u64::from(tables.next_extents(first.0..first.0 + count)?.is_some())
            }
            (SpanKind::Blocks(_), count) => count,
            // New blocks may already share one block run, in which case folding them gains nothing. So they are given a
            // cost, too.
            (SpanKind::Hole | SpanKind::Patch(_), _) => 2,
        };
        sums.push(sums[sums.len() - 1] + cost);
    }
    let costs = sums.windows(len + 1).map(|sums| sums[len] - sums[0]);
    let best = costs.zip(0..).min().filter(|(cost, _)| *cost <= most);
    Ok(best.map(|(_, start)| start..start + len))
}
