//! Data structures for sets of byte ranges and for buffered (dirty) file data.

use std::collections::BTreeMap;
use std::ops::Range;

/// A set of byte offsets, stored as ranges that neither overlap nor touch. The map leads from each range's start to its
/// end.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn last_before(&self, end: u64) -> Option<Range<u64>> {
        self.0.range(..end).next_back().map(|(start, end)| *start..*end)
    }

    /// Returns the first range in the set that overlaps `range`.
    pub(super) fn overlap(&self, range: &Range<u64>) -> Option<Range<u64>> {
        let next = self
            .0
            .range(range.start..)
            .next()
            .map(|(start, end)| *start..*end);
        let around = self
            .last_before(range.start)
            .filter(|last| last.end > range.start);
        around.or(next).filter(|found| found.start < range.end)
    }

    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.overlap(range).is_some()
    }

    pub(super) fn covers(&self, range: &Range<u64>) -> bool {
        self.last_before(range.end)
            .is_some_and(|last| last.start <= range.start && last.end >= range.end)
    }

    pub(super) fn insert(&mut self, mut range: Range<u64>) {
        while let Some(near) = self
            .last_before(range.end.saturating_add(1))
            .filter(|it| it.end >= range.start)
        {
            self.0.remove(&near.start);
            range = range.start.min(near.start)..range.end.max(near.end);
        }
        if !range.is_empty() {
            self.0.insert(range.start, range.end);
        }
    }

    pub(super) fn remove(&mut self, range: &Range<u64>) {
        while let Some(hit) = self.last_before(range.end).filter(|it| it.end > range.start) {
            self.0.remove(&hit.start);
            let rests = [hit.start..range.start, range.end..hit.end].into_iter();
            self.0.extend(
                rests
                    .filter(|rest| !rest.is_empty())
                    .map(|rest| (rest.start, rest.end)),
            );
        }
    }
}

/// Buffered data, keyed by file offset. The buffers do not overlap, and none crosses a block boundary. So a
/// sequentially written block ends up in one buffer, and can be sent without copying it again.
#[derive(Debug, Default)]
pub(super) struct Dirty(pub(super) BTreeMap<u64, Vec<u8>>);

impl Dirty {
    /// Buffers `data` at `offset`. The data must not cross a block boundary.
    pub(super) fn write(&mut self, mut offset: u64, mut data: &[u8], block_size: u64) {
        while !data.is_empty() {
            let next = self
                .0
                .range(offset + 1..)
                .next()
                .map_or(u64::MAX, |(start, _)| *start);
            let (here, rest) = data.split_at((data.len() as u64).min(next - offset) as usize);
            let block = offset - offset % block_size;
            match self.0.range_mut(block..=offset).next_back() {
                Some((start, bytes)) if *start + bytes.len() as u64 >= offset => {
                    let at = (offset - start) as usize;
                    let (over, behind) = here.split_at(here.len().min(bytes.len() - at));
                    bytes[at..at + over.len()].copy_from_slice(over);
                    bytes.extend_from_slice(behind);
                }
                _ => {
                    // If the previous block was written completely, this one probably will be too, so allocate a whole
                    // block.
                    let before = block.checked_sub(block_size).and_then(|start| self.0.get(&start));
                    let goes_on = offset == block && before.is_some_and(|it| it.len() as u64 == block_size);
                    let mut bytes =
                        Vec::with_capacity(if goes_on { block_size as usize } else { here.len() });
                    bytes.extend_from_slice(here);
                    self.0.insert(offset, bytes);
                }
            }
            offset += here.len() as u64;
            data = rest;
        }
    }

    /// Returns the offset just past the last buffered byte.
    pub(super) fn end(&self) -> u64 {
        self.0
            .last_key_value()
            .map_or(0, |(start, bytes)| start + bytes.len() as u64)
    }
}

/// Intersects `range` with a buffer of `length` bytes that begins at the file offset `start`. Returns the file offset
/// of the overlap and its index range in the buffer.
pub(super) fn within(start: u64, length: usize, range: &Range<u64>) -> Option<(u64, Range<usize>)> {
    let from = range.start.max(start);
    let to = range.end.min(start + length as u64);
    (from < to).then(|| (from, (from - start) as usize..(to - start) as usize))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
            #[test]
            fn ranges_are_a_set_of_bytes(changes in vec((any::<bool>(), 0..24u64, 1..8u64), 0..12), from in 0..24u64, length in 1..8u64) {
    let mut ranges = Ranges::default();
    let mut model = [false; 32];
                for (is_in, start, length) in changes {
                    if is_in { ranges.insert(start..start + length) } else { ranges.remove(&(start..start + length)) }
                    model[start as usize..][..length as usize].fill(is_in);
                }
                let asked = &model[from as usize..][..length as usize];
                prop_assert_eq!(ranges.overlaps(&(from..from + length)), asked.contains(&true));
                prop_assert_eq!(ranges.covers(&(from..from + length)), !asked.contains(&false));
                prop_assert_eq!(ranges.len(), model.split(|is_in| !is_in).filter(|run| !run.is_empty()).count());
            }

            #[test]
            fn later_writes_cover_earlier_ones(writes in vec((0..32usize, vec(any::<u8>(), 1..9)), 0..12)) {
    let mut dirty = Dirty::default();
    let mut model = [None; 32];
    let mut found = [None; 32];
                for (offset, mut data) in writes {
                    data.truncate(8 - offset % 8);
                    dirty.write(offset as u64, &data, 8);
                    model[offset..].iter_mut().zip(data).for_each(|(place, byte)| *place = Some(byte));
                }
                for (start, bytes) in dirty.0 {
                    prop_assert!(start % 8 + bytes.len() as u64 <= 8);
                    for (place, byte) in found[start as usize..].iter_mut().zip(bytes) {
                        prop_assert_eq!(place.replace(byte), None);
                    }
                }
                prop_assert_eq!(found, model);
            }
        }
}
