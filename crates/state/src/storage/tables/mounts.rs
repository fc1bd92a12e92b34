//! Defines the keys of the table `mounts`. Each key consists of one byte for the kind of record, followed by two 64-bit
//! numbers.

use std::ops::{Bound, RangeInclusive};

use heed::RoTxn;
use minfs_leases::records::Key;

use super::Layout;
use crate::storage::StorageError;

/// The kind of a record in the table `mounts`. The numbers are stored on disk and must not change.
/// [`minfs_leases::records`] defines more kinds, for leases.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A session, keyed by its id.
    Session = 1,
    /// The number and the answer of a session's last request, keyed by session.
    Answer = 2,
    /// A session's pin and locks on a file, keyed by inode and session.
    Hold = 3,
    /// An index of the files on which a session has pins or locks, keyed by session and inode. The value is empty.
    HoldOfSession = 4,
    /// The names of a file, keyed by inode.
    Names = 5,
    /// The expiry queue of forwards, keyed by stamp and inode. A forward lets a session find an open file that was
    /// renamed or deleted. The value is empty.
    Forward = 6,
}

/// The two numbers in a record's key, and the record's value.
type Row<'t> = (u64, u64, &'t [u8]);

pub(super) fn key_bytes((kind, first, second): Key) -> [u8; 17] {
    let mut key = [kind; 17];
    key[1..9].copy_from_slice(&first.to_be_bytes());
    key[9..].copy_from_slice(&second.to_be_bytes());
    key
}

fn row<'t>(item: Result<(&[u8], &'t [u8]), heed::Error>) -> Result<Row<'t>, StorageError> {
    let (key, record) = item?;
    match key[1..].as_chunks() {
        ([first, second], []) => Ok((u64::from_be_bytes(*first), u64::from_be_bytes(*second), record)),
        _ => Err(StorageError::Corrupt("record of mounts: invalid key".to_owned())),
    }
}

impl Kind {
    pub(super) fn key(self, first: u64, second: u64) -> [u8; 17] {
        key_bytes((self as u8, first, second))
    }
}

impl Layout {
    /// Returns the record with `key` from the table `mounts`. Returns `None` if the record is missing, or if this is a
    /// snapshot of an older format without that table.
    pub(super) fn mount_record<'t>(
        &self,
        txn: &'t RoTxn<'_>,
        key: [u8; 17],
    ) -> Result<Option<&'t [u8]>, StorageError> {
        self.mounts.map_or(Ok(None), |table| Ok(table.get(txn, &key)?))
    }

    /// Returns up to `limit` records of one kind in key order. If `first` is given, returns only records whose key has
    /// that first number.
    pub(super) fn mount_records<'t>(
        &self,
        txn: &'t RoTxn<'_>,
        kind: Kind,
        first: Option<u64>,
        limit: usize,
    ) -> Result<Vec<Row<'t>>, StorageError> {
        let Some(table) = self.mounts else {
            return Ok(Vec::new());
        };
        let key = kind.key(first.unwrap_or(0), 0);
        let prefix = &key[..if first.is_some() { 9 } else { 1 }];
        table.prefix_iter(txn, prefix)?.take(limit).map(row).collect()
    }

    /// Returns up to `limit` lease records in the range `keys`. Both ends of the range must be of the same kind.
    pub(super) fn lease_records(
        &self,
        txn: &RoTxn<'_>,
        keys: RangeInclusive<Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Vec<u8>)>, StorageError> {
        let start = key_bytes(*keys.start());
        let end = key_bytes(*keys.end());
        let Some(table) = self.mounts.filter(|_| start != end) else {
            return Ok(Vec::from_iter(
                self.mount_record(txn, start)?
                    .map(|record| (*keys.start(), record.to_vec())),
            ));
        };
        let found = table.range(txn, &(Bound::Included(&start[..]), Bound::Included(&end[..])))?;
        let owned = |(first, second, record): Row<'_>| ((start[0], first, second), record.to_vec());
        found.take(limit).map(|item| row(item).map(owned)).collect()
    }
}
