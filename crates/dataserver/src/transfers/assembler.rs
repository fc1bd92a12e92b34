//! Builds blocks that are not stored in one piece: patched blocks and erasure-coded blocks.
//!
//! Current clients read the parts of such blocks themselves. Old clients can only ask a DataServer for a whole block,
//! so `service` assembles it for them here. `orders` also calls this module, to create shards and replicas for the
//! leader.
//!
//! # Patched blocks
//!
//! Stored blocks never change. When a program overwrites 4 KiB in the middle of the 4 MiB block A, the mount stores
//! only those bytes, as a new block B. The MetaServers then record a *patched block* P, which is just a list of
//! *extents*:
//!
//! ```text
//! P = A[0 .. 1 MiB] + B[0 .. 4 KiB] + A[1 MiB + 4 KiB .. 4 MiB]
//! ```
//!
//! When a client asks for P, the assembler presents the client's ticket to a MetaServer, and receives the extents with
//! tickets for A and B. It then builds P one [`WINDOW`] at a time. It starts from zeros, copies the extents that are on
//! the local disk, and fetches the remaining extents from other DataServers. Gaps between extents stay zero.
//!
//! # Erasure-coded blocks
//!
//! With the scheme `4+2`, a 4 MiB block is split into four data shards of 1 MiB, and two parity shards are computed
//! from them. The six shards are on six DataServers, and any four of them are enough to recover the block. The client
//! library contains the codec. The assembler uses it in three cases:
//!
//! - A read fetches the data shards, and decodes only if one of them is unavailable.
//! - A repair recreates a lost shard from four other shards.
//! - A conversion reads a replicated block once, and sends each shard to its DataServer. The reverse conversion turns
//!   shards into a replica. Conversions are slowed down while clients are active, but repairs are not.
//!
//! # Invariants and cost
//!
//! The assembler stores nothing itself, and builds only one window of a read at a time. It never calls itself
//! recursively: its only requests to this DataServer are for shards, which are read directly from the disk. The cost is
//! that remote data crosses the network twice on its way to an old client.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt};
use minfs_client::files::{Delivery, Files, TransferError, TransferOptions};
use minfs_client::{Client, Error};
use minfs_proto::data::shards::{MAX_CODED_BYTES, Scheme};
use minfs_proto::ids::BlockId;
use minfs_proto::v1::{Block, Extent};
use tokio::sync::Semaphore;
use tonic::Status;

use super::conversion_pace::ConversionPace;
use super::peers::OwnAddress;
use crate::block_store::{BlockStore, CHUNK};
use crate::status::blocking;

/// The number of bytes that are assembled at a time. An old DataServer cannot read ranges, so it sends its whole block
/// again for each window.
const WINDOW: u64 = 1 << 20;

/// The memory to reserve for one read, as a multiple of `WINDOW`. One window of data is being sent, one is queued, and
/// the next exists both as separate pieces and assembled.
const WINDOWS_IN_MEMORY: u64 = 5;

/// How long a read waits for a MetaServer. This is long enough to outlast a leader election.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent fetches from other DataServers. The service has already reserved their memory.
const JOBS: usize = 256;

/// Builds patched and erasure-coded blocks from their parts. Clones share the same connections.
#[derive(Clone)]
pub(crate) struct Assembler {
    store: BlockStore,
    own_address: OwnAddress,
    stall_timeout: Duration,
    /// The client that locates blocks and fetches their parts. It is set once the MetaServers' addresses are known.
    files: Arc<OnceLock<Files>>,
    /// Limits the total size of the blocks that are rebuilt concurrently, with one permit per byte. Each rebuild uses
    /// up to three times the block's size in memory.
    rebuilding: Arc<Semaphore>,
    pub pace: ConversionPace,
}

/// A block that is not on this disk, whose parts have been located for an authorized reader.
pub(crate) struct Assembled {
    assembler: Assembler,
    ticket: Bytes,
    block: Block,
}

impl Assembler {
    pub fn new(store: BlockStore, own_address: OwnAddress, stall_timeout: Duration) -> Assembler {
        Assembler {
            store,
            own_address,
            stall_timeout,
            files: Arc::default(),
            rebuilding: Arc::new(Semaphore::new(MAX_CODED_BYTES as usize)),
            pace: ConversionPace::new(),
        }
    }

    /// Sets the client through which blocks are located on the MetaServers.
    pub fn connect(&self, client: &Client) {
        let options = TransferOptions {
            jobs: JOBS,
            stall: self.stall_timeout,
            ..TransferOptions::default()
        };
        // Use linearizable reads, because the reader may have got the block's number from a MetaServer that is ahead of
        // the one that answers us.
        let client = client.with_timeout(LOCATE_TIMEOUT).linearizable();
        self.files.get_or_init(|| Files::new(client, options));
    }

    /// Returns the client that reads blocks from other DataServers.
    pub fn files(&self) -> Result<&Files, Status> {
        let files = self.files.get();
        files.ok_or_else(|| Status::unavailable("this DataServer knows no MetaServer yet"))
    }

    /// Asks a MetaServer for the extents or the shards of a block.
    ///
    /// # Errors
    /// Fails with `NOT_FOUND` if no file uses the block, with `PERMISSION_DENIED` if the ticket is not valid for it,
    /// and with `UNAVAILABLE` if no MetaServer answers.
    pub async fn locate(&self, id: BlockId, ticket: Bytes) -> Result<Assembled, Status> {
        match self.files()?.client().locate_patched(id.0, ticket.clone()).await {
            Ok(mut block) => {
                block.reveal_sources();
                Ok(Assembled {
                    assembler: self.clone(),
                    ticket,
                    block,
                })
            }
            Err(Error::NotFound(why)) => Err(Status::not_found(why)),
            Err(Error::Denied(why)) => Err(Status::permission_denied(why)),
            Err(error) => Err(Status::unavailable(format!(
                "block {id} cannot be located: {error}"
            ))),
        }
    }

    /// Assembles the byte range `window` of a block.
    async fn assemble(&self, block: &Block, window: Range<u64>) -> Result<Bytes, Status> {
        if !BlockId(block.id).is_patched() {
            let mut block = block.clone();
            // The `locations` of an erasure-coded block are DataServers that would assemble it in turn. Remove them,
            // and our own address, to prevent a loop of requests.
            block
                .locations
                .retain(|addr| block.shards.is_none() && !self.own_address.is_own(addr));
            let read = self.files()?.read_block(&block, window).await;
            return read.map_err(|error| {
                if error.may_pass() {
                    Status::unavailable(error.to_string())
                } else {
                    Status::data_loss(error.to_string())
                }
            });
        }
        let extents: Vec<Extent> = block.extents.iter().filter_map(|it| cut(it, &window)).collect();
        let store = self.store.clone();
        let start = window.start;
        let length = (window.end - window.start) as usize;
        let (mut data, mut elsewhere) = blocking(move || read_own(&store, extents, start, length)).await?;
        if elsewhere.is_empty() {
            return Ok(data.freeze());
        }
        for stored in elsewhere.iter_mut().filter_map(|extent| extent.stored.as_mut()) {
            stored.locations.retain(|addr| !self.own_address.is_own(addr));
        }
        let rest = Block {
            id: block.id,
            size: block.size,
            extents: elsewhere,
            ..Block::default()
        };
        let fetched = self.files()?.read_block(&rest, window).await;
        let fetched = fetched.map_err(|error| Status::unavailable(format!("block {}: {error}", block.id)))?;
        for extent in &rest.extents {
            let place = place_of(extent, start);
            data[place.clone()].copy_from_slice(&fetched[place]);
        }
        Ok(data.freeze())
    }
}

impl Assembled {
    /// Returns how long to wait before creating the shard or replica `number`. A repair never waits. A conversion
    /// between replicas and shards, or between schemes, is rate-limited.
    pub fn delay_of(&self, number: BlockId) -> Duration {
        let present = self.block.shards.as_ref().map(|shards| shards.scheme);
        if present.and_then(Scheme::from_number) == number.shard().map(|shard| shard.scheme) {
            Duration::ZERO
        } else {
            self.assembler.pace.delay(self.block.size)
        }
    }

    /// Computes the content of the shard or replica `number` from the block's existing replicas or shards. Also sends
    /// the shards in `others` to their DataServers.
    pub async fn rebuild(self, number: BlockId, others: Vec<Delivery>) -> Result<Bytes, Status> {
        let Assembled { assembler, block, .. } = self;
        let bytes = block.size.min(MAX_CODED_BYTES) as u32;
        let _memory = assembler.rebuilding.acquire_many(bytes).await;
        let made = Arc::new(assembler.files()?.clone())
            .rebuild_and_deliver(block, number, others)
            .await;
        made.map_err(|error| match error {
            TransferError::Damaged(why) => Status::data_loss(why),
            other => Status::unavailable(other.to_string()),
        })
    }

    /// Returns what the MetaServers have recorded about the block.
    pub fn block(&self) -> &Block {
        &self.block
    }

    /// Returns the length of the block in bytes.
    pub fn length(&self) -> u64 {
        self.block.size
    }

    pub fn is_coded(&self) -> bool {
        self.block.shards.is_some()
    }

    /// Returns the memory to reserve for reading this block, in bytes. An erasure-coded block may have to be decoded as
    /// a whole.
    pub fn memory(&self) -> usize {
        (WINDOWS_IN_MEMORY * self.length().min(WINDOW) + u64::from(self.is_coded()) * self.length()) as usize
            + self.block.extents.iter().map(memory_of).sum::<usize>()
    }

    /// Reads the byte range `window`, which must lie inside the block.
    ///
    /// # Errors
    /// Fails with `UNAVAILABLE` if no replica of an extent can be read, or with any error of [`Assembler::locate`].
    pub async fn read(&mut self, window: Range<u64>) -> Result<Bytes, Status> {
        let failure = match self.assembler.assemble(&self.block, window.clone()).await {
            Ok(data) => return Ok(data),
            Err(failure) => failure,
        };
        // Locate the block again and retry once. It may have been deleted, its replicas may have moved, or their
        // tickets may have expired.
        let now = self
            .assembler
            .locate(BlockId(self.block.id), self.ticket.clone())
            .await?;
        if now.block == self.block {
            return Err(failure);
        }
        self.block = now.block;
        self.assembler.assemble(&self.block, window).await
    }

    /// Streams `range`, clipped to the block's length. Each item is one window, split into pieces of at most [`CHUNK`]
    /// bytes.
    pub fn batches(self, range: Range<u64>) -> BoxStream<'static, Result<Vec<Bytes>, Status>> {
        let end = range.end.min(self.length());
        let batches = stream::try_unfold((self, range.start), move |(mut patched, at)| async move {
            if at >= end {
                return Ok(None);
            }
            let next = end.min(at.saturating_add(WINDOW));
            let data = patched.read(at..next).await?;
            let pieces = data.chunks(CHUNK).map(|piece| data.slice_ref(piece)).collect();
            Ok(Some((pieces, (patched, next))))
        });
        batches.boxed()
    }
}

/// Estimates the memory for an extent's description, which exists once for the block and once for the current window.
fn memory_of(extent: &Extent) -> usize {
    const DESCRIPTION: usize = 2 << 10;
    DESCRIPTION + extent.stored.as_ref().map_or(0, |stored| stored.content.len())
}

/// Clips `extent` to the byte range `window` of its block. Returns `None` if the two do not overlap.
fn cut(extent: &Extent, window: &Range<u64>) -> Option<Extent> {
    let offset = extent.offset.max(window.start);
    let end = window.end.min(extent.offset.saturating_add(extent.length));
    (offset < end).then(|| Extent {
        offset,
        length: end - offset,
        stored: extent.stored.clone(),
        stored_offset: extent.stored_offset.saturating_add(offset - extent.offset),
    })
}

/// Returns the position of `extent` within the window that begins at the block offset `start`.
fn place_of(extent: &Extent, start: u64) -> Range<usize> {
    let at = (extent.offset - start) as usize;
    at..at + extent.length as usize
}

/// Fills a window with the extents that are stored on this disk. Returns the window, and the extents that must be
/// fetched from elsewhere. Blocks the thread.
fn read_own(
    store: &BlockStore,
    mut extents: Vec<Extent>,
    start: u64,
    length: usize,
) -> (BytesMut, Vec<Extent>) {
    let mut data = BytesMut::zeroed(length);
    extents.retain(|extent| read_extent(store, extent, &mut data[place_of(extent, start)]).is_none());
    (data, extents)
}

/// Copies one extent from the local disk into `into`. Returns `None` if this DataServer has no intact replica with
/// the writer's checksum.
fn read_extent(store: &BlockStore, extent: &Extent, mut into: &mut [u8]) -> Option<()> {
    let stored = extent
        .stored
        .as_ref()
        .filter(|stored| stored.content.is_empty() && !stored.is_disputed)?;
    let range = extent.stored_offset..extent.stored_offset.checked_add(extent.length)?;
    let mut reader = store.read_range(BlockId(stored.id), &range).ok()?;
    if stored.crc32c.is_some() && stored.crc32c != reader.block_crc32c() {
        return None;
    }
    for piece in reader.next(usize::MAX).ok()? {
        into.split_off_mut(..piece.len())?.copy_from_slice(&piece);
    }
    into.is_empty().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_local_extent_must_match_its_writers_checksum() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlockStore::open(dir.path(), Some(0)).unwrap();
        store
            .put_unchecked(vec![(BlockId(1), vec![Bytes::from_static(b"block")])])
            .await
            .remove(0)
            .unwrap();
        let is_read = |written: &[u8; 5]| {
            let stored = Block {
                id: 1,
                crc32c: Some(crc32c::crc32c(written)),
                ..Default::default()
            };
            let extent = Extent {
                length: 5,
                stored: Some(stored),
                ..Extent::default()
            };
            read_extent(&store, &extent, &mut [0; 5]).is_some()
        };
        assert_eq!([b"block", b"clock"].map(is_read), [true, false]);
    }
}
