//! Tracks which write-leased directories a read touches. A mount that holds a write lease may have queued changes that
//! its programs already regard as done, so the result of such a read may be out of date.

use std::cell::RefCell;
use std::collections::BTreeSet;

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;

use super::StateView;
use crate::domain::mounts::claims::{Leases, met_by_read};
use crate::domain::state::{Entry, SessionId};
use crate::storage::StorageError;

/// The reader's own session, and the write-leased directories that it has touched so far. `None` while tracking is off.
pub(super) type VisitedDirectories = RefCell<Option<(SessionId, BTreeSet<InodeId>)>>;

impl StateView<'_> {
    /// Starts tracking the directories that reads touch and on which a session other than `session` holds a write
    /// lease.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn note_leases(&self, session: SessionId) -> Result<(), StorageError> {
        let any = table::any(&Leases(self), Need::Read)?;
        self.met.replace(any.then(|| (session, BTreeSet::new())));
        Ok(())
    }

    /// Records the write leases that affect a lookup in `directory`. `found` is the entry that the lookup returned, or
    /// `None` if the name is missing or the directory itself is being read.
    ///
    /// # Errors
    /// Fails if LMDB returns an error.
    pub fn note_read(&self, directory: InodeId, found: Option<&Entry>) -> Result<(), StorageError> {
        if let Some((session, met)) = &mut *self.met.borrow_mut() {
            met.extend(met_by_read(self, *session, directory, found)?);
        }
        Ok(())
    }

    /// Ends the tracking, and returns the write-leased directories that the reads have touched.
    pub fn leases_met(&self) -> Vec<InodeId> {
        self.met
            .take()
            .map_or_else(Vec::new, |(_, met)| Vec::from_iter(met))
    }
}
