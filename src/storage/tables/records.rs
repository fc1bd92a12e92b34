//! The state as plain records, for backups: how they are read, and how a new state is filled with them.
//!
//! A backup has the records of every table that the state hash covers. So their hash shows whether the backup is whole,
//! and it does not depend on the format of LMDB's files.

use heed::{Env, WithoutTls};

use super::hashed_txn::HashedTxn;
use super::{Layout, StateView};
use crate::storage::StorageError;

impl StateView<'static> {
    /// A view that keeps its database open. While it exists, the database cannot use freed pages again, and grows.
    pub(in crate::storage) fn open_owned(
        env: &Env<WithoutTls>,
        layout: Layout,
    ) -> Result<Self, StorageError> {
        let txn = env.clone().static_read_txn()?;
        Ok(StateView {
            layout,
            txn,
            meter: Default::default(),
        })
    }
}

impl StateView<'_> {
    /// Calls `visit` with the table, key and value of each record until it returns `false`.
    ///
    /// # Errors
    /// Those of LMDB.
    pub fn for_each_record(
        &self,
        mut visit: impl FnMut(u8, &[u8], &[u8]) -> bool,
    ) -> Result<(), StorageError> {
        for table in self.layout.covered() {
            for item in table.iter(&self.txn)? {
                let (key, value) = item?;
                if !visit(table.number, key, value) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Writes records into a new state, in one transaction. Each is a table, a key and a value.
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
