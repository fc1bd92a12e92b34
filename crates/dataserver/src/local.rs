//! Gives a client in the same process direct access to the block store, without a socket. `minfs server` uses this.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use minfs_client::{LocalBlock, LocalDataServer};

use super::blank::Blank;
use super::block_store::{BlockStore, CachedFile};
use super::service::block_id;

#[derive(Debug)]
pub(super) struct Local {
    pub address: String,
    pub store: BlockStore,
    pub blank: Blank,
}

impl LocalDataServer for Local {
    fn address(&self) -> &str {
        &self.address
    }

    fn read_cached(&self, block: u64, range: &Range<u64>) -> Option<(u64, Vec<Bytes>)> {
        let mut reader = self.store.read_cached(block_id(block).ok()?, range)?;
        Some((reader.length(), reader.next(usize::MAX).ok()?))
    }

    fn open(&self, block: u64, length: u64) -> Option<Box<dyn LocalBlock>> {
        let file = self.store.open_cached(block_id(block).ok()?)?;
        (file.length() == length).then(|| Box::new(file) as _)
    }

    fn write(&self, block: u64, data: Bytes) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            // Decline existing blocks. The client then uses the network service, which checks whether the block may be
            // replaced.
            let Some(block) = block_id(block).ok().filter(|block| !self.store.has(*block)) else {
                return false;
            };
            let written = async {
                self.blank.check().await?;
                let writer = self.store.write(block, data.len() as u64)?;
                writer.append(vec![data]).await?.finish().await
            };
            written.await.is_ok()
        })
    }
}

impl LocalBlock for CachedFile {
    fn read_cached(&self, range: &Range<u64>) -> Option<(Bytes, &[u32])> {
        self.chunks(range)
    }
}
