//! Accesses one pack file: creates it, reads single records, and lists all records at startup.

use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use minfs_daemon::disk::durable;
use minfs_proto::blocks::chunks_of;
use minfs_proto::ids::BlockId;

use super::super::disk::drop_cache;
use super::super::footer::{Damage, Fault, ReadPart, chunks, verified};
use super::format::{self, HEAD, HEADER, Head, PackLocation};

/// The bytes that are read at once when a pack without a footer is searched for records.
const WINDOW: usize = 4 << 20;

/// An open pack. Its records stay readable when the file is removed.
#[derive(Debug)]
pub(in super::super) struct PackFile {
    pub number: u32,
    pub path: PathBuf,
    pub file: File,
    nonce: u64,
}

/// The data of a small block and their checksums.
#[derive(Debug)]
pub(in super::super) struct SmallBlockData {
    /// The block's data. After a ranged read, only the requested part.
    pub pieces: Vec<Bytes>,
    /// The length of the block in bytes.
    pub length: u32,
    /// One checksum for each chunk.
    pub checksums: Vec<u32>,
}

/// The records of a pack.
#[derive(Debug)]
pub(super) struct Contents {
    pub heads: Vec<Head>,
    /// The byte offset in the pack file just past the last record.
    pub end: u32,
    /// Whether the pack ends with a valid footer.
    pub sealed: bool,
    /// The blocks whose data was flushed but does not match its checksums. This list is filled only for a pack without
    /// a footer, because only such a pack is read completely.
    pub damaged: Vec<BlockId>,
}

impl Contents {
    /// Returns whether torn or unreadable records lie between the listed ones.
    pub fn has_gaps(&self) -> bool {
        let listed: u64 = self.heads.iter().map(|head| u64::from(head.size())).sum();
        u64::from(HEADER) + listed != u64::from(self.end)
    }
}

/// The path of a pack.
pub(super) fn path(folder: &Path, number: u32) -> PathBuf {
    folder.join(format!("{number}.pack"))
}

/// Returns the numbers of the packs in `folder`, in ascending order. A missing folder counts as empty.
pub(super) fn numbers(folder: &Path) -> io::Result<Vec<u32>> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(durable::with_path(folder, &e)),
    };
    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry?.file_name();
        let number = name
            .to_str()
            .and_then(|name| name.strip_suffix(".pack")?.parse().ok());
        numbers.extend(number.filter(|number| path(folder, *number).ends_with(&name)));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

impl PackFile {
    /// Creates an empty pack. Its name and header are durable when this function returns.
    pub fn create(folder: &Path, number: u32) -> io::Result<PackFile> {
        let path = path(folder, number);
        let nonce = rand::random();
        let create = || {
            let mut file = File::options()
                .read(true)
                .append(true)
                .create_new(true)
                .open(&path)?;
            let written = file.write_all(&format::header(number, nonce));
            if let Err(e) = written.and_then(|()| file.sync_all()) {
                let _ = fs::remove_file(&path);
                return Err(e);
            }
            Ok(file)
        };
        let file = create().map_err(|e| durable::with_path(&path, &e))?;
        durable::sync_dir(folder)?;
        Ok(PackFile {
            number,
            path,
            file,
            nonce,
        })
    }

    /// Opens a pack. Returns `None` if the file is not a pack or is completely unreadable.
    ///
    /// # Errors
    /// Fails if a newer release wrote the pack, or with an I/O error that names the file.
    pub fn open(folder: &Path, number: u32) -> io::Result<Option<PackFile>> {
        let path = path(folder, number);
        let open = || {
            let file = match File::options().read(true).append(true).open(&path) {
                Err(e) if e.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(&path)?,
                opened => opened?,
            };
            Ok((format::nonce(&file, number)?, file))
        };
        let (nonce, file) = open().map_err(|e: io::Error| durable::with_path(&path, &e))?;
        Ok(nonce.map(|nonce| PackFile {
            number,
            path,
            file,
            nonce,
        }))
    }

    /// Encodes the header of a record for this pack.
    pub(super) fn encode(&self, head: &Head) -> [u8; HEAD] {
        head.encode(self.nonce)
    }

    /// Reads and verifies the bytes `range` of a block.
    pub fn read(
        &self,
        block: BlockId,
        place: PackLocation,
        range: &Range<u64>,
        read_part: ReadPart,
    ) -> Result<SmallBlockData, Fault> {
        let at = u64::from(place.offset);
        let data_at = HEAD + 4 * chunks(place.length.into());
        let end = at + data_at as u64 + u64::from(place.length);
        let wanted = chunks_of(range, place.length.into());
        let length = (wanted.end - wanted.start) as usize;
        // The first chunks follow the checksums, so one read gets both.
        let adjoining = if wanted.start == 0 { length } else { 0 };
        let bytes = read_part(&self.file, at, data_at + adjoining, end)?;
        let checksums = &bytes[HEAD..data_at];
        let head = Head::decode(&bytes[..HEAD], self.number, self.nonce).filter(|head| {
            (head.block, head.place(self.number)) == (block, Some(place))
                && head.checksum == crc32c::crc32c(checksums)
        });
        if head.is_none() {
            let pack = place.pack;
            let offset = place.offset;
            return Err(Damage::Record { pack, offset }.into());
        }
        let checksums: Vec<u32> = checksums
            .as_chunks::<4>()
            .0
            .iter()
            .map(|bytes| format::u32_at(bytes, 0))
            .collect();
        let data = match wanted.start {
            0 => Bytes::from(bytes).split_off(data_at),
            start => read_part(&self.file, at + data_at as u64 + start, length, end)?.into(),
        };
        Ok(SmallBlockData {
            pieces: verified(data, range, &checksums)?,
            length: place.length,
            checksums,
        })
    }

    /// Reads the bytes `range` of a block. The caller must verify them.
    pub fn read_unverified(
        &self,
        place: PackLocation,
        range: &Range<u64>,
        read_part: ReadPart,
    ) -> Result<Vec<u8>, Fault> {
        let data_at = u64::from(place.offset) + (HEAD + 4 * chunks(place.length.into())) as u64;
        let length = (range.end - range.start) as usize;
        read_part(
            &self.file,
            data_at + range.start,
            length,
            data_at + u64::from(place.length),
        )
    }

    /// Returns the data of a damaged block without verifying it. Unreadable sectors become zeros.
    pub fn read_damaged(&self, place: PackLocation) -> Vec<u8> {
        let mut bytes = vec![0; place.length as usize];
        let begin = place.offset as usize + HEAD + 4 * chunks(place.length.into());
        read_all_possible(&self.file, &mut bytes, begin as u64);
        bytes
    }

    /// Truncates the pack to `end`, appends the footer, and flushes the file.
    pub fn seal(&self, heads: &[u8], end: u32) -> io::Result<()> {
        let mut file = &self.file;
        let sealed = file
            .set_len(end.into())
            .and_then(|()| file.write_all(&format::footer(heads, end, self.nonce)))
            .and_then(|()| file.sync_data());
        sealed.map_err(|e| durable::with_path(&self.path, &e))
    }

    /// Lists the pack's records from its footer. If there is no valid footer, scans the whole file.
    pub(super) fn contents(&self) -> io::Result<Contents> {
        let read = || {
            let size = self.file.metadata()?.len();
            let footer = format::read_footer(&self.file, size, self.number, self.nonce)?;
            Ok(match footer {
                Some((heads, end)) => Contents {
                    heads,
                    end,
                    sealed: true,
                    damaged: Vec::new(),
                },
                None => {
                    drop_cache(&self.file);
                    self.search(size)
                }
            })
        };
        read().map_err(|e: io::Error| durable::with_path(&self.path, &e))
    }

    /// Scans the whole pack for records. A damaged record does not hide the records after it.
    ///
    /// A crash can tear the last group of records at any point. Damaged records of that group count as never
    /// acknowledged, and are dropped. A damaged record from an earlier flush is reported as a damaged block.
    fn search(&self, size: u64) -> Contents {
        let mut window = Window::new(&self.file, size);
        let mut found: Vec<(Head, bool)> = Vec::new();
        let mut at = u64::from(HEADER);
        while let Some(bytes) = window.get(at, HEAD) {
            let head =
                Head::decode(bytes, self.number, self.nonce).filter(|head| u64::from(head.offset) == at);
            let Some(head) = head else {
                // Records begin at multiples of 8.
                at += 8;
                continue;
            };
            let whole = window.get(at, head.size() as usize);
            let good = whole.is_some_and(|bytes| is_good(&head, bytes));
            at += match whole {
                Some(_) => u64::from(head.size()),
                None => 8,
            };
            found.push((head, good));
        }
        let last_flush = found.iter().map(|(head, _)| head.group).max().unwrap_or(HEADER);
        // A record from before the last flush was written completely, so it counts as a damaged block only if it ends
        // within the file.
        let is_inside = |head: &Head| u64::from(head.offset + head.size()) <= size;
        found.retain(|(head, good)| *good || head.group < last_flush && is_inside(head));
        let ends = found.iter().map(|(head, _)| head.offset + head.size());
        Contents {
            end: ends.max().unwrap_or(HEADER),
            sealed: false,
            damaged: found
                .iter()
                .filter(|(_, good)| !good)
                .map(|(head, _)| head.block)
                .collect(),
            heads: found.into_iter().map(|(head, _)| head).collect(),
        }
    }
}

/// Whether the data of a record match its checksums.
fn is_good(head: &Head, record: &[u8]) -> bool {
    let Some(length) = head.length else { return true };
    let (checksums, data) = record[HEAD..].split_at(4 * chunks(length.into()));
    let chunks = data[..length as usize].chunks(super::super::CHUNK);
    crc32c::crc32c(checksums) == head.checksum
        && chunks
            .zip(checksums.as_chunks().0)
            .all(|(chunk, expected)| crc32c::crc32c(chunk) == u32::from_le_bytes(*expected))
}

/// A buffer for scanning a file from start to end.
struct Window<'a> {
    file: &'a File,
    size: u64,
    begin: u64,
    bytes: Vec<u8>,
}

impl<'a> Window<'a> {
    fn new(file: &'a File, size: u64) -> Window<'a> {
        Window {
            file,
            size,
            begin: 0,
            bytes: Vec::new(),
        }
    }

    /// Returns `length` bytes at the offset `at`, or `None` if the file is too short.
    fn get(&mut self, at: u64, length: usize) -> Option<&[u8]> {
        if at + length as u64 > self.size {
            return None;
        }
        if at < self.begin || at + length as u64 > self.begin + self.bytes.len() as u64 {
            let wanted = (self.size - at).min(length.max(WINDOW) as u64);
            self.bytes.resize(wanted as usize, 0);
            read_all_possible(self.file, &mut self.bytes, at);
            self.begin = at;
        }
        let from = (at - self.begin) as usize;
        Some(&self.bytes[from..from + length])
    }
}

/// Fills `into` from position `at`. Parts that the disk cannot read become 0.
fn read_all_possible(file: &File, into: &mut [u8], at: u64) {
    /// The granularity at which disk read errors occur, in bytes.
    const SECTOR: usize = 4096;
    if file.read_exact_at(into, at).is_ok() {
        return;
    }
    for (n, sector) in into.chunks_mut(SECTOR).enumerate() {
        if file.read_exact_at(sector, at + (n * SECTOR) as u64).is_err() {
            sector.fill(0);
        }
    }
}
