//! Whose past goes first when space is short. The leader's upkeep reads the past in slices, and asks here.
//!
//! A quota does not count the past, so a directory that is overwritten all the time would push out the past of all others. A
//! past entry belongs to the nearest directory with a quota above it. Such a directory is *heavy* if its past is larger than its
//! quota, or than all other past together. The oldest past of heavy directories goes before any other.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::ids::InodeId;

use super::expiry::can_expire_early;
use crate::domain::state::{Change, PastEntry, Quota};
use crate::domain::tables::{ExpiryKey, ReadTables};
use crate::domain::tree::quotas::quotas_above;

/// Heavy directories must have one part in so many of the past. Less would not make room soon enough.
const PARTS_OF_PAST: u64 = 10;

/// The most directories whose owners are remembered.
const MAX_REMEMBERED: usize = 100_000;

/// What is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Space on the DataServers.
    Blocks,
    /// Room for the state of the MetaServers.
    Records,
}

/// A past entry that can expire early.
#[derive(Debug)]
pub struct Share {
    /// The entry.
    pub key: ExpiryKey,
    /// The nearest directory with a quota above it, and the limit of that quota for what is short.
    pub owner: Option<(InodeId, Option<u64>)>,
    /// What it takes of what is short: bytes, or records.
    pub weight: u64,
}

/// Reads the past in the order of expiry.
#[derive(Debug)]
pub struct Shares {
    shortage: Shortage,
    /// The last entry that was read.
    position: Option<ExpiryKey>,
    owners: BTreeMap<InodeId, Option<(InodeId, Quota)>>,
}

impl Shares {
    /// Begins with the oldest entry.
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
    /// Those of the tables.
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
        let record = match past.entry.is_directory() {
            true => tables.directory(past.entry.inode)?,
            false => None,
        };
        let deleted = record.filter(|record| record.deleted == Some(past.until));
        let below = deleted.map(|record| record.totals).unwrap_or_default();
        Ok(match (self.shortage, past.ended_by) {
            (Shortage::Records, _) => below.files.saturating_add(1),
            (Shortage::Blocks, Change::Deleted | Change::Replaced) => {
                below.bytes.saturating_add(past.entry.size)
            }
            // Its content lives on.
            (Shortage::Blocks, Change::Renamed | Change::Modified) => 0,
        })
    }
}

/// The past of each directory with a quota, and all past together.
#[derive(Debug, Default)]
pub struct Sums {
    all: u64,
    owners: BTreeMap<(InodeId, Option<u64>), u64>,
}

impl Sums {
    /// Counts an entry.
    pub fn add(&mut self, share: &Share) {
        self.all = self.all.saturating_add(share.weight);
        if let Some(owner) = share.owner {
            let sum = self.owners.entry(owner).or_default();
            *sum = sum.saturating_add(share.weight);
        }
    }

    /// The directories whose past goes first, and its weight. `None`: the oldest past goes, whose ever it is.
    pub fn heavy(&self) -> Option<(BTreeSet<InodeId>, u64)> {
        let (mut heavy, mut weight) = (BTreeSet::new(), 0_u64);
        for (&(directory, limit), &sum) in &self.owners {
            if limit.is_some_and(|limit| sum > limit) || sum > self.all / 2 {
                heavy.insert(directory);
                weight = weight.saturating_add(sum);
            }
        }
        (weight > self.all / PARTS_OF_PAST).then_some((heavy, weight))
    }
}
