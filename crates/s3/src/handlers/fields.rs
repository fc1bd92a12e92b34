//! Helpers for the fields and headers that many requests and responses share.

use http::{HeaderMap, StatusCode, Uri};
use minfs_client::files::time_of;
use minfs_client::proto::objects::imported::Imported;
use minfs_client::proto::v1::ObjectVersion;
use minfs_client::{Moment, Node};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{EncodingType, Owner, Timestamp};
use s3s::{S3Response, S3Result, s3_error};

use crate::store::objects::last_modified_ms;

/// The maximum number of objects in one page of a listing, as in AWS.
const MAX_KEYS: i32 = 1000;

/// The characters that `encoding-type=url` percent-encodes: all except letters, digits and the ones removed here.
const ENCODED: AsciiSet = NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

pub(crate) fn no_content<T>(output: T) -> S3Response<T> {
    S3Response::with_status(output, StatusCode::NO_CONTENT)
}

/// Returns the page size of a listing: the requested number of entries, limited to `MAX_KEYS`.
///
/// # Errors
/// Fails with `InvalidArgument` if `wanted` is negative.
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

/// Returns the value of a header, or `None` if it is missing or empty. The values of a repeated header are joined with
/// commas (RFC 9110, section 5.3).
pub(crate) fn text_of(headers: &HeaderMap, name: &str) -> Option<String> {
    let lines = headers.get_all(name).iter().filter(|line| !line.is_empty());
    let lines: Vec<_> = lines
        .map(|line| String::from_utf8_lossy(line.as_bytes()))
        .collect();
    (!lines.is_empty()).then(|| lines.join(","))
}

/// Percent-encodes a key for use in a URL.
pub(crate) fn url_encoded(text: &str) -> String {
    utf8_percent_encode(text, &ENCODED).to_string()
}

/// Returns whether XML 1.0 forbids this character, even in escaped form.
pub(crate) fn is_forbidden_in_xml(c: char) -> bool {
    c < ' ' && !matches!(c, '\t' | '\n' | '\r') || matches!(c, '\u{fffe}' | '\u{ffff}')
}

/// Replaces the characters that XML forbids. Each text of a user must pass through this before it goes into a response,
/// because s3s refuses to write a response with a control character.
pub(crate) fn for_xml(text: String) -> String {
    if text.contains(is_forbidden_in_xml) {
        text.replace(is_forbidden_in_xml, "\u{fffd}")
    } else {
        text
    }
}

/// The prefix of a pagination marker whose key is percent-encoded.
const ESCAPED_MARKER: &str = "\u{fffd}%";

/// Decodes a pagination marker into the key after which the page begins. This reverses [`Encoding::marker`].
pub(crate) fn key_of_marker(marker: Option<&String>) -> Option<String> {
    Some(match marker?.strip_prefix(ESCAPED_MARKER) {
        Some(escaped) => percent_decode_str(escaped).decode_utf8_lossy().into_owned(),
        None => marker?.clone(),
    })
}

/// Whether the client has asked for percent-encoded keys in a listing (`encoding-type=url`).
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

    /// Returns the pagination marker for the page after `key`. A key with characters that XML forbids is
    /// percent-encoded. Otherwise those characters would be replaced in the response, and the next page would skip
    /// keys.
    pub(crate) fn marker(self, key: String) -> String {
        self.of(
            if key.starts_with(ESCAPED_MARKER) || !self.0 && key.contains(is_forbidden_in_xml) {
                format!("{ESCAPED_MARKER}{}", url_encoded(&key))
            } else {
                key
            },
        )
    }

    pub(crate) fn delimiter(self, sent: Option<String>) -> Option<String> {
        sent.filter(|text| !text.is_empty()).map(|text| self.of(text))
    }

    pub(crate) fn of(self, text: String) -> String {
        if self.0 { url_encoded(&text) } else { for_xml(text) }
    }
}

/// Returns the `Owner` element of a response for the user `name`.
pub(crate) fn owner(name: &str) -> Owner {
    let name = Some(for_xml(name.to_owned()));
    Owner {
        display_name: name.clone(),
        id: name,
    }
}

/// Whether a header is there and says `true`.
pub(crate) fn is_true(headers: &HeaderMap, name: &str) -> bool {
    text_of(headers, name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Returns the names and values of the tags in the header `x-amz-tagging`, which has the form `a=b&c=d`.
pub(crate) fn tags_in(headers: &HeaderMap) -> Vec<(String, String)> {
    let header = text_of(headers, "x-amz-tagging").unwrap_or_default();
    form_urlencoded::parse(header.as_bytes()).into_owned().collect()
}

/// Returns the time at which an object, a version or a part was stored.
pub(crate) fn last_modified(node: &Node) -> Timestamp {
    time_of(last_modified_ms(node)).into()
}

/// Returns the time of the change with this stamp.
pub(crate) fn time_of_change(stamp: u64) -> Timestamp {
    time_of(Moment::of_change(stamp).unix_ms()).into()
}

/// Returns the `Last-Modified` time of a delete marker.
pub(crate) fn time_of_marker(marker: &ObjectVersion) -> Timestamp {
    match Imported::parse(&marker.imported, marker.stored) {
        Some(record) => time_of(record.modified_ms).into(),
        None => time_of_change(marker.stored),
    }
}
