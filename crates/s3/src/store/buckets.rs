//! Creates, lists, configures and deletes buckets. A bucket is a directory directly below the gateway's root.

use minfs_client::proto::admin::Right;
use minfs_client::proto::objects::object_keys::{MAX_KEY_BYTES, UPLOADS, expires_versions};
use minfs_client::proto::v1::{BucketLock, ConfigureBucket, SetRules};
use minfs_client::{AttributeChange, Error, Kind, Node, Operation, Reason};
use serde::Serialize;

use crate::policy::access::AccessDocument;
use crate::store::access;
use crate::store::directories::{create_directory, delete, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, ListParameters};
use crate::store::multipart::uploads;
use crate::store::session::Session;
use crate::store::settings::packed_rules::PackedRules;
use crate::store::settings::rules::RawRules;
use crate::store::settings::{BucketSettings, Versioning, bucket_attributes};

/// The number of directories that are removed in one request.
const REMOVED_AT_ONCE: usize = 500;

/// The memory limit in bytes for the paths of the empty directories that are deleted with a bucket. This is enough for
/// about 100,000 typical paths.
const MAX_REMOVED_BYTES: usize = 8 << 20;

/// Returns the first `most` directories below the root that satisfy `is_wanted`.
pub(crate) async fn buckets(
    session: &Session,
    is_wanted: impl Fn(&str) -> bool,
    most: usize,
) -> Result<Vec<Node>> {
    let mut pages = session.client().pages(&session.store.root, "")?;
    let mut found = Vec::new();
    while found.len() < most {
        let page = match pages.next().await {
            // The root may not exist yet, because it is created with the first bucket.
            Ok(None) | Err(Error::NotFound(_)) => break,
            page => page?.into_iter().flatten(),
        };
        found.extend(page.filter(|node| node.kind() == Kind::Directory && is_wanted(&node.name)));
    }
    found.truncate(most);
    Ok(found)
}

/// Reads the current settings of a bucket with the user's rights, bypassing the cache.
pub(crate) async fn settings_of(session: &Session, bucket: &str) -> Result<BucketSettings> {
    Ok(BucketSettings::of(&session.bucket_node(bucket).await?))
}

/// Sets or removes a setting of a bucket, which is an extended attribute of its directory.
pub(crate) async fn set_bucket<T: Serialize>(
    session: &Session,
    bucket: &str,
    name: &str,
    value: Option<&T>,
) -> Result<()> {
    session.bucket_node(bucket).await?;
    let mut change = AttributeChange::default();
    match value {
        Some(value) => {
            let value = serde_json::to_vec(value).unwrap_or_default();
            change.set_extended.insert(name.to_owned(), value);
        }
        None => change.remove_extended.push(name.to_owned()),
    }
    let change = set_attributes(&session.bucket_path(bucket), change);
    let changed = session.client().change(change).await;
    session.store.forget_bucket(bucket);
    changed.map(drop).map_err(StoreError::from)
}

/// Sets or removes the lifecycle rules. If the old or the new rules delete versions, the user must administer the
/// bucket, just as for deleting a version directly.
pub(crate) async fn set_lifecycle(session: &Session, bucket: &str, rules: Option<&RawRules>) -> Result<()> {
    let old = session
        .bucket_node(bucket)
        .await?
        .extended
        .remove(bucket_attributes::LIFECYCLE);
    if old
        .into_iter()
        .chain(serde_json::to_vec(&rules).ok())
        .any(|value| expires_versions(&value))
    {
        session.check_administers(bucket).await?;
    }
    set_bucket(
        session,
        bucket,
        bucket_attributes::LIFECYCLE,
        rules.cloned().map(PackedRules::of).as_ref(),
    )
    .await
}

/// Creates a bucket. An ACL or object lock is applied atomically with the creation.
pub(crate) async fn create_bucket(
    session: &Session,
    bucket: &str,
    access: &AccessDocument,
    has_lock: bool,
) -> Result<()> {
    let path = session.bucket_path(bucket);
    let mut steps = vec![create_directory(&path, AttributeChange::default())];
    if has_lock {
        steps.extend(versioning_steps(&path, true));
        steps.push(lock_configuration(&path, BucketLock::default()));
    }
    // The ownership setting alone gives nobody access, so the right to write is enough to choose it. It is stored in a
    // second step, for which the gateway adds the right to administer.
    let is_only_ownership = access.acl.is_private() && !has_lock;
    let configuration = (*access != AccessDocument::default()).then(|| access::configuration(&path, access));
    let (at_once, then) = if is_only_ownership {
        (None, configuration)
    } else {
        (configuration, None)
    };
    steps.extend(at_once);
    let mut created = session.client().change_all(steps.clone()).await;
    if let Err(Error::NotFound(_)) = created {
        session.client().create_with_parents(&session.store.root).await?;
        created = session.client().change_all(steps).await;
    }
    if let (Ok(_), Some(then)) = (&created, then) {
        let session = session.with(vec![(path, Right::Administer, None)]);
        created = session.client().change_all(vec![then]).await;
    }
    session.store.forget_bucket(bucket);
    match created {
        Ok(_) => Ok(()),
        Err(Error::AlreadyExists(_)) => Err(StoreError::BucketExists(bucket.to_owned())),
        Err(failure) => Err(StoreError::from(failure)),
    }
}

pub(crate) async fn delete_bucket(session: &Session, bucket: &str) -> Result<()> {
    let node = session.bucket_node(bucket).await?;
    let not_empty = || StoreError::BucketNotEmpty(bucket.to_owned());
    let wanted = ListParameters {
        limit: 1,
        ..ListParameters::default()
    };
    let is_empty = match Versioning::of(&node) {
        Versioning::Never => list::list(session, bucket, &wanted).await?.0.is_empty(),
        Versioning::Enabled | Versioning::Suspended => {
            list::list_versions(session, bucket, &wanted).await?.0.is_empty()
        }
    };
    if !is_empty {
        return Err(not_empty());
    }
    let path = session.bucket_path(bucket);
    // Remove unfinished multipart uploads, because they must not prevent the deletion of the bucket.
    let uploads = uploads::removal_of(session, &format!("{path}/{UPLOADS}")).await?;
    let _ = session.client().change_each(vec![uploads]).await;
    let mut deleted = session.client().delete(&path, false).await;
    if deleted
        .as_ref()
        .is_err_and(|failure| failure.reason() == Some(Reason::NotEmpty))
    {
        remove_directories_below(session, &path).await?;
        deleted = session.client().delete(&path, false).await;
    }
    session.store.forget_bucket(bucket);
    match deleted {
        Ok(()) => Ok(()),
        Err(Error::NotFound(_)) => Err(StoreError::NoSuchBucket(bucket.to_owned())),
        Err(failure) if failure.reason() == Some(Reason::NotEmpty) => Err(not_empty()),
        Err(failure) => Err(StoreError::from(failure)),
    }
}

/// Removes the empty directories that deleted objects have left below `path`. An object that is put concurrently
/// survives, because the deletes are not recursive.
async fn remove_directories_below(session: &Session, path: &str) -> Result<()> {
    // Collect the directories breadth-first, so the deepest ones come last.
    let mut all = vec![path.to_owned()];
    let mut next = 0;
    let mut bytes = 0;
    while next < all.len() && bytes < MAX_REMOVED_BYTES {
        let directory = all[next].clone();
        next += 1;
        let mut pages = session.client().pages(&directory, "")?;
        while bytes < MAX_REMOVED_BYTES
            && let Some(page) = pages.next().await?
        {
            for node in page.into_iter().filter(|node| node.kind() == Kind::Directory) {
                bytes += directory.len() + node.name.len() + size_of::<String>();
                all.push(format!("{directory}/{}", node.name));
            }
        }
        if directory.len() > path.len() + 4 * MAX_KEY_BYTES {
            break;
        }
    }
    all.reverse();
    all.pop();
    for some in all.chunks(REMOVED_AT_ONCE) {
        let deletes = some.iter().map(|path| delete(path, false)).collect();
        session.client().change_each(deletes).await?;
    }
    Ok(())
}

pub(crate) fn versioning_steps(path: &str, is_enabled: bool) -> Vec<Operation> {
    let status = if is_enabled { "Enabled" } else { "Suspended" };
    let change = AttributeChange {
        set_extended: [(bucket_attributes::VERSIONING.to_owned(), status.into())].into(),
        ..AttributeChange::default()
    };
    let rules = Operation::SetRules(SetRules {
        target: Some(path.into()),
        quota: None,
        // Set this even when versioning is suspended, because the existing versions must be kept.
        keeps_versions: Some(true),
    });
    vec![set_attributes(path, change), rules]
}

pub(crate) fn lock_configuration(path: &str, lock: BucketLock) -> Operation {
    Operation::ConfigureBucket(ConfigureBucket {
        bucket: Some(path.into()),
        access: None,
        object_lock: Some(lock),
    })
}

/// Enables or suspends versioning.
pub(crate) async fn set_versioning(session: &Session, bucket: &str, is_enabled: bool) -> Result<()> {
    configure(
        session,
        bucket,
        versioning_steps(&session.bucket_path(bucket), is_enabled),
    )
    .await
}

/// Enables object lock on a bucket, and sets the default retention.
pub(crate) async fn set_object_lock(session: &Session, bucket: &str, lock: BucketLock) -> Result<()> {
    configure(
        session,
        bucket,
        vec![lock_configuration(&session.bucket_path(bucket), lock)],
    )
    .await
}

async fn configure(session: &Session, bucket: &str, steps: Vec<Operation>) -> Result<()> {
    session.bucket_node(bucket).await?;
    let changed = session.client().change_all(steps).await;
    session.store.forget_bucket(bucket);
    changed.map(drop).map_err(|failure| match failure.reason() {
        Some(Reason::NotSupported | Reason::ObjectLocked) => {
            StoreError::InvalidBucketState(failure.to_string())
        }
        _ => failure.into(),
    })
}
