//! The on-disk format of a pack, which is a file that holds many small blocks.
//!
//! ```text
//! header      magic, 8 bytes · version u32 · number of the pack u32 · nonce u64 · 0 u32 · CRC-32C of it u32
//! records     head, 48 bytes · one CRC-32C (u32) for each 64 KiB of data · data · zeros up to a multiple of 8 bytes
//! footer      the heads of all records · trailer
//!
//! head        nonce u64 · block id u64 · position of the record u32 · length of the data u32 (0xffffffff: a tombstone)
//!             position of the first record of the same flush u32 · pack of the replaced record u32 (0: none)
//!             pack u32 and position u32 before which all records of the block are dead
//!             CRC-32C of the checksums u32 · CRC-32C of the head u32
//! trailer     nonce u64 · number of heads u32 · position of the footer u32 · CRC-32C of the heads u32 · 0 u32
//!             CRC-32C of the trailer u32 · magic, 4 bytes
//! ```
//!
//! All numbers are little-endian. The nonce is random. It distinguishes the pack's real records from bytes that only
//! look like records, such as leftovers of a deleted pack in reused disk space, or the data inside a block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use minfs_proto::ids::BlockId;

use super::super::footer::chunks;

/// The sizes of the pack's header, of a record's header (its *head*), and of the pack's trailer, in bytes.
pub(super) const HEADER: u32 = 32;
pub(super) const HEAD: usize = 48;
const TRAILER: usize = 32;

const VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"MinFSpak";
const END_MAGIC: [u8; 4] = *b"pEnd";
const TOMBSTONE: u32 = u32::MAX;

/// The location of a block in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct PackLocation {
    /// The number of the pack.
    pub pack: u32,
    /// The position of the record in the pack, in bytes.
    pub offset: u32,
    /// The length of the block in bytes.
    pub length: u32,
}

impl PackLocation {
    /// The size of the whole record.
    pub fn size(self) -> u32 {
        record_size(Some(self.length))
    }
}

/// Returns the on-disk size of a record with `length` bytes of data, or of a tombstone if `length` is `None`.
pub(super) fn record_size(length: Option<u32>) -> u32 {
    let length = length.unwrap_or(0);
    (HEAD as u32 + 4 * chunks(length.into()) as u32 + length).next_multiple_of(8)
}

/// The header of one record in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Head {
    pub block: BlockId,
    pub offset: u32,
    /// The length of the data in bytes, or `None` if the record is a tombstone that deletes the block.
    pub length: Option<u32>,
    /// The byte offset of the first record that was flushed together with this record. Everything before that offset
    /// was flushed earlier.
    pub group: u32,
    /// The number of the pack that contains the record that this record replaced, or 0 if it replaced none.
    pub replaces: u32,
    /// A pack number and a byte offset in that pack. All records of this block that come before that point are
    /// obsolete.
    pub before: (u32, u32),
    /// The CRC-32C of the record's list of chunk checksums.
    pub checksum: u32,
}

impl Head {
    pub fn encode(&self, nonce: u64) -> [u8; HEAD] {
        let mut bytes = [0; HEAD];
        bytes[..8].copy_from_slice(&nonce.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.block.0.to_le_bytes());
        let length = self.length.unwrap_or(TOMBSTONE);
        let (pack, offset) = self.before;
        let rest = [
            self.offset,
            length,
            self.group,
            self.replaces,
            pack,
            offset,
            self.checksum,
        ];
        for (number, into) in rest.iter().zip(bytes[16..].as_chunks_mut().0) {
            *into = number.to_le_bytes();
        }
        seal(&mut bytes);
        bytes
    }

    /// Decodes a record header of the pack `pack`. Returns `None` if `bytes` is not a valid header.
    pub fn decode(bytes: &[u8], pack: u32, nonce: u64) -> Option<Head> {
        if u64_at(bytes, 0) != nonce || !is_sealed(bytes) {
            return None;
        }
        let head = Head {
            block: BlockId(u64_at(bytes, 8)),
            offset: u32_at(bytes, 16),
            length: Some(u32_at(bytes, 20)).filter(|length| *length != TOMBSTONE),
            group: u32_at(bytes, 24),
            replaces: u32_at(bytes, 28),
            before: (u32_at(bytes, 32), u32_at(bytes, 36)),
            checksum: u32_at(bytes, 40),
        };
        // A data record contains its own pack number. A mismatch means that the file was renamed, so reject the record.
        let own = head.length.is_none() || head.before == (pack, head.offset);
        // Reject records that end beyond 4 GiB, so that adding an offset and a size can never overflow a `u32`.
        let length = u64::from(head.length.unwrap_or(0));
        let end = u64::from(head.offset) + (HEAD + 4 * chunks(length)) as u64 + length;
        (own && end.next_multiple_of(8) <= u32::MAX.into()).then_some(head)
    }

    pub fn size(&self) -> u32 {
        record_size(self.length)
    }

    pub fn place(&self, pack: u32) -> Option<PackLocation> {
        self.length.map(|length| PackLocation {
            pack,
            offset: self.offset,
            length,
        })
    }
}

/// The header of a new pack.
pub(super) fn header(pack: u32, nonce: u64) -> [u8; HEADER as usize] {
    let mut bytes = [0; HEADER as usize];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&VERSION.to_le_bytes());
    bytes[12..16].copy_from_slice(&pack.to_le_bytes());
    bytes[16..24].copy_from_slice(&nonce.to_le_bytes());
    seal(&mut bytes);
    bytes
}

/// Reads a pack's nonce from its header or, if that is damaged, from its first record or its trailer. Returns `None` if
/// the file is not a pack with this number.
pub(super) fn nonce(file: &File, pack: u32) -> io::Result<Option<u64>> {
    let mut header = [0; HEADER as usize];
    let mut first = [0; HEAD];
    // Ignore read errors: the buffers stay zeroed, and fail validation below.
    let _ = file.read_exact_at(&mut header, 0);
    let _ = file.read_exact_at(&mut first, HEADER.into());
    if header[..8] == MAGIC && is_sealed(&header) {
        return match (u32_at(&header, 8), u32_at(&header, 12)) {
            (VERSION, number) => Ok((number == pack).then(|| u64_at(&header, 16))),
            (version, _) => Err(io::Error::other(format!(
                "its format has version {version}, this server reads {VERSION}"
            ))),
        };
    }
    let nonce = u64_at(&first, 0);
    if Head::decode(&first, pack, nonce).is_some_and(|head| head.offset == HEADER) {
        return Ok(Some(nonce));
    }
    let size = file.metadata()?.len();
    Ok(trailer(file, size)?.map(|trailer| u64_at(&trailer, 0)))
}

/// Encodes the footer of a pack. `heads` contains the encoded headers of all records, and `end` is the byte offset just
/// past the last record.
pub(super) fn footer(heads: &[u8], end: u32, nonce: u64) -> Vec<u8> {
    let mut trailer = [0; TRAILER];
    trailer[..8].copy_from_slice(&nonce.to_le_bytes());
    let numbers = [(heads.len() / HEAD) as u32, end, crc32c::crc32c(heads)];
    for (number, into) in numbers.iter().zip(trailer[8..].as_chunks_mut().0) {
        *into = number.to_le_bytes();
    }
    seal(&mut trailer[..TRAILER - 4]);
    trailer[TRAILER - 4..].copy_from_slice(&END_MAGIC);
    [heads, &trailer].concat()
}

/// Reads the footer of a pack of `size` bytes. Returns the record headers and the offset after the last record, or
/// `None` if there is no valid footer.
pub(super) fn read_footer(
    file: &File,
    size: u64,
    pack: u32,
    nonce: u64,
) -> io::Result<Option<(Vec<Head>, u32)>> {
    let Some(trailer) = trailer(file, size)? else {
        return Ok(None);
    };
    let count = u32_at(&trailer, 8) as usize;
    let end = u32_at(&trailer, 12);
    let length = count * HEAD;
    if u64_at(&trailer, 0) != nonce || u64::from(end) + (length + TRAILER) as u64 != size {
        return Ok(None);
    }
    let mut heads = vec![0; length];
    if file.read_exact_at(&mut heads, end.into()).is_err() || crc32c::crc32c(&heads) != u32_at(&trailer, 16) {
        return Ok(None);
    }
    let heads: Option<Vec<Head>> = heads
        .as_chunks::<HEAD>()
        .0
        .iter()
        .map(|bytes| Head::decode(bytes, pack, nonce))
        .collect();
    Ok(heads
        .filter(|heads| are_in_order(heads, end))
        .map(|heads| (heads, end)))
}

/// Returns whether the records are in ascending order, do not overlap, and lie between the pack's header and the offset
/// `end`.
fn are_in_order(heads: &[Head], end: u32) -> bool {
    let behind = |at, head: &Head| (head.offset >= at).then(|| head.offset + head.size());
    heads
        .iter()
        .try_fold(HEADER, behind)
        .is_some_and(|last| last <= end)
}

fn trailer(file: &File, size: u64) -> io::Result<Option<[u8; TRAILER]>> {
    let mut trailer = [0; TRAILER];
    let Some(at) = size.checked_sub(TRAILER as u64) else {
        return Ok(None);
    };
    // Treat an unreadable trailer as missing. The caller then scans the records instead.
    let read = file.read_exact_at(&mut trailer, at).is_ok();
    let valid = read && trailer[TRAILER - 4..] == END_MAGIC && is_sealed(&trailer[..TRAILER - 4]);
    Ok(valid.then_some(trailer))
}

/// Stores the CRC-32C of the preceding bytes in the last four bytes of `bytes`.
fn seal(bytes: &mut [u8]) {
    let (covered, checksum) = bytes.split_at_mut(bytes.len() - 4);
    checksum.copy_from_slice(&crc32c::crc32c(covered).to_le_bytes());
}

fn is_sealed(bytes: &[u8]) -> bool {
    let covered = bytes.len() - 4;
    crc32c::crc32c(&bytes[..covered]) == u32_at(bytes, covered)
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}
