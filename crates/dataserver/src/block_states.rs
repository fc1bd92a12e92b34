//! Asks the MetaServers whether a block is still open for writing. The module `guard` needs to know that for clients
//! without a ticket, and for blocks that may be erasure-coded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use minfs_client::{Client, Error};
use minfs_proto::admin::BlockSize;
use minfs_proto::heartbeat::LACKS_SERVED_STATE;
use minfs_proto::ids::BlockId;
use tonic::{Code, Status};

/// How long to wait for the MetaServers. This is longer than a leader failover takes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Looks up the state of blocks on the MetaServers. Clones share the same connection.
#[derive(Clone, Default)]
pub(super) struct BlockStates {
    client: Arc<OnceLock<Client>>,
    coded_below: Arc<AtomicU64>,
    is_outdated: Arc<AtomicBool>,
}

impl BlockStates {
    /// Sets the client through which the MetaServers are queried.
    pub fn connect(&self, client: &Client) {
        self.client
            .get_or_init(|| client.with_timeout(TIMEOUT).linearizable());
    }

    /// Stores the leader's bound: only blocks with numbers below `block` may have been erasure-coded.
    pub fn set_coded_below(&self, block: u64) {
        self.coded_below.store(block, Ordering::Relaxed);
    }

    /// Records whether the last heartbeat reached only MetaServers that were started from outdated copies of their data
    /// directories.
    pub fn set_outdated(&self, is_outdated: bool) {
        self.is_outdated.store(is_outdated, Ordering::Relaxed);
    }

    /// Fails while the MetaServers' state is outdated, because they would then allocate block numbers that are already
    /// in use.
    pub fn check_current(&self) -> Result<(), Status> {
        match self.is_outdated.load(Ordering::Relaxed) {
            true => Err(Status::unavailable(LACKS_SERVED_STATE)),
            false => Ok(()),
        }
    }

    /// Returns whether `block` may exist as shards. This is false for new blocks, so ordinary writes need no request to
    /// a MetaServer.
    pub fn may_be_coded(&self, block: BlockId) -> bool {
        block.0 < self.coded_below.load(Ordering::Relaxed)
    }

    /// Returns the MetaServers' record of a block, or `None` if no MetaServer answered.
    pub async fn of(&self, block: BlockId) -> Option<BlockSize> {
        match self.client.get()?.block_sizes(vec![block.0]).await {
            Ok(mut sizes) => sizes.pop(),
            // An old MetaServer that lacks this call allows overwriting in place, so treat every block as open for
            // writing.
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
