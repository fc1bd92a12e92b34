//! Gives a client in the same process direct access to the block store, without a socket. `minfs server` uses this.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_client::{LocalBlock, LocalDataServer};
use minfs_proto::ids::BlockId;

use crate::access::block_states::BlockStates;
use crate::block_store::{BlockReader, BlockStore, CachedFile, Checksums};
use crate::directory::blank::Blank;
use crate::status::{block_id, blocking};

pub(crate) struct Local {
    pub address: String,
    pub store: BlockStore,
    pub blank: Blank,
    pub states: BlockStates,
}

impl std::fmt::Debug for Local {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Local({})", self.address)
    }
}

impl Local {
    /// Returns the id of a block that may be served.
    fn served(&self, block: u64) -> Option<BlockId> {
        self.states.check_accepted().and_then(|()| block_id(block)).ok()
    }

    /// Stores a new block, unless its writer has `declared` another checksum. Returns whether it is durable.
    async fn store(&self, block: u64, declared: Option<u32>, data: Bytes) -> bool {
        // Decline existing blocks. The client then uses the network service, which checks whether the block may be
        // replaced.
        let Some(block) = self.served(block).filter(|block| !self.store.has(*block)) else {
            return false;
        };
        let pieces = vec![data];
        let checksums = Checksums::of(&pieces);
        if declared.is_some_and(|declared| declared != checksums.crc32c()) {
            return false;
        }
        let written = async {
            self.blank.check().await?;
            let writer = self.store.write(block, checksums.length())?;
            writer.append(pieces).await?.finish(checksums).await
        };
        written.await.is_ok()
    }
}

fn all_of(mut reader: BlockReader) -> Option<(u64, Vec<Bytes>)> {
    Some((reader.length(), reader.next(usize::MAX).ok()?))
}

impl LocalDataServer for Local {
    fn address(&self) -> &str {
        &self.address
    }

    fn read_cached(&self, block: u64, range: &Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        all_of(self.store.read_cached(self.served(block)?, range)?)
    }

    fn read_matching(&self, block: u64, crc32c: u32, range: &Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        let reader = self.store.read_cached(self.served(block)?, range);
        all_of(reader.filter(|reader| reader.block_crc32c() == Some(crc32c))?)
    }

    fn read_from_disk(
        &self,
        block: u64,
        crc32c: u32,
        range: Range<u64>,
    ) -> BoxFuture<'_, Option<(u64, Vec<Bytes>)>> {
        Box::pin(async move {
            // The network service knows what to do about a disk that hangs.
            let block = self.served(block).filter(|_| !self.store.disk().is_stalled())?;
            let store = self.store.clone();
            let read = move || {
                let reader = store.read_range(block, &range).ok();
                all_of(reader.filter(|reader| reader.block_crc32c() == Some(crc32c))?)
            };
            blocking(read).await.ok()?
        })
    }

    fn open(&self, block: u64, length: u64) -> Option<Box<dyn LocalBlock>> {
        let file = self.store.open_cached(self.served(block)?)?;
        (file.length() == length).then(|| Box::new(file) as _)
    }

    fn write(&self, block: u64, data: Bytes) -> BoxFuture<'_, bool> {
        Box::pin(self.store(block, None, data))
    }

    fn write_matching(&self, block: u64, crc32c: u32, data: Bytes) -> BoxFuture<'_, bool> {
        Box::pin(self.store(block, Some(crc32c), data))
    }
}

impl LocalBlock for CachedFile {
    fn read_cached(&self, range: &Range<u64>) -> Option<(Bytes, &[u32])> {
        self.chunks(range)
    }

    fn crc32c(&self) -> Option<u32> {
        self.block_crc32c
    }
}
