//! Converts between HTTP headers and the properties stored with an object: headers, metadata, tags, ACL, owner and
//! lock.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::Metadata;
use s3s::{S3Result, s3_error};

use crate::handlers::access::acl::{acl_in, for_object, resolved};
use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::fields::text_of;
use crate::handlers::lock::lock_in;
use crate::handlers::tags::tags_of_header;
use crate::policy::access::Ownership;
use crate::policy::acl::Acl;
use crate::policy::actions::Action;
use crate::policy::quirks::Quirk;
use crate::store::attributes::{Attributes, MAX_METADATA};
use crate::store::lock::{self, Lock};

/// The request headers that are stored with an object, and sent back when it is read.
pub(crate) const STORED_HEADERS: [&str; 8] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-amz-storage-class",
    "x-amz-website-redirect-location",
];

/// The default `Content-Type` of an object, as in AWS.
const NO_TYPE: &str = "binary/octet-stream";

/// The accepted storage classes. MinFS stores all of them in the same way. The archive classes are rejected, because a
/// client expects that an archived object must be restored before it can be read.
pub(crate) const STORAGE_CLASSES: [&str; 6] = [
    "STANDARD",
    "REDUCED_REDUNDANCY",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
];

/// Authorizes the write of a new object, and returns the attributes and the lock that the request specifies. `metadata`
/// is the user metadata, which s3s has already decoded.
pub(crate) async fn new_object(
    authorizer: &Authorizer,
    bucket: &str,
    key: &str,
    headers: &HeaderMap,
    metadata: Option<Metadata>,
) -> S3Result<(Call, Attributes, Lock)> {
    let in_bucket = authorizer.in_bucket(bucket).await?;
    let acl = if in_bucket.has(Quirk::IgnoreAcls) {
        None
    } else {
        acl_in(headers)?
    };
    let lock = lock_in(headers)?;
    let tags = tags_of_header(headers)?;
    let actions = [
        (Action::PutObject, true),
        (Action::PutObjectAcl, acl.as_ref().is_some_and(Acl::names_others)),
        (Action::PutObjectTagging, !tags.is_empty()),
        (Action::PutObjectRetention, lock.retention.is_some()),
        (Action::PutObjectLegalHold, lock.legal_hold.is_some()),
    ];
    let actions = actions
        .into_iter()
        .filter_map(|(action, is_needed)| is_needed.then_some((action, Some(key))));
    let call = in_bucket.allow(&Vec::from_iter(actions)).await?;
    let mut attributes = Attributes {
        headers: stored_headers(headers)?,
        metadata: metadata_of(metadata)?,
        tags,
        ..Attributes::default()
    };
    if !lock.is_none() {
        lock::check_enabled(&call.session, bucket).await?;
    }
    let settings = call.session.bucket(bucket).await?;
    let is_for_owner = acl == Acl::canned("bucket-owner-full-control");
    let stored = &settings.access.stored;
    let mut acl = acl.unwrap_or_default();
    let mut owner = call.session.user.clone();
    if stored.ownership == Some(Ownership::BucketOwnerPreferred) && is_for_owner {
        (owner, acl) = (call.bucket_owner(bucket).await?, Acl::default());
    }
    attributes.acl = for_object(
        authorizer,
        &call,
        stored,
        (bucket, key),
        resolved(&call, acl, &owner).await?,
    )
    .await?;
    // Store the owner's name explicitly, because a file keeps its uid when another user overwrites it.
    if call.user().is_none() || call.session.store.has_several_users().await? {
        attributes.owner = Some(owner);
    }
    Ok((call, attributes, lock))
}

fn stored_headers(headers: &HeaderMap) -> S3Result<BTreeMap<String, String>> {
    let mut stored = BTreeMap::new();
    for name in STORED_HEADERS {
        if headers
            .get_all(name)
            .iter()
            .any(|line| std::str::from_utf8(line.as_bytes()).is_err())
        {
            return Err(s3_error!(InvalidArgument, "the header {name} is not UTF-8"));
        }
        let value = match (name, text_of(headers, name)) {
            ("content-encoding", Some(encoding)) => without_chunks(&encoding),
            ("x-amz-storage-class", Some(class)) if !STORAGE_CLASSES.contains(&class.as_str()) => {
                return Err(s3_error!(
                    InvalidStorageClass,
                    "there is no storage class {class}"
                ));
            }
            ("content-type", None) => Some(NO_TYPE.to_owned()),
            (_, value) => value,
        };
        stored.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(stored)
}

/// Removes `aws-chunked` from a `Content-Encoding`. That value describes how the content was sent, so it must not be
/// stored with the object.
fn without_chunks(encoding: &str) -> Option<String> {
    let others = Vec::from_iter(encoding.split(',').filter(|name| name.trim() != "aws-chunked"));
    Some(others.join(",").trim().to_owned()).filter(|others| !others.is_empty())
}

/// Encodes once more each metadata value that is an encoded word (RFC 2047) in a character set other than UTF-8. s3s
/// would refuse such a value, and this way it is stored as it was sent.
pub(crate) fn protect_encoded_words(headers: &mut HeaderMap) {
    for (name, value) in headers {
        let charset = value
            .as_bytes()
            .strip_prefix(b"=?")
            .and_then(|rest| rest.split(|byte| *byte == b'?').next());
        if charset.is_some_and(|charset| !charset.eq_ignore_ascii_case(b"utf-8"))
            && name.as_str().starts_with("x-amz-meta-")
            && let Ok(encoded) = format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(&value)).parse()
        {
            *value = encoded;
        }
    }
}

/// Returns the user metadata. Fails if its names and values exceed `MAX_METADATA` bytes.
fn metadata_of(metadata: Option<Metadata>) -> S3Result<BTreeMap<String, String>> {
    let metadata: BTreeMap<_, _> = metadata.unwrap_or_default().into_iter().collect();
    let bytes: usize = metadata
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if bytes > MAX_METADATA {
        return Err(s3_error!(
            MetadataTooLarge,
            "the metadata have {bytes} bytes, more than {MAX_METADATA}"
        ));
    }
    Ok(metadata)
}

/// Returns the stored headers of an object. A value that is not a valid header is omitted, since other programs can
/// store anything in the attributes. Only S3 stores a content type, so for other files the type is guessed from the
/// extension of `key`.
pub(crate) fn headers_of(attributes: &Attributes, key: &str) -> HeaderMap {
    let stored = STORED_HEADERS.into_iter().filter_map(|name| {
        let value = attributes
            .headers
            .get(name)
            .filter(|value| (name, value.as_str()) != ("x-amz-storage-class", "STANDARD"));
        Some((
            HeaderName::from_static(name),
            HeaderValue::from_bytes(value?.as_bytes()).ok()?,
        ))
    });
    let mut headers: HeaderMap = stored.collect();
    let derived = key
        .rsplit_once('.')
        .and_then(|(_, end)| mime_guess::from_ext(end).first_raw());
    headers
        .entry(http::header::CONTENT_TYPE)
        .or_insert(HeaderValue::from_static(derived.unwrap_or(NO_TYPE)));
    headers
}

/// Returns the stored user metadata of an object, without the entries that have an invalid header name or exceed the
/// size limit.
pub(crate) fn metadata_in(attributes: &Attributes) -> Option<Metadata> {
    let all = attributes.metadata.clone().into_iter();
    let mut bytes = 0;
    let valid = all.filter(|(name, value)| {
        bytes += name.len() + value.len();
        HeaderName::try_from(name).is_ok() && bytes <= MAX_METADATA
    });
    Some(valid.collect::<Metadata>()).filter(|metadata| !metadata.is_empty())
}
