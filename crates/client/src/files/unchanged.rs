//! Detects that a local file changes while it is read. The bytes read could otherwise be a mix of old and new content.
//!
//! A write normally updates the file's ctime, which no program can set back. Writes through a memory mapping, and
//! writes within one tick of the file system's clock, may leave the ctime unchanged. Both can only happen soon after an
//! earlier write, so a recently written file is read a second time and compared.

use std::fs::{File, Metadata};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use super::local_path::time_of;

/// A file that was changed within this time is read twice. Linux flushes a mapped page after about 30 s, and the next
/// write to that page then updates the file's times again.
const RECENT: Duration = Duration::from_mins(1);

/// A reader for a regular file that returns an error instead of end-of-file if the file changed while it was read.
pub(super) struct Unchanged {
    file: File,
    opened: Metadata,
    /// The CRC-32C of the bytes read so far, or `None` if the file needs no second read.
    crc32c: Option<u32>,
}

impl Unchanged {
    /// Wraps `file`. `opened` must be the file's metadata from before the first read.
    pub(super) fn new(file: File, opened: Metadata) -> Self {
        let age = time_of(opened.ctime().saturating_mul(1000)).elapsed();
        let crc32c = age.map_or(true, |age| age < RECENT).then_some(0);
        Self { file, opened, crc32c }
    }

    fn check(&mut self) -> io::Result<()> {
        if !is_unchanged(&self.opened, &self.file.metadata()?) {
            return Err(changed());
        }
        let Some(first) = self.crc32c.take() else {
            return Ok(());
        };
        self.file.rewind()?;
        let length = self.opened.len().clamp(1, 256 << 10);
        let mut second = 0;
        let mut buffer = vec![0; length as usize];
        let mut again = (&self.file).take(self.opened.len());
        loop {
            match again.read(&mut buffer)? {
                0 if second == first => return Ok(()),
                0 => return Err(changed()),
                length => second = crc32c::crc32c_append(second, &buffer[..length]),
            }
        }
    }
}

impl Read for Unchanged {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read(buffer)?;
        if length == 0 && !buffer.is_empty() {
            self.check()?;
        }
        if let Some(crc32c) = &mut self.crc32c {
            *crc32c = crc32c::crc32c_append(*crc32c, &buffer[..length]);
        }
        Ok(length)
    }
}

/// Returns whether the metadata shows that the file was not written. A new ctime is ignored if the file was unlinked,
/// because replacing a file changes its ctime but not its content.
pub(super) fn is_unchanged(before: &Metadata, after: &Metadata) -> bool {
    let content = |it: &Metadata| (it.len(), it.mtime(), it.mtime_nsec());
    let ctime = |it: &Metadata| (it.ctime(), it.ctime_nsec());
    content(before) == content(after) && (ctime(before) == ctime(after) || after.nlink() == 0)
}

fn changed() -> io::Error {
    io::Error::other("the file changed while it was read")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use super::*;

    /// Reads a file of eight bytes. `meanwhile` runs after the first four.
    fn read_with(meanwhile: impl FnOnce(&Path, &mut Unchanged)) -> io::Result<String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        fs::write(&path, "oldoldol").unwrap();
        let file = File::open(&path).unwrap();
        let opened = file.metadata().unwrap();
        let mut source = Unchanged::new(file, opened);
        source.read_exact(&mut [0; 4]).unwrap();
        meanwhile(&path, &mut source);
        io::read_to_string(source)
    }

    fn overwrite(path: &Path) {
        let file = File::options().write(true).open(path).unwrap();
        let time = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(b"newnewne", 0).unwrap();
        file.set_modified(time).unwrap();
    }

    #[test]
    fn a_write_is_noticed_by_the_ctime_if_size_and_mtime_are_the_same() {
        let read = read_with(|path, source| {
            source.crc32c = None;
            // The clock of a file system may be coarse.
            let ctime = |it: &Metadata| (it.ctime(), it.ctime_nsec());
            while ctime(&fs::metadata(path).unwrap()) == ctime(&source.opened) {
                overwrite(path);
            }
        });
        assert_eq!(read.unwrap_err().to_string(), changed().to_string());
    }

    #[test]
    fn a_write_that_changes_no_time_is_noticed_by_the_second_reading() {
        let read = read_with(|path, source| {
            overwrite(path);
            source.opened = fs::metadata(path).unwrap();
        });
        assert_eq!(read.unwrap_err().to_string(), changed().to_string());
    }

    #[test]
    fn a_file_that_another_one_replaces_is_read_whole() {
        let read = read_with(|path, _| {
            fs::write(path.with_file_name("g"), "new").unwrap();
            fs::rename(path.with_file_name("g"), path).unwrap();
        });
        assert_eq!(read.unwrap(), "ldol");
    }
}
