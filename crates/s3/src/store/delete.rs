//! Deletes objects and single versions.

use minfs_client::proto::object_keys::ITSELF;
use minfs_client::proto::v1::{Create, ForgetChange, Target};
use minfs_client::{AttributeChange, Error, Kind, Operation};

use crate::store::conditions::ETags;
use crate::store::directories::{self, TRIES, delete, implicit, require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::folders;
use crate::store::objects::{self, Find, Object};
use crate::store::session::Session;
use crate::store::settings::Versioning;
use crate::store::versions::{self, MARKED, NULL};

fn forget(path: &str, change: u64) -> Operation {
    let target = Some(path.into());
    Operation::ForgetChange(ForgetChange { target, change })
}

/// What deleting one object did.
#[derive(Debug, Default)]
pub(crate) struct Deleted {
    /// The delete marker that stands for it now, or that was removed.
    pub(crate) marker: bool,
    pub(crate) version: Option<String>,
}

/// An object or a version that a client wants to delete.
pub(crate) struct Deletion {
    pub(crate) key: String,
    pub(crate) version: Option<String>,
    /// It must have one of these.
    pub(crate) etags: Option<ETags>,
}

/// Deletes objects and versions. One that fails stops no other.
pub(crate) async fn delete_each(
    session: &Session,
    bucket: &str,
    deletions: &[Deletion],
) -> Result<Vec<Result<Deleted>>> {
    let versioning = session.bucket(bucket).await?.versioning;
    let is_plain = |deletion: &Deletion| deletion.version.is_none() && deletion.etags.is_none();
    if versioning == Versioning::Never && deletions.iter().all(is_plain) {
        let keys: Vec<String> = deletions.iter().map(|deletion| deletion.key.clone()).collect();
        let deleted = delete_present(session, bucket, &keys, versioning)
            .await?
            .into_iter();
        return Ok(deleted
            .map(|result| result.map(|()| Deleted::default()))
            .collect());
    }
    let mut results = Vec::new();
    for deletion in deletions {
        results.push(delete_named(session, bucket, deletion).await);
    }
    Ok(results)
}

/// Deletes an object or one of its versions.
pub(crate) async fn delete_named(session: &Session, bucket: &str, deletion: &Deletion) -> Result<Deleted> {
    let (key, version) = (deletion.key.as_str(), deletion.version.as_deref());
    let versioning = session.bucket(bucket).await?.versioning;
    // For AWS such a bucket has no other version.
    let is_present = |id| versioning == Versioning::Never && id == NULL;
    let deleted = match (version.filter(|id| !is_present(*id)), &deletion.etags) {
        (None, None) => delete_one(session, bucket, key, versioning).await?,
        (None, Some(wanted)) => {
            delete_if(session, bucket, key, versioning, |object| {
                wanted.includes(&object.etag())
            })
            .await?;
            marker(session, bucket, key, versioning).await?
        }
        (Some(id), wanted) => {
            if let Some(wanted) = wanted
                && !wanted.includes(
                    &versions::version(session, bucket, key, id, Find::Attributes)
                        .await?
                        .etag(),
                )
            {
                return Err(StoreError::ConditionFailed);
            }
            delete_version(session, bucket, key, id, versioning).await?
        }
    };
    let version = deleted.version.or(version.map(str::to_owned));
    Ok(Deleted { version, ..deleted })
}

/// What is at these paths, if they are files.
async fn files_at(session: &Session, paths: &[String]) -> Result<Vec<Result<u64, Error>>> {
    if let [path] = paths {
        return Ok(vec![session.files.stat_file(path).await.map(|node| node.version)]);
    }
    let targets = paths.iter().map(Target::from).collect();
    let located = session.client().locate_each(targets).await?;
    let version = |located: minfs_client::proto::v1::LocateResponse| located.node.unwrap_or_default().version;
    Ok(located.into_iter().map(|result| result.map(version)).collect())
}

/// Deletes the present versions of objects. It is no error if there is none.
async fn delete_present(
    session: &Session,
    bucket: &str,
    keys: &[String],
    versioning: Versioning,
) -> Result<Vec<Result<()>>> {
    let mut paths: Vec<String> = keys.iter().map(|key| session.path(bucket, key)).collect();
    let mut found = files_at(session, &paths).await?;
    let mut operations = Vec::new();
    for ((key, path), found) in keys.iter().zip(&mut paths).zip(&mut found) {
        if let Err(Error::FailedPrecondition(_)) = found {
            *path = format!("{path}/{ITSELF}");
            *found = session.files.stat_file(path).await.map(|node| node.version);
        }
        match found {
            Ok(_) => operations.push(delete(path, false)),
            // Not a file: perhaps the directory with this key.
            Err(Error::NotFound(_)) if key.ends_with('/') => {
                *found = folders::delete_folder(session, path).await;
            }
            Err(_) => (),
        }
    }
    let results = session.client().change_each(operations).await?;
    let mut results = results.into_iter();
    let deleted = found.into_iter().map(|found| {
        let result = match found {
            Ok(0) => Ok(()),
            Ok(_) => results.next().map_or(Ok(()), |result| result.map(drop)),
            Err(failure) => Err(failure),
        };
        match result {
            Ok(()) | Err(Error::NotFound(_)) => Ok(()),
            Err(failure) => Err(StoreError::from(failure)),
        }
    });
    let deleted = deleted.collect();
    // Versions are in the directories of their keys.
    if versioning == Versioning::Never {
        directories::remove_empty_directories(session, bucket, &paths).await;
    }
    Ok(deleted)
}

/// Deletes the present version of an object, if it fulfils a condition at that moment.
///
/// # Errors
/// `ConditionFailed`, `NoSuchKey`.
pub(crate) async fn delete_if(
    session: &Session,
    bucket: &str,
    key: &str,
    versioning: Versioning,
    is_meant: impl Fn(&Object) -> bool,
) -> Result<()> {
    for _ in 0..TRIES {
        let object = versions::existing(session, bucket, key, None, Find::Attributes).await?;
        if !is_meant(&object) {
            return Err(StoreError::ConditionFailed);
        }
        let deletion = match object.node.kind() {
            Kind::Directory => set_attributes(&object.path, implicit()),
            Kind::File | Kind::Symlink => delete(&object.path, false),
        };
        let steps = vec![require(&object.path, object.node.version), deletion];
        match session.client().change_all(steps).await {
            Ok(_) => (),
            Err(Error::NotFound(_) | Error::FailedPrecondition(_)) => continue,
            Err(failure) => return Err(StoreError::from(failure)),
        }
        if versioning == Versioning::Never {
            directories::remove_empty_directories(session, bucket, &[session.path(bucket, key), object.path])
                .await;
        }
        return Ok(());
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {key}"
    )))
}

/// Deletes the present version, or makes a delete marker.
async fn delete_one(session: &Session, bucket: &str, key: &str, versioning: Versioning) -> Result<Deleted> {
    let exists = versioning == Versioning::Never
        || objects::find(session, bucket, key, Find::Attributes)
            .await?
            .is_some();
    if exists {
        let mut results = delete_present(session, bucket, &[key.to_owned()], versioning).await?;
        results.pop().unwrap_or(Ok(()))?;
    } else {
        mark_deleted(session, bucket, key).await?;
    }
    marker(session, bucket, key, versioning).await
}

/// The delete marker of an object that was deleted a moment ago.
async fn marker(session: &Session, bucket: &str, key: &str, versioning: Versioning) -> Result<Deleted> {
    if versioning == Versioning::Never {
        return Ok(Deleted::default());
    }
    let newest = versions::newest_version(session, bucket, key).await?;
    let newest = newest.filter(|newest| newest.node.is_none());
    Ok(Deleted {
        marker: newest.is_some(),
        version: newest.map(|newest| newest.id),
    })
}

/// Makes a delete marker for a key that stands for nothing: something was there for a moment.
async fn mark_deleted(session: &Session, bucket: &str, key: &str) -> Result<()> {
    let path = session.path(bucket, key);
    let create = Operation::Create(Create {
        target: Some(path.as_str().into()),
        kind: Kind::File.into(),
        attributes: Some(AttributeChange {
            set_extended: [(MARKED.to_owned(), Vec::new())].into(),
            ..AttributeChange::default()
        }),
        ..Create::default()
    });
    let steps = vec![create, delete(&path, false)];
    let mut made = session.client().change_all(steps.clone()).await;
    if let Err(Error::NotFound(_)) = made {
        directories::make_way(session, bucket, &path).await?;
        made = session.client().change_all(steps).await;
    }
    match made {
        // Somebody has put it.
        Ok(_) | Err(Error::AlreadyExists(_) | Error::FailedPrecondition(_)) => Ok(()),
        Err(failure) => Err(StoreError::from(failure)),
    }
}

/// Deletes one version for good, or takes back a deletion.
async fn delete_version(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    versioning: Versioning,
) -> Result<Deleted> {
    let deleted = |marker| Deleted {
        marker,
        version: Some(id.to_owned()),
    };
    let versions = versions::versions(session, bucket, key).await?;
    let Some(version) = versions.into_iter().find(|version| version.is(id)) else {
        return Ok(deleted(false));
    };
    let path = session.path(bucket, key);
    if version
        .node
        .as_ref()
        .is_some_and(|node| node.kind() == Kind::Directory)
    {
        if version.until == 0 {
            folders::delete_folder(session, &path).await?;
        }
        return Ok(deleted(false));
    }
    let mut is_forgotten = forget_changes(session, &path, &version.changes).await?;
    // Its directory may have gone with the last object. That can be the directory with the object's own name.
    let inside = format!("{path}/{ITSELF}");
    if !is_forgotten {
        directories::bring_back_directories(session, bucket, &inside).await;
        is_forgotten = forget_changes(session, &path, &version.changes).await?;
    }
    if versioning == Versioning::Never {
        directories::remove_empty_directories(session, bucket, &[path, inside]).await;
    }
    // The past forgets by itself what stood for less than a minute, and keeps the changes of folders.
    if !is_forgotten
        && !key.ends_with('/')
        && versions::versions(session, bucket, key)
            .await?
            .iter()
            .any(|version| version.is(id))
    {
        return Err(StoreError::InvalidRequest(format!(
            "the directory of this version was deleted or renamed, see `minfs restore`: {key}"
        )));
    }
    Ok(deleted(version.node.is_none()))
}

/// Takes changes of the object at `path` out of the past. Returns whether any was found.
async fn forget_changes(session: &Session, path: &str, changes: &[u64]) -> Result<bool> {
    let mut any = false;
    for change in changes {
        for path in [path, &format!("{path}/{ITSELF}")] {
            match session.client().change(forget(path, *change)).await {
                Ok(_) => {
                    any = true;
                    break;
                }
                Err(Error::FailedPrecondition(_)) if !path.ends_with(ITSELF) => (),
                Err(Error::NotFound(_)) => (),
                Err(failure) => return Err(StoreError::from(failure)),
            }
        }
    }
    Ok(any)
}
