//! Removes the bytes of a block that its file does not have.
//!
//! A client can allocate a megabyte, write it, and finalize one byte. A quota then counts one byte. So this server asks the
//! MetaServers for the size of each block that was written with a client's ticket, until its write has ended.
//!
//! Invariant: a block is cut only to the size that the replicated state has for it. That size never changes.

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

use super::block_store::BlockStore;

/// The time between two questions, and the same while new blocks wait.
const INTERVAL: Duration = Duration::from_millis(500);
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

/// The pause after a question without an answer. A MetaServer may not know the call.
const AFTER_FAILURE: Duration = Duration::from_secs(10);

/// A block is added before the disk has it. So one with surplus bytes is cut again and again until it is this old.
const SLOWEST_DISK: Duration = Duration::from_secs(30);

/// The most blocks that wait. Further ones are not checked.
const MAX_WAITING: usize = 1 << 20;

/// The blocks that are not checked yet. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct Surplus(Arc<Mutex<Waiting>>);

#[derive(Debug, Default)]
struct Waiting {
    /// The most bytes that each has here, and since when. Each is in one of the queues, or in the present question.
    blocks: HashMap<BlockId, (u64, Instant)>,
    new: VecDeque<BlockId>,
    /// Those that were asked for before. A long upload must not delay the new blocks.
    again: VecDeque<BlockId>,
}

impl Surplus {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A client is about to store a block of at most `length` bytes.
    pub fn add(&self, block: BlockId, length: u64) {
        let Waiting { blocks, new, .. } = &mut *self.waiting();
        if let Some(known) = blocks.get_mut(&block) {
            *known = (known.0.max(length), Instant::now());
        } else if blocks.len() < MAX_WAITING {
            blocks.insert(block, (length, Instant::now()));
            new.push_back(block);
        }
    }

    /// The blocks for the next question.
    fn next(&self) -> Vec<BlockId> {
        let Waiting { new, again, .. } = &mut *self.waiting();
        let mut next: Vec<_> = new.drain(..new.len().min(MAX_BLOCK_SIZES * 3 / 4)).collect();
        next.extend(again.drain(..again.len().min(MAX_BLOCK_SIZES - next.len())));
        next
    }

    /// Takes the answer for a block. Returns the bytes that it must be cut to.
    fn settle(&self, block: BlockId, size: BlockSize) -> Option<u64> {
        let Waiting { blocks, again, .. } = &mut *self.waiting();
        let (length, since) = *blocks.get(&block)?;
        let bytes = block
            .shard()
            .map_or(size.bytes, |shard| shard.scheme.shard_bytes(size.bytes));
        let has_surplus = size.state() == State::Written && bytes < length;
        match size.state() == State::Open || has_surplus && since.elapsed() < SLOWEST_DISK {
            true => again.push_back(block),
            false => drop(blocks.remove(&block)),
        }
        has_surplus.then_some(bytes)
    }

    /// Checks the blocks as they come.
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
            // Without an answer a block counts as open.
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
