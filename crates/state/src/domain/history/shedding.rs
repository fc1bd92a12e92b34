//! Frees content of the history when the DataServers are short of space. The leader's upkeep chooses the entries with a
//! [`Ranking`], and `shed` frees them.
//!
//! The largest history goes first. The choice begins at the root, and always enters the directory or the name whose
//! history holds most bytes. There it takes the oldest entry. So neither one huge file nor a tree of many small files
//! costs other files their undo.
//!
//! A file that loses its content keeps its history entry, so its neighbours stay readable at every moment.
//!
//! Invariants:
//!
//! - An entry loses its content only if that frees space.
//! - A read of such an entry fails. It never returns other content.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use minfs_proto::ids::InodeId;

use super::expiry::{can_expire_early, each_entry, expire_directory};
use super::holdings::{Holding, Holdings};
use crate::domain::blocks::pieces::remove_references;
use crate::domain::command::Applied;
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};

/// A ranking stops at this many entries, which take about 200 MB of memory.
const MAX_RANKED: usize = 1_000_000;

/// The history may always use `1 / PARTS_OF_ROOM` of the space that would be free without it.
const PARTS_OF_ROOM: u64 = 4;

/// A history of up to `1 / PARTS_OF_CAPACITY` of the disks, and up to `NEGLIGIBLE` bytes, stays even on a full disk.
/// Freeing it would not let anybody go on working.
const PARTS_OF_CAPACITY: u64 = 200;
const NEGLIGIBLE: u64 = 64 << 20;

/// The space of the DataServers, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The free space.
    pub free: u64,
    /// The size of the disks.
    pub capacity: u64,
    /// How much more should be free.
    pub missing: u64,
}

impl Space {
    /// Returns how many bytes to free, of a history that holds `held` bytes on the disks.
    pub fn to_free(self, held: u64) -> u64 {
        let negligible = (self.capacity / PARTS_OF_CAPACITY).min(NEGLIGIBLE);
        let allowed = (self.free.saturating_add(held) / PARTS_OF_ROOM).max(negligible);
        held.saturating_sub(allowed).min(self.missing)
    }
}

/// Frees the content of `entries`, or of as many of them as the work budget allows.
pub(crate) fn shed<T: Tables>(tables: &mut T, now: i64, entries: &[ExpiryKey]) -> Result<Applied, T::Error> {
    each_entry(tables, entries, |tables, key| {
        let mut counters = tables.counters()?;
        let Some(mut past) = can_expire_early(tables, key)?.filter(|_| !counters.adoption.is_pending())
        else {
            return Ok(());
        };
        // This refuses new snapshots of the moments with a gap, and reads in a directory whose record is gone.
        counters.latest_horizon = counters.latest_horizon.max(key.until);
        tables.put_counters(counters)?;
        if past.entry.is_directory() {
            return match tables.directory(past.entry.inode)? {
                Some(record) if record.deleted == Some(key.until) => {
                    expire_directory(tables, past.entry.inode, key.until)
                }
                Some(_) | None => Ok(()),
            };
        }
        remove_references(tables, now, &past.entry)?;
        past.entry.set_content(Vec::new(), false);
        past.role.no_version = true;
        tables.put_past(key.directory, &key.name, &past)
    })
}

/// A directory, or a name in it.
#[derive(Debug, Default)]
struct Branch {
    parent: usize,
    /// The bytes that the history below it holds on the disks.
    bytes: u64,
    /// The directories and names in a directory, each after its `bytes`.
    children: BTreeSet<(u64, usize)>,
    /// The holdings of a name that free something, oldest first.
    holdings: VecDeque<usize>,
}

/// The content that only the history holds, as a tree of directories and names.
#[derive(Debug)]
pub struct Ranking {
    scan: Holdings,
    holdings: Vec<Holding>,
    /// The first branch is the root.
    branches: Vec<Branch>,
    /// The branch of each name, and of each directory under the empty name.
    numbers: BTreeMap<(InodeId, String), usize>,
}

impl Default for Ranking {
    fn default() -> Self {
        Ranking {
            scan: Holdings::new(false),
            holdings: Vec::new(),
            branches: vec![Branch::default()],
            numbers: BTreeMap::from([((InodeId::ROOT, String::new()), 0)]),
        }
    }
}

impl Ranking {
    /// Reads the next part of the history. Returns whether more is to be read.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(&mut self, tables: &T) -> Result<bool, T::Error> {
        let known = self.holdings.len();
        let has_more = self.scan.read(tables, &mut self.holdings)?;
        for number in known..self.holdings.len() {
            let Holding { key, freed } = &self.holdings[number];
            let bytes = freed.on_disks;
            if bytes > 0 {
                let branch = self.branch_of(tables, (key.directory, key.name.clone()))?;
                self.branches[branch].holdings.push_back(number);
                self.resize(branch, |old| old + bytes);
            }
        }
        Ok(has_more && !self.is_partial())
    }

    /// Returns whether the history has too many entries to rank them all.
    pub fn is_partial(&self) -> bool {
        self.holdings.len() >= MAX_RANKED
    }

    /// Returns the bytes that the history holds on the disks.
    pub fn held(&self) -> u64 {
        self.branches[0].bytes
    }

    /// Chooses entries that together free at least `missing` bytes, if the history holds that much.
    pub fn choose(mut self, mut missing: u64) -> Vec<ExpiryKey> {
        let mut chosen = BTreeSet::new();
        while missing > 0 && self.held() > 0 {
            let mut branch = 0;
            while let Some(&(_, largest)) = self.branches[branch].children.last() {
                branch = largest;
            }
            let Some(oldest) = self.branches[branch].holdings.pop_front() else {
                break;
            };
            let bytes = self.holdings[oldest].freed.on_disks;
            self.resize(branch, |old| old - bytes);
            missing = missing.saturating_sub(bytes);
            let mut needed = vec![oldest];
            while let Some(number) = needed.pop() {
                if chosen.insert(number) {
                    needed.extend(self.holdings[number].freed.sharers.iter().map(|it| *it as usize));
                }
            }
        }
        Vec::from_iter(chosen.into_iter().map(|number| self.holdings[number].key.clone()))
    }

    /// Returns the branch of a name, and creates it and those above it if they are missing.
    fn branch_of<T: ReadTables>(
        &mut self,
        tables: &T,
        mut place: (InodeId, String),
    ) -> Result<usize, T::Error> {
        let mut missing = Vec::new();
        let mut parent = loop {
            if let Some(&number) = self.numbers.get(&place) {
                break number;
            }
            let above = if place.1.is_empty() {
                tables
                    .directory(place.0)?
                    .map_or(InodeId::ROOT, |record| record.parent)
            } else {
                place.0
            };
            missing.push(std::mem::replace(&mut place, (above, String::new())));
        };
        for place in missing.into_iter().rev() {
            self.branches.push(Branch {
                parent,
                ..Branch::default()
            });
            parent = self.branches.len() - 1;
            self.numbers.insert(place, parent);
        }
        Ok(parent)
    }

    /// Changes the bytes of `branch` and of all branches above it.
    fn resize(&mut self, mut branch: usize, change: impl Fn(u64) -> u64) {
        loop {
            let Branch { parent, bytes, .. } = self.branches[branch];
            self.branches[branch].bytes = change(bytes);
            if branch == 0 {
                return;
            }
            let siblings = &mut self.branches[parent].children;
            siblings.remove(&(bytes, branch));
            siblings.insert((change(bytes), branch));
            branch = parent;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_gives_way_only_as_far_as_that_helps() {
        const MB: u64 = 1_000_000;
        for (free, missing, held, to_free) in [
            (260, 40, 1, 0),
            (260, 40, 80, 0),
            (260, 40, 100, 10),
            (260, 40, 900, 40),
            (0, 300, 10, 0),
            (0, 300, 400, 300),
        ] {
            let space = Space {
                free: free * MB,
                capacity: 2000 * MB,
                missing: missing * MB,
            };
            assert_eq!(space.to_free(held * MB), to_free * MB, "{free} free, {held} held");
        }
    }
}
