//! Fields that many requests and answers have.

use http::{HeaderMap, Uri};
use minfs_client::files::time_of;
use minfs_client::{Moment, Node};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{EncodingType, Owner, Timestamp};
use s3s::{S3Result, s3_error};

use crate::store::objects::last_modified_ms;

/// The most objects of one answer, as in AWS.
const MAX_KEYS: i32 = 1000;

/// What `encoding-type=url` leaves as it is.
const ENCODED: AsciiSet = NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

/// The number of objects that a request wants.
///
/// # Errors
/// `InvalidArgument` for a negative number.
pub(crate) fn limit(wanted: Option<i32>) -> S3Result<i32> {
    match wanted.unwrap_or(MAX_KEYS) {
        ..0 => Err(s3_error!(
            InvalidArgument,
            "the number of keys must not be negative"
        )),
        wanted => Ok(wanted.min(MAX_KEYS)),
    }
}

/// The names and values in the query of a request.
pub(crate) fn parameters_of(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// The value of a header. Several lines are one list (RFC 9110, section 5.3). `None`: it is missing or empty.
pub(crate) fn text_of(headers: &HeaderMap, name: &str) -> Option<String> {
    let lines = headers.get_all(name).iter().filter(|line| !line.is_empty());
    let lines: Vec<_> = lines
        .map(|line| String::from_utf8_lossy(line.as_bytes()))
        .collect();
    (!lines.is_empty()).then(|| lines.join(","))
}

/// A key as it is in a URL.
pub(crate) fn url_encoded(text: &str) -> String {
    utf8_percent_encode(text, &ENCODED).to_string()
}

/// Whether XML 1.0 lacks this character. It cannot be escaped either.
pub(crate) fn is_forbidden_in_xml(c: char) -> bool {
    c < ' ' && !matches!(c, '\t' | '\n' | '\r') || matches!(c, '\u{fffe}' | '\u{ffff}')
}

/// Begins a marker that has its key in percent-encoding.
const ESCAPED_MARKER: &str = "\u{fffd}%";

/// The key behind which a page begins. See [`Encoding::marker`].
pub(crate) fn key_of_marker(marker: Option<&String>) -> Option<String> {
    Some(match marker?.strip_prefix(ESCAPED_MARKER) {
        Some(escaped) => percent_decode_str(escaped).decode_utf8_lossy().into_owned(),
        None => marker?.clone(),
    })
}

/// Texts as the client wants them.
#[derive(Clone, Copy)]
pub(crate) struct Encoding(bool);

impl Encoding {
    pub(crate) fn new(wanted: Option<&EncodingType>) -> S3Result<Self> {
        match wanted.map(EncodingType::as_str) {
            None => Ok(Self(false)),
            Some(EncodingType::URL) => Ok(Self(true)),
            Some(other) => Err(s3_error!(InvalidArgument, "unknown encoding type: {other}")),
        }
    }

    /// The marker for the page behind `key`. XML replaces some characters, and the next page would leave out keys then.
    pub(crate) fn marker(self, key: String) -> String {
        self.of(
            match key.starts_with(ESCAPED_MARKER) || !self.0 && key.contains(is_forbidden_in_xml) {
                true => format!("{ESCAPED_MARKER}{}", url_encoded(&key)),
                false => key,
            },
        )
    }

    pub(crate) fn of(self, text: String) -> String {
        match self.0 {
            true => url_encoded(&text),
            false => text,
        }
    }
}

/// A user as the owner of something.
pub(crate) fn owner(name: &str) -> Owner {
    Owner {
        display_name: Some(name.to_owned()),
        id: Some(name.to_owned()),
    }
}

/// Whether a header is there and says `true`.
pub(crate) fn is_true(headers: &HeaderMap, name: &str) -> bool {
    text_of(headers, name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// The names and values in the header `x-amz-tagging`: `a=b&c=d`.
pub(crate) fn tags_in(headers: &HeaderMap) -> Vec<(String, String)> {
    let header = text_of(headers, "x-amz-tagging").unwrap_or_default();
    form_urlencoded::parse(header.as_bytes()).into_owned().collect()
}

/// When an object, a version or a part was stored.
pub(crate) fn last_modified(node: &Node) -> Timestamp {
    time_of(last_modified_ms(node)).into()
}

/// When the change with this stamp was made.
pub(crate) fn time_of_change(stamp: u64) -> Timestamp {
    time_of(Moment::of_change(stamp).unix_ms()).into()
}
