//! A write in three calls, for programs such as gateways that store data as it arrives from the network: allocate
//! blocks, write the stream, and commit.
//!
//! A slow sender blocks no thread here. This module sets no timeout on the sender; that is up to the caller.
//! [`Files::for_gateway`] keeps slow senders from holding all memory.

use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use minfs_proto::errors::refusals;
use minfs_proto::v1::{AttributeChange, Condition};

use super::commit::Commit;
use super::draft::Draft;
use super::upload::{Arrival, Written};
use crate::files::{Destination, Files, TransferError, WriteOptions};
use crate::{Error, Operation};

/// The maximum number of blocks of one stream that are in transfer at once.
const AHEAD: usize = 4;

/// A streaming write that is ready to receive its content through [`Files::write_stream`].
#[derive(Debug)]
pub struct StartedWrite {
    draft: Box<Draft<'static>>,
    /// The size of the content in bytes, if it is known.
    size: Option<u64>,
}

/// An append that has received its bytes, but is not committed yet. [`Files::append_stream`] returns it.
#[derive(Debug)]
pub struct Appended(Box<Draft<'static>>);

impl Appended {
    /// The size that the file will have, in bytes.
    pub fn size(&self) -> u64 {
        self.0.extents.len()
    }

    /// Commits the append atomically, and returns the file's new version.
    ///
    /// # Errors
    /// Returns [`TransferError::Changed`] if the file does not have the expected version any more.
    pub async fn finish(mut self, attributes: AttributeChange) -> Result<u64, TransferError> {
        self.0.commit.attributes = attributes;
        Ok(self.0.commit().await?.version)
    }
}

impl Files {
    /// Starts a streaming write by allocating blocks for `size` bytes of new content for the file at `path`. Continue
    /// with [`Self::write_stream`].
    ///
    /// # Errors
    /// Fails if the parent directory is missing, `path` is a directory, too few DataServers are healthy, or `size`
    /// exceeds a quota or the maximum file size.
    pub async fn begin(&self, path: &str, size: u64) -> crate::Result<StartedWrite> {
        self.begin_sized(path, Some(size)).await
    }

    /// Starts a streaming write like [`Self::begin`], but accepts `None` for content of unknown size.
    pub fn begin_sized<'a>(
        &'a self,
        path: &'a str,
        size: Option<u64>,
    ) -> BoxFuture<'a, crate::Result<StartedWrite>> {
        Box::pin(async move {
            let mut begun = self.begun(path, size);
            match (begun.draft.log.allocate_first(size).await?, size) {
                (room, Some(size)) if room < size => {
                    Err(refusals::beyond_largest_file(size, room, path).into())
                }
                _ => Ok(begun),
            }
        })
    }

    /// Starts a streaming write of a file that is small enough to be stored inline in the MetaServers, without
    /// allocating blocks. Returns `None` if the file cannot be stored inline; use [`Self::begin`] in that case.
    pub fn begin_small(&self, size: u64) -> Option<StartedWrite> {
        self.goes_inline(size).then(|| self.begun("", Some(size)))
    }

    fn begun(&self, path: &str, size: Option<u64>) -> StartedWrite {
        let mut commit = Commit::new(Destination::path(path), WriteOptions::default());
        commit.size = size;
        let mut draft = Box::new(Draft::create(self, commit, &|_| ()));
        draft.log.ahead = AHEAD;
        StartedWrite { draft, size }
    }

    /// Uploads `source` as the content of the write `begun`. The file changes only when the result is passed to
    /// [`Self::finish`]. Dropping the result instead abandons the write.
    ///
    /// # Errors
    /// Returns any error that `source` yields, and a converted [`TransferError`] if the upload fails. A stream that is
    /// shorter or longer than announced gives [`TransferError::Damaged`].
    pub async fn write_stream<S, E>(&self, begun: StartedWrite, source: S) -> Result<Written, E>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
        E: From<TransferError>,
    {
        let StartedWrite { mut draft, size } = begun;
        draft.log.files = Arc::new(self.clone());
        draft.write_stream(source, size).await?;
        Ok(match draft.log.take_held() {
            Some(data) => Written::inline(data),
            None => draft.log.finish().await?,
        })
    }

    /// Atomically makes `written` the content of the file at `path`, which must be the path that the write was started
    /// for. Creates the file if it is missing, and returns the new version.
    ///
    /// # Errors
    /// On an error the file is unchanged, unless the error is [`Error::OutcomeUnknown`].
    ///
    /// - [`Error::NotFound`] if the directory was deleted, or the servers have already freed the blocks.
    /// - [`Error::FailedPrecondition`] if a quota would be exceeded, or the file's version does not match `condition`.
    /// - [`Error::AlreadyExists`] if `condition` requires a new file, but the file exists.
    /// - [`Error::Unavailable`] if no MetaServer answers, or too few DataServers stored the content of a small file.
    pub async fn finish(
        &self,
        path: &str,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
    ) -> crate::Result<u64> {
        self.finish_with(path, written, attributes, condition, None).await
    }

    /// Commits `written` like [`Self::finish`], and applies the operation `then` atomically with it: either both
    /// succeed, or neither does.
    ///
    /// # Errors
    /// Fails if the servers refuse either the commit (see [`Self::finish`]) or the operation `then`.
    pub async fn finish_with(
        &self,
        path: &str,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
        then: Option<Operation>,
    ) -> crate::Result<u64> {
        let options = WriteOptions {
            size: None,
            attributes,
            condition,
        };
        let commit = Commit {
            then,
            ..Commit::new(Destination::path(path), options)
        };
        match self.publish(&commit, written).await {
            Ok(committed) => Ok(committed.version),
            Err(TransferError::Meta(error)) => Err(error),
            Err(other) => Err(Error::Unavailable(other.to_string())),
        }
    }

    /// Prepares appending `source`, which has `size` bytes if known, to the file at `path`. [`Appended::finish`]
    /// commits the append, provided that the file still has the given `version`.
    ///
    /// # Errors
    /// Returns any error that `source` yields, and a converted [`TransferError`] if the file cannot be opened, the
    /// upload fails, or the stream's length differs from `size`.
    pub async fn append_stream<E: From<TransferError>>(
        &self,
        (path, version): (&str, u64),
        size: Option<u64>,
        source: impl Stream<Item = Result<Bytes, E>> + Unpin,
    ) -> Result<Appended, E> {
        let options = WriteOptions {
            size,
            condition: Some(Condition { version }),
            ..WriteOptions::default()
        };
        let commit = Commit::new(Destination::path(path), options);
        let mut draft = Box::new(Draft::edit(self, commit, &|_| ()).await?);
        let end = size.map(|size| size.saturating_add(draft.extents.len()));
        draft.write_stream(source, end).await?;
        Ok(Appended(draft))
    }
}

impl Draft<'_> {
    /// Appends `source` to the draft. `size` is the size that the whole file must have afterwards, if known. Always
    /// polls the source to its end, because the source may report an error after its last bytes.
    pub(super) async fn write_stream<E: From<TransferError>>(
        &mut self,
        mut source: impl Stream<Item = Result<Bytes, E>> + Unpin,
        size: Option<u64>,
    ) -> Result<(), E> {
        let mut arrival = Arrival::default();
        let why = loop {
            let done = self.extents.len();
            let piece = self.log.receive(&mut arrival, &mut source).await?.transpose()?;
            let left = size.map(|size| size - done);
            match (piece, left) {
                (Some(piece), Some(left)) if piece.len() as u64 > left => {
                    break "the content is longer than announced".to_owned();
                }
                (Some(piece), _) => self.append_arrived(&mut arrival, piece).await?,
                (None, Some(left @ 1..)) => break format!("the content ended {left} bytes too early"),
                (None, _) => return Ok(()),
            }
        };
        Err(TransferError::Damaged(why).into())
    }
}
