//! A temporary state that is filled with the records of a backup, so that the backup can be inspected. The state
//! disappears when it is dropped or its process dies.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use minfs_proto::cluster::state_hash::Record;

use super::StorageError;
use super::generation::Generation;
use super::tables::StateView;

/// A temporary state.
pub struct ScratchState(Generation);

impl ScratchState {
    /// Creates an empty temporary state on the file system of the directory `below`. Its files are unlinked at once, so
    /// a crash leaves nothing behind.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn create(below: &Path) -> Result<Self, StorageError> {
        let dir = below.join(format!("minfs-state-{:016x}", rand::random::<u64>()));
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(StorageError::io(below))?;
        let opened = Generation::open(&dir, 0);
        fs::remove_dir_all(&dir).map_err(StorageError::io(&dir))?;
        opened.map(ScratchState)
    }

    /// Adds records.
    ///
    /// # Errors
    /// The disk is full, or a table does not exist.
    pub fn put_records<'r>(&self, records: impl Iterator<Item = Record<'r>>) -> Result<(), StorageError> {
        self.0.put_records(records)
    }

    /// Opens a read-only view of the temporary state.
    ///
    /// # Errors
    /// LMDB cannot open a transaction.
    pub fn view(&self) -> Result<StateView<'_>, StorageError> {
        self.0.view()
    }
}
