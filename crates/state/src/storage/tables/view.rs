//! The read transaction, which is an immutable view of the state. Also contains the walk over all files of a tree, and
//! the scan that recomputes the state hash.

use std::ops::Bound;

use heed::types::Bytes;
use heed::{Env, RoRange, RoTxn, WithoutTls};
use minfs_proto::cluster::state_hash::record_hash;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::path::CleanPath;

pub use super::codec::{FileSummary, Listed};
use super::hashed_txn::HASHES_KEPT;
use super::meter::Meter;
use super::{Layout, codec, entry_key, entry_name, progress};
use crate::domain::apply::state_hash::{Hashes, StateHash};
use crate::domain::state::{Entry, EntryKind, UsedRun};
use crate::domain::tables::ReadTables;
use crate::storage::{Progress, StorageError};

/// One immutable view of the state.
pub struct StateView<'e> {
    pub(super) layout: Layout,
    pub(super) txn: RoTxn<'e, WithoutTls>,
    pub(super) meter: Meter,
    pub(super) met: super::leases::VisitedDirectories,
}

impl<'e> StateView<'e> {
    pub(in crate::storage) fn open(env: &'e Env<WithoutTls>, layout: Layout) -> Result<Self, StorageError> {
        Ok(StateView {
            layout,
            txn: env.read_txn()?,
            meter: Meter::default(),
            met: Default::default(),
        })
    }

    /// Returns the total size in bytes of the LMDB pages that hold records.
    pub(in crate::storage) fn bytes(&self) -> Result<u64, StorageError> {
        let mut bytes = 0;
        let hashes = self.layout.hashes.stat(&self.txn);
        let covered = self.layout.covered();
        for stat in covered.map(|table| table.stat(&self.txn)).chain([hashes]) {
            bytes += bytes_of(&stat?);
        }
        Ok(bytes)
    }

    /// Returns the size in bytes of the pages that hold the history, minus the estimated share of past entries that are
    /// kept as S3 object versions.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn past_bytes(&self) -> Result<u64, StorageError> {
        let past = self.layout.past.stat(&self.txn)?;
        let bytes = bytes_of(&past) + bytes_of(&self.layout.expiry.stat(&self.txn)?);
        let kept = self
            .directory(InodeId::ROOT)?
            .map_or(0, |root| root.versions.files);
        let all = (past.entries as u64).max(1);
        Ok(bytes - bytes / all * kept.min(all))
    }

    /// Returns the size in bytes of the pages that hold the inline content of small files.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn content_bytes(&self) -> Result<u64, StorageError> {
        Ok(bytes_of(&self.layout.contents()?.stat(&self.txn)?))
    }

    /// Iterates over the blocks whose content is stored inline in the state, in order and starting at `from`. Yields
    /// each block with its content.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn contents_from(
        &self,
        from: BlockId,
    ) -> Result<impl Iterator<Item = Result<(BlockId, &[u8]), StorageError>>, StorageError> {
        let start = from.0.to_be_bytes();
        let range = (Bound::Included(&start[..]), Bound::Unbounded);
        let contents = self.layout.contents()?.range(&self.txn, &range)?;
        Ok(contents.map(|item| {
            let (key, content) = item?;
            Ok((BlockId(codec::be_u64("content", key)?), content))
        }))
    }

    /// The children of a directory, in byte order of their names. They are read one at a time.
    ///
    /// # Errors
    /// Fails if LMDB returns an error or a record cannot be decoded.
    pub fn short_list(
        &self,
        directory: InodeId,
    ) -> Result<impl Iterator<Item = Result<(&str, Listed), StorageError>>, StorageError> {
        self.note_read(directory, None)?;
        let start = directory.0.to_be_bytes();
        let end = (directory.0 + 1).to_be_bytes();
        let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
        Ok(self.layout.entries.range(&self.txn, &range)?.map(|item| {
            let (key, value) = item?;
            self.count_record(Some(value))?;
            Ok((entry_name(key)?, codec::decode_listed(value)?))
        }))
    }

    /// Returns how much of the Raft log has been applied to the state.
    ///
    /// # Errors
    /// Fails if a record does not decode.
    pub fn progress(&self) -> Result<Progress, StorageError> {
        progress(self.layout.meta, &self.txn)
    }

    /// Calls `visit` for every file below `directory`, whose path is `path`, until `visit` returns `false`. Returns
    /// whether all files were visited.
    ///
    /// The order compares paths part by part, each part in byte order: `/a`, `/a/b`, `/a-b`.
    ///
    /// # Errors
    /// Fails if a record cannot be decoded or `visit` fails.
    pub fn for_each_file(
        &self,
        directory: InodeId,
        path: &CleanPath,
        visit: &mut dyn FnMut(&CleanPath, &Entry) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        self.for_each_file_after(directory, path, &[], visit)
    }

    /// Walks the tree like [`StateView::for_each_file`], but starts after the file `after`, so that a stopped walk can
    /// be resumed. `after` lists the components of that file's path below `directory`. The file need not exist any
    /// more.
    ///
    /// # Errors
    /// Fails if a record cannot be decoded or `visit` fails.
    pub fn for_each_file_after(
        &self,
        directory: InodeId,
        path: &CleanPath,
        after: &[&str],
        visit: &mut dyn FnMut(&CleanPath, &Entry) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        // A tree can be arbitrarily deep. So use an explicit stack instead of recursion, and one path buffer for all
        // levels.
        let mut inside = String::new();
        let mut open = vec![(0, after, self.entries_from(directory, after.first())?)];
        while let Some((length, after, entries)) = open.last_mut() {
            let Some(item) = entries.next() else {
                open.pop();
                continue;
            };
            let (key, value) = item?;
            self.count_record(Some(value))?;
            let name = entry_name(key)?;
            let entry = codec::decode_entry(value)?;
            // `below` is `Some` if this entry lies on the path to `after`. Every other entry that the walk sees sorts
            // after that path.
            let below = after.split_first().filter(|(first, _)| **first == name);
            inside.truncate(*length);
            inside.push_str(name);
            match (&entry.kind, below) {
                (EntryKind::Directory, below) => {
                    let after = below.map_or(&[][..], |(_, below)| below);
                    let entries = self.entries_from(entry.inode, after.first())?;
                    inside.push('/');
                    open.push((inside.len(), after, entries));
                }
                // Skip symbolic links, the file `after` itself, and a file that has replaced a directory on the path to
                // `after`.
                (EntryKind::File { .. }, Some(_)) | (EntryKind::Symlink { .. }, _) => {}
                (EntryKind::File { .. }, None) => {
                    if !visit(&path.child(&inside), &entry)? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// The entries of a directory, from the name `from` on.
    fn entries_from(
        &self,
        directory: InodeId,
        from: Option<&&str>,
    ) -> Result<RoRange<'_, Bytes, Bytes>, StorageError> {
        self.note_read(directory, None)?;
        let start = entry_key(directory, from.map_or("", |name| name));
        let end = (directory.0 + 1).to_be_bytes(); // cannot overflow: inode numbers are below 2^63
        let range = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
        Ok(self.layout.entries.range(&self.txn, &range)?)
    }

    /// Up to `limit` open writes whose first block is `from` or later, in order.
    ///
    /// # Errors
    /// Fails if LMDB returns an error or a record cannot be decoded.
    pub fn open_writes_from(&self, from: BlockId, limit: usize) -> Result<Vec<UsedRun>, StorageError> {
        let start = from.0.to_be_bytes();
        let range = (Bound::Included(&start[..]), Bound::Unbounded);
        let found = self.layout.writes.range(&self.txn, &range)?.take(limit);
        found
            .map(|item| {
                item.map_err(StorageError::from)
                    .and_then(|(key, run)| codec::decode_run(key, run))
            })
            .collect()
    }

    /// Returns the number of garbage records. Each describes a range of blocks that no file uses any more.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn garbage_len(&self) -> Result<u64, StorageError> {
        Ok(self.layout.garbage.len(&self.txn)?)
    }

    /// The recorded state hash; `None` in a damaged state.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn state_hash(&self) -> Result<Option<StateHash>, StorageError> {
        self.layout.hashes.newest(&self.txn)
    }

    /// The state hashes after the log entries `from .. from + limit`. Omits entries that are not applied yet, and those
    /// whose hash is not kept any more.
    ///
    /// # Errors
    /// Fails if a record does not decode.
    pub fn hashes(&self, from: u64, limit: u64) -> Result<Hashes, StorageError> {
        let limit = limit.min(HASHES_KEPT);
        let mut found = Hashes::new();
        for index in from..from.saturating_add(limit) {
            if let Some(hash) = self.layout.hashes.at(&self.txn, index)? {
                found.insert(index, hash);
            }
        }
        Ok(found)
    }

    /// Reads every record and computes the state hash. Calls `progress` with the number of records read so far, once
    /// per 4,096 records.
    ///
    /// # Errors
    /// Fails if LMDB returns an error. A damaged database can also crash the process.
    pub fn scan(&self, progress: impl FnMut(u64)) -> Result<ScanResult, StorageError> {
        self.scan_part(0, 1, progress)
    }

    /// Divides the keys of each table into `parts` ranges, and scans range `n`. [`ScanResult::merge`] combines the
    /// results.
    pub(in crate::storage) fn scan_part(
        &self,
        n: u64,
        parts: u64,
        mut progress: impl FnMut(u64),
    ) -> Result<ScanResult, StorageError> {
        let mut sum = 0_u128;
        let mut records = 0;
        let mut scratch = Vec::new();
        for table in self.layout.covered() {
            let first = table.first(&self.txn)?.map_or(0, |(key, _)| key_prefix(key));
            let last = table.last(&self.txn)?.map_or(0, |(key, _)| key_prefix(key));
            let step = last.saturating_sub(first) / parts + 1;
            let bound = |n: u64| first.saturating_add(step.saturating_mul(n)).to_be_bytes();
            let from = bound(n);
            let to = bound(n + 1);
            let start = if n == 0 {
                Bound::Unbounded
            } else {
                Bound::Included(&from[..])
            };
            let end = if n + 1 == parts {
                Bound::Unbounded
            } else {
                Bound::Excluded(&to[..])
            };
            for item in table.range(&self.txn, &(start, end))? {
                let (key, value) = item?;
                sum = sum.wrapping_add(record_hash(table.number, key, value, &mut scratch));
                records += 1;
                if records % 4096 == 0 {
                    progress(records);
                }
            }
        }
        Ok(ScanResult {
            recorded: self.state_hash()?,
            computed: StateHash(sum),
            records,
        })
    }
}

fn bytes_of(table: &heed::DatabaseStat) -> u64 {
    let pages = table.branch_pages + table.leaf_pages + table.overflow_pages;
    pages as u64 * u64::from(table.page_size)
}

/// Returns the first eight bytes of a key as a big-endian number. These numbers sort in the same order as the keys.
fn key_prefix(key: &[u8]) -> u64 {
    let mut bytes = [0; 8];
    for (byte, source) in bytes.iter_mut().zip(key) {
        *byte = *source;
    }
    u64::from_be_bytes(bytes)
}

/// The result of scanning a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanResult {
    /// The recorded state hash; `None` in a damaged state.
    pub recorded: Option<StateHash>,
    /// The hash of the records that were read.
    pub computed: StateHash,
    /// The number of records.
    pub records: u64,
}

impl ScanResult {
    /// Combines the results of two parts of the same state.
    pub(in crate::storage) fn merge(self, other: ScanResult) -> ScanResult {
        ScanResult {
            recorded: self.recorded,
            computed: StateHash(self.computed.0.wrapping_add(other.computed.0)),
            records: self.records + other.records,
        }
    }
}

/// The records of one table: its name, its keys and their values, in LMDB's order.
#[cfg(any(test, feature = "testing"))]
pub type TableDump = (&'static str, Vec<(Vec<u8>, Vec<u8>)>);

#[cfg(any(test, feature = "testing"))]
impl StateView<'_> {
    /// All records that the state hash covers.
    pub fn dump(&self) -> Result<Vec<TableDump>, StorageError> {
        let tables = super::COVERED.into_iter().zip(self.layout.covered());
        tables
            .map(|(name, table)| {
                let records = table
                    .iter(&self.txn)?
                    .map(|item| item.map(|(key, value)| (key.to_vec(), value.to_vec())))
                    .collect::<Result<_, _>>()?;
                Ok((name, records))
            })
            .collect()
    }
}
