//! The write transaction that keeps the state hash up to date.
//!
//! All MetaServers apply the same log, so their states must be identical. A bug or a flipped bit can break that
//! unnoticed. Nodes therefore compare a hash of the whole state at the same log index. Hashing all records again after
//! every log entry would be far too slow, so the hash is updated incrementally.
//!
//! The state hash is the sum, modulo 2^128, of the hashes of all records, as in Bellare and Micciancio's AdHash. A
//! record's hash is the XXH3-128 of its table number, key length, key and value. To change a record, subtract its old
//! hash and add its new hash. With small numbers in place of real hashes:
//!
//! ```text
//! operation     record hashes      state hash
//! put a = 1     h(a, 1) = 17       0 + 17       = 17
//! put b = 5     h(b, 5) = 40       17 + 40      = 57
//! put a = 2     h(a, 2) = 23       57 - 17 + 23 = 63
//! delete b                         63 - 40      = 23
//! ```
//!
//! A full scan then finds only `a = 2`, and also computes 23. Addition does not depend on order, so the scan can be
//! split among threads. If a scan disagrees with the stored hash, the local database is damaged. If two nodes store
//! different hashes for the same log index, their states have diverged.
//!
//! Invariant: the stored hash equals the sum over all records. [`HashedTxn`] owns LMDB's write transaction, so no code
//! can change a record without updating the hash.
//!
//! Unlike a Merkle tree, the sum needs no additional writes per record, but it cannot tell which record differs. It
//! detects accidents only: an attacker could choose records so that two sums are equal.
//!
//! Nodes are rarely at the same log index at the same time. So the table `hashes` keeps the hash after each of the last
//! [`HASHES_KEPT`] entries, as a ring in which the entry at `index` uses the slot `index % HASHES_KEPT`. This table is
//! not itself hashed.
//!
//! The counters and the applied index change with every log entry. They are [`DeferredRecord`]s: each new value is
//! added to the hash at once, but stays in memory until the transaction commits.

use std::ops::{Bound, Deref};

use heed::types::Bytes;
use heed::{Database, Env, RoTxn, RwTxn, WithoutTls};
use minfs_proto::cluster::state_hash::{StateHash, record_hash};

use crate::storage::StorageError;
use crate::storage::journal::Page;

/// The number of recent log entries whose state hash is kept. That covers a few minutes at full load, and takes 2.7 MB.
pub const HASHES_KEPT: u64 = 1 << 16;

/// The key under which the table `hashes` stores the current state hash. Its other keys are the slots of a ring buffer
/// with the hashes after recent log entries.
const NEWEST: &[u8] = b"newest";

pub(super) type Db = Database<'static, Bytes, Bytes>;

/// A table that the state hash covers. [`Deref`] allows reads; only [`HashedTxn`] has the transaction that writes need.
#[derive(Clone, Copy)]
pub(super) struct Table {
    /// The table's number. It goes into the hash of each record, so it must never change.
    pub(super) number: u8,
    db: Db,
}

impl Table {
    pub(super) fn new(number: u8, db: Db) -> Self {
        Table { number, db }
    }
}

impl Deref for Table {
    type Target = Db;

    fn deref(&self) -> &Db {
        &self.db
    }
}

/// A record that is written when the transaction commits.
struct DeferredRecord {
    key: &'static [u8],
    value: Option<Vec<u8>>,
    /// The record's hash, or 0 if the record does not exist.
    hash: u128,
    changed: bool,
}

/// The table `hashes`.
#[derive(Clone, Copy)]
pub(super) struct HashTable(Db);

impl HashTable {
    pub(super) fn new(db: Db) -> Self {
        HashTable(db)
    }

    /// The hash of the whole state; `None` before the first commit.
    pub(super) fn newest(&self, txn: &RoTxn<'_>) -> Result<Option<StateHash>, StorageError> {
        let found = self.0.get(txn, NEWEST)?;
        let invalid = || StorageError::Corrupt("state hash: invalid record".to_owned());
        found
            .map(|bytes| StateHash::from_bytes(bytes).ok_or_else(invalid))
            .transpose()
    }

    /// Returns the state hash after the log entry at `index`. Returns `None` if that entry is not applied yet, or if a
    /// newer hash has overwritten its slot.
    pub(super) fn at(&self, txn: &RoTxn<'_>, index: u64) -> Result<Option<StateHash>, StorageError> {
        let found = self
            .0
            .get(txn, &slot(index))?
            .and_then(<[u8]>::split_first_chunk::<8>);
        let hash = found.filter(|(stored, _)| u64::from_be_bytes(**stored) == index);
        Ok(hash.and_then(|(_, hash)| StateHash::from_bytes(hash)))
    }

    pub(super) fn stat(&self, txn: &RoTxn<'_>) -> Result<heed::DatabaseStat, heed::Error> {
        self.0.stat(txn)
    }
}

fn note(page: &mut Option<Page>, table: Table, key: &[u8], old_hash: u128) {
    if let Some(page) = page {
        page.note(table.number, key, old_hash);
    }
}

fn slot(index: u64) -> [u8; 4] {
    ((index % HASHES_KEPT) as u32).to_be_bytes()
}

/// The write transaction, and the state hash that includes its changes.
pub(super) struct HashedTxn<'e> {
    txn: RwTxn<'e>,
    hashes: HashTable,
    hash: u128,
    deferred_table: Table,
    deferred: Vec<DeferredRecord>,
    scratch: Vec<u8>,
    undo: UndoLog,
    /// The changed keys, while the journal runs.
    pub(super) page: Option<Page>,
    /// Turns hashing off, so that a benchmark can measure what hashing costs.
    #[cfg(test)]
    off: bool,
}

/// The old values of changed records, for rolling changes back. Every client command writes to this log, so its buffers
/// are reused instead of allocated each time.
#[derive(Default)]
struct UndoLog {
    is_on: bool,
    /// One element per change, oldest first: the table, the offset of the key in `bytes`, and the offset of the old
    /// value if the record existed.
    changes: Vec<(Table, usize, Option<usize>)>,
    bytes: Vec<u8>,
}

impl UndoLog {
    fn remember(&mut self, table: Table, key: &[u8], old: Option<&[u8]>) {
        if self.is_on {
            let start = self.bytes.len();
            self.changes.push((table, start, old.map(|_| start + key.len())));
            self.bytes.extend_from_slice(key);
            self.bytes.extend_from_slice(old.unwrap_or_default());
        }
    }
}

/// A point in the transaction to which changes can be rolled back.
pub(super) struct Savepoint {
    hash: u128,
    changes: usize,
}

#[cfg(test)]
thread_local! {
    /// Transactions of this thread compute no hash.
    pub static HASHING_IS_OFF: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

impl<'e> HashedTxn<'e> {
    /// Opens the transaction. The records of `deferred_table` with the keys `deferred` are written at commit.
    pub(super) fn open(
        env: &'e Env<WithoutTls>,
        hashes: HashTable,
        deferred_table: Table,
        deferred: &[&'static [u8]],
    ) -> Result<Self, StorageError> {
        let txn = env.write_txn()?;
        let mut scratch = Vec::new();
        let mut read = |key: &'static [u8]| -> Result<DeferredRecord, StorageError> {
            let value = deferred_table.get(&txn, key)?.map(<[u8]>::to_vec);
            let hash = value.as_ref().map_or(0, |value| {
                record_hash(deferred_table.number, key, value, &mut scratch)
            });
            Ok(DeferredRecord {
                key,
                value,
                hash,
                changed: false,
            })
        };
        let deferred = deferred.iter().map(|key| read(key)).collect::<Result<_, _>>()?;
        let hash = hashes.newest(&txn)?.unwrap_or_default().0;
        Ok(HashedTxn {
            txn,
            hashes,
            hash,
            deferred_table,
            deferred,
            scratch,
            undo: UndoLog::default(),
            page: None,
            #[cfg(test)]
            off: HASHING_IS_OFF.get(),
        })
    }

    /// Returns the LMDB transaction for reading. Through it, deferred records still show their values from before this
    /// transaction.
    pub(super) fn txn(&self) -> &RoTxn<'_> {
        &self.txn
    }

    /// Returns the current value of a deferred record, including changes that are not written yet.
    pub(super) fn deferred(&self, which: usize) -> Option<&[u8]> {
        self.deferred[which].value.as_deref()
    }

    pub(super) fn put_deferred(&mut self, which: usize, value: Vec<u8>) {
        let record = &mut self.deferred[which];
        if record.value.as_ref() == Some(&value) {
            return;
        }
        #[cfg(test)]
        if self.off {
            (record.value, record.changed) = (Some(value), true);
            return;
        }
        let hash = record_hash(self.deferred_table.number, record.key, &value, &mut self.scratch);
        self.hash = self.hash.wrapping_sub(record.hash).wrapping_add(hash);
        note(&mut self.page, self.deferred_table, record.key, record.hash);
        *record = DeferredRecord {
            key: record.key,
            value: Some(value),
            hash,
            changed: true,
        };
    }

    /// Creates a savepoint. Later changes can be rolled back to it, except changes to deferred records.
    pub(super) fn savepoint(&mut self) -> Savepoint {
        self.undo.is_on = true;
        Savepoint {
            hash: self.hash,
            changes: self.undo.changes.len(),
        }
    }

    /// Discards the undo log, which invalidates all savepoints.
    pub(super) fn forget_old_values(&mut self) {
        self.undo.is_on = false;
        self.undo.changes.clear();
        self.undo.bytes.clear();
    }

    pub(super) fn roll_back(&mut self, savepoint: Savepoint) -> Result<(), StorageError> {
        let UndoLog { changes, bytes, .. } = &mut self.undo;
        for (table, key, value) in changes.drain(savepoint.changes..).rev() {
            match value {
                Some(value) => table.db.put(&mut self.txn, &bytes[key..value], &bytes[value..])?,
                None => drop(table.db.delete(&mut self.txn, &bytes[key..])?),
            }
            bytes.truncate(key);
        }
        self.hash = savepoint.hash;
        Ok(())
    }

    pub(super) fn put(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        #[cfg(test)]
        if self.off {
            return Ok(table.db.put(&mut self.txn, key, value)?);
        }
        // Most records are new. `get_or_put` inserts a new record with a single search of the B-tree, and otherwise
        // returns the old value.
        let old = table.db.get_or_put(&mut self.txn, key, value)?;
        if old == Some(value) {
            return Ok(());
        }
        self.undo.remember(table, key, old);
        let old = old.map(|old| record_hash(table.number, key, old, &mut self.scratch));
        note(&mut self.page, table, key, old.unwrap_or(0));
        if let Some(old) = old {
            self.hash = self.hash.wrapping_sub(old);
            table.db.put(&mut self.txn, key, value)?;
        }
        let new = record_hash(table.number, key, value, &mut self.scratch);
        self.hash = self.hash.wrapping_add(new);
        Ok(())
    }

    pub(super) fn delete(&mut self, table: Table, key: &[u8]) -> Result<(), StorageError> {
        #[cfg(test)]
        if self.off {
            table.db.delete(&mut self.txn, key)?;
            return Ok(());
        }
        if let Some(old) = table.db.get(&self.txn, key)? {
            self.undo.remember(table, key, Some(old));
            let old = record_hash(table.number, key, old, &mut self.scratch);
            self.hash = self.hash.wrapping_sub(old);
            note(&mut self.page, table, key, old);
            table.db.delete(&mut self.txn, key)?;
        }
        Ok(())
    }

    /// Removes every record from `start` (inclusive) to `end` (exclusive). This cannot be rolled back, so it must not
    /// be called while a savepoint is active.
    pub(super) fn delete_range(
        &mut self,
        table: Table,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), StorageError> {
        debug_assert!(!self.undo.is_on, "clients' changes remove no ranges");
        let range = (Bound::Included(start), Bound::Excluded(end));
        let mut found = false;
        for item in table.db.range(&self.txn, &range)? {
            let (key, value) = item?;
            let old = record_hash(table.number, key, value, &mut self.scratch);
            self.hash = self.hash.wrapping_sub(old);
            note(&mut self.page, table, key, old);
            found = true;
        }
        if found {
            table.db.delete_range(&mut self.txn, &range)?;
        }
        Ok(())
    }

    /// Stores the current hash as the hash after the entry at `index`.
    pub(super) fn put_hash(&mut self, index: u64) -> Result<(), StorageError> {
        #[cfg(test)]
        if self.off {
            return Ok(());
        }
        if let Some(page) = &mut self.page {
            page.end_entry(index);
        }
        let mut value = [0; 24];
        value[..8].copy_from_slice(&index.to_be_bytes());
        value[8..].copy_from_slice(&self.hash.to_be_bytes());
        Ok(self.hashes.0.put(&mut self.txn, &slot(index), &value)?)
    }

    /// Writes the deferred records and commits.
    pub(super) fn commit(mut self) -> Result<(), StorageError> {
        for record in self.deferred.iter().filter(|record| record.changed) {
            let value = record.value.as_deref().unwrap_or_default();
            self.deferred_table.db.put(&mut self.txn, record.key, value)?;
        }
        #[cfg(test)]
        if self.off {
            return Ok(self.txn.commit()?);
        }
        self.hashes
            .0
            .put(&mut self.txn, NEWEST, &self.hash.to_be_bytes())?;
        Ok(self.txn.commit()?)
    }
}
