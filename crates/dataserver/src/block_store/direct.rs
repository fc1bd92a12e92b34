//! Appends to a file with `O_DIRECT`. That saves CPU time: allocating page cache pages costs more than copying into an
//! aligned buffer, and data in a [`Buffer`] needs no copy at all.
//!
//! Invariant: the file ends up with the same bytes as with ordinary writes. Ordinary writes are the fallback if the
//! file system rejects `O_DIRECT`, or if [`WRITERS`] has no free permit.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Write};
use std::sync::LazyLock;

use bytes::{Buf, Bytes};
use minfs_daemon::host::capacity::depth;
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::buffers::Buffer;
use super::write::write_all;

/// The number of buffers that are collected for one write. Smaller writes would cause too many seeks on a hard disk.
const BUFFERS: usize = 4;

/// Limits the number of concurrent `O_DIRECT` writers, and so the memory of their buffers.
static WRITERS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(depth(32)));

/// An `O_DIRECT` writer, with the data that it has not written to the file yet.
pub(super) struct Direct {
    full: Vec<Bytes>,
    /// The partly filled buffer that follows `full`, and the number of bytes in it.
    begun: Option<(Buffer, usize)>,
    _permit: SemaphorePermit<'static>,
}

impl std::fmt::Debug for Direct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Direct({} full buffers)", self.full.len())
    }
}

impl Direct {
    /// Switches an empty file to `O_DIRECT`. Returns `None` if the caller must use ordinary writes.
    pub fn begin(file: &File) -> Option<Direct> {
        let direct = Direct {
            full: Vec::new(),
            begun: None,
            _permit: WRITERS.try_acquire().ok()?,
        };
        fcntl_setfl(file, OFlags::DIRECT).ok().map(|()| direct)
    }

    pub fn append(&mut self, file: &File, mut data: Bytes) -> io::Result<()> {
        while !data.is_empty() {
            let is_aligned = data.as_ptr().addr().is_multiple_of(Buffer::ALIGNMENT);
            if self.begun.is_none() && is_aligned && data.len() >= Buffer::SIZE {
                self.full.push(data.split_to(Buffer::SIZE));
            } else {
                let (mut buffer, at) = self.begun.take().unwrap_or_else(|| (Buffer::of(Buffer::SIZE), 0));
                let end = Buffer::SIZE.min(at + data.len());
                data.copy_to_slice(&mut buffer[at..end]);
                if end == Buffer::SIZE {
                    self.full.push(buffer.freeze());
                } else {
                    self.begun = Some((buffer, end));
                }
            }
            if self.full.len() == BUFFERS {
                self.write(file)?;
            }
        }
        Ok(())
    }

    /// Writes the remaining data and turns `O_DIRECT` off, so that ordinary writes can follow.
    pub fn end(mut self, file: &File) -> io::Result<()> {
        let (buffer, filled) = self.begun.take().unwrap_or_else(|| (Buffer::of(0), 0));
        let mut rest = buffer.freeze().slice(..filled);
        self.full.push(rest.split_to(filled - filled % Buffer::ALIGNMENT));
        self.write(file)?;
        fcntl_setfl(file, OFlags::empty())?;
        write_all(file, &[rest])
    }

    fn write(&mut self, mut file: &File) -> io::Result<()> {
        let mut pieces = std::mem::take(&mut self.full);
        let slices = Vec::from_iter(pieces.iter().map(|piece| IoSlice::new(piece)));
        let mut written = match file.write_vectored(&slices) {
            // Some file systems accept `O_DIRECT`, but then reject the write. Fall back to ordinary writes below.
            Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Interrupted) => 0,
            written => written?,
        };
        for piece in &mut pieces {
            written -= piece.split_to(written.min(piece.len())).len();
        }
        if pieces.iter().any(|piece| !piece.is_empty()) {
            fcntl_setfl(file, OFlags::empty())?;
        }
        write_all(file, &pieces)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_all_bytes_also_if_direct_writes_are_refused() {
        const SIZE: usize = BUFFERS * Buffer::SIZE;
        static ONE: Semaphore = Semaphore::const_new(1);
        let data = Vec::from_iter((0..2 * SIZE + 5000).map(|n| (n % 251) as u8));
        // If the file already contains one byte, every following write is misaligned.
        for (before, length) in [(0, 0), (0, 100), (0, SIZE), (0, data.len()), (1, data.len())] {
            for size in [70_001, 200_000, Buffer::SIZE] {
                let mut file = tempfile::NamedTempFile::new().unwrap();
                file.write_all(&data[..before]).unwrap();
                let mut direct = Direct {
                    full: Vec::new(),
                    begun: None,
                    _permit: ONE.try_acquire().unwrap(),
                };
                let _ = fcntl_setfl(file.as_file(), OFlags::DIRECT);
                for piece in data[before..length].chunks(size) {
                    let mut buffer = Buffer::of(piece.len());
                    buffer.copy_from_slice(piece);
                    direct.append(file.as_file(), buffer.freeze()).unwrap();
                }
                direct.end(file.as_file()).unwrap();
                file.write_all(b"end").unwrap();
                assert!(std::fs::read(file.path()).unwrap() == [&data[..length], b"end"].concat());
            }
        }
    }
}
