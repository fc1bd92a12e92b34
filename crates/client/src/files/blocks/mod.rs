//! The block layer: transfers one block, or a range of it, between this process and the DataServers.
//!
//! The file reader and the file writer call this layer for each block. Begin with `BlockRead` for reads, and with
//! `Files::write_block` for writes.
//!
//! - `read`: reads a stored block, and retries on other replicas
//! - `transport`: reads a replica or shard from one DataServer, over the cheapest transport
//! - `patched`: reads a patched block, which consists of byte ranges (extents) of other blocks
//! - `coded`: reads an erasure-coded block from its shards
//! - `rebuild`: recreates a shard or replica for a DataServer
//! - `survey`: asks the replicas or shards of a block for their stored checksums
//! - `codec`: encodes and decodes shards
//! - `write`: chooses the transport of a write, and waits for a quorum of replicas
//! - `write_shards`: writes an erasure-coded block

mod codec;
mod coded;
mod patched;
mod read;
mod rebuild;
mod survey;
mod transport;
mod write;
mod write_shards;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;

pub(super) use self::codec::{decode, encode_all};
pub(super) use self::coded::Stripe;
use self::patched::PatchedRead;
pub(super) use self::read::{Piece, StoredRead};
pub use self::rebuild::Delivery;
pub use self::survey::{Statements, Witnesses};
pub(super) use self::write::{NotStored, Payload};
use super::{Files, TransferError};

/// A read in progress of a byte range in a stored or patched block. The methods behave like the methods of
/// [`StoredRead`].
pub(super) enum BlockRead {
    Stored(Box<StoredRead>),
    Patched(Box<PatchedRead>),
}

impl Files {
    /// Reads a whole stored block that has already been located, and returns its chunks and its CRC-32C. The caller is
    /// responsible for limiting memory use.
    ///
    /// # Errors
    /// Returns [`TransferError::DataServers`] if no replica can be read.
    pub fn load(
        self: Arc<Self>,
        block: Block,
    ) -> BoxFuture<'static, Result<(Vec<Bytes>, u32), TransferError>> {
        Box::pin(async move {
            let size = block.size;
            self.wait_for_rate(size).await;
            let data = StoredRead::new(self, block, 0..size)
                .within_memory()
                .rest()
                .await?
                .data;
            Ok((data.chunks, data.crc32c))
        })
    }

    /// Streams a whole replica or shard that has already been located, a few chunks at a time. Each chunk is checked
    /// before it is delivered. The caller is responsible for limiting memory use.
    #[doc(hidden)]
    pub fn load_in_pieces(
        self: Arc<Self>,
        block: Block,
    ) -> BoxStream<'static, Result<Vec<Bytes>, TransferError>> {
        let size = block.size;
        let read = StoredRead::new(self, block, 0..size).within_memory();
        let pieces = stream::try_unfold(read, |mut read| async move {
            if read.left() == 0 {
                return Ok(None);
            }
            Ok(Some((read.next().await?.data.chunks, read)))
        });
        pieces.boxed()
    }

    /// Returns whether `block` is a patched block that the client must assemble from extents and zeros. This is never
    /// true for the legacy Go server: its block ids do not encode the kind of block, and a lost block must not be read
    /// as zeros.
    pub(super) fn has_extents(&self, block: &Block) -> bool {
        let is_patched = BlockId(block.id).is_patched() && !self.client.options().legacy_server;
        is_patched && block.locations.is_empty() && block.content.is_empty()
    }
}

impl BlockRead {
    pub(super) fn new(files: Arc<Files>, block: &Block, wanted: Range<u64>) -> Self {
        if files.has_extents(block) {
            Self::Patched(Box::new(PatchedRead::new(files, block, wanted)))
        } else {
            Self::Stored(Box::new(StoredRead::new(files, block.clone(), wanted)))
        }
    }

    /// Returns the block that is being read. For a patched block, the result lists only the extents within the
    /// requested range.
    pub(super) fn block(&self) -> &Block {
        match self {
            Self::Stored(read) => &read.transfer.block,
            Self::Patched(read) => &read.block,
        }
    }

    pub(super) fn left(&self) -> u64 {
        match self {
            Self::Stored(read) => read.left(),
            Self::Patched(read) => read.left(),
        }
    }

    pub(super) async fn reserve(&mut self) -> Result<(), TransferError> {
        match self {
            Self::Stored(read) => read.transfer.reserve().await,
            Self::Patched(read) => read.reserve().await,
        }
    }

    pub(super) async fn request(&mut self) {
        match self {
            Self::Stored(read) => read.request().await,
            Self::Patched(read) => read.request().await,
        }
    }

    pub(super) async fn next(&mut self) -> Result<Piece, TransferError> {
        match self {
            Self::Stored(read) => read.next().await,
            Self::Patched(read) => read.next().await,
        }
    }

    pub(super) async fn rest(&mut self) -> Result<Piece, TransferError> {
        match self {
            Self::Stored(read) => read.rest().await,
            // Once memory is reserved, `next` returns the whole remaining range as one piece.
            Self::Patched(read) => {
                read.reserve().await?;
                read.next().await
            }
        }
    }
}

/// Returns the stored blocks that the extents of `block` point to. The same stored block may appear several times.
pub(super) fn stored_blocks(block: &Block) -> impl Iterator<Item = &Block> {
    block.extents.iter().filter_map(|extent| extent.stored.as_ref())
}
