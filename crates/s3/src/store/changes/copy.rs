//! Copies objects. A copy normally shares the blocks of its source. If the source or the copy uses SSE-C, the content
//! is instead read, decrypted or encrypted, and written again.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::{Stream, StreamExt};
use minfs_client::proto::v1::{Compose, Condition, FilePart, Part, part};
use minfs_client::{Error, Moment, Operation, Reason};

use crate::store::attributes::{Attributes, EMPTY_MD5, OfContent, stored_at};
use crate::store::changes::write::{
    MAX_PUT, NewObject, StoredObject, UploadBody, commit_as_expected, compose_with, condition_for_file, put,
    put_empty_folder,
};
use crate::store::checksums::{StoredChecksum, Summing};
use crate::store::clock::now_ms;
use crate::store::directories::{require, write_at};
use crate::store::error::{Result, StoreError};
use crate::store::lock::Lock;
use crate::store::objects::Object;
use crate::store::sealed::Chunks;
use crate::store::session::Session;

/// Streams a range of one object as the content for writing another object.
pub(crate) struct SourceRange {
    chunks: Chunks,
    size: u64,
    summing: Option<Summing>,
}

impl SourceRange {
    pub(crate) fn new(source: &Object, range: Range<u64>, algorithm: Option<&str>) -> Self {
        SourceRange {
            size: range.end - range.start,
            chunks: source.read_to_copy(range),
            summing: algorithm.and_then(Summing::new),
        }
    }
}

impl Stream for SourceRange {
    type Item = Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = std::task::ready!(self.chunks.poll_next_unpin(context));
        if let (Some(Ok(chunk)), Some(summing)) = (&next, &mut self.summing) {
            summing.add(chunk);
        }
        Poll::Ready(next.map(|chunk| Ok(chunk?)))
    }
}

impl UploadBody for SourceRange {
    type Error = StoreError;

    fn size(&self) -> Option<u64> {
        Some(self.size)
    }

    fn needs_md5(&self) -> bool {
        false
    }

    fn verify(self, _: &str) -> Result<Option<StoredChecksum>> {
        Ok(self.summing.map(Summing::end))
    }
}

/// Copies `source`, which must have been looked up with `Find::Content`. The copy gets the headers, the metadata and
/// the tags of `object.attributes`. If `algorithm` is given, the copy also gets a checksum of that algorithm.
pub(crate) async fn copy(
    session: &Session,
    source: &Object,
    object: NewObject<'_>,
    algorithm: Option<&str>,
) -> Result<StoredObject> {
    let NewObject {
        bucket,
        key,
        lock,
        expected,
        ..
    } = object;
    let versioning = session.bucket(bucket).await?.versioning;
    if source.size() > MAX_PUT {
        return Err(StoreError::InvalidRequest(format!(
            "an object of more than {MAX_PUT} bytes is copied in parts"
        )));
    }
    let mut attributes = Attributes {
        version: None,
        renamed: None,
        content: source.attributes.content.clone().map(|content| OfContent {
            upload: None,
            completed_at: None,
            ..content
        }),
        ..object.attributes
    };
    if object.customer_key.is_some() || source.attributes.sealed().is_some() {
        let _turn = session.turn_to_copy().await?;
        let of_source = source.checksum().map(|checksum| checksum.algorithm);
        let content = SourceRange::new(source, 0..source.size(), algorithm.or(of_source.as_deref()));
        attributes.content = None;
        return Box::pin(put(session, NewObject { attributes, ..object }, content)).await;
    }
    check_not_lost(source, 0).await?;
    // Store the source's ETag explicitly. Without an MD5, the ETag is derived from the inode, and would differ for the
    // copy.
    if source.node.md5.is_empty() && source.size() > 0 {
        let content = attributes.content.get_or_insert_default();
        (content.size, content.crc32c) = (source.size(), source.node.crc32c);
        content.etag = Some(source.etag());
    }
    let checksum = other_checksum(session, source, algorithm).await?;
    if let Some(checksum) = &checksum {
        let content = attributes.content.get_or_insert_default();
        (content.size, content.crc32c) = (source.size(), source.node.crc32c);
        content.checksum = Some(checksum.clone());
    }
    let stored = if key.ends_with('/') && source.size() == 0 {
        put_empty_folder(session, bucket, key, &attributes, lock, expected).await?
    } else {
        let condition = condition_for_file(session, (bucket, key), expected).await?;
        let commit =
            |condition| copy_file(session, source, bucket, key, attributes.clone(), lock, condition).boxed();
        commit_as_expected(session, (bucket, key), expected, condition, &commit).await?
    };
    Ok(StoredObject::new(
        source.etag(),
        source.size(),
        checksum.or_else(|| source.checksum()),
        versioning,
        stored,
    ))
}

/// Fails as a `GET` would if the block of `source` that contains the offset `at` is lost.
///
/// A copy only shares the blocks. Without this check, it could replace a good object with an unreadable one.
/// DataServers that are merely unreachable or slow do not make the check fail.
pub(crate) async fn check_not_lost(source: &Object, at: u64) -> Result<()> {
    const PATIENCE: Duration = Duration::from_secs(1);
    const USUAL_BLOCK: u64 = 4 << 20;
    let Some(opened) = source.opened.as_ref().filter(|_| source.size() > at) else {
        return Ok(());
    };
    // Request the whole block, because only such a read needs all shards of an erasure-coded block. Waiting for the
    // first bytes is enough.
    let block = at..source.size().min(at.saturating_add(USUAL_BLOCK));
    match tokio::time::timeout(PATIENCE, opened.stream(block).next()).await {
        Ok(Some(Err(error))) if !error.may_pass() => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Computes the checksum of `algorithm` for a copy by reading the whole source. Returns `None` if no algorithm is
/// requested, or if the source already has such a checksum.
async fn other_checksum(
    session: &Session,
    source: &Object,
    algorithm: Option<&str>,
) -> Result<Option<StoredChecksum>> {
    let Some(mut summing) = algorithm.and_then(Summing::new) else {
        return Ok(None);
    };
    if source
        .checksum()
        .is_some_and(|known| known.algorithm == summing.algorithm())
    {
        return Ok(None);
    }
    let _turn = session.turn_to_copy().await?;
    let mut content = source.read(0..source.size());
    while let Some(chunk) = content.next().await {
        summing.add(&chunk?);
    }
    Ok(Some(summing.end()))
}

/// Creates the file at `path` from the given `blocks` of `source`, and returns the stamp of that change. The blocks
/// come from exactly the version that was looked up, even if the source is overwritten concurrently.
pub(crate) async fn compose_of(
    session: &Session,
    source: &Object,
    blocks: FilePart,
    path: &str,
    content: Compose,
    then: Option<Operation>,
) -> minfs_client::Result<u64> {
    let compose = |at: Moment| {
        let file = FilePart {
            file: Some(source.path.as_str().into()),
            at: at.number(),
            ..blocks.clone()
        };
        let part = Some(part::Part::File(file));
        Operation::Compose(Compose {
            target: Some(path.into()),
            parts: Vec::from_iter((source.size() > 0).then_some(Part { part })),
            ..content.clone()
        })
    };
    let is_present = source.files.client().moment() == Moment::PRESENT;
    let of_version = compose(Moment::of_version(stored_at(&source.node)));
    match compose_with(session, vec![of_version], then.clone()).await {
        // Fall back to the current file, and require that it is unchanged. Addressing a version fails if the key is a
        // symbolic link.
        Err(failure) if is_present && failure.reason() == Some(Reason::NotFound) => {
            let steps = vec![
                require(&source.path, source.node.version),
                compose(Moment::PRESENT),
            ];
            compose_with(session, steps, then)
                .await
                .map_err(|failure| match failure.reason() {
                    Some(Reason::ConditionFailed) if content.condition.is_none() => Error::Unavailable(
                        format!("the source was changed while it was copied: {}", source.path),
                    ),
                    _ => failure,
                })
        }
        composed => composed,
    }
}

/// Copies a file and sets its new attributes in one atomic step, so that only one new version is created.
async fn copy_file(
    session: &Session,
    source: &Object,
    bucket: &str,
    key: &str,
    mut attributes: Attributes,
    lock: Lock,
    condition: Option<Condition>,
) -> Result<u64> {
    let mtime_ms = Some(now_ms());
    if let Some(content) = &mut attributes.content {
        content.mtime_ms = mtime_ms;
    }
    let mut change = attributes.change();
    change.mtime_ms = mtime_ms;
    let content = &Compose {
        // Always set the MD5 of an empty file. Without a checksum, the MetaServers treat it as created but not yet
        // written.
        md5: if source.size() == 0 {
            EMPTY_MD5.to_owned()
        } else {
            source.node.md5.clone()
        },
        crc32c: source.node.crc32c,
        attributes: Some(change),
        condition,
        ..Compose::default()
    };
    let compose = |path: String| async move {
        let then = lock.operation(session, bucket, key);
        compose_of(session, source, FilePart::default(), &path, content.clone(), then).await
    };
    Ok(write_at(session, bucket, session.path(bucket, key), compose)
        .await?
        .1)
}
