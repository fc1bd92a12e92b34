//! Tracks the names of a file: its hard links, and the *forwards* with which a mount finds an open file after a rename
//! or deletion.
//!
//! Every rule that renames, deletes or replaces an entry must call this module. A mount does not tell the servers when
//! it opens a file, so any file might be open. While sessions exist, each such change therefore leaves a forward: a
//! `Names` record that maps the inode to its new location. A file that loses its last name moves to the directory
//! [`HIDDEN`]. The forward and the hidden file are removed when every session has acknowledged the change and no
//! session has pinned the file.
//!
//! Invariants:
//!
//! - [`Names::places`] lists exactly the entries that have this inode. An inode without a `Names` record has at most
//!   one entry.
//! - A record with fewer than two places is either queued for removal, or its file is pinned.
//! - An entry in [`HIDDEN`] holds references to its blocks, like any other entry.

use minfs_proto::ids::InodeId;
use minfs_proto::path::MAX_PATH_BYTES;

use super::past::ChangeContext;
use crate::domain::access::rights::real_path;
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::command::Refusal;
use crate::domain::formats::WITH_MOUNTS;
use crate::domain::state::{Entry, HIDDEN, Names, Stamp, Time, Unlinked};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::{Quotas, quotas_above, reserve_bytes};
use crate::domain::tree::walk::{allowed, assign_inode, is_in_tree};

/// A name in a directory.
pub(crate) type Name<'n> = (InodeId, &'n str);

/// A deletion checks whether the file's other hard links are in deleted directories only if the file has at most this
/// many names. That keeps deletions cheap.
const CHECKED_BY_DELETE: usize = 16;

/// Returns the `Names` record of a file, if it has one. Older formats have no such records, and skip the lookup so that
/// their counted work does not change.
fn recorded<T: ReadTables>(tables: &T, entry: &Entry) -> Result<Option<Names>, T::Error> {
    if tables.counters()?.format >= WITH_MOUNTS && !entry.is_directory() {
        tables.names(entry.inode)
    } else {
        Ok(None)
    }
}

/// Whether the file has several names.
pub(crate) fn is_linked<T: ReadTables>(tables: &T, entry: &Entry) -> Result<bool, T::Error> {
    Ok(recorded(tables, entry)?.is_some_and(|names| names.places.len() > 1))
}

/// Returns the hard links of the file at `place`, excluding `place` itself.
pub(crate) fn other_names<T: ReadTables>(
    tables: &T,
    place: Name<'_>,
    entry: &Entry,
) -> Result<Vec<(InodeId, String)>, T::Error> {
    let mut places = recorded(tables, entry)?.unwrap_or_default().places;
    places.retain(|(directory, name)| (*directory, name.as_str()) != place);
    Ok(places)
}

/// Returns the file's other hard links that are still in the tree. Call this before the file changes. A link below a
/// deleted directory must keep its old content, so this function detaches it as a copy with a new inode.
pub(crate) fn present_other_names<T: Tables>(
    tables: &mut T,
    stamp: Stamp,
    place: Name<'_>,
    entry: &Entry,
) -> Result<Vec<(InodeId, String)>, T::Error> {
    let mut present = Vec::new();
    let mut copies = Vec::new();
    for (directory, name) in other_names(tables, place, entry)? {
        if is_in_tree(tables, directory)? {
            present.push((directory, name));
        } else if let Some(copy) = tables.entry(directory, &name)?
            && let Ok(inode) = assign_inode(tables)?
        {
            tables.put_entry(directory, &name, &Entry { inode, ..copy })?;
            copies.push((directory, name));
        }
    }
    if !copies.is_empty()
        && let Some(mut names) = tables.names(entry.inode)?
    {
        names.places.retain(|place| !copies.contains(place));
        save(tables, stamp, entry.inode, names)?;
    }
    Ok(present)
}

/// Records that the file at `place` has the name `new`, too.
pub(crate) fn linked<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    (directory, name): Name<'_>,
    new: Name<'_>,
    entry: &Entry,
) -> Result<(), T::Error> {
    let mut names = recorded(tables, entry)?.unwrap_or_else(|| Names {
        places: vec![(directory, name.to_owned())],
        ..Names::default()
    });
    names.places.push((new.0, new.1.to_owned()));
    names.changed = context.time;
    save(tables, context.stamp, entry.inode, names)
}

/// Records that a file was renamed from `from` to `to`.
pub(crate) fn moved<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    from: Name<'_>,
    to: Name<'_>,
    entry: &Entry,
) -> Result<(), T::Error> {
    let mut names = match recorded(tables, entry)? {
        Some(names) => names,
        None if entry.is_directory() || tables.counters()?.sessions == 0 => return Ok(()),
        None => Names::default(),
    };
    names
        .places
        .retain(|(directory, name)| (*directory, name.as_str()) != from);
    names.places.push((to.0, to.1.to_owned()));
    names.changed = context.time;
    save(tables, context.stamp, entry.inode, names)
}

/// Records that a file loses the name `place`. Call it while the entry still has its reference on the content.
pub(crate) fn unlinked<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    entry: &Entry,
) -> Result<(), T::Error> {
    let has_sessions = tables.counters()?.sessions > 0;
    let mut names = match recorded(tables, entry)? {
        Some(names) if (2..=CHECKED_BY_DELETE).contains(&names.places.len()) => {
            present_other_names(tables, context.stamp, place, entry)?;
            tables.names(entry.inode)?.unwrap_or_default()
        }
        Some(names) => names,
        None if entry.is_directory() || !has_sessions => return Ok(()),
        None => Names::default(),
    };
    names
        .places
        .retain(|(directory, name)| (*directory, name.as_str()) != place);
    names.changed = context.time;
    if let [(directory, name)] = &names.places[..]
        && let Some(mut last) = tables.entry(*directory, name)?
    {
        // With one name left, the `Names` record will be removed. Copy its ctime to the remaining entry.
        last.origin.ctime = Some(context.time);
        tables.put_entry(*directory, name, &last)?;
    }
    if names.places.is_empty() && has_sessions {
        names.deleted = Some(hide(tables, place, entry)?);
    }
    save(tables, context.stamp, entry.inode, names)
}

/// Stores a new file that has no name (`O_TMPFILE`), as if it had been deleted at `place` while it was open.
pub(crate) fn keep_unnamed<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    entry: &Entry,
) -> Result<(), T::Error> {
    let names = Names {
        changed: context.time,
        deleted: Some(Unlinked {
            is_linkable: true,
            ..hide(tables, place, entry)?
        }),
        ..Names::default()
    };
    save(tables, context.stamp, entry.inode, names)
}

/// Returns whether a file in [`HIDDEN`] was created without a name (`O_TMPFILE`), and so may be linked. Older formats
/// have no such files, and skip the lookup so that their counted work does not change.
pub(crate) fn is_linkable<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    inode: InodeId,
) -> Result<bool, T::Error> {
    Ok(context.created().is_some()
        && tables
            .names(inode)?
            .and_then(|names| names.deleted)
            .is_some_and(|it| it.is_linkable))
}

/// Stores a file that has lost its last name in `HIDDEN`, for sessions that may still have it open.
fn hide<T: Tables>(tables: &mut T, (directory, name): Name<'_>, entry: &Entry) -> Result<Unlinked, T::Error> {
    add_references(tables, entry)?;
    let hidden = entry.clone().without_open_writes();
    tables.put_entry(HIDDEN, &entry.inode.to_string(), &hidden)?;
    let mut path = real_path(tables, directory, name)?.unwrap_or_default();
    // The path is only compared with grants, and no grant has a longer path. So the rest can be dropped.
    path.truncate(path.ceil_char_boundary(MAX_PATH_BYTES + 1));
    let quotas = quotas_above(tables, directory)?.into_iter();
    let mut deleted = Unlinked {
        path,
        quotas: quotas.map(|(inode, _)| inode).collect(),
        ..Unlinked::default()
    };
    if !deleted.quotas.is_empty() && tables.is_held(entry.inode)? {
        reserve_bytes(tables, &mut deleted, entry.size)?;
    }
    Ok(deleted)
}

/// Records that a file loses the name `place` permanently. Unlike `unlinked`, this does not keep the file for sessions
/// that have it open.
pub(crate) fn forgotten<T: Tables>(tables: &mut T, place: Name<'_>, entry: &Entry) -> Result<(), T::Error> {
    let Some(mut names) = recorded(tables, entry)? else {
        return Ok(());
    };
    names
        .places
        .retain(|(directory, name)| (*directory, name.as_str()) != place);
    let stamp = tables.counters()?.last_stamp;
    save(tables, stamp, entry.inode, names)
}

/// Removes a deleted file from [`HIDDEN`] immediately, even if it is pinned.
pub(crate) fn forget_deleted<T: Tables>(tables: &mut T, now: i64, entry: &Entry) -> Result<(), T::Error> {
    match recorded(tables, entry)?.filter(|names| names.deleted.is_some()) {
        Some(names) => remove(tables, now, entry.inode, names),
        None => Ok(()),
    }
}

/// Writes the `Names` record of a file, or removes it if it is not needed. A record with fewer than two names is queued
/// for later removal.
fn save<T: Tables>(tables: &mut T, stamp: Stamp, inode: InodeId, mut names: Names) -> Result<(), T::Error> {
    if let Some(queued) = names.queued.take() {
        tables.remove_forward(queued, inode)?;
    }
    if names.places.len() < 2 {
        let is_useless = names.places.is_empty() || tables.counters()?.sessions == 0;
        if is_useless && names.deleted.is_none() {
            return tables.remove_names(inode);
        }
        names.queued = Some(stamp);
        tables.put_forward(stamp, inode)?;
    }
    tables.put_names(inode, &names)
}

/// Removes the `Names` record of a file. If the file is deleted, also removes its entry from `HIDDEN`.
fn remove<T: Tables>(tables: &mut T, now: i64, inode: InodeId, names: Names) -> Result<(), T::Error> {
    if let Some(queued) = names.queued {
        tables.remove_forward(queued, inode)?;
    }
    let name = inode.to_string();
    if let Some(mut deleted) = names.deleted
        && let Some(entry) = tables.entry(HIDDEN, &name)?
    {
        reserve_bytes(tables, &mut deleted, 0)?;
        tables.remove_entry(HIDDEN, &name)?;
        remove_references(tables, now, &entry)?;
    }
    tables.remove_names(inode)
}

/// Removes the oldest queued forward (a record that leads mounts to a renamed or deleted file) if it was queued at or
/// before the stamp `through`. If its file is pinned, the forward only leaves the queue. Returns `false` if no forward
/// was due.
pub(crate) fn end_forward<T: Tables>(tables: &mut T, now: i64, through: Stamp) -> Result<bool, T::Error> {
    let Some((stamp, inode)) = tables.first_forward()?.filter(|(stamp, _)| *stamp <= through) else {
        return Ok(false);
    };
    tables.remove_forward(stamp, inode)?;
    if let Some(mut names) = tables.names(inode)? {
        names.queued = None;
        if tables.is_held(inode)? {
            tables.put_names(inode, &names)?;
        } else {
            remove(tables, now, inode, names)?;
        }
    }
    Ok(true)
}

/// Records that no session has pinned a file any more.
pub(crate) fn unpinned<T: Tables>(tables: &mut T, inode: InodeId) -> Result<(), T::Error> {
    let Some(mut names) = tables.names(inode)?.filter(|names| names.places.len() < 2) else {
        return Ok(());
    };
    if let Some(deleted) = &mut names.deleted {
        reserve_bytes(tables, deleted, 0)?;
    }
    let stamp = tables.counters()?.last_stamp;
    save(tables, stamp, inode, names)
}

/// Returns the quotas that a deleted but still open file counts against.
pub(crate) fn quotas_of_deleted<T: ReadTables>(tables: &T, inode: InodeId) -> Result<Quotas, T::Error> {
    let deleted = tables.names(inode)?.and_then(|names| names.deleted);
    Quotas::of(tables, &deleted.unwrap_or_default().quotas)
}

/// Charges `size` bytes for a deleted but still open file to its quotas. A refusal is possible only if the file grows.
pub(crate) fn count_deleted<T: Tables>(
    tables: &mut T,
    file: &Entry,
    size: u64,
) -> Result<Result<(), Refusal>, T::Error> {
    let Some(mut names) = tables.names(file.inode)? else {
        return Ok(Ok(()));
    };
    let Some(deleted) = names
        .deleted
        .as_mut()
        .filter(|deleted| !deleted.quotas.is_empty())
    else {
        return Ok(Ok(()));
    };
    if size > file.size {
        let more = size.saturating_sub(deleted.reserved);
        allowed!(Quotas::of(tables, &deleted.quotas)?.check_bytes(tables, more)?);
    }
    reserve_bytes(tables, deleted, size)?;
    tables.put_names(file.inode, &names).map(Ok)
}

/// Returns the link count (`st_nlink`) of a file and the time of its last change. Returns `None` if the file has
/// exactly one name; the file's entry then contains the ctime.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn link_count<T: ReadTables>(tables: &T, inode: InodeId) -> Result<Option<(u64, Time)>, T::Error> {
    let names = tables.names(inode)?.filter(|names| names.places.len() != 1);
    Ok(names.map(|names| (names.places.len() as u64, names.changed)))
}
