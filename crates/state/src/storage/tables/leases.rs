//! Notes the write leases that a read meets. What it has found there may lack changes that have returned in a mount.

use std::cell::RefCell;
use std::collections::BTreeSet;

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;

use super::StateView;
use crate::domain::mounts::claims::{Leases, met_by_read};
use crate::domain::state::{Entry, SessionId};
use crate::storage::StorageError;

/// The reader's session, and the directories so far. `None`: nothing is noted.
pub(super) type Met = RefCell<Option<(SessionId, BTreeSet<InodeId>)>>;

impl StateView<'_> {
    /// From now on, notes the write leases of other sessions than this one.
    ///
    /// # Errors
    /// Those of LMDB.
    pub fn note_leases(&self, session: SessionId) -> Result<(), StorageError> {
        let any = table::any(&Leases(self), Need::Read)?;
        self.met.replace(any.then(|| (session, BTreeSet::new())));
        Ok(())
    }

    /// A read has `found` this in a directory. `None`: nothing, or it reads the directory itself.
    ///
    /// # Errors
    /// Those of LMDB.
    pub fn note_read(&self, directory: InodeId, found: Option<&Entry>) -> Result<(), StorageError> {
        if let Some((session, met)) = &mut *self.met.borrow_mut() {
            met.extend(met_by_read(self, *session, directory, found)?);
        }
        Ok(())
    }

    /// The directories that were noted.
    pub fn leases_met(&self) -> Vec<InodeId> {
        self.met
            .take()
            .map_or_else(Vec::new, |(_, met)| Vec::from_iter(met))
    }
}
