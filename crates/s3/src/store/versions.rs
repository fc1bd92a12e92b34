//! Versions of objects, and delete markers. The MetaServers keep them and give them their ids. In a bucket without versioning
//! they are what the past has.

use minfs_client::proto::object_keys::{NULL, stamp_of};
use minfs_client::proto::v1::{ObjectVersion, Position};
use minfs_client::{Error, Kind, Moment};

use crate::store::attributes::{Attributes, stored_at};
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, Wanted};
use crate::store::objects::{self, Find, Object};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;

/// The version or delete marker with this id. `None`: there is none.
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
        Ok(version) => Ok(Some(version)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(failure) => Err(failure.into()),
    }
}

/// The object or version that a request names.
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
        Some(id) => find_version(session, (bucket, key), id, what).await?,
    };
    match (found, id) {
        (Some(object), _) => Ok(object),
        (None, None) => Err(missing(session, bucket, key).await),
        (None, Some(id)) => {
            session.bucket_node(bucket).await?;
            let (key, id) = (key.to_owned(), id.to_owned());
            Err(StoreError::NoSuchVersion { key, id })
        }
    }
}

async fn find_version(
    session: &Session,
    (bucket, key): (&str, &str),
    id: &str,
    what: Find,
) -> Result<Option<Object>> {
    // The version `null` may be another one by the time it is opened.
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
        let opened = match what != Find::Attributes && node.kind() == Kind::File && node.size > 0 {
            true => match objects::open(&files, &path, what).await {
                Err(Error::NotFound(_)) => continue,
                opened => Some(opened?),
            },
            false => None,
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

/// The error for an object that was not found: perhaps there is no bucket either. If it was deleted in a bucket with
/// versioning, the error names the delete marker.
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

/// Lists versions, delete markers and common prefixes. `behind`: the id of the last version of the page before.
///
/// A bucket without versioning shows its history only to those with a right of their own. A policy gives the present objects.
pub(crate) async fn page_of_versions(
    session: &Session,
    bucket: &str,
    wanted: Wanted,
    behind: Option<&str>,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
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
        Err(failure) if failure.is_denied() => (),
        listed => return listed,
    }
    let (found, next) = list::list(session, bucket, &wanted).await?;
    let versions = found.into_iter().map(|found| ObjectVersion {
        id: found.node.as_ref().map_or("", |_| NULL).to_owned(),
        stored: found.node.as_ref().map_or(0, stored_at),
        is_latest: true,
        key: found.key,
        node: found.node,
    });
    Ok((versions.collect(), next))
}

async fn page(
    session: &Session,
    bucket: &str,
    mut wanted: Wanted,
    behind: Option<&str>,
) -> Result<(Vec<ObjectVersion>, Option<Position>)> {
    if let Some(id) = behind.filter(|_| !wanted.after.whole_prefix) {
        wanted.after.version = match stamp_of(id) {
            Some(stored) => stored,
            // The client may have deleted that version. Then the key begins again, so that none is left out.
            None => version(session, bucket, &wanted.after.key, id)
                .await?
                .map_or(u64::MAX, |last| last.stored),
        };
    }
    list::list_versions(session, bucket, &wanted).await
}
