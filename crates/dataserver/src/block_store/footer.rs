//! The format of a block file: the data, followed by a footer with checksums.
//!
//! ```text
//! data        length bytes
//! checksums   one CRC-32C (u32) for each 64 KiB of data; the last one may cover less
//! trailer     version u32 · chunk size u32 · block id u64 · length u64 · CRC-32C of the checksums and
//!             of the trailer up to here u32 · magic, 8 bytes
//! ```
//! All numbers are little-endian. The footer follows the data because it is only known at the end. There is one
//! checksum per chunk, so a reader can send a verified chunk before it has read the whole file. The file starts
//! with the data, so an operator can look at them with any tool.
//!
//! Invariant: [`Footer::read`] returns a footer only if the file size, the block id in the file name and
//! every byte of the footer match. Each chunk is then verified separately.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::ops::Range;

use bytes::Bytes;
pub use minfs_proto::blocks::CHUNK;
use minfs_proto::blocks::chunks_of;
use minfs_proto::data::checksum::{combined, of_chunks};
use minfs_proto::data::shards::Trailer;
use minfs_proto::ids::BlockId;
use rustix::buffer::spare_capacity;
use rustix::io::{Errno, ReadWriteFlags, preadv2};

/// The maximum block size in bytes, equal to the maximum of the MetaServer's `scheduler.block_size`.
pub const MAX_BLOCK: u64 = 1 << 30;

const VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"MinFSblk";
/// The size of the trailer, and of the part that its checksum covers, in bytes.
const TRAILER: usize = 36;
const COVERED: usize = 24;

/// The size of the file of an empty block, which is the smallest valid block file.
pub(super) const SMALLEST_FILE: u64 = TRAILER as u64;

/// The way in which a stored block is damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The file does not end with a footer: it was truncated or overwritten, or is another kind of file.
    #[error("it has no valid footer ({0} bytes)")]
    NoFooter(u64),
    /// Another version of this program wrote the file.
    #[error("its format has version {0}, this server reads {VERSION}")]
    Version(u32),
    /// The footer does not match its checksum.
    #[error("its footer's checksum is {found:#010x} instead of {expected:#010x}")]
    Footer {
        /// The checksum of the current content.
        found: u32,
        /// The checksum that was stored when the footer was written.
        expected: u32,
    },
    /// The block id in the footer differs from the id in the file's name.
    #[error("it contains block {0}")]
    OtherBlock(BlockId),
    /// The file is shorter or longer than its footer says.
    #[error("it has {found} bytes instead of {expected}")]
    Size {
        /// The size of the file.
        found: u64,
        /// The size that follows from the footer.
        expected: u64,
    },
    /// A chunk of the data does not match its checksum.
    #[error("the checksum of the {CHUNK} bytes at {offset} is {found:#010x} instead of {expected:#010x}")]
    Data {
        /// The position of the chunk, in bytes.
        offset: u64,
        /// The checksum of the current content.
        found: u32,
        /// The checksum that was stored when the chunk was written.
        expected: u32,
    },
    /// The checksums of the replica or shard are consistent, but the writer has recorded another one.
    #[error("it is not what its writer sent, whose checksum is {0:#010x}")]
    NotTheWriters(u32),
    /// The data of a shard differ from the checksum that its trailer has for them.
    #[error("it does not match its trailer")]
    Trailer,
    /// The disk reports a read error.
    #[error("the disk cannot read it: {0}")]
    Unreadable(String),
    /// The header of the block's record in a pack is corrupt.
    #[error("its record at {offset} of pack {pack} is damaged")]
    Record {
        /// The number of the pack.
        pack: u32,
        /// The position of the record, in bytes.
        offset: u32,
    },
}

/// Why a read failed.
#[derive(Debug)]
pub(super) enum Fault {
    /// The data are damaged.
    Damaged(Damage),
    /// Another error, which does not mean that the data are damaged.
    Io(io::Error),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        // EIO on Linux: the device failed.
        const DEVICE_FAILED: i32 = 5;
        match error.raw_os_error() {
            Some(DEVICE_FAILED) => Fault::Damaged(Damage::Unreadable(error.to_string())),
            _ => Fault::Io(error),
        }
    }
}

impl From<Damage> for Fault {
    fn from(damage: Damage) -> Fault {
        Fault::Damaged(damage)
    }
}

/// The footer of a block file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Footer {
    pub block: BlockId,
    /// The length of the data in bytes.
    pub length: u64,
    /// One checksum per [`CHUNK`].
    pub checksums: Vec<u32>,
}

impl Footer {
    /// Encodes the footer.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.checksums.len() * 4 + TRAILER);
        for checksum in &self.checksums {
            bytes.extend_from_slice(&checksum.to_le_bytes());
        }
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(CHUNK as u32).to_le_bytes());
        bytes.extend_from_slice(&self.block.0.to_le_bytes());
        bytes.extend_from_slice(&self.length.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.extend_from_slice(&MAGIC);
        bytes
    }

    /// Reads and verifies the footer of the file of `block`.
    pub fn read(file: &File, block: BlockId, read_part: ReadPart) -> Result<Footer, Fault> {
        let size = file.metadata()?.len();
        let Some(trailer_at) = size.checked_sub(TRAILER as u64) else {
            return Err(Damage::NoFooter(size).into());
        };
        let trailer = read_part(file, trailer_at, TRAILER, size)?;
        let u32_at = |at: usize| u32::from_le_bytes(std::array::from_fn(|i| trailer[at + i]));
        let u64_at = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| trailer[at + i]));
        if trailer[COVERED + 4..] != MAGIC {
            return Err(Damage::NoFooter(size).into());
        }
        let version = u32_at(0);
        let chunk = u32_at(4);
        let length = u64_at(16);
        if version != VERSION {
            return Err(Damage::Version(version).into());
        }
        if chunk != CHUNK as u32 || length > MAX_BLOCK {
            return Err(Damage::NoFooter(size).into());
        }
        // Check the size before reading the checksums: their number follows from the length.
        let expected = file_size(length);
        if size != expected {
            return Err(Damage::Size {
                found: size,
                expected,
            }
            .into());
        }
        let covered = read_part(file, length, chunks(length) * 4 + COVERED, size)?;
        let found = crc32c::crc32c(&covered);
        let expected = u32_at(COVERED);
        if found != expected {
            return Err(Damage::Footer { found, expected }.into());
        }
        let named = BlockId(u64_at(8));
        if named != block {
            return Err(Damage::OtherBlock(named).into());
        }
        let checksums = covered[..chunks(length) * 4]
            .as_chunks()
            .0
            .iter()
            .map(|bytes| u32::from_le_bytes(*bytes))
            .collect();
        Ok(Footer {
            block,
            length,
            checksums,
        })
    }

    /// Returns the CRC-32C of the whole block, as [`block_crc32c`] does.
    pub fn block_crc32c(&self, file: &File, read_part: ReadPart) -> Result<Option<u32>, Fault> {
        let tail = |tail: Range<u64>| {
            read_part(
                file,
                tail.start,
                (tail.end - tail.start) as usize,
                file_size(self.length),
            )
        };
        block_crc32c(self.block, self.length, &self.checksums, tail)
    }

    /// Reads the chunks of `file` that cover `range`, verifies them, and returns the bytes of `range`.
    pub fn data(&self, file: &File, range: &Range<u64>, read_part: ReadPart) -> Result<Vec<Bytes>, Fault> {
        let Range { start, end } = chunks_of(range, self.length);
        let data = read_part(file, start, (end - start) as usize, file_size(self.length))?;
        Ok(verified(data.into(), range, &self.checksums)?)
    }
}

/// Computes one checksum per [`CHUNK`] of the data that are added.
#[derive(Clone, Debug, Default)]
pub struct Checksums {
    length: u64,
    complete: Vec<u32>,
    /// The checksum of the last, incomplete chunk.
    last: u32,
}

impl Checksums {
    /// Returns the checksums of the concatenated `pieces`.
    pub fn of(pieces: &[Bytes]) -> Checksums {
        let mut checksums = Checksums::default();
        pieces.iter().for_each(|piece| checksums.add(piece));
        checksums
    }

    /// Adds the next bytes.
    pub fn add(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            let filled = (self.length % CHUNK as u64) as usize;
            let (now, later) = data.split_at(data.len().min(CHUNK - filled));
            self.last = crc32c::crc32c_append(self.last, now);
            if filled + now.len() == CHUNK {
                self.complete.push(std::mem::take(&mut self.last));
            }
            self.length += now.len() as u64;
            data = later;
        }
    }

    /// The number of bytes that were added.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// The CRC-32C of all bytes that were added.
    pub fn crc32c(&self) -> u32 {
        of_chunks(self.complete.iter().copied().chain([self.last]), self.length)
    }

    pub(super) fn finish(mut self) -> Vec<u32> {
        if !self.length.is_multiple_of(CHUNK as u64) {
            self.complete.push(self.last);
        }
        self.complete
    }
}

/// Verifies `data`, which contains the whole chunks that overlap `range`. Returns the part of each chunk that lies
/// inside `range`.
pub(super) fn verified(mut data: Bytes, range: &Range<u64>, checksums: &[u32]) -> Result<Vec<Bytes>, Damage> {
    let mut pieces = Vec::with_capacity(data.len().div_ceil(CHUNK));
    while !data.is_empty() {
        let piece = data.split_to(data.len().min(CHUNK));
        let chunk = (range.start / CHUNK as u64) as usize + pieces.len();
        let offset = (chunk * CHUNK) as u64;
        let found = crc32c::crc32c(&piece);
        let expected = checksums[chunk];
        if found != expected {
            return Err(Damage::Data {
                offset,
                found,
                expected,
            });
        }
        let inside = |byte: u64| byte.saturating_sub(offset).min(piece.len() as u64) as usize;
        pieces.push(piece.slice(inside(range.start)..inside(range.end)));
    }
    Ok(pieces)
}

/// Returns the CRC-32C of the whole block that the replica or shard `id` belongs to, according to its stored
/// `checksums`. `tail` reads a range at the end of a shard. Returns `None` for a shard without a valid trailer.
pub(super) fn block_crc32c(
    id: BlockId,
    length: u64,
    checksums: &[u32],
    tail: impl FnOnce(Range<u64>) -> Result<Vec<u8>, Fault>,
) -> Result<Option<u32>, Fault> {
    let stored = of_chunks(checksums.iter().copied(), length);
    let Some(shard) = id.shard() else {
        return Ok(Some(stored));
    };
    let bytes = tail(length.saturating_sub(shard.scheme.trailer_bytes())..length)?;
    let trailer = Trailer::decode(shard.scheme, &bytes);
    let Some(trailer) = trailer.filter(|trailer| shard.scheme.shard_bytes(trailer.size) == length) else {
        return Ok(None);
    };
    // The trailer has no checksum of a parity shard.
    if let Some(&of_part) = trailer.checksums.get(shard.index) {
        let unpadded = shard.scheme.unpadded_bytes(trailer.size, shard.index);
        let mut rest = vec![0; (shard.scheme.part_bytes(trailer.size) - unpadded) as usize];
        rest.extend_from_slice(&bytes);
        if combined(of_part, crc32c::crc32c(&rest), rest.len() as u64) != stored {
            return Err(Damage::Trailer.into());
        }
    }
    Ok(Some(trailer.block_crc32c()))
}

/// The number of checksums for `length` bytes.
pub(super) fn chunks(length: u64) -> usize {
    // The cast is safe: a block of at most `MAX_BLOCK` bytes has at most 16,384 chunks.
    length.div_ceil(CHUNK as u64) as usize
}

/// The file size for `length` bytes of data.
pub(super) fn file_size(length: u64) -> u64 {
    length + (chunks(length) * 4 + TRAILER) as u64
}

/// A function that reads part of a file: either [`read_part`] or [`read_cached_part`].
pub(super) type ReadPart = fn(&File, u64, usize, u64) -> Result<Vec<u8>, Fault>;

/// Like [`read_part`], but it fails unless the bytes are in the page cache.
pub(super) fn read_cached_part(file: &File, at: u64, length: usize, _size: u64) -> Result<Vec<u8>, Fault> {
    let mut bytes = vec![0; length];
    if !read_cached(file, &mut bytes, at) {
        return Err(Fault::Io(io::ErrorKind::WouldBlock.into()));
    }
    Ok(bytes)
}

/// Fills `data` from the file offset `at`, using only the page cache. Returns `false` if that would need disk I/O.
pub(crate) fn read_cached(file: &File, data: &mut [u8], at: u64) -> bool {
    let length = data.len();
    let read = preadv2(file, &mut [IoSliceMut::new(data)], at, ReadWriteFlags::NOWAIT);
    read.is_ok_and(|read| read == length)
}

/// Reads `length` bytes at the offset `at`. A file that ends too early is reported as damaged, with `size` as its
/// expected size.
pub(super) fn read_part(file: &File, at: u64, length: usize, size: u64) -> Result<Vec<u8>, Fault> {
    // Read into uninitialized capacity, because zeroing large buffers is slow.
    let mut bytes = Vec::with_capacity(length);
    while bytes.len() < length {
        let from = at + bytes.len() as u64;
        match rustix::io::pread(file, spare_capacity(&mut bytes), from) {
            Ok(0) => {
                let found = file.metadata().map_or(0, |metadata| metadata.len());
                let expected = size;
                return Err(Damage::Size { found, expected }.into());
            }
            Ok(_) | Err(Errno::INTR) => (),
            Err(e) => return Err(io::Error::from(e).into()),
        }
    }
    bytes.truncate(length);
    Ok(bytes)
}
