//! The handlers for `GetObject`, `HeadObject` and `GetObjectAttributes`.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, Uri, header};
use minfs_client::files::{TransferError, time_of};
use s3s::dto::*;
use s3s::stream::{ByteStream, RemainingLength};
use s3s::{S3Request, S3Response, S3Result, StdError, s3_error};
use sync_wrapper::SyncWrapper;

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::checksums::{checksum_fields, checksum_headers};
use crate::handlers::conditions::{expected_range, is_modified, range_of};
use crate::handlers::encryption::{encryption_headers, key_to_read};
use crate::handlers::fields::{last_modified, limit, parameters_of};
use crate::handlers::lock::{HOLD, MODE, UNTIL, lock_headers};
use crate::handlers::objects::properties::{STORED_HEADERS, headers_of, metadata_in};
use crate::memory::Reserved;
use crate::policy::actions::Action;
use crate::policy::quirks::Quirk;
use crate::store::error::StoreError;
use crate::store::multipart::uploads::part_number;
use crate::store::objects::{Find, Object, last_modified_ms};
use crate::store::sealed::CustomerKey;
use crate::store::settings::Versioning;

/// Content of up to this many bytes is read completely before the response begins. Larger content is streamed.
const SMALL: u64 = 256 << 10;

const TAG_COUNT: &str = "x-amz-tagging-count";

/// The headers that a reader gets only if she is also allowed another action.
const GUARDED_HEADERS: [(Action, &[&str]); 3] = [
    (Action::GetObjectRetention, &[MODE, UNTIL]),
    (Action::GetObjectLegalHold, &[HOLD]),
    (Action::GetObjectTagging, &[TAG_COUNT]),
];

/// Returns the byte range that a request selects by a `range` or a `part` number, or `None` for the whole object.
fn wanted_part(
    object: &Object,
    range: Option<s3s::dto::Range>,
    part: Option<PartNumber>,
) -> S3Result<Option<Range<u64>>> {
    let size = object.size();
    if let Some(part) = part {
        if range.is_some() {
            return Err(s3_error!(
                InvalidRequest,
                "a request names a range or a part, not both"
            ));
        }
        part_number(part)?;
        let sizes = object.attributes.part_sizes();
        let index = usize::try_from(part - 1).unwrap_or(0);
        if sizes.is_empty() && index == 0 {
            return Ok(Some(0..size));
        }
        let length = sizes
            .get(index)
            .ok_or_else(|| s3_error!(InvalidPart, "the object has no part {part}"))?;
        let begins: u64 = sizes[..index].iter().sum();
        return Ok(Some(begins..begins + length));
    }
    let Some(range) = range else {
        return Ok(None);
    };
    let part = range.check(size).map_err(|_| {
        let mut refused = s3_error!(InvalidRange, "the object has {size} bytes");
        let mut headers = HeaderMap::new();
        if let Ok(value) = format!("bytes */{size}").parse() {
            headers.insert(header::CONTENT_RANGE, value);
        }
        refused.set_headers(headers);
        refused
    })?;
    Ok(Some(part))
}

/// Builds the response to a GET or a HEAD, without its body. Returns it with the call, the object and the byte range.
/// A function cannot do this, because s3s gives GET and HEAD separate types without a common trait.
macro_rules! answer {
    ($output:ident, $authorizer:expr, $request:expr, $what:expr) => {{
        let input = &$request.input;
        let given = &$request.headers;
        let bucket = &*input.bucket;
        let key = &*input.key;
        let version = input.version_id.as_deref();
        let (call, object, customer_key) =
            unlocked(&$authorizer, &[Action::GetObject], bucket, key, version, $what).await?;
        let versioning = call.session.bucket(bucket).await?.versioning;
        let named = (bucket, key, version);
        let mut headers = wanted_headers(&$authorizer, &call, &object, named, &$request.uri).await?;
        check_conditions(given, &object, versioning, &headers)?;
        let part = wanted_part(&object, range_of(given, &object), input.part_number)?;
        headers.extend(encryption_headers(&call, bucket, customer_key.as_ref()).await);
        let is_wanted = input.checksum_mode.is_some();
        let checksum = wanted_checksum(&object, is_wanted, part.as_ref(), input.part_number);
        headers.extend(checksum);

        let attributes = &object.attributes;
        let size = object.size();
        let length = part.as_ref().map_or(size, |part| part.end - part.start);
        let parts = attributes.part_sizes().len();
        let range = |part: &Range<u64>| format!("bytes {}-{}/{size}", part.start, part.end.saturating_sub(1));
        let output = $output {
            accept_ranges: Some("bytes".to_owned()),
            content_length: i64::try_from(length).ok(),
            content_range: part.as_ref().filter(|part| !part.is_empty()).map(range),

            e_tag: Some(ETag::Strong(object.etag())),
            last_modified: Some(last_modified(&object.node)),
            metadata: metadata_in(attributes),
            parts_count: (parts > 0).then(|| i32::try_from(parts).unwrap_or(i32::MAX)),
            version_id: object.version_id(versioning),

            ..$output::default()
        };
        (S3Response::with_headers(output, headers), call, object, part)
    }};
}

/// Returns the response headers that describe an object. Query parameters such as `response-expires` override the
/// stored values.
async fn wanted_headers(
    authorizer: &Authorizer,
    call: &Call,
    object: &Object,
    (bucket, key, version): (&str, &str, Option<&str>),
    uri: &Uri,
) -> S3Result<HeaderMap> {
    let mut headers = headers_of(&object.attributes, key);
    headers.extend(lock_headers(object));
    if let tags @ 1.. = object.attributes.tags.len() {
        headers.insert(TAG_COUNT, tags.into());
    }
    for (action, names) in GUARDED_HEADERS {
        if headers.contains_key(names[0]) {
            let bucket = authorizer.in_bucket(bucket).await?;
            if !bucket.also_allows(action, (key, version), call, object).await? {
                names.iter().for_each(|name| drop(headers.remove(*name)));
            }
        }
    }
    for (name, value) in parameters_of(uri) {
        let header = name
            .strip_prefix("response-")
            .filter(|header| !header.starts_with("x-amz-"));
        if let Some(header) = STORED_HEADERS.into_iter().find(|stored| Some(*stored) == header) {
            // Overrides need a signature. Otherwise anybody could craft a link that serves any public object as a web
            // page.
            let is_download =
                header == "content-disposition" && value.split(';').next() == Some("attachment");
            if call.user().is_none()
                && !(is_download
                    && call
                        .session
                        .bucket(bucket)
                        .await?
                        .access
                        .stored
                        .has(Quirk::AnonymousPolicy))
            {
                return Err(s3_error!(
                    InvalidRequest,
                    "only a signed request can have the parameter {name}"
                ));
            }
            let invalid = |_| s3_error!(InvalidArgument, "the parameter {name} has control characters");
            headers.insert(
                header,
                HeaderValue::from_bytes(value.as_bytes()).map_err(invalid)?,
            );
        }
    }
    Ok(headers)
}

/// Checks the conditional headers of a read. `headers` are the headers that a full response would have.
///
/// # Errors
/// Fails with `PreconditionFailed` if a precondition does not hold. If the client already has this version, fails with
/// `NotModified`, including the headers that a cache needs (RFC 9110, section 15.4.5).
fn check_conditions(
    request: &HeaderMap,
    object: &Object,
    versioning: Versioning,
    headers: &HeaderMap,
) -> S3Result<()> {
    if is_modified(request, "", object)? {
        return Ok(());
    }
    let mut kept = HeaderMap::new();
    for name in [header::CACHE_CONTROL, header::EXPIRES] {
        kept.extend(headers.get(&name).map(|value| (name, value.clone())));
    }
    kept.extend(
        ETag::Strong(object.etag())
            .to_http_header()
            .map(|etag| (header::ETAG, etag)),
    );
    let modified = httpdate::fmt_http_date(time_of(last_modified_ms(&object.node)));
    for (name, value) in [
        ("last-modified", Some(modified)),
        ("x-amz-version-id", object.version_id(versioning)),
    ] {
        if let Some(value) = value.and_then(|value| value.try_into().ok()) {
            kept.insert(name, value);
        }
    }
    let mut answer = s3_error!(NotModified);
    answer.set_headers(kept);
    Err(answer)
}

/// Returns the checksum headers for a read, if the client has asked for them. They contain the checksum of the part
/// `number`, or else of the whole object. A byte range has no checksum.
fn wanted_checksum(
    object: &Object,
    is_wanted: bool,
    part: Option<&Range<u64>>,
    number: Option<PartNumber>,
) -> HeaderMap {
    let checksum = match (number, part) {
        // An object without parts is its own first part.
        (Some(_), _) if object.attributes.part_sizes().is_empty() => object.checksum(),
        (Some(number), _) => object.attributes.part_checksum(number),
        (None, Some(_)) => None,
        (None, None) => object.checksum(),
    };
    let mut headers = checksum_headers(checksum.filter(|_| is_wanted));
    // The checksum type always describes the whole object, even in the response for a single part.
    if !headers.is_empty() && object.checksum().is_some_and(|whole| whole.is_composite()) {
        headers.insert(
            "x-amz-checksum-type",
            HeaderValue::from_static(ChecksumType::COMPOSITE),
        );
    }
    headers
}

/// Finds an object, authorizes `actions` on it, and checks the SSE-C key of the request.
async fn unlocked(
    authorizer: &Authorizer,
    actions: &[Action],
    bucket: &str,
    key: &str,
    version: Option<&str>,
    what: Find,
) -> S3Result<(Call, Object, Option<CustomerKey>)> {
    let customer_key = key_to_read(&authorizer.facts.headers, authorizer.facts.peer.is_encrypted)?;
    // In an encrypted file, the offsets differ from the offsets of the plaintext. So locate all blocks instead of the
    // requested range.
    let what = customer_key.as_ref().map_or(what, |_| Find::Content);
    let (call, mut object) = authorizer
        .in_bucket(bucket)
        .await?
        .object(actions, key, version, what)
        .await?;
    object.unlock(customer_key.as_ref()).await?;
    Ok((call, object, customer_key))
}

pub(crate) async fn get_object(
    authorizer: Authorizer,
    request: S3Request<GetObjectInput>,
) -> S3Result<S3Response<GetObjectOutput>> {
    let what = expected_range(&request.headers).map_or(Find::Content, Find::Range);
    let (mut response, call, object, part) = answer!(GetObjectOutput, authorizer, request, what);
    call.reserve_for(&object)?;
    response.output.body = Some(content_of(&call, &object, part.unwrap_or(0..object.size())).await?);
    Ok(response)
}

pub(crate) async fn head_object(
    authorizer: Authorizer,
    request: S3Request<HeadObjectInput>,
) -> S3Result<S3Response<HeadObjectOutput>> {
    let (response, ..) = answer!(HeadObjectOutput, authorizer, request, Find::Attributes);
    Ok(response)
}

pub(crate) async fn get_object_attributes(
    authorizer: Authorizer,
    request: S3Request<GetObjectAttributesInput>,
) -> S3Result<S3Response<GetObjectAttributesOutput>> {
    let input = request.input;
    let bucket = input.bucket.as_str();
    let key = input.key.as_str();
    let actions = [Action::GetObject, Action::GetObjectAttributes];
    let version = input.version_id.as_deref();
    let (call, object, _) = unlocked(&authorizer, &actions, bucket, key, version, Find::Attributes).await?;
    let versioning = call.session.bucket(bucket).await?.versioning;
    check_conditions(&request.headers, &object, versioning, &HeaderMap::new())?;
    let wants = |name: &str| {
        input
            .object_attributes
            .iter()
            // s3s treats the whole comma-separated header as one name, so split it here.
            .flat_map(|names| names.as_str().split(','))
            .any(|wanted| wanted.trim() == name)
    };
    let after = input.part_number_marker.unwrap_or(0);
    let most = limit(input.max_parts)?;
    let parts = parts_of(&object, after, most).filter(|_| wants(ObjectAttributes::OBJECT_PARTS));
    let checksum = object.checksum().filter(|_| wants(ObjectAttributes::CHECKSUM));
    Ok(S3Response::new(GetObjectAttributesOutput {
        checksum: checksum.map(|checksum| checksum_fields(Some(checksum))),
        e_tag: wants(ObjectAttributes::ETAG).then(|| ETag::Strong(object.etag())),
        last_modified: Some(last_modified(&object.node)),
        object_parts: parts,
        object_size: i64::try_from(object.size())
            .ok()
            .filter(|_| wants(ObjectAttributes::OBJECT_SIZE)),
        storage_class: wants(ObjectAttributes::STORAGE_CLASS).then(|| {
            object
                .attributes
                .header("x-amz-storage-class")
                .unwrap_or_else(|| "STANDARD".to_owned())
                .into()
        }),
        version_id: object.version_id(versioning),
        ..GetObjectAttributesOutput::default()
    }))
}

/// Returns up to `most` parts with numbers above `after`. Returns `None` if the object does not come from a multipart
/// upload.
fn parts_of(object: &Object, after: PartNumberMarker, most: i32) -> Option<GetObjectAttributesParts> {
    let sizes = object.attributes.part_sizes();
    let count = i32::try_from(sizes.len()).ok().filter(|count| *count > 0)?;
    let numbered = (1..).zip(sizes).skip_while(|(number, _)| *number <= after);
    let parts = numbered
        .take(usize::try_from(most).unwrap_or(0))
        .map(|(number, size)| {
            let checksum = object.attributes.part_checksum(number);
            let sums = checksum_fields(checksum);
            ObjectPart {
                checksum_crc32: sums.checksum_crc32,
                checksum_crc32c: sums.checksum_crc32c,
                checksum_crc64nvme: sums.checksum_crc64nvme,
                checksum_sha1: sums.checksum_sha1,
                checksum_sha256: sums.checksum_sha256,
                part_number: Some(number),
                size: i64::try_from(size).ok(),
                ..ObjectPart::default()
            }
        });
    let parts: Vec<ObjectPart> = parts.collect();
    let last = parts.last().and_then(|last| last.part_number).unwrap_or(after);
    Some(GetObjectAttributesParts {
        is_truncated: Some(last < count),
        max_parts: Some(most),
        next_part_number_marker: Some(last),
        part_number_marker: Some(after),
        parts: Some(parts),
        total_parts_count: Some(count),
    })
}

/// Returns a response body with the byte range `part` of an object.
async fn content_of(call: &Call, object: &Object, part: Range<u64>) -> S3Result<StreamingBlob> {
    let length = part.end - part.start;
    if length > SMALL {
        // Read the first chunk before responding, because a later failure can only cut the response short. A client
        // that then requests the remaining bytes gets a proper error from this first read.
        let mut rest = object.read(part);
        let first = rest.try_next().await.map_err(StoreError::from)?;
        return Ok(StreamingBlob::new(Outgoing {
            stream: SyncWrapper::new(stream::iter(first.map(Ok)).chain(rest).boxed()),
            left: length,
            _memory: call.memory.clone(),
        }));
    }
    let content = match &object.opened {
        Some(_) if object.unlocked.is_some() => {
            let chunks: Vec<_> = object.read(part).try_collect().await.map_err(StoreError::from)?;
            chunks.concat().into()
        }
        Some(opened) => opened
            .read_at(part.start, length as usize)
            .await
            .map_err(StoreError::from)?,
        None => Bytes::new(),
    };
    Ok(s3s::Body::from(content).into())
}

/// A response body of known length that streams an object's content to the client.
struct Outgoing {
    stream: SyncWrapper<BoxStream<'static, Result<Bytes, TransferError>>>,
    left: u64,
    _memory: Reserved,
}

impl Stream for Outgoing {
    type Item = Result<Bytes, StdError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = std::task::ready!(self.stream.get_mut().as_mut().poll_next(context));
        if let Some(Ok(chunk)) = &next {
            self.left = self.left.saturating_sub(chunk.len() as u64);
        }
        if let Some(Err(failure)) = &next {
            log::warn!("an answer ended early: {failure}");
        }
        Poll::Ready(next.map(|chunk| chunk.map_err(Into::into)))
    }
}

impl ByteStream for Outgoing {
    fn remaining_length(&self) -> RemainingLength {
        RemainingLength::new_exact(usize::try_from(self.left).unwrap_or(usize::MAX))
    }
}
