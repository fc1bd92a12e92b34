//! Appends to a file with `O_DIRECT`, from buffers that are reused. New pages of the page cache cost more CPU time than the copy.
//!
//! Invariant: the file gets the same bytes as with plain writes. Those are used where a file system refuses `O_DIRECT`, and
//! while all buffers are taken.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{OFlags, fcntl_setfl};

/// The bytes of one write. Smaller ones would cost a hard disk too many seeks.
const SIZE: usize = 1 << 20;

/// Enough for the sectors of all usual disks.
const ALIGNMENT: usize = 4096;

/// The most buffers of the process.
const BUFFERS: usize = 32;

/// The buffers that are not in use, and how many were made.
static POOL: Mutex<(Vec<Vec<u8>>, usize)> = Mutex::new((Vec::new(), 0));

/// The bytes behind the last write.
pub(super) struct Direct {
    memory: Vec<u8>,
    filled: usize,
}

impl std::fmt::Debug for Direct {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Direct({} bytes)", self.filled)
    }
}

impl Drop for Direct {
    fn drop(&mut self) {
        let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
        pool.0.push(std::mem::take(&mut self.memory));
    }
}

impl Direct {
    /// For an empty file. `None`: use plain writes.
    pub fn begin(file: &File) -> Option<Direct> {
        let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
        let memory = pool.0.pop().or_else(|| {
            (pool.1 < BUFFERS).then(|| pool.1 += 1)?;
            Some(vec![0; SIZE + ALIGNMENT])
        })?;
        drop(pool);
        let direct = Direct { memory, filled: 0 };
        fcntl_setfl(file, OFlags::DIRECT).ok().map(|()| direct)
    }

    fn buffer(&mut self) -> &mut [u8] {
        let start = self.memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        &mut self.memory[start..start + SIZE]
    }

    pub fn append(&mut self, file: &File, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let (at, length) = (self.filled, data.len().min(SIZE - self.filled));
            self.buffer()[at..at + length].copy_from_slice(&data[..length]);
            (self.filled, data) = (at + length, &data[length..]);
            if self.filled == SIZE {
                self.write(file)?;
            }
        }
        Ok(())
    }

    /// Writes the rest. Plain writes can follow.
    pub fn end(mut self, file: &File) -> io::Result<()> {
        self.write(file)?;
        Ok(fcntl_setfl(file, OFlags::empty())?)
    }

    fn write(&mut self, mut file: &File) -> io::Result<()> {
        let filled = std::mem::take(&mut self.filled);
        let (data, whole) = (&self.buffer()[..filled], filled - filled % ALIGNMENT);
        let written = match file.write(&data[..whole]) {
            // Some file systems take the flag, and refuse the write.
            Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::Interrupted) => 0,
            written => written?,
        };
        if written < filled {
            fcntl_setfl(file, OFlags::empty())?;
        }
        file.write_all(&data[written..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_all_bytes_also_if_direct_writes_are_refused() {
        let data = Vec::from_iter((0..2 * SIZE + 5000).map(|n| (n % 251) as u8));
        // Behind a byte of its own, no write is aligned.
        for (before, length) in [(0, 0), (0, 100), (0, SIZE), (0, data.len()), (1, data.len())] {
            let mut file = tempfile::NamedTempFile::new().unwrap();
            file.write_all(&data[..before]).unwrap();
            let mut direct = Direct {
                memory: vec![0; SIZE + ALIGNMENT],
                filled: 0,
            };
            let _ = fcntl_setfl(file.as_file(), OFlags::DIRECT);
            for piece in data[before..length].chunks(70_001) {
                direct.append(file.as_file(), piece).unwrap();
            }
            direct.end(file.as_file()).unwrap();
            file.write_all(b"end").unwrap();
            assert!(std::fs::read(file.path()).unwrap() == [&data[..length], b"end"].concat());
        }
    }
}
