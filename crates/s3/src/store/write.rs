//! Puts objects.

use bytes::Bytes;
use futures::Stream;
use minfs_client::files::{Begun, TransferError, Written};
use minfs_client::proto::v1::Condition;
use minfs_client::{Error, Reason};

use crate::store::attributes::{Attributes, EMPTY_MD5, OfContent};
use crate::store::checksums::StoredChecksum;
use crate::store::clock::new_id;
use crate::store::conditions::{Expected, condition_of};
use crate::store::directories::{self, TRIES, Way, is_about_the_way};
use crate::store::error::{Result, StoreError};
use crate::store::folders;
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// The largest object that can be put at once, as in AWS. Larger ones come in parts.
pub(crate) const MAX_PUT: u64 = 5 << 30;

/// Content that arrives from a client.
pub(crate) trait Content: Stream<Item = Result<Bytes, Self::Error>> + Unpin + Send {
    /// Why it did not arrive, or was not stored.
    type Error: From<StoreError> + From<TransferError> + Send;

    /// The length that the client has announced, in bytes.
    fn size(&self) -> u64;

    /// Compares the checksums of what has arrived with those that the client sent. Returns the one to keep.
    fn verify(self, written: &Written) -> Result<Option<StoredChecksum>, Self::Error>;
}

/// An object or a part that was written.
pub(crate) struct Stored {
    pub(crate) etag: String,
    pub(crate) checksum: Option<StoredChecksum>,
    pub(crate) version: Option<String>,
}

/// Puts an object with the headers, the metadata and the tags of `attributes`.
pub(crate) async fn put<C: Content>(
    session: &Session,
    (bucket, key): (&str, &str),
    mut attributes: Attributes,
    expected: &Expected,
    content: C,
) -> Result<Stored, C::Error> {
    let versioning = session.bucket(bucket).await?.versioning;
    attributes.version = (versioning == Versioning::Enabled).then(new_id);
    let condition = condition_of(session, (bucket, key), expected).await?;
    if key.ends_with('/') && content.size() == 0 {
        folders::put_folder(session, bucket, key, &attributes, condition).await?;
        return Ok(Stored {
            etag: EMPTY_MD5.to_owned(),
            checksum: None,
            version: attributes.version,
        });
    }
    let (path, begun) = begin(session, bucket, session.path(bucket, key), content.size()).await?;
    let (written, about) = receive(session, begun, content).await?;
    attributes.content = about;
    finish(session, bucket, &path, &written, &attributes, condition).await?;
    Ok(Stored {
        etag: written.md5().to_owned(),
        checksum: attributes.content.and_then(|content| content.checksum),
        version: attributes.version,
    })
}

/// Begins to write an object. Returns the path that it will have.
async fn begin(session: &Session, bucket: &str, mut path: String, size: u64) -> Result<(String, Begun)> {
    if let Some(begun) = session.files.begin_small(size) {
        return Ok((path, begun));
    }
    let mut tries = 0;
    loop {
        let failure = match session.files.begin(&path, size).await {
            Ok(begun) => return Ok((path, begun)),
            Err(failure) => failure,
        };
        let cleared = make_way_after(session, bucket, &mut path, tries, failure).await?;
        cleared?;
        tries += 1;
    }
}

/// Makes the directories that were missing when something could not be written at `path`, or changes the path.
///
/// # Errors
/// Inside: `failure`, if there is no reason to try again.
async fn make_way_after(
    session: &Session,
    bucket: &str,
    path: &mut String,
    tries: usize,
    failure: Error,
) -> Result<minfs_client::Result<()>> {
    if !is_about_the_way(&failure) || tries >= TRIES {
        return Ok(Err(failure));
    }
    match directories::make_way(session, bucket, path).await? {
        Way::Made => (),
        Way::Path(other) => *path = other,
        Way::Clear => {
            session.store.forget_bucket(bucket);
            session.bucket_node(bucket).await?;
            // Somebody else may have made the way a moment ago. If not, the same refusal comes again.
            if !matches!(failure, Error::NotFound(_)) && tries >= TRIES / 2 {
                return Ok(Err(failure));
            }
        }
    }
    Ok(Ok(()))
}

/// Writes the content of a request. It is not part of an object yet. Also returns what is stored about it.
pub(crate) async fn receive<C: Content>(
    session: &Session,
    begun: Begun,
    mut content: C,
) -> Result<(Written, Option<OfContent>), C::Error> {
    let size = content.size();
    let written = session.files.write_stream(begun, &mut content).await?;
    let about = content.verify(&written)?.map(|checksum| OfContent {
        size,
        crc32c: Some(written.crc32c()),
        checksum: Some(checksum),
        ..OfContent::default()
    });
    Ok((written, about))
}

/// The object gets its new content.
async fn finish(
    session: &Session,
    bucket: &str,
    path: &str,
    written: &Written,
    attributes: &Attributes,
    condition: Option<Condition>,
) -> Result<()> {
    let mut path = path.to_owned();
    let mut tries = 0;
    loop {
        let finished = session
            .files
            .finish(&path, written, attributes.change(), condition);
        let failure = match finished.await {
            Ok(_) => return Ok(()),
            Err(failure) => failure,
        };
        // The directories of a small object may be missing, because no request has needed them yet.
        let failure = match written.is_small() {
            true => make_way_after(session, bucket, &mut path, tries, failure)
                .await?
                .err(),
            false => Some(failure),
        };
        tries += 1;
        let Some(failure) = failure else { continue };
        let is_gone = matches!(failure, Error::NotFound(_)) && tries <= TRIES;
        if !is_gone
            || directories::bring_back_directories(session, bucket, &path)
                .await
                .is_none()
        {
            return Err(unfinished(failure));
        }
    }
}

/// Why an object did not get new content.
pub(crate) fn unfinished(failure: Error) -> StoreError {
    match failure.reason() {
        Some(Reason::AlreadyExists | Reason::ConditionFailed) => StoreError::ConditionFailed,
        // The directory was deleted, or the key became a directory. The client sends everything again.
        _ if is_about_the_way(&failure) => StoreError::Contended(failure.to_string()),
        _ => failure.into(),
    }
}
