//! Versions of objects: they come from the past, which every bucket has.
//!
//! In a bucket with versions each put gets an id, which is stored with the object. It stays the same when the object gets
//! other tags, is written anew by a DataServer, or comes back. The newest version without an id is called `null`, as in AWS,
//! and older ones after the moment since when they stood. A delete marker is a time in which there was nothing.

use http::{HeaderMap, HeaderName, HeaderValue};
use minfs_client::proto::v1::FoundObject;
use minfs_client::{Moment, Node};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::attributes::{Attributes, etag_of};
use crate::gateway::{Session, Versioning};
use crate::list::{Encoding, Wanted, limit, owner};
use crate::read::{Find, Object, last_modified};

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
    fn lasting_id(&self) -> String {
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

/// A new id. Later ones are greater.
pub(crate) fn new_id() -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let ms = now.map_or(0, |since_1970| since_1970.as_millis());
    format!("{ms:012x}{:016x}", rand::random::<u64>())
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

/// What an answer says of a delete marker that is there instead of an object.
pub(crate) fn headers_of_marker(id: &str) -> HeaderMap {
    let headers = [("x-amz-delete-marker", "true"), ("x-amz-version-id", id)];
    let headers = headers.into_iter().filter_map(|(name, value)| {
        let value = HeaderValue::from_str(value).ok()?;
        Some((HeaderName::from_static(name), value))
    });
    headers.collect()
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

impl Session {
    /// All versions of an object, the newest first.
    pub(crate) async fn versions(&self, bucket: &str, key: &str) -> S3Result<Vec<Version>> {
        let mut wanted = Wanted {
            prefix: key.to_owned(),
            versions: true,
            limit: 100,
            ..Wanted::default()
        };
        let mut all = Vec::new();
        loop {
            let (mut found, next) = self.list(bucket, &wanted).await?;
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
    pub(crate) async fn newest_version(&self, bucket: &str, key: &str) -> S3Result<Option<Version>> {
        let wanted = Wanted {
            prefix: key.to_owned(),
            versions: true,
            limit: 1,
            ..Wanted::default()
        };
        let (mut found, _) = self.list(bucket, &wanted).await?;
        found.retain(|found| found.key == key);
        Ok(versions_of(found).into_iter().next())
    }

    /// Finds a version of an object.
    pub(crate) async fn version(&self, bucket: &str, key: &str, id: &str, what: Find) -> S3Result<Object> {
        let versions = self.versions(bucket, key).await?;
        let found = versions.into_iter().find(|version| version.is(id));
        let missing = || s3_error!(NoSuchVersion, "the object has no version {id}: {key}");
        let version = found.ok_or_else(missing)?;
        if version.node.is_none() {
            let mut refused = s3_error!(MethodNotAllowed, "the version {id} is a delete marker: {key}");
            refused.set_headers(headers_of_marker(&version.id));
            return Err(refused);
        }
        let object = match version.until {
            0 => match self.find(bucket, key, what).await? {
                Some(object) if Some(object.node.version) == version.node.map(|node| node.version) => {
                    Some(object)
                }
                // It was replaced a moment ago, and is in the past now.
                _ => {
                    return Err(s3_error!(
                        ServiceUnavailable,
                        "the object was changed while it was looked up: {key}"
                    ));
                }
            },
            until => {
                let then = self.client().at(Moment::of_change(until).before());
                let files = self.files.with_client(then);
                self.find_with(&files, bucket, key, what).await?
            }
        };
        object.ok_or_else(missing)
    }

    /// The next keys with their versions, and common prefixes, which have none. Also says whether there are more. `behind`: the
    /// last version of the page before.
    async fn page_of_versions(
        &self,
        bucket: &str,
        wanted: &Wanted,
        behind: Option<&str>,
    ) -> S3Result<(Vec<(String, Option<Version>)>, bool)> {
        let mut page = Vec::new();
        let key = &wanted.after.key;
        if let Some(id) = behind.filter(|_| key.starts_with(&wanted.prefix) && !wanted.after.whole_prefix) {
            let versions = self.versions(bucket, key).await?;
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
        let (found, mut next) = self.list(bucket, wanted).await?;
        let cut = next.take_if(|next| next.version != 0);
        for found in found.chunk_by(|a, b| a.key == b.key) {
            let key = &found[0].key;
            let versions = match &cut {
                Some(cut) if cut.key == *key => self.versions(bucket, key).await?,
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

    pub(crate) async fn list_object_versions(
        &self,
        request: S3Request<ListObjectVersionsInput>,
    ) -> S3Result<S3Response<ListObjectVersionsOutput>> {
        let input = request.input;
        let encoding = Encoding::new(input.encoding_type.as_ref())?;
        let mut wanted = Wanted {
            prefix: input.prefix.clone().unwrap_or_default(),
            delimiter: input.delimiter.clone().unwrap_or_default(),
            versions: true,
            limit: limit(input.max_keys)?,
            ..Wanted::default()
        };
        wanted.begin_behind(input.key_marker.as_ref());
        let behind = input.version_id_marker.as_deref().filter(|id| !id.is_empty());
        if behind.is_some() && wanted.after.key.is_empty() {
            return Err(s3_error!(
                InvalidArgument,
                "a version-id marker needs a key marker"
            ));
        }
        let (page, has_more) = self.page_of_versions(&input.bucket, &wanted, behind).await?;
        let versioning = self.bucket(&input.bucket).await?.versioning;
        let last = page.last().filter(|_| has_more);
        let mut output = ListObjectVersionsOutput {
            name: Some(input.bucket.clone()),
            is_truncated: Some(last.is_some()),
            max_keys: Some(wanted.limit),
            prefix: Some(encoding.of(wanted.prefix)),
            key_marker: Some(encoding.of(input.key_marker.unwrap_or_default())),
            version_id_marker: input.version_id_marker,
            next_key_marker: last.map(|(key, _)| encoding.of(key.clone())),
            next_version_id_marker: last.and_then(|(_, version)| version.as_ref().map(Version::lasting_id)),
            delimiter: input
                .delimiter
                .filter(|text| !text.is_empty())
                .map(|text| encoding.of(text)),
            encoding_type: input.encoding_type,
            ..ListObjectVersionsOutput::default()
        };
        let (mut objects, mut markers, mut prefixes) = (Vec::new(), Vec::new(), Vec::new());
        for (key, version) in page {
            let key = encoding.of(key);
            let Some(version) = version else {
                prefixes.push(CommonPrefix { prefix: Some(key) });
                continue;
            };
            // In a bucket without versions, `null` always means the present object.
            let id = match versioning == Versioning::Never && !version.is_latest {
                true => version.lasting_id(),
                false => version.id,
            };
            match version.node {
                Some(node) => objects.push(ObjectVersion {
                    e_tag: Some(ETag::Strong(etag_of(&node, &Attributes::of(&node)))),
                    is_latest: Some(version.is_latest),
                    key: Some(key.clone()),
                    last_modified: Some(last_modified(&node)),
                    owner: Some(owner()),
                    size: i64::try_from(node.size).ok(),
                    storage_class: Some(ObjectVersionStorageClass::from_static(
                        ObjectVersionStorageClass::STANDARD,
                    )),
                    version_id: Some(id),
                    ..ObjectVersion::default()
                }),
                None => markers.push(DeleteMarkerEntry {
                    is_latest: Some(version.is_latest),
                    key: Some(key.clone()),
                    last_modified: Some(last_modified(&Node {
                        mtime_ms: Moment::of_change(version.since).unix_ms(),
                        ..Node::default()
                    })),
                    owner: Some(owner()),
                    version_id: Some(id),
                }),
            }
        }
        output.versions = Some(objects);
        output.delete_markers = Some(markers);
        output.common_prefixes = Some(prefixes);
        Ok(S3Response::new(output))
    }
}
