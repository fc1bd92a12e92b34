//! Deletes objects and single versions.

use futures::{StreamExt, stream};
use minfs_client::proto::admin::Right;
use minfs_client::proto::objects::object_keys::{NULL, version_id};
use minfs_client::proto::v1::{Condition, Create, DeleteObject, DeleteVersion};
use minfs_client::{AttributeChange, Error, Kind, Node, Operation, Outcome, Reason};

use crate::store::attributes::{Attributes, etag_of};
use crate::store::conditions::ETags;
use crate::store::directories::{self, delete, implicit, require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find, last_modified_ms, size_of_object};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;
use crate::store::versions;

/// The number of deletions of one request that are processed concurrently.
const AT_ONCE: usize = 64;

/// The number of deletions in one request to the MetaServers. Even with the longest keys, such a request stays within
/// their size limit.
const SENT_AT_ONCE: usize = 500;

/// The result of deleting one object or version.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    /// Whether the deletion has created or removed a delete marker.
    pub(crate) marker: bool,
    pub(crate) version: Option<String>,
}

/// An object or a version that a client wants to delete.
#[derive(Clone)]
pub(crate) struct Deletion {
    pub(crate) key: String,
    pub(crate) version: Option<String>,
    /// A precondition: the object must have one of these ETags.
    pub(crate) etags: Option<ETags>,
    /// A precondition: the object must have this size in bytes. Likewise, `modified` must be its modification time in
    /// Unix seconds. If the object is missing, these two preconditions do not cause an error.
    pub(crate) size: Option<i64>,
    pub(crate) modified: Option<i64>,
    pub(crate) bypass_governance: bool,
}

impl Deletion {
    fn has_conditions(&self) -> bool {
        self.etags.is_some() || self.size.is_some() || self.modified.is_some()
    }

    fn is_meant(&self, node: &Node) -> bool {
        let etag = || etag_of(node, &Attributes::of(node));
        self.etags.as_ref().is_none_or(|wanted| wanted.includes(&etag()))
            && self
                .size
                .is_none_or(|size| u64::try_from(size) == Ok(size_of_object(node, &Attributes::of(node))))
            && self
                .modified
                .is_none_or(|second| second == last_modified_ms(node) / 1000)
    }
}

/// Deletes an object or one of its versions.
pub(crate) async fn delete_named(session: &Session, bucket: &str, deletion: &Deletion) -> Result<Deleted> {
    let deleted = delete_one(session, bucket, deletion).await?;
    tidy(session, bucket, vec![deletion.key.clone()]).await;
    Ok(deleted)
}

/// Deletes several objects and versions. A failed deletion does not stop the others.
pub(crate) async fn delete_each(
    session: &Session,
    bucket: &str,
    deletions: &[Deletion],
) -> Result<Vec<Result<Deleted>>> {
    let versioning = session.bucket(bucket).await?.versioning;
    let mut results = Vec::new();
    if deletions
        .iter()
        .all(|deletion| deletion.version.is_none() && !deletion.has_conditions())
    {
        for some in deletions.chunks(SENT_AT_ONCE) {
            let operations = some
                .iter()
                .map(|deletion| delete_object(session, bucket, &deletion.key, None));
            let answers = session.client().change_each(operations.collect()).await?;
            for (Deletion { key, .. }, answer) in some.iter().zip(answers) {
                results.push(deleted(session, bucket, key, versioning, None, answer).await);
            }
        }
    } else {
        let each: Vec<_> = deletions
            .iter()
            .map(|deletion| delete_one(session, bucket, deletion))
            .collect();
        results = stream::iter(each).buffered(AT_ONCE).collect().await;
    }
    let done = deletions
        .iter()
        .zip(&results)
        .filter(|(_, result)| result.is_ok());
    let keys = done.map(|(deletion, _)| deletion.key.clone()).collect();
    tidy(session, bucket, keys).await;
    Ok(results)
}

/// Removes the directories that the deletion of `keys` has left empty. This includes a directory that has the same name
/// as a key.
pub(crate) async fn tidy(session: &Session, bucket: &str, keys: Vec<String>) {
    let paths = keys.iter().map(|key| session.path(bucket, key));
    directories::remove_empty_directories(session, bucket, &Vec::from_iter(paths)).await;
}

async fn delete_one(session: &Session, bucket: &str, deletion: &Deletion) -> Result<Deleted> {
    let key = deletion.key.as_str();
    let versioning = session.bucket(bucket).await?.versioning;
    // In a bucket without versioning, AWS treats the version id `null` as the current object.
    let is_present = |id: &&str| versioning == Versioning::Never && *id == NULL;
    if let Some(id) = deletion.version.as_deref().filter(|id| !is_present(id)) {
        return delete_version(session, bucket, deletion, id).await;
    }
    for _ in 0..TRIES {
        let mut version = None;
        if deletion.has_conditions() {
            let object = match versions::existing(session, bucket, key, None, Find::Attributes).await {
                Err(StoreError::NoSuchKey { .. }) if deletion.etags.is_none() => {
                    return Ok(Deleted::default());
                }
                found => found?,
            };
            if !deletion.is_meant(&object.node) {
                return Err(StoreError::ConditionFailed);
            }
            version = Some(object.node.version);
        }
        match delete_present(session, bucket, key, version).await {
            Err(StoreError::ConditionFailed) => (),
            Ok(Deleted { marker, version }) => {
                let version = version.or(deletion.version.clone());
                return Ok(Deleted { marker, version });
            }
            failed => return failed,
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {key}"
    )))
}

/// Deletes the current object. In a bucket with versioning, this creates a delete marker.
///
/// # Errors
/// Fails with `ConditionFailed` if `version` is given and differs from the object's `Node::version`.
pub(crate) async fn delete_present(
    session: &Session,
    bucket: &str,
    key: &str,
    version: Option<u64>,
) -> Result<Deleted> {
    let versioning = session.bucket(bucket).await?.versioning;
    let deletion = delete_object(session, bucket, key, version);
    let answer = session.files.change_in_batch(deletion).await;
    deleted(session, bucket, key, versioning, version, answer).await
}

fn delete_object(session: &Session, bucket: &str, key: &str, version: Option<u64>) -> Operation {
    Operation::DeleteObject(DeleteObject {
        bucket: Some(session.bucket_target(bucket)),
        key: key.to_owned(),
        condition: version.map(|version| Condition { version }),
        imported: Vec::new(),
    })
}

/// Converts the MetaServers' answer to a [`delete_object`] operation into the result of the deletion.
async fn deleted(
    session: &Session,
    bucket: &str,
    key: &str,
    versioning: Versioning,
    version: Option<u64>,
    answer: minfs_client::Result<Outcome>,
) -> Result<Deleted> {
    let version = match (answer, versioning) {
        (Ok(Outcome::Finalized(marker)), Versioning::Enabled) => Some(version_id(marker.version)),
        (Ok(_), Versioning::Suspended) => Some(NULL.to_owned()),
        (Ok(_), _) => None,
        (Err(failure), _) => match failure.reason() {
            Some(Reason::ConditionFailed) => return Err(StoreError::ConditionFailed),
            Some(Reason::NotFound) => return Err(StoreError::NoSuchBucket(bucket.to_owned())),
            Some(Reason::NotADirectory) if session.pinned.is_some() => return Err(failure.into()),
            // Fall back to a delete by path if the path contains a symbolic link.
            Some(Reason::NotADirectory) => {
                delete_by_path(session, bucket, key, version).await?;
                None
            }
            _ => return Err(failure.into()),
        },
    };
    Ok(Deleted {
        marker: version.is_some(),
        version,
    })
}

/// Looks up the key as a read would, and deletes the result with ordinary file operations.
async fn delete_by_path(session: &Session, bucket: &str, key: &str, version: Option<u64>) -> Result<()> {
    let Some(object) = objects::find(session, bucket, key, Find::Attributes).await? else {
        return version.map_or(Ok(()), |_| Err(StoreError::ConditionFailed));
    };
    let deletion = match object.node.kind() {
        Kind::Directory => set_attributes(&object.path, implicit()),
        Kind::File | Kind::Symlink => delete(&object.path, false),
    };
    let condition = version.map(|version| require(&object.path, version));
    let steps = condition.into_iter().chain([deletion]).collect();
    match session.client().change_all(steps).await {
        Ok(_) | Err(Error::NotFound(_)) => Ok(()),
        Err(failure) if failure.reason() == Some(Reason::ConditionFailed) => Err(StoreError::ConditionFailed),
        Err(failure) => Err(failure.into()),
    }
}

/// Permanently deletes one version. Deleting a delete marker undoes the deletion that created it. A missing version is
/// not an error.
async fn delete_version(session: &Session, bucket: &str, deletion: &Deletion, id: &str) -> Result<Deleted> {
    let key = deletion.key.clone();
    let id = id.to_owned();
    let found = versions::version(session, bucket, &key, &id).await?;
    match found.as_ref().map(|found| &found.node) {
        Some(Some(node)) if !deletion.is_meant(node) => return Err(StoreError::ConditionFailed),
        Some(None) if deletion.etags.is_some() => return Err(StoreError::IsDeleteMarker { key, id }),
        None if deletion.etags.is_some() => return Err(StoreError::NoSuchVersion { key, id }),
        Some(_) | None => (),
    }
    if let Some(found) = &found {
        let operation = Operation::DeleteVersion(DeleteVersion {
            bypass_governance: deletion.bypass_governance,
            ..version_deletion(session, bucket, &key, found.stored)
        });
        if !erase_with_trace(session, bucket, &key, &found.id, &operation).await? {
            match session.client().change(operation).await {
                Ok(_) | Err(Error::NotFound(_)) => (),
                Err(failure) => return Err(failure.into()),
            }
        }
    }
    Ok(Deleted {
        marker: found.is_some_and(|found| found.node.is_none()),
        version: Some(id),
    })
}

/// The name of the directory next to the buckets that stores the state of event delivery. No bucket can have this name.
pub const EVENTS: &str = ".minfs-events";

/// The name of a file in `EVENTS` whose history records permanently deleted versions. Each past version of the file
/// contains `BUCKET/KEY` in an extended attribute that also has this name.
pub(crate) const ERASED: &str = minfs_client::proto::objects::object_keys::ERASED;

/// The extended attribute of the `ERASED` file that contains the id of the deleted version. Release 0.5.0 does not
/// write it.
pub(crate) const ERASED_ID: &str = ".erased.id";

/// Deletes a version, and leaves a trace for the event sender. A deleted version vanishes from the listings,
/// but its event needs the key. So the same atomic step creates and deletes a file that records the key.
///
/// Returns `false` if nothing was done, because the bucket sends no events or the step failed. The caller then deletes
/// without a trace: a problem with events must never prevent a deletion.
async fn erase_with_trace(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    erase: &Operation,
) -> Result<bool> {
    if !session.store.bucket(bucket).await?.sends_events {
        return Ok(false);
    }
    let path = format!("{}/{ERASED}", session.bucket_path(EVENTS));
    let create = Operation::Create(Create {
        target: Some(path.as_str().into()),
        kind: Kind::File.into(),
        attributes: Some(AttributeChange {
            set_extended: [
                (ERASED.to_owned(), format!("{bucket}/{key}").into()),
                (ERASED_ID.to_owned(), id.into()),
            ]
            .into(),
            ..AttributeChange::default()
        }),
        ..Create::default()
    });
    let steps = vec![erase.clone(), create, delete(&path, false)];
    Ok(session
        .with(vec![(path, Right::Write, None)])
        .client()
        .change_all(steps)
        .await
        .is_ok())
}

/// Returns the operation that deletes the version of `key` with the stamp `stored`.
pub(crate) fn version_deletion(session: &Session, bucket: &str, key: &str, stored: u64) -> DeleteVersion {
    DeleteVersion {
        bucket: Some(session.bucket_target(bucket)),
        key: key.to_owned(),
        id: version_id(stored),
        ..DeleteVersion::default()
    }
}
