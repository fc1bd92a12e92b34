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
use crate::Error;
use crate::files::{Destination, Files, TransferError, WriteOptions};

/// The blocks of one stream that are in transfer at once.
const AHEAD: usize = 4;

/// A write that has begun.
#[derive(Debug)]
pub struct Begun {
    draft: Box<Draft<'static>>,
    /// In bytes.
    size: u64,
}

impl Files {
    /// Makes room for `size` bytes of new content for the file at `path`. See [`Self::write_stream`].
    ///
    /// # Errors
    /// Those of [`Client::allocate`](crate::Client::allocate).
    pub async fn begin(&self, path: &str, size: u64) -> crate::Result<Begun> {
        self.begin_boxed(path, size).await
    }

    fn begin_boxed<'a>(&'a self, path: &'a str, size: u64) -> BoxFuture<'a, crate::Result<Begun>> {
        Box::pin(async move {
            let mut begun = self.begun(path, size);
            match begun.draft.log.allocate(Some(size)).await? {
                room if room < size => Err(refusals::beyond_largest_file(size, room, path).into()),
                _ => Ok(begun),
            }
        })
    }

    /// The same for the whole content of a small file, for which no room is needed. `None`: [`Self::begin`] must make room.
    pub fn begin_small(&self, size: u64) -> Option<Begun> {
        self.goes_inline(size).then(|| self.begun("", size))
    }

    fn begun(&self, path: &str, size: u64) -> Begun {
        let mut commit = Commit::new(Destination::path(path), WriteOptions::default());
        commit.size = Some(size);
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
        let options = WriteOptions {
            size: None,
            attributes,
            condition,
        };
        let commit = Commit::new(Destination::path(path), options);
        match self.publish(&commit, written).await {
            Ok(committed) => Ok(committed.version),
            Err(TransferError::Meta(error)) => Err(error),
            Err(other) => Err(Error::Unavailable(other.to_string())),
        }
    }
}

impl Draft<'_> {
    /// Writes the `size` bytes of `source` to an empty file. Reads the source to its end, which may report an error.
    pub(super) async fn write_stream<E: From<TransferError>>(
        &mut self,
        mut source: impl Stream<Item = Result<Bytes, E>> + Unpin,
        size: u64,
    ) -> Result<(), E> {
        let why = loop {
            let done = self.extents.len();
            self.reserve(done).await?;
            let piece = source.next().await.transpose()?;
            match piece {
                Some(piece) if piece.len() as u64 <= size - done => self.write(done, piece).await?,
                Some(_) => break "the content is longer than announced".to_owned(),
                None if done < size => break format!("the content ended {} bytes too early", size - done),
                None => return Ok(()),
            }
        };
        Err(TransferError::Damaged(why).into())
    }
}
