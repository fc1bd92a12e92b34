//! A write in three calls, for programs that pass on what others send: make room, write the pieces that arrive, commit.
//!
//! Nothing here blocks a thread while the other side is slow. Whoever calls it decides how slow that may be.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use minfs_proto::refusals;
use minfs_proto::v1::{AttributeChange, Condition};

use super::commit::Commit;
use super::draft::Draft;
use super::upload::Written;
use crate::files::{Destination, Files, TransferError, WriteOptions};
use crate::{Error, Operation};

/// The blocks of one stream that are in transfer at once.
const AHEAD: usize = 4;

/// A write that has begun.
#[derive(Debug)]
pub struct Begun {
    draft: Box<Draft<'static>>,
    /// In bytes, if it is known.
    size: Option<u64>,
}

/// Bytes that are written for the end of a file. See [`Files::append_stream`].
#[derive(Debug)]
pub struct Appended(Box<Draft<'static>>);

impl Appended {
    /// The size that the file will have, in bytes.
    pub fn size(&self) -> u64 {
        self.0.extents.len()
    }

    /// The file gets them in one step. Returns its new version.
    ///
    /// # Errors
    /// [`TransferError::Changed`]: it has another version.
    pub async fn finish(mut self, attributes: AttributeChange) -> Result<u64, TransferError> {
        self.0.commit.attributes = attributes;
        Ok(self.0.commit().await?.version)
    }
}

impl Files {
    /// Makes room for `size` bytes of new content for the file at `path`. See [`Self::write_stream`].
    ///
    /// # Errors
    /// Those of [`Client::allocate`](crate::Client::allocate).
    pub async fn begin(&self, path: &str, size: u64) -> crate::Result<Begun> {
        self.begin_sized(path, Some(size)).await
    }

    /// The same for content whose size may be unknown.
    pub fn begin_sized<'a>(
        &'a self,
        path: &'a str,
        size: Option<u64>,
    ) -> BoxFuture<'a, crate::Result<Begun>> {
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

    /// The same for the whole content of a small file, for which no room is needed. `None`: [`Self::begin`] must make room.
    pub fn begin_small(&self, size: u64) -> Option<Begun> {
        self.goes_inline(size).then(|| self.begun("", Some(size)))
    }

    fn begun(&self, path: &str, size: Option<u64>) -> Begun {
        let mut commit = Commit::new(Destination::path(path), WriteOptions::default());
        commit.size = size;
        let mut draft = Box::new(Draft::create(self, commit, &|_| ()));
        draft.log.ahead = AHEAD;
        Begun { draft, size }
    }

    /// Writes the content of a write that has begun. The file changes with [`Self::finish`]. If the result is dropped before
    /// that, the write is given up.
    ///
    /// # Errors
    /// Those of `source`, and [`TransferError`]. [`TransferError::Damaged`]: there are fewer or more bytes.
    pub async fn write_stream<S, E>(&self, begun: Begun, source: S) -> Result<Written, E>
    where
        S: Stream<Item = Result<Bytes, E>> + Unpin,
        E: From<TransferError>,
    {
        let Begun { mut draft, size } = begun;
        draft.log.files = Arc::new(self.clone());
        draft.write_stream(source, size).await?;
        Ok(match draft.log.take_held() {
            Some(data) => Written::inline(data),
            None => draft.log.finish().await?,
        })
    }

    /// The file at `path`, for which this content was written, gets it in one step. A missing file is created. Returns the
    /// new version.
    ///
    /// # Errors
    /// Nothing has changed then, except with [`Error::OutcomeUnknown`].
    /// [`Error::NotFound`] (the directory was deleted, or the servers have freed the blocks),
    /// [`Error::FailedPrecondition`] (a quota is exceeded, or the file has another version),
    /// [`Error::AlreadyExists`] (there must be no file),
    /// [`Error::Unavailable`] (also: too few DataServers stored the content of a small file).
    pub async fn finish(
        &self,
        path: &str,
        written: &Written,
        attributes: AttributeChange,
        condition: Option<Condition>,
    ) -> crate::Result<u64> {
        self.finish_with(path, written, attributes, condition, None).await
    }

    /// The same. `then` happens in the same moment, or nothing does.
    ///
    /// # Errors
    /// Those of [`Self::finish`], and of that operation.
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

    /// Writes the `size` bytes of `source` for the end of the file at `path`, which must keep this `version`.
    ///
    /// # Errors
    /// Those of [`Self::write_stream`].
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
    /// Appends `source`, with which the file gets `size` bytes. Reads the source to its end, which may report an error.
    pub(super) async fn write_stream<E: From<TransferError>>(
        &mut self,
        mut source: impl Stream<Item = Result<Bytes, E>> + Unpin,
        size: Option<u64>,
    ) -> Result<(), E> {
        let why = loop {
            let done = self.extents.len();
            self.reserve(done).await?;
            let piece = source.next().await.transpose()?;
            let left = size.map(|size| size - done);
            match (piece, left) {
                (Some(piece), Some(left)) if piece.len() as u64 > left => {
                    break "the content is longer than announced".to_owned();
                }
                (Some(piece), _) => self.write(done, piece).await?,
                (None, Some(left @ 1..)) => break format!("the content ended {left} bytes too early"),
                (None, _) => return Ok(()),
            }
        };
        Err(TransferError::Damaged(why).into())
    }
}
