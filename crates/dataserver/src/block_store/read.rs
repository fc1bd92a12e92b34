//! Reads a block, or a range of it, and verifies all data before it returns them.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use minfs_daemon::disk::durable;
use minfs_proto::blocks::chunks_of;
use minfs_proto::data::checksum::remainder;
use minfs_proto::ids::BlockId;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};

use super::Inner;
use super::buffers::Buffer;
use super::footer::{
    CHUNK, Damage, Fault, Footer, ReadPart, block_crc32c, read_cached, read_cached_part, read_part,
};
use super::index::{Stamp, State};
use super::layout::Kind;
use super::packs::{PackFile, PackLocation, SmallBlockData};

/// A byte range that selects a whole block, whatever its length.
pub const WHOLE: Range<u64> = 0..u64::MAX;

/// Why a block cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// This DataServer does not have the block.
    #[error("block {0} is not here")]
    Missing(BlockId),
    /// The block is known to be damaged.
    #[error("block {0} is damaged")]
    Corrupt(BlockId),
    /// This read has found damage.
    #[error("block {block} is damaged: {damage}")]
    Damaged {
        /// The block.
        block: BlockId,
        /// The damage.
        damage: Damage,
    },
    /// Another error, which does not mean that the block is damaged.
    #[error("block {block} cannot be read: {source}")]
    Io {
        /// The block.
        block: BlockId,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// An open block. It stays readable if the block is deleted or replaced meanwhile.
#[derive(Debug)]
pub struct BlockReader {
    length: u64,
    /// One checksum per [`CHUNK`] of the whole replica or shard.
    checksums: Vec<u32>,
    block_crc32c: Option<u32>,
    source: Source,
}

#[derive(Debug)]
enum Source {
    /// The remaining data, which was already read and verified, from a pack or from the page cache.
    Memory(VecDeque<Bytes>),
    /// The block's open file, and the byte range that remains to be read.
    File(FileReader, Range<u64>),
}

impl BlockReader {
    /// Opens a block. If the writer's checksum is `expected`, a replica or shard that differs from it is damaged.
    pub(super) fn open(
        store: &Arc<Inner>,
        block: BlockId,
        range: &Range<u64>,
        expected: Option<u32>,
    ) -> Result<BlockReader, ReadError> {
        match Self::open_once(store, block, range, expected) {
            // The block was rewritten concurrently, and moved between a file and a pack. Try once more.
            Err(ReadError::Missing(_)) if store.index().get(block).is_some() => {
                Self::open_once(store, block, range, expected)
            }
            opened => opened,
        }
    }

    fn open_once(
        store: &Arc<Inner>,
        block: BlockId,
        range: &Range<u64>,
        expected: Option<u32>,
    ) -> Result<BlockReader, ReadError> {
        if store.is_closed() {
            let source = io::Error::other("the DataServer is stopping");
            return Err(ReadError::Io { block, source });
        }
        let known = store.index().get(block);
        match known {
            Some(State::Packed(_)) => {
                let (place, pack) = store.packed(block)?;
                let read = Self::of_pack(block, place, &pack, range, read_part);
                let read = read.and_then(|reader| compare(reader.block_crc32c, expected).map(|()| reader));
                read.map_err(|fault| handle_packed_fault(store, block, place, &pack, fault))
            }
            Some(State::File(_)) => {
                let file = FileReader::open(store.clone(), block)?;
                let found = file.footer.block_crc32c(&file.file, read_part);
                let found = found.and_then(|found| compare(found, expected).map(|()| found));
                Ok(BlockReader {
                    block_crc32c: found.map_err(|fault| handle_fault(store, block, &file.file, fault))?,
                    length: file.footer.length,
                    checksums: file.footer.checksums.clone(),
                    source: Source::File(file, range.clone()),
                })
            }
            Some(State::Corrupt) => Err(ReadError::Corrupt(block)),
            None => Err(ReadError::Missing(block)),
        }
    }

    /// Reads `range` from the page cache. Returns `None` if that would block or if any error occurs. The caller then
    /// uses [`Self::open`], which reports errors.
    pub(super) fn cached(store: &Inner, block: BlockId, range: &Range<u64>) -> Option<BlockReader> {
        let known = store.index().get(block).filter(|_| !store.is_closed())?;
        match known {
            State::Packed(_) => {
                let (place, pack) = store.packed(block).ok()?;
                Self::of_pack(block, place, &pack, range, read_cached_part).ok()
            }
            State::File(_) => {
                let CachedFile {
                    file,
                    footer,
                    block_crc32c,
                } = CachedFile::open(store, block)?;
                Some(BlockReader {
                    source: Source::Memory(footer.data(&file, range, read_cached_part).ok()?.into()),
                    length: footer.length,
                    checksums: footer.checksums,
                    block_crc32c,
                })
            }
            State::Corrupt => None,
        }
    }

    fn of_pack(
        block: BlockId,
        place: PackLocation,
        pack: &PackFile,
        range: &Range<u64>,
        read_part: ReadPart,
    ) -> Result<BlockReader, Fault> {
        let SmallBlockData {
            pieces,
            length,
            checksums,
        } = pack.read(block, place, range, read_part)?;
        let tail = |tail: Range<u64>| pack.read_unverified(place, &tail, read_part);
        Ok(BlockReader {
            block_crc32c: block_crc32c(block, length.into(), &checksums, tail)?,
            length: length.into(),
            checksums,
            source: Source::Memory(pieces.into()),
        })
    }

    /// The CRC-32C of the whole block, according to the footer of this replica or the trailer of this shard. It is `None`
    /// for a shard without a valid trailer.
    pub fn block_crc32c(&self) -> Option<u32> {
        self.block_crc32c
    }

    /// Returns the [remainder] of the bytes that end at `end` and have the checksum `crc32c`.
    pub fn remainder(&self, crc32c: u32, end: u64) -> Option<u32> {
        Some(remainder(self.block_crc32c?, crc32c, self.length - end))
    }

    /// The length of the block in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the block's file, or `None` if the block is in a pack. The caller becomes responsible for verifying the
    /// data.
    pub fn into_file(self) -> Option<File> {
        match self.source {
            Source::Memory(_) => None,
            Source::File(reader, _) => Some(reader.file),
        }
    }

    /// Returns the stored checksum of each chunk of the whole replica or shard.
    pub fn checksums(&self) -> &[u32] {
        &self.checksums
    }

    /// Reads and verifies the rest of the range, so that [`next`](Self::next) does not block.
    ///
    /// # Errors
    /// Fails as `next` does.
    pub fn into_memory(mut self) -> Result<BlockReader, ReadError> {
        self.source = Source::Memory(self.next(usize::MAX)?.into());
        Ok(self)
    }

    /// Whether the rest of the block is in memory, so that [`next`](Self::next) does not block.
    pub fn is_in_memory(&self) -> bool {
        matches!(self.source, Source::Memory(_))
    }

    /// Returns the next pieces of the range, one for each [`CHUNK`] of the block: at most `limit` bytes in total, but at least
    /// one piece. An empty result means the end.
    ///
    /// # Errors
    /// Fails with [`ReadError::Damaged`] if any of the pieces is corrupt, which also quarantines the block, or with
    /// [`ReadError::Io`].
    pub fn next(&mut self, limit: usize) -> Result<Vec<Bytes>, ReadError> {
        match &mut self.source {
            Source::Memory(pieces) => {
                let count = (limit.max(CHUNK) / CHUNK).min(pieces.len());
                Ok(pieces.drain(..count).collect())
            }
            Source::File(file, rest) => file.next(rest, limit),
        }
    }
}

/// An open block file for non-blocking reads, which succeed only if the data is in the page cache.
#[derive(Debug)]
pub(crate) struct CachedFile {
    file: File,
    footer: Footer,
    /// See [`BlockReader::block_crc32c`].
    pub block_crc32c: Option<u32>,
}

impl CachedFile {
    pub(super) fn open(store: &Inner, block: BlockId) -> Option<CachedFile> {
        let is_file = matches!(store.index().get(block), Some(State::File(_))) && !store.is_closed();
        let path = is_file.then(|| store.layout.file(block, Kind::Good))?;
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let file = File::from(openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED).ok()?);
        let footer = Footer::read(&file, block, read_cached_part).ok()?;
        let block_crc32c = footer.block_crc32c(&file, read_cached_part).ok()?;
        Some(CachedFile {
            file,
            footer,
            block_crc32c,
        })
    }

    /// The length of the block in bytes.
    pub fn length(&self) -> u64 {
        self.footer.length
    }

    /// Returns the chunks that overlap `range`, with their expected checksums. The caller must verify the data.
    pub fn chunks(&self, range: &Range<u64>) -> Option<(Bytes, &[u32])> {
        let Range { start, end } = chunks_of(range, self.footer.length);
        let mut buffer = Buffer::of((end - start) as usize);
        let checksums = &self.footer.checksums[start as usize / CHUNK..(end as usize).div_ceil(CHUNK)];
        read_cached(&self.file, &mut buffer, start).then(|| (buffer.freeze(), checksums))
    }
}

/// An open block file.
#[derive(Debug)]
pub(super) struct FileReader {
    store: Arc<Inner>,
    file: File,
    footer: Footer,
}

impl FileReader {
    /// Opens the file of a block without looking at the index.
    pub fn open(store: Arc<Inner>, block: BlockId) -> Result<FileReader, ReadError> {
        let path = store.layout.file(block, Kind::Good);
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                // The block was packed or quarantined a moment ago, or removed by hand.
                store.mark_missing(block);
                let state = store.index().get(block);
                return Err(match state {
                    Some(State::Corrupt) => ReadError::Corrupt(block),
                    Some(State::File(_) | State::Packed(_)) | None => ReadError::Missing(block),
                });
            }
            Err(e) => {
                let source = store.disk.check_readable().err();
                let source = source.unwrap_or_else(|| durable::with_path(&path, &e));
                return Err(ReadError::Io { block, source });
            }
        };
        match Footer::read(&file, block, read_part) {
            Ok(footer) => Ok(FileReader { store, file, footer }),
            Err(fault) => Err(handle_fault(&store, block, &file, fault)),
        }
    }

    /// Reads about `limit` bytes from the start of the range `rest`, and advances `rest` past them.
    fn next(&self, rest: &mut Range<u64>, limit: usize) -> Result<Vec<Bytes>, ReadError> {
        let chunk = CHUNK as u64;
        let chunks = (limit / CHUNK).max(1) as u64;
        let end = (rest.start / chunk + chunks).saturating_mul(chunk).min(rest.end);
        let pieces = self.footer.data(&self.file, &(rest.start..end), read_part);
        let pieces =
            pieces.map_err(|fault| handle_fault(&self.store, self.footer.block, &self.file, fault))?;
        rest.start = end;
        Ok(pieces)
    }

    /// Marks the block as good.
    pub fn mark_good(&self) -> io::Result<()> {
        let stamp = Stamp::of(&self.file.metadata()?);
        self.store.mark_good(self.footer.block, &self.file, stamp);
        Ok(())
    }
}

/// Reclassifies a read error as a disk error if the whole disk is unreadable. Otherwise an intact block would be
/// quarantined, and would stay lost after the disk recovers.
fn blame(store: &Inner, fault: Fault) -> Fault {
    match fault {
        Fault::Damaged(Damage::Unreadable(_)) | Fault::Io(_) => {
            store.disk.check_readable().map_or_else(Fault::Io, |()| fault)
        }
        Fault::Damaged(_) => fault,
    }
}

/// Converts a fault into an error, and quarantines a damaged block.
fn handle_fault(store: &Inner, block: BlockId, file: &File, fault: Fault) -> ReadError {
    match blame(store, fault) {
        Fault::Damaged(damage) => {
            store.quarantine(block, file, &damage);
            ReadError::Damaged { block, damage }
        }
        Fault::Io(source) => ReadError::Io { block, source },
    }
}

/// Reads the bytes `range` of a block from a pack. Quarantines it if it is damaged.
pub(super) fn read_packed(
    store: &Inner,
    block: BlockId,
    place: PackLocation,
    pack: &PackFile,
    range: &Range<u64>,
) -> Result<SmallBlockData, ReadError> {
    pack.read(block, place, range, read_part)
        .map_err(|fault| handle_packed_fault(store, block, place, pack, fault))
}

/// Converts a fault into an error, and quarantines a damaged block of a pack.
fn handle_packed_fault(
    store: &Inner,
    block: BlockId,
    place: PackLocation,
    pack: &PackFile,
    fault: Fault,
) -> ReadError {
    match blame(store, fault) {
        Fault::Damaged(damage) => {
            store.quarantine_packed(block, place, pack, &damage);
            ReadError::Damaged { block, damage }
        }
        Fault::Io(source) => ReadError::Io { block, source },
    }
}

/// Fails if the writer's checksum is `expected`, and the stored checksums say that another one was `found`.
fn compare(found: Option<u32>, expected: Option<u32>) -> Result<(), Fault> {
    match expected {
        Some(expected) if found != Some(expected) => Err(Damage::NotTheWriters(expected).into()),
        Some(_) | None => Ok(()),
    }
}

impl Inner {
    /// Reads a whole packed block.
    pub(super) fn read_whole(&self, block: BlockId) -> Result<SmallBlockData, ReadError> {
        let (place, pack) = self.packed(block)?;
        read_packed(self, block, place, &pack, &WHOLE)
    }

    /// Returns the location of a packed block, and its open pack.
    fn packed(&self, block: BlockId) -> Result<(PackLocation, Arc<PackFile>), ReadError> {
        let index = self.index();
        let Some(State::Packed(place)) = index.get(block) else {
            return Err(ReadError::Missing(block));
        };
        let pack = index.packs.get(&place.pack).ok_or(ReadError::Missing(block))?;
        Ok((place, pack.file.clone()))
    }
}
