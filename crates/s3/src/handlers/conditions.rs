//! Conditional requests and byte ranges, as specified in sections 13 and 14 of RFC 9110.

use http::HeaderMap;
use minfs_client::ByteRange;
use minfs_client::proto::limits::MAX_CLOCK_SKEW_MS;
use s3s::dto::{Range, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use time::OffsetDateTime;

use crate::handlers::fields::{last_modified, text_of};
use crate::store::clock::now_ms;
use crate::store::conditions::{ETags, WritePrecondition};
use crate::store::error::StoreError;
use crate::store::objects::Object;

/// Whether a weak ETag (`W/"..."`) can match. The gateway issues only strong ETags, but a compressing proxy turns them
/// into weak ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Strong,
    Weak,
}

/// Parses a comma-separated list of ETags. As in AWS, the quotes around an ETag are optional.
fn etags_in(list: &str, comparison: Comparison) -> ETags {
    // A repeated header is joined with commas, so `*,*` also means any ETag.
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
            Some(weak) => (comparison == Comparison::Weak).then_some(weak)?,
            None => entry.trim(),
        };
        let unquoted = etag.strip_prefix('"').and_then(|etag| etag.strip_suffix('"'));
        Some(unquoted.unwrap_or(etag).to_owned())
    });
    ETags::OneOf(etags.collect())
}

/// Parses a date in any of the three HTTP formats, and returns it in Unix seconds.
fn seconds_in(date: &str) -> Option<i64> {
    // Both parsers are needed: only s3s accepts years before 1970, and only httpdate accepts the two obsolete formats.
    let time = Timestamp::parse(TimestampFormat::HttpDate, date).ok();
    time.or_else(|| Some(httpdate::parse_http_date(date).ok()?.into()))
        // Java's RFC_1123_DATE_TIME writes the first days of a month with one digit.
        .or_else(|| {
            Some(
                httpdate::parse_http_date(&date.replacen(", ", ", 0", 1))
                    .ok()?
                    .into(),
            )
        })
        .map(seconds)
}

pub(crate) fn seconds(time: Timestamp) -> i64 {
    OffsetDateTime::from(time).unix_timestamp()
}

/// Returns whether the object's `Last-Modified` is in the future. Such an object was stored while a clock was fast, so
/// a later version can have an earlier date.
fn is_ahead(object: &Object) -> bool {
    seconds(last_modified(&object.node)) > now_ms() / 1000
}

/// Parses the `If-Match` header.
pub(crate) fn if_match(headers: &HeaderMap) -> Option<ETags> {
    text_of(headers, "if-match").map(|list| etags_in(&list, Comparison::Strong))
}

/// Parses the `If-None-Match` header.
pub(crate) fn if_none_match(headers: &HeaderMap) -> Option<ETags> {
    text_of(headers, "if-none-match").map(|list| etags_in(&list, Comparison::Weak))
}

/// Returns the precondition that the headers of a write place on the existing object.
pub(crate) fn expected_by(headers: &HeaderMap) -> WritePrecondition {
    match (if_match(headers), if_none_match(headers)) {
        (None, None) => WritePrecondition::Anything,
        (None, Some(ETags::Any)) => WritePrecondition::Nothing,
        (wanted, unwanted) => WritePrecondition::Tagged(wanted, unwanted),
    }
}

/// Evaluates the conditional headers of a request. Returns `false` if the client already has this version of the
/// object.
///
/// `prefix` is the text before `if-` in the header names, such as `x-amz-copy-source-`. ETags take precedence over
/// dates, and an invalid date is ignored.
///
/// # Errors
/// Fails with `PreconditionFailed` if `If-Match` or `If-Unmodified-Since` does not hold.
pub(crate) fn is_modified(headers: &HeaderMap, prefix: &str, object: &Object) -> S3Result<bool> {
    let text = |name: &str| text_of(headers, &format!("{prefix}{name}"));
    // While the cluster's timestamps are ahead of the clock, all new versions get the same date. An equal date then
    // does not prove that the object is unchanged, so add a second.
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

/// Checks the conditional headers for the source of a copy, or for the source or target of a rename. [`is_modified`]
/// explains `prefix`.
pub(crate) fn check_all(headers: &HeaderMap, prefix: &str, object: &Object) -> S3Result<()> {
    // HTTP requires ignoring an invalid date in a read. No standard requires that for these requests, so reject the
    // date.
    for name in ["if-modified-since", "if-unmodified-since"] {
        if text_of(headers, &format!("{prefix}{name}")).is_some_and(|date| seconds_in(&date).is_none()) {
            return Err(s3_error!(InvalidArgument, "{prefix}{name} is not a date of HTTP"));
        }
    }
    if !is_modified(headers, prefix, object)? {
        return Err(StoreError::ConditionFailed.into());
    }
    Ok(())
}

/// Returns the byte range to send. Returns `None` for the whole object: when the `Range` header is missing or is not a
/// single valid byte range, or when `If-Range` names another version.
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

/// Returns the byte range that a request will read, if that is known before the object is looked up.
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
    // A number that overflows `u64` is still valid. It means a position beyond the end of the object.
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
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then_some(Range::Int {
                first,
                last: Some(last),
            })
        }
    }
}
