//! Makes records of a [`Layout`]: the pieces of the file, and the runs and extents of its new patched blocks.
//!
//! Invariants: a patched block has at most [`MAX_WIDE_EXTENTS`] extents. The stored blocks that
//! they name have a bounded size together: else one byte of a quota could hold many blocks.

use std::collections::BTreeSet;
use std::fmt::Display;

use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::ids::BlockId;
use minfs_proto::limits::{MAX_EXTENTS, MAX_LAYERS, MAX_PIECES, MAX_WIDE_EXTENTS};
use minfs_proto::refusals;

use super::fold::{Folding, is_one_new_run};
use super::layout::{Content, Layout, Span};
use crate::domain::blocks::extents::{self, References, discarded, release_next};
use crate::domain::blocks::pieces::{differing, release_pieces, split_before};
use crate::domain::command::Refusal;
use crate::domain::state::{Extent, Piece, ServerStatus, UsedRun};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::allowed;

/// The stored blocks of a patched block may have so many times its bytes, and one inline content more.
const KEPT_FACTOR: u64 = 3;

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
    (replication, mut folding): (u32, Folding),
    file: &impl Display,
) -> Result<Result<Patched, Refusal>, T::Error> {
    let (size, inherited) = (layout.size(), std::mem::take(&mut layout.inherited));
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
    /// Lets runs begin and end where the new pieces do. `old` are the pieces that the file had, in a state of this `format`.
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

/// What decides whether a patch is too large.
struct Bounds<'b> {
    /// Of the file, in bytes.
    size: u64,
    /// The stored blocks of the replaced extents. `None`: the format has no limit for them, and no wide blocks.
    inherited: Option<&'b BTreeSet<BlockId>>,
    /// Whether a DataServer assembles wide blocks for old clients. `None`: it is not read yet.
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

/// Turns a patch into a hole or a stored block, if it is no more than that. Returns whether it is within the bounds.
fn simplify<T: ReadTables>(tables: &T, span: &mut Span, bounds: &mut Bounds<'_>) -> Result<bool, T::Error> {
    let Content::Patch(extents) = &span.content else {
        return Ok(true);
    };
    let stored = BTreeSet::from_iter(extents.iter().map(|extent| extent.stored));
    // Each costs a reader a request. The blocks of this Write do not count: no compaction could make room for them.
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
            .saturating_mul(span.block_size.min(bounds.size))
            .saturating_add(MAX_INLINE_BYTES as u64))
}

/// Adds a span behind the others. It becomes a part of the last one if it can. Returns whether existing blocks were joined.
fn join(spans: &mut Vec<Span>, span: Span) -> bool {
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
        matches!(span.content, Content::Blocks(_))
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
