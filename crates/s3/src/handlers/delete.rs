//! Deletes objects and single versions.

use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::call::Call;
use crate::handlers::conditions::if_match;
use crate::store::conditions::ETags;
use crate::store::delete::{self, Deleted, Deletion};

/// The most objects of one request, as in AWS.
const MAX_DELETED: usize = 1000;

pub(crate) async fn delete_object(
    call: &Call,
    request: S3Request<DeleteObjectInput>,
) -> S3Result<S3Response<DeleteObjectOutput>> {
    let input = request.input;
    let deletion = Deletion {
        key: input.key,
        version: input.version_id,
        etags: if_match(&request.headers),
    };
    let deleted = delete::delete_named(&call.session, &input.bucket, &deletion).await?;
    let output = DeleteObjectOutput {
        delete_marker: deleted.marker.then_some(true),
        version_id: deleted.version,
        ..DeleteObjectOutput::default()
    };
    Ok(S3Response::with_status(output, http::StatusCode::NO_CONTENT))
}

pub(crate) async fn delete_objects(
    call: &Call,
    request: S3Request<DeleteObjectsInput>,
) -> S3Result<S3Response<DeleteObjectsOutput>> {
    let DeleteObjectsInput { bucket, delete, .. } = request.input;

    let (objects, quiet) = (delete.objects, delete.quiet.unwrap_or(false));
    if objects.is_empty() || objects.len() > MAX_DELETED {
        return Err(s3_error!(
            MalformedXML,
            "a request must name 1 to {MAX_DELETED} objects"
        ));
    }
    let deletions = objects.iter().map(|object| Deletion {
        key: object.key.clone(),
        version: object.version_id.clone(),
        etags: object.e_tag.as_ref().map(|etag| match etag.value() {
            "*" => ETags::Any,
            etag => ETags::OneOf(vec![etag.to_owned()]),
        }),
    });
    let results = delete::delete_each(&call.session, &bucket, &deletions.collect::<Vec<_>>()).await?;
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for (object, result) in objects.into_iter().zip(results) {
        match result {
            Ok(Deleted { marker, version }) => deleted.push(DeletedObject {
                delete_marker: marker.then_some(true),
                delete_marker_version_id: version.filter(|_| marker),
                key: Some(object.key),
                version_id: object.version_id,
            }),
            Err(failure) => errors.push(failed(object, &failure.into())),
        }
    }
    Ok(S3Response::new(DeleteObjectsOutput {
        deleted: Some(deleted).filter(|_| !quiet),
        errors: Some(errors),
        request_charged: None,
    }))
}

fn failed(object: ObjectIdentifier, failure: &S3Error) -> Error {
    Error {
        code: Some(failure.code().as_str().to_owned()),
        key: Some(object.key),
        message: failure.message().map(str::to_owned),
        version_id: object.version_id,
    }
}
