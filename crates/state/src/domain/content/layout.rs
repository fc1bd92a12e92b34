//! The blocks of a file while a `Write` changes them. It only reads the tables: `store_layout` makes records of the result.
//!
//! Invariants:
//! - The spans follow each other without gaps, from byte 0 to the size.
//! - Borders between blocks never move, and only the last block grows. So an even file stays even.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use minfs_proto::ids::BlockId;

use crate::domain::blocks::extents::extents_of;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::blocks::placement::blocks_in;
use crate::domain::state::{Entry, EntryKind, Extent};
use crate::domain::tables::ReadTables;

/// Consecutive blocks of a file. All but the last one are full.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    /// More than 0.
    pub(crate) bytes: u64,
    pub(crate) block_size: u64,
    pub(crate) content: Content,
}

/// What the blocks of a [`Span`] are.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// Blocks that exist, stored or patched, from this one on.
    Blocks(BlockId),
    /// New patched blocks without extents.
    Hole,
    /// One new patched block.
    Patch(Vec<Extent>),
}

impl Span {
    /// The number of its blocks.
    pub(crate) fn count(&self) -> u64 {
        blocks_in(self.bytes, self.block_size)
    }

    /// Whether its last block is full.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.is_multiple_of(self.block_size)
    }

    /// Cuts it after `kept` blocks (fewer than its count). Returns the others.
    pub(crate) fn split_off(&mut self, kept: u64) -> Span {
        let content = match self.content {
            Content::Blocks(first) => Content::Blocks(BlockId(first.0 + kept)),
            Content::Hole | Content::Patch(_) => Content::Hole,
        };
        let all = std::mem::replace(&mut self.bytes, kept * self.block_size);
        Span {
            bytes: all - self.bytes,
            block_size: self.block_size,
            content,
        }
    }
}

/// Bytes in consecutive stored blocks.
#[derive(Clone, Copy)]
pub(crate) struct Stored {
    pub(crate) first: BlockId,
    pub(crate) block_size: u64,
    /// Where the bytes begin, counted from the beginning of the first block.
    pub(crate) offset: u64,
}

/// See the [module](self).
pub(crate) struct Layout {
    /// By their first bytes.
    spans: BTreeMap<u64, Span>,
    size: u64,
    /// That of new blocks.
    block_size: u64,
    /// The stored blocks that the extents of replaced blocks name.
    pub(crate) inherited: BTreeSet<BlockId>,
}

/// The size of the blocks that a file gets when it grows. `None`: it has no blocks.
pub(crate) fn block_size_of<T: ReadTables>(tables: &T, file: &Entry) -> Result<Option<u64>, T::Error> {
    let block = match (file.pieces(), is_uneven(file)) {
        ([first, ..], false) => first.first,
        ([.., last], true) => BlockId(last.blocks().end - 1),
        ([], _) => return Ok(None),
    };
    Ok(tables.run_of(block)?.map(|used| {
        // A file may begin with the last block of one with larger blocks.
        match is_uneven(file) || used.bytes_of(block) == file.size {
            true => used.run.block_size,
            false => used.bytes_of(block),
        }
    }))
}

fn is_uneven(file: &Entry) -> bool {
    matches!(file.kind, EntryKind::File { uneven: true, .. })
}

impl Layout {
    /// That of a file. `block_size` counts if it has no blocks. For an even file only one run is read.
    pub(crate) fn of<T: ReadTables>(tables: &T, file: &Entry, block_size: u64) -> Result<Layout, T::Error> {
        let block_size = block_size_of(tables, file)?.unwrap_or(block_size);
        let (mut spans, mut size) = (Vec::with_capacity(file.pieces().len()), 0);
        let mut push = |bytes, block_size, first| {
            let span = Span {
                bytes,
                block_size,
                content: Content::Blocks(first),
            };
            spans.extend((bytes > 0).then_some((size, span)));
            size += bytes;
            size
        };
        if is_uneven(file) {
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

    fn push(&mut self, bytes: u64, block_size: u64, content: Content) {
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

    /// The spans in order, each with its first byte.
    pub(crate) fn into_spans(self) -> Vec<(u64, Span)> {
        self.spans.into_iter().collect()
    }

    /// The block that has this byte, unless it is a new one.
    pub(crate) fn block_at(&self, offset: u64) -> Option<BlockId> {
        let (start, span) = self.spans.range(..=offset).next_back()?;
        match span.content {
            Content::Blocks(first) if offset < self.size => {
                Some(BlockId(first.0 + (offset - start) / span.block_size))
            }
            _ => None,
        }
    }

    /// Lets a span begin with the block that has this byte. Returns where that is; behind the end of the file, the size.
    fn split_at(&mut self, offset: u64) -> u64 {
        let found = self.spans.range_mut(..=offset).next_back();
        let Some((&start, span)) = found.filter(|_| offset < self.size) else {
            return self.size;
        };
        let kept = (offset - start) / span.block_size;
        if kept == 0 {
            return start;
        }
        let (rest, border) = (span.split_off(kept), start + span.bytes);
        self.spans.insert(border, rest);
        border
    }

    /// Replaces the block that has this byte by a patch, and lets `edit` change its length and its extents. Returns its bytes in the
    /// file as they were.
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
            Content::Patch(extents) => extents,
            Content::Hole => Vec::new(),
            Content::Blocks(block) if block.is_patched() => {
                let extents = extents_of(tables, block)?;
                self.inherited.extend(extents.iter().map(|extent| extent.stored));
                extents
            }
            Content::Blocks(block) => vec![Extent::whole(block, span.bytes)],
        };
        tables.count_work(1 + extents.len() as u64 / 16)?;
        let had = start..start + span.bytes;
        edit(start, &mut span.bytes, &mut extents);
        span.content = Content::Patch(extents);
        self.spans.insert(start, span);
        Ok(had)
    }

    /// Gives the file this size. New bytes are zeros.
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

    /// The same, but a larger file stays as it is.
    pub(crate) fn grow_to<T: ReadTables>(&mut self, tables: &T, size: u64) -> Result<(), T::Error> {
        if size <= self.size {
            return Ok(());
        }
        if let Some((_, last)) = self.spans.last_key_value().filter(|(_, last)| !last.is_full()) {
            let more = (last.block_size - last.bytes % last.block_size).min(size - self.size);
            self.patch(tables, self.size - 1, |_, bytes, _| *bytes += more)?;
            self.size += more;
        }
        self.push(size - self.size, self.block_size, Content::Hole);
        Ok(())
    }

    /// Gives a range of the file the bytes of `source`. The file grows if it must.
    pub(crate) fn write<T: ReadTables>(
        &mut self,
        tables: &T,
        range: Range<u64>,
        source: Stored,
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

    /// Fills a range with zeros, as far as it is in the file.
    pub(crate) fn punch<T: ReadTables>(&mut self, tables: &T, range: Range<u64>) -> Result<(), T::Error> {
        let (mut from, to) = (range.start, range.end.min(self.size));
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
            span.content = Content::Hole;
        }
        Ok(())
    }

    /// Gives the file the blocks with the bytes `range` of `other`, from `offset` on. Returns whether they fit: they must be whole
    /// blocks of the same size in both files. The last one may be short if this file ends with it.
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

impl Stored {
    /// The extents that give the bytes `inside` a block those from `from` on.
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
