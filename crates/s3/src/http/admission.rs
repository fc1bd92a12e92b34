//! Identifies the operation of a request, and refuses the request if the gateway would ignore a meaningful part of it.
//!
//! s3s silently skips unknown query parameters and headers. Without this check, `PUT /bucket/key?annotation` would be
//! treated as a plain put, and would replace the object.

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use s3s::{S3Error, S3Result, s3_error};

use crate::handlers::checksums::algorithm_of;
use crate::handlers::fields::parameters_of;
use crate::http::operations::{
    ADDRESSING, CACHE_CONDITIONS, HARMLESS_HEADERS, Level, OPERATIONS, Operation, has,
};
use crate::store::checksums::{algorithm_named, checksum_of};

/// The query parameters that carry the signature of a presigned URL, for Signature Version 4 and Version 2.
const SIGNATURE: &[&str] = &[
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
    "AWSAccessKeyId",
    "Expires",
    "Signature",
];

/// The headers, other than `x-amz-*`, that SDKs move into the query of a presigned URL.
const MOVED: &[&str] = &[
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-md5",
    "content-type",
];

/// The maximum number of parameters in a query.
const MAX_PARAMETERS: usize = 500;

/// Whether a query parameter belongs to the signature.
pub(crate) fn is_of_signature(name: &str) -> bool {
    SIGNATURE.contains(&name)
}

/// Returns the header that a query parameter of a presigned URL represents, or `None` for an ordinary parameter.
fn header_in_query(name: &str) -> Option<HeaderName> {
    let header = HeaderName::try_from(name)
        .ok()
        .filter(|_| !is_of_signature(name))?;
    let is_header = is_meaningful(header.as_str()) || MOVED.contains(&header.as_str());
    is_header.then_some(header)
}

/// Returns whether a header may change the meaning of a request. The test uses prefixes, so it also covers headers that
/// S3 adds in the future.
fn is_meaningful(header: &str) -> bool {
    header.starts_with("x-amz-") || header.starts_with("x-minio-") || header.starts_with("if-")
}

/// Copies the headers that a presigned URL carries in its query into `headers`. This must happen before the signature
/// is verified: Signature Version 4 signs them as part of the query, but Version 2 signs them as headers.
pub(crate) fn add_headers_of_query(uri: &Uri, headers: &mut HeaderMap) -> S3Result<()> {
    if parameters_of(uri).nth(MAX_PARAMETERS).is_some() {
        return Err(s3_error!(
            InvalidArgument,
            "a query has {MAX_PARAMETERS} parameters at most"
        ));
    }
    for (name, value) in parameters_of(uri) {
        let Some(header) = header_in_query(&name) else {
            continue;
        };
        // The JavaScript SDK presigns a put with the checksum of empty content. AWS ignores that checksum, and so does
        // MinFS.
        let of_nothing = algorithm_of(&name).and_then(|algorithm| checksum_of(algorithm, b""));
        // These two parameters describe how the URL was signed, not the content that is later sent to it.
        let is_of_url = ["x-amz-content-sha256", "x-amz-sdk-checksum-algorithm"].contains(&header.as_str());
        if is_of_url || of_nothing.is_some_and(|checksum| checksum.value == value) {
            continue;
        }
        let value = HeaderValue::from_bytes(value.as_bytes())
            .map_err(|_| s3_error!(InvalidArgument, "the parameter {name} has control characters"))?;
        let is_meaningful = is_meaningful(header.as_str());
        if *headers.entry(header).or_insert_with(|| value.clone()) != value && is_meaningful {
            return Err(s3_error!(
                InvalidArgument,
                "{name} has one value in the query and another one in a header"
            ));
        }
    }
    Ok(())
}

/// Identifies the S3 operation of a request from its method, its level (root, bucket or object), its query and its
/// headers.
pub(crate) fn operation_of(
    method: &Method,
    level: Level,
    uri: &Uri,
    headers: &HeaderMap,
) -> Option<&'static Operation> {
    let parameters: Vec<_> = parameters_of(uri).take(MAX_PARAMETERS).collect();
    let is_there = |selector: &&str| {
        if selector.starts_with("x-amz-") {
            headers.contains_key(*selector)
        } else {
            parameters
                .iter()
                .any(|(name, value)| has(&[selector], name, value.as_bytes()))
        }
    };
    let mut possible = OPERATIONS
        .iter()
        .filter(|operation| operation.level == level && operation.method == method);
    possible.find(|operation| operation.selectors.iter().all(is_there))
}

/// Returns the operation of a request. Fails if the request has a query parameter or header that the gateway does not
/// support for that operation.
pub(crate) fn admit(
    method: &Method,
    level: Level,
    uri: &Uri,
    headers: &HeaderMap,
) -> S3Result<&'static Operation> {
    let Some(operation) = operation_of(method, level, uri, headers) else {
        let path = uri.path_and_query().map_or("", |path| path.as_str());
        return Err(match *method {
            Method::POST => s3_error!(NotImplemented, "MinFS does not implement POST {path}"),
            _ => s3_error!(MethodNotAllowed, "S3 has no operation {method} {}", uri.path()),
        });
    };
    check_query(operation, uri)?;
    check_headers(operation, headers)?;
    Ok(operation)
}

fn not_understood(operation: &Operation, what: &str, name: &str) -> S3Error {
    s3_error!(
        NotImplemented,
        "MinFS does not implement {} with the {what} {name}",
        operation.name
    )
}

/// Refuses any unsupported query parameter that may change the meaning of the operation.
pub(crate) fn check_query(operation: &Operation, uri: &Uri) -> S3Result<()> {
    for (name, value) in parameters_of(uri) {
        let is_known = [operation.selectors, operation.parameters]
            .iter()
            .any(|list| has(list, &name, value.as_bytes()));
        // AWS reserves the prefix `x-` for its users' own parameters, and all parameters of AWS begin with a letter. So
        // these names cannot mean anything in S3.
        let is_free = name.starts_with("x-") || !name.starts_with(|first: char| first.is_ascii_alphabetic());
        // Bun adds this parameter to a presigned put, whose answer has no content for it to describe.
        let is_for_answer = operation.name == "PutObject" && name.starts_with("response-");
        let is_harmless = is_free
            || is_for_answer
            || is_of_signature(&name)
            || header_in_query(&name).is_some()
            || operation.method.is_safe() && is_cache_buster(&name, &value);
        if !is_known && !is_harmless {
            return Err(not_understood(operation, "query parameter", &name));
        }
        // The response repeats the version id in a header, which cannot contain control characters.
        if name == "versionId" && value.contains(char::is_control) {
            return Err(s3_error!(
                InvalidArgument,
                "the version id has control characters"
            ));
        }
    }
    Ok(())
}

/// Returns whether a read can ignore an unknown query parameter, as AWS does. Clients add such parameters to bypass
/// caches. A word without a value, like `?acl`, names a subresource and cannot be ignored, unless it is a known
/// parameter of another operation.
fn is_cache_buster(name: &str, value: &str) -> bool {
    let is_word = name
        .bytes()
        .all(|byte| byte.is_ascii_alphabetic() || byte == b'-');
    let is_parameter = || OPERATIONS.iter().any(|other| other.parameters.contains(&name));
    if value.is_empty() {
        !is_word || is_parameter()
    } else {
        !ADDRESSING.contains(&name)
    }
}

/// Refuses any unsupported header that may change the meaning of the operation.
pub(crate) fn check_headers(operation: &Operation, headers: &HeaderMap) -> S3Result<()> {
    // A server that does not support partial puts should refuse `Content-Range` (RFC 9110, section 14.5).
    if operation.method == Method::PUT && headers.contains_key(header::CONTENT_RANGE) {
        return Err(s3_error!(
            InvalidRequest,
            "a put replaces the whole object, so it cannot have Content-Range"
        ));
    }
    for (name, value) in headers {
        let name = name.as_str();
        let value = value.as_bytes();
        // SDKs send an empty header for an empty argument.
        if !is_meaningful(name) || value.is_empty() {
            continue;
        }
        let mut lists = operation
            .headers
            .iter()
            .chain([&HARMLESS_HEADERS, &operation.selectors]);
        let is_known = lists.any(|list| has(list, name, value))
            || operation.method.is_safe() && CACHE_CONDITIONS.contains(&name);
        // MinIO unpacks an archive that is uploaded with this header.
        let asks_to_unpack =
            name == "x-amz-meta-snowball-auto-extract" && value.eq_ignore_ascii_case(b"true");
        if !is_known || asks_to_unpack {
            return Err(not_understood(operation, "header", name));
        }
        let text = String::from_utf8_lossy(value);
        let is_algorithm_known = match name {
            "x-amz-checksum-algorithm" | "x-amz-sdk-checksum-algorithm" => algorithm_named(&text).is_some(),
            "x-amz-trailer" => text.split(',').all(|trailer| algorithm_of(trailer).is_some()),
            _ => true,
        };
        if !is_algorithm_known {
            return Err(not_understood(operation, "header", &format!("{name}: {text}")));
        }
    }
    Ok(())
}
