//! Puts objects: streams the content to the cluster, verifies its checksums, and then commits the file in one atomic
//! step.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use minfs_client::files::{StartedWrite, TransferError, Written};
use minfs_client::proto::objects::object_keys::version_id;
use minfs_client::proto::v1::{Compose, Condition};
use minfs_client::{Error, Operation, Outcome, Reason};
use minfs_security::cipher::Sealer;
use minfs_security::hex;

use crate::store::attributes::{Attributes, EMPTY_MD5, OfContent};
use crate::store::checksums::StoredChecksum;
use crate::store::conditions::{WritePrecondition, condition_of};
use crate::store::directories::{self, write_at};
use crate::store::error::{Result, StoreError};
use crate::store::folders;
use crate::store::lock::Lock;
use crate::store::sealed::{self, CustomerKey, Unlocked};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;

/// The maximum size of a single put in bytes, as in AWS. A larger object needs a multipart upload.
pub(crate) const MAX_PUT: u64 = 5 << 30;

/// A stream of content to store as an object or a part.
pub(crate) trait UploadBody: Stream<Item = Result<Bytes, Self::Error>> + Unpin + Send {
    /// The error when the content cannot be received or stored.
    type Error: From<StoreError> + From<TransferError> + Send;

    /// The length that the client has announced, in bytes.
    fn size(&self) -> Option<u64>;

    /// Returns whether [`Self::verify`] needs the MD5 of the content.
    fn needs_md5(&self) -> bool;

    /// Compares `md5` and the other checksums of the received content with the values that the client sent. Returns the
    /// checksum to store with the object.
    fn verify(self, md5: &str) -> Result<Option<StoredChecksum>, Self::Error>;
}

/// The SSE-C key and the part number with which to encrypt content, or `None` for no encryption.
pub(crate) type Sealing<'a> = Option<(&'a Unlocked, u32)>;

/// Content that has been written to the cluster, but not yet committed to an object.
pub(crate) struct Received {
    pub(crate) written: Written,
    /// The checksum and the encryption details to store with the content.
    pub(crate) about: Option<OfContent>,
    /// The size of the plaintext in bytes. `checksum` also refers to the plaintext.
    size: u64,
    checksum: Option<StoredChecksum>,
}

impl Received {
    pub(crate) fn stored(self, versioning: Versioning, at: u64) -> StoredObject {
        StoredObject::new(
            self.written.md5().to_owned(),
            self.size,
            self.checksum,
            versioning,
            at,
        )
    }
}

/// Returns the size that the content will have when it is stored, including any encryption overhead. Returns `None` if
/// its length is unknown.
pub(crate) fn stored_size(content: &impl UploadBody, sealing: Sealing<'_>) -> Result<Option<u64>> {
    match sealing {
        Some(_) => Ok(Some(sealed::stored_size(
            content.size().ok_or(StoreError::MissingLength)?,
        ))),
        None => Ok(content.size()),
    }
}

/// An object or a part that was written.
pub(crate) struct StoredObject {
    pub(crate) etag: String,
    /// The size of the object or part in bytes.
    pub(crate) size: u64,
    pub(crate) checksum: Option<StoredChecksum>,
    pub(crate) version: Option<String>,
    /// The stamp at which the object or part was stored.
    pub(crate) at: u64,
    /// Whether a completed multipart upload is encrypted with SSE-C. The handler cannot tell this from the
    /// `CompleteMultipartUpload` request, in which the SSE-C key is optional.
    pub(crate) is_sealed: bool,
}

impl StoredObject {
    pub(crate) fn new(
        etag: String,
        size: u64,
        checksum: Option<StoredChecksum>,
        versioning: Versioning,
        at: u64,
    ) -> Self {
        StoredObject {
            etag,
            size,
            checksum,
            version: (versioning == Versioning::Enabled).then(|| version_id(at)),
            at,
            is_sealed: false,
        }
    }
}

/// Describes the object that a put or a copy creates, apart from its content.
pub(crate) struct NewObject<'a> {
    pub bucket: &'a str,
    pub key: &'a str,
    /// The object's headers, user metadata and tags.
    pub attributes: Attributes,
    pub lock: Lock,
    /// The request's precondition (`If-Match`, `If-None-Match`) on the object that is replaced.
    pub expected: &'a WritePrecondition,
    /// The SSE-C key that encrypts the new object.
    pub customer_key: Option<&'a CustomerKey>,
}

/// Stores `content` as a new object, with the headers, the metadata and the tags of `object.attributes`.
pub(crate) async fn put<C: UploadBody>(
    session: &Session,
    object: NewObject<'_>,
    mut content: C,
) -> Result<StoredObject, C::Error> {
    let NewObject {
        bucket,
        key,
        mut attributes,
        lock,
        expected,
        customer_key,
    } = object;
    let versioning = session.bucket(bucket).await?.versioning;
    let unlocked = customer_key.map(Unlocked::new);
    let sealing = unlocked.as_ref().map(|unlocked| (unlocked, 1));
    let size = stored_size(&content, sealing)?;
    if key.ends_with('/') && size == Some(0) {
        // Read the empty body to its end, because trailing checksums and signatures may follow.
        while content.try_next().await?.is_some() {}
        let checksum = content.verify(EMPTY_MD5)?;
        let stored = put_empty_folder(session, bucket, key, &attributes, lock, expected).await?;
        return Ok(StoredObject::new(
            EMPTY_MD5.to_owned(),
            0,
            checksum,
            versioning,
            stored,
        ));
    }
    let condition = condition_for_file(session, (bucket, key), expected).await?;
    let path = session.path(bucket, key);
    let (path, begun) = match size.and_then(|size| session.files.begin_small(size)) {
        Some(begun) => (path, begun),
        None => {
            write_at(session, bucket, path, |path| async move {
                session.files.begin_sized(&path, size).await
            })
            .await?
        }
    };
    let mut received = receive(session, begun, content, sealing).await?;
    let mut about = received.about.take();
    // An imported object keeps the ETag and the parts that it had at its source.
    if let Some(of_source) = attributes
        .content
        .take()
        .filter(|_| attributes.imported.is_some())
    {
        about = Some(OfContent {
            size: received.size,
            crc32c: Some(received.written.crc32c()),
            ..of_source
        });
    }
    attributes.set_content(about);
    let then = lock.operation(session, bucket, key);
    let commit = |condition| {
        finish(
            session,
            bucket,
            path.clone(),
            &received.written,
            &attributes,
            &then,
            condition,
        )
        .boxed()
    };
    let stored = commit_as_expected(session, (bucket, key), expected, condition, &commit).await?;
    Ok(received.stored(versioning, stored))
}

/// Puts an empty object whose key ends with a slash. Returns the stamp of the change.
pub(crate) async fn put_empty_folder(
    session: &Session,
    bucket: &str,
    key: &str,
    attributes: &Attributes,
    lock: Lock,
    expected: &WritePrecondition,
) -> Result<u64> {
    if let Some(stored) = folders::put_folder(session, bucket, key, attributes, expected).await? {
        return Ok(stored);
    }
    let empty = &Compose {
        md5: EMPTY_MD5.to_owned(),
        attributes: Some(attributes.change()),
        ..Compose::default()
    };
    let commit = move |condition| {
        let compose = move |path: String| async move {
            let compose = Operation::Compose(Compose {
                target: Some(path.as_str().into()),
                condition,
                ..empty.clone()
            });
            compose_with(session, vec![compose], lock.operation(session, bucket, key)).await
        };
        async move {
            Ok(write_at(session, bucket, session.path(bucket, key), compose)
                .await?
                .1)
        }
        .boxed()
    };
    let condition = condition_for_file(session, (bucket, key), expected).await?;
    commit_as_expected(session, (bucket, key), expected, condition, &commit).await
}

/// Executes `steps` followed by `then` as one atomic change. One of the steps must compose a file. Returns the stamp of
/// that file.
pub(crate) async fn compose_with(
    session: &Session,
    mut steps: Vec<Operation>,
    then: Option<Operation>,
) -> minfs_client::Result<u64> {
    steps.extend(then);
    let outcomes = session.client().change_all(steps).await?;
    let stamp = outcomes.iter().find_map(|outcome| match outcome {
        Outcome::Finalized(finalized) => Some(finalized.version),
        _ => None,
    });
    stamp.ok_or_else(|| Error::OutcomeUnknown(format!("the answer to a compose is {outcomes:?}")))
}

/// Prepares for writing an object as a file, and returns the condition under which the write must be committed.
pub(crate) async fn condition_for_file(
    session: &Session,
    object: (&str, &str),
    expected: &WritePrecondition,
) -> Result<Option<Condition>> {
    folders::make_file(session, object, expected).await?;
    condition_of(session, object, expected).await
}

/// Calls `commit` with the `condition` from [`condition_for_file`], and returns the stamp of the new object.
///
/// The condition requires the exact version whose ETag was compared. That is stricter than `If-None-Match` with ETags,
/// which forbids only certain objects. So in that case, if another write has come in between, its ETag is compared, and
/// the commit is retried.
pub(crate) async fn commit_as_expected<'a>(
    session: &Session,
    object: (&str, &str),
    expected: &WritePrecondition,
    mut condition: Option<Condition>,
    commit: &(dyn Fn(Option<Condition>) -> BoxFuture<'a, Result<u64>> + Sync),
) -> Result<u64> {
    for _ in 0..TRIES {
        match commit(condition).await {
            Err(StoreError::ConditionFailed) if matches!(expected, WritePrecondition::Tagged(None, _)) => {
                condition = condition_for_file(session, object, expected).await?;
            }
            stored => return stored,
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {}",
        object.1
    )))
}

/// Writes the content of a request to the cluster, and verifies its checksums. `begun` must be an open write of
/// [`stored_size`] bytes.
pub(crate) async fn receive<C: UploadBody>(
    session: &Session,
    begun: StartedWrite,
    mut content: C,
    sealing: Sealing<'_>,
) -> Result<Received, C::Error> {
    let (written, size, md5) = match sealing.zip(content.size()) {
        None => {
            let written = session.files.write_stream(begun, &mut content).await?;
            let size = written.size();
            let md5 = written.md5().to_owned();
            (written, size, md5)
        }
        Some(((unlocked, number), size)) => {
            let mut md5 = content.needs_md5().then(Md5::new);
            let plain = (&mut content).inspect_ok(|piece| md5.iter_mut().for_each(|md5| md5.update(piece)));
            let written = session
                .files
                .write_stream(begun, sealed(plain, unlocked.sealer(number, size)))
                .await?;
            (
                written,
                size,
                md5.map(|md5| hex(&md5.finalize())).unwrap_or_default(),
            )
        }
    };
    let checksum = content.verify(&md5)?;
    let mut about = (checksum.is_some() || sealing.is_some()).then(|| OfContent {
        size: written.size(),
        crc32c: Some(written.crc32c()),
        checksum: checksum.clone(),
        ..OfContent::default()
    });
    if let (Some(about), Some((unlocked, _))) = (&mut about, sealing) {
        about.seal(unlocked, size);
    }
    Ok(Received {
        written,
        about,
        size,
        checksum,
    })
}

/// Encrypts the stream `plain`. The returned stream yields `prefix`, followed by the ciphertext.
fn sealed<'a, E: Send + 'a>(
    plain: impl Stream<Item = Result<Bytes, E>> + Unpin + Send + 'a,
    (prefix, sealer): (Bytes, Sealer),
) -> BoxStream<'a, Result<Bytes, E>> {
    let state = (plain, Some(sealer), VecDeque::from([prefix]));
    let sealed = stream::try_unfold(state, |(mut plain, mut sealer, mut ready)| async move {
        while let Some(open) = sealer.as_mut().filter(|_| ready.is_empty()) {
            match plain.try_next().await? {
                Some(piece) => ready.extend(open.push(&piece)),
                None => ready.extend(sealer.take().map(Sealer::finish)),
            }
        }
        Ok(ready.pop_front().map(|bytes| (bytes, (plain, sealer, ready))))
    });
    sealed.boxed()
}

/// Commits the written content to the object's path. Returns the stamp of the change.
async fn finish(
    session: &Session,
    bucket: &str,
    path: String,
    written: &Written,
    attributes: &Attributes,
    then: &Option<Operation>,
    condition: Option<Condition>,
) -> Result<u64> {
    let finish = |path: String| async move {
        session
            .files
            .finish_with(&path, written, attributes.change(), condition, then.clone())
            .await
    };
    // This is the first request to the cluster for a small object, so its parent directories may still be missing.
    if written.is_small() {
        return Ok(write_at(session, bucket, path, finish).await?.1);
    }
    for _ in 0..TRIES {
        let failure = match finish(path.clone()).await {
            Ok(stored) => return Ok(stored),
            Err(failure) => failure,
        };
        match failure.reason() {
            Some(Reason::ConditionFailed | Reason::AlreadyExists) => return Err(StoreError::ConditionFailed),
            // The blocks were allocated for this name in one specific directory, so restore that directory. Ignore the
            // result, because another request may restore it first.
            Some(Reason::NotFound) => drop(directories::bring_back_directories(session, bucket, &path).await),
            Some(Reason::IsADirectory | Reason::WriteMismatch | Reason::WriteNotOpen) => break,
            _ => return Err(failure.into()),
        }
    }
    session.bucket_node(bucket).await?;
    Err(StoreError::Contended(format!(
        "others changed the directory during the upload: {path}"
    )))
}
