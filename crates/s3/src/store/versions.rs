//! Looks up and lists the versions of objects, and delete markers.
//!
//! # How versions work
//!
//! Versioning must also cover files that a mount or the command line overwrites, so the gateway cannot keep the
//! versions itself. Instead, S3 versions are entries in the MinFS history. In a bucket with versioning, the MetaServers
//! keep each replaced or deleted file as a past entry that does not expire. The id of a version is its *stamp* (its
//! position in the order of all changes) in hexadecimal. With shortened ids:
//!
//! ```text
//! stamp  request                versions, newest first  GET a returns
//! 10     PUT a "one"            10                      "one"
//! 20     PUT a "two"            20, 10                  "two"
//! 30     DELETE a               marker 30, 20, 10       NoSuchKey
//! 40     DELETE a?versionId=30  20, 10                  "two"
//! ```
//!
//! For `GET a?versionId=10`, `find_version` asks the MetaServers for that version, and then opens the key's path at
//! `Moment::of_version`. From there on, the read is like any other.
//!
//! Invariant: a stamp-based id always refers to the same content. The special id `null` does not: while versioning is
//! suspended, each new object or delete marker replaces the version `null`. So the gateway first resolves an id to its
//! stamp, and then uses only the stamp.
//!
//! A bucket that never had versioning has only the current objects, with the id `null`. With the setting
//! `history_as_versions`, it also shows its ordinary history as versions. Those versions expire with the history, and a
//! bucket policy never gives access to them.
//!
//! The trade-off is that versions belong to their directory: renaming a directory outside of S3 moves its versions too,
//! even out of the bucket.

use minfs_client::proto::objects::object_keys::{NULL, stamp_of};
use minfs_client::proto::v1::{ObjectVersion, Position};
use minfs_client::{Error, Kind, Moment};

use crate::store::attributes::{Attributes, stored_at};
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, ListParameters};
use crate::store::objects::{self, Find, Object};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;

/// Returns the version or delete marker with this id, or `None` if it does not exist.
pub(crate) async fn version(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
) -> Result<Option<ObjectVersion>> {
    if id.is_empty() {
        return Err(StoreError::InvalidArgument(
            "a version id must not be empty".to_owned(),
        ));
    }
    match session
        .client()
        .stat_version(&session.bucket_path(bucket), key, id)
        .await
    {
        Ok(version) if version.id != NULL && session.store.bucket(bucket).await?.hides_history() => Ok(None),
        Ok(version) => Ok(Some(version)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

/// Finds the current object, or its version `id`. Fails if it does not exist.
pub(crate) async fn existing(
    session: &Session,
    bucket: &str,
    key: &str,
    id: Option<&str>,
    what: Find,
) -> Result<Object> {
    let found = match id {
        None => objects::find(session, bucket, key, what).await?,
        Some(NULL) if session.bucket(bucket).await?.versioning == Versioning::Never => {
            objects::find(session, bucket, key, what).await?
        }
        Some(id) => find_version(session, bucket, key, id, what).await?,
    };
    match (found, id) {
        (Some(object), _) => Ok(object),
        (None, None) => Err(missing(session, bucket, key).await),
        (None, Some(id)) => {
            session.bucket_node(bucket).await?;
            let key = key.to_owned();
            let id = id.to_owned();
            Err(StoreError::NoSuchVersion { key, id })
        }
    }
}

async fn find_version(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    what: Find,
) -> Result<Option<Object>> {
    // Retry, because the version `null` can be replaced between the lookup and the opening of its content.
    for _ in 0..TRIES {
        let Some(ObjectVersion { id, node, stored, .. }) = version(session, bucket, key, id).await? else {
            return Ok(None);
        };
        let Some(node) = node else {
            let key = key.to_owned();
            return Err(StoreError::IsDeleteMarker { key, id });
        };
        let files = session
            .files
            .with_client(session.client().at(Moment::of_version(stored)));
        let path = session.path(bucket, key);
        let opened = if what != Find::Attributes && node.kind() == Kind::File && node.size > 0 {
            match objects::open(&files, &path, what).await {
                Err(Error::NotFound(_)) => continue,
                opened => Some(opened?),
            }
        } else {
            None
        };
        return Ok(Some(Object {
            attributes: Attributes::of(&node),
            node,
            path,
            opened,
            files,
            unlocked: None,
        }));
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {key}"
    )))
}

/// Returns the error for an object that was not found. This is `NoSuchBucket` if the bucket is missing too, and
/// `NoSuchKey` otherwise. If a delete marker hides the object, the error contains the marker's id.
pub(crate) async fn missing(session: &Session, bucket: &str, key: &str) -> StoreError {
    let node = match session.bucket_node(bucket).await {
        Ok(node) => node,
        Err(failure) => return failure,
    };
    let newest = match Versioning::of(&node) {
        Versioning::Never => None,
        Versioning::Enabled | Versioning::Suspended => session
            .client()
            .stat_version(&session.bucket_path(bucket), key, "")
            .await
            .ok(),
    };
    StoreError::NoSuchKey {
        key: key.to_owned(),
        marker: newest
            .filter(|newest| newest.node.is_none())
            .map(|marker| marker.id),
    }
}

/// Lists one page of versions, delete markers and common prefixes. `behind` is the id of the last version on the
/// previous page.
///
/// In a bucket without versioning, the history is listed only for users whose own rights allow it. A user who has
/// access only through a policy sees just the current objects.
pub(crate) async fn page_of_versions(
    session: &Session,
    bucket: &str,
    wanted: ListParameters,
    behind: Option<&str>,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    if session.bucket(bucket).await?.hides_history() {
        return page_of_current(session, bucket, wanted).await;
    }
    if session.by_policy.is_empty() || session.bucket(bucket).await?.versioning != Versioning::Never {
        return page(session, bucket, wanted, behind).await;
    }
    match page(
        &session.store.session(&session.user, session.scope.clone()),
        bucket,
        wanted.clone(),
        behind,
    )
    .await
    {
        Err(failure) if failure.is_denied() => page_of_current(session, bucket, wanted).await,
        listed => listed,
    }
}

async fn page_of_current(
    session: &Session,
    bucket: &str,
    wanted: ListParameters,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    let (found, next) = list::list(session, bucket, &wanted).await?;
    let versions = found.into_iter().map(|found| ObjectVersion {
        id: found.node.as_ref().map_or("", |_| NULL).to_owned(),
        stored: found.node.as_ref().map_or(0, stored_at),
        is_latest: true,
        key: found.key,
        node: found.node,
        imported: Vec::new(),
    });
    Ok((versions.collect(), next))
}

async fn page(
    session: &Session,
    bucket: &str,
    mut wanted: ListParameters,
    behind: Option<&str>,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    if let Some(id) = behind.filter(|_| !wanted.after.whole_prefix) {
        wanted.after.version = match stamp_of(id) {
            Some(stored) => stored,
            // The client may have deleted the marker's version. In that case, list this key again from its newest
            // version, so that no version is skipped.
            None => version(session, bucket, &wanted.after.key, id)
                .await?
                .map_or(u64::MAX, |last| last.stored),
        };
    }
    list::list_versions(session, bucket, &wanted).await
}
