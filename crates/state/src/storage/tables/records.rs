//! Exports the state as plain key-value records for a backup, and fills a new state from such records.
//!
//! A backup contains the records of every table that the state hash covers. So the state hash shows whether the backup
//! is complete, and the backup does not depend on LMDB's file format.

use std::collections::BTreeMap;
use std::ops::Bound;

use heed::types::Bytes;
use heed::{Env, RoRange, RoTxn, WithoutTls};
use minfs_proto::cluster::state_hash::{CONTENTS, REMOVED, Record, StateHash, record_hash};
use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft::PersonRecord;

use super::access::{index_key, person_key};
use super::hashed_txn::{HashedTxn, Table};
use super::{COUNTERS, Layout, StateView, USERS, decode_counters};
use crate::domain::state::{Entry, Index, Storage, UsedRun, User};
use crate::domain::tables::ReadTables;
use crate::storage::journal::Excerpt;
use crate::storage::{StorageError, codec};

/// This constant and the next three are table numbers: positions in [`COVERED`](super::COVERED), counted from 1.
const ENTRIES: u8 = 1;
const RUNS: u8 = 5;
const SERVERS: u8 = 8;
const META: u8 = 15;

impl StateView<'static> {
    /// Opens a view that keeps its database open. While the view exists, LMDB cannot reuse freed pages, so the database
    /// file grows.
    pub(in crate::storage) fn open_owned(
        env: &Env<WithoutTls>,
        layout: Layout,
    ) -> Result<Self, StorageError> {
        let txn = env.clone().static_read_txn()?;
        Ok(StateView {
            layout,
            txn,
            meter: Default::default(),
            met: Default::default(),
        })
    }
}

impl StateView<'_> {
    /// Calls `visit` with each record until it returns `false`.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn for_each_record(
        &self,
        mut visit: impl FnMut(Record<'_>) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        for table in self.layout.covered() {
            for item in table.iter(&self.txn)? {
                let (key, value) = item?;
                if !visit((table.number, key, value))? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the records that have changed since the beginning of `excerpt`, where the state had the hash `before`.
    /// Returns `None` if these changes do not lead from that hash to this state.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn changes<'v>(
        &'v self,
        excerpt: &'v Excerpt,
        before: StateHash,
    ) -> Result<Option<Changes<'v>>, StorageError> {
        let tables = BTreeMap::from_iter(self.layout.covered().map(|table| (table.number, table)));
        let mut changes = Changes::default();
        let mut reached = before.0;
        let mut scratch = Vec::new();
        // The blocks whose inline content may have been added, delivered or removed, and whether only their run has changed.
        let mut blocks = Vec::new();
        for (table, keys) in excerpt.keys(self.progress()?.applied.unwrap_or_default().index) {
            let mut records = Cursor::open(tables[&table], &self.txn)?;
            for (key, old) in keys {
                let value = records.get(key)?;
                let difference = value
                    .map_or(0, |value| record_hash(table, key, value, &mut scratch))
                    .wrapping_sub(old);
                reached = reached.wrapping_add(difference);
                if difference == 0 {
                    continue;
                }
                if table == CONTENTS || table == RUNS {
                    blocks.push((key, table == RUNS));
                }
                if table != CONTENTS {
                    changes.hash_change.0 = changes.hash_change.0.wrapping_add(difference);
                    changes.add(table, key, value);
                }
            }
        }
        blocks.sort();
        blocks.dedup_by_key(|(key, _)| *key);
        let mut contents = Cursor::open(self.layout.contents()?, &self.txn)?;
        let mut runs = Cursor::open(self.layout.runs, &self.txn)?;
        for (key, is_only_run) in blocks {
            let content = contents.get(key)?;
            if content.is_none() && is_only_run {
                continue;
            }
            let run = runs
                .get(key)?
                .map(|run| codec::decode_run(key, run))
                .transpose()?;
            changes.add(CONTENTS, key, content.filter(|_| !is_delivered(run)));
        }
        Ok((Some(StateHash(reached)) == self.state_hash()?).then_some(changes))
    }

    /// Finds the inline content of small files that has already been delivered to DataServers.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn delivered_contents(&self) -> Result<DeliveredContents, StorageError> {
        let mut found = DeliveredContents::default();
        let mut scratch = Vec::new();
        if self.layout.contents.is_none() {
            return Ok(found);
        }
        for item in self.contents_from(BlockId(0))? {
            let (block, content) = item?;
            if is_delivered(self.run(block)?) {
                let hash = record_hash(CONTENTS, &block.0.to_be_bytes(), content, &mut scratch);
                found.hash = found.hash.wrapping_add(hash);
                found.checksums.insert(block, crc32c::crc32c(content));
            }
        }
        Ok(found)
    }
}

fn is_delivered(run: Option<UsedRun>) -> bool {
    run.is_some_and(|used| used.storage() != Storage::Inline)
}

/// Looks up keys in ascending order. New records are mostly neighbours, so it tries the next record before it searches.
struct Cursor<'v> {
    table: Table,
    txn: &'v RoTxn<'v>,
    /// The first record that is not before the last key that was asked for.
    record: Option<(&'v [u8], &'v [u8])>,
    rest: RoRange<'v, Bytes, Bytes>,
}

impl<'v> Cursor<'v> {
    fn open(table: Table, txn: &'v RoTxn<'v>) -> Result<Self, StorageError> {
        let mut rest = table.range(txn, &..)?;
        let record = rest.next().transpose()?;
        Ok(Cursor {
            table,
            txn,
            record,
            rest,
        })
    }

    fn is_before(&self, key: &[u8]) -> bool {
        self.record.is_some_and(|(found, _)| found < key)
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<&'v [u8]>, StorageError> {
        if self.is_before(key) {
            self.record = self.rest.next().transpose()?;
        }
        if self.is_before(key) {
            self.rest = self
                .table
                .range(self.txn, &(Bound::Included(key), Bound::Unbounded))?;
            self.record = self.rest.next().transpose()?;
        }
        Ok(self
            .record
            .filter(|(found, _)| *found == key)
            .map(|(_, value)| value))
    }
}

/// The difference between two states. As in a whole backup, delivered inline content counts as absent.
#[derive(Default)]
pub struct Changes<'v> {
    /// The new records, and the keys of the [`REMOVED`] ones.
    pub records: Vec<Record<'v>>,
    /// What these changes add to the hash of the state without inline content.
    pub hash_change: StateHash,
}

impl<'v> Changes<'v> {
    fn add(&mut self, table: u8, key: &'v [u8], value: Option<&'v [u8]>) {
        self.records
            .push(value.map_or((table | REMOVED, key, &[]), |value| (table, key, value)));
    }
}

/// The records of inline content that has already been delivered to DataServers. The state is complete without these
/// records, because the DataServers store the same bytes.
#[derive(Default)]
pub struct DeliveredContents {
    checksums: BTreeMap<BlockId, u32>,
    /// The sum that these records contribute to the state hash.
    hash: u128,
}

impl DeliveredContents {
    /// Returns whether the given record holds inline content that has been delivered.
    pub fn contains(&self, (table, key, _): Record<'_>) -> bool {
        table == CONTENTS
            && codec::be_u64("content", key).is_ok_and(|block| self.crc32c(BlockId(block)).is_some())
    }

    /// Returns the CRC-32C of `block`, or `None` if the block is not delivered inline content.
    pub fn crc32c(&self, block: BlockId) -> Option<u32> {
        self.checksums.get(&block).copied()
    }

    /// Given the hash of the `whole` state, returns the hash that the state would have without the delivered content.
    pub fn removed_from(&self, whole: StateHash) -> StateHash {
        StateHash(whole.0.wrapping_sub(self.hash))
    }
}

/// Decodes the record if it is a run of written blocks that DataServers store. Returns `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn stored_run((table, key, value): Record<'_>) -> Result<Option<UsedRun>, StorageError> {
    let used = (table == RUNS)
        .then(|| codec::decode_run(key, value))
        .transpose()?;
    Ok(used.filter(|used| used.storage().is_stored()))
}

/// Returns the user that the record describes, or `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn stored_user((table, key, value): Record<'_>) -> Result<Option<User>, StorageError> {
    let name = key.strip_prefix(USERS.as_bytes()).filter(|_| table == META);
    name.map(|name| codec::decode_user(&String::from_utf8_lossy(name), value))
        .transpose()
}

/// Returns the parent, the name and the entry of the directory that the record describes, or `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn stored_directory(
    (table, key, value): Record<'_>,
) -> Result<Option<(InodeId, String, Entry)>, StorageError> {
    if table != ENTRIES {
        return Ok(None);
    }
    match codec::decode_listed(value)? {
        codec::Listed::Other(entry) if entry.is_directory() => {
            Ok(key.split_first_chunk().map(|(parent, name)| {
                let name = String::from_utf8_lossy(name).into_owned();
                (InodeId(u64::from_be_bytes(*parent)), name, *entry)
            }))
        }
        codec::Listed::Other(_) | codec::Listed::File(_) => Ok(None),
    }
}

/// Returns the person of single sign-on that the record describes, or `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn stored_person((table, key, value): Record<'_>) -> Result<Option<PersonRecord>, StorageError> {
    let is_person = table == META && key.starts_with(&person_key(""));
    is_person.then(|| codec::decode("person", value)).transpose()
}

/// Returns the key and the value of the record if it is an entry of `index`.
pub fn stored_entry(index: Index, (table, key, value): Record<'_>) -> Option<(&str, &str)> {
    if table != META {
        return None;
    }
    let key = key.strip_prefix(&index_key(index, "")[..])?;
    Some((str::from_utf8(key).ok()?, str::from_utf8(value).ok()?))
}

/// Evidence in the state that the operator wants encryption at rest. The variants are ordered from weaker to stricter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AskedEncryption {
    /// At least one DataServer was started with an encryption key.
    Key,
    /// The cluster requires all servers to encrypt their data.
    Rule,
}

/// Checks whether this record shows that the operator wants encryption at rest: either the cluster requires encryption,
/// or a DataServer has a key. Returns `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn asked_encryption((table, key, value): Record<'_>) -> Result<Option<AskedEncryption>, StorageError> {
    Ok(match table {
        META if key == COUNTERS => decode_counters(Some(value))?
            .encryption_required
            .then_some(AskedEncryption::Rule),
        SERVERS => {
            let encryption = codec::decode_data_server(ServerId::NONE, value)?.encryption;
            encryption
                .filter(|it| !it.key_id.is_empty())
                .map(|_| AskedEncryption::Key)
        }
        _ => None,
    })
}

/// If the record is a run of blocks, returns its encoded value with a new replication factor, which `replication`
/// computes from the current factor. Returns `None` for any other record.
///
/// # Errors
/// The record cannot be decoded.
pub fn with_replication(
    (table, key, value): Record<'_>,
    replication: impl Fn(u32) -> u32,
) -> Result<Option<Vec<u8>>, StorageError> {
    let used = (table == RUNS)
        .then(|| codec::decode_run(key, value))
        .transpose()?;
    Ok(used.map(|mut used| {
        used.run.replication = replication(used.run.replication);
        codec::encode_run(&used)
    }))
}

/// Writes records into a new state, in one transaction. Each record consists of a table number, a key and a value.
pub(in crate::storage) fn put_records<'r>(
    env: &Env<WithoutTls>,
    layout: Layout,
    records: impl Iterator<Item = (u8, &'r [u8], &'r [u8])>,
) -> Result<(), StorageError> {
    let tables: Vec<_> = layout.covered().collect();
    let mut txn = HashedTxn::open(env, layout.hashes, layout.meta, &[])?;
    for (number, key, value) in records {
        let table = tables.iter().find(|table| table.number == number);
        let unknown = || StorageError::Corrupt(format!("there is no table {number}"));
        txn.put(*table.ok_or_else(unknown)?, key, value)?;
    }
    txn.commit()
}
