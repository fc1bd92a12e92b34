//! Finds the content that only the history holds. `shedding` frees such content, and `minfs du` shows its size. `apply`
//! does not use this module.
//!
//! The size of a history entry says little, because entries share blocks with current files, with copies and with each
//! other. So a scan counts the references that it meets. When it has met all references of a block run, nothing else
//! holds that run. Its bytes count for the entry that ended last.
//!
//! Invariant: each stored byte counts at most once.

use std::collections::BTreeMap;

use minfs_proto::ids::{BlockId, InodeId};

use super::expiry::can_expire_early;
use super::lineage::past_at;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::state::{Entry, PastEntry, Storage, UsedRun, WriteState};
use crate::domain::tables::{ExpiryKey, ReadTables};

/// About how many records one call reads.
const SLICE: usize = 20_000;

/// How many children of a deleted directory are read at once.
const PAGE: usize = 256;

/// The content that becomes free without one entry and some earlier ones.
#[derive(Debug, Default)]
pub struct Freed {
    /// The size of the content, in bytes.
    pub bytes: u64,
    /// The size of its replicas or shards, in bytes.
    pub on_disks: u64,
    /// The numbers of the earlier entries that share the content.
    pub sharers: Vec<u32>,
}

/// Counts the references of a set of entries to block runs.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// For each run that has references which were not met yet, the number of an entry for each one that was met.
    shared: BTreeMap<BlockId, Vec<u32>>,
    /// How many records were read.
    pub(super) work: usize,
}

impl Tally {
    /// Counts the references of `entry`, which has the number `holder`. Adds the content that no other entry can hold any
    /// more to `freed`.
    pub(super) fn add<T: ReadTables>(
        &mut self,
        tables: &T,
        entry: &Entry,
        holder: u32,
        freed: &mut Freed,
    ) -> Result<(), T::Error> {
        self.work += 1;
        for used in runs_of(tables, entry) {
            let used = used?;
            if !self.count(&used, holder, freed) || used.storage() != Storage::Patched {
                continue;
            }
            let mut blocks = used.run.first.0..used.run.first.0 + used.run.count;
            while let Some((block, extents)) = tables.next_extents(blocks.clone())? {
                for extent in extents {
                    if let Some(stored) = tables.run(extent.stored)? {
                        self.count(&stored, holder, freed);
                    }
                }
                blocks.start = block.0 + 1;
            }
        }
        Ok(())
    }

    /// Returns whether something that was not counted shares content with a counted entry.
    pub(super) fn has_other_holders(&self) -> bool {
        !self.shared.is_empty()
    }

    /// Counts one reference to `used`, and returns whether it was the last one.
    fn count(&mut self, used: &UsedRun, holder: u32, freed: &mut Freed) -> bool {
        self.work += 1;
        let WriteState::Written { size, references, .. } = used.write else {
            return false;
        };
        let mut holders = self.shared.remove(&used.run.first).unwrap_or_default();
        if holders.len() as u64 + 1 < references {
            holders.push(holder);
            self.shared.insert(used.run.first, holders);
            return false;
        }
        holders.retain(|other| *other != holder);
        freed.sharers.append(&mut holders);
        if used.storage() != Storage::Patched {
            let replicas = u64::from(used.run.replication).min(used.run.servers.len() as u64);
            freed.bytes += size;
            freed.on_disks += match used.run.scheme {
                Some(scheme) => size.div_ceil(scheme.data() as u64) * scheme.width() as u64,
                None => size * replicas,
            };
        }
        true
    }
}

/// A history entry that has content: a file, or a deleted directory with all its files.
#[derive(Debug)]
pub struct Holding {
    /// The key of the entry.
    pub key: ExpiryKey,
    /// What the entry is the last to hold. Holdings are numbered from 0, in the order in which they are found.
    pub freed: Freed,
}

/// A scan over the history, in the order in which its entries ended. It leaves out the versions of S3 objects.
#[derive(Debug)]
pub struct Holdings {
    has_snapshots: bool,
    position: ExpiryKey,
    tally: Tally,
    /// The number of the holding at `position`, and what it frees so far.
    number: u32,
    freed: Freed,
    /// The directories below that holding which are still to be read, each with the name at which to go on.
    unread: Vec<(InodeId, String)>,
}

impl Holdings {
    /// Creates a scan. If `has_snapshots` is set, it includes the entries that snapshots keep.
    pub fn new(has_snapshots: bool) -> Self {
        Holdings {
            has_snapshots,
            position: ExpiryKey::default(),
            tally: Tally::default(),
            number: 0,
            freed: Freed::default(),
            unread: Vec::new(),
        }
    }

    /// Reads the next part of the history. Returns whether more is to be read.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn read<T: ReadTables>(&mut self, tables: &T, found: &mut Vec<Holding>) -> Result<bool, T::Error> {
        self.tally.work = 0;
        while self.tally.work < SLICE {
            self.tally.work += 1;
            if let Some((directory, from)) = self.unread.pop() {
                self.read_children(tables, directory, &from)?;
            } else {
                let Some(key) = tables.next_to_expire(&self.position)? else {
                    return Ok(false);
                };
                self.position = key;
                match self.holder(tables)? {
                    Some(past) => self.add(tables, &past.entry)?,
                    None => continue,
                }
            }
            if self.unread.is_empty() {
                found.push(Holding {
                    key: self.position.clone(),
                    freed: std::mem::take(&mut self.freed),
                });
                self.number = self.number.wrapping_add(1);
            }
        }
        Ok(true)
    }

    /// Returns the entry at the present position, if it belongs to the scan and can have content.
    fn holder<T: ReadTables>(&self, tables: &T) -> Result<Option<PastEntry>, T::Error> {
        let past = if self.has_snapshots {
            past_at(tables, &self.position)?.filter(|past| !past.role.kept)
        } else {
            can_expire_early(tables, &self.position)?
        };
        let Some(past) = past else {
            return Ok(None);
        };
        let has_content = if past.entry.is_directory() {
            let record = tables.directory(past.entry.inode)?;
            record.is_some_and(|it| it.deleted == Some(past.until) && !it.retained && it.totals.bytes > 0)
        } else {
            !past.entry.pieces().is_empty()
        };
        Ok(has_content.then_some(past))
    }

    fn add<T: ReadTables>(&mut self, tables: &T, entry: &Entry) -> Result<(), T::Error> {
        if entry.is_directory() {
            self.unread.push((entry.inode, String::new()));
        }
        self.tally.add(tables, entry, self.number, &mut self.freed)
    }

    fn read_children<T: ReadTables>(
        &mut self,
        tables: &T,
        directory: InodeId,
        from: &str,
    ) -> Result<(), T::Error> {
        let mut children = tables.children(directory, from, PAGE + 1)?;
        if children.len() > PAGE {
            self.unread
                .extend(children.pop().map(|(next, _)| (directory, next)));
        }
        for (_, child) in children {
            let may_stay = !self.has_snapshots && child.is_file();
            if !(may_stay && tables.snapshot_in(child.first(), self.position.until)?) {
                self.add(tables, &child)?;
            }
        }
        Ok(())
    }
}

/// Adds the bytes of `holding` to the sums of the directories above it, up to `top`. A holding that is not below `top`
/// adds nothing.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn add_to_sums<T: ReadTables>(
    tables: &T,
    top: InodeId,
    holding: &Holding,
    sums: &mut BTreeMap<InodeId, u64>,
) -> Result<(), T::Error> {
    if holding.freed.bytes == 0 {
        return Ok(());
    }
    let mut above = vec![holding.key.directory];
    while let Some(&directory) = above.last().filter(|last| **last != top) {
        match tables.directory(directory)? {
            _ if directory == InodeId::ROOT => return Ok(()),
            Some(record) => above.push(record.parent),
            // Only a snapshot has this directory, and its parent is not known any more.
            None => above.push(InodeId::ROOT),
        }
    }
    for directory in above {
        *sums.entry(directory).or_default() += holding.freed.bytes;
    }
    Ok(())
}
