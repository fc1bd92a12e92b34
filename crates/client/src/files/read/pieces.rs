//! Reads a byte range of a file in order, with read-ahead. All ordinary reads of file content go through this module.
//!
//! Without read-ahead, a reader would wait for a network round trip and a disk read at the start of every block. But
//! blocks are large, and all transfers of a `Files` share one memory budget. If a slow consumer buffered blocks, it
//! would hold memory that other transfers need. So there are two kinds of [`ReadAhead`]:
//!
//! - `Request` only sends the request for the next block. The DataServer starts reading, and the data waits in the
//!   socket until the caller gets there. This holds no memory permit, and the bytes are still in the CPU cache when the
//!   caller receives them. `Opened::stream` uses it.
//! - `Blocks` reads up to `jobs` blocks into memory in parallel, and so uses several DataServers at once. Downloads and
//!   copies use it, because they consume the data quickly.
//!
//! For example, while the caller waits for block 0, with `jobs = 4`:
//!
//! ```text
//!            block 0         block 1       block 2       block 3       block 4
//! Request    being streamed  requested     -             -             -
//! Blocks     into memory     into memory   into memory   into memory   -
//! ```
//!
//! Read-ahead never goes past the requested range. For `AsyncRead`, where the range is not known, `cursor` requests
//! growing ranges.
//!
//! If a block cannot be read, its replicas may have moved since the file was opened. The reader discards its
//! read-ahead, locates the block again, and continues if there is a new location. It does so only once for the same
//! offset.
//!
//! Invariants:
//!
//! - Pieces and errors are delivered in file order, so the caller gets all bytes before a failed block.
//! - If the range is the whole file, its checksum is verified before the last piece is delivered.

use std::ops::Range;
use std::sync::Arc;

use futures::future::{self, BoxFuture, FutureExt};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::blocks::MAX_BLOCK_BYTES;
use minfs_proto::data::checksum::combined;

use super::located::{Located, Page, Placed};
use crate::files::blocks::{BlockRead, Piece};

use crate::files::{Files, TransferError};

type Result<T> = std::result::Result<T, TransferError>;

/// How the reader prepares the blocks that follow the block that the caller is reading.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAhead {
    /// Only the request for the next block is sent. Its data waits in the socket.
    Request,
    /// Up to `jobs` blocks are read into memory in parallel. The caller receives each block as a single `Piece`.
    Blocks,
}

/// A started read of a block, and its result if read-ahead has already produced one.
type StartedRead = (BlockRead, Option<Result<Piece>>);

/// Returns a stream of the bytes `range` of a file, cut off at the end of the file.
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
    /// The CRC-32C of the bytes delivered so far. It is tracked only when the whole file is read.
    crc32c: Option<u32>,
    /// The read of the block at the start of `rest`, if that block is partly delivered. `reads` yields the following
    /// blocks.
    current: Option<BlockRead>,
    reads: BoxStream<'static, Result<StartedRead>>,
    /// The offset at which a failed read was last retried at a new location. A second failure at this offset is final.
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
            *crc32c = combined(*crc32c, piece.data.crc32c, piece.data.length);
            if self.rest.is_empty() {
                self.file.check(*crc32c)?;
            }
        }
        Ok(piece)
    }
}

/// Returns a stream of started reads, one for each block that overlaps `range`. The stream ends early if the file's
/// block list does. No request is sent until the stream is polled.
fn reads(
    files: Arc<Files>,
    file: Arc<Located>,
    range: Range<u64>,
    ahead: ReadAhead,
) -> BoxStream<'static, Result<StartedRead>> {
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
        files.wait_for_rate(read.left()).await;
        let is_only_small = (at, next) == (start, end) && read.left() <= MAX_BLOCK_BYTES as u64;
        let begun = match ahead {
            ReadAhead::Blocks if !is_only_small => {
                read.reserve().await?;
                in_task(read, ahead)
            }
            ReadAhead::Request if at > start => in_task(read, ahead),
            // The caller needs this block immediately, so spawning a task for it would only add latency.
            ReadAhead::Blocks | ReadAhead::Request => future::ok((read, None)).boxed(),
        };
        Ok(Some((begun, (files, file, Some(page), next))))
    });
    // Queue an error in order like a block, so that the blocks before it are still delivered.
    let begun = begun.map(|begun| begun.unwrap_or_else(|error| future::err(error).boxed()));
    begun.buffered(depth).boxed()
}

/// Runs the read-ahead of one block in its own task, so that it continues while the caller is not polling. DataServers
/// close the connection to a reader that stops reading. Dropping the returned future cancels the task.
fn in_task(mut read: BlockRead, ahead: ReadAhead) -> BoxFuture<'static, Result<StartedRead>> {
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
