//! The handlers for `CopyObject` and `UploadPartCopy`.

use std::time::SystemTime;

use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::checksums::checksum_fields;
use crate::handlers::conditions::{check_all, expected_by};
use crate::handlers::encryption::{encryption_headers, key_of_source, key_to_write};
use crate::handlers::errors::not_implemented;
use crate::handlers::fields::{text_of, time_of_change};
use crate::handlers::objects::properties::new_object;
use crate::policy::actions::Action;
use crate::store::attributes::Attributes;
use crate::store::changes::{copy, write};
use crate::store::multipart::{copy_part, uploads};
use crate::store::objects::{Find, Object};
use crate::store::sealed::CustomerKey;
use crate::store::session::ByPolicy;

/// The bucket, the key and the version that a copy is made from.
fn source_of(source: &CopySource) -> S3Result<(&str, &str, Option<&str>)> {
    match source {
        CopySource::Bucket {
            bucket,
            key,
            version_id,
        } => Ok((bucket, key, version_id.as_deref())),
        _ => Err(not_implemented("access points")),
    }
}

/// Finds the source of a copy, and checks its conditional headers. Returns the rights that a bucket policy grants for
/// reading the source, the source object, and its version id if it has one.
async fn source(
    authorizer: &Authorizer,
    source: &CopySource,
    headers: &HeaderMap,
    customer_key: Option<CustomerKey>,
) -> S3Result<(ByPolicy, Object, Option<String>)> {
    let (bucket, key, version) = source_of(source)?;
    let mut key = authorizer.meant_key(bucket, key.to_owned()).await?;
    let in_bucket = authorizer.in_source(bucket).await?;
    let mut found = in_bucket
        .object(&[Action::GetObject], &key, version, Find::Content)
        .await;
    // Some clients write a space in the header as `+`, and others mean a plus sign by it.
    let is_missing = found
        .as_ref()
        .is_err_and(|failure| [S3ErrorCode::NoSuchKey, S3ErrorCode::NoSuchVersion].contains(failure.code()));
    if is_missing
        && let Some(sent) = text_of(headers, "x-amz-copy-source").filter(|sent| sent.contains('+'))
        && let Ok(with_spaces) = CopySource::parse(&sent.replace('+', "%20"))
    {
        key = authorizer
            .meant_key(bucket, source_of(&with_spaces)?.1.to_owned())
            .await?;
        found = in_bucket
            .object(&[Action::GetObject], &key, version, Find::Content)
            .await;
    }
    let (call, mut object) = match found {
        // A read of a delete marker fails with `MethodNotAllowed`. That error would mislead here, because the HTTP
        // method of a copy applies to the target.
        Err(failure) if *failure.code() == S3ErrorCode::MethodNotAllowed => {
            let id = version.unwrap_or_default();
            return Err(s3_error!(
                InvalidRequest,
                "a delete marker cannot be copied: version {id} of {key}"
            ));
        }
        found => found?,
    };
    let copies_tags = authorizer.facts.operation == "CopyObject"
        && text_of(headers, "x-amz-tagging-directive").as_deref() != Some(TaggingDirective::REPLACE);
    let may_read_tags = || in_bucket.also_allows(Action::GetObjectTagging, (&key, version), &call, &object);
    if copies_tags && !object.attributes.tags.is_empty() && !may_read_tags().await? {
        return Err(s3_error!(AccessDenied, "copying tags needs s3:GetObjectTagging"));
    }
    let versioning = call.session.bucket(bucket).await?.versioning;
    object.unlock(customer_key.as_ref()).await?;
    check_all(headers, "x-amz-copy-source-", &object)?;
    call.reserve_for(&object)?;
    let version = version
        .map(str::to_owned)
        .or_else(|| object.version_id(versioning));
    Ok((call.session.by_policy, object, version))
}

/// Parses a metadata or tagging directive. Returns `true` if the copy takes its values from the request, and `false` if
/// it takes them from the source.
fn is_replaced(what: &str, directive: Option<&str>) -> S3Result<bool> {
    match directive {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => Err(s3_error!(InvalidArgument, "unknown {what} directive: {other}")),
    }
}

/// Returns the attributes to store with a copy, by combining the source's attributes with the attributes `sent` in the
/// request.
fn attributes_of_copy(
    input: &CopyObjectInput,
    mut sent: Attributes,
    source: &Object,
) -> S3Result<Attributes> {
    let has_new_metadata = is_replaced(
        "metadata",
        input.metadata_directive.as_ref().map(MetadataDirective::as_str),
    )?;
    let has_new_tags = is_replaced(
        "tagging",
        input.tagging_directive.as_ref().map(TaggingDirective::as_str),
    )?;
    if !has_new_metadata {
        // The `x-amz-*` headers, such as the storage class, are not metadata. They apply regardless of the metadata
        // directive.
        sent.headers.retain(|name, _| name.starts_with("x-amz-"));
    }
    let is_same = source_of(&input.copy_source)? == (&input.bucket, &input.key, None);
    let has_new_encryption = source.unlocked.is_some()
        || input.sse_customer_algorithm.is_some()
        || input.server_side_encryption.is_some();
    if is_same && !has_new_encryption && !has_new_metadata && !has_new_tags && sent.headers.is_empty() {
        return Err(s3_error!(
            InvalidRequest,
            "an object can only be copied to itself with new metadata, tags, encryption or storage class"
        ));
    }
    let mut attributes = Attributes {
        acl: sent.acl,
        owner: sent.owner,
        ..source.attributes.clone()
    };
    if has_new_metadata {
        (attributes.headers, attributes.metadata) = (sent.headers, sent.metadata);
    } else {
        attributes.headers.extend(sent.headers);
    }
    if has_new_tags {
        attributes.tags = sent.tags;
    }
    Ok(attributes)
}

pub(crate) async fn copy_object(
    mut authorizer: Authorizer,
    request: S3Request<CopyObjectInput>,
) -> S3Result<S3Response<CopyObjectOutput>> {
    let input = request.input;

    let bucket = input.bucket.as_str();
    let key = input.key.as_str();
    let directive = input.metadata_directive.as_ref().map(MetadataDirective::as_str);
    let metadata = input
        .metadata
        .clone()
        .filter(|_| directive == Some(MetadataDirective::REPLACE));
    let (mut call, sent, lock) = new_object(&authorizer, bucket, key, &request.headers, metadata).await?;
    let of_copy = key_to_write(&call, bucket, &request.headers).await?;
    let of_source = key_of_source(&call, &request.headers)?;
    let (to_read, mut source, copy_source_version_id) =
        source(&authorizer, &input.copy_source, &request.headers, of_source).await?;
    // In another bucket, the user could read the tags that her `s3_actions` hide in this one.
    let (from, ..) = source_of(&input.copy_source)?;
    if from != bucket && (authorizer.in_source(from).await?).is_unlisted(Action::GetObjectTagging) {
        source.attributes.tags.clear();
    }
    let expected = expected_by(&request.headers);
    let attributes = attributes_of_copy(&input, sent.clone(), &source)?;
    // The destination's policy decides about the tags that the copy really gets.
    if attributes.tags != sent.tags {
        authorizer.facts.set_tags(&attributes.tags);
        (call, ..) = new_object(&authorizer, bucket, key, &authorizer.facts.headers, None).await?;
    }
    let algorithm = input.checksum_algorithm.as_ref().map(ChecksumAlgorithm::as_str);
    let object = write::NewObject {
        bucket,
        key,
        attributes,
        lock,
        expected: &expected,
        customer_key: of_copy.as_ref(),
    };
    let stored = copy::copy(&call.session.with(to_read), &source, object, algorithm).await?;
    let sums = checksum_fields(stored.checksum);
    let copied = CopyObjectResult {
        checksum_crc32: sums.checksum_crc32,
        checksum_crc32c: sums.checksum_crc32c,
        checksum_crc64nvme: sums.checksum_crc64nvme,
        checksum_sha1: sums.checksum_sha1,
        checksum_sha256: sums.checksum_sha256,
        checksum_md5: sums.checksum_md5,
        checksum_sha512: sums.checksum_sha512,
        checksum_xxhash64: sums.checksum_xxhash64,
        checksum_xxhash3: sums.checksum_xxhash3,
        checksum_xxhash128: sums.checksum_xxhash128,
        checksum_type: sums.checksum_type,
        e_tag: Some(ETag::Strong(stored.etag)),
        last_modified: Some(time_of_change(stored.at)),
    };
    let output = CopyObjectOutput {
        copy_object_result: Some(copied),
        copy_source_version_id,
        version_id: stored.version,
        ..CopyObjectOutput::default()
    };
    Ok(S3Response::with_headers(
        output,
        encryption_headers(&call, bucket, of_copy.as_ref()).await,
    ))
}

pub(crate) async fn upload_part_copy(
    authorizer: Authorizer,
    request: S3Request<UploadPartCopyInput>,
) -> S3Result<S3Response<UploadPartCopyOutput>> {
    let input = request.input;

    let call = authorizer
        .allow(Action::PutObject, &input.bucket, Some(&input.key))
        .await?;
    let of_copy = key_to_write(&call, &input.bucket, &request.headers).await?;
    let of_source = key_of_source(&call, &request.headers)?;
    let (to_read, source, copy_source_version_id) =
        source(&authorizer, &input.copy_source, &request.headers, of_source).await?;
    let size = source.size();
    let range = match &input.copy_source_range {
        None => 0..size,
        Some(range) => {
            let invalid = || {
                s3_error!(
                    InvalidArgument,
                    "not a range of the source, which has {size} bytes: {range}"
                )
            };
            let parsed = Range::parse(range).map_err(|_| invalid())?;
            match parsed {
                Range::Int {
                    first,
                    last: Some(last),
                } if last < size => first..last + 1,
                _ => return Err(invalid()),
            }
        }
    };
    let part = uploads::NewPart {
        bucket: &input.bucket,
        key: &input.key,
        upload_id: &input.upload_id,
        number: input.part_number,
        customer_key: of_copy.as_ref(),
    };
    let etag = copy_part::copy_part(&call.session.with(to_read), &source, range, part).await?;
    let output = UploadPartCopyOutput {
        copy_part_result: Some(CopyPartResult {
            e_tag: Some(ETag::Strong(etag)),
            last_modified: Some(SystemTime::now().into()),
            ..CopyPartResult::default()
        }),
        copy_source_version_id,
        ..UploadPartCopyOutput::default()
    };
    Ok(S3Response::with_headers(
        output,
        encryption_headers(&call, &input.bucket, of_copy.as_ref()).await,
    ))
}
