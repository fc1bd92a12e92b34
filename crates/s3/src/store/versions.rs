//! Versions of objects: they come from the past, which every bucket has.
//!
//! In a bucket with versions each put gets an id, which is stored with the object. It stays the same when the object gets
//! other tags, is written anew by a DataServer, or comes back. The newest version without an id is called `null`, as in AWS,
//! and older ones after the moment since when they stood. A delete marker is a time in which there was nothing.

use minfs_client::proto::v1::FoundObject;
use minfs_client::{Moment, Node};

use crate::store::attributes::Attributes;
use crate::store::error::{Result, StoreError};
use crate::store::list::{self, Wanted};
use crate::store::objects::{self, Find, Object};
use crate::store::session::Session;
use crate::store::settings::{BucketSettings, Versioning};

/// The id of the newest version without one.
pub(crate) const NULL: &str = "null";

/// The extended attribute of a file that only stood for a moment, so that a delete marker stands now.
pub(crate) const MARKED: &str = "s3.marked";

/// A version of an object, or a delete marker.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Version {
    pub(crate) id: String,
    /// Since when it stood. It may have had other tags in that time.
    pub(crate) since: u64,
    /// Until when. 0: it is the present one.
    pub(crate) until: u64,
    /// The changes that made it, the last one first: of its content, its tags or its blocks.
    pub(crate) changes: Vec<u64>,
    /// `None`: a delete marker.
    pub(crate) node: Option<Node>,
    pub(crate) is_latest: bool,
}

impl Version {
    /// A name that never means another version. `null` does, when this one is deleted.
    pub(crate) fn lasting_id(&self) -> String {
        match self.id == NULL {
            true => id_of_change(self.since),
            false => self.id.clone(),
        }
    }

    /// Whether this is the version with this id. One without an id has other names when others come and go, so the moment
    /// when it began always means it, too.
    pub(crate) fn is(&self, id: &str) -> bool {
        self.id == id || self.changes.iter().any(|change| id_of_change(*change) == id)
    }
}

/// An id of something that has none: the moment of a change.
fn id_of_change(stamp: u64) -> String {
    format!("{stamp:016x}")
}

/// The versions of one key, the newest first, from what the servers have found.
pub(crate) fn versions_of(found: Vec<FoundObject>) -> Vec<Version> {
    let mut versions: Vec<Version> = Vec::new();
    let (mut has_null, mut next) = (false, 0);
    for FoundObject {
        node, since, until, ..
    } in found
    {
        let Some(node) = node else {
            continue;
        };
        let id = Attributes::of(&node).version;
        // An object that moves into the directory of its name was never deleted.
        let has_moved = Moment::of_change(until).unix_ms() == Moment::of_change(next).unix_ms()
            && versions
                .last()
                .is_some_and(|newer| is_same(newer, &node, id.as_deref()));
        if until != next && !has_moved {
            versions.push(Version {
                id: id_of_change(until),
                since: until,
                until: next,
                changes: vec![until],
                node: None,
                is_latest: versions.is_empty(),
            });
        }
        next = since;
        if node.extended.contains_key(MARKED) {
            // Without its end, the file would stand there. So who removes the marker must remove its beginning.
            let marker = versions.last_mut();
            if let Some(marker) = marker.filter(|last| last.node.is_none() && last.since == until) {
                marker.changes = vec![since];
            }
            continue;
        }
        if let Some(newer) = versions
            .iter_mut()
            .rev()
            .find(|newer| is_same(newer, &node, id.as_deref()))
        {
            // Only its tags or its blocks were changed, or it came back.
            newer.since = since;
            newer.changes.push(since);
            continue;
        }
        let id = id.unwrap_or_else(|| match std::mem::replace(&mut has_null, true) {
            false => NULL.to_owned(),
            true => id_of_change(since),
        });
        versions.push(Version {
            id,
            since,
            until,
            changes: vec![since],
            is_latest: versions.is_empty(),
            node: Some(node),
        });
    }
    versions
}

/// Whether a node shows the same version as a newer one.
fn is_same(newer: &Version, node: &Node, id: Option<&str>) -> bool {
    match (id, &newer.node) {
        (Some(id), Some(_)) => newer.id == id,
        (None, Some(newer)) => {
            (newer.inode, newer.mtime_ms, newer.size) == (node.inode, node.mtime_ms, node.size)
        }
        (_, None) => false,
    }
}

/// All versions of an object, the newest first.
pub(crate) async fn versions(session: &Session, bucket: &str, key: &str) -> Result<Vec<Version>> {
    let mut wanted = Wanted {
        prefix: key.to_owned(),
        versions: true,
        limit: 100,
        ..Wanted::default()
    };
    let mut all = Vec::new();
    loop {
        let (mut found, next) = list::list(session, bucket, &wanted).await?;
        let count = found.len();
        found.retain(|found| found.key == key);
        let is_last = found.len() < count;
        all.extend(found);
        match next {
            Some(next) if !is_last && next.key == key => wanted.after = next,
            _ => return Ok(versions_of(all)),
        }
    }
}

/// The newest version of an object, or the marker that it is deleted.
pub(crate) async fn newest_version(session: &Session, bucket: &str, key: &str) -> Result<Option<Version>> {
    let wanted = Wanted {
        prefix: key.to_owned(),
        versions: true,
        limit: 1,
        ..Wanted::default()
    };
    let (mut found, _) = list::list(session, bucket, &wanted).await?;
    found.retain(|found| found.key == key);
    Ok(versions_of(found).into_iter().next())
}

/// Finds a version of an object.
pub(crate) async fn version(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    what: Find,
) -> Result<Object> {
    let versions = versions(session, bucket, key).await?;
    let found = versions.into_iter().find(|version| version.is(id));
    let missing = || StoreError::NoSuchVersion {
        key: key.to_owned(),
        id: id.to_owned(),
    };
    let version = found.ok_or_else(missing)?;
    if version.node.is_none() {
        return Err(StoreError::IsDeleteMarker {
            key: key.to_owned(),
            id: version.id,
        });
    }
    let object = match version.until {
        0 => match objects::find(session, bucket, key, what).await? {
            Some(object) if Some(object.node.version) == version.node.map(|node| node.version) => {
                Some(object)
            }
            // It was replaced a moment ago, and is in the past now.
            _ => {
                return Err(StoreError::Contended(format!(
                    "the object was changed while it was looked up: {key}"
                )));
            }
        },
        until => {
            let then = session.client().at(Moment::of_change(until).before());
            let files = session.files.with_client(then);
            objects::find_with(session, &files, bucket, key, what).await?
        }
    };
    object.ok_or_else(missing)
}

/// The object or version that a request names.
pub(crate) async fn existing(
    session: &Session,
    bucket: &str,
    key: &str,
    version: Option<&str>,
    what: Find,
) -> Result<Object> {
    if let Some(version) = version {
        return self::version(session, bucket, key, version, what).await;
    }
    match objects::find(session, bucket, key, what).await? {
        Some(object) => Ok(object),
        None => Err(missing(session, bucket, key).await),
    }
}

/// The error for an object that was not found: perhaps there is no bucket either. If it was deleted in a bucket with
/// versions, the error names the delete marker.
pub(crate) async fn missing(session: &Session, bucket: &str, key: &str) -> StoreError {
    let node = match session.bucket_node(bucket).await {
        Ok(node) => node,
        Err(failure) => return failure,
    };
    let newest = match BucketSettings::of(&node).versioning {
        Versioning::Never => None,
        Versioning::Enabled | Versioning::Suspended => {
            newest_version(session, bucket, key).await.unwrap_or(None)
        }
    };
    let marker = newest.filter(|newest| newest.node.is_none());
    StoreError::NoSuchKey {
        key: key.to_owned(),
        marker: marker.map(|marker| marker.id),
    }
}

/// The next keys with their versions, and common prefixes, which have none. Also says whether there are more. `behind`: the
/// last version of the page before.
pub(crate) async fn page_of_versions(
    session: &Session,
    bucket: &str,
    wanted: &Wanted,
    behind: Option<&str>,
) -> Result<(Vec<(String, Option<Version>)>, bool)> {
    let mut page = Vec::new();
    let key = &wanted.after.key;
    if let Some(id) = behind.filter(|_| key.starts_with(&wanted.prefix) && !wanted.after.whole_prefix) {
        let versions = versions(session, bucket, key).await?;
        // The client may have deleted that version. Then the key begins again, so that none is left out.
        let seen = versions
            .iter()
            .position(|version| version.is(id))
            .map_or(0, |last| last + 1);
        page.extend(
            versions
                .into_iter()
                .skip(seen)
                .map(|version| (key.clone(), Some(version))),
        );
    }
    let (found, mut next) = list::list(session, bucket, wanted).await?;
    let cut = next.take_if(|next| next.version != 0);
    for found in found.chunk_by(|a, b| a.key == b.key) {
        let key = &found[0].key;
        let versions = match &cut {
            Some(cut) if cut.key == *key => versions(session, bucket, key).await?,
            _ => versions_of(found.to_vec()),
        };
        page.extend(found[0].node.is_none().then(|| (key.clone(), None)));
        page.extend(versions.into_iter().map(|version| (key.clone(), Some(version))));
    }
    let limit = usize::try_from(wanted.limit).unwrap_or(0);
    let has_more = next.or(cut).is_some() || page.len() > limit;
    page.truncate(limit);
    Ok((page, has_more))
}
