//! The keys of the table `mounts`. The first byte says what a record is, and two numbers follow.

use std::ops::{Bound, RangeInclusive};

use heed::RoTxn;
use minfs_leases::records::Key;

use super::Layout;
use crate::storage::StorageError;

/// What a record is. The values are part of the format. [`minfs_leases::records`] has further ones.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// By session: its record.
    Session = 1,
    /// By session: the number and the answer of its last request.
    Answer = 2,
    /// By inode and session: a pin and its locks.
    Hold = 3,
    /// By session and inode: nothing.
    HoldOfSession = 4,
    /// By inode: its names.
    Names = 5,
    /// By stamp and inode: nothing. The order in which forwards end.
    Forward = 6,
}

/// The numbers of a key, and its record.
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
    /// A record. The snapshot of an older format has none.
    pub(super) fn mount_record<'t>(
        &self,
        txn: &'t RoTxn<'_>,
        key: [u8; 17],
    ) -> Result<Option<&'t [u8]>, StorageError> {
        self.mounts.map_or(Ok(None), |table| Ok(table.get(txn, &key)?))
    }

    /// Up to `limit` records of a kind, in order: all, or those with this `first` number.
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

    /// Up to `limit` records of leases, all of one kind.
    pub(super) fn lease_records(
        &self,
        txn: &RoTxn<'_>,
        keys: RangeInclusive<Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Vec<u8>)>, StorageError> {
        let (start, end) = (key_bytes(*keys.start()), key_bytes(*keys.end()));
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
