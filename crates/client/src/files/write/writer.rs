//! Implements [`Writer`], which wraps a [`Draft`] and adds `AsyncWrite` and `AsyncSeek`.
//!
//! Invariants:
//!
//! - An operation that has to wait runs as a task, so it finishes even if the caller stops polling.
//! - After an operation has failed, the writer cannot commit.

use std::future::poll_fn;
use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;

use minfs_proto::v1::Target;
use tokio::io::{AsyncSeek, AsyncWrite};
use tokio::task::JoinSet;

use super::commit::{Commit, Committed, WriteOptions};
use super::draft::Draft;
use super::{Destination, Result, Work};
use crate::Error;
use crate::files::open_writes::settled;
use crate::files::{Files, TransferError};
use crate::namespace::changes::checked;

/// The maximum number of bytes that one write step copies from the caller's buffer.
const PIECE: usize = 1 << 20;

/// Writes one version of a file. Nobody sees a byte of it before [`Self::commit`]. **A writer that is dropped changes nothing**, and
/// gives up its blocks.
///
/// ```no_run
/// # use minfs_client::files::{Files, WriteOptions};
/// # async fn example(files: Files) -> Result<(), Box<dyn std::error::Error>> {
/// let mut writer = files.create("/reports/june.csv", WriteOptions::default()).await?;
/// tokio::io::copy(&mut tokio::fs::File::open("june.csv").await?, &mut writer).await?;
/// writer.commit().await?;
///
/// let mut writer = files.edit("/reports/june.csv", WriteOptions::default()).await?;
/// writer.write_at(writer.size(), b"total,1234\n").await?;
/// writer.commit().await?;
/// # Ok(())
/// # }
/// ```
///
/// As an [`AsyncWrite`], it writes at a position that begins at 0 and that [`AsyncSeek`] moves. **`shutdown` commits.** `flush` only waits
/// until the writer has taken all bytes: it makes nothing visible or durable.
///
/// Writes may come in any order and may overlap. Sequential writes are uploaded once, as they arrive. Otherwise the commit reads the bytes
/// back and sends them again, and both copies count for quotas until it ends. At most 1,048,576 separate ranges fit into one commit.
///
/// A writer buffers up to 16 MiB or one block, in addition to the blocks in transfer that [`TransferOptions`](crate::files::TransferOptions)
/// allow. The servers give up a write that stores no block for an hour; its commit fails then.
#[derive(Debug)]
#[must_use = "nothing is written without a commit"]
pub struct Writer {
    state: State,
    size: u64,
    position: u64,
}

#[derive(Debug)]
enum State {
    Idle(Box<Draft<'static>>),
    /// A `WriterCommand` is running in a task. Dropping the `JoinSet` cancels that task.
    Busy(JoinSet<Result<State>>),
    Committed(Committed),
    Failed(String),
}

enum WriterCommand {
    Write(u64, Bytes),
    SetLen(u64),
    Commit,
}

impl Files {
    /// Returns a [`Writer`] for a new, empty file at `target`. The commit creates the file, or replaces whichever file
    /// exists at that time.
    ///
    /// # Errors
    /// If [`WriteOptions::size`] is above 256 KiB, blocks are allocated immediately, which fails for example if the
    /// parent directory is missing or a quota would be exceeded. Otherwise a later write or the commit reports such
    /// errors.
    pub async fn create(&self, target: impl Into<Target>, options: WriteOptions) -> Result<Writer> {
        self.writer(checked(target)?, options, false).await
    }

    /// Returns a [`Writer`] that edits the existing file at `target`. Bytes that are not overwritten stay as they are.
    /// The commit fails with [`TransferError::Changed`] if another client has changed the file in the meantime.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if the file is missing or `target` is a directory.
    ///
    /// # Examples
    ///
    /// Overwrite two ranges of a file. Readers see either both changes or neither:
    ///
    /// ```no_run
    /// # async fn example(files: minfs_client::files::Files) -> Result<(), Box<dyn std::error::Error>> {
    /// use minfs_client::files::WriteOptions;
    ///
    /// let mut writer = files.edit("/images/disk.img", WriteOptions::default()).await?;
    /// writer.write_at(0, b"new header").await?;
    /// writer.write_at(1 << 20, &[0; 4096]).await?;
    /// writer.commit().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn edit(&self, target: impl Into<Target>, options: WriteOptions) -> Result<Writer> {
        self.writer(checked(target)?, options, true).await
    }

    fn writer(&self, target: Target, options: WriteOptions, is_edit: bool) -> Work<'_, Writer> {
        Box::pin(async move {
            let commit = Commit::new(Destination::target(target), options);
            let mut draft = if is_edit {
                Draft::edit(self, commit, &|_| ()).await?
            } else {
                Draft::create(self, commit, &|_| ())
            };
            if !is_edit {
                draft.log.allocate_expected().await?;
            }
            Ok(Writer {
                size: draft.extents.len(),
                state: State::Idle(Box::new(draft)),
                position: 0,
            })
        })
    }
}

impl Writer {
    /// The size that the file will have, in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Writes `bytes` at `offset`. Writing past the end of the file fills the gap with zeros, which take up space like
    /// any other data. If the future is dropped, only a prefix of `bytes` may have been written.
    ///
    /// # Errors
    /// Fails if blocks cannot be allocated or stored, including blocks from earlier calls. The whole write is then
    /// abandoned, and all later calls fail. The one exception is a range that ends beyond `i64::MAX`, which fails but
    /// leaves the writer usable.
    pub async fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        possible(offset.saturating_add(bytes.len() as u64))?;
        let mut done = 0;
        while done < bytes.len() {
            done +=
                poll_fn(|context| self.poll_write_at(context, offset + done as u64, &bytes[done..])).await?;
        }
        self.idle().await
    }

    /// Truncates the file to `size` bytes, or extends it with zeros.
    ///
    /// # Errors
    /// Fails if an earlier write has failed, if the file is already committed, or if `size` exceeds `i64::MAX`.
    pub async fn set_len(&mut self, size: u64) -> Result<()> {
        self.idle().await?;
        self.begin(WriterCommand::SetLen(possible(size)?))?;
        self.size = size;
        Ok(())
    }

    /// Atomically makes the written data the file's new version. If `shutdown` has already committed it, returns the
    /// result of that commit.
    ///
    /// # Errors
    /// Fails if blocks cannot be stored or the MetaServers refuse the file (see [`Files::put`]). Returns
    /// [`TransferError::Changed`] if another client has changed an edited file. The file is then unchanged, unless the
    /// error is [`Error::OutcomeUnknown`].
    pub async fn commit(mut self) -> Result<Committed> {
        poll_fn(|context| self.poll_commit(context)).await
    }

    async fn idle(&mut self) -> Result<()> {
        poll_fn(|context| self.poll_idle(context)).await
    }

    fn poll_write_at(&mut self, context: &mut Context<'_>, offset: u64, bytes: &[u8]) -> Poll<Result<usize>> {
        ready!(self.poll_idle(context))?;
        let piece = &bytes[..bytes.len().min(PIECE)];
        if !piece.is_empty() {
            let end = possible(offset.saturating_add(piece.len() as u64))?;
            self.begin(WriterCommand::Write(offset, Bytes::copy_from_slice(piece)))?;
            self.size = self.size.max(end);
        }
        Poll::Ready(Ok(piece.len()))
    }

    fn poll_commit(&mut self, context: &mut Context<'_>) -> Poll<Result<Committed>> {
        loop {
            ready!(self.poll_idle(context))?;
            match &self.state {
                State::Committed(committed) => return Poll::Ready(Ok(committed.clone())),
                State::Idle(_) | State::Busy(_) | State::Failed(_) => self.begin(WriterCommand::Commit)?,
            }
        }
    }

    /// Waits until no `WriterCommand` is running. Returns an error if a command has failed.
    fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(match &mut self.state {
            State::Idle(_) | State::Committed(_) => Ok(()),
            State::Busy(task) => {
                let result = ready!(task.poll_join_next(context)).and_then(Result::ok);
                let died = || Err(TransferError::DataServers("its task has ended".to_owned()));
                self.end(result.unwrap_or_else(died))
            }
            State::Failed(why) => {
                Err(Error::FailedPrecondition(format!("the write has failed: {why}")).into())
            }
        })
    }

    /// Starts `step`; [`Self::poll_idle`] must have completed first. Most steps finish immediately, so a task is
    /// spawned only for a step that has to wait.
    fn begin(&mut self, step: WriterCommand) -> Result<()> {
        let mut draft =
            match std::mem::replace(&mut self.state, State::Failed("a step has panicked".to_owned())) {
                State::Idle(draft) => draft,
                other => {
                    self.state = other;
                    return Err(Error::FailedPrecondition("the file is committed already".to_owned()).into());
                }
            };
        let work = async move {
            match step {
                WriterCommand::Write(offset, data) => draft.write(offset, data).await?,
                WriterCommand::SetLen(size) => draft.extents.set_len(size),
                WriterCommand::Commit => return draft.commit().await.map(State::Committed),
            }
            Ok(State::Idle(draft))
        };
        let mut work = work.then(settled).boxed();
        let result = (&mut work).now_or_never();
        self.end(result.unwrap_or_else(|| Ok(State::Busy(JoinSet::from_iter([work])))))
    }

    fn end(&mut self, result: Result<State>) -> Result<()> {
        self.state = result.inspect_err(|error| self.state = State::Failed(error.to_string()))?;
        Ok(())
    }
}

/// Checks that a file can have `size` bytes.
pub(super) fn possible(size: u64) -> Result<u64> {
    match i64::try_from(size) {
        Ok(_) => Ok(size),
        Err(_) => Err(Error::InvalidArgument(format!("no file can have {size} bytes")).into()),
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let position = self.position;
        let taken = ready!(self.poll_write_at(context, position, bytes))?;
        self.position += taken as u64;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_idle(context).map_err(io::Error::from)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_commit(context).map_ok(drop).map_err(io::Error::from)
    }
}

impl AsyncSeek for Writer {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(distance) => self.size.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
        };
        let outside = || {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "a seek outside of what a file can have",
            )
        };
        self.position = position.ok_or_else(outside)?;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}
