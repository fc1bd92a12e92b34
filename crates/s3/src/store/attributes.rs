//! The S3 attributes of an object: its headers, metadata, tags and checksums. They are stored as JSON in one extended
//! attribute of the file, so each put replaces all of them.
//!
//! In state formats before 15, this attribute survives when another program overwrites the file. So the values that
//! depend on the content, such as the ETag, also record which content they describe.
//!
//! Any user with write access can store any value in the attribute. Invariant: [`Attributes::of`] drops each value that
//! no gateway could have written, if that value would appear in a listing or would cost more resources than its own
//! size.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use minfs_client::proto::objects::imported::{IMPORTED, IMPORTED_MARKER, Imported};
use minfs_client::proto::objects::object_keys::{APPROVED_ACL, ATTRIBUTES, PART_SIZES};
use minfs_client::{AttributeChange, Kind, Node};
use serde::{Deserialize, Serialize};

use crate::policy::access::AccessDocument;
use crate::policy::acl::ObjectAcl;
use crate::policy::quirks::Quirk;
use crate::store::checksums::{StoredChecksum, is_checksum_value};
use crate::store::sealed::{Sealed, Unlocked, plain_size};

/// The maximum number of entries of [`OfContent::parts`] that are stored as JSON. A longer list is packed into a
/// separate attribute.
const MAX_LISTED_SIZES: usize = 500;

/// The maximum number of parts in a multipart upload, as in AWS.
pub(crate) const MAX_PARTS: i32 = 10_000;

/// An upper bound for the length of a user name, in bytes.
const MAX_OWNER: usize = 256;

const STORAGE_CLASS: &str = "x-amz-storage-class";

/// The stored header that marks an object as encrypted with SSE-C. Editing the file outside of S3 keeps the stored
/// headers but drops the details of the content, so this marker reveals the edit.
const SSE_C: &str = "x-amz-server-side-encryption-customer-algorithm";

/// Whether a text can be an ETag, a version id or a storage class. s3s writes ETags into XML without escaping them.
pub(crate) fn is_token(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// The maximum total size of an object's user metadata in bytes, as in AWS.
pub(crate) const MAX_METADATA: usize = 2 << 10;

/// The S3 attributes of an object, which are stored as JSON in an extended attribute of its file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Attributes {
    /// HTTP headers that belong to the object, by their names in lower case.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) headers: BTreeMap<String, String>,
    /// The user-defined metadata, from the `x-amz-meta-*` headers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tags: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) acl: Option<ObjectAcl>,
    /// The user who is reported as the object's owner. This is stored if the file's uid may belong to a different user.
    /// Being the owner gives no rights.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<String>,
    /// A hash of the client token and the source key of the rename that moved the object to this key. It identifies a
    /// retry of that rename.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) renamed: Option<String>,
    /// The version id, if `minfs import` or a gateway of release 0.3.0 assigned one. All other versions get their id from
    /// the MetaServers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) content: Option<OfContent>,
    /// The record to store with a version that is being imported. [`Attributes::of`] leaves it out, so no copy gets it.
    #[serde(skip)]
    pub(crate) imported: Option<Vec<u8>>,
}

/// The S3 attributes of an object, for programs that display them.
#[derive(Debug, Serialize)]
pub struct Described {
    /// The ETag, if it is not the MD5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// Whether the content is encrypted with a customer's key (SSE-C).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sse_c: bool,
    /// The HTTP headers stored with the object, such as `content-type`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// The user metadata. The names do not include the prefix `x-amz-meta-`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// The tags of the object.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
    /// The ways in which a bucket behaves as in MinIO.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub like_minio: BTreeSet<Quirk>,
    /// Whether a bucket without versioning shows its history as versions.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub history_as_versions: bool,
}

impl Described {
    /// Reads the S3 attributes from the extended attributes of a file.
    pub fn of(node: &Node) -> Self {
        let mut attributes = Attributes::of(node);
        let access = AccessDocument::of(&node.access).unwrap_or_default();
        attributes.headers.remove(SSE_C);
        Self {
            sse_c: attributes.sealed().is_some(),
            etag: attributes.content.and_then(|content| content.etag),
            headers: attributes.headers,
            metadata: attributes.metadata,
            tags: attributes.tags,
            like_minio: access.like_minio,
            history_as_versions: access.history_as_versions,
        }
    }

    /// Returns whether `attribute` is one of the extended attributes from which this type is read.
    pub fn covers(attribute: &str) -> bool {
        [ATTRIBUTES, APPROVED_ACL, PART_SIZES, IMPORTED, IMPORTED_MARKER].contains(&attribute)
    }
}

/// The attributes that describe one specific content of a file, and become invalid when the content changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OfContent {
    /// The size of the described content. The content is identified by this size together with `crc32c`, or with
    /// `mtime_ms` if the CRC-32C is unknown.
    pub(crate) size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) crc32c: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mtime_ms: Option<i64>,
    /// The ETag, if it is not the MD5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) checksum: Option<StoredChecksum>,
    /// The part sizes of a multipart upload, run-length encoded as (number of consecutive parts, bytes in each).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) parts: Vec<(u32, u64)>,
    /// Whether `parts` is stored in the separate attribute [`PART_SIZES`]. This flag is set only in the stored JSON.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_packed_parts: bool,
    /// The checksum of each part, with the same algorithm as the object's checksum. Empty if the list would be too
    /// large.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) part_checksums: Vec<String>,
    /// The id of the multipart upload that created this content.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) upload: Option<String>,
    /// The [`key_hash`] of the key at which that upload was completed. Absent in objects from 0.7.0 and earlier.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) completed_at: Option<u32>,
    /// The source of a part that was copied from another object by sharing its blocks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) copied: Option<Copied>,
    /// The encryption details, if the content is encrypted with SSE-C. `size` and `parts` then refer to the ciphertext,
    /// and the checksums are stored encrypted in this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sealed: Option<Sealed>,
}

/// The source of a part that was copied from a range of another object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Copied {
    /// The inode of the source file. `size` and `crc32c` describe that whole file.
    pub(crate) inode: u64,
    pub(crate) size: u64,
    pub(crate) crc32c: Option<u32>,
    /// The offset in the source file at which the copied range begins.
    pub(crate) offset: u64,
}

impl OfContent {
    fn remove_invalid(&mut self) {
        self.etag.take_if(|etag| !is_token(etag));
        self.checksum.take_if(|checksum| !checksum.is_valid());
        if !self.part_checksums.iter().all(|value| is_checksum_value(value)) {
            self.part_checksums.clear();
        }
        let count: u64 = self.parts.iter().map(|(count, _)| u64::from(*count)).sum();
        if count > u64::from(MAX_PARTS.unsigned_abs()) {
            self.parts.clear();
        }
    }

    /// Marks the content as the ciphertext of `size` bytes of plaintext, and encrypts its checksums.
    pub(crate) fn seal(&mut self, unlocked: &Unlocked, size: u64) {
        let of_parts = std::mem::take(&mut self.part_checksums);
        self.sealed = Some(unlocked.sealed(size, self.checksum.take().map(|checksum| (checksum, of_parts))));
    }

    /// Decrypts the checksums in place. The value must not be stored afterwards, because it then contains checksums of
    /// the plaintext.
    pub(crate) fn unseal(&mut self, unlocked: &Unlocked) {
        if let Some((checksum, of_parts)) = self.sealed.as_ref().and_then(|sealed| unlocked.checksums(sealed))
        {
            (self.checksum, self.part_checksums) = (Some(checksum), of_parts);
            self.remove_invalid();
        }
    }

    fn sizes(&self) -> impl Iterator<Item = u64> {
        let parts = self.parts.iter();
        parts.flat_map(|&(count, size)| std::iter::repeat_n(size, count as usize))
    }

    fn is_about(&self, node: &Node) -> bool {
        let is_same = match self.crc32c {
            Some(crc32c) => node.crc32c == Some(crc32c),
            None => self.mtime_ms == Some(node.mtime_ms),
        };
        // For encrypted content, an equal size is enough. A copy made in a mount keeps neither the CRC-32C nor the
        // mtime, and different ciphertext would fail authentication anyway.
        (is_same || self.sealed.is_some()) && self.size == node.size
    }
}

impl Attributes {
    /// Reads the attributes of a file, a directory or an upload. Drops invalid values, and values that describe an
    /// earlier content of the file.
    pub(crate) fn of(node: &Node) -> Self {
        let stored = node.extended.get(ATTRIBUTES);
        let mut attributes: Self = stored
            .and_then(|stored| serde_json::from_slice(stored).ok())
            .unwrap_or_default();
        attributes.content = attributes.content.filter(|content| content.is_about(node));
        if let Some(content) = &mut attributes.content
            && std::mem::take(&mut content.has_packed_parts)
        {
            content.parts = unpacked(node.extended.get(PART_SIZES).map_or(&[], Vec::as_slice));
        }
        attributes.content.iter_mut().for_each(OfContent::remove_invalid);
        attributes.version.take_if(|id| !is_token(id));
        attributes
            .acl
            .take_if(|acl| acl.since.unwrap_or(0) < node.renamed);
        if let Some(acl) = &mut attributes.acl {
            acl.is_approved &= acl.proof().as_ref() == node.extended.get(APPROVED_ACL)
                && acl.since.unwrap_or(0) >= node.unapproved;
        }
        attributes
            .owner
            .take_if(|name| name.len() > MAX_OWNER || name.contains(char::is_control));
        attributes
            .headers
            .retain(|name, value| name != STORAGE_CLASS || is_token(value));
        attributes
    }

    /// Removes from `node` all extended attributes that a listing does not show. This saves up to 64 KiB of memory for
    /// each listed object.
    pub(crate) fn shorten(node: &mut Node) {
        const SHORT: usize = 512;
        if node.extended.len() <= 2
            && node
                .extended
                .iter()
                .all(|(name, value)| name.len() + value.len() <= SHORT)
        {
            return;
        }
        let mut all = Self::of(node);
        let shown = Self {
            headers: all.headers.remove_entry(STORAGE_CLASS).into_iter().collect(),
            owner: all.owner,
            content: all.content.map(|content| OfContent {
                size: content.size,
                crc32c: content.crc32c,
                mtime_ms: content.mtime_ms,
                etag: content.etag,
                sealed: content.sealed.map(Sealed::shortened),
                ..OfContent::default()
            }),
            ..Self::default()
        };
        let record = imported(node).map(|record| (IMPORTED.to_owned(), record.bytes()));
        node.extended = shown.change().set_extended;
        node.extended.extend(record);
    }

    /// Returns the change that stores these attributes, replacing all earlier S3 attributes of the file.
    pub(crate) fn change(&self) -> AttributeChange {
        let mut change = AttributeChange::default();
        let mut json = Cow::Borrowed(self);
        if let Some(content) = self
            .content
            .as_ref()
            .filter(|content| content.parts.len() > MAX_LISTED_SIZES)
        {
            change
                .set_extended
                .insert(PART_SIZES.to_owned(), packed(content.sizes()));
            let content = json.to_mut().content.get_or_insert_default();
            (content.parts, content.has_packed_parts) = (Vec::new(), true);
        } else {
            change.remove_extended.push(PART_SIZES.to_owned());
        }
        if let Some(proof) = self.acl.as_ref().and_then(ObjectAcl::proof) {
            change.set_extended.insert(APPROVED_ACL.to_owned(), proof);
        }
        if let Some(record) = &self.imported {
            change.mtime_ms = Imported::parse(record, 0).map(|record| record.modified_ms);
            change.set_extended.insert(IMPORTED.to_owned(), record.clone());
        }
        if self == &Self::default() {
            change.remove_extended.push(ATTRIBUTES.to_owned());
        } else {
            let stored = serde_json::to_vec(&json).unwrap_or_default();
            change.set_extended.insert(ATTRIBUTES.to_owned(), stored);
        }
        change
    }

    /// Returns the sizes of the parts of a multipart upload. The list is empty if the sizes do not add up to the
    /// object's size.
    pub(crate) fn part_sizes(&self) -> Vec<u64> {
        let adds_up =
            |content: &&OfContent| content.sizes().try_fold(0, u64::checked_add) == Some(content.size);
        let sizes = self.content.iter().filter(adds_up).flat_map(OfContent::sizes);
        match self.sealed() {
            Some(_) => sizes.map(plain_size).collect::<Option<_>>().unwrap_or_default(),
            None => sizes.collect(),
        }
    }

    /// Replaces the description of the content, and sets or removes the SSE-C marker to match it.
    pub(crate) fn set_content(&mut self, content: Option<OfContent>) {
        self.content = content;
        self.headers.remove(SSE_C);
        self.headers
            .extend(self.sealed().map(|_| (SSE_C.to_owned(), "AES256".to_owned())));
    }

    /// Returns whether the object was encrypted with SSE-C and then edited outside of S3. Such content cannot be
    /// trusted, because decryption would not notice that whole parts are missing.
    pub(crate) fn is_edited_ciphertext(&self) -> bool {
        self.content.is_none() && self.headers.contains_key(SSE_C)
    }

    /// Returns the encryption details, or `None` if the content is not encrypted with SSE-C.
    pub(crate) fn sealed(&self) -> Option<&Sealed> {
        self.content.as_ref()?.sealed.as_ref()
    }

    /// Returns the checksum of one part of a multipart upload. Parts are numbered from 1.
    pub(crate) fn part_checksum(&self, number: i32) -> Option<StoredChecksum> {
        let content = self.content.as_ref()?;
        let index = usize::try_from(number).ok()?.checked_sub(1)?;
        Some(StoredChecksum {
            algorithm: content.checksum.as_ref()?.algorithm.clone(),
            value: content.part_checksums.get(index)?.clone(),
        })
    }

    /// Returns the id of the multipart upload that created this content.
    pub(crate) fn upload(&self) -> Option<&str> {
        self.content.as_ref()?.upload.as_deref()
    }

    /// Returns whether a multipart upload has put this content at `key`, and not a copy or a rename.
    pub(crate) fn was_completed_at(&self, key: &str) -> bool {
        self.content.as_ref().is_some_and(|content| {
            content.upload.is_some() && content.completed_at.is_none_or(|hash| hash == key_hash(key))
        })
    }

    /// A header that was stored with the object.
    pub(crate) fn header(&self, name: &str) -> Option<String> {
        self.headers.get(name).cloned()
    }
}

/// Returns a short hash of an object's key.
pub(crate) fn key_hash(key: &str) -> u32 {
    crc32c::crc32c(key.as_bytes())
}

fn packed(sizes: impl Iterator<Item = u64>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut size in sizes {
        while size >= 0x80 {
            bytes.push(size.to_le_bytes()[0] | 0x80);
            size >>= 7;
        }
        bytes.push(size.to_le_bytes()[0]);
    }
    bytes
}

fn unpacked(bytes: &[u8]) -> Vec<(u32, u64)> {
    let size = |bytes: &[u8]| {
        bytes
            .iter()
            .rev()
            .fold(0, |size, byte| size << 7 | u64::from(byte & 0x7f))
    };
    bytes
        .split_inclusive(|byte| *byte < 0x80)
        .map(|bytes| (1, size(bytes)))
        .collect()
}

/// Returns the stamp of the change that stored the current content at this key.
pub(crate) fn stored_at(node: &Node) -> u64 {
    match node.stored {
        0 => node.version,
        stored => stored,
    }
}

/// Returns where the version `node` has come from, if it was imported.
pub(crate) fn imported(node: &Node) -> Option<Imported<'_>> {
    Imported::parse(node.extended.get(IMPORTED)?, stored_at(node))
}

/// The MD5 of zero bytes, which is the ETag of an empty object.
pub(crate) const EMPTY_MD5: &str = "d41d8cd98f00b204e9800998ecf8427e";

/// Returns the ETag of an object.
///
/// A file that was written outside of S3 may have no MD5. Its ETag is then derived from the inode, the size and the
/// mtime, so that it changes with the content. It ends in `-1` like a multipart ETag, so that no client mistakes it for
/// an MD5. A mount keeps the inode and can set the mtime back. So for files written by a mount, recognized by their
/// atime, the stamp of the write replaces the mtime.
pub(crate) fn etag_of(node: &Node, attributes: &Attributes) -> String {
    let stored = attributes
        .content
        .as_ref()
        .and_then(|content| content.etag.clone());
    let Node { inode, size, md5, .. } = node;
    match stored {
        Some(etag) => etag,
        None if node.kind() == Kind::Directory || *size == 0 => EMPTY_MD5.to_owned(),
        None if md5.len() == 32 && md5.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            md5.to_ascii_lowercase()
        }
        None => {
            let time = node
                .atime
                .map_or(node.mtime_ms.cast_unsigned(), |_| stored_at(node));
            format!("{:016x}{time:016x}-1", inode ^ size.rotate_left(32))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_about_other_content_does_not_count() {
        let stored = Attributes {
            metadata: [("a".to_owned(), "b".to_owned())].into(),
            content: Some(OfContent {
                size: 5,
                crc32c: Some(7),
                etag: Some("x-2".to_owned()),
                ..OfContent::default()
            }),
            ..Attributes::default()
        };
        let mut node = Node {
            size: 5,
            crc32c: Some(7),
            extended: stored.change().set_extended,
            ..Node::default()
        };
        assert_eq!(Attributes::of(&node), stored);
        assert_eq!(etag_of(&node, &stored), "x-2");
        // Simulate another program overwriting the file's content.
        node.crc32c = Some(8);
        node.md5 = "AB".repeat(16);
        let now = Attributes::of(&node);
        assert_eq!((now.content.as_ref(), &now.metadata), (None, &stored.metadata));
        assert_eq!(etag_of(&node, &now), "ab".repeat(16));
    }

    #[test]
    fn the_sizes_of_the_most_and_largest_parts_fit_into_the_attributes_of_a_file() {
        for largest in [10_000, 5 << 30] {
            let stored = Attributes {
                content: Some(OfContent {
                    crc32c: Some(7),
                    parts: (0..10_000).map(|less| (1, largest - less)).collect(),
                    ..OfContent::default()
                }),
                ..Attributes::default()
            };
            let node = Node {
                crc32c: Some(7),
                extended: stored.change().set_extended,
                ..Node::default()
            };
            assert!(node.extended.values().map(Vec::len).sum::<usize>() < 51_000);
            assert_eq!(Attributes::of(&node), stored);
        }
    }

    #[test]
    fn parts_count_up_to_their_limit_and_only_if_they_add_up() {
        let count = |parts: &str| {
            let json = format!(r#"{{"content":{{"size":10000,"mtime_ms":0,"parts":{parts}}}}}"#);
            let node = Node {
                size: 10_000,
                extended: [(ATTRIBUTES.to_owned(), json.into_bytes())].into(),
                ..Node::default()
            };
            Attributes::of(&node).part_sizes().len()
        };
        assert_eq!(count("[[10000,1]]"), 10_000);
        for parts in [
            "[[10000,1],[1,0]]",
            "[[4294967295,0]]",
            "[[1,9999]]",
            "[[1,18446744073709551615],[1,10001]]",
        ] {
            assert_eq!(count(parts), 0, "{parts}");
        }
    }

    #[test]
    fn without_attributes_nothing_is_stored() {
        let change = Attributes::default().change();
        assert_eq!(change.remove_extended, [PART_SIZES, ATTRIBUTES]);
        assert!(change.set_extended.is_empty());
    }

    #[test]
    fn a_file_without_an_md5_has_an_etag_that_is_none() {
        let node = Node {
            inode: 3,
            size: 9,
            version: 1,
            mtime_ms: 7,
            ..Node::default()
        };
        let of_releases = "00000009000000030000000000000007-1";
        assert_eq!(etag_of(&node, &Attributes::default()), of_releases);
        let atime = Some(Default::default());
        let node = Node { atime, ..node };
        let etag = etag_of(&node, &Attributes::default());
        assert!(etag.ends_with("-1"), "{etag}");
        let etag_at = |version, stored, mtime_ms| {
            let node = Node {
                version,
                stored,
                mtime_ms,
                ..node.clone()
            };
            etag_of(&node, &Attributes::default())
        };
        assert_ne!(etag_at(2, 0, 0), etag, "other content with the same time");
        assert_eq!(etag_at(2, 1, 5), etag, "the same content with another time");
    }
}
