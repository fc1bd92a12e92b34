//! Converts S3 bucket settings and object locks to and from the messages of `minfs.proto`.

use minfs_proto::limits::{MAX_ACCESS_BYTES, MAX_RETENTION_YEARS};
use minfs_proto::objects::object_keys::{CHANGING_FIELDS, MAX_KEY_BYTES};
use minfs_proto::v1;

use super::operations::{key_from_proto, target_from_proto, target_to_proto};
use super::{DecodeError, invalid};
use crate::domain::command::{ClientOp, VersionChange};
use crate::domain::state::{BucketLock, ObjectLock, Period, RetentionMode};

/// Encodes the retention mode of an object lock.
pub fn retention_mode_to_proto(mode: Option<RetentionMode>) -> i32 {
    i32::from(match mode {
        None => v1::RetentionMode::None,
        Some(RetentionMode::Governance) => v1::RetentionMode::Governance,
        Some(RetentionMode::Compliance) => v1::RetentionMode::Compliance,
    })
}

/// Decodes the retention mode of an object lock. Returns `None` if no retention is set.
///
/// # Errors
/// Fails if the mode is unknown.
pub fn retention_mode_from_proto(mode: i32) -> Result<Option<RetentionMode>, DecodeError> {
    match v1::RetentionMode::try_from(mode) {
        Ok(v1::RetentionMode::None) => Ok(None),
        Ok(v1::RetentionMode::Governance) => Ok(Some(RetentionMode::Governance)),
        Ok(v1::RetentionMode::Compliance) => Ok(Some(RetentionMode::Compliance)),
        Err(_) => Err(invalid(format!("unknown mode of a retention: {mode}"))),
    }
}

/// Encodes a bucket's object lock configuration.
pub fn bucket_lock_to_proto(lock: BucketLock) -> v1::BucketLock {
    let (days, years) = match lock.default {
        None => (0, 0),
        Some((_, Period::Days(days))) => (days, 0),
        Some((_, Period::Years(years))) => (0, years),
    };
    let mode = retention_mode_to_proto(lock.default.map(|(mode, _)| mode));
    v1::BucketLock { mode, days, years }
}

/// Decodes a bucket's object lock configuration.
///
/// # Errors
/// Fails if the default retention is invalid. It needs a mode, and a period within the limit in either days or years.
pub fn bucket_lock_from_proto(lock: v1::BucketLock) -> Result<BucketLock, DecodeError> {
    const MAX_DAYS: u32 = MAX_RETENTION_YEARS * 365;
    let default = match (retention_mode_from_proto(lock.mode)?, lock.days, lock.years) {
        (None, 0, 0) => None,
        (Some(mode), days @ 1..=MAX_DAYS, 0) => Some((mode, Period::Days(days))),
        (Some(mode), 0, years @ 1..=MAX_RETENTION_YEARS) => Some((mode, Period::Years(years))),
        _ => {
            return Err(invalid(format!(
                "a default retention has a mode, and 1 to {MAX_DAYS} days or 1 to {MAX_RETENTION_YEARS} years"
            )));
        }
    };
    Ok(BucketLock { default })
}

/// Encodes the lock of an object version for clients. Returns `None` if neither a retention nor a legal hold status is
/// set.
pub fn object_lock_to_proto(lock: ObjectLock) -> Option<v1::ObjectLock> {
    let retention = lock
        .retention
        .map(|(mode, end)| retention_to_proto(Some((mode, end.date_ms))));
    (lock != ObjectLock::default()).then_some(v1::ObjectLock {
        retention,
        legal_hold: lock.legal_hold,
    })
}

fn retention_to_proto(retention: Option<(RetentionMode, i64)>) -> v1::Retention {
    v1::Retention {
        mode: retention_mode_to_proto(retention.map(|(mode, _)| mode)),
        until_ms: retention.map_or(0, |(_, until_ms)| until_ms),
    }
}

pub(super) fn configure_from_proto(configure: v1::ConfigureBucket) -> Result<ClientOp, DecodeError> {
    if let Some(bytes) = configure
        .access
        .as_ref()
        .map(Vec::len)
        .filter(|bytes| *bytes > MAX_ACCESS_BYTES)
    {
        return Err(invalid(format!(
            "the policy and the ACL of a bucket have {MAX_ACCESS_BYTES} bytes at most, not {bytes}"
        )));
    }
    Ok(ClientOp::ConfigureBucket {
        bucket: target_from_proto(configure.bucket)?,
        access: configure.access,
        object_lock: configure.object_lock.map(bucket_lock_from_proto).transpose()?,
    })
}

pub(super) fn version_change_to_proto(change: &VersionChange) -> v1::ChangeVersion {
    let lock = v1::ObjectLock {
        retention: change.retention.map(retention_to_proto),
        legal_hold: change.legal_hold,
    };
    let (field, value) = change.field.clone().unwrap_or_default();
    v1::ChangeVersion {
        sent_ms: None,
        bucket: target_to_proto(&change.bucket),
        key: change.key.clone(),
        id: change.id.clone(),
        lock: Some(lock).filter(|lock| *lock != v1::ObjectLock::default()),
        bypass_governance: change.bypass_governance,
        field,
        value,
    }
}

pub(super) fn version_change_from_proto(change: v1::ChangeVersion) -> Result<VersionChange, DecodeError> {
    if change.id.len() > MAX_KEY_BYTES {
        return Err(invalid(format!("a version id has {MAX_KEY_BYTES} bytes at most")));
    }
    let field = match change.field.as_str() {
        "" if change.value.is_empty() => None,
        field if CHANGING_FIELDS.contains(&field) => Some((change.field, change.value)),
        _ => return Err(invalid("only the fields acl and tags of a version can change")),
    };
    let lock = change.lock.unwrap_or_default();
    let retention = |retention: v1::Retention| {
        let mode = retention_mode_from_proto(retention.mode);
        mode.map(|mode| mode.map(|mode| (mode, retention.until_ms)))
    };
    Ok(VersionChange {
        bucket: target_from_proto(change.bucket)?,
        key: key_from_proto(change.key)?,
        id: change.id,
        retention: lock.retention.map(retention).transpose()?,
        legal_hold: lock.legal_hold,
        bypass_governance: change.bypass_governance,
        field,
    })
}
