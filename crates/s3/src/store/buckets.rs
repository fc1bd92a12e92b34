//! Buckets are the directories directly below the root of the gateway.

use minfs_client::proto::object_keys::{MAX_KEY_BYTES, UPLOADS};
use minfs_client::proto::v1::SetRules;
use minfs_client::{AttributeChange, Error, Kind, Node, Operation, Reason};
use serde::Serialize;

use crate::store::directories::{create_directory, delete, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, Wanted};
use crate::store::rules::RawRules;
use crate::store::session::Session;
use crate::store::settings::{BucketSettings, Versioning, bucket_attributes};
use crate::store::uploads;

/// The directories removed in one request.
const REMOVED_AT_ONCE: usize = 500;

/// Users also create directories that AWS would not take as buckets. Programs can use them if their names can be in a URL.
pub(crate) fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=255).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
}

/// The directories below the root, by name.
pub(crate) async fn all_buckets(session: &Session) -> Result<Vec<Node>> {
    let mut nodes = match session.client().list(&session.store.root).await {
        // The first bucket creates it.
        Err(Error::NotFound(_)) => Vec::new(),
        listed => listed?,
    };
    nodes.retain(|node| node.kind() == Kind::Directory);
    Ok(nodes)
}

/// The settings of a bucket as they are now, if the user may see them.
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

/// Sets the lifecycle rules. One that deletes versions needs the right to delete them.
pub(crate) async fn set_lifecycle(session: &Session, bucket: &str, rules: &RawRules) -> Result<()> {
    session.bucket_node(bucket).await?;
    if rules
        .rules
        .iter()
        .any(|rule| rule.checked().is_ok_and(|rule| rule.noncurrent.is_some()))
    {
        // It changes nothing, and needs that right.
        let check = Operation::SetRules(SetRules {
            target: Some(session.bucket_path(bucket).as_str().into()),
            ..SetRules::default()
        });
        session.client().change(check).await?;
    }
    set_bucket(session, bucket, bucket_attributes::LIFECYCLE, Some(rules)).await
}

pub(crate) async fn create_bucket(session: &Session, bucket: &str) -> Result<()> {
    let path = session.bucket_path(bucket);
    let create = || create_directory(&path, AttributeChange::default());
    let mut created = session.client().change(create()).await;
    if let Err(Error::NotFound(_)) = created {
        let root = session.client().create_with_parents(&session.store.root).await;
        root?;
        created = session.client().change(create()).await;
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
    let wanted = Wanted {
        limit: 1,
        ..Wanted::default()
    };
    let is_empty = match BucketSettings::of(&node).versioning {
        Versioning::Never => list::list(session, bucket, &wanted).await?.0.is_empty(),
        Versioning::Enabled | Versioning::Suspended => {
            list::list_versions(session, bucket, &wanted).await?.0.is_empty()
        }
    };
    if !is_empty {
        return Err(not_empty());
    }
    let path = session.bucket_path(bucket);
    // Unfinished uploads do not keep a bucket.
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

/// Removes the empty directories that keys have left. What somebody puts meanwhile stays.
async fn remove_directories_below(session: &Session, path: &str) -> Result<()> {
    // The lowest ones are last.
    let mut all = vec![path.to_owned()];
    let mut next = 0;
    while next < all.len() {
        let directory = all[next].clone();
        next += 1;
        let names = session.client().list(&directory).await?;
        let directories = names.into_iter().filter(|node| node.kind() == Kind::Directory);
        all.extend(directories.map(|node| format!("{directory}/{}", node.name)));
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

/// Enables or suspends versioning.
pub(crate) async fn set_versioning(session: &Session, bucket: &str, is_enabled: bool) -> Result<()> {
    session.bucket_node(bucket).await?;
    let status = if is_enabled { "Enabled" } else { "Suspended" };
    let path = session.bucket_path(bucket);
    let steps = vec![
        set_attributes(
            &path,
            AttributeChange {
                set_extended: [(
                    bucket_attributes::VERSIONING.to_owned(),
                    status.as_bytes().to_vec(),
                )]
                .into(),
                ..AttributeChange::default()
            },
        ),
        Operation::SetRules(SetRules {
            target: Some(path.as_str().into()),
            quota: None,
            // Also while it is suspended: the versions that exist must stay.
            keeps_versions: Some(true),
        }),
    ];
    let changed = session.client().change_all(steps).await;
    session.store.forget_bucket(bucket);
    changed?;
    Ok(())
}
