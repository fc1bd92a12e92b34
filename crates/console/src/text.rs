//! Formats sizes, times and names for the pages. The templates HTML-escape all results, except [`Time`] and [`Icon`].

use std::fmt;

use askama::filters::HtmlSafe;
use chrono::{DateTime, Utc};
use encoding_rs::{UTF_8, WINDOWS_1252};
use minfs_client::Moment;
pub(crate) use minfs_daemon::observability::escape::printable as shown;
use unicode_normalization::UnicodeNormalization;

/// Formats a size, such as `1.5 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB", "TiB", "PiB"] {
        if value < 1023.5 {
            let decimals = usize::from(unit != "B" && value < 99.95);
            return format!("{value:.decimals$} {unit}");
        }
        value /= 1024.0;
    }
    format!("{value:.1} EiB")
}

/// Formats a number with thousands separators, such as `1,000`.
pub(crate) fn number(number: u64) -> String {
    let mut digits = number.to_string();
    for position in (1..digits.len()).rev().skip(2).step_by(3) {
        digits.insert(position, ',');
    }
    digits
}

/// Formats a count with its noun, such as `1 item` or `2 items`.
pub(crate) fn count(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", number(count), if count == 1 { "" } else { "s" })
}

/// Normalizes a name for comparison with a filter: lower case, in Unicode form NFC.
pub(crate) fn folded(name: &str) -> String {
    if name.is_ascii() {
        name.to_ascii_lowercase()
    } else {
        name.to_lowercase().nfc().collect()
    }
}

/// Decodes the content of a file as text. Returns `None` if the content is binary.
pub(crate) fn decode(bytes: &[u8]) -> Option<String> {
    // A log may contain a bad byte, and a preview may end in the middle of a character. So assume UTF-8 if at least
    // half of the non-ASCII sequences are valid.
    let bad = bytes.utf8_chunks().filter(|chunk| !chunk.invalid().is_empty());
    let valid = bytes.utf8_chunks().flat_map(|chunk| chunk.valid().chars());
    let is_utf8 = valid.filter(|c| !c.is_ascii()).count() >= bad.count();
    // A byte order mark overrides the encoding.
    let (text, ..) = if is_utf8 { UTF_8 } else { WINDOWS_1252 }.decode(bytes);
    let is_binary = |c: char| c.is_ascii_control() && !"\t\n\r\x0c\x1b\x08".contains(c);
    (!text.contains(is_binary)).then(|| text.into_owned())
}

/// A time in Unix milliseconds. It is shown in UTC, and the page's script turns it into the browser's zone.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time(pub i64);

impl Time {
    pub(crate) fn now() -> Time {
        Time(Utc::now().timestamp_millis())
    }

    pub(crate) fn of_change(stamp: u64) -> Time {
        Time(Moment::of_change(stamp).unix_ms())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::from_timestamp_millis(self.0).unwrap_or_default();
        let exact = time.format("%FT%T%.3fZ");
        let shown = time.format("%F %T UTC");
        write!(f, r#"<time datetime="{exact}">{shown}</time>"#)
    }
}

impl HtmlSafe for Time {}

/// An icon, identified by the name of its SVG symbol in `icons.html`.
pub(crate) struct Icon(pub &'static str);

impl fmt::Display for Icon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.0;
        write!(
            f,
            r##"<svg class="icon i-{name}" aria-hidden="true"><use href="#i-{name}"/></svg>"##
        )
    }
}

impl HtmlSafe for Icon {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_numbers() {
        let sizes = [0, 1023, 1024, 1536, (1 << 20) - 1, 150 << 30, u64::MAX].map(size);
        assert_eq!(
            sizes,
            [
                "0 B", "1023 B", "1.0 KiB", "1.5 KiB", "1.0 MiB", "150 GiB", "16.0 EiB"
            ]
        );
        assert_eq!(
            [0, 999, 1000, 123_456, 1_234_567].map(number),
            ["0", "999", "1,000", "123,456", "1,234,567"]
        );
    }

    #[test]
    fn a_name_cannot_hide_its_end() {
        assert_eq!(shown("photo\u{202e}gpj.exe\n"), r"photo\u{202e}gpj.exe\n");
        assert_eq!(shown("Café 'a'"), "Café 'a'");
    }

    #[test]
    fn text_is_read_as_people_save_it() {
        for saved in [
            &b"caf\xc3\xa9!"[..],
            b"\xef\xbb\xbfcaf\xc3\xa9!",
            b"caf\xe9!",
            b"\xff\xfec\0a\0f\0\xe9\0!\0",
            b"\xfe\xff\0c\0a\0f\0\xe9\0!",
        ] {
            assert_eq!(decode(saved).as_deref(), Some("café!"), "{saved:?}");
        }
        assert_eq!(decode(b"\x7fELF\0"), None);
    }

    #[test]
    fn only_text_that_is_mostly_not_utf8_is_windows_1252() {
        for (saved, text) in [
            (&b"12,50 \x80 \x93net\x94"[..], "12,50 € “net”"),
            (b"caf\xe9", "café"),
            (b"\xdf\xab K\xf6ln \x80", "ß« Köln €"),
            (b"K\xc3\xb6ln \xff", "Köln \u{fffd}"),
            (b"K\xc3\xb6ln \xe2\x82", "Köln \u{fffd}"),
        ] {
            assert_eq!(decode(saved).as_deref(), Some(text));
        }
    }

    #[test]
    fn a_filter_ignores_case_and_how_accents_are_stored() {
        assert_eq!(["MA\u{308}RZ", "M\u{e4}rz"].map(folded), ["m\u{e4}rz"; 2]);
    }
}
