//! Puts objects, and appends to them.

use http::Method;
use minfs_client::proto::objects::object_keys::MAX_KEY_BYTES;
use s3s::dto::*;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::{Call, FormFile, StoredForm};
use crate::handlers::checksums::checksum_headers;
use crate::handlers::conditions::expected_by;
use crate::handlers::encryption::{encryption_headers, key_to_write};
use crate::handlers::errors::Failed;
use crate::handlers::objects::content::Arriving;
use crate::handlers::objects::properties::new_object;
use crate::handlers::objects::rename::rename_object;
use crate::store::changes::append;
use crate::store::changes::write::{self, StoredObject};
use crate::store::conditions::{WritePrecondition, fulfilled};
use crate::store::error::StoreError;
use crate::store::objects::{self, Find};
use crate::store::versions;

/// Appends to an object. If the object does not exist and the offset is 0, creates the object.
async fn append(
    call: &Call,
    new: write::NewObject<'_>,
    offset: i64,
    content: Arriving,
) -> S3Result<StoredObject> {
    let write::NewObject {
        bucket,
        key,
        ref attributes,
        lock,
        expected,
        ..
    } = new;
    let session = &call.session;
    let offset = u64::try_from(offset).map_err(|_| s3_error!(InvalidArgument, "the offset is negative"))?;
    let present = objects::find(session, bucket, key, Find::Attributes).await?;
    fulfilled(session, bucket, key, present.as_ref(), expected).await?;
    let is_described = !attributes.metadata.is_empty() || !attributes.tags.is_empty() || !lock.is_none();
    let written = match present {
        Some(object) if offset == object.size() && (is_described || attributes.acl.is_some()) => {
            return Err(s3_error!(
                InvalidRequest,
                "an append cannot change the metadata, the tags, the ACL or the lock"
            ));
        }
        Some(object) => append::append(session, bucket, key, object, offset, content).await,
        None if offset == 0 => {
            let object = write::NewObject {
                expected: &WritePrecondition::Nothing,
                ..new
            };
            write::put(session, object, content).await
        }
        None => return Err(versions::missing(session, bucket, key).await.into()),
    };
    written.map_err(|Failed(failure)| match failure.code() {
        // A concurrent append has created the object first, so the offset 0 is wrong.
        S3ErrorCode::PreconditionFailed if *expected == WritePrecondition::Anything => {
            StoreError::InvalidWriteOffset.into()
        }
        _ => failure,
    })
}

pub(crate) async fn put_object(
    authorizer: Authorizer,
    request: S3Request<PutObjectInput>,
) -> S3Result<S3Response<PutObjectOutput>> {
    if authorizer.facts.operation == "RenameObject" {
        return Box::pin(rename_object(authorizer, request)).await;
    }
    let mut input = request.input;
    let headers = &request.headers;
    if let Some(FormFile(file)) = request.extensions.get() {
        (input.body, input.content_length) = (Some(s3s::Body::from(file.clone()).into()), None);
    }
    // s3s validates only keys in the URL path. The key of a form upload is in a field, so validate it here.
    match input.key.len() {
        0 => return Err(s3_error!(InvalidArgument, "the key is empty")),
        1..=MAX_KEY_BYTES => (),
        _ => {
            return Err(s3_error!(
                KeyTooLongError,
                "a key has {MAX_KEY_BYTES} bytes at most"
            ));
        }
    }
    let (call, attributes, lock) = new_object(
        &authorizer,
        input.bucket.as_str(),
        input.key.as_str(),
        headers,
        input.metadata,
    )
    .await?;
    let key = key_to_write(&call, &input.bucket, headers).await?;
    let content = Arriving::new(&call, input.body, input.content_length, headers)?;
    let expected = expected_by(headers);
    let object = write::NewObject {
        bucket: &input.bucket,
        key: &input.key,
        attributes,
        lock,
        expected: &expected,
        customer_key: key.as_ref(),
    };
    let stored = match input.write_offset_bytes {
        None => write::put(&call.session, object, content)
            .await
            .map_err(|failed| failed.0),
        Some(_) if key.is_some() => Err(s3_error!(InvalidRequest, "{}", append::NOT_WITH_KEY)),
        Some(offset) => Box::pin(append(&call, object, offset, content)).await,
    }?;
    let output = PutObjectOutput {
        e_tag: Some(ETag::Strong(stored.etag.clone())),
        version_id: stored.version.clone(),
        size: input.write_offset_bytes.and_then(|_| stored.size.try_into().ok()),
        ..PutObjectOutput::default()
    };
    let mut answer = checksum_headers(stored.checksum);
    answer.extend(encryption_headers(&call, &input.bucket, key.as_ref()).await);
    let mut response = S3Response::with_headers(output, answer);
    if request.method == Method::POST {
        response.extensions.insert(StoredForm {
            url: call.url_of(headers, &input.bucket, &input.key),
            bucket: input.bucket,
            key: input.key,
            etag: stored.etag,
            version: stored.version,
        });
    }
    Ok(response)
}
