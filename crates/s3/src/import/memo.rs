//! What the record of an imported version keeps, so that a later run can tell what has changed at MinFS since.

use std::collections::BTreeMap;

use minfs_client::Node;
use minfs_client::proto::objects::imported::Imported;
use minfs_client::proto::objects::object_keys::ATTRIBUTES;
use minfs_client::proto::v1::ObjectVersion;
use serde::Serialize;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64;

use super::source::SourceVersion;
use crate::store::attributes::{Attributes, imported};

/// What the record of a version keeps for later runs.
#[derive(Default)]
pub(super) struct Memo {
    /// Whether an older version could not be copied before this one.
    pub(super) follows_gap: bool,
    /// Hashes of the tags and the lock that the version was imported with.
    pub(super) tags: String,
    pub(super) lock: String,
}

impl Memo {
    pub(super) fn of(record: Imported<'_>) -> Memo {
        let mut fields = record.memo.split(',').map(str::to_owned);
        Memo {
            follows_gap: fields.next().is_some_and(|field| field == "gap"),
            tags: fields.next().unwrap_or_default(),
            lock: fields.next().unwrap_or_default(),
        }
    }

    pub(super) fn of_marker(follows_gap: bool) -> Memo {
        Memo {
            follows_gap,
            ..Memo::default()
        }
    }

    /// Returns the record for `version`.
    pub(super) fn record(&self, key: &str, version: &SourceVersion) -> Vec<u8> {
        let memo = format!(
            "{},{},{},{}",
            if self.follows_gap { "gap" } else { "" },
            self.tags,
            self.lock,
            hash(&key)
        );
        Imported {
            stamp: 0,
            modified_ms: version.modified_ms,
            memo: &memo,
            id: &version.id,
        }
        .bytes()
    }
}

/// Returns a hash of `value`. It is empty for the default, which most objects have.
pub(super) fn hash<T: Serialize + Default + PartialEq>(value: &T) -> String {
    if *value == T::default() {
        return String::new();
    }
    format!("{:x}", xxh3_64(&serde_json::to_vec(value).unwrap_or_default()))
}

/// Returns `tags` as the import stores them in an update. The record of a locked or noncurrent version cannot change, so
/// the tags themselves show who has set them: a gateway never writes this space.
pub(super) fn marked(tags: &BTreeMap<String, String>) -> Option<Box<RawValue>> {
    RawValue::from_string(serde_json::to_string(tags).ok()?.replacen('{', "{ ", 1)).ok()
}

/// Returns whether the tags of an imported version were changed at MinFS.
pub(super) fn has_own_tags(node: &Node) -> bool {
    let is_marked = node
        .extended
        .get(ATTRIBUTES)
        .is_some_and(|json| memchr::memmem::find(json, b"\"tags\":{ ").is_some());
    !is_marked
        && imported(node).is_some_and(|record| Memo::of(record).tags != hash(&Attributes::of(node).tags))
}

/// Returns the origin of a version or a delete marker in the cluster. Returns `None` if it was not imported, or if the
/// rename of a folder has given it another key.
pub(super) fn record_of(version: &ObjectVersion) -> Option<Imported<'_>> {
    any_record_of(version).filter(|record| record.memo.split(',').nth(3) == Some(&hash(&version.key)))
}

/// Returns the [`hash`] of the key under which a version was imported, if the rename of a folder has given it another.
pub(super) fn former_key(version: &ObjectVersion) -> Option<&str> {
    let imported_key = any_record_of(version)?.memo.split(',').nth(3)?;
    (imported_key != hash(&version.key)).then_some(imported_key)
}

fn any_record_of(version: &ObjectVersion) -> Option<Imported<'_>> {
    match &version.node {
        Some(node) => imported(node),
        None => Imported::parse(&version.imported, version.stored),
    }
}
