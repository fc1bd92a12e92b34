//! The index of a backup, which lists all of its blocks and the bundle that contains each block.

use bytes::{Buf, BufMut};
use minfs_proto::admin::StoredBlocks;
use xxhash_rust::xxh3::xxh3_64;

use super::Damage;
use super::bundle::{BundledBlock, is_bundle};
use super::{FORMAT, FORMAT_WITH_STEPS};
use crate::cipher::NOT_AUTHENTIC;
use crate::{BackupLocation, Error, Manifest, Result};

const MAGIC: &[u8; 8] = b"MINFSI01";

/// The value of [`IndexEntry::bundle`] for a block that is not in any bundle.
pub(super) const NO_BUNDLE: u32 = u32::MAX;

/// A block of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexEntry {
    pub block: BundledBlock,
    /// The position of the block's bundle in [`Index::bundles`].
    pub bundle: u32,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Index {
    /// The path of each bundle in the backup location, and the bundle's size when the backup was made.
    pub bundles: Vec<(String, u64)>,
    /// The blocks, sorted by block number.
    pub entries: Vec<IndexEntry>,
}

impl Index {
    pub fn position(&self, block: u64) -> Option<usize> {
        self.entries
            .binary_search_by_key(&block, |entry| entry.block.id)
            .ok()
    }

    pub fn bundle_of(&self, entry: &IndexEntry) -> Option<&str> {
        self.bundles
            .get(entry.bundle as usize)
            .map(|(name, _)| name.as_str())
    }

    /// Returns the checksum of `block`, if it is in a bundle.
    pub fn crc32c(&self, block: u64) -> Option<u32> {
        let entry = &self.entries[self.position(block)?];
        (entry.bundle != NO_BUNDLE).then_some(entry.block.crc32c)
    }

    /// Removes the sorted `blocks` from the index, because they are not what their writers sent. Returns the damage of
    /// each of these bundles.
    pub fn take_wrong(&mut self, blocks: &[u64]) -> Vec<Damage> {
        let (bundles, _) = self.by_bundle(|block| blocks.binary_search(&block).is_ok());
        self.entries
            .retain(|entry| blocks.binary_search(&entry.block.id).is_err());
        let damage = bundles.into_iter().map(|(name, blocks)| {
            let what = format!(
                "is damaged: block {} does not match its writer's checksum",
                blocks[0].id
            );
            Damage::new(Some(&name), what, blocks.iter().map(|block| block.id).collect())
        });
        damage.collect()
    }

    pub fn add_bundle(&mut self, name: String, size: u64) -> u32 {
        self.bundles.push((name, size));
        self.bundles.len() as u32 - 1
    }

    /// Adds the entries of `later`, which replace those for the same blocks. A bundle may then be listed twice, until
    /// [`Self::drop_unused_bundles`] is called.
    pub fn merge(&mut self, later: Index) {
        let first = self.bundles.len() as u32;
        self.bundles.extend(later.bundles);
        let mut new = Vec::new();
        for mut entry in later.entries {
            entry.bundle = entry.bundle.saturating_add(first);
            match self.position(entry.block.id) {
                Some(at) => self.entries[at] = entry,
                None => new.push(entry),
            }
        }
        if let Some(lowest) = new.first() {
            // New blocks usually have the highest numbers, so only a short end needs sorting.
            let sorted = self
                .entries
                .partition_point(|entry| entry.block.id < lowest.block.id);
            self.entries.extend(new);
            self.entries[sorted..].sort_by_key(|entry| entry.block.id);
        }
    }

    /// Groups the `wanted` blocks by the name of their bundle. Also returns the numbers of the wanted blocks that are
    /// in no bundle.
    pub fn by_bundle(&self, wanted: impl Fn(u64) -> bool) -> (Vec<(String, Vec<BundledBlock>)>, Vec<u64>) {
        let mut bundles: Vec<_> = self
            .bundles
            .iter()
            .map(|(name, _)| (name.clone(), Vec::new()))
            .collect();
        let mut lacking = Vec::new();
        for entry in self.entries.iter().filter(|entry| wanted(entry.block.id)) {
            match bundles.get_mut(entry.bundle as usize) {
                Some((_, blocks)) => blocks.push(entry.block),
                None => lacking.push(entry.block.id),
            }
        }
        bundles.retain(|(_, blocks)| !blocks.is_empty());
        (bundles, lacking)
    }

    /// Removes the bundles that no entry refers to, and renumbers the others.
    pub fn drop_unused_bundles(&mut self) {
        let before = std::mem::take(&mut self.bundles);
        let mut numbers = vec![None; before.len()];
        let mut by_name = std::collections::HashMap::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.bundle != NO_BUNDLE) {
            let old = entry.bundle as usize;
            entry.bundle = *numbers[old].get_or_insert_with(|| {
                *by_name.entry(&before[old]).or_insert_with(|| {
                    self.bundles.push(before[old].clone());
                    self.bundles.len() as u32 - 1
                })
            });
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32(self.bundles.len() as u32);
        for (name, size) in &self.bundles {
            bytes.put_u16(name.len() as u16);
            bytes.put_slice(name.as_bytes());
            bytes.put_u64(*size);
        }
        bytes.reserve_exact(self.entries.len() * (BundledBlock::BYTES + 4));
        for entry in &self.entries {
            entry.block.encode(&mut bytes);
            bytes.put_u32(entry.bundle);
        }
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Index> {
        let mut bytes = bytes.strip_prefix(MAGIC)?;
        let mut index = Index::default();
        for _ in 0..bytes.try_get_u32().ok()? {
            let length = bytes.try_get_u16().ok()?;
            let name = str::from_utf8(bytes.split_off(..length as usize)?).ok()?;
            if !is_bundle(name) || !name.starts_with("content/") || name.contains("..") {
                return None;
            }
            index.add_bundle(name.to_owned(), bytes.try_get_u64().ok()?);
        }
        index
            .entries
            .reserve_exact(bytes.len() / (BundledBlock::BYTES + 4));
        while !bytes.is_empty() {
            let block = BundledBlock::decode(&mut bytes)?;
            let bundle = bytes.try_get_u32().ok()?;
            index.entries.push(IndexEntry { block, bundle });
        }
        index
            .entries
            .is_sorted_by(|a, b| a.block.id < b.block.id)
            .then_some(index)
    }
}

fn checksum(bytes: &[u8]) -> String {
    format!("{:016x}", xxh3_64(bytes))
}

impl BackupLocation {
    /// Writes the index of a backup. Returns its checksum.
    pub(super) async fn put_index(&self, manifest: &Manifest, index: &Index) -> Result<String> {
        let object = format!("{}/index", manifest.folder());
        let bytes = index.encode();
        let checksum = checksum(&bytes);
        self.put(
            &object,
            self.cipher_of(manifest)?.seal(&object, vec![bytes.into()]),
        )
        .await?;
        Ok(checksum)
    }

    /// Returns the sorted blocks that the metadata of a backup use, and that the backup does not contain.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub async fn lacking_blocks(&self, manifest: &Manifest) -> Result<Vec<u64>> {
        let mut entries = self.index(manifest).await?.entries;
        // An inline block is not lacking: its content is in the backup's metadata.
        entries.retain(|entry| entry.bundle == NO_BUNDLE && !StoredBlocks::is_inline(entry.block.written_ms));
        Ok(entries.into_iter().map(|entry| entry.block.id).collect())
    }

    /// Reads the index of a backup with content. That of a step also has the blocks of the earlier steps.
    pub(super) async fn index(&self, manifest: &Manifest) -> Result<Index> {
        let mut index = self.stored_index(manifest.base()).await?;
        if let Some(step) = &manifest.step {
            self.add_indexes(step, &mut index).await?;
        }
        Ok(index)
    }

    async fn stored_index(&self, manifest: &Manifest) -> Result<Index> {
        let name = &manifest.name;
        let version = &manifest.version;
        let Some(content) = manifest
            .content
            .as_ref()
            .filter(|content| [FORMAT, FORMAT_WITH_STEPS].contains(&content.format))
        else {
            return Err(Error::Usage(format!(
                "this program cannot read the content of {name}: use version {version}"
            )));
        };
        let object = format!("{}/index", manifest.folder());
        let cipher = self.cipher_of(manifest)?;
        let damaged = |what: &str| Error::damaged(name, format!("its index {what}"));
        let sealed = self.get(&object).await?.ok_or_else(|| damaged("is missing"))?;
        let bytes = cipher
            .open(&object, sealed)
            .ok_or_else(|| damaged(NOT_AUTHENTIC))?;
        if checksum(&bytes) != content.index_checksum {
            return Err(damaged("does not match its checksum"));
        }
        Index::decode(&bytes).ok_or_else(|| damaged("is invalid"))
    }
}
