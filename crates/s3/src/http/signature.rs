//! Checks which parts of a request its signature covers, and how long the signature is valid. s3s verifies the
//! signature itself, but checks neither of these fully.
//!
//! Invariant: someone who obtains a signed request or a presigned URL cannot change its meaning, and cannot use it
//! forever.

use std::collections::HashSet;

use http::{HeaderMap, StatusCode, Uri, header};
use s3s::{S3Error, S3Result, s3_error};
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc2822};

use crate::handlers::errors::custom_error;
use crate::handlers::fields::{parameters_of, text_of};

/// How far the clocks of a client and of the gateway may differ, in seconds, as in AWS.
pub(crate) const MAX_SKEW: i64 = 15 * 60;

/// The longest life of a presigned URL in seconds, as in AWS.
const MAX_LIFE: i64 = 7 * 24 * 3600;

/// The `x-amz-*` headers that need not be listed as signed. A Version 4 signature always includes the value of the
/// first. CloudFront adds the second, which does not affect the request.
const NEED_NO_SIGNATURE: [&str; 2] = ["x-amz-content-sha256", "x-amz-cf-id"];

/// The subresources that can modify data but are not covered by a Version 2 signature.
const UNKNOWN_TO_V2: [&str; 5] = [
    "legal-hold",
    "ownershipControls",
    "publicAccessBlock",
    "renameObject",
    "retention",
];

/// How a request is signed. Version 4 names the headers that it covers. Version 2 covers all `x-amz-*` headers.
#[derive(Debug, Clone)]
pub(crate) enum Signature {
    Missing,
    V2Header,
    V2Url,
    V4Header(HashSet<String>),
    V4Url(HashSet<String>),
}

fn parameter(uri: &Uri, name: &str) -> Option<String> {
    parameters_of(uri).find_map(|(found, value)| (found == name).then(|| value.into_owned()))
}

/// Returns the list after `SignedHeaders=` in an `Authorization` header. Like s3s, this function finds the list by its
/// position, because the same text may also appear in other parts of the header.
fn signed_headers_in(authorization: &str) -> Option<&str> {
    let (_algorithm, rest) = authorization.split_once(|c: char| c.is_ascii_whitespace())?;
    let rest = rest.splitn(5, '/').nth(4)?.strip_prefix("aws4_request,")?;
    rest.trim_start()
        .strip_prefix("SignedHeaders=")?
        .split(',')
        .next()
}

/// Returns the last value for `name` in an `Authorization` header. The signature that s3s verifies ends the header.
pub(crate) fn field_in<'a>(authorization: &'a str, name: &str) -> Option<&'a str> {
    authorization
        .rsplit(|c: char| c == ',' || c.is_ascii_whitespace())
        .find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

/// Parses the list of signed headers. Duplicates are refused, because s3s would copy a header once for each time that
/// it is listed.
fn names_in(list: &str) -> S3Result<HashSet<String>> {
    let mut names = HashSet::new();
    if !list.split(';').all(|name| names.insert(name.to_owned())) {
        return Err(s3_error!(InvalidArgument, "SignedHeaders names a header twice"));
    }
    Ok(names)
}

fn not_signed(name: &str) -> S3Error {
    s3_error!(AccessDenied, "the signature does not cover the header {name}")
}

fn too_long() -> S3Error {
    let why = format!("a presigned URL is valid for 7 days ({MAX_LIFE} seconds) at most");
    custom_error("AuthorizationQueryParametersError", StatusCode::BAD_REQUEST, why)
}

impl Signature {
    /// Determines which kind of signature s3s will verify for this request.
    ///
    /// # Errors
    /// Fails with `InvalidArgument` if the request has several signatures, or lists a signed header twice.
    pub(crate) fn of(uri: &Uri, headers: &HeaderMap) -> S3Result<Self> {
        let authorization = text_of(headers, "authorization").unwrap_or_default();
        let [v2, v4] = ["Signature", "X-Amz-Signature"].map(|name| parameter(uri, name).is_some());
        let lines = headers.get_all(header::AUTHORIZATION).iter().count();
        if lines > 1 || v2 && v4 || (v2 || v4) && authorization.starts_with("AWS") {
            return Err(s3_error!(
                InvalidArgument,
                "the request has more than one signature"
            ));
        }
        Ok(match signed_headers_in(&authorization) {
            _ if v2 => Self::V2Url,
            _ if v4 => Self::V4Url(names_in(
                &parameter(uri, "X-Amz-SignedHeaders").unwrap_or_default(),
            )?),
            Some(list) => Self::V4Header(names_in(list)?),
            None if authorization.starts_with("AWS ") && !authorization.contains(':') => {
                return Err(s3_error!(
                    InvalidArgument,
                    "Authorization must be `AWS ACCESS-KEY:SIGNATURE`"
                ));
            }
            None if authorization.starts_with("AWS ") => Self::V2Header,
            None => Self::Missing,
        })
    }

    /// The values of the condition keys `s3:authType` and `s3:signatureversion`.
    pub(crate) fn facts(&self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Missing => None,
            Self::V2Header => Some(("REST-HEADER", "AWS")),
            Self::V2Url => Some(("REST-QUERY-STRING", "AWS")),
            Self::V4Header(_) => Some(("REST-HEADER", "AWS4-HMAC-SHA256")),
            Self::V4Url(_) => Some(("REST-QUERY-STRING", "AWS4-HMAC-SHA256")),
        }
    }

    /// Returns the `x-amz-*` headers that a Version 4 signature does not list. s3s would refuse all of them, but some
    /// are covered in other ways, so [`Self::check`] decides.
    pub(crate) fn unlisted_headers(&self, headers: &HeaderMap) -> Vec<String> {
        let (Self::V4Header(signed) | Self::V4Url(signed)) = self else {
            return Vec::new();
        };
        let names = headers.keys().map(|name| name.as_str());
        let unlisted = names.filter(|name| name.starts_with("x-amz-") && !signed.contains(*name));
        unlisted.map(str::to_owned).collect()
    }

    /// Checks the coverage and the lifetime of a verified signature. `now` is in Unix seconds.
    pub(crate) fn check(&self, uri: &Uri, headers: &HeaderMap, now: i64) -> S3Result<()> {
        // `signature_v2` skips an `x-amz-*` header that is not UTF-8, so such a header is unsigned.
        let is_skipped =
            |name: &str, value: &[u8]| name.starts_with("x-amz-") && str::from_utf8(value).is_err();
        if let Some((name, _)) = headers
            .iter()
            .find(|(name, value)| is_skipped(name.as_str(), value.as_bytes()))
        {
            return Err(not_signed(name.as_str()));
        }
        let seconds = |name| {
            parameter(uri, name)
                .and_then(|text| text.parse().ok())
                .unwrap_or(i64::MAX)
        };
        match self {
            Self::Missing => Err(s3_error!(AccessDenied, "the request is not signed")),
            Self::V2Header => check_no_repeats(uri, headers).and_then(|()| check_date(headers, now)),
            // A Version 2 URL does not contain its creation time, so limit its remaining lifetime instead.
            Self::V2Url if seconds("Expires") > now + MAX_LIFE + MAX_SKEW => Err(too_long()),
            Self::V2Url => check_no_repeats(uri, headers),
            Self::V4Url(_) if seconds("X-Amz-Expires") > MAX_LIFE => Err(too_long()),
            Self::V4Header(signed) | Self::V4Url(signed) => check_covered(signed, uri, headers),
        }
    }
}

/// Refuses a header that a Version 4 signature must cover but does not. The query is always signed, so a header also
/// counts as covered if the query contains the same value.
fn check_covered(signed: &HashSet<String>, uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    if !signed.contains("host") {
        return Err(not_signed("host"));
    }
    let in_query: HashSet<_> = parameters_of(uri)
        .map(|(name, value)| (name.to_ascii_lowercase(), value.as_bytes().to_vec()))
        .collect();
    // As in AWS, a presigned URL may sign only the SSE-C algorithm and leave the key headers unsigned. The creator of
    // the URL then need not know the key.
    let algorithm = "x-amz-server-side-encryption-customer-algorithm";
    let is_sse_c = uri
        .query()
        .is_some_and(|query| query.contains("X-Amz-Signature="))
        && (signed.contains(algorithm) || in_query.iter().any(|(name, _)| name == algorithm));
    for (name, value) in headers {
        let name = name.as_str();
        let is_covered = is_sse_c && name.starts_with("x-amz-server-side-encryption-customer-key")
            || !name.starts_with("x-amz-")
            || signed.contains(name)
            || NEED_NO_SIGNATURE.contains(&name)
            || in_query.contains(&(name.to_owned(), value.as_bytes().to_vec()));
        if !is_covered {
            return Err(not_signed(name));
        }
    }
    Ok(())
}

/// Refuses repeated headers and query parameters in a Version 2 request. s3s verifies a repeated one as if it were
/// absent, so `?tagging&tagging` could otherwise be added to any signed request.
fn check_no_repeats(uri: &Uri, headers: &HeaderMap) -> S3Result<()> {
    let single = ["content-md5", "content-type", "date", "x-amz-date"];
    if let Some(name) = single
        .iter()
        .find(|name| headers.get_all(**name).iter().count() > 1)
    {
        return Err(not_signed(name));
    }
    // These subresources are not signed, so adding one could turn a signed put or delete into a different operation.
    if let Some((name, _)) = parameters_of(uri).find(|(name, _)| UNKNOWN_TO_V2.contains(&name.as_ref())) {
        return Err(s3_error!(
            AccessDenied,
            "a signature of version 2 does not cover ?{name}: use version 4"
        ));
    }
    let mut seen = HashSet::new();
    match parameters_of(uri).find(|(name, _)| !seen.insert(name.clone())) {
        Some((name, _)) => Err(s3_error!(
            AccessDenied,
            "the signature does not cover the repeated parameter {name}"
        )),
        None => Ok(()),
    }
}

/// Refuses a Version 2 request whose date is missing, or differs from `now` by more than `MAX_SKEW`.
pub(crate) fn check_date(headers: &HeaderMap, now: i64) -> S3Result<()> {
    // Prefer `x-amz-date`: when it is present, the signature does not cover `Date`.
    let date = headers.get("x-amz-date").or(headers.get(header::DATE));
    let date = date.and_then(|date| date.to_str().ok()).unwrap_or_default();
    let time = OffsetDateTime::parse(&date.replace("UTC", "GMT"), &Rfc2822)
        .or_else(|_| OffsetDateTime::parse(date, &Iso8601::DEFAULT))
        .or_else(|_| httpdate::parse_http_date(date).map(OffsetDateTime::from))
        .ok()
        .filter(|time| time.unix_timestamp() >= 0)
        .ok_or_else(|| s3_error!(AccessDenied, "the request has no valid Date or x-amz-date"))?;
    if (time.unix_timestamp() - now).abs() > MAX_SKEW {
        return Err(s3_error!(
            RequestTimeTooSkewed,
            "the time of the request is more than 15 minutes from that of the gateway: {date}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2001-01-01 00:00:00 UTC.
    const NOW: i64 = 978_307_200;
    const V4_URL: &str = "/b/k?X-Amz-Signature=s&X-Amz-SignedHeaders=host&X-Amz-Expires=";

    /// Returns the error code with which the request is refused, or an empty string if it is accepted.
    fn code(uri: &str, lines: &[(&'static str, &[u8])]) -> String {
        let uri = uri.parse().unwrap();
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(*name, http::HeaderValue::from_bytes(value).unwrap());
        }
        let checked = Signature::of(&uri, &headers).and_then(|found| found.check(&uri, &headers, NOW));
        checked
            .err()
            .map(|failure| failure.code().as_str().to_owned())
            .unwrap_or_default()
    }

    #[test]
    fn a_presigned_url_lives_seven_days() {
        let v2 = |life: i64| code(&format!("/b/k?Signature=s&Expires={}", NOW + life), &[]);
        let v4 = |life: i64| code(&format!("{V4_URL}{life}"), &[]);
        assert_eq!([v4(604_800), v2(604_800 + 900)], ["", ""]);
        assert_eq!(
            [v4(604_801), v2(604_800 + 901)],
            ["AuthorizationQueryParametersError"; 2]
        );
    }

    #[test]
    fn a_request_of_version_2_lives_fifteen_minutes() {
        let signed: (_, &[u8]) = ("authorization", b"AWS key:signature");
        for (date, refusal) in [
            ("Mon, 01 Jan 2001 00:15:00 GMT", ""),
            ("Mon, 01 Jan 2001 00:00:00 UTC", ""),
            ("Mon, 01 Jan 2001 01:45:00 +0200", ""),
            ("Mon Jan  1 00:00:00 2001", ""),
            ("20010101T000000Z", ""),
            ("Mon, 01 Jan 2001 00:15:01 GMT", "RequestTimeTooSkewed"),
            ("Sun, 31 Dec 2000 23:44:59 GMT", "RequestTimeTooSkewed"),
            ("", "AccessDenied"),
        ] {
            let date = date.as_bytes();
            let fresh = b"Mon, 01 Jan 2001 00:00:00 GMT";
            assert_eq!(code("/", &[signed, ("date", date)]), refusal);
            assert_eq!(
                code("/", &[signed, ("date", fresh), ("x-amz-date", date)]),
                refusal
            );
        }
    }

    #[test]
    fn no_way_of_writing_a_request_hides_an_unsigned_header() {
        let added: (_, &[u8]) = ("x-amz-acl", b"private");
        let scope = "Credential=key/20010101/region/s3/aws4_request";
        for (algorithm, list, refusal) in [
            ("AWS4-HMAC-SHA256", "host;x-amz-acl", ""),
            ("AWS4-HMAC-SHA256", "x-amz-acl", "AccessDenied"),
            ("AWS4-HMAC-SHA256", "host;X-Amz-Acl", "AccessDenied"),
            (
                "AWS4-HMAC-SHA256",
                "aSignedHeaders=x-amz-acl;host",
                "AccessDenied",
            ),
            ("SignedHeaders=host;x-amz-acl,", "host", "AccessDenied"),
            ("AWS", "host", "AccessDenied"),
            ("AWS4-HMAC-SHA256", "host;x-amz-acl;host", "InvalidArgument"),
        ] {
            let line = format!("{algorithm} {scope}, SignedHeaders={list}, Signature=s");
            assert_eq!(
                code("/", &[("authorization", line.as_bytes()), added]),
                refusal,
                "{line}"
            );
        }
        let url = format!("{V4_URL}1&X-Amz-Acl=private");
        assert_eq!(code(&url, &[added]), "");
        assert_eq!(
            code(&url, &[added, ("x-amz-acl", b"public-read")]),
            "AccessDenied"
        );
        assert_eq!(
            code(&url, &[("authorization", b"AWS nothing")]),
            "InvalidArgument"
        );
        let url = "/b/k?Signature=s&Expires=1";
        assert_eq!(code(url, &[("x-amz-tagging", b"a=\xff")]), "AccessDenied");
        assert_eq!(
            code(url, &[("content-type", b"a"), ("content-type", b"b")]),
            "AccessDenied"
        );
        assert_eq!(code(&format!("{url}&acl&acl"), &[]), "AccessDenied");
    }
}
