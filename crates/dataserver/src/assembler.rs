//! Serves patched and erasure-coded blocks to clients that know neither extents nor shards, and makes shards for the leader.
//!
//! The assembler shows the reader's ticket to a MetaServer, and gets the extents with tickets of their own. It reads those that
//! are here from the disk, and the others with the client's reader.
//!
//! Invariants: nothing is stored. One [`WINDOW`] of a block is assembled at a time. Only requests for shards go to this DataServer,
//! and those never reach the assembler.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt};
use minfs_client::files::{Delivery, Files, TransferError, TransferOptions};
use minfs_client::{Client, Error};
use minfs_proto::ids::BlockId;
use minfs_proto::shards::{MAX_CODED_BYTES, Scheme};
use minfs_proto::v1::{Block, Extent};
use tokio::sync::Semaphore;
use tonic::Status;

use super::block_store::{BlockStore, CHUNK};
use super::conversion_pace::ConversionPace;
use super::peers::OwnAddress;
use super::service::blocking;

/// How many bytes are assembled at a time. An old DataServer sends its whole block for each window.
const WINDOW: u64 = 1 << 20;

/// How many windows of a read are in memory: one is sent, one waits, and the next one is there in pieces and as a whole.
const WINDOWS_IN_MEMORY: u64 = 5;

/// How long a reader waits for a MetaServer. That is enough for an election.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many windows are fetched from other DataServers at once. The service has charged their memory.
const JOBS: usize = 256;

/// Clones share the connections.
#[derive(Clone)]
pub(super) struct Assembler {
    store: BlockStore,
    own_address: OwnAddress,
    stall_timeout: Duration,
    /// Set when the MetaServers are known.
    files: Arc<OnceLock<Files>>,
    /// The bytes of the blocks that are rebuilt at once. Each is in memory up to three times.
    rebuilding: Arc<Semaphore>,
    pub pace: ConversionPace,
}

/// A block that is not on this disk, and that a reader may read.
pub(super) struct Assembled {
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
            pace: ConversionPace::default(),
        }
    }

    /// From now on it asks the MetaServers of `client`.
    pub fn connect(&self, client: &Client) {
        let options = TransferOptions {
            jobs: JOBS,
            stall: self.stall_timeout,
            ..TransferOptions::default()
        };
        // The reader may have the number from a MetaServer that is ahead of this one.
        let client = client.with_timeout(LOCATE_TIMEOUT).linearizable();
        self.files.get_or_init(|| Files::new(client, options));
    }

    fn files(&self) -> Result<&Files, Status> {
        let files = self.files.get();
        files.ok_or_else(|| Status::unavailable("this DataServer knows no MetaServer yet"))
    }

    /// Asks for the extents or the shards of a block.
    ///
    /// # Errors
    /// `NOT_FOUND`: no file has it. `PERMISSION_DENIED`: the ticket is not for it. `UNAVAILABLE`.
    pub async fn locate(&self, id: BlockId, ticket: Bytes) -> Result<Assembled, Status> {
        match self.files()?.client().locate_patched(id.0, ticket.clone()).await {
            Ok(block) => Ok(Assembled {
                assembler: self.clone(),
                ticket,
                block,
            }),
            Err(Error::NotFound(why)) => Err(Status::not_found(why)),
            Err(Error::Denied(why)) => Err(Status::permission_denied(why)),
            Err(error) => Err(Status::unavailable(format!(
                "block {id} cannot be located: {error}"
            ))),
        }
    }

    /// The bytes `window` of a block.
    async fn assemble(&self, block: &Block, window: Range<u64>) -> Result<Bytes, Status> {
        if !BlockId(block.id).is_patched() {
            let mut block = block.clone();
            // Those of a coded block are assemblers, which would pass the request around.
            block
                .locations
                .retain(|addr| block.shards.is_none() && !self.own_address.is_own(addr));
            let read = self.files()?.read_block(&block, window).await;
            return read.map_err(|error| match error.may_pass() {
                true => Status::unavailable(error.to_string()),
                false => Status::data_loss(error.to_string()),
            });
        }
        let extents: Vec<Extent> = block.extents.iter().filter_map(|it| cut(it, &window)).collect();
        let (store, start, length) = (
            self.store.clone(),
            window.start,
            (window.end - window.start) as usize,
        );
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
    /// How long the making of the shard or replica `number` must wait. A repair never waits, but a change of the block's form may.
    pub fn delay_of(&self, number: BlockId) -> Duration {
        let present = self.block.shards.as_ref().map(|shards| shards.scheme);
        match present.and_then(Scheme::from_number) == number.shard().map(|shard| shard.scheme) {
            true => Duration::ZERO,
            false => self.assembler.pace.delay(self.block.size, Instant::now()),
        }
    }

    /// Makes the shard or the replica `number` of what other DataServers have.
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

    /// In bytes.
    pub fn length(&self) -> u64 {
        self.block.size
    }

    pub fn is_coded(&self) -> bool {
        self.block.shards.is_some()
    }

    /// What a read of it may take, in bytes. A coded block may have to be decoded as a whole.
    pub fn memory(&self) -> usize {
        (WINDOWS_IN_MEMORY * self.length().min(WINDOW) + u64::from(self.is_coded()) * self.length()) as usize
            + self.block.extents.iter().map(memory_of).sum::<usize>()
    }

    /// The bytes `window`, which are inside the block.
    ///
    /// # Errors
    /// Those of [`Assembler::locate`]. `UNAVAILABLE`: no replica of an extent can be read.
    pub async fn read(&mut self, window: Range<u64>) -> Result<Bytes, Status> {
        let failure = match self.assembler.assemble(&self.block, window.clone()).await {
            Ok(data) => return Ok(data),
            Err(failure) => failure,
        };
        // The block may be gone, its replicas may have moved, or their tickets may have expired.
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

    /// What the block has of `range`, window by window, in pieces of at most [`CHUNK`] bytes.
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

/// An extent is in memory with the block, and with the window.
fn memory_of(extent: &Extent) -> usize {
    const DESCRIPTION: usize = 2 << 10;
    DESCRIPTION + extent.stored.as_ref().map_or(0, |stored| stored.content.len())
}

/// The part of an extent inside `window`.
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

/// Where an extent is in the window that begins at `start`.
fn place_of(extent: &Extent, start: u64) -> Range<usize> {
    let at = (extent.offset - start) as usize;
    at..at + extent.length as usize
}

/// A window with the bytes that are on this disk, and the extents that it lacks. Blocks the thread.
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

/// `None`: this DataServer has no good replica.
fn read_extent(store: &BlockStore, extent: &Extent, mut into: &mut [u8]) -> Option<()> {
    let stored = extent
        .stored
        .as_ref()
        .filter(|stored| stored.content.is_empty())?;
    let range = extent.stored_offset..extent.stored_offset.checked_add(extent.length)?;
    let mut reader = store.read_range(BlockId(stored.id), &range).ok()?;
    for piece in reader.next(usize::MAX).ok()? {
        into.split_off_mut(..piece.len())?.copy_from_slice(&piece);
    }
    into.is_empty().then_some(())
}
