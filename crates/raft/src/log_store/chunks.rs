//! Names the files of the log, called *chunks*, and reads them at startup.
//!
//! A file is named after the byte position of its first record within the whole log. So each file must end exactly at
//! the position where the next file begins.
//!
//! After a failed flush, Linux keeps the pages in its cache as if they were on disk, and the next flush succeeds
//! without writing them. Only the last write can be affected by this. So at startup the newest file is dropped from the
//! cache before it is read, and its last write is repeated.
//!
//! Invariant: a damaged log is refused, and none of its files is changed.

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use minfs_daemon::disk::durable;
use minfs_state::encoding::OtherFormat;
use openraft::LogIdOptionExt;
use rustix::fs::{Advice, fadvise};

use super::index::Index;
use super::record::{Checkpoint, FILE_FORMAT, Record};
use super::tail::{self, Tail};
use crate::types::Entry;

/// Returns the path of the file that begins at the byte offset `chunk` of the whole log, such as
/// `r-00_000_000_000_000_009_385.wal`.
pub fn path(dir: &Path, chunk: u64) -> PathBuf {
    let mut digits = format!("{chunk:020}");
    for at in (2..digits.len()).step_by(3).rev() {
        digits.insert(at, '_');
    }
    dir.join(format!("r-{digits}.wal"))
}

/// Lists the log files in `dir`, oldest first. Each file is identified by the byte offset in the whole log at which it
/// begins.
pub fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let position = |name: &str| {
        name.strip_prefix("r-")?
            .strip_suffix(".wal")?
            .replace('_', "")
            .parse::<u64>()
            .ok()
    };
    let with_path = |e| durable::with_path(dir, &e);
    let mut chunks = Vec::new();
    for file in fs::read_dir(dir).map_err(with_path)? {
        chunks.extend(file.map_err(with_path)?.file_name().to_str().and_then(position));
    }
    chunks.sort_unstable();
    Ok(chunks)
}

/// Deletes a file. The directory is flushed, so that files disappear in order.
pub fn delete(dir: &Path, chunk: u64) -> io::Result<()> {
    let path = path(dir, chunk);
    fs::remove_file(&path).map_err(|e| durable::with_path(&path, &e))?;
    durable::sync_dir(dir)
}

/// Builds the index from all complete records. Deletes files at the end of the log that contain no complete record. Any
/// bytes after the last record are left for the writer to remove.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`]: the log is damaged or has another format. Or an error of the system.
pub fn load(dir: &Path) -> io::Result<Index> {
    let mut chunks = list(dir)?;
    let mut empty = Vec::new();
    if let Some(newest) = chunks.last() {
        drop_cache(&path(dir, *newest))?;
    }
    // Set aside files at the end that have no complete record. Never do that with the only file, which must contain the
    // vote, unless it starts at position 0 and the log is therefore new.
    while let [_, .., newest] | [newest @ 0] = chunks[..] {
        let bytes = read(&path(dir, newest))?;
        if Record::decode(&bytes).is_ok()
            || tail::classify(&bytes, 0, &Checkpoint::default()) == Tail::Damaged
        {
            break;
        }
        empty.extend(chunks.pop());
    }
    let mut index = Index::default();
    index.end = chunks.first().copied().unwrap_or(0);
    let mut last_write = None;
    for chunk in &chunks {
        let path = path(dir, *chunk);
        if *chunk != index.end {
            return Err(damaged(
                &path,
                format!(
                    "the file before it is missing, or ends at the wrong position {}",
                    index.end
                ),
            ));
        }
        let bytes = read(&path)?;
        let place = replay(&mut index, &path, bytes.clone(), Some(chunk) == chunks.last())?;
        last_write = Some((path, place.start, bytes.slice(place)));
    }
    let first = index.state.purged.next_index();
    if index.entries().start > first {
        return Err(damaged(
            dir,
            format!("entry {first} is missing, and the file with it"),
        ));
    }
    empty.into_iter().try_for_each(|chunk| delete(dir, chunk))?;
    if let Some((path, at, bytes)) = last_write {
        write_again(&path, at, &bytes)?;
    }
    Ok(index)
}

/// Flushes a file, and asks the kernel to drop its cached pages.
fn drop_cache(path: &Path) -> io::Result<()> {
    let dropped = File::open(path).and_then(|file| {
        file.sync_data()?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    });
    dropped.map_err(|e| durable::with_path(path, &e))
}

/// Writes these bytes again, so that the next flush includes them. This is needed because the kernel is free to ignore
/// [`drop_cache`].
fn write_again(path: &Path, at: usize, bytes: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).open(path);
    match file.and_then(|file| file.write_all_at(bytes, at as u64)) {
        // A copy-on-write file system needs space for this, and a node with a full disk must start.
        Err(e) if e.kind() == io::ErrorKind::StorageFull => Ok(()),
        written => written.map_err(|e| durable::with_path(path, &e)),
    }
}

/// Applies the records of one file to `index`. Returns the byte range of the records that may belong to the file's last
/// write.
pub(super) fn replay(
    index: &mut Index,
    path: &Path,
    bytes: Bytes,
    is_newest: bool,
) -> io::Result<Range<usize>> {
    let mut at = 0;
    let mut last_write = 0;
    index.begin_chunk();
    let error = loop {
        let (record, length) = match Record::decode(&bytes.slice(at..)) {
            Ok(read) => read,
            Err(error) => break error,
        };
        if !matches!(record, Record::Entry(_)) {
            last_write = at;
        }
        index
            .apply(record, length)
            .map_err(|e| damaged_record(path, at as u64, e))?;
        index.evict(index.end);
        if let Some(other) = index.state.format.filter(|format| *format != FILE_FORMAT) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                OtherFormat(other.to_string()),
            ));
        }
        at += length;
    };
    let may_end = at > 0 && (is_newest || at == bytes.len());
    match may_end.then(|| tail::classify(&bytes, at, &index.state)) {
        Some(Tail::Unused) => (),
        Some(Tail::Unfinished) => log::warn!(
            "{}: the bytes from {at} on are of a write that was not finished; removing them",
            path.display()
        ),
        Some(Tail::Damaged) | None => return Err(damaged_record(path, at as u64, error)),
    }
    Ok(last_write..at)
}

fn read(path: &Path) -> io::Result<Bytes> {
    fs::read(path)
        .map(Bytes::from)
        .map_err(|e| durable::with_path(path, &e))
}

/// Reads entries that are no longer in memory. Keeps the last file open.
#[derive(Default)]
pub struct Reader(Option<(u64, File)>);

impl Reader {
    /// Reads the entry of `length` bytes at `offset` in a file, and verifies it.
    pub fn entry(&mut self, dir: &Path, chunk: u64, offset: u64, length: usize) -> io::Result<Entry> {
        let with_path = |e| durable::with_path(&path(dir, chunk), &e);
        let file = match self.0.take() {
            Some((open, file)) if open == chunk => file,
            _ => File::open(path(dir, chunk)).map_err(with_path)?,
        };
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset).map_err(with_path)?;
        self.0 = Some((chunk, file));
        match Record::decode(&bytes.into()) {
            Ok((Record::Entry(entry), _)) => Ok(entry),
            Ok(_) => Err(damaged_record(&path(dir, chunk), offset, "it is no entry")),
            Err(error) => Err(damaged_record(&path(dir, chunk), offset, error)),
        }
    }
}

fn damaged_record(path: &Path, at: u64, why: impl Display) -> io::Error {
    damaged(path, format!("the record at byte {at} is damaged: {why}"))
}

fn damaged(path: &Path, why: String) -> io::Error {
    durable::damaged(&durable::with_path(
        path,
        &io::Error::new(io::ErrorKind::InvalidData, why),
    ))
}
