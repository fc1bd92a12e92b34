//! Finds the present version of an object.

use std::ops::Range;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use minfs_client::files::{Files, Opened, TransferError};
use minfs_client::proto::object_keys::{IMPLICIT, ITSELF, NULL, version_id};
use minfs_client::{ByteRange, Error, Kind, Moment, Node, Reason};

use crate::store::attributes::{Attributes, etag_of, stored_at};
use crate::store::checksums::StoredChecksum;
use crate::store::error::{Result, StoreError};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// An object that exists.
pub(crate) struct Object {
    /// Its file, or its directory if the key ends with a slash.
    pub(crate) node: Node,
    pub(crate) attributes: Attributes,
    /// The path of the file or directory.
    pub(crate) path: String,
    /// Where its content is, if that was asked for.
    pub(crate) opened: Option<Opened>,
    /// Through which it is read: those of the present, or those of its version.
    pub(crate) files: Files,
}

impl Object {
    pub(crate) fn etag(&self) -> String {
        etag_of(&self.node, &self.attributes)
    }

    /// In bytes.
    pub(crate) fn size(&self) -> u64 {
        size_of_object(&self.node)
    }

    /// The checksum that the client sent with the object, or else the CRC-32C that MinFS has of each file.
    pub(crate) fn checksum(&self) -> Option<StoredChecksum> {
        let content = self.attributes.content.as_ref();
        let stored = content.and_then(|content| content.checksum.clone());
        stored.or_else(|| self.node.crc32c.map(StoredChecksum::of_crc32c))
    }

    /// Some bytes of an object that was found with its content.
    pub(crate) fn read(&self, part: Range<u64>) -> BoxStream<'static, Result<Bytes, TransferError>> {
        match &self.opened {
            Some(opened) => opened.stream(part),
            None => stream::empty().boxed(),
        }
    }

    /// The id of this version, if the bucket has versions.
    pub(crate) fn version_id(&self, versioning: Versioning) -> Option<String> {
        let id = || match (self.node.has_version_id, &self.attributes.version) {
            (true, _) => version_id(stored_at(&self.node)),
            (false, Some(id)) => id.clone(),
            (false, None) => NULL.to_owned(),
        };
        (versioning != Versioning::Never).then(id)
    }
}

/// `Last-Modified` of an object, a version or a part, in Unix milliseconds. Its age counts from then. It is not the mtime,
/// which a writer can set to anything.
pub(crate) fn last_modified_ms(node: &Node) -> i64 {
    Moment::of_change(stored_at(node).max(node.arrived)).unix_ms()
}

/// The size of an object in bytes. A directory has no content.
pub(crate) fn size_of_object(node: &Node) -> u64 {
    match node.kind() {
        Kind::Directory => 0,
        Kind::File | Kind::Symlink => node.size,
    }
}

/// What to find.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Find {
    Attributes,
    Content,
    /// The content, of which these bytes will be read.
    Range(ByteRange),
}

/// Finds the present version of an object. `None`: there is none.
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
        })),
        Err(Error::NotFound(_)) => Ok(None),
        // A loop of links is no object, like a link that leads nowhere.
        Err(failure) if failure.reason() == Some(Reason::TooManyLinks) => Ok(None),
        Err(failure) => Err(StoreError::from(failure)),
    }
}

async fn file_at(files: &Files, path: &str, what: Find) -> Result<(Node, Option<Opened>), Error> {
    if what == Find::Attributes {
        return Ok((files.stat_file(path).await?, None));
    }
    let opened = open(files, path, what).await?;
    Ok((opened.node().clone(), Some(opened)))
}

/// Finds the content of a file.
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

/// A directory that is an object.
async fn folder_at(files: &Files, path: &str) -> Result<(Node, Option<Opened>), Error> {
    let node = files.client().stat(path).await?;
    match node.kind() == Kind::Directory && !node.extended.contains_key(IMPLICIT) {
        true => Ok((node, None)),
        false => Err(Error::NotFound(format!("not found: {path}"))),
    }
}
