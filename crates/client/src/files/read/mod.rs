//! The one reader of files: [`Opened`].
//!
//! - `located`: the blocks of one version of a file, page by page
//! - `pieces`: a range of it in order, with read-ahead, from the block layer
//! - `cursor`: `AsyncRead` and `AsyncSeek`
//! - `get`: whole files into local files and other sinks
//! - `verify`: reads all replicas of a file

mod cursor;
mod disputes;
mod get;
mod located;
mod pieces;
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
pub use self::verify::{Verified, Verifier};
use super::blocks::{BlockRead, Piece};
use super::{Files, TransferError};
use crate::namespace::{Wanted, by_name};

/// The most blocks that [`Files::open`] lists: about what fits into one answer of a MetaServer.
const MAX_LISTED: u64 = 1 << 21;

/// A file that is open for reading: at any offset, as a stream, or through tokio's `AsyncRead` and `AsyncSeek`.
///
/// It reads the version that was opened, also after the file is replaced, renamed or deleted. When the cluster does not keep that
/// version any more, reads fail with [`TransferError::Changed`]. They never return bytes of another version. The cluster does not keep
/// the versions between the writes of a mount to an open file.
///
/// A read moves only the chunks of 64 KiB that cover it, and their checksums are verified. When a replica fails or is damaged,
/// another one is read.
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

/// A block and its place in a file, see [`Opened::block_at`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockPlace {
    /// The number of the block.
    pub id: u64,
    /// Where it begins in the file, in bytes.
    pub offset: u64,
    /// In bytes.
    pub size: u64,
    /// The number of its extents. 0 for a stored block and for a hole.
    pub extents: usize,
    /// Whether all its bytes are zeros that take no space.
    pub is_hole: bool,
}

/// Which blocks are located when a file is opened. Reads ask for the others.
#[derive(Clone, Copy)]
pub(super) enum Listing {
    /// All blocks, unless the file has more than about so many.
    UpTo(u64),
    Range(ByteRange),
}

impl Files {
    /// Opens a file for reading, as it is at the moment of the client. A symbolic link is followed.
    ///
    /// # Errors
    /// [`Error::NotFound`](crate::Error::NotFound), [`Error::FailedPrecondition`](crate::Error::FailedPrecondition) (`target` is
    /// a directory).
    pub async fn open(&self, target: impl Into<Target>) -> Result<Opened, TransferError> {
        self.open_with(by_name(target), Listing::UpTo(MAX_LISTED)).await
    }

    /// The same, but it locates only the first 1,024 blocks. So its time and memory do not depend on the size of the file.
    ///
    /// # Errors
    /// Those of [`Self::open`].
    pub async fn open_paged(&self, target: impl Into<Target>) -> Result<Opened, TransferError> {
        self.open_with(by_name(target), Listing::UpTo(0)).await
    }

    /// The same for the file with the inode of `handle`, whatever its name is by now. Later pages follow the inode, too.
    /// Servers of the release 0.3.0 open whatever has the name: compare the inode.
    ///
    /// # Errors
    /// Those of [`Self::open`], and [`Reason::StaleHandle`](crate::Reason::StaleHandle).
    pub async fn open_handle(&self, handle: Handle) -> Result<Opened, TransferError> {
        self.open_with(handle, Listing::UpTo(0)).await
    }

    /// The same, but it locates only the blocks of `range`, which the caller will read. Other bytes can be read, too.
    ///
    /// # Errors
    /// Those of [`Self::open`].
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
            let wanted = Wanted::to_read(file.clone(), range);
            let name = wanted.target.path.clone();
            let mut answer = self.requests.locate(&self.client, wanted).await?;
            if blocks_of_paged(&answer).is_some_and(|blocks| blocks <= most) {
                answer = self.client.locate_to_read(file.clone()).await?;
            }
            self.opened(name, answer, Some(file))
        })
    }

    /// A reader for the blocks of `answer`. Error messages call them `name`.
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

    /// Reads the bytes `range` of a located block into memory, as far as it has them.
    ///
    /// # Errors
    /// [`TransferError::DataServers`].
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

    /// [`Opened::stream`] within the limits of this value.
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

/// About how many blocks a file has, if `answer` has only their first page.
fn blocks_of_paged(answer: &LocateResponse) -> Option<u64> {
    let listed = answer
        .blocks
        .iter()
        .map(|block| block.size)
        .fold(0, u64::saturating_add);
    let size = answer.node.as_ref()?.size;
    // A page with many extents has fewer blocks.
    let count = answer.blocks.len();
    let is_full = count == PAGE_BLOCKS || answer.blocks.iter().any(|block| !block.extents.is_empty());
    (is_full && listed < size).then(|| (size / listed.max(1)).saturating_mul(count as u64))
}

impl Opened {
    /// Its attributes.
    pub fn node(&self) -> &Node {
        &self.file.node
    }

    /// The blocks that were located when it was opened, in order. After [`Files::open`] these are all, unless the file has more than
    /// two million. A patched block, which only a mount writes, has extents instead of locations.
    pub fn blocks(&self) -> &[Block] {
        &self.file.first.blocks
    }

    /// The block with the byte `offset`. `None` behind the end of the file. It asks a MetaServer if the block was not located yet.
    ///
    /// # Errors
    /// [`TransferError::Meta`], [`TransferError::Changed`].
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

    /// The bytes in a full block, if all blocks were located.
    pub(super) fn block_size(&self) -> u64 {
        self.file.block_size
    }

    /// Whether a DataServer will write it anew, into other blocks.
    pub fn needs_rewrite(&self) -> bool {
        self.file.needs_rewrite
    }

    /// Reads `length` bytes from `offset` on. There are fewer only at the end of the file, and none behind it. Several calls may
    /// run at once. They do not move the position of `AsyncRead`.
    ///
    /// # Errors
    /// [`TransferError::DataServers`] (no replica of a block can be read), [`TransferError::Damaged`],
    /// [`TransferError::Changed`], [`TransferError::Meta`].
    pub async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes, TransferError> {
        let stream = self.stream(offset..offset.saturating_add(length as u64));
        Ok(joined(stream.try_collect().await?))
    }

    /// Reads the bytes `range` in order, as far as the file has them. It asks for each block ahead, but reads only as fast as the
    /// caller does. If the range is the whole file, its checksum is compared before the last bytes are delivered.
    ///
    /// The stream has the errors of [`Self::read_at`].
    pub fn stream(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, TransferError>> {
        bytes(pieces(
            self.files.clone(),
            self.file.clone(),
            range,
            ReadAhead::Request,
        ))
    }

    /// The whole file, for a caller that takes it quickly: several blocks are read at once.
    pub(super) fn stream_all(&self) -> BoxStream<'static, Result<Bytes, TransferError>> {
        bytes(self.whole())
    }

    /// The first offset from `offset` on that is in a hole, or with `in_hole` false in none, as `lseek` finds it. The end of the file
    /// is a hole. `None`: there is none, or `offset` is not in the file.
    ///
    /// # Errors
    /// [`TransferError::Meta`], [`TransferError::Changed`].
    pub async fn seek_hole(&self, offset: u64, in_hole: bool) -> Result<Option<u64>, TransferError> {
        let (size, mut at) = (self.node().size, offset);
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

    /// The numbers of the blocks that have exactly the bytes `range`. `None`: it does not begin and end with blocks.
    ///
    /// # Errors
    /// [`TransferError::Meta`], [`TransferError::Changed`].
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
