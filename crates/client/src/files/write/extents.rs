//! Where each byte of a [`Draft`](super::draft::Draft) is, and which blocks of the old version it can keep. No I/O.
//!
//! Invariant: the extents cover the file without gaps or overlaps, and none is empty.

use std::collections::BTreeMap;
use std::ops::Range;

/// The source from which the bytes of an extent are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The existing version of the file that is being edited.
    Base,
    /// The draft's log, which contains all written bytes in the order of the writes.
    Log,
    Zeros,
}

/// A contiguous part of the file, whose data is the range `bytes` of `origin`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) origin: Origin,
    pub(super) bytes: Range<u64>,
}

/// A part of an edited file's new version, which either reuses existing blocks or needs new blocks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Span {
    /// Blocks of the base version that are reused, as a range of block indexes.
    Kept(Range<u64>),
    /// These bytes of the file need new blocks.
    Changed(Range<u64>),
}

#[derive(Debug, Default)]
pub(super) struct Extents {
    by_offset: BTreeMap<u64, Extent>,
    len: u64,
    /// The byte range of each block in the base version.
    blocks: Vec<Range<u64>>,
    /// The size of a full block in the base version, in bytes.
    block_size: u64,
}

pub(super) fn length(bytes: &Range<u64>) -> u64 {
    bytes.end - bytes.start
}

impl Extents {
    /// Creates the extents of an unchanged file of `len` bytes, whose blocks have the given `sizes`.
    pub(super) fn of_base(len: u64, sizes: impl Iterator<Item = u64>, block_size: u64) -> Self {
        let blocks = sizes.scan(0, |end: &mut u64, size| {
            Some(std::mem::replace(end, end.saturating_add(size))..*end)
        });
        let mut extents = Self {
            blocks: blocks.collect(),
            block_size,
            ..Self::default()
        };
        extents.replace(0, Origin::Base, 0..len);
        extents
    }

    /// The size of the file.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn count(&self) -> usize {
        self.by_offset.len()
    }

    /// Cuts the file, or extends it with zeros.
    pub(super) fn set_len(&mut self, len: u64) {
        if len > self.len {
            let origin = Origin::Zeros;
            let bytes = self.len..len;
            self.by_offset.insert(self.len, Extent { origin, bytes });
        } else {
            self.split(len);
            self.by_offset.split_off(&len);
        }
        self.len = len;
    }

    /// Maps the part of the file that starts at `offset` to the range `bytes` of `origin`, replacing earlier mappings.
    pub(super) fn replace(&mut self, offset: u64, origin: Origin, bytes: Range<u64>) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + length(&bytes);
        self.set_len(self.len.max(end));
        self.split(offset);
        self.split(end);
        self.by_offset.extract_if(offset..end, |_, _| true).for_each(drop);
        match self.by_offset.range_mut(..offset).next_back() {
            Some((_, last)) if last.origin == origin && last.bytes.end == bytes.start => {
                last.bytes.end = bytes.end;
            }
            _ => drop(self.by_offset.insert(offset, Extent { origin, bytes })),
        }
    }

    /// Returns the extent that contains the file offset `offset`, trimmed to start at that offset.
    pub(super) fn at(&self, offset: u64) -> Option<Extent> {
        let (start, extent) = self.by_offset.range(..=offset).next_back()?;
        let bytes = extent.bytes.start + (offset - start)..extent.bytes.end;
        (!bytes.is_empty()).then_some(Extent { bytes, ..*extent })
    }

    /// Splits the extent that contains `offset`, if any, so that an extent starts exactly there.
    fn split(&mut self, offset: u64) {
        if let Some(rest) = self.at(offset) {
            if let Some((start, first)) = self.by_offset.range_mut(..offset).next_back() {
                first.bytes.end = first.bytes.start + (offset - start);
            }
            self.by_offset.insert(offset, rest);
        }
    }

    /// Returns the byte range of the base block that a write at `offset` replaces. An append also replaces a partly
    /// filled last block, so that every block except the last stays full.
    pub(super) fn block_at(&self, offset: u64) -> Option<&Range<u64>> {
        let index = self.blocks.partition_point(|block| block.end <= offset);
        let last = self.blocks.last();
        let short_last = last.filter(|last| last.end == offset && length(last) < self.block_size);
        self.blocks.get(index).or(short_last)
    }

    /// Divides the new version, in file order, into reused blocks and byte ranges that need new blocks.
    pub(super) fn spans(&self) -> Vec<Span> {
        let mut spans = Vec::new();
        let mut done = 0;
        for (index, block) in (0..).zip(&self.blocks) {
            let is_whole = |it: Extent| it.origin == Origin::Base && it.bytes.end >= block.end;
            let grows = self.len > block.end && self.block_at(block.end) == Some(block);
            if block.is_empty() || grows || !self.at(block.start).is_some_and(is_whole) {
                continue;
            }
            spans.extend((done < block.start).then_some(Span::Changed(done..block.start)));
            match spans.last_mut() {
                Some(Span::Kept(kept)) if kept.end == index => kept.end += 1,
                _ => spans.push(Span::Kept(index..index + 1)),
            }
            done = block.end;
        }
        spans.extend((done < self.len).then_some(Span::Changed(done..self.len)));
        spans
    }
}

#[cfg(test)]
mod tests {
    use super::Span::{Changed, Kept};
    use super::*;

    /// The spans of a file with blocks of these sizes, after a write of the bytes `written` and a new length.
    fn spans(sizes: &[u64], written: Range<u64>, len: u64) -> Vec<Span> {
        let mut extents = Extents::of_base(sizes.iter().sum(), sizes.iter().copied(), 8);
        extents.replace(written.start, Origin::Log, 0..length(&written));
        extents.set_len(len);
        extents.spans()
    }

    #[test]
    fn only_the_blocks_around_a_change_are_rewritten() {
        for (written, len, expected) in [
            (0..0, 19, vec![Kept(0..3)]),
            (19..20, 20, vec![Kept(0..2), Changed(16..20)]),
            (0..8, 19, vec![Changed(0..8), Kept(1..3)]),
            (9..10, 19, vec![Kept(0..1), Changed(8..16), Kept(2..3)]),
            (7..17, 19, vec![Changed(0..19)]),
            (0..1, 30, vec![Changed(0..8), Kept(1..2), Changed(16..30)]),
            (0..0, 12, vec![Kept(0..1), Changed(8..12)]),
            (0..0, 8, vec![Kept(0..1)]),
            (0..0, 0, vec![]),
        ] {
            assert_eq!(spans(&[8, 8, 3], written.clone(), len), expected, "{written:?}");
        }
        assert_eq!(spans(&[8, 8], 16..17, 17), [Kept(0..2), Changed(16..17)]);
        assert_eq!(spans(&[3, 8], 11..12, 12), [Kept(0..2), Changed(11..12)]);
        assert_eq!(spans(&[], 2..3, 3), [Changed(0..3)]);
    }
}
