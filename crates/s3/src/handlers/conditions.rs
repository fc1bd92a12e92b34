//! Conditions and ranges, as RFC 9110 has them in sections 13 and 14.

use http::HeaderMap;
use minfs_client::ByteRange;
use minfs_client::proto::limits::MAX_CLOCK_SKEW_MS;
use s3s::dto::{Range, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use time::OffsetDateTime;

use crate::handlers::fields::{last_modified, text_of};
use crate::store::clock::now_ms;
use crate::store::conditions::{ETags, Expected};
use crate::store::error::StoreError;
use crate::store::objects::Object;

/// Whether a weak ETag can match. No object has one, but a proxy that compresses makes them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Strong,
    Weak,
}

/// The ETags in a list. Like AWS, it takes them without quotes, too.
fn etags_in(list: &str, comparison: Comparison) -> ETags {
    // A header may come twice.
    if list.split(',').all(|entry| entry.trim() == "*") {
        return ETags::Any;
    }
    let mut is_quoted = false;
    let entries = list.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let etags = entries.filter_map(|entry| {
        let etag = match entry.trim().strip_prefix("W/") {
            Some(weak) => Some(weak).filter(|_| comparison == Comparison::Weak)?,
            None => entry.trim(),
        };
        let unquoted = etag.strip_prefix('"').and_then(|etag| etag.strip_suffix('"'));
        Some(unquoted.unwrap_or(etag).to_owned())
    });
    ETags::OneOf(etags.collect())
}

/// A date in one of the three forms of HTTP, in Unix seconds.
fn seconds_in(date: &str) -> Option<i64> {
    // Only s3s takes years before 1970, and only httpdate the two old forms.
    let time = Timestamp::parse(TimestampFormat::HttpDate, date).ok();
    time.or_else(|| Some(httpdate::parse_http_date(date).ok()?.into()))
        .map(seconds)
}

pub(crate) fn seconds(time: Timestamp) -> i64 {
    OffsetDateTime::from(time).unix_timestamp()
}

/// Whether `Last-Modified` is in the future. The object was then stored while a clock was ahead, and later versions have earlier dates.
fn is_ahead(object: &Object) -> bool {
    seconds(last_modified(&object.node)) > now_ms() / 1000
}

/// The header `If-Match`.
pub(crate) fn if_match(headers: &HeaderMap) -> Option<ETags> {
    text_of(headers, "if-match").map(|list| etags_in(&list, Comparison::Strong))
}

/// The header `If-None-Match`.
pub(crate) fn if_none_match(headers: &HeaderMap) -> Option<ETags> {
    text_of(headers, "if-none-match").map(|list| etags_in(&list, Comparison::Weak))
}

/// What a write expects at its key.
pub(crate) fn expected_by(headers: &HeaderMap) -> Expected {
    match (if_match(headers), if_none_match(headers)) {
        (None, None) => Expected::Anything,
        (None, Some(ETags::Any)) => Expected::Nothing,
        (wanted, unwanted) => Expected::Tagged(wanted, unwanted),
    }
}

/// Whether the client lacks this version of the object. `prefix`: what comes before `if-` in the names of the headers. ETags
/// count more than dates, and a date that is not valid is ignored.
///
/// # Errors
/// `PreconditionFailed`
pub(crate) fn is_modified(headers: &HeaderMap, prefix: &str, object: &Object) -> S3Result<bool> {
    let text = |name: &str| text_of(headers, &format!("{prefix}{name}"));
    // While the stamps are ahead of the clock, all versions have the same date.
    let modified = seconds(last_modified(&object.node));
    let latest = modified + i64::from(modified > (now_ms() + MAX_CLOCK_SKEW_MS) / 1000);
    let is_later_than = |date: String| Some(latest > seconds_in(&date)?);
    let is_another = match text("if-match") {
        Some(list) => !etags_in(&list, Comparison::Strong).includes(&object.etag()),
        None => text("if-unmodified-since")
            .and_then(is_later_than)
            .unwrap_or(false),
    };
    if is_another {
        return Err(StoreError::ConditionFailed.into());
    }
    Ok(match text("if-none-match") {
        Some(list) => !etags_in(&list, Comparison::Weak).includes(&object.etag()),
        None => is_ahead(object) || text("if-modified-since").and_then(is_later_than).unwrap_or(true),
    })
}

/// Checks the conditions for the source of a copy, or for one end of a rename. `prefix`: as in [`is_modified`].
pub(crate) fn check_all(headers: &HeaderMap, prefix: &str, object: &Object) -> S3Result<()> {
    // No standard says to ignore these dates.
    for name in ["if-modified-since", "if-unmodified-since"] {
        if text_of(headers, &format!("{prefix}{name}")).is_some_and(|date| seconds_in(&date).is_none()) {
            return Err(s3_error!(InvalidArgument, "{prefix}{name} is not a date of HTTP"));
        }
    }
    match is_modified(headers, prefix, object)? {
        true => Ok(()),
        false => Err(StoreError::ConditionFailed.into()),
    }
}

/// The range that a read gets. `None`: the whole object, also if the header is not one valid range of bytes, or if
/// `If-Range` names another version.
pub(crate) fn range_of(headers: &HeaderMap, object: &Object) -> Option<Range> {
    let range = range_in(&text_of(headers, "range")?)?;
    let is_this_version = |validator: String| match seconds_in(&validator) {
        Some(date) => date == seconds(last_modified(&object.node)) && !is_ahead(object),
        None => etags_in(&validator, Comparison::Strong) == ETags::OneOf(vec![object.etag()]),
    };
    text_of(headers, "if-range")
        .is_none_or(is_this_version)
        .then_some(range)
}

/// The bytes that a request will get, if that is known before the object is found.
pub(crate) fn expected_range(headers: &HeaderMap) -> Option<ByteRange> {
    let range = text_of(headers, "range").filter(|_| !headers.contains_key("if-range"))?;
    let (offset, length) = match range_in(&range)? {
        Range::Suffix { length } => (None, length),
        Range::Int { first, last } => (
            Some(first),
            last.unwrap_or(u64::MAX).saturating_sub(first).saturating_add(1),
        ),
    };
    Some(ByteRange { offset, length })
}

fn range_in(header: &str) -> Option<Range> {
    let (_, ranges) = header
        .split_once('=')
        .filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    // A number that is too large is valid, and behind the end.
    let number = |digits: &str| {
        let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| digits.parse().unwrap_or(u64::MAX))
    };
    match ranges.trim_matches([' ', '\t', ',']).split_once('-')? {
        ("", length) => Some(Range::Suffix {
            length: number(length)?,
        }),
        (first, "") => Some(Range::Int {
            first: number(first)?,
            last: None,
        }),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then_some(Range::Int {
                first,
                last: Some(last),
            })
        }
    }
}
