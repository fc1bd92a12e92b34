//! Finds the blocks of a new backup that the place has already: in earlier backups, and in the bundles of interrupted ones.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use minfs_proto::admin::StoredBlocks;

use super::bundle::{DAMAGED, Stored, folder, is_bundle};
use super::index::{Entry, Index, NO_BUNDLE};
use super::lease::Lease;
use crate::{Manifest, Place, Result};

/// How many headers are read at once.
const HEADERS: usize = 16;

/// The index of a backup that is being made.
#[derive(Default)]
pub(super) struct Draft {
    pub index: Index,
    /// The CRC-32C of the blocks for which the MetaServer has told it.
    checksums: BTreeMap<u64, u32>,
}

impl Draft {
    /// Adds the next blocks of the state.
    pub fn add(&mut self, run: &StoredBlocks) {
        self.checksums
            .extend(run.crc32c.map(|crc32c| (run.first, crc32c)));
        let entries = (0..run.count).map(|at| Entry {
            block: Stored {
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

    /// Uses a block of this bundle, if it is one that the backup still lacks.
    fn offer(&mut self, found: &Stored, bundle: u32) {
        let Some(at) = self.index.position(found.id) else {
            return;
        };
        let entry = &mut self.index.entries[at];
        // The time of an inline block changes when DataServers get it.
        let is_same = match self.checksums.get(&found.id) {
            Some(crc32c) => *crc32c == found.crc32c,
            None => found.written_ms == entry.block.written_ms && !StoredBlocks::is_inline(found.written_ms),
        };
        if is_same && found.length == entry.block.length && entry.bundle == NO_BUNDLE {
            (entry.block.crc32c, entry.bundle) = (found.crc32c, bundle);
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

impl Place {
    /// Gives the blocks of `draft` the bundles that have them. The lease keeps those from then on.
    pub(super) async fn reuse(&self, lease: &Lease<'_>, new: &Manifest, draft: &mut Draft) -> Result<()> {
        let (own, cipher) = (new.folder(), self.cipher_of(new)?);
        let newest = self.offer_earlier(new, draft).await?;
        // Bundles that are newer than the newest backup are of one that was interrupted, or is being made. After a clock was
        // ahead, the names do not tell.
        let is_newer = |folder: &str| {
            newest
                .as_deref()
                .is_none_or(|newest| folder > newest || newest > own.as_str())
        };
        let mut unlisted: BTreeSet<_> = self.objects(folder(&own)).await?.into_keys().collect();
        unlisted.retain(|object| is_bundle(object) && is_newer(folder(object)));
        let listed = draft.index.bundles.iter().map(|(name, _)| name);
        lease
            .announce(listed.chain(&unlisted).cloned().collect(), Vec::new())
            .await?;

        // In this order: a sweep ends its lease after its last change.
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
            // It may be damaged, or have another key.
            let Ok(Ok((header, size))) = header else { continue };
            let bundle = draft.index.add_bundle(name, size);
            header.blocks(size).for_each(|block| draft.offer(block, bundle));
        }
        Ok(())
    }

    /// Offers the blocks of the newest backup. Returns its folder.
    async fn offer_earlier(&self, new: &Manifest, draft: &mut Draft) -> Result<Option<String>> {
        let mut earlier = self.manifests().await?;
        earlier.retain(|old| {
            old.content.is_some()
                && old.key_id == new.key_id
                && folder(&old.folder()) == folder(&new.folder())
        });
        let mut newest = None;
        for old in earlier.iter().rev() {
            // It may be damaged, or have been deleted a moment ago.
            let Ok(index) = self.index(old).await else {
                continue;
            };
            draft.offer_all(index);
            newest.get_or_insert_with(|| old.folder());
            // A cluster that was restored from an older backup has blocks that only older ones have.
            if old.cluster == new.cluster && old.unreadable_files() == 0 {
                break;
            }
        }
        Ok(newest)
    }
}
