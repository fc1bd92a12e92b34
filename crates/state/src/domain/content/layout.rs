//! Computes the new blocks of a file in memory while a `Write` is applied. This module only reads the tables;
//! `store_layout` writes the result. `write_at` explains the algorithm.
//!
//! Invariants:
//!
//! - The spans cover the file without gaps, from byte 0 to its size.
//! - Only [`Layout::align`] moves block boundaries, and only the last block can grow. So a file with equally sized
//!   blocks keeps that property.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minfs_proto::ids::BlockId;

use crate::domain::blocks::extents::extents_of;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::blocks::placement::blocks_in;
use crate::domain::state::{Entry, Extent};
use crate::domain::tables::ReadTables;

/// Consecutive blocks of a file. All but the last one are full.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    /// The length of the span in bytes; more than 0.
    pub(crate) bytes: u64,
    pub(crate) block_size: u64,
    pub(crate) content: SpanKind,
}

/// What the blocks of a [`Span`] are.
#[derive(Clone, Debug)]
pub(crate) enum SpanKind {
    /// Existing stored or patched blocks, with consecutive numbers that start at this block.
    Blocks(BlockId),
    /// New patched blocks without extents.
    Hole,
    /// One new patched block.
    Patch(Vec<Extent>),
}

impl Span {
    /// Returns the number of blocks in the span.
    pub(crate) fn count(&self) -> u64 {
        blocks_in(self.bytes, self.block_size)
    }

    /// Returns whether the last block of the span has the full block size.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.is_multiple_of(self.block_size)
    }

    /// Shortens the span to its first `kept` blocks (fewer than its count), and returns the remaining blocks as a new
    /// span.
    pub(crate) fn split_off(&mut self, kept: u64) -> Span {
        let content = match self.content {
            SpanKind::Blocks(first) => SpanKind::Blocks(BlockId(first.0 + kept)),
            SpanKind::Hole | SpanKind::Patch(_) => SpanKind::Hole,
        };
        let all = std::mem::replace(&mut self.bytes, kept * self.block_size);
        Span {
            bytes: all - self.bytes,
            block_size: self.block_size,
            content,
        }
    }
}

/// The location of written bytes within a sequence of consecutive stored blocks.
#[derive(Clone, Copy)]
pub(crate) struct StoredRange {
    pub(crate) first: BlockId,
    pub(crate) block_size: u64,
    /// Where the bytes begin, counted from the beginning of the first block.
    pub(crate) offset: u64,
}

/// The content of a file as a sequence of spans, which a `Write` edits in memory.
pub(crate) struct Layout {
    /// The spans, keyed by the file offset of their first byte.
    spans: BTreeMap<u64, Span>,
    size: u64,
    /// The size of the blocks that are added when the file grows, in bytes.
    block_size: u64,
    /// The stored blocks that the extents of the replaced patched blocks refer to.
    pub(crate) inherited: BTreeSet<BlockId>,
}

/// Returns the block size that `file` uses when it grows, or `None` if the file has no blocks.
pub(crate) fn block_size_of<T: ReadTables>(tables: &T, file: &Entry) -> Result<Option<u64>, T::Error> {
    let block = match (file.pieces(), file.is_uneven()) {
        ([first, ..], false) => first.first,
        ([.., last], true) => BlockId(last.blocks().end - 1),
        ([], _) => return Ok(None),
    };
    Ok(tables.run_of(block)?.map(|used| {
        // The run's block size can mislead: a composed file may begin with the short last block of a file that has
        // larger blocks.
        if file.is_uneven() || used.bytes_of(block) == file.size {
            used.run.block_size
        } else {
            used.bytes_of(block)
        }
    }))
}

impl Layout {
    /// Builds the layout of `file`. `block_size` is used only if the file has no blocks yet. If all blocks have the
    /// same size, only one block run needs to be read.
    pub(crate) fn of<T: ReadTables>(tables: &T, file: &Entry, block_size: u64) -> Result<Layout, T::Error> {
        let block_size = block_size_of(tables, file)?.unwrap_or(block_size);
        let mut spans = Vec::with_capacity(file.pieces().len());
        let mut size = 0;
        let mut push = |bytes, block_size, first| {
            let span = Span {
                bytes,
                block_size,
                content: SpanKind::Blocks(first),
            };
            spans.extend((bytes > 0).then_some((size, span)));
            size += bytes;
            size
        };
        if file.is_uneven() {
            for used in runs_of_file(tables, file)? {
                let first = used.run.first;
                push(
                    used.bytes_in(first.0..first.0 + used.run.count),
                    used.run.block_size,
                    first,
                );
            }
        } else {
            let mut end = 0;
            for piece in file.pieces() {
                let bytes = (file.size - end).min(piece.count.saturating_mul(block_size));
                end = push(bytes, block_size, piece.first);
            }
        }
        Ok(Layout {
            spans: BTreeMap::from_iter(spans),
            size,
            block_size,
            inherited: BTreeSet::new(),
        })
    }

    fn push(&mut self, bytes: u64, block_size: u64, content: SpanKind) {
        if bytes > 0 {
            let span = Span {
                bytes,
                block_size,
                content,
            };
            self.spans.insert(self.size, span);
            self.size += bytes;
        }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn block_size(&self) -> u64 {
        self.block_size
    }

    /// Returns the spans in file order, each with its offset in the file.
    pub(crate) fn into_spans(self) -> Vec<(u64, Span)> {
        self.spans.into_iter().collect()
    }

    /// Returns the existing block that contains the byte at `offset`. Returns `None` beyond the end of the file, and
    /// for a block that this write creates.
    pub(crate) fn block_at(&self, offset: u64) -> Option<BlockId> {
        let (start, span) = self.spans.range(..=offset).next_back()?;
        match span.content {
            SpanKind::Blocks(first) if offset < self.size => {
                Some(BlockId(first.0 + (offset - start) / span.block_size))
            }
            _ => None,
        }
    }

    /// Splits a span so that the block containing `offset` is the first block of a span, and returns the offset of that
    /// block. Returns the file size if `offset` is at or beyond the end.
    fn split_at(&mut self, offset: u64) -> u64 {
        let found = self.spans.range_mut(..=offset).next_back();
        let Some((&start, span)) = found.filter(|_| offset < self.size) else {
            return self.size;
        };
        let kept = (offset - start) / span.block_size;
        if kept == 0 {
            return start;
        }
        let rest = span.split_off(kept);
        let border = start + span.bytes;
        self.spans.insert(border, rest);
        border
    }

    /// Replaces the block that contains `offset` with a new patched block, and lets `edit` change its length and
    /// extents. Returns the byte range that the block covered before the edit.
    fn patch<T: ReadTables>(
        &mut self,
        tables: &T,
        offset: u64,
        edit: impl FnOnce(u64, &mut u64, &mut Vec<Extent>),
    ) -> Result<Range<u64>, T::Error> {
        let start = self.split_at(offset);
        let Some(mut span) = self.spans.remove(&start) else {
            return Ok(start..start);
        };
        if span.count() > 1 {
            let rest = span.split_off(1);
            self.spans.insert(start + span.bytes, rest);
        }
        let mut extents = match span.content {
            SpanKind::Patch(extents) => extents,
            SpanKind::Hole => Vec::new(),
            SpanKind::Blocks(block) if block.is_patched() => {
                let extents = extents_of(tables, block)?;
                self.inherited.extend(extents.iter().map(|extent| extent.stored));
                extents
            }
            SpanKind::Blocks(block) => vec![Extent::whole(block, span.bytes)],
        };
        tables.count_work(1 + extents.len() as u64 / 16)?;
        let had = start..start + span.bytes;
        edit(start, &mut span.bytes, &mut extents);
        span.content = SpanKind::Patch(extents);
        self.spans.insert(start, span);
        Ok(had)
    }

    /// Replaces up to `most` blocks, from the first one that has another size than the file's block size, with patched
    /// blocks of that size. The last new block may be short.
    pub(crate) fn align<T: ReadTables>(&mut self, tables: &T, most: usize) -> Result<(), T::Error> {
        let block_size = self.block_size;
        let irregular = self.spans.iter().find_map(|(start, span)| {
            if span.block_size != block_size {
                return Some(*start);
            }
            (!span.is_full()).then(|| start + span.bytes - span.bytes % block_size)
        });
        let Some(mut next) = irregular else {
            return Ok(());
        };
        let mut aligned = BTreeMap::<u64, Vec<Extent>>::new();
        for _ in 0..most {
            if next == self.size {
                break;
            }
            let mut extents = Vec::new();
            let old = self.patch(tables, next, |_, _, found| extents = std::mem::take(found))?;
            self.spans.remove(&old.start);
            for index in old.start / block_size..old.end.div_ceil(block_size) {
                tables.count_work(1 + extents.len() as u64 / 16)?;
                let start = index * block_size;
                let wanted = start.saturating_sub(old.start)..start + block_size - old.start;
                let parts = extents.iter().filter_map(|extent| extent.within(wanted.clone()));
                aligned.entry(start).or_default().extend(parts.map(|part| Extent {
                    offset: old.start + part.offset - start,
                    ..part
                }));
            }
            next = old.end;
        }
        for (start, extents) in aligned {
            let span = Span {
                bytes: block_size.min(next - start),
                block_size,
                content: SpanKind::Patch(extents),
            };
            self.spans.insert(start, span);
        }
        Ok(())
    }

    /// Truncates or extends the file to `size`. Added bytes are zeros.
    pub(crate) fn resize<T: ReadTables>(&mut self, tables: &T, size: u64) -> Result<(), T::Error> {
        if size >= self.size {
            return self.grow_to(tables, size);
        }
        if self.split_at(size) < size {
            self.patch(tables, size, |start, bytes, extents| {
                cover(extents, size - start..*bytes, Vec::new());
                *bytes = size - start;
            })?;
        }
        self.spans.split_off(&size);
        self.size = size;
        Ok(())
    }

    /// Extends the file with zeros to `size`. Does nothing if the file is already that large.
    pub(crate) fn grow_to<T: ReadTables>(&mut self, tables: &T, size: u64) -> Result<(), T::Error> {
        if size <= self.size {
            return Ok(());
        }
        if let Some((_, last)) = self.spans.last_key_value().filter(|(_, last)| !last.is_full()) {
            let more = (last.block_size - last.bytes % last.block_size).min(size - self.size);
            self.patch(tables, self.size - 1, |_, bytes, _| *bytes += more)?;
            self.size += more;
        }
        self.push(size - self.size, self.block_size, SpanKind::Hole);
        Ok(())
    }

    /// Makes `range` of the file refer to the bytes of `source`, and extends the file if necessary.
    pub(crate) fn write<T: ReadTables>(
        &mut self,
        tables: &T,
        range: Range<u64>,
        source: StoredRange,
    ) -> Result<(), T::Error> {
        if range.is_empty() {
            return Ok(());
        }
        self.grow_to(tables, range.end)?;
        let mut next = range.start;
        while next < range.end {
            let edit = |start: u64, bytes: &mut u64, extents: &mut Vec<Extent>| {
                let inside = next - start..(range.end - start).min(*bytes);
                let from = source.offset + (next - range.start);
                cover(extents, inside.clone(), source.extents(from, inside));
            };
            next = self.patch(tables, next, edit)?.end;
        }
        Ok(())
    }

    /// Punches a hole: fills `range` with zeros, but never beyond the end of the file.
    pub(crate) fn punch<T: ReadTables>(&mut self, tables: &T, range: Range<u64>) -> Result<(), T::Error> {
        let mut from = range.start;
        let to = range.end.min(self.size);
        if from >= to {
            return Ok(());
        }
        let clear = |start: u64, bytes: &mut u64, extents: &mut Vec<Extent>| {
            let inside = range.start.saturating_sub(start)..(to - start).min(*bytes);
            cover(extents, inside, Vec::new());
        };
        if self.split_at(from) < from {
            from = self.patch(tables, from, clear)?.end;
        }
        let whole_to = self.split_at(to);
        if from <= whole_to && whole_to < to {
            self.patch(tables, whole_to, clear)?;
        }
        for (_, span) in self.spans.range_mut(from..whole_to.max(from)) {
            tables.count_work(1)?;
            span.content = SpanKind::Hole;
        }
        Ok(())
    }

    /// Shares the blocks that hold the bytes `range` of `other` with this file, at `offset`. Returns `false` unless the
    /// range consists of whole blocks of the same size in both files. The last block may be short if it becomes the end
    /// of this file.
    pub(crate) fn share<T: ReadTables>(
        &mut self,
        tables: &T,
        offset: u64,
        mut other: Layout,
        range: Range<u64>,
    ) -> Result<bool, T::Error> {
        if range.is_empty() {
            return Ok(true);
        }
        let end = offset + (range.end - range.start);
        self.grow_to(tables, offset)?;
        let ends_short = self
            .spans
            .last_key_value()
            .is_some_and(|(_, last)| !last.is_full());
        let fits = other.split_at(range.start) == range.start
            && other.split_at(range.end) == range.end
            && self.split_at(offset) == offset
            && self.split_at(end) == end.min(self.size)
            && !(offset == self.size && ends_short);
        let is_alike = |(start, span): (&u64, &Span)| {
            let ends_both = start + span.bytes == range.end && end >= self.size;
            span.block_size == self.block_size && (span.is_full() || ends_both)
        };
        if !fits || !other.spans.range(range.clone()).all(is_alike) {
            return Ok(false);
        }
        let replaced: Vec<u64> = self.spans.range(offset..end).map(|(start, _)| *start).collect();
        for start in replaced {
            self.spans.remove(&start);
        }
        for (start, span) in other.spans.range(range.clone()) {
            tables.count_work(1)?;
            self.spans.insert(offset + (start - range.start), span.clone());
        }
        self.size = self.size.max(end);
        Ok(true)
    }
}

impl StoredRange {
    /// Returns the extents that map the range `inside` of a patched block to the stored bytes that start at `from`.
    fn extents(self, mut from: u64, mut inside: Range<u64>) -> Vec<Extent> {
        let mut extents = Vec::new();
        while !inside.is_empty() {
            let stored_offset = from % self.block_size;
            let length = (inside.end - inside.start).min(self.block_size - stored_offset);
            extents.push(Extent {
                offset: inside.start,
                length,
                stored: BlockId(self.first.0 + from / self.block_size),
                stored_offset,
            });
            (from, inside.start) = (from + length, inside.start + length);
        }
        extents
    }
}

/// Replaces the bytes `range` of a block by the `new` extents, which lie in that range.
fn cover(extents: &mut Vec<Extent>, range: Range<u64>, new: Vec<Extent>) {
    let before = extents.iter().filter_map(|extent| extent.within(0..range.start));
    let behind = extents
        .iter()
        .filter_map(|extent| extent.within(range.end..u64::MAX));
    let mut all: Vec<Extent> = Vec::with_capacity(extents.len() + new.len() + 1);
    for extent in before.chain(new).chain(behind) {
        match all.last_mut() {
            Some(last) if last.is_continued_by(&extent) => last.length += extent.length,
            _ => all.push(extent),
        }
    }
    *extents = all;
}
