//! What a client expects of the object that it replaces or deletes.

use minfs_client::proto::v1::Condition;

use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find};
use crate::store::session::Session;
use crate::store::versions;

/// The ETags that fulfil a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ETags {
    Any,
    /// Without quotes.
    OneOf(Vec<String>),
}

impl ETags {
    pub(crate) fn includes(&self, etag: &str) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(etags) => etags.iter().any(|one| one == etag),
        }
    }
}

/// What must be at the key of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expected {
    Anything,
    Nothing,
    Object(ETags),
}

/// The condition that the MetaServers check when the write takes effect.
///
/// # Errors
/// `ConditionFailed`, or `NoSuchKey` if there must be a certain object and there is none.
pub(crate) async fn condition_of(
    session: &Session,
    (bucket, key): (&str, &str),
    expected: &Expected,
) -> Result<Option<Condition>> {
    match expected {
        Expected::Anything => Ok(None),
        Expected::Nothing => Ok(Some(Condition::MISSING)),
        Expected::Object(wanted) => {
            let Some(object) = objects::find(session, bucket, key, Find::Attributes).await? else {
                return Err(versions::missing(session, bucket, key).await);
            };
            match wanted.includes(&object.etag()) {
                true => Ok(Some(Condition {
                    version: object.node.version,
                })),
                false => Err(StoreError::ConditionFailed),
            }
        }
    }
}
