//! Converts errors into the S3 errors that clients expect. The choice of the error code matters, because SDKs use it to
//! decide whether to retry.

use std::fmt::Display;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use minfs_client::files::TransferError;
use minfs_client::{Error, Reason};
use s3s::{S3Error, S3ErrorCode, s3_error};

use crate::handlers::fields::for_xml;
use crate::store::error::StoreError;

/// Creates an S3 error with a human-readable message.
pub(crate) fn error(code: S3ErrorCode, message: impl Display) -> S3Error {
    S3Error::with_message(code, message.to_string())
}

/// Creates an error with an AWS error code that s3s does not define.
pub(crate) fn custom_error(code: &'static str, status: StatusCode, message: impl Display) -> S3Error {
    let mut custom = error(S3ErrorCode::Custom(code.into()), message);
    custom.set_status_code(status);
    custom
}

/// Returns the error with a message that s3s can write as XML.
pub(crate) fn writable(mut failure: S3Error) -> S3Error {
    if let Some(message) = failure.message() {
        failure.set_message(for_xml(message.to_owned()));
    }
    failure
}

/// Returns the error for an S3 feature that this gateway does not support. `docs/reference/s3.md` gives the reasons.
pub(crate) fn not_implemented(what: &str) -> S3Error {
    s3_error!(NotImplemented, "MinFS has no {what}")
}

impl From<StoreError> for S3Error {
    fn from(failure: StoreError) -> Self {
        let code = match failure {
            StoreError::NoSuchBucket(_) => S3ErrorCode::NoSuchBucket,
            StoreError::BucketExists(_) => S3ErrorCode::BucketAlreadyOwnedByYou,
            StoreError::BucketNotEmpty(_) => S3ErrorCode::BucketNotEmpty,
            StoreError::NoSuchKey { .. } => S3ErrorCode::NoSuchKey,
            StoreError::NoSuchVersion { .. } => S3ErrorCode::NoSuchVersion,
            StoreError::IsDeleteMarker { .. } => S3ErrorCode::MethodNotAllowed,
            StoreError::NoSuchUpload(_) => S3ErrorCode::NoSuchUpload,
            StoreError::ConditionFailed => S3ErrorCode::PreconditionFailed,
            StoreError::InvalidPartOrder => S3ErrorCode::InvalidPartOrder,
            StoreError::InvalidPart(_) => S3ErrorCode::InvalidPart,
            StoreError::BadDigest(_) => S3ErrorCode::BadDigest,
            StoreError::Malformed(_) => S3ErrorCode::MalformedXML,
            StoreError::InvalidArgument(_) => S3ErrorCode::InvalidArgument,
            StoreError::InvalidRequest(_) => S3ErrorCode::InvalidRequest,
            StoreError::InvalidBucketState(_) => S3ErrorCode::InvalidBucketState,
            StoreError::InvalidWriteOffset => {
                return custom_error("InvalidWriteOffset", StatusCode::BAD_REQUEST, failure);
            }
            StoreError::MissingLength => S3ErrorCode::MissingContentLength,
            StoreError::Unsupported(_) => S3ErrorCode::NotImplemented,
            StoreError::Contended(_) => S3ErrorCode::ServiceUnavailable,
            StoreError::Cluster(failure) => return of_client(failure),
            StoreError::Transfer(failure) => return of_transfer(failure),
        };
        let mut answer = error(code, &failure);
        if let StoreError::NoSuchKey { marker: Some(id), .. } | StoreError::IsDeleteMarker { id, .. } =
            &failure
        {
            answer.set_headers(headers_of_marker(id));
        }
        answer
    }
}

/// Returns the response headers that tell the client that it has hit a delete marker instead of an object.
fn headers_of_marker(id: &str) -> HeaderMap {
    let headers = [("x-amz-delete-marker", "true"), ("x-amz-version-id", id)];
    let headers = headers.into_iter().filter_map(|(name, value)| {
        let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        Some((HeaderName::from_static(name), value))
    });
    headers.collect()
}

/// Converts an error of the MetaServers for which `StoreError` has no specific variant. An error that a retry cannot
/// fix must never become a 5xx status.
fn of_client(failure: Error) -> S3Error {
    let code = match failure.reason() {
        Some(Reason::PermissionDenied | Reason::ObjectLocked) => S3ErrorCode::AccessDenied,
        Some(Reason::NotFound | Reason::ParentNotFound | Reason::PastExpired) => S3ErrorCode::NoSuchKey,
        Some(Reason::AlreadyExists | Reason::ConditionFailed) => S3ErrorCode::PreconditionFailed,
        Some(Reason::InvalidArgument) => S3ErrorCode::InvalidArgument,
        Some(Reason::NameTooLong) => S3ErrorCode::KeyTooLongError,
        Some(Reason::AttributesTooLarge) => S3ErrorCode::MetadataTooLarge,
        Some(Reason::TooManyPieces | Reason::FileTooLarge) => S3ErrorCode::EntityTooLarge,
        Some(Reason::QuotaExceeded) => return custom_error("QuotaExceeded", StatusCode::FORBIDDEN, failure),
        Some(
            Reason::NotADirectory
            | Reason::IsADirectory
            | Reason::NotEmpty
            | Reason::IntoItself
            | Reason::NotSupported
            | Reason::TooManyLinks,
        ) => S3ErrorCode::InvalidRequest,
        // The remaining reasons describe the condition of the cluster, such as too few DataServers. A retry may succeed
        // soon.
        Some(_) => S3ErrorCode::ServiceUnavailable,
        None => match &failure {
            Error::OutcomeUnknown(_) => S3ErrorCode::ServiceUnavailable,
            Error::Unavailable(_)
            | Error::Server {
                code: tonic::Code::ResourceExhausted,
                ..
            } => S3ErrorCode::SlowDown,
            _ => S3ErrorCode::InternalError,
        },
    };
    error(code, failure)
}

/// Converts an error from reading or writing content into an S3 error.
fn of_transfer(failure: TransferError) -> S3Error {
    match failure {
        TransferError::Meta(failure) => of_client(failure),
        TransferError::Damaged(why) => error(S3ErrorCode::IncompleteBody, why),
        TransferError::DataServers(why) | TransferError::Changed(why) => {
            error(S3ErrorCode::ServiceUnavailable, why)
        }
        failure @ TransferError::Local { .. } => error(S3ErrorCode::InternalError, failure),
    }
}

/// The common error type of an upload. The failure can come from the transfer to the cluster, or from receiving the
/// client's content.
#[derive(Debug)]
pub(crate) struct Failed(pub(crate) S3Error);

impl From<TransferError> for Failed {
    fn from(failure: TransferError) -> Self {
        Failed(of_transfer(failure))
    }
}

impl From<StoreError> for Failed {
    fn from(failure: StoreError) -> Self {
        Failed(failure.into())
    }
}
