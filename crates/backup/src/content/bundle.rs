//! A bundle is an object in a backup that contains many blocks: a header that lists them, followed by their content.
//! `docs/reference/backup-format.md` specifies the layout.
//!
//! Invariant: a bundle keeps its name, and never gains a block. A sweep may replace it with a smaller bundle of the
//! same name.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};

use crate::cipher::{Cipher, NOT_AUTHENTIC};
use crate::{BackupLocation, Result};

const MAGIC: &[u8; 8] = b"MINFSB01";

/// The number of bytes before the header: [`MAGIC`] and the header's length.
const START: usize = MAGIC.len() + 4;

/// The maximum size of a bundle's content in bytes. A single larger block gets a bundle of its own.
pub(super) const MAX_BYTES: u64 = 8 << 20;

/// The maximum number of blocks in a bundle.
pub(super) const MAX_BLOCKS: usize = 4096;

/// The suffix of a damage marker. An empty object named `BUNDLE.damaged` records that `BUNDLE` is damaged.
pub(super) const DAMAGED: &str = ".damaged";

/// The description of a block in a bundle's header or in an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BundledBlock {
    pub id: u64,
    /// The time at which the block was written. See
    /// [`StoredBlocks::written_ms`](minfs_proto::admin::StoredBlocks::written_ms).
    pub written_ms: i64,
    /// The length of the block in bytes.
    pub length: u32,
    pub crc32c: u32,
}

impl BundledBlock {
    /// The size of one encoded description in bytes.
    pub const BYTES: usize = 24;

    pub fn encode(&self, to: &mut Vec<u8>) {
        to.put_u64(self.id);
        to.put_i64(self.written_ms);
        to.put_u32(self.length);
        to.put_u32(self.crc32c);
    }

    pub fn decode(from: &mut &[u8]) -> Option<BundledBlock> {
        Some(BundledBlock {
            id: from.try_get_u64().ok()?,
            written_ms: from.try_get_i64().ok()?,
            length: from.try_get_u32().ok()?,
            crc32c: from.try_get_u32().ok()?,
        })
    }
}

/// Whether this object is a bundle: the last part of its name is a number.
pub(super) fn is_bundle(object: &str) -> bool {
    object
        .rsplit_once('/')
        .is_some_and(|(_, last)| !last.is_empty() && last.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The folder of an object.
pub(super) fn folder(object: &str) -> &str {
    object.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn message_name(bundle: &str, block: u64) -> String {
    format!("{bundle} {block}")
}

/// Returns the offset of the first block in a bundle that contains this number of `blocks`.
fn head_bytes(cipher: &Cipher, blocks: usize) -> usize {
    START + cipher.sealed_length(blocks * BundledBlock::BYTES + 4)
}

/// The size of a bundle with blocks of these lengths.
pub(super) fn size(cipher: &Cipher, lengths: impl ExactSizeIterator<Item = u32>) -> u64 {
    let head = head_bytes(cipher, lengths.len()) as u64;
    head + lengths
        .map(|length| cipher.sealed_length(length as usize) as u64)
        .sum::<u64>()
}

/// Encodes the bundle `name`. `blocks` must be sorted by block number.
pub(super) fn encode(cipher: &Cipher, name: &str, blocks: Vec<(BundledBlock, Vec<Bytes>)>) -> Vec<Bytes> {
    let mut bundle = head(cipher, name, blocks.iter().map(|(block, _)| block));
    for (block, chunks) in blocks {
        bundle.extend(cipher.seal(&message_name(name, block.id), chunks));
    }
    bundle
}

fn head<'b>(cipher: &Cipher, name: &str, blocks: impl Iterator<Item = &'b BundledBlock>) -> Vec<Bytes> {
    let mut header = Vec::new();
    blocks.for_each(|block| block.encode(&mut header));
    header.put_u32(crc32c::crc32c(&header));
    let mut start = MAGIC.to_vec();
    start.put_u32(cipher.sealed_length(header.len()) as u32);
    [vec![start.into()], cipher.seal(name, vec![header.into()])].concat()
}

/// A bundle that has been read, either completely or only up to the end of its header. The error texts of its methods
/// are written to follow the bundle's name, as in "is cut off".
pub(super) struct Bundle {
    name: String,
    cipher: Cipher,
    bytes: Bytes,
    /// The blocks sorted by number, each with its byte range in the bundle.
    blocks: Vec<(BundledBlock, Range<usize>)>,
}

impl Bundle {
    pub fn parse(cipher: &Cipher, name: &str, bytes: Bytes) -> std::result::Result<Bundle, String> {
        let list = || {
            let length = bytes.strip_prefix(MAGIC)?.try_get_u32().ok()? as usize;
            let header = cipher.open(name, bytes.slice_ref(bytes.get(START..START + length)?))?;
            let (mut list, checksum) = header.split_last_chunk::<4>()?;
            if crc32c::crc32c(list).to_be_bytes() != *checksum {
                return None;
            }
            let mut end = START + length;
            let blocks = std::iter::from_fn(|| BundledBlock::decode(&mut list)).map(|block| {
                let start = end;
                end += cipher.sealed_length(block.length as usize);
                (block, start..end)
            });
            Some(blocks.collect())
        };
        Ok(Bundle {
            name: name.to_owned(),
            cipher: cipher.clone(),
            blocks: list().ok_or("has a damaged header")?,
            bytes,
        })
    }

    /// Returns the blocks that lie completely within the first `size` bytes of the bundle.
    pub fn blocks(&self, size: u64) -> impl Iterator<Item = &BundledBlock> {
        let whole = self
            .blocks
            .iter()
            .filter(move |(_, range)| range.end as u64 <= size);
        whole.map(|(block, _)| block)
    }

    /// Returns the byte range of a block. Fails if the bundle lacks the block, or if the block ends beyond the bundle's
    /// actual `size`.
    pub fn find(&self, wanted: &BundledBlock, size: u64) -> std::result::Result<Range<usize>, String> {
        let at = self
            .blocks
            .binary_search_by_key(&wanted.id, |(block, _)| block.id);
        match at.map(|at| &self.blocks[at]) {
            Ok((_, range)) if range.end as u64 > size => Err("is cut off".to_owned()),
            Ok((block, range)) if (block.length, block.crc32c) == (wanted.length, wanted.crc32c) => {
                Ok(range.clone())
            }
            Ok(_) | Err(_) => Err(format!("lacks block {}", wanted.id)),
        }
    }

    /// Decrypts a block, verifies its checksum, and returns its content.
    pub fn read(&self, wanted: &BundledBlock) -> std::result::Result<Bytes, String> {
        let sealed = self.bytes.slice(self.find(wanted, self.bytes.len() as u64)?);
        let content = self.cipher.open(&message_name(&self.name, wanted.id), sealed);
        let content = content.ok_or_else(|| format!("is damaged: block {} {NOT_AUTHENTIC}", wanted.id))?;
        if crc32c::crc32c(&content) != wanted.crc32c {
            return Err(format!(
                "is damaged: block {} does not match its checksum",
                wanted.id
            ));
        }
        Ok(content)
    }

    /// Encodes a copy of this bundle that contains only the blocks that `keeps` selects.
    pub fn retain(&self, keeps: impl Fn(u64) -> bool) -> Vec<Bytes> {
        let kept = self
            .blocks
            .iter()
            .filter(|(block, range)| keeps(block.id) && range.end <= self.bytes.len());
        let mut bundle = head(&self.cipher, &self.name, kept.clone().map(|(block, _)| block));
        bundle.extend(kept.map(|(_, range)| self.bytes.slice(range.clone())));
        bundle
    }
}

impl BackupLocation {
    /// Reads the header of a bundle. Also returns the size of the whole bundle.
    pub(super) async fn header(
        &self,
        cipher: &Cipher,
        name: &str,
    ) -> Result<std::result::Result<(Bundle, u64), String>> {
        let limit = head_bytes(cipher, MAX_BLOCKS) as u64;
        let found = match self.get_start(name, Some(limit)).await {
            // A range request fails for an empty object, so retry without a range.
            Err(_) => self.get_start(name, None).await?,
            Ok(found) => found,
        };
        let found = found.ok_or_else(|| "is missing".to_owned());
        Ok(found.and_then(|(bytes, size)| Ok((Bundle::parse(cipher, name, bytes)?, size))))
    }
}
