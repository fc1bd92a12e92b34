//! Truncates blocks that are longer than their file needs, so that clients cannot evade quotas.
//!
//! A client could allocate and write a megabyte, and then finalize the file with a size of one byte. The quota would
//! count only that byte. So for each block written with a client's ticket, this server polls the MetaServers until the
//! write has ended, and then removes any excess.
//!
//! Invariant: a block is truncated only to the size that the MetaServers have recorded for it. That size never changes.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::iter::repeat;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use minfs_client::Client;
use minfs_proto::admin::block_size::State;
use minfs_proto::admin::{BlockSize, MAX_BLOCK_SIZES};
use minfs_proto::ids::BlockId;
use tokio::time::{Instant, sleep};

use crate::block_store::BlockStore;

/// The interval between size queries: `INTERVAL` normally, and `BUSY_INTERVAL` while many new blocks are waiting.
const INTERVAL: Duration = Duration::from_millis(500);
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

/// The pause after a failed query. It is long, because the check is not urgent.
const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// The longest time that a disk write is assumed to take. A block is registered before it reaches the disk, so its
/// truncation is repeated for this long.
const SLOWEST_DISK: Duration = Duration::from_secs(30);

/// The maximum number of blocks that wait for their check. Blocks beyond this limit are not checked.
const MAX_WAITING: usize = 1 << 20;

/// The newly written blocks whose length has yet to be compared with the size that the MetaServers recorded. Clones
/// share the same set.
#[derive(Debug, Clone, Default)]
pub(crate) struct Surplus(Arc<Mutex<SurplusQueue>>);

#[derive(Debug, Default)]
struct SurplusQueue {
    /// For each block, its maximum stored length and when it was registered. Each block is in one of the two queues, or
    /// in the running query.
    blocks: HashMap<BlockId, (u64, Instant)>,
    new: VecDeque<BlockId>,
    /// The blocks that must be queried again. They have their own queue, so that a long upload does not delay the check
    /// of new blocks.
    again: VecDeque<BlockId>,
}

impl Surplus {
    fn waiting(&self) -> MutexGuard<'_, SurplusQueue> {
        // Poisoning can be ignored, because no code panics while it holds this mutex.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a block that a client is about to store, with at most `length` bytes.
    pub fn add(&self, block: BlockId, length: u64) {
        let SurplusQueue { blocks, new, .. } = &mut *self.waiting();
        if let Some(known) = blocks.get_mut(&block) {
            *known = (known.0.max(length), Instant::now());
        } else if blocks.len() < MAX_WAITING {
            blocks.insert(block, (length, Instant::now()));
            new.push_back(block);
        }
    }

    /// Takes the blocks for the next size query from the queues.
    fn next(&self) -> Vec<BlockId> {
        let SurplusQueue { new, again, .. } = &mut *self.waiting();
        let mut next: Vec<_> = new.drain(..new.len().min(MAX_BLOCK_SIZES * 3 / 4)).collect();
        next.extend(again.drain(..again.len().min(MAX_BLOCK_SIZES - next.len())));
        next
    }

    /// Processes the MetaServer's response for one block. Returns the length to truncate the block to, if it is too
    /// long.
    fn settle(&self, block: BlockId, size: BlockSize) -> Option<u64> {
        let SurplusQueue { blocks, again, .. } = &mut *self.waiting();
        let (length, since) = *blocks.get(&block)?;
        let bytes = block
            .shard()
            .map_or(size.bytes, |shard| shard.scheme.shard_bytes(size.bytes));
        let has_surplus = size.state() == State::Written && bytes < length;
        if size.state() == State::Open || has_surplus && since.elapsed() < SLOWEST_DISK {
            again.push_back(block);
        } else {
            blocks.remove(&block);
        }
        has_surplus.then_some(bytes)
    }

    /// Checks registered blocks, and truncates those that are too long. Never returns.
    pub async fn remove(self, client: &Client, store: BlockStore) -> Infallible {
        loop {
            let is_busy = self.waiting().new.len() >= MAX_BLOCK_SIZES / 2;
            sleep(if is_busy { BUSY_INTERVAL } else { INTERVAL }).await;
            let blocks = self.next();
            if blocks.is_empty() {
                continue;
            }
            let answer = client.block_sizes(blocks.iter().map(|block| block.whole().0).collect());
            let sizes = match answer.await {
                Ok(sizes) => sizes,
                Err(error) => {
                    log::debug!("the sizes of new blocks are not checked yet: {error}");
                    sleep(AFTER_FAILURE).await;
                    Vec::new()
                }
            };
            // If the query failed, treat the blocks as still being written, so that they are queried again.
            for (block, size) in blocks
                .into_iter()
                .zip(sizes.into_iter().chain(repeat(BlockSize::default())))
            {
                if let Some(bytes) = self.settle(block, size)
                    && let Err(error) = store.truncate(block, bytes).await
                {
                    log::warn!("block {block} cannot be cut to the {bytes} bytes of its file: {error}");
                }
            }
        }
    }
}
