//! Reads a file that a program holds in memory as a whole, such as its settings, a key or a certificate.
//!
//! Invariant: a wrong path, such as that of a disk image or of `/dev/zero`, costs little time and memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The largest file with settings or credentials, in bytes.
pub const MAX_BYTES: u64 = 16 << 20;

/// The largest list of names or patterns, in bytes.
pub const MAX_LIST_BYTES: u64 = 256 << 20;

/// Reads a file or a pipe of at most [`MAX_BYTES`].
///
/// # Errors
/// Returns the I/O error, or `FileTooLarge`. The message includes neither the path nor any content.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?, MAX_BYTES)
}

/// Reads `source` to its end, which must come within `limit` bytes.
///
/// # Errors
/// Fails as [`read`] does.
pub fn read_from(source: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        let why = format!("is too large: such a file has at most {} MiB", limit >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_itself_is_allowed_and_an_endless_file_is_refused() {
        assert_eq!(read_from(&b"abc"[..], 3).unwrap(), b"abc");
        let error = read("/dev/zero").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "is too large: such a file has at most 16 MiB");
    }
}
