//! Reads small text files, such as certificates, keys, tokens and passwords, in the encodings and line endings that
//! common editors and shells produce.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a file with [`decode`].
///
/// # Errors
/// Returns the I/O error, or `InvalidData` if the file is not text. The message includes neither the path nor any
/// content.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Converts line endings to `\n`, and removes all byte order marks,
/// including those in the middle of concatenated files. Invalid UTF-8 becomes U+FFFD instead of an error, because
/// comments may be in another encoding.
///
/// # Errors
/// Fails if the bytes are not text, or mix several encodings.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    const NO_TEXT: &str = "is no text, or has parts in different encodings: save it as UTF-8";
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks();
        let units: Vec<_> = units.iter().copied().map(unit).collect();
        // Detect a UTF-8 PEM block that was appended to a UTF-16 file. It would otherwise decode without error, as
        // Chinese characters.
        let is_mixed = !rest.is_empty() || bytes.windows(5).any(|five| five == b"-----");
        String::from_utf16(&units)
            .ok()
            .filter(|_| !is_mixed)
            .ok_or(NO_TEXT)
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    // U+FFFE is a byte-swapped byte order mark, so a part of the file has the opposite byte order.
    match text.contains(|c: char| c == '\u{fffe}' || c.is_ascii_control() && !c.is_ascii_whitespace()) {
        true => Err(NO_TEXT),
        false => Ok(text
            .replace(BYTE_ORDER_MARK, "")
            .replace("\r\n", "\n")
            .replace('\r', "\n")),
    }
}
