//! Asks the MetaServers whether the write of a block has ended. `guard` needs that for clients without a ticket, and for
//! blocks that may be erasure-coded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use minfs_client::{Client, Error};
use minfs_proto::admin::BlockSize;
use minfs_proto::heartbeat::LACKS_SERVED_STATE;
use minfs_proto::ids::BlockId;
use tonic::{Code, Status};

/// How long the MetaServers may take to answer. A failover takes less.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Clones share the connection.
#[derive(Clone, Default)]
pub(super) struct BlockStates {
    client: Arc<OnceLock<Client>>,
    coded_below: Arc<AtomicU64>,
    is_outdated: Arc<AtomicBool>,
}

impl BlockStates {
    /// From now on it asks the MetaServers of `client`.
    pub fn connect(&self, client: &Client) {
        self.client
            .get_or_init(|| client.with_timeout(TIMEOUT).linearizable());
    }

    /// The leader says that no block from this number on has been coded.
    pub fn set_coded_below(&self, block: u64) {
        self.coded_below.store(block, Ordering::Relaxed);
    }

    /// Records whether the last heartbeat has met only MetaServers that run on old data directories.
    pub fn set_outdated(&self, is_outdated: bool) {
        self.is_outdated.store(is_outdated, Ordering::Relaxed);
    }

    /// Refuses new blocks while the MetaServers are outdated. They give out the numbers of blocks that exist already.
    pub fn check_current(&self) -> Result<(), Status> {
        match self.is_outdated.load(Ordering::Relaxed) {
            true => Err(Status::unavailable(LACKS_SERVED_STATE)),
            false => Ok(()),
        }
    }

    /// Whether a block that is not here may be stored as shards. New blocks never are, so their writes ask nobody.
    pub fn may_be_coded(&self, block: BlockId) -> bool {
        block.0 < self.coded_below.load(Ordering::Relaxed)
    }

    /// What the cluster has recorded about a block. `None`: no MetaServer has answered.
    pub async fn of(&self, block: BlockId) -> Option<BlockSize> {
        match self.client.get()?.block_sizes(vec![block.0]).await {
            Ok(mut sizes) => sizes.pop(),
            // A MetaServer without this call accepts an overwrite in place, so all its blocks count as open.
            Err(Error::Server {
                code: Code::Unimplemented,
                ..
            }) => Some(BlockSize::default()),
            Err(error) => {
                log::debug!("the state of block {block} is unknown: {error}");
                None
            }
        }
    }
}
