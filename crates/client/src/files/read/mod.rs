//! Reads the content of files. Downloads, the S3 gateway and the mount all read through [`Opened`], so begin there.
//!
//! - `located`: fetches the block list of one file version, page by page
//! - `pieces`: reads a byte range in order, with read-ahead
//! - `cursor`: implements `AsyncRead` and `AsyncSeek`
//! - `get`: downloads whole files to local files and other sinks
//! - `verify`: reads and compares all replicas of a file
//! - `unsealed`: decides between differing replicas of blocks whose checksums the metadata lack

mod cursor;

mod get;
mod located;
mod pieces;
mod unsealed;
mod verify;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use minfs_proto::blocks::PAGE_BLOCKS;
use minfs_proto::v1::{Block, ByteRange, Handle, LocateResponse, Node, Target};

use self::cursor::Cursor;
pub use self::get::Fetched;
use self::located::{Located, Placed};
use self::pieces::{ReadAhead, pieces};
pub use self::unsealed::{Arbiter, FileChecksum};
pub use self::verify::{Verified, Verifier};
use super::blocks::{BlockRead, Piece};
use super::{Files, TransferError};
use crate::namespace::{FileToLocate, by_name};

/// The maximum number of blocks that [`Files::open`] locates up front. About this many fit into one MetaServer
/// response.
const MAX_LISTED: u64 = 1 << 21;

/// A file that is open for reading: at any offset, as a stream, or through tokio's `AsyncRead` and `AsyncSeek`.
///
/// Reads return the version that was opened, even after the file is replaced, renamed or deleted. When the cluster does not keep that
/// version any more, reads fail with [`TransferError::Changed`]. They never return bytes of another version. The cluster does not keep
/// the intermediate versions of a file that a mount has open and is still writing.
///
/// A read moves only the chunks of 64 KiB that cover it, and compares them with the writer's checksum before it delivers a byte.
/// When a replica fails or is wrong, another one is read.
///
/// ```no_run
/// # async fn example(files: minfs_client::files::Files) -> Result<(), Box<dyn std::error::Error>> {
/// let mut file = files.open("/tables/sales.parquet").await?;
/// let footer = file.read_at(file.node().size.saturating_sub(8), 8).await?;
/// tokio::io::copy(&mut file, &mut tokio::io::sink()).await?;
/// # Ok(())
/// # }
/// ```
pub struct Opened {
    files: Arc<Files>,
    file: Arc<Located>,
    cursor: Cursor,
}

impl std::fmt::Debug for Opened {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opened")
            .field("node", self.node())
            .finish_non_exhaustive()
    }
}

/// The id of a block and the byte range that it covers in a file. [`Opened::block_at`] returns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockPlace {
    /// The id of the block.
    pub id: u64,
    /// The byte offset of the block in the file.
    pub offset: u64,
    /// The size of the block in bytes.
    pub size: u64,
    /// The number of extents (byte ranges of other blocks) if this is a patched block. It is 0 for an ordinary stored
    /// block and for a hole.
    pub extents: usize,
    /// Whether the whole block is a hole: zeros that take no space.
    pub is_hole: bool,
}

/// Selects the blocks that are located when a file is opened. The remaining blocks are located when they are read.
#[derive(Clone, Copy)]
pub(super) enum Listing {
    /// Locates all blocks if the file has at most about this many, and otherwise only the first page of the block list.
    UpTo(u64),
    Range(ByteRange),
}

impl Files {
    /// Opens a file for reading, following symbolic links. A client from [`Client::at`](crate::Client::at) opens the
    /// version of that moment.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] with [`Error::NotFound`](crate::Error::NotFound) if the file is missing, or with
    /// [`Error::FailedPrecondition`](crate::Error::FailedPrecondition) if `target` is a directory.
    pub async fn open(&self, target: impl Into<Target>) -> Result<Opened, TransferError> {
        self.open_with(by_name(target), Listing::UpTo(MAX_LISTED)).await
    }

    /// Opens a file for reading, and locates only its first 1,024 blocks; reads locate the rest on demand. Unlike with
    /// [`Self::open`], the time and memory for opening do not grow with the file's size.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if the file is missing or `target` is a directory.
    pub async fn open_paged(&self, target: impl Into<Target>) -> Result<Opened, TransferError> {
        self.open_with(by_name(target), Listing::UpTo(0)).await
    }

    /// Opens the file with the inode in `handle` for reading, even if the file has been renamed. Further blocks are
    /// located on demand, also by inode.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if the file is missing or is a directory. The reason is
    /// [`Reason::StaleHandle`](crate::Reason::StaleHandle) if the inode is gone.
    pub async fn open_handle(&self, handle: Handle) -> Result<Opened, TransferError> {
        self.open_with(handle, Listing::UpTo(0)).await
    }

    /// Opens a file for reading, and locates only the blocks that cover `range`. Bytes outside the range can still be
    /// read; their blocks are located on demand.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if the file is missing or `target` is a directory.
    pub async fn open_range(
        &self,
        target: impl Into<Target>,
        range: ByteRange,
    ) -> Result<Opened, TransferError> {
        self.open_with(by_name(target), Listing::Range(range)).await
    }

    pub(super) fn open_with(
        &self,
        file: Handle,
        listing: Listing,
    ) -> BoxFuture<'_, Result<Opened, TransferError>> {
        Box::pin(async move {
            let (range, most) = match listing {
                Listing::UpTo(most) => (None, most),
                Listing::Range(range) => (Some(range), 0),
            };
            let wanted = FileToLocate::to_read(file.clone(), range);
            let name = wanted.target.path.clone();
            let mut answer = self.requests.locate(&self.client, wanted).await?;
            if blocks_of_paged(&answer).is_some_and(|blocks| blocks <= most) {
                answer = self.client.locate_to_read(file.clone()).await?;
            }
            self.opened(name, answer, Some(file))
        })
    }

    /// Creates a reader for the blocks in `answer`. `name` identifies the file in error messages.
    pub(super) fn opened(
        &self,
        name: String,
        answer: LocateResponse,
        file: Option<Handle>,
    ) -> Result<Opened, TransferError> {
        let origin = file.map(|file| (self.client.clone(), file));
        Ok(Opened {
            files: Arc::new(self.clone()),
            file: Arc::new(Located::new(name, answer, origin)?),
            cursor: Cursor::default(),
        })
    }

    /// Reads the bytes `range` of a located block into memory. The range is cut off at the end of the block.
    ///
    /// # Errors
    /// Returns [`TransferError::DataServers`] if no replica of the block can be read.
    pub fn read_block(
        &self,
        block: &Block,
        range: Range<u64>,
    ) -> BoxFuture<'static, Result<Bytes, TransferError>> {
        let wanted = range.start..range.end.min(block.size);
        let read = (!wanted.is_empty()).then(|| BlockRead::new(Arc::new(self.clone()), block, wanted));
        Box::pin(async move {
            Ok(match read {
                Some(mut read) => joined(read.rest().await?.data.chunks),
                None => Bytes::new(),
            })
        })
    }

    /// Streams the bytes `range` of `opened` like [`Opened::stream`], but under the memory and rate limits of this
    /// `Files`.
    pub fn stream(
        &self,
        opened: &Opened,
        range: Range<u64>,
    ) -> BoxStream<'static, Result<Bytes, TransferError>> {
        bytes(pieces(
            Arc::new(self.clone()),
            opened.file.clone(),
            range,
            ReadAhead::Request,
        ))
    }
}

/// Estimates the total number of blocks in the file if `answer` lists only the first page of them. Otherwise returns
/// `None`.
fn blocks_of_paged(answer: &LocateResponse) -> Option<u64> {
    let listed = answer
        .blocks
        .iter()
        .map(|block| block.size)
        .fold(0, u64::saturating_add);
    let size = answer.node.as_ref()?.size;
    // If the blocks have extents, the response can be full with fewer than `PAGE_BLOCKS` blocks.
    let count = answer.blocks.len();
    let is_full = count == PAGE_BLOCKS || answer.blocks.iter().any(|block| !block.extents.is_empty());
    (is_full && listed < size).then(|| (size / listed.max(1)).saturating_mul(count as u64))
}

impl Opened {
    /// Returns the attributes of the opened file.
    pub fn node(&self) -> &Node {
        &self.file.node
    }

    /// Returns, in order, the blocks that were located when the file was opened. [`Files::open`] locates all blocks,
    /// unless the file has more than two million. A patched block, which only mounts write, lists extents (byte ranges
    /// of other blocks) instead of locations.
    pub fn blocks(&self) -> &[Block] {
        &self.file.first.blocks
    }

    /// Returns the block that contains the byte at `offset`, or `None` past the end of the file. Asks a MetaServer if
    /// the block has not been located yet.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if locating the block fails, and [`TransferError::Changed`] if the cluster has
    /// discarded the opened version.
    pub async fn block_at(&self, offset: u64) -> Result<Option<BlockPlace>, TransferError> {
        if offset >= self.node().size {
            return Ok(None);
        }
        let page = self.file.page_at(offset).await?;
        Ok(page
            .block_at(offset)
            .map(|Placed { block, offset, .. }| BlockPlace {
                id: block.id,
                offset,
                size: block.size,
                extents: block.extents.len(),
                is_hole: self.files.has_extents(block) && block.extents.is_empty(),
            }))
    }

    /// Returns the size of a full block in bytes. The value is valid only if all blocks were located.
    pub(super) fn block_size(&self) -> u64 {
        self.file.block_size
    }

    /// Returns whether the file is so fragmented that a DataServer will rewrite it into new blocks.
    pub fn needs_rewrite(&self) -> bool {
        self.file.needs_rewrite
    }

    /// Reads `length` bytes starting at `offset`. The result is shorter only if the file ends first, and is empty past
    /// the end. Calls may run concurrently, and do not change the position that `AsyncRead` uses.
    ///
    /// # Errors
    /// - [`TransferError::DataServers`] if no replica of a block can be read.
    /// - [`TransferError::Damaged`] if the content does not match the file's checksum or size.
    /// - [`TransferError::Changed`] if the cluster has discarded the opened version.
    /// - [`TransferError::Meta`] if locating a block fails.
    ///
    /// # Examples
    ///
    /// Read two ranges of a file concurrently:
    ///
    /// ```no_run
    /// # async fn example(files: minfs_client::files::Files) -> Result<(), Box<dyn std::error::Error>> {
    /// let file = files.open("/images/disk.img").await?;
    /// let (header, table) = tokio::try_join!(file.read_at(0, 512), file.read_at(1 << 20, 4096))?;
    /// println!("read {} and {} bytes", header.len(), table.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes, TransferError> {
        let stream = self.stream(offset..offset.saturating_add(length as u64));
        Ok(joined(stream.try_collect().await?))
    }

    /// Returns a stream of the bytes in `range`, cut off at the end of the file. The stream requests each next block in
    /// advance, but receives data only as fast as the caller consumes it. If the range is the whole file, the file's
    /// checksum is verified before the last bytes are delivered.
    ///
    /// The stream yields an error if a block cannot be located or read, the content is damaged, or the cluster has
    /// discarded the opened version.
    pub fn stream(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, TransferError>> {
        bytes(pieces(
            self.files.clone(),
            self.file.clone(),
            range,
            ReadAhead::Request,
        ))
    }

    /// Streams the whole file, reading several blocks into memory in parallel. Use it only if the caller consumes the
    /// data quickly.
    pub(super) fn stream_all(&self) -> BoxStream<'static, Result<Bytes, TransferError>> {
        bytes(self.whole())
    }

    /// Finds the next hole (if `in_hole`) or the next data at or after `offset`, like `lseek` with `SEEK_HOLE` or
    /// `SEEK_DATA`. The end of the file counts as a hole. Returns `None` if there is no match, or if `offset` is not
    /// inside the file.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if locating a block fails, and [`TransferError::Changed`] if the cluster has
    /// discarded the opened version.
    pub async fn seek_hole(&self, offset: u64, in_hole: bool) -> Result<Option<u64>, TransferError> {
        let size = self.node().size;
        let mut at = offset;
        while at < size {
            let page = self.file.page_at(at).await?;
            let missing = || self.file.damaged(&format!("no block has byte {at}"));
            let Placed { block, offset, .. } = page.block_at(at).ok_or_else(missing)?;
            let extents = block.extents.iter().map(|it| it.offset..it.offset + it.length);
            let whole = (!self.files.has_extents(block)).then_some(0..block.size);
            for data in extents.chain(whole) {
                match (offset + data.start, offset + data.end) {
                    (_, end) if end <= at => (),
                    (start, _) if !in_hole => return Ok(Some(start.max(at))),
                    (start, _) if start > at => return Ok(Some(at)),
                    (_, end) => at = end,
                }
            }
            if in_hole && at < offset + block.size {
                return Ok(Some(at));
            }
            at = offset + block.size;
        }
        Ok((in_hole && offset < size).then_some(size))
    }

    /// Converts the byte range `range` to a range of block indexes in the file. Returns `None` if the range is empty,
    /// or does not start and end at block boundaries.
    ///
    /// # Errors
    /// Returns [`TransferError::Meta`] if locating a block fails, and [`TransferError::Changed`] if the cluster has
    /// discarded the opened version.
    pub async fn whole_blocks(&self, range: &Range<u64>) -> Result<Option<Range<u64>>, TransferError> {
        if range.is_empty() {
            return Ok(None);
        }
        let pages = [
            self.file.page_at(range.start).await?,
            self.file.page_at(range.end - 1).await?,
        ];
        let first = pages[0]
            .block_at(range.start)
            .filter(|first| first.offset == range.start);
        let last = pages[1]
            .block_at(range.end - 1)
            .filter(|last| last.block.size == range.end - last.offset);
        Ok(first.zip(last).map(|(first, last)| first.index..last.index + 1))
    }
}

fn joined(mut chunks: Vec<Bytes>) -> Bytes {
    match chunks.len() {
        1 => chunks.remove(0),
        _ => chunks.concat().into(),
    }
}

fn bytes(
    pieces: BoxStream<'static, Result<Piece, TransferError>>,
) -> BoxStream<'static, Result<Bytes, TransferError>> {
    let chunks = pieces.map_ok(|Piece { data, permit }| {
        stream::iter(data.chunks).map(move |chunk| {
            let _until_the_last_chunk = &permit;
            Ok(chunk)
        })
    });
    chunks.try_flatten().boxed()
}
