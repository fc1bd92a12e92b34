//! Reads a range of a file in order, with read-ahead. Every read of a file's content comes through here.
//!
//! There are two kinds of read-ahead, see [`ReadAhead`]. Whole blocks use all DataServers at once, but a caller that pauses holds
//! memory that others need. A request holds none, and the bytes are still in the CPU's cache when the caller gets them.
//!
//! Invariant: if the range is the whole file, its checksum is compared before the last piece is delivered.

use std::ops::Range;
use std::sync::Arc;

use futures::future::{self, BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;

use super::located::{Located, Page, Placed};
use crate::files::blocks::{BlockRead, Piece};
use crate::files::hash::combined;
use crate::files::{Files, TransferError, pace};

type Result<T> = std::result::Result<T, TransferError>;

/// What happens behind the block that the caller reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAhead {
    /// The next block is asked for, and waits in its connection.
    Request,
    /// Up to `jobs` blocks are read into memory. A piece is a whole block.
    Blocks,
}

/// The read of a block, and what it has got ahead.
type Begun = (BlockRead, Option<Result<Piece>>);

/// The bytes `range` of a file, as far as it has them.
pub(super) fn pieces(
    files: Arc<Files>,
    file: Arc<Located>,
    range: Range<u64>,
    ahead: ReadAhead,
) -> BoxStream<'static, Result<Piece>> {
    let rest = range.start..range.end.min(file.node.size);
    let reading = Reading {
        reads: reads(files.clone(), file.clone(), rest.clone(), ahead),
        current: None,
        crc32c: (rest == (0..file.node.size)).then_some(0),
        moved_at: None,
        files,
        file,
        ahead,
        rest,
    };
    let pieces = stream::try_unfold(reading, |mut reading| async move {
        Ok(reading.next().await?.map(|piece| (piece, reading)))
    });
    pieces.boxed()
}

/// A range that is being read.
struct Reading {
    files: Arc<Files>,
    file: Arc<Located>,
    ahead: ReadAhead,
    /// The bytes that were not delivered yet.
    rest: Range<u64>,
    /// The checksum of the others, if the whole file is read.
    crc32c: Option<u32>,
    /// The block with the first of them, and the blocks behind it.
    current: Option<BlockRead>,
    reads: BoxStream<'static, Result<Begun>>,
    /// At which byte the blocks were located again last.
    moved_at: Option<u64>,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<Piece>> {
        while !self.rest.is_empty() {
            let at = self.rest.start;
            let begun = match self.current.take() {
                Some(read) => Some((read, None)),
                None => self.reads.try_next().await?,
            };
            let (mut read, got) =
                begun.ok_or_else(|| self.file.damaged(&format!("no block has byte {at}")))?;
            let got = match got {
                Some(got) => got,
                None => read.next().await,
            };
            match got {
                Ok(piece) => {
                    self.current = (read.left() > 0).then_some(read);
                    return self.deliver(piece).map(Some);
                }
                Err(error) => {
                    self.reads = reads(
                        self.files.clone(),
                        self.file.clone(),
                        self.rest.clone(),
                        self.ahead,
                    );
                    if !self.file.has_moved(at, read.block()).await? || self.moved_at.replace(at) == Some(at)
                    {
                        return Err(error.of_file(&self.file.name));
                    }
                }
            }
        }
        Ok(None)
    }

    fn deliver(&mut self, piece: Piece) -> Result<Piece> {
        self.rest.start += piece.data.length;
        if let Some(crc32c) = &mut self.crc32c {
            *crc32c = combined(*crc32c, piece.data.crc32c, piece.data.length as usize);
            if self.rest.is_empty() {
                self.file.check(*crc32c)?;
            }
        }
        Ok(piece)
    }
}

/// The reads of the blocks that have `range`. They end early if the file lacks a block. Sends nothing before it is polled.
fn reads(
    files: Arc<Files>,
    file: Arc<Located>,
    range: Range<u64>,
    ahead: ReadAhead,
) -> BoxStream<'static, Result<Begun>> {
    let depth = match ahead {
        ReadAhead::Request => 2,
        ReadAhead::Blocks => files.options.jobs,
    };
    let Range { start, end } = range;
    let first = (files, file, None::<Arc<Page>>, start);
    let begun = stream::try_unfold(first, move |(files, file, page, at)| async move {
        let page = match page.filter(|page| at < page.end()) {
            _ if at >= end => return Ok(None),
            Some(page) => page,
            None => file.page_at(at).await?,
        };
        let Some(Placed { block, offset, .. }) = page.block_at(at) else {
            return Ok(None);
        };
        let wanted = at - offset..block.size.min(end - offset);
        let next = offset + wanted.end;
        let mut read = BlockRead::new(files.clone(), block, wanted);
        pace::wait(files.pace.as_deref(), read.left()).await;
        let is_only_small = (at, next) == (start, end) && read.left() <= MAX_BLOCK_BYTES as u64;
        let begun = match ahead {
            ReadAhead::Blocks if !is_only_small => {
                read.reserve().await?;
                in_task(read, ahead)
            }
            ReadAhead::Request if at > start => in_task(read, ahead),
            // The caller waits for it, so a task would only cost time.
            ReadAhead::Blocks | ReadAhead::Request => future::ok((read, None)).boxed(),
        };
        Ok(Some((begun, (files, file, Some(page), next))))
    });
    // An error waits for its turn, too: the blocks before it can be read.
    let begun = begun.map(|begun| begun.unwrap_or_else(|error| future::err(error).boxed()));
    begun.buffered(depth).boxed()
}

/// Reads ahead in a task, which goes on while the caller is slow: DataServers close the connection to a reader that stops
/// reading. The task ends when the result is dropped.
fn in_task(mut read: BlockRead, ahead: ReadAhead) -> BoxFuture<'static, Result<Begun>> {
    let mut task = tokio::task::JoinSet::new();
    task.spawn(async move {
        let got = match ahead {
            ReadAhead::Request => read.request().map(|()| None).await,
            ReadAhead::Blocks => Some(read.rest().await),
        };
        (read, got)
    });
    Box::pin(async move {
        let died = |why: String| TransferError::DataServers(format!("a read has ended: {why}"));
        let ended = task
            .join_next()
            .await
            .ok_or_else(|| died("it has no task".to_owned()))?;
        ended.map_err(|error| died(error.to_string()))
    })
}
