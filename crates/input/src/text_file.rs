//! Small text files as editors and shells save them: certificates, keys, tokens, passwords.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Reads a file with [`decode`].
///
/// # Errors
/// Those of the system, or `InvalidData`. The message has neither the path nor content.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&fs::read(path)?).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// The text in UTF-8, or in UTF-16 with a byte order mark. Lines of the result end with `\n`. It has no byte order mark, also
/// not where files were joined. A byte that is not UTF-8 becomes U+FFFD: comments may have another encoding.
///
/// # Errors
/// The bytes are no text, or a mix of encodings.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    const NO_TEXT: &str = "is no text, or has parts in different encodings: save it as UTF-8";
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks();
        let units: Vec<_> = units.iter().copied().map(unit).collect();
        // An appended PEM block in UTF-8 would be read as Chinese text.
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
    // U+FFFE is the mark of the other byte order.
    match text.contains(|c: char| c == '\u{fffe}' || c.is_ascii_control() && !c.is_ascii_whitespace()) {
        true => Err(NO_TEXT),
        false => Ok(text
            .replace(BYTE_ORDER_MARK, "")
            .replace("\r\n", "\n")
            .replace('\r', "\n")),
    }
}
