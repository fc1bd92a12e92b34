//! Restores lost blocks from a backup into a running cluster.
//!
//! # How a restore from a backup works
//!
//! After the loss of a whole site, both the metadata and the content must come back. The restore has two steps. First,
//! `metaserver restore` builds a new cluster from the backup's metadata. All files exist again, but their blocks are
//! assigned to DataServers that are gone. The second step is this module. It writes those blocks again under their
//! original numbers, so files, snapshots and the history need no change. The same code also helps a cluster that has
//! lost only a few blocks.
//!
//! The repair sends the blocks in the backup's index to the leader, which selects those without a good replica, and
//! assigns DataServers to them. Suppose that the backup has blocks 1 and 2 in bundle A, and 3 and 4 in bundle B:
//!
//! ```text
//! block  in the cluster            the repair
//! 1      has a good replica        skips it
//! 2      deleted since the backup  skips it, and so never reads bundle A
//! 3      lost                      reads it from bundle B, verifies it, and stores it
//! 4      lost                      finds it damaged in bundle B, and reports its files
//! ```
//!
//! Before it stores anything, the repair checks that the DataServers have enough space. If a DataServer fails during
//! the repair, the leader assigns another one. At the end, the repair waits until the DataServers have reported the new
//! blocks to the leader.
//!
//! Invariant: a repair only adds replicas of blocks that the cluster has lost. So it can be interrupted and repeated
//! without any saved progress, and clients can work in the meantime.
//!
//! The trade-off is that a file stays unreadable until its blocks are back, and that a whole bundle is read even for
//! one block. A lost block that was written after the backup cannot be restored.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use minfs_client::Client;
use minfs_client::Reason;
use minfs_client::files::Files;
use minfs_client::files::TransferError;
use minfs_client::view::Shortage;
use minfs_proto::admin::{
    LocateBlocksRequest, MAX_LOCATED, MAX_PLACED, PlaceLostBlocksRequest, StoredBlocks,
};
use minfs_proto::data::shards::Scheme;

use super::bundle::BundledBlock;
use super::index::NO_BUNDLE;
use super::read::Blocks;
use super::{Job, Report};
use crate::{BackupLocation, Error, Manifest, Result};

/// The wait for the DataServers to report the restored blocks: (timeout, polling interval).
const REPORTS: (Duration, Duration) = (Duration::from_mins(2), Duration::from_millis(100));

/// How long to wait for DataServers to register with a cluster that was just restored.
const FIRST_REPORT: Duration = Duration::from_secs(20);

/// How long a failed write of a block is retried. The leader needs this time to learn that a DataServer accepts no more
/// blocks.
const PLACED_ANEW: Duration = Duration::from_secs(30);

impl BackupLocation {
    /// Restores each block of this backup for which the cluster has no good replica. Returns after the DataServers have
    /// reported the restored blocks to the leader.
    ///
    /// # Errors
    /// Can fail with any variant of [`Error`]. Damaged bundles are listed in the report instead of causing an error.
    pub fn repair<'a>(
        &'a self,
        manifest: &'a Manifest,
        files: &'a Files,
        job: &'a Job<'a>,
    ) -> BoxFuture<'a, Result<Report>> {
        Box::pin(async move {
            let client = files.client();
            let (_, mut index, wrong) = self.compare(manifest, job, self.index(manifest).await?).await?;
            let wrong = index.take_wrong(&wrong);
            let stored = index.entries.iter().filter(|entry| entry.bundle != NO_BUNDLE);
            let stored = Vec::from_iter(stored.map(|entry| entry.block));
            let ids = Vec::from_iter(stored.iter().map(|block| block.id));
            let lost = place_lost(client, manifest, stored, true).await?;
            check_room(client, &lost).await?;
            let (bundles, _) =
                index.by_bundle(|block| lost.binary_search_by_key(&block, |lost| lost.id).is_ok());
            // Report the blocks that the backup never contained only if the cluster has lost other blocks. Otherwise
            // assume that the cluster still has them.
            let (_, lacking) = index.by_bundle(|_| !lost.is_empty());
            drop((index, lost));
            let written = Mutex::new(Vec::new());
            let degraded = AtomicUsize::new(0);
            let take = |blocks| store(files, manifest, blocks, &written, &degraded).boxed();
            let mut report = self
                .read_blocks(manifest, (bundles, lacking), job.progress, &take)
                .await?;
            let mut unreported = std::mem::take(&mut *written.lock().unwrap_or_else(PoisonError::into_inner));
            unreported.sort_unstable_by_key(|block| block.id);
            await_reports(client, manifest, unreported).await?;
            report.degraded = degraded.load(Ordering::Relaxed);
            report.damage.extend(wrong);
            self.name_files(manifest, job, &mut report.damage).await?;
            let report = self.conclude(report).await;
            if report.damage.is_empty() {
                check_undisputed(client, &ids).await?;
            }
            Ok(report)
        })
    }
}

/// Returns those of the sorted `blocks` that have no good replica, and makes the leader assign DataServers to them. If
/// `takes_shards` is set, erasure-coded blocks stay erasure-coded.
async fn place_lost(
    client: &Client,
    manifest: &Manifest,
    mut blocks: Vec<BundledBlock>,
    takes_shards: bool,
) -> Result<Vec<BundledBlock>> {
    let mut lost = Vec::new();
    let begun = Instant::now();
    for ranges in requests(&blocks) {
        let request = PlaceLostBlocksRequest {
            cluster_id: manifest.cluster.clone(),
            blocks: ranges,
            takes_shards,
        };
        lost.extend(loop {
            match client.place_lost_blocks(request.clone()).await {
                Err(error)
                    if error.reason() == Some(Reason::TooFewDataServers)
                        && begun.elapsed() < FIRST_REPORT =>
                {
                    tokio::time::sleep(REPORTS.1).await;
                }
                placed => break placed?,
            }
        });
    }
    blocks.retain(|block| lost.binary_search(&block.id).is_ok());
    Ok(blocks)
}

/// Fails if one of the blocks `ids` is disputed. The backup cannot decide, because it has copied just any replica.
async fn check_undisputed(client: &Client, ids: &[u64]) -> Result<()> {
    for ids in ids.chunks(MAX_LOCATED) {
        let request = LocateBlocksRequest {
            block_ids: ids.to_vec(),
            ..LocateBlocksRequest::default()
        };
        if client
            .locate_blocks(request)
            .await?
            .iter()
            .any(|block| block.is_disputed)
        {
            return Err(Error::NotMoved("disputed blocks stay unreadable, because a repair restores only lost blocks: \
                 get the files that `minfs fsck` lists with `minfs backup extract`, or run `minfs fsck --deep`".to_owned()));
        }
    }
    Ok(())
}

/// Fails unless the DataServers have the space for all replicas and shards of the `lost` blocks.
async fn check_room(client: &Client, lost: &[BundledBlock]) -> Result<()> {
    let mut needed = 0;
    let mut content = 0;
    for blocks in lost.chunks(MAX_LOCATED) {
        let request = LocateBlocksRequest {
            block_ids: blocks.iter().map(|block| block.id).collect(),
            to_write: true,
            with_content: false,
        };
        for block in client.locate_blocks(request).await? {
            let scheme = block.shards.and_then(|shards| Scheme::from_number(shards.scheme));
            let each = scheme.map_or(block.size, |scheme| scheme.shard_bytes(block.size));
            needed += each * scheme.map_or(block.locations.len(), Scheme::width) as u64;
            content += each;
        }
    }
    match Shortage::of(&client.upkeep().await?, needed, content) {
        Some(shortage) => Err(Error::NotMoved(format!(
            "{shortage}. No block was stored: add space, and repeat the command"
        ))),
        None => Ok(()),
    }
}

/// Merges consecutive blocks into ranges, and divides the ranges into requests. Consecutive blocks that were written
/// together (a block run) stay in one range of up to `MAX_PLACED` blocks, so that the MetaServers can keep them in one
/// record.
fn requests(blocks: &[BundledBlock]) -> Vec<Vec<StoredBlocks>> {
    let mut requests = Vec::<Vec<StoredBlocks>>::new();
    let mut count = 0;
    let together = blocks.chunk_by(|a, b| (a.id + 1, a.written_ms) == (b.id, b.written_ms));
    for blocks in together.flat_map(|blocks| blocks.chunks(MAX_PLACED as usize)) {
        let range = StoredBlocks {
            first: blocks[0].id,
            count: blocks.len() as u64,
            written_ms: blocks[0].written_ms,
            ..StoredBlocks::default()
        };
        count += range.count;
        match requests.last_mut() {
            // Each range may change one metadata record. So use a lower limit than `MAX_PLACED`, to keep each request
            // quick.
            Some(last) if count <= MAX_LOCATED as u64 => last.push(range),
            Some(_) | None => {
                count = range.count;
                requests.push(vec![range]);
            }
        }
    }
    requests
}

/// Stores the blocks, and adds them to `written`. If a DataServer is full or has failed, the leader assigns other
/// DataServers to its blocks. `degraded` counts the blocks that are readable, but lack some replicas or shards.
async fn store(
    files: &Files,
    manifest: &Manifest,
    mut blocks: Blocks,
    written: &Mutex<Vec<BundledBlock>>,
    degraded: &AtomicUsize,
) -> Result<()> {
    let begun = Instant::now();
    while !blocks.is_empty() {
        let request = LocateBlocksRequest {
            block_ids: blocks.iter().map(|(block, _)| block.id).collect(),
            to_write: true,
            with_content: false,
        };
        let located = files.client().locate_blocks(request).await?;
        // A block may have been deleted meanwhile.
        let needed = blocks
            .drain(..)
            .zip(located)
            .filter(|((block, _), located)| located.size == u64::from(block.length));
        let stores = needed.map(|((block, content), located)| async move {
            let stored = files.store(&located, located.locations.len() as u32, content.clone());
            (block, stored.await, content)
        });
        for (block, stored, content) in join_all(stores.collect::<Vec<_>>()).await {
            match stored {
                Ok(missing) => {
                    degraded.fetch_add(missing.min(1), Ordering::Relaxed);
                    written.lock().unwrap_or_else(PoisonError::into_inner).push(block);
                }
                Err(error @ TransferError::Damaged(_)) => return Err(Error::NotMoved(error.to_string())),
                Err(error) if begun.elapsed() > PLACED_ANEW => {
                    return Err(Error::NotMoved(error.to_string()));
                }
                Err(_) => blocks.push((block, content)),
            }
        }
        if !blocks.is_empty() {
            tokio::time::sleep(10 * REPORTS.1).await;
            blocks.sort_unstable_by_key(|(block, _)| block.id);
            let failed = blocks.iter().map(|(block, _)| *block).collect();
            let lost = place_lost(files.client(), manifest, failed, false).await?;
            degraded.fetch_add(blocks.len() - lost.len(), Ordering::Relaxed);
            blocks.retain(|(block, _)| lost.iter().any(|lost| lost.id == block.id));
        }
    }
    Ok(())
}

/// Waits until the DataServers have reported the restored blocks to the leader. Before that, `fsck` would still report
/// the files as missing.
async fn await_reports(
    client: &Client,
    manifest: &Manifest,
    mut unreported: Vec<BundledBlock>,
) -> Result<()> {
    let begun = Instant::now();
    loop {
        unreported = place_lost(client, manifest, unreported, true).await?;
        match unreported.len() {
            0 => return Ok(()),
            count if begun.elapsed() > REPORTS.0 => {
                return Err(Error::NotMoved(format!(
                    "no DataServer reports {count} blocks that were stored: try again"
                )));
            }
            _ => tokio::time::sleep(REPORTS.1).await,
        }
    }
}
