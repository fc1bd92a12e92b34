//! Puts objects.

use http::header::LOCATION;
use http::{HeaderValue, Method};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result};

use crate::handlers::acl::check_promises;
use crate::handlers::call::{Call, Redirects};
use crate::handlers::checksums::{checksum_headers, sent_checksums};
use crate::handlers::conditions::expected_by;
use crate::handlers::content::{Announced, Arriving};
use crate::handlers::properties::{check_class, headers, metadata_of};
use crate::handlers::tags::tags_of_header;
use crate::store::attributes::Attributes;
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
    let announced = Announced::new(
        &request,
        request.input.content_md5.clone(),
        sent_checksums!(request.input),
    );
    let location = location_of(&request, call);
    let input = request.input;
    check_promises!(input);
    let attributes = Attributes {
        headers: headers!(input),
        metadata: metadata_of(input.metadata)?,
        tags: tags_of_header(input.tagging.as_deref())?,
        ..Attributes::default()
    };
    check_class(&attributes.headers)?;
    let content = Arriving::new(call, input.body, input.content_length, announced)?;
    let expected = expected_by(input.if_match.as_ref(), input.if_none_match.as_ref())?;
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
