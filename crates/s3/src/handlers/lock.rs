//! The handlers for object lock: the default retention of a bucket, and the retention and legal hold of an object.

use http::{HeaderMap, HeaderValue, StatusCode};
use minfs_client::files::time_of;
use minfs_client::proto::limits::MAX_RETENTION_YEARS;
use minfs_client::proto::v1::{BucketLock, RetentionMode};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};
use time::OffsetDateTime;

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::errors::custom_error;
use crate::handlers::fields::{is_true, text_of};
use crate::policy::actions::Action;
use crate::store::buckets;
use crate::store::clock::now_ms;
use crate::store::lock::{self, Lock};
use crate::store::objects::{Find, Object};

pub(crate) const MODE: &str = "x-amz-object-lock-mode";
pub(crate) const UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub(crate) const HOLD: &str = "x-amz-object-lock-legal-hold";
pub(crate) const BYPASS: &str = "x-amz-bypass-governance-retention";

const MODES: [(RetentionMode, &str); 2] = [
    (RetentionMode::Governance, ObjectLockRetentionMode::GOVERNANCE),
    (RetentionMode::Compliance, ObjectLockRetentionMode::COMPLIANCE),
];

const NO_MODE: &str = "the mode is GOVERNANCE or COMPLIANCE";
const NO_STATUS: &str = "the status of a legal hold is ON or OFF";

pub(crate) fn mode_named(name: &str) -> Option<RetentionMode> {
    MODES
        .into_iter()
        .find(|(_, known)| *known == name)
        .map(|(mode, _)| mode)
}

fn name_of(mode: RetentionMode) -> Option<&'static str> {
    MODES
        .into_iter()
        .find(|(known, _)| *known == mode)
        .map(|(_, name)| name)
}

fn hold_named(name: &str) -> Option<bool> {
    [false, true].into_iter().find(|is_on| status_of(*is_on) == name)
}

fn status_of(is_on: bool) -> &'static str {
    if is_on { "ON" } else { "OFF" }
}

/// Converts a retention to the pair in [`Lock::retention`]: the mode, and the end in Unix milliseconds. Fails unless
/// the end is in the future.
fn retention(mode: RetentionMode, until: Timestamp) -> S3Result<(i32, i64)> {
    let until_ms = OffsetDateTime::from(until).unix_timestamp_nanos() / 1_000_000;
    match i64::try_from(until_ms) {
        Ok(until_ms) if until_ms > now_ms() => Ok((mode.into(), until_ms)),
        _ => Err(s3_error!(InvalidArgument, "a retention must end in the future")),
    }
}

/// Parses the retention and the legal hold that the request headers specify for a new object.
pub(crate) fn lock_in(headers: &HeaderMap) -> S3Result<Lock> {
    let retention = match (text_of(headers, MODE), text_of(headers, UNTIL)) {
        (None, None) => None,
        (Some(mode), Some(until)) => {
            let mode = mode_named(&mode).ok_or_else(|| s3_error!(InvalidArgument, "{NO_MODE}"))?;
            let until = Timestamp::parse(TimestampFormat::DateTime, &until);
            let until = until
                .map_err(|_| s3_error!(InvalidArgument, "{UNTIL} is a time such as 2040-01-31T12:00:00Z"))?;
            Some(retention(mode, until)?)
        }
        _ => return Err(s3_error!(InvalidArgument, "{MODE} and {UNTIL} go together")),
    };
    let hold = |name: String| hold_named(&name).ok_or_else(|| s3_error!(InvalidArgument, "{NO_STATUS}"));
    Ok(Lock {
        retention,
        legal_hold: text_of(headers, HOLD).map(hold).transpose()?,
    })
}

fn retention_of(object: &Object) -> Option<(&'static str, Timestamp)> {
    let retention = object.node.object_lock?.retention?;
    Some((name_of(retention.mode())?, time_of(retention.until_ms).into()))
}

fn headers_with(retention: Option<(&str, Timestamp)>, hold: Option<bool>) -> HeaderMap {
    let mut values = Vec::from_iter(hold.map(|is_on| (HOLD, status_of(is_on).as_bytes().to_vec())));
    if let Some((mode, until)) = retention {
        let mut date = Vec::new();
        // Convert to UTC first, because s3s would format the local time of the date and label it as UTC.
        let utc = OffsetDateTime::from(until).checked_to_offset(time::UtcOffset::UTC);
        if utc.is_some_and(|utc| {
            Timestamp::from(utc)
                .format(TimestampFormat::DateTime, &mut date)
                .is_ok()
        }) {
            values.extend([(MODE, mode.into()), (UNTIL, date)]);
        }
    }
    let header = |(name, value): (_, Vec<u8>)| {
        Some((
            http::HeaderName::from_static(name),
            HeaderValue::try_from(value).ok()?,
        ))
    };
    values.into_iter().filter_map(header).collect()
}

/// Returns the response headers that report the retention and the legal hold of an object.
pub(crate) fn lock_headers(object: &Object) -> HeaderMap {
    headers_with(
        retention_of(object),
        object.node.object_lock.and_then(|lock| lock.legal_hold),
    )
}

fn never_locked(what: &str) -> S3Error {
    let why = format!("the object has no {what}");
    custom_error("NoSuchObjectLockConfiguration", StatusCode::NOT_FOUND, why)
}

pub(crate) async fn get_object_lock_configuration(
    call: &Call,
    request: S3Request<GetObjectLockConfigurationInput>,
) -> S3Result<S3Response<GetObjectLockConfigurationOutput>> {
    let Some(lock) = call.session.bucket_node(&request.input.bucket).await?.bucket_lock else {
        let why = "the bucket has no object lock";
        return Err(custom_error(
            "ObjectLockConfigurationNotFoundError",
            StatusCode::NOT_FOUND,
            why,
        ));
    };
    let count = |count: u32| i32::try_from(count).ok().filter(|count| *count > 0);
    let rule = name_of(lock.mode()).map(|mode| ObjectLockRule {
        default_retention: Some(DefaultRetention {
            mode: Some(ObjectLockRetentionMode::from_static(mode)),
            days: count(lock.days),
            years: count(lock.years),
        }),
    });
    Ok(S3Response::new(GetObjectLockConfigurationOutput {
        object_lock_configuration: Some(ObjectLockConfiguration {
            object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
            rule,
        }),
    }))
}

pub(crate) fn default_of(rule: ObjectLockRule) -> S3Result<BucketLock> {
    let DefaultRetention { mode, days, years } = rule.default_retention.unwrap_or_default();
    let mode = mode.and_then(|mode| mode_named(mode.as_str()));
    let mode = mode.ok_or_else(|| s3_error!(MalformedXML, "{NO_MODE}"))?.into();
    let count = |count: i32, most: u32| {
        let why = format!("a default retention lasts from 1 day to {MAX_RETENTION_YEARS} years");
        let count = u32::try_from(count)
            .ok()
            .filter(|count| (1..=most).contains(count));
        count.ok_or_else(|| custom_error("InvalidRetentionPeriod", StatusCode::BAD_REQUEST, why))
    };
    let (days, years) = match (days, years) {
        (Some(days), None) => (count(days, 365 * MAX_RETENTION_YEARS)?, 0),
        (None, Some(years)) => (0, count(years, MAX_RETENTION_YEARS)?),
        _ => {
            return Err(s3_error!(
                MalformedXML,
                "a default retention has either Days or Years"
            ));
        }
    };
    Ok(BucketLock { mode, days, years })
}

pub(crate) async fn put_object_lock_configuration(
    call: &Call,
    request: S3Request<PutObjectLockConfigurationInput>,
) -> S3Result<S3Response<PutObjectLockConfigurationOutput>> {
    let sent = request.input.object_lock_configuration.unwrap_or_default();
    if sent
        .object_lock_enabled
        .is_none_or(|status| status.as_str() != ObjectLockEnabled::ENABLED)
    {
        return Err(s3_error!(
            MalformedXML,
            "ObjectLockEnabled must be Enabled: object lock cannot be disabled"
        ));
    }
    let lock = sent.rule.map(default_of).transpose()?.unwrap_or_default();
    buckets::set_object_lock(&call.session, &request.input.bucket, lock).await?;
    Ok(S3Response::new(PutObjectLockConfigurationOutput::default()))
}

/// Finds a version and authorizes `actions` on it. Fails if the bucket does not have object lock enabled.
async fn lockable(
    authorizer: &Authorizer,
    actions: &[Action],
    bucket: &str,
    key: &str,
    version: Option<String>,
) -> S3Result<(Call, Object)> {
    let (call, object) = authorizer
        .in_bucket(bucket)
        .await?
        .object(actions, key, version.as_deref(), Find::Attributes)
        .await?;
    lock::check_enabled(&call.session, bucket).await?;
    Ok((call, object))
}

pub(crate) async fn get_object_retention(
    authorizer: Authorizer,
    request: S3Request<GetObjectRetentionInput>,
) -> S3Result<S3Response<GetObjectRetentionOutput>> {
    let input = request.input;
    let actions = &[Action::GetObjectRetention];
    let (_, object) = lockable(&authorizer, actions, &input.bucket, &input.key, input.version_id).await?;
    let (mode, until) = retention_of(&object).ok_or_else(|| never_locked("retention"))?;
    Ok(S3Response::new(GetObjectRetentionOutput {
        retention: Some(ObjectLockRetention {
            mode: Some(ObjectLockRetentionMode::from_static(mode)),
            retain_until_date: Some(until),
        }),
    }))
}

pub(crate) async fn put_object_retention(
    mut authorizer: Authorizer,
    request: S3Request<PutObjectRetentionInput>,
) -> S3Result<S3Response<PutObjectRetentionOutput>> {
    let input = request.input;
    let sent = input
        .retention
        .ok_or_else(|| s3_error!(MalformedXML, "the request has no Retention"))?;
    let retention = match (sent.mode, sent.retain_until_date) {
        // An empty `Retention` element removes the retention.
        (None, None) => (RetentionMode::None.into(), 0),
        (Some(name), Some(until)) => {
            let mode = mode_named(name.as_str()).ok_or_else(|| s3_error!(MalformedXML, "{NO_MODE}"))?;
            authorizer
                .facts
                .headers
                .extend(headers_with(Some((name.as_str(), until.clone())), None));
            retention(mode, until)?
        }
        _ => return Err(s3_error!(MalformedXML, "Mode and RetainUntilDate go together")),
    };
    let bypasses = is_true(&request.headers, BYPASS);
    let actions = &[Action::PutObjectRetention, Action::BypassGovernanceRetention][..=usize::from(bypasses)];
    let (call, object) = lockable(&authorizer, actions, &input.bucket, &input.key, input.version_id).await?;
    let lock = Lock {
        retention: Some(retention),
        legal_hold: None,
    };
    lock::change(&call.session, &input.bucket, &input.key, &object, lock, bypasses).await?;
    Ok(S3Response::new(PutObjectRetentionOutput::default()))
}

pub(crate) async fn get_object_legal_hold(
    authorizer: Authorizer,
    request: S3Request<GetObjectLegalHoldInput>,
) -> S3Result<S3Response<GetObjectLegalHoldOutput>> {
    let input = request.input;
    let actions = &[Action::GetObjectLegalHold];
    let (_, object) = lockable(&authorizer, actions, &input.bucket, &input.key, input.version_id).await?;
    let is_on = object.node.object_lock.and_then(|lock| lock.legal_hold);
    let status = status_of(is_on.ok_or_else(|| never_locked("legal hold"))?);
    Ok(S3Response::new(GetObjectLegalHoldOutput {
        legal_hold: Some(ObjectLockLegalHold {
            status: Some(ObjectLockLegalHoldStatus::from_static(status)),
        }),
    }))
}

pub(crate) async fn put_object_legal_hold(
    mut authorizer: Authorizer,
    request: S3Request<PutObjectLegalHoldInput>,
) -> S3Result<S3Response<PutObjectLegalHoldOutput>> {
    let input = request.input;
    let is_on = input
        .legal_hold
        .and_then(|hold| hold_named(hold.status?.as_str()));
    let legal_hold = Some(is_on.ok_or_else(|| s3_error!(MalformedXML, "{NO_STATUS}"))?);
    authorizer.facts.headers.extend(headers_with(None, legal_hold));
    let actions = &[Action::PutObjectLegalHold];
    let (call, object) = lockable(&authorizer, actions, &input.bucket, &input.key, input.version_id).await?;
    let lock = Lock {
        retention: None,
        legal_hold,
    };
    lock::change(&call.session, &input.bucket, &input.key, &object, lock, false).await?;
    Ok(S3Response::new(PutObjectLegalHoldOutput::default()))
}
