//! Collects the directories that a change reads and writes (its *claims*), so that `apply` can check them for
//! conflicting leases. The claims are derived from the table accesses, so no rule can forget the check.
//!
//! Invariant: a lease on a directory covers the directory's attributes, the names in it, and the entries of its files.
//! Every change to one of these claims the directory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;

use crate::domain::state::{Directory, Entry, HIDDEN, Quota, SessionId};
pub use crate::domain::tables::Leases;
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::Versioning;

/// Returns the directory whose write lease blocks a lookup, if any. The lookup has `found` an entry, or nothing, in
/// `parent`, and another session may have queued a change to that result.
///
/// A mount can queue a change to a subdirectory only if it has write leases on both the parent and the subdirectory. So
/// a path may pass through a leased directory without waiting.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn met_by_read<T: ReadTables>(
    tables: &T,
    session: SessionId,
    parent: InodeId,
    found: Option<&Entry>,
) -> Result<Option<InodeId>, T::Error> {
    let is_leased =
        |it: InodeId| Ok(table::in_the_way(&Leases(tables), session.0, (it.0, Need::Read))?.is_some());
    let directory = found.filter(|it| it.is_directory()).map_or(parent, |it| it.inode);
    Ok((is_leased(parent)? && is_leased(directory)?).then_some(directory))
}

/// Which table accesses of a change are checked against leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Counted {
    #[default]
    None,
    Writes,
    All,
}

/// The directory accesses that the current change has made so far, and the facts needed to check them against leases.
#[derive(Default)]
pub(crate) struct Claims {
    /// Whether lease conflicts are possible at all: leases exist, or the current command may take some.
    pub(crate) are_possible: bool,
    pub(crate) counted: Counted,
    pub(crate) session: SessionId,
    pub(crate) needs: RefCell<BTreeSet<(u64, Need)>>,
    /// The quota directories that the change has written, with their records from before the change.
    pub(crate) quotas: BTreeMap<InodeId, Directory>,
    /// Whether the change is covered by quota that its session has booked.
    pub(crate) is_booked: bool,
    /// Whether the change requests a write lease and wants to wait for its turn.
    pub(crate) wants_turn: bool,
}

impl Claims {
    pub(crate) fn add(&self, directory: InodeId, need: Need) {
        if self.counted != Counted::None && ![InodeId::NONE, HIDDEN].contains(&directory) {
            self.needs.borrow_mut().insert((directory.0, need));
        }
    }

    pub(crate) fn read<T: ReadTables>(
        &self,
        tables: &T,
        parent: InodeId,
        found: Option<&Entry>,
    ) -> Result<(), T::Error> {
        if self.counted == Counted::All
            && let Some(directory) = met_by_read(tables, self.session, parent, found)?
        {
            self.add(directory, Need::Read);
        }
        Ok(())
    }

    /// Must be called before the record of a directory is overwritten with `new`. Saves the old record if the directory
    /// has a quota.
    pub(crate) fn write_directory<T: ReadTables>(
        &mut self,
        tables: &T,
        inode: InodeId,
        new: &Directory,
    ) -> Result<(), T::Error> {
        let counts = self.counted != Counted::None && !self.is_booked && new.quota != Quota::default();
        if counts && !self.quotas.contains_key(&inode) {
            self.quotas
                .extend(tables.directory(inode)?.map(|old| (inode, old)));
        }
        Ok(())
    }

    /// Must be called before the entry at a name is replaced with `new` or removed. Records the affected directories,
    /// so that they are checked for conflicting leases.
    pub(crate) fn write<T: ReadTables>(
        &self,
        tables: &T,
        (parent, name): (InodeId, &str),
        new: Option<&Entry>,
    ) -> Result<(), T::Error> {
        if self.counted == Counted::None {
            return Ok(());
        }
        self.add(parent, Need::Change);
        let old = tables.entry(parent, name)?.filter(Entry::is_directory);
        match (old, new) {
            (Some(old), Some(new)) if old.inode == new.inode => {
                self.add(old.inode, Need::Change);
                if Versioning::of(new) != Versioning::of(&old) {
                    self.add(old.inode, Need::Flush);
                }
            }
            (Some(old), _) => self.add(old.inode, Need::Move),
            (None, _) => {}
        }
        Ok(())
    }
}
