//! Reads small text files, such as certificates, keys, tokens and passwords, in the encodings and line endings that
//! common editors and shells produce.

use std::io::{self, ErrorKind};
use std::path::Path;

use encoding_rs::UTF_8;

use crate::small_file;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a [small file](small_file) with [`decode`].
///
/// # Errors
/// Returns the I/O error, or `InvalidData` if the file is not text. The message includes neither the path nor any
/// content.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&small_file::read(path)?).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Converts line endings to `\n`, and removes all byte order marks,
/// including those in the middle of concatenated files. Invalid UTF-8 becomes U+FFFD instead of an error, because
/// comments may be in another encoding.
///
/// The key of an encrypted backup is derived from the result, or from the bytes if this function fails. So neither the
/// result nor the set of refused files may ever change.
///
/// # Errors
/// Fails if the bytes are not text, or mix several encodings.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    // A PEM block in UTF-8 that was appended to a file in UTF-16 may decode without an error, as Chinese characters.
    let is_mixed = encoding != UTF_8 && (is_malformed || bytes.windows(5).any(|five| five == b"-----"));
    // U+FFFE is a byte order mark in the opposite byte order.
    let is_binary = |c: char| c == '\u{fffe}' || c.is_ascii_control() && !c.is_ascii_whitespace();
    if is_mixed || text.contains(is_binary) {
        return Err("is no text, or has parts in different encodings: save it as UTF-8");
    }
    Ok(text
        .replace(BYTE_ORDER_MARK, "")
        .replace("\r\n", "\n")
        .replace('\r', "\n"))
}
