//! Conditional requests.

use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use crate::handlers::errors::error;
use crate::handlers::fields::last_modified;
use crate::store::conditions::{ETags, Expected};
use crate::store::objects::Object;

/// The conditions of a request.
#[derive(Default)]
pub(crate) struct Conditions {
    pub(crate) if_match: Option<IfMatch>,
    pub(crate) if_none_match: Option<IfNoneMatch>,
    pub(crate) if_modified_since: Option<Timestamp>,
    pub(crate) if_unmodified_since: Option<Timestamp>,
}

/// The ETags that fulfil a condition.
pub(crate) fn etags_of(condition: &ETagCondition) -> ETags {
    match condition {
        ETagCondition::Any => ETags::Any,
        ETagCondition::ETag(wanted) => ETags::OneOf(vec![wanted.value().to_owned()]),
    }
}

/// What a write expects at its key.
pub(crate) fn expected_by(
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> S3Result<Expected> {
    match (if_match, if_none_match) {
        (None, None) => Ok(Expected::Anything),
        (None, Some(ETagCondition::Any)) => Ok(Expected::Nothing),
        (Some(wanted), None) => Ok(Expected::Object(etags_of(wanted))),
        (Some(_), Some(_)) | (None, Some(ETagCondition::ETag(_))) => Err(s3_error!(
            NotImplemented,
            "a write can have the condition If-Match, or If-None-Match with *"
        )),
    }
}

impl Conditions {
    /// As RFC 9110 says: ETags count more than times.
    ///
    /// # Errors
    /// `PreconditionFailed`, or `NotModified` if the client has the object already.
    pub(crate) fn check(&self, object: &Object) -> S3Result<()> {
        let (etag, modified) = (object.etag(), seconds(&last_modified(&object.node)));
        let failed = match (&self.if_match, &self.if_unmodified_since) {
            (Some(wanted), _) => !etags_of(wanted).includes(&etag),
            (None, Some(time)) => modified > seconds(time),
            (None, None) => false,
        };
        if failed {
            let why = "a condition of the request is not fulfilled";
            return Err(error(S3ErrorCode::PreconditionFailed, why));
        }
        let has_it = match (&self.if_none_match, &self.if_modified_since) {
            (Some(known), _) => etags_of(known).includes(&etag),
            (None, Some(time)) => modified <= seconds(time),
            (None, None) => false,
        };
        match has_it {
            true => Err(not_modified(object)),
            false => Ok(()),
        }
    }
}

fn seconds(time: &Timestamp) -> i64 {
    time::OffsetDateTime::from(time.clone()).unix_timestamp()
}

fn not_modified(object: &Object) -> S3Error {
    let mut answer = S3Error::new(S3ErrorCode::NotModified);
    let mut headers = HeaderMap::new();
    if let Ok(etag) = ETag::Strong(object.etag()).to_http_header() {
        headers.insert(http::header::ETAG, etag);
    }
    answer.set_headers(headers);
    answer
}
