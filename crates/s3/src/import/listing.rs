//! Lists a bucket at the source and in the cluster, and pairs their keys. It holds about one page of each side.
//!
//! Invariant: the pairing only saves requests. Where one listing lacks a key, or is out of order, that side of the pair
//! is unknown, and `key` looks it up.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use minfs_client::proto::objects::object_keys::NULL;
use minfs_client::proto::v1::ObjectVersion;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::memo::{former_key, record_of};
use super::report::{Event, ImportError, Listener, Result};
use super::source::{Address, Source, SourceVersion, milliseconds, parse};
use crate::store::error::StoreError;
use crate::store::list::{self, ListParameters};
use crate::store::session::Session;

/// The number of keys that are remembered after only the cluster has listed them.
const MAX_PASSED: usize = 10_000;

#[derive(Deserialize)]
struct Page {
    #[serde(rename = "$value", default)]
    elements: Vec<Element>,
}

/// An element of `ListBucketResult` or `ListVersionsResult`. s3s would lose the order of versions and delete markers.
#[derive(Deserialize)]
enum Element {
    Contents(Entry),
    Version(Entry),
    DeleteMarker(Entry),
    EncodingType(String),
    IsTruncated(bool),
    NextContinuationToken(String),
    NextKeyMarker(String),
    NextVersionIdMarker(String),
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    last_modified: String,
    version_id: Option<String>,
    is_latest: Option<bool>,
    e_tag: Option<String>,
    size: Option<u64>,
}

/// The keys of a bucket at the source, each with all its versions.
pub(super) struct SourceKeys<'a> {
    source: &'a Source,
    first_page: Address,
    next_page: Option<Address>,
    /// The listed versions of each key, newest first, each with whether it is the latest.
    keys: BTreeMap<String, Vec<(bool, SourceVersion)>>,
    /// The key of which the next page may have further versions.
    open_key: Option<String>,
    /// The key and the version after which the next page begins.
    key_marker: String,
    version_marker: String,
    has_versions: bool,
    /// The bytes that were listed since the caller has last reset this count.
    listed_bytes: u64,
}

impl<'a> SourceKeys<'a> {
    pub(super) fn new(source: &'a Source, bucket: &str, has_versions: bool, prefix: &str) -> Self {
        let address = Address::of_bucket(bucket)
            .with("encoding-type", "url")
            .with("prefix", prefix);
        let first_page = if has_versions {
            address.with("versions", "")
        } else {
            address.with("list-type", "2")
        };
        SourceKeys {
            source,
            next_page: Some(first_page.clone()),
            first_page,
            keys: BTreeMap::new(),
            open_key: None,
            key_marker: String::new(),
            version_marker: String::new(),
            has_versions,
            listed_bytes: 0,
        }
    }

    /// Returns the next key, and its versions from the oldest to the latest.
    pub(super) async fn next(&mut self) -> Result<Option<(String, Vec<SourceVersion>)>> {
        loop {
            let complete = self
                .keys
                .keys()
                .find(|key| self.open_key.as_ref() != Some(key))
                .cloned();
            if let Some((key, mut versions)) = complete.and_then(|key| self.keys.remove_entry(&key)) {
                // A page repeats versions if the one at which it should begin has been deleted.
                let mut seen = HashSet::new();
                versions.retain(|(_, version)| seen.insert(version.id.clone()));
                sort_newest_first(&mut versions);
                return Ok(Some((
                    key,
                    versions.into_iter().rev().map(|(_, version)| version).collect(),
                )));
            }
            let Some(address) = self.next_page.take() else {
                return Ok(None);
            };
            self.add(parse(&self.source.text(&address).await?)?)?;
            if self.next_page.as_ref().is_some_and(|next| {
                [&address, &self.first_page]
                    .iter()
                    .any(|it| it.as_str() == next.as_str())
            }) {
                return Err(ImportError::refused(
                    "the source does not say where its listing goes on",
                ));
            }
        }
    }

    fn add(&mut self, page: Page) -> Result<()> {
        let is_encoded = page
            .elements
            .iter()
            .any(|it| matches!(it, Element::EncodingType(name) if name == "url"));
        let decoded = |key: String| {
            if is_encoded {
                percent_decode_str(&key.replace('+', " "))
                    .decode_utf8_lossy()
                    .into_owned()
            } else {
                key
            }
        };
        let mut is_truncated = None;
        let mut end = PageEnd::default();
        for element in page.elements {
            let is_marker = matches!(element, Element::DeleteMarker(_));
            match element {
                Element::Contents(entry) | Element::Version(entry) | Element::DeleteMarker(entry) => {
                    let version = SourceVersion {
                        id: entry
                            .version_id
                            .filter(|id| !id.is_empty())
                            .unwrap_or_else(|| NULL.to_owned()),
                        modified_ms: milliseconds(&entry.last_modified)?.max(0),
                        size: entry.size.unwrap_or(0),
                        etag: (!is_marker)
                            .then(|| entry.e_tag.unwrap_or_default().trim_matches('"').to_owned()),
                    };
                    self.listed_bytes += version.size;
                    let key = decoded(entry.key);
                    end.listed.insert(key.clone(), version.id.clone());
                    let is_latest = entry.is_latest == Some(true);
                    self.keys.entry(key).or_default().push((is_latest, version));
                }
                Element::IsTruncated(said) => is_truncated = Some(said),
                Element::NextContinuationToken(token) => end.token = token,
                Element::NextKeyMarker(key) => {
                    end.decoded_marker = decoded(key.clone());
                    end.literal_marker = key;
                }
                Element::NextVersionIdMarker(id) => end.version_marker = id,
                Element::EncodingType(_) | Element::Other => (),
            }
        }
        let is_truncated =
            is_truncated.ok_or_else(|| ImportError::refused("the source's answer is not a listing"))?;
        self.open_key = None;
        if is_truncated {
            self.continue_after(&end);
        }
        Ok(())
    }

    /// Prepares the request for the next page. If nothing says where it begins, that is the request for the first page.
    fn continue_after(&mut self, end: &PageEnd) {
        let mut next = self.first_page.clone();
        if self.has_versions {
            if let Some((key, id)) = end.position(&self.key_marker, &self.version_marker) {
                next = next.with("key-marker", key);
                if !id.is_empty() {
                    next = next.with("version-id-marker", id);
                }
                self.key_marker = key.to_owned();
                self.version_marker = id.to_owned();
            }
        } else if !end.token.is_empty() {
            next = next.with("continuation-token", &end.token);
        } else if let Some(last) = end.listed.keys().next_back() {
            // A server without `ListObjectsV2` answers as to `ListObjects`.
            next = next.with("marker", last);
        }
        self.next_page = Some(next);
        self.open_key = if self.keys.contains_key(&self.key_marker) {
            Some(self.key_marker.clone())
        } else {
            self.keys.keys().next_back().cloned()
        };
    }
}

/// What a page says about the place at which the listing goes on. A text is empty if the page lacks it.
#[derive(Default)]
struct PageEnd {
    /// The keys of the page, each with the id of its last version there.
    listed: BTreeMap<String, String>,
    token: String,
    /// `NextKeyMarker` as it is written. Older gateways of Ceph encode the keys, but not this marker.
    literal_marker: String,
    decoded_marker: String,
    version_marker: String,
}

impl PageEnd {
    /// Returns the key and the version id after which a listing of versions goes on. The arguments are those after which
    /// this page has begun. Where the marker can be read in two ways, the result may repeat versions, but never skips one.
    fn position(&self, previous_key: &str, previous_id: &str) -> Option<(&str, &str)> {
        // MinIO appends the name of its cached listing to the key.
        if self.decoded_marker.contains("[minio_cache:") {
            return Some((&self.decoded_marker, &self.version_marker));
        }
        let spellings = [self.literal_marker.as_str(), self.decoded_marker.as_str()].into_iter();
        let Some((last_key, last_id)) = self.listed.last_key_value() else {
            let is_further = |key: &&str| {
                *key > previous_key || *key == previous_key && self.version_marker != previous_id
            };
            let earliest = spellings.filter(is_further).min()?;
            return Some((earliest, &self.version_marker));
        };
        match spellings.filter(|key| self.listed.contains_key(*key)).max() {
            Some(key) if !self.version_marker.is_empty() => Some((key, &self.version_marker)),
            Some(key) => Some((key, &self.listed[key])),
            None => Some((last_key, last_id)),
        }
    }
}

/// Sorts by time, because some servers list the delete markers apart. The latest version comes first whatever its time.
/// If several claim to be the latest, as the version `null` does in SeaweedFS, the newest of them is.
fn sort_newest_first(listed: &mut [(bool, SourceVersion)]) {
    listed.sort_by_key(|(_, version)| Reverse(version.modified_ms));
    if let Some(latest) = listed.iter().position(|(is_latest, _)| *is_latest) {
        listed[..=latest].rotate_right(1);
    }
}

/// The versions in the cluster's bucket, in the order of their keys.
struct OwnKeys<'a> {
    session: &'a Session,
    bucket: &'a str,
    next_page: Option<ListParameters>,
    versions: VecDeque<ObjectVersion>,
}

impl<'a> OwnKeys<'a> {
    fn new(session: &'a Session, bucket: &'a str) -> Self {
        let first_page = ListParameters {
            limit: 1000,
            with_all_attributes: true,
            ..ListParameters::default()
        };
        OwnKeys {
            session,
            bucket,
            next_page: Some(first_page),
            versions: VecDeque::new(),
        }
    }

    async fn peek(&mut self) -> Result<Option<&str>> {
        while self.versions.is_empty()
            && let Some(wanted) = self.next_page.take()
        {
            let (found, next) = match list::list_versions(self.session, self.bucket, &wanted).await {
                // A dry run creates no bucket.
                Err(StoreError::NoSuchBucket(_)) => break,
                page => page?,
            };
            self.versions = found.into();
            self.next_page = next.map(|after| ListParameters { after, ..wanted });
        }
        Ok(self.versions.front().map(|version| version.key.as_str()))
    }

    /// Takes the versions of `key`, if they come next.
    async fn take(&mut self, key: &str) -> Result<Vec<ObjectVersion>> {
        let mut versions = Vec::new();
        while self.peek().await? == Some(key) {
            versions.extend(self.versions.pop_front());
        }
        Ok(versions)
    }
}

/// Returns the hashes of the keys whose imported versions lie in a renamed folder of the cluster's bucket.
pub(super) async fn renamed_keys(session: &Session, bucket: &str) -> Result<HashSet<String>> {
    let mut ours = OwnKeys::new(session, bucket);
    let mut hashes = HashSet::new();
    while ours.peek().await?.is_some() {
        hashes.extend(ours.versions.iter().filter_map(former_key).map(str::to_owned));
        ours.versions.clear();
    }
    Ok(hashes)
}

/// A key, with what the listings have shown of it. `None` means that this side is unknown.
pub(super) struct Pair {
    pub(super) key: String,
    /// The versions at the source, oldest first.
    pub(super) theirs: Option<Vec<SourceVersion>>,
    /// The versions in the cluster, newest first.
    pub(super) ours: Option<Vec<ObjectVersion>>,
    /// Whether the user has named this key.
    pub(super) is_named: bool,
}

/// All keys that either side lists, or that the user has named.
pub(super) struct Pairs<'a> {
    theirs: SourceKeys<'a>,
    ours: OwnKeys<'a>,
    waiting: Option<(String, Vec<SourceVersion>)>,
    /// The greatest key that was returned.
    reached: String,
    /// Keys that were returned without the source's side. A listing that is out of order shows them later.
    passed: BTreeSet<String>,
    named: BTreeSet<String>,
}

impl<'a> Pairs<'a> {
    pub(super) fn new(
        source: &'a Source,
        session: &'a Session,
        bucket: &'a str,
        has_versions: bool,
        named: BTreeSet<String>,
    ) -> Self {
        Pairs {
            theirs: SourceKeys::new(source, bucket, has_versions, ""),
            ours: OwnKeys::new(session, bucket),
            waiting: None,
            reached: String::new(),
            passed: BTreeSet::new(),
            named,
        }
    }

    pub(super) async fn next(&mut self, listener: &Listener) -> Result<Option<Pair>> {
        loop {
            if self.waiting.is_none() {
                self.waiting = self.theirs.next().await?;
                listener(Event::Listed(std::mem::take(&mut self.theirs.listed_bytes)));
            }
            let is_first = |own: &&str| self.waiting.as_ref().is_none_or(|(key, _)| *own < key.as_str());
            if let Some(key) = self.ours.peek().await?.filter(is_first).map(str::to_owned) {
                let ours = self.ours.take(&key).await?;
                if key <= self.reached {
                    continue;
                }
                if self.passed.len() == MAX_PASSED {
                    self.passed.pop_first();
                }
                if ours.iter().any(|version| record_of(version).is_some()) {
                    self.passed.insert(key.clone());
                    return Ok(Some(self.pair(key, None, Some(ours))));
                }
                self.reached = key;
                continue;
            }
            let Some((key, theirs)) = self.waiting.take() else {
                return Ok(self.named.first().cloned().map(|key| self.pair(key, None, None)));
            };
            if !self.passed.remove(&key) {
                let ours = (key > self.reached).then_some(self.ours.take(&key).await?);
                return Ok(Some(self.pair(key, Some(theirs), ours)));
            }
        }
    }

    fn pair(
        &mut self,
        key: String,
        theirs: Option<Vec<SourceVersion>>,
        ours: Option<Vec<ObjectVersion>>,
    ) -> Pair {
        if key > self.reached {
            self.reached.clone_from(&key);
        }
        Pair {
            is_named: self.named.remove(&key),
            key,
            theirs,
            ours,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted_times(listed: [(bool, i64); 3]) -> [i64; 3] {
        let version = |modified_ms| SourceVersion {
            id: String::new(),
            modified_ms,
            size: 0,
            etag: None,
        };
        let mut listed = listed.map(|(is_latest, time)| (is_latest, version(time)));
        sort_newest_first(&mut listed);
        listed.map(|(_, version)| version.modified_ms)
    }

    #[test]
    fn only_one_version_counts_as_the_latest() {
        assert_eq!(sorted_times([(true, 1), (true, 3), (false, 2)]), [3, 2, 1]);
        assert_eq!(sorted_times([(false, 2), (true, 1), (false, 3)]), [1, 3, 2]);
    }
}
