//! Writes the records for a [`Layout`]: the pieces of the file, and the block runs and extents of its new patched
//! blocks.
//!
//! Invariants: a patched block has at most [`MAX_WIDE_EXTENTS`] extents, and the total size of the stored blocks that
//! they refer to is bounded. Without that bound, a few bytes that count against a quota could keep many whole blocks on
//! disk.

use std::collections::BTreeSet;
use std::fmt::Display;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::errors::refusals;
use minfs_proto::ids::BlockId;
use minfs_proto::limits::{MAX_EXTENTS, MAX_LAYERS, MAX_PIECES, MAX_WIDE_EXTENTS};

use super::fold::{Folding, is_one_new_run};
use super::layout::{Layout, Span, SpanKind};
use crate::domain::blocks::extents::{self, References, discarded, release_next};
use crate::domain::blocks::pieces::{differing, release_pieces, split_before};
use crate::domain::command::Refusal;
use crate::domain::state::{Extent, Piece, ServerStatus, UsedRun};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::allowed;

/// The stored blocks that a patched block refers to may total at most this multiple of the block size, plus
/// `MAX_INLINE_BYTES`.
const KEPT_FACTOR: u64 = 3;

/// The new content of a file, after its block runs and extents have been written.
pub(crate) struct Patched {
    pub(crate) pieces: Vec<Piece>,
    pub(crate) is_uneven: bool,
    /// The new patched block runs. Each has one temporary reference, which `settle` releases.
    held: Vec<Piece>,
    /// The references from new extents to stored blocks that the replaced extents also used. `settle` writes them.
    inherited: References,
    /// How many new blocks have extents.
    patches: usize,
}

/// Writes the block runs and extents for `layout`. `file` is the name that refusals show. After a refusal, the caller
/// must roll back.
pub(crate) fn record<T: Tables>(
    tables: &mut T,
    now: i64,
    mut layout: Layout,
    replication: u32,
    mut folding: Folding,
    file: &impl Display,
) -> Result<Result<Patched, Refusal>, T::Error> {
    let size = layout.size();
    let inherited = std::mem::take(&mut layout.inherited);
    let mut spans = Vec::new();
    let mut bounds = Bounds {
        size,
        inherited: folding.is_steady.then_some(&inherited),
        is_wide: None,
    };
    for (start, mut span) in layout.into_spans() {
        if !simplify(tables, &mut span, &mut bounds)? {
            return Ok(Err(refusals::fragmented(start, file).into()));
        }
        folding.hides_runs |= join(&mut spans, span);
    }
    if !folding.fold(tables, &mut spans)? {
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
            SpanKind::Blocks(first) => first,
            SpanKind::Hole | SpanKind::Patch(_) => {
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
    /// Splits block runs so that each new piece begins and ends at a run boundary. `old` contains the file's previous
    /// pieces, and `format` is the format version of the state.
    pub(crate) fn split_runs<T: Tables>(
        &self,
        tables: &mut T,
        old: &[Piece],
        format: u32,
    ) -> Result<(), T::Error> {
        let [old, new] = differing(old, &self.pieces, format);
        let borders = |pieces: &[Piece]| -> BTreeSet<u64> {
            let ends = pieces.iter().map(|piece| piece.blocks().end);
            ends.chain(pieces.iter().map(|piece| piece.first.0)).collect()
        };
        let new = &borders(&new) - &borders(&old);
        new.into_iter()
            .try_for_each(|border| split_before(tables, border))
    }

    /// Finishes the reference counting. Call this after the new entry has taken its own references.
    ///
    /// If the write has freed the replaced patched blocks, the references of their extents cancel out against those of
    /// the new extents. So a small `Write` changes few records, however many extents its block has.
    ///
    /// `stored` contains the new stored blocks. Like the new patched block runs, each has one temporary reference that
    /// is released here.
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

    /// Writes the extents of the new block run that begins with `block`. Counts their references.
    fn put_extents<T: Tables>(
        &mut self,
        tables: &mut T,
        mut block: BlockId,
        run: &[Span],
        inherited: &BTreeSet<BlockId>,
        added: &mut References,
    ) -> Result<(), T::Error> {
        for span in run {
            if let SpanKind::Patch(extents) = &span.content {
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

/// The inputs for deciding whether a patched block is too fragmented.
struct Bounds<'b> {
    /// The size of the file in bytes.
    size: u64,
    /// The stored blocks that the replaced extents refer to. `None` in older formats, which neither limit the number of
    /// these blocks nor allow more than `MAX_EXTENTS` extents.
    inherited: Option<&'b BTreeSet<BlockId>>,
    /// Whether some DataServer can assemble blocks with more than `MAX_EXTENTS` extents for old clients. `None` until
    /// it is first needed.
    is_wide: Option<bool>,
}

impl Bounds<'_> {
    fn allow_extents<T: ReadTables>(&mut self, tables: &T, count: usize) -> Result<bool, T::Error> {
        if count <= MAX_EXTENTS || count > MAX_WIDE_EXTENTS || self.inherited.is_none() {
            return Ok(count <= MAX_EXTENTS);
        }
        if self.is_wide.is_none() {
            let mut servers = tables.servers()?.into_iter();
            self.is_wide = Some(servers.any(|it| it.assembles_wide && it.status != ServerStatus::Down));
        }
        Ok(self.is_wide == Some(true))
    }
}

/// Replaces a patched block with a hole if it has no extents, or with a stored block if its only extent covers that
/// whole block. Returns `false` if the block is too fragmented for `bounds`.
fn simplify<T: ReadTables>(tables: &T, span: &mut Span, bounds: &mut Bounds<'_>) -> Result<bool, T::Error> {
    let SpanKind::Patch(extents) = &span.content else {
        return Ok(true);
    };
    let stored = BTreeSet::from_iter(extents.iter().map(|extent| extent.stored));
    // A reader needs one request for each stored block, so their number is limited. The blocks of this `Write` are not
    // counted, because compacting the file first could not reduce them.
    let layers = bounds.inherited.map_or(0, |old| stored.intersection(old).count());
    if layers > MAX_LAYERS || !bounds.allow_extents(tables, extents.len())? {
        return Ok(false);
    }
    let mut kept = 0;
    for block in stored {
        let Some(used) = tables.run_of(block)? else {
            continue;
        };
        let bytes = used.bytes_of(block);
        if (bytes, used.run.block_size) == (span.bytes, span.block_size)
            && *extents == [Extent::whole(block, bytes)]
        {
            span.content = SpanKind::Blocks(block);
            return Ok(true);
        }
        kept += bytes;
    }
    if extents.is_empty() {
        span.content = SpanKind::Hole;
    }
    // A patched block may keep only a limited number of stored bytes alive. That limit is based on the full block size,
    // not on the patched block's own length, because even a short patched block may refer to a full stored block.
    Ok(kept
        <= KEPT_FACTOR
            .saturating_mul(span.block_size.min(bounds.size))
            .saturating_add(MAX_INLINE_BYTES as u64))
}

/// Appends `span` to `spans`, merging it with the last span if possible. Returns whether two spans of existing blocks
/// were merged.
fn join(spans: &mut Vec<Span>, span: Span) -> bool {
    if let Some(last) = spans.last_mut()
        && last.is_full()
        && last.block_size == span.block_size
        && match (&last.content, &span.content) {
            (SpanKind::Blocks(before), SpanKind::Blocks(first)) => before.0 + last.count() == first.0,
            (SpanKind::Hole, SpanKind::Hole) => true,
            _ => false,
        }
    {
        last.bytes += span.bytes;
        matches!(span.content, SpanKind::Blocks(_))
    } else {
        spans.push(span);
        false
    }
}

/// Whether a block before the last one is short, or the blocks have different sizes.
fn is_uneven(spans: &[Span]) -> bool {
    let is_regular = |pair: &[Span]| pair[0].is_full() && pair[0].block_size == pair[1].block_size;
    !spans.windows(2).all(is_regular)
}

/// Writes a patched block run for these spans, with one reference. Returns its first block.
fn new_run<T: Tables>(
    tables: &mut T,
    now: i64,
    spans: &[Span],
    replication: u32,
) -> Result<Result<BlockId, Refusal>, T::Error> {
    let mut counters = tables.counters()?;
    let count = spans.iter().map(Span::count).sum();
    let Some(first) = extents::draw(&mut counters, count) else {
        return Ok(Err(refusals::no_block_numbers().into()));
    };
    tables.put_counters(counters)?;
    let blocks = Piece { first, count };
    let size = spans.iter().map(|span| span.bytes).sum();
    tables.put_run(&UsedRun::patched(
        blocks,
        spans[0].block_size,
        replication,
        size,
        now,
    ))?;
    Ok(Ok(first))
}
