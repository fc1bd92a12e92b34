//! Copies the blocks that the backup location lacks from the DataServers into new bundles.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use minfs_client::files::Files;
use minfs_proto::admin::LocateBlocksRequest;

use super::bundle::{self, BundledBlock, MAX_BLOCKS, MAX_BYTES};
use super::index::{Index, IndexEntry, NO_BUNDLE};
use super::{BUNDLES, Progress};
use crate::cipher::Cipher;
use crate::{BackupLocation, Result, blocking};

/// How long the copy keeps retrying unreadable blocks, counted from the first failure. This is enough for a DataServer
/// to restart.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(250);

/// Copies the missing blocks for one backup.
pub(super) struct Copier<'a> {
    pub place: &'a BackupLocation,
    pub files: Arc<Files>,
    pub cipher: Cipher,
    /// The folder in which the new bundles are created.
    pub folder: String,
    pub progress: &'a dyn Progress,
    pub first_failure: OnceLock<Instant>,
    /// The number of the next new bundle.
    pub next_bundle: AtomicUsize,
}

/// The result of copying blocks.
#[derive(Default)]
pub(super) struct Copied {
    /// The number of content bytes that were copied.
    pub bytes: u64,
    pub blocks: u64,
    /// The blocks that the cluster has deleted meanwhile.
    pub gone: Vec<u64>,
    /// The blocks that still exist in the cluster, but could not be read.
    pub unreadable: Vec<u64>,
    /// The error message for one of the unreadable blocks.
    pub why: String,
}

impl Copier<'_> {
    /// Copies each block of `index` that is not in a bundle yet, and records its new bundle in `index`.
    pub async fn copy(&self, index: &mut Index) -> Result<Copied> {
        let lacking = index.entries.iter().filter(|entry| entry.bundle == NO_BUNDLE);
        let groups = groups(lacking.map(|entry| entry.block));
        let first = self.next_bundle.fetch_add(groups.len(), Ordering::Relaxed);
        self.progress
            .expect(groups.iter().flatten().map(|block| u64::from(block.length)).sum());
        let bundles = stream::iter(groups.into_iter().enumerate())
            .map(|(number, blocks)| self.fill(first + number, blocks));
        let mut bundles = bundles.buffer_unordered(BUNDLES).boxed();
        let mut all = Copied::default();
        while let Some((name, blocks, copied)) = bundles.try_next().await? {
            let size = bundle::size(&self.cipher, blocks.iter().map(|block| block.length));
            let bundle = index.add_bundle(name, size);
            for block in blocks {
                all.bytes += u64::from(block.length);
                all.blocks += 1;
                if let Some(at) = index.position(block.id) {
                    index.entries[at] = IndexEntry { block, bundle };
                }
            }
            all.gone.extend(copied.gone);
            all.unreadable.extend(copied.unreadable);
            all.why = all.why.max(copied.why);
        }
        Ok(all)
    }

    /// Reads the `wanted` blocks, and writes them as one bundle. Returns the bundle's name, the blocks that it
    /// contains, and the failures.
    async fn fill(
        &self,
        number: usize,
        wanted: Vec<BundledBlock>,
    ) -> Result<(String, Vec<BundledBlock>, Copied)> {
        let name = format!("{}/{number:06}", self.folder);
        let (mut read, copied) = self.read(wanted).await?;
        read.sort_unstable_by_key(|(block, _)| block.id);
        let blocks: Vec<_> = read.iter().map(|(block, _)| *block).collect();
        if !blocks.is_empty() {
            let cipher = self.cipher.clone();
            let object = name.clone();
            self.place
                .put(
                    &name,
                    blocking(move || bundle::encode(&cipher, &object, read)).await,
                )
                .await?;
        }
        Ok((name, blocks, copied))
    }

    /// Reads blocks from the cluster. After a failed read, the block is located again: it may have moved, may have been
    /// deleted, or may be inline content that only the MetaServers have.
    async fn read(&self, mut wanted: Vec<BundledBlock>) -> Result<(Vec<(BundledBlock, Vec<Bytes>)>, Copied)> {
        let mut read = Vec::with_capacity(wanted.len());
        let mut copied = Copied::default();
        for round in 0.. {
            let request = LocateBlocksRequest {
                block_ids: wanted.iter().map(|block| block.id).collect(),
                to_write: false,
                // The MetaServers still have recent small files, which spares a read from a DataServer for each.
                with_content: true,
            };
            let located = self.files.client().locate_blocks(request).await?;
            let before = wanted.len();
            let loads = wanted.drain(..).zip(located).map(|(block, located)| async move {
                if located.size != u64::from(block.length) {
                    return (block, None);
                }
                let loaded = self.files.clone().load(located).await;
                self.progress
                    .moved(loaded.as_ref().map_or(0, |_| block.length.into()));
                (block, Some(loaded))
            });
            let mut may_pass = false;
            for (block, loaded) in join_all(loads.collect::<Vec<_>>()).await {
                match loaded {
                    None => copied.gone.push(block.id),
                    Some(Ok((chunks, crc32c))) => read.push((BundledBlock { crc32c, ..block }, chunks)),
                    Some(Err(error)) => {
                        may_pass |= error.may_pass();
                        copied.why = error.to_string();
                        wanted.push(block);
                    }
                }
            }
            if wanted.is_empty() {
                copied.why.clear();
                break;
            }
            if round > 0 && wanted.len() == before {
                if !may_pass || self.first_failure.get_or_init(Instant::now).elapsed() > PATIENCE {
                    break;
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
        copied.unreadable = wanted.iter().map(|block| block.id).collect();
        Ok((read, copied))
    }
}

/// Divides blocks into bundles.
fn groups(blocks: impl Iterator<Item = BundledBlock>) -> Vec<Vec<BundledBlock>> {
    let mut groups = Vec::<Vec<BundledBlock>>::new();
    let mut bytes = 0;
    for block in blocks {
        bytes += u64::from(block.length);
        match groups.last_mut() {
            Some(last) if bytes <= MAX_BYTES && last.len() < MAX_BLOCKS => last.push(block),
            Some(_) | None => {
                groups.push(vec![block]);
                bytes = block.length.into();
            }
        }
    }
    groups
}
