//! Finds the current version of an object, and reads its content.

use std::ops::Range;

use futures::StreamExt;
use futures::stream;
use minfs_client::files::{Files, Opened, TransferError};
use minfs_client::proto::objects::object_keys::{IMPLICIT, ITSELF, NULL, version_id};
use minfs_client::{ByteRange, Error, Kind, Moment, Node, Reason};

use crate::store::attributes::{Attributes, MAX_PARTS, etag_of, imported, stored_at};
use crate::store::checksums::StoredChecksum;
use crate::store::error::{Result, StoreError};
use crate::store::sealed::{self, Chunks, CustomerKey, Prefix, Unlocked};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// An object or a version that has been looked up.
pub(crate) struct Object {
    /// The object's file, or its directory if it is an empty folder object.
    pub(crate) node: Node,
    pub(crate) attributes: Attributes,
    /// The path of the file or directory.
    pub(crate) path: String,
    /// The locations of the object's blocks, if the lookup has asked for the content.
    pub(crate) opened: Option<Opened>,
    /// The client through which the object is read. For an earlier version, it reads at the moment of that version.
    pub(crate) files: Files,
    /// The verified SSE-C key, which [`Object::unlock`] sets.
    pub(crate) unlocked: Option<Unlocked>,
}

impl Object {
    pub(crate) fn etag(&self) -> String {
        etag_of(&self.node, &self.attributes)
    }

    /// Returns the size of the object in bytes.
    pub(crate) fn size(&self) -> u64 {
        size_of_object(&self.node, &self.attributes)
    }

    /// Returns the checksum that the client sent with the object. Falls back to the file's CRC-32C, if that is known
    /// and the object is not encrypted with SSE-C.
    pub(crate) fn checksum(&self) -> Option<StoredChecksum> {
        let content = self.attributes.content.as_ref();
        let stored = content.and_then(|content| content.checksum.clone());
        let of_file = self.node.crc32c.filter(|_| self.attributes.sealed().is_none());
        stored.or_else(|| of_file.map(StoredChecksum::of_crc32c))
    }

    /// Streams the byte range `part`. The object must have been looked up with its content.
    pub(crate) fn read(&self, part: Range<u64>) -> Chunks {
        self.read_with(part, Opened::stream)
    }

    /// Streams the byte range `part` as the source of a copy. The read uses separate memory permits, because its blocks
    /// stay in memory while they wait for the write, which needs permits too.
    pub(crate) fn read_to_copy(&self, part: Range<u64>) -> Chunks {
        self.read_with(part, |opened, range| {
            self.files.with_own_permits().stream(opened, range)
        })
    }

    fn read_with(&self, part: Range<u64>, read: impl Fn(&Opened, Range<u64>) -> Chunks) -> Chunks {
        match (&self.opened, &self.unlocked) {
            (None, _) => stream::empty().boxed(),
            (Some(opened), None) => read(opened, part),
            (Some(opened), Some(unlocked)) => {
                unlocked.decrypt(&self.parts(), part, |range| read(opened, range))
            }
        }
    }

    fn parts(&self) -> Vec<u64> {
        Some(self.attributes.part_sizes())
            .filter(|sizes| !sizes.is_empty())
            .unwrap_or_else(|| vec![self.size()])
    }

    /// Verifies the request's SSE-C key, or that the object needs none. If `key` is given, the object must have been
    /// looked up with its content.
    pub(crate) async fn unlock(&mut self, key: Option<&CustomerKey>) -> Result<()> {
        if key.is_some() && self.attributes.is_edited_ciphertext() {
            let why = "the encrypted content was edited outside of S3, so it cannot be trusted: restore an earlier version";
            return Err(StoreError::InvalidRequest(why.to_owned()));
        }
        if let Some(key) = key.filter(|_| self.attributes.sealed().is_none()) {
            self.recognize(key).await?;
        }
        self.unlocked = sealed::unlock(self.attributes.sealed(), key)?;
        if let Some(unlocked) = &self.unlocked {
            // Check the stored sizes against the file, because any user with write access can store arbitrary
            // attributes.
            let parts = self.parts();
            let sum = |sizes: Vec<u64>| sizes.into_iter().try_fold(0, u64::checked_add);
            let stored = parts.iter().copied().map(sealed::stored_size).collect();
            if (sum(parts), sum(stored)) != (Some(self.size()), Some(self.node.size)) {
                let why = "the attributes of the encrypted object do not go with its content";
                return Err(StoreError::InvalidRequest(why.to_owned()));
            }
            self.attributes
                .content
                .iter_mut()
                .for_each(|content| content.unseal(unlocked));
        }
        Ok(())
    }

    /// Reconstructs the SSE-C attributes from the unencrypted header (`Prefix`) at the start of each part in the file.
    /// This is needed when the attributes were lost, as happens when another program copies the file.
    async fn recognize(&mut self, key: &CustomerKey) -> Result<()> {
        let Some(opened) = &self.opened else { return Ok(()) };
        let mut prefixes = Vec::new();
        let mut at = 0;
        while at < self.node.size && prefixes.len() < MAX_PARTS as usize {
            let head = opened.read_at(at, sealed::HEAD as usize).await?;
            let Some(prefix) = Prefix::parse(&head) else {
                return Ok(());
            };
            at = at.saturating_add(sealed::stored_size(prefix.length));
            prefixes.push(prefix);
        }
        let Some(first) = prefixes.first().filter(|_| at == self.node.size) else {
            return Ok(());
        };
        let unlocked = Unlocked::of(key, first.id);
        let parts = Vec::from_iter(prefixes.iter().map(|it| it.length));
        match unlocked
            .decrypt(&parts, 0..1, |range| opened.stream(range))
            .next()
            .await
        {
            Some(Err(TransferError::Damaged(_))) => return Err(sealed::wrong_key()),
            first => drop(first.transpose()?),
        }
        let content = self.attributes.content.get_or_insert_default();
        let stored = parts
            .iter()
            .filter(|_| parts.len() > 1)
            .map(|length| (1, sealed::stored_size(*length)));
        (content.size, content.parts, content.checksum) = (at, stored.collect(), None);
        content.seal(&unlocked, parts.iter().sum());
        Ok(())
    }

    /// Returns the id of this version, or `None` if the bucket has never had versioning.
    pub(crate) fn version_id(&self, versioning: Versioning) -> Option<String> {
        let id = || match (self.node.has_version_id, &self.attributes.version) {
            (true, _) => version_id(stored_at(&self.node)),
            (false, Some(id)) => id.clone(),
            (false, None) => NULL.to_owned(),
        };
        (versioning != Versioning::Never).then(id)
    }
}

/// Returns the `Last-Modified` time of an object, a version or a part, in Unix milliseconds. Lifecycle rules measure
/// the age from this time. The file's mtime is not used, because a writer can set it to anything.
pub(crate) fn last_modified_ms(node: &Node) -> i64 {
    if let Some(record) = imported(node).filter(|record| node.arrived <= record.stamp) {
        return record.modified_ms;
    }
    arrival_ms(node)
}

/// Returns when an object got its present key and content in this cluster, in Unix milliseconds.
pub(crate) fn arrival_ms(node: &Node) -> i64 {
    Moment::of_change(stored_at(node).max(node.arrived)).unix_ms()
}

/// The size of an object in bytes. A directory has no content.
pub(crate) fn size_of_object(node: &Node, attributes: &Attributes) -> u64 {
    match node.kind() {
        Kind::Directory => 0,
        Kind::File | Kind::Symlink => attributes.sealed().map_or(node.size, |sealed| sealed.size),
    }
}

/// How much of an object a lookup fetches: only the attributes, or also the locations of its blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Find {
    Attributes,
    Content,
    /// The locations of the content, for a read of this byte range.
    Range(ByteRange),
}

/// Finds the current version of an object. Returns `None` if the object does not exist.
pub(crate) async fn find(session: &Session, bucket: &str, key: &str, what: Find) -> Result<Option<Object>> {
    let files = session.files.as_ref();
    let mut path = session.path(bucket, key);
    let mut found = file_at(files, &path, what).await;
    if found
        .as_ref()
        .is_err_and(|failure| failure.reason() == Some(Reason::IsADirectory))
    {
        path = format!("{path}/{ITSELF}");
        found = file_at(files, &path, what).await;
    }
    if let (Err(Error::NotFound(_)), Some(_)) = (&found, key.strip_suffix('/')) {
        path = session.path(bucket, key);
        path.truncate(path.len() - "/%".len());
        found = folder_at(files, &path).await;
    }
    match found {
        Ok((node, opened)) => Ok(Some(Object {
            attributes: Attributes::of(&node),
            node,
            path,
            opened,
            files: files.clone(),
            unlocked: None,
        })),
        Err(Error::NotFound(_)) => Ok(None),
        // Treat a loop of symbolic links as a missing object, like a dangling link.
        Err(failure) if failure.reason() == Some(Reason::TooManyLinks) => Ok(None),
        Err(failure) => Err(StoreError::from(failure)),
    }
}

async fn file_at(files: &Files, path: &str, what: Find) -> Result<(Node, Option<Opened>), Error> {
    if what == Find::Attributes {
        return Ok((files.stat_file_in_batch(path).await?, None));
    }
    let opened = open(files, path, what).await?;
    Ok((opened.node().clone(), Some(opened)))
}

/// Opens a file for reading, which fetches the locations of its blocks.
pub(crate) async fn open(files: &Files, path: &str, what: Find) -> Result<Opened, Error> {
    let opened = match what {
        Find::Range(range) => files.open_range(path, range).await,
        Find::Attributes | Find::Content => files.open_paged(path).await,
    };
    opened.map_err(|failure| match failure {
        TransferError::Meta(failure) => failure,
        other => Error::Unavailable(other.to_string()),
    })
}

/// Looks up a directory as a folder object. An implicit directory is not an object, so it counts as not found.
async fn folder_at(files: &Files, path: &str) -> Result<(Node, Option<Opened>), Error> {
    let node = files.client().stat(path).await?;
    if node.kind() == Kind::Directory && !node.extended.contains_key(IMPLICIT) {
        Ok((node, None))
    } else {
        Err(Error::NotFound(format!("not found: {path}")))
    }
}
