//! [`Writer`]: a [`Draft`] behind the interfaces that programs use.
//!
//! Invariants: a step that must wait runs as a task, so it ends also if its caller stops polling. After a step has failed, no commit succeeds.

use std::future::poll_fn;
use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::FutureExt;

use minfs_proto::v1::{AttributeChange, Condition, Target};
use tokio::io::{AsyncSeek, AsyncWrite};
use tokio::task::JoinSet;

use super::commit::{Commit, Committed};
use super::draft::Draft;
use super::{Destination, Result, Work};
use crate::Error;
use crate::changes::checked;
use crate::files::open_writes::settled;
use crate::files::{Files, TransferError};

/// The most bytes that one step copies.
const PIECE: usize = 1 << 20;

/// What [`Files::create`] and [`Files::edit`] may know in advance.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// How many bytes will be written. It is a hint: only so much of a quota is reserved, and less is held in memory.
    pub size: Option<u64>,
    /// The attributes of the new version. Those that are absent stay as they were.
    pub attributes: AttributeChange,
    /// Which version the commit may replace. `None`: any for [`Files::create`], and the one that [`Files::edit`] has found.
    pub condition: Option<Condition>,
}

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
/// Writes may come in any order and may overlap. Writes in order are sent once, while they come. Otherwise the commit reads the bytes
/// back and sends them again, and both copies count for quotas until it ends. At most 1,048,576 separate ranges fit into one commit.
///
/// A writer holds up to 16 MiB or one block, beside the blocks in transfer that [`TransferOptions`](crate::files::TransferOptions)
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
    /// One task, which ends when this is dropped.
    Busy(JoinSet<Result<State>>),
    Committed(Committed),
    Failed(String),
}

enum Step {
    Write(u64, Bytes),
    SetLen(u64),
    Commit,
}

impl Files {
    /// Begins a new file at `target`. The commit creates it, or replaces the file that is there then.
    ///
    /// # Errors
    /// With a size of more than 256 KiB those of [`Client::allocate`](crate::Client::allocate). Otherwise they come with a write or
    /// with the commit.
    pub async fn create(&self, target: impl Into<Target>, options: WriteOptions) -> Result<Writer> {
        self.writer(checked(target)?, options, false).await
    }

    /// Begins a change of the file at `target`, which keeps the bytes that are not written. The commit fails with
    /// [`TransferError::Changed`] if somebody else has changed the file meanwhile.
    ///
    /// # Errors
    /// Those of [`Client::locate`](crate::Client::locate).
    pub async fn edit(&self, target: impl Into<Target>, options: WriteOptions) -> Result<Writer> {
        self.writer(checked(target)?, options, true).await
    }

    fn writer(&self, target: Target, options: WriteOptions, is_edit: bool) -> Work<'_, Writer> {
        Box::pin(async move {
            let commit = Commit::new(Destination::target(target), options);
            let mut draft = match is_edit {
                true => Draft::edit(self, commit, &|_| ()).await?,
                false => Draft::create(self, commit, &|_| ()),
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

    /// Writes `bytes` from `offset` on. A gap behind the end of the file is filled with zeros, which take space like other bytes. If
    /// the future is dropped, only the first bytes may be written.
    ///
    /// # Errors
    /// Those of [`Files::put`], also for bytes of earlier calls. The write is given up then, and all later calls fail. Only an offset
    /// that no file can have leaves the writer as it was.
    pub async fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        possible(offset.saturating_add(bytes.len() as u64))?;
        let mut done = 0;
        while done < bytes.len() {
            done +=
                poll_fn(|context| self.poll_write_at(context, offset + done as u64, &bytes[done..])).await?;
        }
        self.idle().await
    }

    /// Cuts the file after `size` bytes, or extends it with zeros.
    ///
    /// # Errors
    /// Those of [`Self::write_at`].
    pub async fn set_len(&mut self, size: u64) -> Result<()> {
        self.idle().await?;
        self.begin(Step::SetLen(possible(size)?))?;
        self.size = size;
        Ok(())
    }

    /// Gives the file the new version in one step. After a `shutdown`, it returns what that has committed.
    ///
    /// # Errors
    /// Those of [`Files::put`] and [`TransferError::Changed`]. Nothing has changed then, except with [`Error::OutcomeUnknown`].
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
            self.begin(Step::Write(offset, Bytes::copy_from_slice(piece)))?;
            self.size = self.size.max(end);
        }
        Poll::Ready(Ok(piece.len()))
    }

    fn poll_commit(&mut self, context: &mut Context<'_>) -> Poll<Result<Committed>> {
        loop {
            ready!(self.poll_idle(context))?;
            match &self.state {
                State::Committed(committed) => return Poll::Ready(Ok(committed.clone())),
                State::Idle(_) | State::Busy(_) | State::Failed(_) => self.begin(Step::Commit)?,
            }
        }
    }

    /// Waits until no step is under way.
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

    /// Begins a step, after [`Self::poll_idle`]. Most need not wait, and get no task.
    fn begin(&mut self, step: Step) -> Result<()> {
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
                Step::Write(offset, data) => draft.write(offset, data).await?,
                Step::SetLen(size) => draft.extents.set_len(size),
                Step::Commit => return draft.commit().await.map(State::Committed),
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
