//! Compares this DataServer's replicas and shards with the writer's checksums in the metadata, and counts the answers
//! that fail the check of a reader.
//!
//! Current readers compare for themselves, and report a mismatch. The scrubber, and the service for old clients, ask
//! this module.
//!
//! Invariant: only the MetaServers' word quarantines a replica, never a client's. A quarantined replica stays on the
//! disk until the block has all its good replicas again, so wrong metadata destroy no data.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::files::disputed;
use minfs_daemon::observability::metrics::prometheus_client::metrics::counter::Counter;
use minfs_daemon::observability::metrics::prometheus_client::registry::Registry;
use minfs_proto::admin::{BlockSize, MAX_BLOCK_SIZES};
use minfs_proto::ids::BlockId;
use tokio::sync::mpsc;
use tonic::Status;

use crate::access::block_states::BlockStates;
use crate::block_store::{BlockStore, ReadError};
use crate::status::{blocking, read_status};
use crate::transfers::pipeline::BATCH;

/// A DataServer is named to the operator while this many of its answers have failed within [`REMEMBERED`].
const NAMED_FROM: usize = 3;
const REMEMBERED: Duration = Duration::from_hours(1);

/// The maximum number of scrubbed blocks that wait for their comparison.
pub(crate) const MAX_WAITING: usize = 1 << 16;

/// The pause between two requests for the checksums of scrubbed blocks.
const INTERVAL: Duration = Duration::from_secs(1);

/// A replica or shard, and the checksum of its block according to what is stored.
pub(crate) type Stored = (BlockId, Option<u32>);

/// Checks stored blocks against the metadata. Clones share their counts.
#[derive(Clone)]
pub(crate) struct Checker {
    store: BlockStore,
    states: BlockStates,
    /// The times of the last [`NAMED_FROM`] failures.
    recent: Arc<Mutex<VecDeque<Instant>>>,
    failures: Counter,
}

impl Checker {
    pub fn new(store: BlockStore, states: BlockStates) -> Checker {
        Checker {
            store,
            states,
            recent: Arc::default(),
            failures: Counter::default(),
        }
    }

    /// Registers the metric `minfs_failed_checks_total`.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Answers and replicas of this DataServer that did not match their checksums, not counting bit rot";
        registry.register("failed_checks", help, self.failures.clone());
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<Instant>> {
        // No code panics while it holds this lock.
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_failure(&self) {
        self.failures.inc();
        let mut recent = self.recent();
        recent.push_front(Instant::now());
        recent.truncate(NAMED_FROM);
    }

    /// Returns a message for the operator if the answers of this DataServer, whose id is `id`, keep failing.
    pub fn problem(&self, id: &str) -> Option<String> {
        let keeps_failing = self
            .recent()
            .get(NAMED_FROM - 1)
            .is_some_and(|at| at.elapsed() < REMEMBERED);
        keeps_failing.then(|| {
            format!("DataServer {id} sends data that fail their checksums: check its network link, its memory and its disk")
        })
    }

    /// Compares one replica or shard with the metadata. It passes if the block is not sealed, or no MetaServer answers.
    ///
    /// # Errors
    /// Fails with `DATA_LOSS` if it is wrong, and with `NOT_FOUND` if it is missing or belongs to another cluster.
    pub async fn compare(&self, block: BlockId) -> Result<(), Status> {
        self.compare_with(block, self.record_of(block).await).await
    }

    /// Decides whether a client that compares nothing may get this replica or shard.
    ///
    /// # Errors
    /// Fails as [`Self::compare`] does, and with `DATA_LOSS` if the block is disputed.
    pub async fn check_for_old_client(&self, block: BlockId) -> Result<(), Status> {
        let known = self.record_of(block).await;
        if known.is_disputed {
            return Err(Status::data_loss(disputed(block.whole().0).to_string()));
        }
        self.compare_with(block, known).await
    }

    /// Returns what the metadata say about `block`, or an empty record if no MetaServer answers.
    pub async fn record_of(&self, block: BlockId) -> BlockSize {
        if self.states.is_unheard() {
            return BlockSize::default();
        }
        self.states.of(block).await.unwrap_or_default()
    }

    async fn compare_with(&self, block: BlockId, known: BlockSize) -> Result<(), Status> {
        if known.is_foreign {
            return Err(read_status(&ReadError::Missing(block)));
        }
        let (Some(expected), store) = (known.crc32c, self.store.clone()) else {
            return Ok(());
        };
        let compared = blocking(move || store.compare(block, expected)).await?;
        if matches!(compared, Err(ReadError::Damaged { .. })) {
            self.count_failure();
        }
        compared.map_err(|error| read_status(&error))
    }

    /// Finds out why an answer for `block` has failed the check of a reader. If the replica is intact and the writer's,
    /// the answer was damaged on its way.
    ///
    /// # Errors
    /// Fails with `DATA_LOSS` if the replica is damaged or wrong. It is then quarantined.
    pub async fn investigate(&self, block: BlockId) -> Result<(), Status> {
        let store = self.store.clone();
        let read = blocking(move || {
            let mut reader = store.read(block)?;
            while !reader.next(BATCH)?.is_empty() {}
            Ok(())
        });
        read.await?.map_err(|error: ReadError| read_status(&error))?;
        self.compare(block).await?;
        log::warn!(
            "block {block} is intact here, but reached a reader with wrong bytes: check the network link"
        );
        self.count_failure();
        Ok(())
    }

    /// Compares the blocks that the scrubber has read with the metadata, many in one request. Waits while no
    /// MetaServer answers.
    pub async fn compare_scrubbed(self, mut scrubbed: mpsc::Receiver<Stored>) {
        let mut batch = Vec::new();
        while scrubbed.recv_many(&mut batch, MAX_BLOCK_SIZES).await > 0 {
            let blocks = Vec::from_iter(batch.iter().map(|(block, _)| *block));
            let records = loop {
                if self.states.check_accepted().is_ok()
                    && let Some(records) = self.states.of_all(&blocks).await
                {
                    break records;
                }
                tokio::time::sleep(INTERVAL).await;
            };
            for ((block, stored), known) in batch.drain(..).zip(records) {
                if known.crc32c != stored {
                    // The store logs a wrong replica, and the next heartbeat reports it.
                    let _ = self.compare_with(block, known).await;
                }
            }
            if blocks.len() < MAX_BLOCK_SIZES {
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }
}
