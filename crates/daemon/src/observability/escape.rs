//! Keeps the text of users from acting on a terminal or a log viewer. Logs, the command line and the console all escape
//! the same characters.

use std::borrow::Cow;
use std::io::{self, Write};

use serde::Serialize;
use serde_json::ser::{Formatter, Serializer};

/// Returns whether `c` is a control character, separates lines, or changes the direction of the text.
fn is_active(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `text` on one line, with escapes such as `\n` and `\u{202e}` for the characters that would not show as text.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_active) {
        return text.into();
    }
    let mut escaped = String::new();
    for c in text.chars() {
        if is_active(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

/// JSON itself requires escapes only below U+0020.
struct Escaping;

impl Formatter for Escaping {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, mut text: &str) -> io::Result<()> {
        while let Some((at, c)) = text.char_indices().find(|(_, c)| is_active(*c)) {
            write!(writer, "{}\\u{:04x}", &text[..at], u32::from(c))?;
            text = &text[at + c.len_utf8()..];
        }
        writer.write_all(text.as_bytes())
    }
}

/// Writes `value` as JSON on one line, with JSON's escapes for the characters that [`printable`] escapes.
///
/// # Errors
/// Fails if `writer` fails, or if `value` has no form in JSON.
pub fn write_json(writer: impl Write, value: &impl Serialize) -> serde_json::Result<()> {
    value.serialize(&mut Serializer::with_formatter(writer, Escaping))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "ä\x1b\n\x7f\u{9b}\u{2028}\u{202e}\u{2067}\u{200f}שלום";

    #[test]
    fn text_keeps_its_letters_and_loses_its_controls() {
        assert_eq!(
            printable(NAME),
            r"ä\u{1b}\n\u{7f}\u{9b}\u{2028}\u{202e}\u{2067}\u{200f}שלום"
        );
    }

    #[test]
    fn json_has_no_controls_and_keeps_its_value() {
        let mut json = Vec::new();
        write_json(&mut json, &NAME).unwrap();
        let json = String::from_utf8(json).unwrap();
        assert!(!json.contains(is_active), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), NAME);
    }
}
