//! Computes the checksums of a file's content incrementally, during a transfer.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use md5::{Digest, Md5};
use minfs_proto::blocks::CHUNK;
use minfs_proto::data::checksum::combined;

/// A buffer of zeros that all holes share, and its CRC-32C.
static ZEROS: LazyLock<(Bytes, u32)> = LazyLock::new(|| {
    let zeros = Bytes::from(vec![0; 16 * CHUNK]);
    let crc32c = crc32c::crc32c(&zeros);
    (zeros, crc32c)
});

/// Whether `bytes` come from [`BlockData::push_zeros`].
pub(super) fn is_hole(bytes: &[u8]) -> bool {
    ZEROS.0.as_ptr_range().contains(&bytes.as_ptr())
}

/// A block that was read, in the chunks in which it arrived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BlockData {
    pub(super) chunks: Vec<Bytes>,
    pub(super) length: u64,
    pub(super) crc32c: u32,
}

impl BlockData {
    /// Verifies each chunk of `data` against `checksums`, and returns `None` on a mismatch. `data` must consist of
    /// whole chunks, except that the last chunk may be shorter.
    pub(super) fn verified(data: Bytes, mut checksums: impl Iterator<Item = u32>) -> Option<BlockData> {
        let crc32c = data.chunks(CHUNK).try_fold(0, |before, chunk| {
            let expected = checksums
                .next()
                .filter(|expected| *expected == crc32c::crc32c(chunk))?;
            Some(combined(before, expected, chunk.len() as u64))
        })?;
        Some(BlockData {
            length: data.len() as u64,
            chunks: vec![data],
            crc32c,
        })
    }

    /// Adds the next chunk. Its CRC-32C is fast to compute as long as the chunk is in the processor's cache.
    pub(super) fn push(&mut self, chunk: Bytes) {
        let crc32c = crc32c::crc32c(&chunk);
        self.crc32c = combined(self.crc32c, crc32c, chunk.len() as u64);
        self.length += chunk.len() as u64;
        self.chunks.push(chunk);
    }

    /// Appends `count` zeros without allocating memory for them.
    pub(super) fn push_zeros(&mut self, count: u64) {
        let (zeros, crc32c) = &*ZEROS;
        let length = zeros.len() as u64;
        for _ in 0..count / length {
            self.append(BlockData {
                chunks: vec![zeros.clone()],
                length,
                crc32c: *crc32c,
            });
        }
        if !count.is_multiple_of(length) {
            self.push(zeros.slice(..(count % length) as usize));
        }
    }

    /// Appends the bytes of `next` to this data, and updates the length and the CRC-32C.
    pub(super) fn append(&mut self, next: BlockData) {
        if next.length > 0 {
            self.crc32c = combined(self.crc32c, next.crc32c, next.length);
            self.length += next.length;
            self.chunks.extend(next.chunks);
        }
    }

    /// Returns the part of this data that lies within the range `wanted` of the block. `at` is the offset of this data
    /// in the block.
    pub(super) fn part(self, mut at: u64, wanted: &Range<u64>) -> Self {
        if wanted.start <= at && at + self.length <= wanted.end {
            return self;
        }
        let mut part = BlockData::default();
        for chunk in self.chunks {
            let inside = |byte: u64| byte.saturating_sub(at).min(chunk.len() as u64) as usize;
            let kept = inside(wanted.start)..inside(wanted.end);
            if !kept.is_empty() {
                part.push(chunk.slice(kept));
            }
            at += chunk.len() as u64;
        }
        part
    }
}

/// A hasher that computes the CRC-32C of a file's content, and optionally its MD5. The MD5 takes ten times as long.
#[derive(Debug, Clone)]
pub(super) struct ContentHash {
    crc32c: u32,
    md5: Option<Md5>,
}

impl ContentHash {
    /// Creates a hasher that computes only the CRC-32C.
    pub(super) fn crc32c_only() -> Self {
        ContentHash { crc32c: 0, md5: None }
    }

    /// Creates a hasher that computes both the CRC-32C and the MD5.
    pub(super) fn with_md5() -> Self {
        ContentHash {
            crc32c: 0,
            md5: Some(Md5::new()),
        }
    }

    /// Adds the next block.
    pub(super) fn add_block(&mut self, block: &BlockData) {
        self.crc32c = combined(self.crc32c, block.crc32c, block.length);
        if let Some(md5) = &mut self.md5 {
            block.chunks.iter().for_each(|chunk| md5.update(chunk));
        }
    }

    /// The CRC-32C of everything that was added.
    pub(super) fn crc32c(&self) -> u32 {
        self.crc32c
    }

    /// The MD5 of everything that was added, in hex, if it was computed.
    pub(super) fn md5(self) -> Option<String> {
        self.md5.map(|md5| super::hex(&md5.finalize()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_agrees_with_the_crate() {
        for bits in 1..usize::BITS {
            for length in [1 << bits, rand::random_range(1..1 << bits)] {
                let before = rand::random();
                let next = rand::random();
                assert_eq!(
                    combined(before, next, length as u64),
                    crc32c::crc32c_combine(before, next, length),
                    "{before} {next} {length}"
                );
            }
        }
    }

    #[test]
    fn checksums_are_combined() {
        let data: Vec<u8> = (0..400_000_u32).map(|n| (n.wrapping_mul(n) >> 7) as u8).collect();
        for length in [33_333, CHUNK, 2 * CHUNK] {
            let mut hash = ContentHash::with_md5();
            let (first, rest) = data.split_at(100_000);
            let mut block = BlockData::default();
            block.push(Bytes::copy_from_slice(first));
            hash.add_block(&block);
            let mut block = BlockData::default();
            for chunk in rest.chunks(length) {
                block.push(Bytes::copy_from_slice(chunk));
            }
            assert_eq!((block.length, block.crc32c), (300_000, crc32c::crc32c(rest)));
            hash.add_block(&block);
            assert_eq!(hash.crc32c(), crc32c::crc32c(&data));
            assert_eq!(hash.md5(), Some(super::super::hex(&Md5::digest(&data))));
        }
        assert_eq!(ContentHash::crc32c_only().md5(), None);
    }
}
