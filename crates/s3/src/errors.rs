//! Errors as S3 programs expect them. Their libraries decide by the code whether they try again.

use std::fmt::Display;

use minfs_client::Error;
use minfs_client::files::TransferError;
use s3s::{HttpResponse, S3Error, S3ErrorCode, s3_error};

/// An error with a message for people.
pub(crate) fn error(code: S3ErrorCode, message: impl Display) -> S3Error {
    S3Error::with_message(code, message.to_string())
}

/// Completes an error that s3s has written, as programs know it from AWS: people are told the id of the request, and what
/// breaks the policy of a form is forbidden.
pub(crate) fn complete(answer: &mut HttpResponse, id: &str) {
    let body = answer.body().bytes().filter(|_| !answer.status().is_success());
    let text = body.as_deref().map(std::str::from_utf8);
    let Some(text) = text.and_then(|text| text.ok()?.strip_suffix("</Error>")) else {
        return;
    };
    let mut text = format!("{text}<RequestId>{id}</RequestId></Error>");
    const BROKEN_POLICY: &str = "<Code>InvalidPolicyDocument</Code><Message>Policy condition";
    if text.contains(BROKEN_POLICY) {
        text = text.replacen("InvalidPolicyDocument", "AccessDenied", 1);
        *answer.status_mut() = http::StatusCode::FORBIDDEN;
    }
    *answer.body_mut() = text.into();
}

/// The code in an error that s3s has written.
pub(crate) fn code_of(answer: &HttpResponse) -> Option<String> {
    let body = answer.body().bytes()?;
    let (_, rest) = std::str::from_utf8(&body).ok()?.split_once("<Code>")?;
    Some(rest.split_once('<')?.0.to_owned())
}

/// An answer of the MetaServers that the caller did not expect.
pub(crate) fn of_client(failure: Error) -> S3Error {
    let code = match &failure {
        Error::Denied(_) => S3ErrorCode::AccessDenied,
        Error::NotFound(_) => S3ErrorCode::NoSuchKey,
        Error::AlreadyExists(_) => S3ErrorCode::PreconditionFailed,
        Error::InvalidArgument(_) | Error::Address(_) => S3ErrorCode::InvalidArgument,
        Error::FailedPrecondition(why) if why.starts_with("quota exceeded") => {
            let mut refused = error(S3ErrorCode::Custom("QuotaExceeded".into()), why);
            refused.set_status_code(http::StatusCode::FORBIDDEN);
            return refused;
        }
        // Too few DataServers, for example. That may be over soon.
        Error::FailedPrecondition(_) | Error::OutcomeUnknown(_) => S3ErrorCode::ServiceUnavailable,
        Error::Unavailable(_) => S3ErrorCode::SlowDown,
        Error::Server { code, .. } => match code {
            tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => S3ErrorCode::AccessDenied,
            tonic::Code::ResourceExhausted => S3ErrorCode::SlowDown,
            _ => S3ErrorCode::InternalError,
        },
    };
    error(code, failure)
}

/// Why content could not be read or written.
pub(crate) fn of_transfer(failure: TransferError) -> S3Error {
    match failure {
        TransferError::Meta(failure) => of_client(failure),
        TransferError::Damaged(why) => error(S3ErrorCode::IncompleteBody, why),
        TransferError::DataServers(why) | TransferError::Changed(why) => {
            error(S3ErrorCode::ServiceUnavailable, why)
        }
        failure @ TransferError::Local { .. } => error(S3ErrorCode::InternalError, failure),
    }
}

/// What S3 has and this gateway has not. `docs/s3.md` has the reasons.
pub(crate) fn not_implemented(what: &str) -> S3Error {
    s3_error!(NotImplemented, "MinFS has no {what}")
}

/// The error of a transfer, and of the content that arrives for it.
#[derive(Debug)]
pub(crate) struct Failed(pub(crate) S3Error);

impl From<TransferError> for Failed {
    fn from(failure: TransferError) -> Self {
        Failed(of_transfer(failure))
    }
}
