//! Decides which bytes of a patch share an allocation.
//!
//! New stored blocks are aligned so that none of them contains bytes from two blocks of the file. There are two
//! reasons. A stored block that matches a file block exactly needs no extents. And a stored block stays on disk in full
//! as long as any of its bytes is in use.

use std::ops::Range;

use bytes::Bytes;

/// Consecutive bytes of a file.
#[derive(Debug)]
pub(super) struct Span {
    pub(super) offset: u64,
    chunks: Vec<Bytes>,
}

impl Span {
    /// Merges adjacent buffers of `content` into spans. `content` must be sorted by offset.
    pub(super) fn all(content: &[(u64, Bytes)]) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for (offset, data) in content.iter().cloned() {
            match spans.last_mut().filter(|last| last.offset + last.len() == offset) {
                Some(last) => last.chunks.push(data),
                None => spans.push(Span {
                    offset,
                    chunks: vec![data],
                }),
            }
        }
        spans
    }

    pub(super) fn len(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }

    fn part(&self, range: Range<u64>) -> Span {
        Span {
            offset: self.offset + range.start,
            chunks: slices(self.chunks.iter(), range),
        }
    }
}

fn slices<'a>(chunks: impl Iterator<Item = &'a Bytes>, range: Range<u64>) -> Vec<Bytes> {
    let mut end = 0;
    let within = |chunk: &Bytes| {
        let start = end;
        end += chunk.len() as u64;
        let from = range.start.max(start);
        let to = range.end.min(end);
        (from < to).then(|| chunk.slice((from - start) as usize..(to - start) as usize))
    };
    chunks.filter_map(within).collect()
}

/// Returns the bytes `range` of the concatenation of `spans`. Copies data only if the range covers several buffers.
pub(super) fn bytes_of(spans: &[Span], range: Range<u64>) -> Bytes {
    match &slices(spans.iter().flat_map(|span| &span.chunks), range)[..] {
        [only] => only.clone(),
        several => several.concat().into(),
    }
}

/// Divides `spans` into groups that each get one allocation, in file order.
pub(super) fn allocations(spans: Vec<Span>, block_size: u64) -> Vec<Vec<Span>> {
    let mut groups: Vec<Vec<Span>> = Vec::new();
    for span in spans {
        let head = (span.offset.next_multiple_of(block_size) - span.offset).min(span.len());
        let parts = [0..head, head..span.len()].into_iter();
        for part in parts.filter(|part| !part.is_empty()).map(|part| span.part(part)) {
            let last_block = |span: &Span| (span.offset + span.len() - 1) / block_size;
            let shares_block =
                |group: &&mut Vec<Span>| group.last().map(last_block) == Some(part.offset / block_size);
            match groups.last_mut().filter(shares_block) {
                Some(group) => group.push(part),
                None => groups.push(vec![part]),
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_stored_block_has_bytes_of_two_blocks() {
        let content = [(1, "a"), (3, "bc"), (5, "defgh"), (11, "i"), (13, "j"), (15, "k")];
        let content = content.map(|(offset, text)| (offset, Bytes::from(text)));
        let groups = allocations(Span::all(&content), 4);
        let found = groups.iter().map(|spans| {
            let offsets: Vec<_> = spans.iter().map(|span| span.offset).collect();
            (offsets, bytes_of(spans, 0..99))
        });
        let expected = [(vec![1, 3], "ab"), (vec![4, 11], "cdefghi"), (vec![13, 15], "jk")];
        assert!(found.eq(expected.map(|(offsets, text)| (offsets, Bytes::from(text)))));
        assert_eq!(bytes_of(&groups[1], 4..7), "ghi");
    }
}
