//! Detects and repairs damage in the small files of a data directory, such as a DataServer's id.
//!
//! Each file's CRC-32C is stored in an extended attribute, so the content stays unchanged for earlier releases and text
//! editors. On a file system without extended attributes, the files have no checksum.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use minfs_input::small_file;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

const ATTRIBUTE: &str = "user.minfs.crc32c";

/// The attribute that stores the file's modification time from when the checksum was recorded. It tells an edit from
/// damage: an editor changes the modification time, and a failing disk does not.
const MODIFIED: &str = "user.minfs.mtime";

/// Only files smaller than this are repaired. In a larger file, the search for a flipped bit would take too long.
const MAX_BYTES: usize = 4096;

/// Stores the checksum of `content` in an extended attribute of `file`, if the file system supports that.
pub fn record(file: &File, content: &[u8]) {
    record_at(file, content, &modified(file).unwrap_or_default());
}

fn record_at(file: &File, content: &[u8], modified: &[u8]) {
    // Write the checksum before the time. Otherwise a crash in between would leave the new time with the old checksum,
    // and an edit would look like damage.
    let _ = fsetxattr(file, ATTRIBUTE, &checksum_of(content), XattrFlags::empty())
        .and_then(|()| fsetxattr(file, MODIFIED, modified, XattrFlags::empty()));
}

fn checksum_of(content: &[u8]) -> [u8; 4] {
    crc32c::crc32c(content).to_be_bytes()
}

fn modified(file: &File) -> Option<Vec<u8>> {
    let known = file.metadata().ok()?;
    Some([known.mtime().to_be_bytes(), known.mtime_nsec().to_be_bytes()].concat())
}

/// An open file with its content and its stored checksum.
struct ChecksummedFile {
    file: File,
    content: Vec<u8>,
    /// The stored checksum, or `None` if the file has none yet.
    checksum: Option<[u8; 4]>,
    /// The file's modification time, taken before the content was read.
    modified: Vec<u8>,
}

impl ChecksummedFile {
    fn read(path: &Path) -> Option<ChecksummedFile> {
        let file = File::open(path).ok()?;
        let mut stored = [0; 4];
        let modified = modified(&file)?;
        let content = small_file::read_from(&file, small_file::MAX_BYTES).ok()?;
        let has_one = fgetxattr(&file, ATTRIBUTE, &mut stored) == Ok(stored.len());
        Some(ChecksummedFile {
            file,
            content,
            checksum: has_one.then_some(stored),
            modified,
        })
    }

    fn differs(&self) -> bool {
        self.checksum
            .is_some_and(|stored| stored != checksum_of(&self.content))
    }

    fn is_damaged(&self) -> bool {
        let mut recorded = [0; 16];
        let length = fgetxattr(&self.file, MODIFIED, &mut recorded).unwrap_or(0);
        self.differs() && recorded[..length] == self.modified
    }

    /// Accepts the current content as correct by storing its checksum.
    fn accept(&self) {
        record_at(&self.file, &self.content, &self.modified);
    }

    /// Searches for a single flipped bit that explains the checksum mismatch, and tries to correct it in the file.
    /// Returns a warning if there is such a bit, and `None` otherwise.
    fn repair(&self, path: &Path) -> Option<String> {
        let mut content = self.content.clone();
        let shown = path.display();
        let bits = if content.len() < MAX_BYTES {
            8 * content.len()
        } else {
            0
        };
        for bit in 0..bits {
            let at = bit / 8;
            let mask = 1 << (bit % 8);
            content[at] ^= mask;
            if self.checksum == Some(checksum_of(&content)) {
                let repaired = File::options().write(true).open(path).and_then(|file| {
                    file.write_all_at(&content[at..=at], at as u64)?;
                    record(&file, &content);
                    file.sync_all()
                });
                return Some(match repaired {
                    Ok(()) => format!("{shown} had a flipped bit, and was repaired: check its disk"),
                    Err(error) => format!("{shown} has a flipped bit, and cannot be repaired: {error}"),
                });
            }
            content[at] ^= mask;
        }
        None
    }
}

/// Verifies a file's checksum, and repairs the file if a single bit has flipped. Call this before reading the file.
/// Returns a warning if the checksum did not match.
///
/// A larger difference is left in place, because an operator may have edited the file. The caller must validate the
/// content itself.
pub fn verify(path: &Path) -> Option<String> {
    let checked = ChecksummedFile::read(path)?;
    if checked.checksum.is_none() {
        checked.accept();
    }
    checked.differs().then(|| {
        checked.repair(path).unwrap_or_else(|| {
            checked.accept();
            let path = path.display();
            format!("{path} does not match its checksum: if nobody has edited it, check its disk")
        })
    })
}

/// Checks a file that operators are meant to edit, such as the settings. An edit is accepted silently, even one of a single bit.
/// Returns a warning if the file [is damaged](is_damaged).
pub fn verify_editable(path: &Path) -> Option<String> {
    let checked = ChecksummedFile::read(path)?;
    if !checked.is_damaged() {
        checked.accept();
        return None;
    }
    let warning = || {
        format!(
            "{} is damaged: it has changed without an edit. Check its disk",
            path.display()
        )
    };
    Some(checked.repair(path).unwrap_or_else(warning))
}

/// Whether the content of a file has changed, although its time of modification has not.
pub fn is_damaged(path: &Path) -> bool {
    ChecksummedFile::read(path).is_some_and(|checked| checked.is_damaged())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_flipped_bit_is_repaired_and_an_edit_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("id");
        let content = b"disk2\n";
        crate::disk::durable::replace_file(&path, content).unwrap();
        if rustix::fs::getxattr(&path, ATTRIBUTE, &mut [0; 4]) == Err(rustix::io::Errno::OPNOTSUPP) {
            return eprintln!("SKIPPED: the temporary directory has no extended attributes");
        }
        assert_eq!(verify(&path), None);
        for bit in 0..8 * content.len() {
            let mut damaged = *content;
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            assert!(verify(&path).unwrap().contains("was repaired"), "{bit}");
            assert_eq!(fs::read(&path).unwrap(), content);
        }
        fs::write(&path, "edited\n").unwrap();
        assert!(verify(&path).unwrap().contains("does not match"));
        assert_eq!(
            (verify(&path), fs::read(&path).unwrap()),
            (None, b"edited\n".to_vec())
        );

        let change = |content: &str, seconds| {
            fs::write(&path, content).unwrap();
            let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            File::open(&path).unwrap().set_modified(time).unwrap();
            (
                verify_editable(&path).is_some(),
                fs::read_to_string(&path).unwrap(),
            )
        };
        assert_eq!(change("keep: 7d", 1), (false, "keep: 7d".to_owned()));
        assert_eq!(change("keep: 3d", 2), (false, "keep: 3d".to_owned()));
        assert_eq!(change("keep", 2), (true, "keep".to_owned()));
        assert!(is_damaged(&path));
        assert_eq!(change("keep: 7d", 2), (true, "keep: 3d".to_owned()));
    }
}
