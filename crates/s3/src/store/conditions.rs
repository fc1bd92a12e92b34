//! The preconditions (`If-Match` and `If-None-Match`) on the object that a request replaces or deletes.

use minfs_client::proto::v1::Condition;

use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find, Object};
use crate::store::session::Session;
use crate::store::versions;

/// The ETags that fulfil a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ETags {
    Any,
    /// A list of ETags, without their quotes.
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

/// The precondition that a write places on the existing object at its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WritePrecondition {
    Anything,
    Nothing,
    /// The ETags from `If-Match` and from `If-None-Match`. If the first is set, an object with a matching ETag must
    /// exist. If the second is set, no object with a matching ETag may exist.
    Tagged(Option<ETags>, Option<ETags>),
}

/// Converts a precondition into a condition on the file's version, which the MetaServers check when they commit the
/// write.
///
/// # Errors
/// Fails with `ConditionFailed` if the precondition is already false, or with `NoSuchKey` if it requires an object and
/// none exists.
pub(crate) async fn condition_of(
    session: &Session,
    (bucket, key): (&str, &str),
    expected: &WritePrecondition,
) -> Result<Option<Condition>> {
    match expected {
        WritePrecondition::Anything => Ok(None),
        WritePrecondition::Nothing => Ok(Some(Condition::MISSING)),
        WritePrecondition::Tagged(..) => {
            let present = objects::find(session, bucket, key, Find::Attributes).await?;
            fulfilled(session, bucket, key, present.as_ref(), expected).await?;
            let version = present.map(|object| object.node.version);
            Ok(Some(
                version.map_or(Condition::MISSING, |version| Condition { version }),
            ))
        }
    }
}

/// Checks the precondition `expected` against the `present` object. Fails with the same errors as [`condition_of`].
pub(crate) async fn fulfilled(
    session: &Session,
    bucket: &str,
    key: &str,
    present: Option<&Object>,
    expected: &WritePrecondition,
) -> Result<()> {
    let has =
        |etags: &Option<ETags>, object: &Object| etags.as_ref().map(|etags| etags.includes(&object.etag()));
    match (expected, present) {
        (WritePrecondition::Anything, _)
        | (WritePrecondition::Nothing | WritePrecondition::Tagged(None, _), None) => Ok(()),
        (WritePrecondition::Tagged(wanted, unwanted), Some(object))
            if has(wanted, object) != Some(false) && has(unwanted, object) != Some(true) =>
        {
            Ok(())
        }
        (WritePrecondition::Tagged(Some(_), _), None) => Err(versions::missing(session, bucket, key).await),
        (WritePrecondition::Nothing | WritePrecondition::Tagged(..), Some(_)) => {
            Err(StoreError::ConditionFailed)
        }
    }
}
