//! Asks the MetaServers what they have recorded about a block, and remembers whether they accept this DataServer.
//! `guard` needs to know whether a block is still open for writing, and `checker` needs the writer's checksum.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use minfs_client::{Client, Error};
use minfs_proto::admin::BlockSize;
use tokio::sync::watch;

use minfs_proto::ids::BlockId;
use tonic::Status;

/// How long to wait for the MetaServers. This is longer than a leader failover takes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What the MetaServers have answered to this DataServer's heartbeats.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The last heartbeat was accepted, or none has been sent yet.
    #[default]
    Accepted,
    /// No MetaServer has answered the last heartbeat.
    Unheard,
    /// The MetaServers refuse this DataServer for this reason, and have accepted no heartbeat since.
    Refused(String),
}

/// Looks up the state of blocks on the MetaServers. Clones share the same connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockStates {
    /// The client for the MetaServers, and this DataServer's id.
    client: Arc<OnceLock<(Client, String)>>,
    coded_below: Arc<AtomicU64>,
    standing: watch::Sender<Standing>,
}

impl BlockStates {
    /// Sets the client through which the MetaServers are queried.
    pub fn connect(&self, client: &Client, id: &str) {
        self.client
            .get_or_init(|| (client.with_timeout(TIMEOUT).linearizable(), id.to_owned()));
    }

    /// Stores the leader's bound: only blocks with numbers below `block` may have been erasure-coded.
    pub fn set_coded_below(&self, block: u64) {
        self.coded_below.store(block, Ordering::Relaxed);
    }

    /// Records the result of a heartbeat. Only an accepted heartbeat ends a refusal.
    pub fn set_standing(&self, new: Standing) {
        self.standing.send_if_modified(|standing| {
            let changes = new != Standing::Unheard || *standing == Standing::Accepted;
            if changes {
                *standing = new;
            }
            changes
        });
    }

    /// Returns whether the last heartbeat found no MetaServer, so that a lookup would only wait for its timeout.
    pub fn is_unheard(&self) -> bool {
        *self.standing.borrow() == Standing::Unheard
    }

    /// Fails while the MetaServers refuse this DataServer. They may then mean other content by the numbers of its blocks,
    /// for example after they were started from outdated copies of their data directories.
    pub fn check_accepted(&self) -> Result<(), Status> {
        match &*self.standing.borrow() {
            Standing::Refused(why) => Err(Status::unavailable(format!(
                "the cluster refuses this DataServer: {why}"
            ))),
            Standing::Accepted | Standing::Unheard => Ok(()),
        }
    }

    /// Returns whether `block` may exist as shards. This is false for new blocks, so ordinary writes need no request to
    /// a MetaServer.
    pub fn may_be_coded(&self, block: BlockId) -> bool {
        block.0 < self.coded_below.load(Ordering::Relaxed)
    }

    /// Returns the MetaServers' record of a block, or `None` if no MetaServer answered.
    pub async fn of(&self, block: BlockId) -> Option<BlockSize> {
        self.of_all(&[block]).await?.pop()
    }

    /// Returns the records of the blocks that these replicas or shards belong to, in order, or `None` if no MetaServer
    /// answered.
    pub async fn of_all(&self, blocks: &[BlockId]) -> Option<Vec<BlockSize>> {
        self.ask(blocks, |_| false).await
    }

    /// Like [`Self::of_all`], but returns empty records if this DataServer may not ask. A DataServer without TLS in a
    /// secured cluster thus knows no checksums, like a Go DataServer.
    pub async fn as_far_as_allowed(&self, blocks: &[BlockId]) -> Option<Vec<BlockSize>> {
        self.ask(blocks, |error| matches!(error, Error::Denied(_))).await
    }

    /// Asks for the records of `blocks`. An error that `knows_nothing` accepts gives empty records.
    async fn ask(&self, blocks: &[BlockId], knows_nothing: fn(&Error) -> bool) -> Option<Vec<BlockSize>> {
        let (client, id) = self.client.get()?;
        match client
            .block_sizes_for(id, blocks.iter().map(|block| block.whole().0).collect())
            .await
        {
            Ok(sizes) => {
                let is_intact = |size: &BlockSize| size.inverted_crc32c == size.crc32c.map(|crc32c| !crc32c);
                Some(sizes).filter(|sizes| sizes.len() == blocks.len() && sizes.iter().all(is_intact))
            }
            Err(error) if knows_nothing(&error) => Some(vec![BlockSize::default(); blocks.len()]),
            Err(error) => {
                log::debug!("the state of {} blocks is unknown: {error}", blocks.len());
                None
            }
        }
    }
}
