//! Checksums of the small files in a data directory, such as a DataServer's id.
//!
//! The CRC-32C of a file is in an extended attribute, so earlier releases and editors see the same bytes. A file system without such
//! attributes keeps no checksum.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

const ATTRIBUTE: &str = "user.minfs.crc32c";

/// In a larger file, the search for a flipped bit would take long.
const MAX_BYTES: u64 = 4096;

/// Gives a file the checksum of its `content`, if its file system can keep one.
pub fn record(file: &File, content: &[u8]) {
    let checksum = crc32c::crc32c(content).to_be_bytes();
    let _ = fsetxattr(file, ATTRIBUTE, &checksum, XattrFlags::empty());
}

/// Checks a file before it is read, and repairs a flipped bit. Returns a warning if the file was not as it was written.
///
/// A larger difference stays, because operators may edit these files. The reader judges that content.
pub fn verify(path: &Path) -> Option<String> {
    let (file, mut content, mut stored) = (File::open(path).ok()?, Vec::new(), [0; 4]);
    let length = (&file).take(MAX_BYTES).read_to_end(&mut content).ok()?;
    if length as u64 == MAX_BYTES {
        return None;
    }
    if fgetxattr(&file, ATTRIBUTE, &mut stored) != Ok(stored.len()) {
        record(&file, &content);
        return None;
    }
    let fits = |content: &[u8]| crc32c::crc32c(content).to_be_bytes() == stored;
    if fits(&content) {
        return None;
    }
    let shown = path.display();
    for bit in 0..8 * length {
        let (at, mask) = (bit / 8, 1 << (bit % 8));
        content[at] ^= mask;
        if fits(&content) {
            let repaired = File::options().write(true).open(path).and_then(|file| {
                file.write_all_at(&content[at..=at], at as u64)
                    .and_then(|()| file.sync_data())
            });
            return Some(match repaired {
                Ok(()) => format!("{shown} had a flipped bit, and was repaired: check its disk"),
                Err(error) => format!("{shown} has a flipped bit, and cannot be repaired: {error}"),
            });
        }
        content[at] ^= mask;
    }
    record(&file, &content);
    Some(format!(
        "{shown} does not match its checksum: if nobody has edited it, check its disk"
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_flipped_bit_is_repaired_and_an_edit_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (path, content) = (dir.path().join("id"), b"disk2\n");
        crate::durable::replace_file(&path, content).unwrap();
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
    }
}
