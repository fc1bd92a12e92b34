//! Puts objects.

use http::header::LOCATION;
use http::{HeaderValue, Method};
use minfs_client::proto::object_keys::MAX_KEY_BYTES;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::call::{Call, FormFile, Redirects};
use crate::handlers::checksums::checksum_headers;
use crate::handlers::conditions::expected_by;
use crate::handlers::content::{Announced, Arriving};
use crate::handlers::properties::attributes_of;
use crate::store::write;

/// Where the object will be, for the answer to a form that names no other page.
fn location_of(request: &S3Request<PutObjectInput>, call: &Call) -> Option<HeaderValue> {
    if request.method != Method::POST || request.extensions.get::<Redirects>().is_some() {
        return None;
    }
    let PutObjectInput { bucket, key, .. } = &request.input;
    call.url_of(&request.headers, bucket, key)?.parse().ok()
}

pub(crate) async fn put_object(
    call: &Call,
    request: S3Request<PutObjectInput>,
) -> S3Result<S3Response<PutObjectOutput>> {
    let announced = Announced::new(&request.headers, request.trailing_headers.clone());
    let location = location_of(&request, call);
    let mut input = request.input;
    if let Some(FormFile(file)) = request.extensions.get() {
        (input.body, input.content_length) = (Some(s3s::Body::from(file.clone()).into()), None);
    }
    // The key of a form is not in a path, so s3s has not looked at it.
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
    let attributes = attributes_of(&request.headers, input.metadata)?;
    let content = Arriving::new(call, input.body, input.content_length, announced)?;
    let expected = expected_by(&request.headers)?;
    let stored = write::put(
        &call.session,
        (&input.bucket, &input.key),
        attributes,
        &expected,
        content,
    )
    .await;
    let stored = stored.map_err(|failed| failed.0)?;
    let output = PutObjectOutput {
        e_tag: Some(ETag::Strong(stored.etag)),
        version_id: stored.version,
        ..PutObjectOutput::default()
    };
    let mut headers = checksum_headers(stored.checksum);
    headers.extend(location.map(|location| (LOCATION, location)));
    Ok(S3Response::with_headers(output, headers))
}
