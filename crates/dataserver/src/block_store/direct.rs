//! Appends to a file with `O_DIRECT`. New pages of the page cache cost more CPU time than a copy, and a [`Buffer`] needs no copy.
//!
//! Invariant: the file gets the same bytes as with plain writes. Those are used where a file system refuses `O_DIRECT`, and
//! while [`WRITERS`] has no permit.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Write};

use bytes::{Buf, Bytes};
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::buffers::Buffer;
use super::write::write_all;

/// The buffers of one write. Smaller writes would cost a hard disk too many seeks.
const BUFFERS: usize = 4;

/// Limits the memory of the bytes that wait for their write.
static WRITERS: Semaphore = Semaphore::const_new(32);

/// The bytes behind the last write.
pub(super) struct Direct {
    full: Vec<Bytes>,
    /// The buffer behind them, and how much of it is filled.
    begun: Option<(Buffer, usize)>,
    _permit: SemaphorePermit<'static>,
}

impl std::fmt::Debug for Direct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Direct({} full buffers)", self.full.len())
    }
}

impl Direct {
    /// For an empty file. `None`: use plain writes.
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
                match end == Buffer::SIZE {
                    true => self.full.push(buffer.freeze()),
                    false => self.begun = Some((buffer, end)),
                }
            }
            if self.full.len() == BUFFERS {
                self.write(file)?;
            }
        }
        Ok(())
    }

    /// Writes the rest. Plain writes can follow.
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
            // Some file systems take the flag, and refuse the write.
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
        // Behind a byte of its own, no write is aligned.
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
