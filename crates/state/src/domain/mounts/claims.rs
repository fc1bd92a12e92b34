//! Finds what a change needs of leases, from its accesses to the tables. So no rule can forget a lease.
//!
//! Invariant: a lease on a directory covers its own attributes, its names, and the entries of its files. Whatever changes one of
//! these claims the directory.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use minfs_leases::{Need, table};
use minfs_proto::ids::InodeId;

use crate::domain::state::{Directory, Entry, HIDDEN, Quota, SessionId};
pub use crate::domain::tables::Leases;
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::Versioning;

/// The directory where another session may have queued a change of what a read has `found` in `parent`.
///
/// A queued change of a subdirectory needs the write leases on both. So a path can lead through a directory that has one.
///
/// # Errors
/// Those of the tables.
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

/// Which accesses count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Counted {
    #[default]
    None,
    Writes,
    All,
}

/// What the present change has needed so far.
#[derive(Default)]
pub(crate) struct Claims {
    /// There are leases, or its command may take some.
    pub(crate) are_possible: bool,
    pub(crate) counted: Counted,
    pub(crate) session: SessionId,
    pub(crate) needs: RefCell<BTreeSet<(u64, Need)>>,
    /// The directories with a quota that it has written, as they were before.
    pub(crate) quotas: BTreeMap<InodeId, Directory>,
    /// It uses room that its session has booked.
    pub(crate) is_booked: bool,
    /// It asks for a write lease in turn.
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

    /// The record of a directory is about to be `new`.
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

    /// A name is about to stand for `new`.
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
