//! Finds the blocks of a new backup that the backup location already contains, either in earlier backups or in the
//! bundles of interrupted backups.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use minfs_proto::admin::StoredBlocks;

use super::bundle::{BundledBlock, DAMAGED, folder, is_bundle};
use super::index::{Index, IndexEntry, NO_BUNDLE};
use super::lease::Lease;
use crate::{BackupLocation, Manifest, Result};

/// The number of bundle headers that are read concurrently.
const HEADERS: usize = 16;

/// The index of a backup that is being made.
#[derive(Default)]
pub(super) struct Draft {
    pub index: Index,
    /// The CRC-32C of each block for which the MetaServer has sent one.
    checksums: BTreeMap<u64, u32>,
}

impl Draft {
    /// Adds a range of blocks that the backup's metadata uses.
    pub fn add(&mut self, run: &StoredBlocks) {
        self.checksums
            .extend(run.crc32c.map(|crc32c| (run.first, crc32c)));
        let entries = (0..run.count).map(|at| IndexEntry {
            block: BundledBlock {
                id: run.first + at,
                written_ms: run.written_ms,
                length: run.size.saturating_sub(at * run.block_size).min(run.block_size) as u32,
                crc32c: 0,
            },
            bundle: NO_BUNDLE,
        });
        self.index
            .entries
            .extend(entries.filter(|entry| entry.block.length > 0));
    }

    /// Returns whether the MetaServer has sent a checksum for every block.
    pub fn is_sealed(&self) -> bool {
        self.checksums.len() >= self.index.entries.len()
    }

    /// Records that `bundle` contains the block `found`, if the new backup needs exactly this block and has no bundle
    /// for it yet.
    fn offer(&mut self, found: &BundledBlock, bundle: u32) {
        let Some(at) = self.index.position(found.id) else {
            return;
        };
        let entry = &mut self.index.entries[at];
        // The writer's checksum decides if it is known. An earlier backup may have copied a wrong replica, and the write time
        // of an inline block changes when it moves from the MetaServers to DataServers.
        let is_same = match self.checksums.get(&found.id) {
            Some(crc32c) => *crc32c == found.crc32c,
            None => found.written_ms == entry.block.written_ms && !StoredBlocks::is_inline(found.written_ms),
        };
        if is_same && found.length == entry.block.length && entry.bundle == NO_BUNDLE {
            (entry.block.crc32c, entry.bundle) = (found.crc32c, bundle);
        }
    }

    /// Takes the bundles of its blocks from a much larger index, and drops the blocks that it has unchanged.
    pub fn reduce_by(&mut self, known: &Index) {
        self.offer_from(known);
        self.index.entries.retain(|entry| {
            entry.bundle == NO_BUNDLE
                || known
                    .position(entry.block.id)
                    .is_none_or(|at| known.entries[at].block != entry.block)
        });
    }

    /// Takes the bundles of its blocks from `known`. The cost depends only on the size of this draft.
    pub fn offer_from(&mut self, known: &Index) {
        let mut numbers = BTreeMap::new();
        let found = Vec::from_iter(
            self.index
                .entries
                .iter()
                .filter_map(|entry| known.position(entry.block.id)),
        );
        for entry in found.into_iter().map(|at| known.entries[at]) {
            if let Some((name, size)) = known.bundles.get(entry.bundle as usize) {
                let bundle = *numbers
                    .entry(name)
                    .or_insert_with(|| self.index.add_bundle(name.clone(), *size));
                self.offer(&entry.block, bundle);
            }
        }
    }

    fn offer_all(&mut self, earlier: Index) {
        let first = self.index.bundles.len() as u32;
        for entry in earlier
            .entries
            .iter()
            .filter(|entry| (entry.bundle as usize) < earlier.bundles.len())
        {
            self.offer(&entry.block, first + entry.bundle);
        }
        self.index.bundles.extend(earlier.bundles);
        self.index.drop_unused_bundles();
    }
}

impl BackupLocation {
    /// Assigns existing bundles to the blocks of `draft` where possible. From then on, `lease` protects those bundles
    /// from sweeps.
    pub(super) async fn reuse(&self, lease: &Lease<'_>, new: &Manifest, draft: &mut Draft) -> Result<()> {
        let own = new.folder();
        let cipher = self.cipher_of(new)?;
        let newest = self.offer_earlier(new, draft).await?;
        // Bundles that are newer than the newest backup belong to an interrupted or running backup, so no index lists
        // them. An interrupted step leaves such bundles in the folder of the newest backup.
        // If the newest backup is dated in the future, the names do not show the order, so consider all bundles.
        let is_newer = |folder: &str| {
            newest
                .as_deref()
                .is_none_or(|newest| folder >= newest || newest > own.as_str())
        };
        let mut unlisted: BTreeSet<_> = self.objects(folder(&own)).await?.into_keys().collect();
        unlisted.retain(|object| is_bundle(object) && is_newer(folder(object)));
        let listed = draft.index.bundles.iter().map(|(name, _)| name);
        listed.clone().for_each(|name| _ = unlisted.remove(name));
        lease
            .announce(listed.chain(&unlisted).cloned().collect(), Vec::new())
            .await?;

        // Read the leases before listing the objects. A sweep releases its lease after its last change, so each change
        // shows up in one of the two.
        let doomed = lease.others().await?.doomed;
        let objects = self.objects(folder(&own)).await?;
        let size = |name: &String| {
            let is_bad = doomed.contains(name) || objects.contains_key(&format!("{name}{DAMAGED}"));
            objects.get(name).filter(|_| !is_bad).map(|object| object.size)
        };
        let mut is_unchanged = Vec::new();
        for (name, before) in &draft.index.bundles {
            is_unchanged.push(size(name) == Some(*before));
            unlisted.extend((size(name) != Some(*before)).then(|| name.clone()));
        }
        for entry in &mut draft.index.entries {
            if is_unchanged.get(entry.bundle as usize) == Some(&false) {
                entry.bundle = NO_BUNDLE;
            }
        }
        unlisted.retain(|name| size(name).is_some());
        let cipher = &cipher;
        let headers =
            stream::iter(unlisted).map(|name| async move { (self.header(cipher, &name).await, name) });
        let mut headers = headers.buffered(HEADERS).boxed();
        while let Some((header, name)) = headers.next().await {
            // Skip a bundle that is damaged, or encrypted with another key.
            let Ok(Ok((header, size))) = header else { continue };
            let bundle = draft.index.add_bundle(name, size);
            header.blocks(size).for_each(|block| draft.offer(block, bundle));
        }
        Ok(())
    }

    /// Reuses blocks from the indexes of earlier backups, starting with the newest. Returns the folder of the newest
    /// readable backup.
    async fn offer_earlier(&self, new: &Manifest, draft: &mut Draft) -> Result<Option<String>> {
        let mut earlier = self.manifests().await?;
        earlier.retain(|old| {
            old.content.is_some()
                && old.key_id == new.key_id
                && folder(&old.folder()) == folder(&new.folder())
        });
        let mut newest = None;
        for old in earlier.iter().rev() {
            // Skip a backup that is damaged, or has just been deleted.
            let Ok(index) = async { self.index(&self.last_step(old, None).await?.0).await }.await else {
                continue;
            };
            draft.offer_all(index);
            newest.get_or_insert_with(|| old.folder());
            // Stop at a complete backup from the cluster's current epoch (made since its last restore or recovery).
            // Otherwise keep looking: a cluster that was restored from an older backup uses blocks that only older
            // backups contain.
            if old.cluster == new.cluster && old.unreadable_files() == 0 {
                break;
            }
        }
        Ok(newest)
    }
}
