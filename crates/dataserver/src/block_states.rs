//! Asks the MetaServers whether the write of a block has ended. `guard` needs that for clients without a ticket.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use minfs_client::{Client, Error};
use minfs_proto::admin::BlockSize;
use minfs_proto::ids::BlockId;
use tonic::Code;

/// How long the MetaServers may take to answer. A failover takes less.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Clones share the connection.
#[derive(Clone, Default)]
pub(super) struct BlockStates(Arc<OnceLock<Client>>);

impl BlockStates {
    /// From now on it asks the MetaServers of `client`.
    pub fn connect(&self, client: &Client) {
        self.0.get_or_init(|| client.with_timeout(TIMEOUT).linearizable());
    }

    /// What the cluster has recorded about a block. `None`: no MetaServer has answered.
    pub async fn of(&self, block: BlockId) -> Option<BlockSize> {
        match self.0.get()?.block_sizes(vec![block.0]).await {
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
