//! Retentions and legal holds. The MetaServers enforce them.

use minfs_client::Operation;
use minfs_client::proto::objects::object_keys::version_id;
use minfs_client::proto::v1::{ChangeVersion, ObjectLock, Retention};
use serde::{Deserialize, Serialize};

use crate::store::attributes::stored_at;
use crate::store::clock::now_ms;
use crate::store::error::{Result, StoreError};
use crate::store::objects::Object;
use crate::store::session::Session;

/// The object lock settings (retention and legal hold) that a client requests. For a new object, they override the
/// bucket's default retention.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    /// The retention: the numeric value of a `RetentionMode`, and the end of the retention in Unix milliseconds.
    pub(crate) retention: Option<(i32, i64)>,
    pub(crate) legal_hold: Option<bool>,
}

impl Lock {
    pub(crate) fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the operation that applies this lock atomically with the write of an object, or `None` if no lock was
    /// requested.
    pub(crate) fn operation(self, session: &Session, bucket: &str, key: &str) -> Option<Operation> {
        (!self.is_none()).then(|| Operation::ChangeVersion(self.change(session, bucket, key)))
    }

    fn change(self, session: &Session, bucket: &str, key: &str) -> ChangeVersion {
        ChangeVersion {
            bucket: Some(session.bucket_target(bucket)),
            key: key.to_owned(),
            lock: Some(ObjectLock {
                retention: self
                    .retention
                    .map(|(mode, until_ms)| Retention { mode, until_ms }),
                legal_hold: self.legal_hold,
            }),
            sent_ms: Some(now_ms()),
            ..ChangeVersion::default()
        }
    }
}

/// Fails unless the bucket has object lock.
pub(crate) async fn check_enabled(session: &Session, bucket: &str) -> Result<()> {
    // Bypass the cache before failing, because another gateway may just have enabled object lock.
    if !session.bucket(bucket).await?.has_object_lock {
        session.store.forget_bucket(bucket);
    }
    if !session.bucket(bucket).await?.has_object_lock {
        return Err(StoreError::InvalidRequest(format!(
            "the bucket has no object lock: {bucket}"
        )));
    }
    Ok(())
}

/// Changes the retention or the legal hold of `version`.
pub(crate) async fn change(
    session: &Session,
    bucket: &str,
    key: &str,
    version: &Object,
    lock: Lock,
    bypass_governance: bool,
) -> Result<()> {
    let change = Operation::ChangeVersion(ChangeVersion {
        id: version_id(stored_at(&version.node)),
        bypass_governance,
        ..lock.change(session, bucket, key)
    });
    session.client().change(change).await?;
    Ok(())
}
