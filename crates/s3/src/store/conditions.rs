//! What a client expects of the object that it replaces or deletes.

use minfs_client::proto::v1::Condition;

use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find, Object};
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
    /// An object with one of the first ETags, if there are some, and in any case none with one of the second.
    Tagged(Option<ETags>, Option<ETags>),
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
        Expected::Tagged(..) => {
            let present = objects::find(session, bucket, key, Find::Attributes).await?;
            fulfilled(session, (bucket, key), present.as_ref(), expected).await?;
            let version = present.map(|object| object.node.version);
            Ok(Some(
                version.map_or(Condition::MISSING, |version| Condition { version }),
            ))
        }
    }
}

/// Checks what is expected of the `present` object, with the errors of [`condition_of`].
pub(crate) async fn fulfilled(
    session: &Session,
    (bucket, key): (&str, &str),
    present: Option<&Object>,
    expected: &Expected,
) -> Result<()> {
    let has =
        |etags: &Option<ETags>, object: &Object| etags.as_ref().map(|etags| etags.includes(&object.etag()));
    match (expected, present) {
        (Expected::Anything, _) | (Expected::Nothing | Expected::Tagged(None, _), None) => Ok(()),
        (Expected::Tagged(wanted, unwanted), Some(object))
            if has(wanted, object) != Some(false) && has(unwanted, object) != Some(true) =>
        {
            Ok(())
        }
        (Expected::Tagged(Some(_), _), None) => Err(versions::missing(session, bucket, key).await),
        (Expected::Nothing | Expected::Tagged(..), Some(_)) => Err(StoreError::ConditionFailed),
    }
}
