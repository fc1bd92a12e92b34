//! Decides which directories lose their history first when space is short. The leader's upkeep scans the history in
//! small batches with this module.
//!
//! Quotas do not count the history, so a directory whose files are overwritten all the time could push out the history
//! of all other directories. To prevent that, each history entry is attributed to its *owner*: the nearest ancestor
//! directory that has a quota. An owner is *heavy* if its history is larger than its quota, or larger than all other
//! history together. The oldest history of heavy directories expires before any other history.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::ids::InodeId;

use super::expiry::can_expire_early;
use crate::domain::state::{Change, PastEntry, Quota};
use crate::domain::tables::{ExpiryKey, ReadTables};
use crate::domain::tree::quotas::quotas_above;

/// Directories with an oversized history lose their history first only if together they hold more than
/// `1 / PARTS_OF_PAST` of the whole history. A smaller share would not free space quickly enough.
const PARTS_OF_PAST: u64 = 10;

/// The maximum number of directories in the cache `Shares::owners`.
const MAX_REMEMBERED: usize = 100_000;

/// The resource that is running out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Space on the DataServers.
    Blocks,
    /// Space in the MetaServers' database.
    Records,
}

/// A history entry that can expire early.
#[derive(Debug)]
pub struct Share {
    /// The key of the history entry.
    pub key: ExpiryKey,
    /// The nearest ancestor directory with a quota, and that quota's limit for the scarce resource (bytes or files).
    pub owner: Option<(InodeId, Option<u64>)>,
    /// How much of the scarce resource the entry uses, in bytes or in records.
    pub weight: u64,
}

/// A scan over the history entries, in the order in which they expire.
#[derive(Debug)]
pub struct Shares {
    shortage: Shortage,
    /// The last entry that was read.
    position: Option<ExpiryKey>,
    owners: BTreeMap<InodeId, Option<(InodeId, Quota)>>,
}

impl Shares {
    /// Creates a scan that starts at the oldest history entry.
    pub fn new(shortage: Shortage) -> Self {
        Shares {
            shortage,
            position: None,
            owners: BTreeMap::new(),
        }
    }

    /// Reads up to `limit` more entries. Returns whether there may be more.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(
        &mut self,
        tables: &T,
        limit: usize,
        mut visit: impl FnMut(Share),
    ) -> Result<bool, T::Error> {
        for _ in 0..limit {
            let position = self
                .position
                .take()
                .map_or_else(|| tables.expiry_position(), Ok)?;
            let Some(key) = tables.next_to_expire(&position)? else {
                return Ok(false);
            };
            self.position = Some(key.clone());
            if let Some(past) = can_expire_early(tables, &key)? {
                let limit = |quota: Quota, shortage| match shortage {
                    Shortage::Blocks => quota.bytes,
                    Shortage::Records => quota.files,
                };
                let owner = self.owner(tables, key.directory)?;
                let owner = owner.map(|(inode, quota)| (inode, limit(quota, self.shortage)));
                let weight = self.weight(tables, &past)?;
                visit(Share { key, owner, weight });
            }
        }
        Ok(true)
    }

    fn owner<T: ReadTables>(
        &mut self,
        tables: &T,
        directory: InodeId,
    ) -> Result<Option<(InodeId, Quota)>, T::Error> {
        if let Some(known) = self.owners.get(&directory) {
            return Ok(*known);
        }
        if self.owners.len() >= MAX_REMEMBERED {
            self.owners.clear();
        }
        let nearest = quotas_above(tables, directory)?.into_iter().next();
        Ok(*self
            .owners
            .entry(directory)
            .or_insert(nearest.map(|(inode, record)| (inode, record.quota))))
    }

    fn weight<T: ReadTables>(&self, tables: &T, past: &PastEntry) -> Result<u64, T::Error> {
        let record = if past.entry.is_directory() {
            tables.directory(past.entry.inode)?
        } else {
            None
        };
        let deleted = record.filter(|record| record.deleted == Some(past.until));
        let below = deleted.map(|record| record.totals).unwrap_or_default();
        Ok(match (self.shortage, past.ended_by) {
            (Shortage::Records, _) => below.files.saturating_add(1),
            (Shortage::Blocks, Change::Deleted | Change::Replaced) => {
                below.bytes.saturating_add(past.entry.size)
            }
            // A later entry still uses the same blocks, so expiring this entry frees no space.
            (Shortage::Blocks, Change::Renamed | Change::Modified) => 0,
        })
    }
}

/// The size of the history of each directory with a quota, and the size of the whole history.
#[derive(Debug, Default)]
pub struct Sums {
    all: u64,
    owners: BTreeMap<(InodeId, Option<u64>), u64>,
}

impl Sums {
    /// Adds a history entry to the sums.
    pub fn add(&mut self, share: &Share) {
        self.all = self.all.saturating_add(share.weight);
        if let Some(owner) = share.owner {
            let sum = self.owners.entry(owner).or_default();
            *sum = sum.saturating_add(share.weight);
        }
    }

    /// Returns the quota directories whose history expires first, because it exceeds their quota or half of the whole
    /// history. Also returns the total size of their history. Returns `None` if the oldest history should expire
    /// regardless of its directory.
    pub fn heavy(&self) -> Option<(BTreeSet<InodeId>, u64)> {
        let mut heavy = BTreeSet::new();
        let mut weight = 0_u64;
        for (&(directory, limit), &sum) in &self.owners {
            if limit.is_some_and(|limit| sum > limit) || sum > self.all / 2 {
                heavy.insert(directory);
                weight = weight.saturating_add(sum);
            }
        }
        (weight > self.all / PARTS_OF_PAST).then_some((heavy, weight))
    }
}
