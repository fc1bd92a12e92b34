//! Applies the metadata operations that only mounts use: hard links, unnamed files, whiteouts, and attribute changes by
//! inode.

use super::carry::{Operation, acl_applies_at, carry};
use crate::domain::formats::WITH_RENAME_STAMPS;
use minfs_proto::limits::MAX_NAMES;
use minfs_proto::modes::{CAPABILITY, without_setuid};
use minfs_proto::refusals;

use super::inodes::{Found, Revision, resolve, revise, spread};
use super::namespace::{check_settings, create, set_attributes_of, unplaced_entry};
use super::rename::rename;
use crate::domain::blocks::pieces::add_references;
use crate::domain::command::{Applied, AttributeChange, Handle, NewKind, Outcome, Refusal, Replace, Target};
use crate::domain::formats::WITH_SETUID_CLEARING;
use crate::domain::history::change_versions::{note_versioning, store};
use crate::domain::history::inode_names::{
    Name, forget_deleted, is_linkable, keep_unnamed, linked, moved, present_other_names,
};
use crate::domain::history::past::{Cause, keep_as_it_was};
use crate::domain::state::{Change, Entry, EntryKind, HIDDEN, Origin, Role, Special, Stamp, Time};
use crate::domain::tables::Tables;
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{add_totals, weight};
use crate::domain::tree::walk::{LastLink, allowed};

/// Creates a hard link to a file or a symbolic link.
pub(crate) fn link<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    file: &Handle,
    to: &Target,
) -> Result<Applied, T::Error> {
    let found = allowed!(resolve(tables, cause.to_write(), file, Stamp::PRESENT)?);
    let place = allowed!(cause.place_to_write(tables, to, LastLink::Keep)?);
    if place.entry.is_some() {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    if found.entry.is_directory() {
        return Ok(Err(refusals::link_to_directory(&file.target).into()));
    }
    let new = (place.directory, place.name.as_str());
    if found.directory == HIDDEN {
        return match is_linkable(tables, cause, file.inode)? {
            true => tables.all_or_none(|tables| give_first_name(tables, cause, &found, new)),
            false => Ok(Err(Refusal::not_found(format!("not found: {}", file.target)))),
        };
    }
    for (directory, name) in [found.place(), new] {
        if versioning_at(tables, directory, name)?.is_some() {
            return Ok(Err(refusals::link_with_versioning(to).into()));
        }
    }
    let growth = weight(tables, &found.entry)?;
    allowed!(check_quotas(tables, place.directory, growth, &[])?);
    // `present_other_names` can write, but if the file still has the maximum number of names, it has detached none. So
    // this refusal leaves the state unchanged.
    if present_other_names(tables, cause.stamp, found.place(), &found.entry)?.len() + 1 >= MAX_NAMES {
        return Ok(Err(refusals::too_many_names(MAX_NAMES, &file.target).into()));
    }
    let mut entry = Entry {
        origin: Origin::default(),
        ..found.entry.clone().without_open_writes()
    };
    let has_ended_acl = cause.format >= WITH_RENAME_STAMPS && acl_applies_at(tables, &entry.attributes, new)?;
    if has_ended_acl {
        carry(cause, &mut entry.attributes, Operation::Rename);
    }
    add_references(tables, &entry)?;
    store(tables, cause, new, &mut entry, &AttributeChange::default())?;
    linked(tables, cause, found.place(), new, &entry)?;
    if has_ended_acl {
        spread(tables, cause, new, &entry, Revision::Attributes)?;
    }
    add_totals(tables, place.directory, growth, Some(cause.time))?;
    Ok(Ok(Outcome::Changed))
}

/// Creates a file without a name (`O_TMPFILE`). It is stored like a deleted but open file until [`link`] gives it a
/// name.
pub(crate) fn create_unnamed<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    target: &Target,
    attributes: &AttributeChange,
) -> Result<Applied, T::Error> {
    let place = allowed!(cause.place_to_write(tables, target, LastLink::Keep)?);
    let mut entry = allowed!(unplaced_entry(
        tables,
        cause,
        (EntryKind::empty_file(), None),
        attributes
    )?);
    entry.origin.ctime = cause.ctime();
    keep_unnamed(tables, cause, (place.directory, &place.name), &entry)?;
    Ok(Ok(Outcome::Created { inode: entry.inode }))
}

fn give_first_name<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    found: &Found,
    new: Name<'_>,
) -> Result<Applied, T::Error> {
    let mut entry = Entry {
        origin: Origin::default(),
        ..found.entry.clone()
    };
    add_references(tables, &entry)?;
    // This also releases the quota that the unnamed file has reserved, so the file is not counted twice.
    forget_deleted(tables, cause.now_ms, &entry)?;
    let growth = weight(tables, &entry)?;
    allowed!(check_quotas(tables, new.0, growth, &[])?);
    store(tables, cause, new, &mut entry, &AttributeChange::default())?;
    moved(tables, cause, found.place(), new, &entry)?;
    add_totals(tables, new.0, growth, Some(cause.time))?;
    Ok(Ok(Outcome::Changed))
}

/// Renames, and marks the old name as deleted for overlayfs.
pub(crate) fn rename_whiteout<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    (from, to): (&Target, &Target),
    replaces: bool,
    attributes: &AttributeChange,
) -> Result<Applied, T::Error> {
    tables.all_or_none(|tables| {
        let replace = if replaces { Replace::Yes } else { Replace::No };
        allowed!(rename(tables, cause, from, to, replace)?);
        create(
            tables,
            cause,
            from,
            &NewKind::Special(Special::CharacterDevice(0)),
            attributes,
        )
    })
}

/// Changes the attributes and the times of a file, link or directory.
pub(crate) fn set_inode<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    file: &Handle,
    change: &AttributeChange,
    (mtime, atime): (Option<Time>, Option<Time>),
) -> Result<Applied, T::Error> {
    let found = allowed!(resolve(tables, cause.to_write(), file, Stamp::PRESENT)?);
    let (old, record) = (&found.entry, tables.directory(found.entry.inode)?);
    let mut entry = old.clone();
    allowed!(set_attributes_of(&mut entry, change));
    if let Some(mtime) = mtime {
        // An entry without a stored atime reports its mtime as the atime. Store the old value, so that the atime does
        // not change with the mtime.
        let shown = record.as_ref().map_or(old.mtime(), |record| record.mtime());
        entry.attributes.atime.get_or_insert(shown);
        entry.set_mtime(mtime);
    }
    entry.attributes.atime = atime.or(entry.attributes.atime);
    let Some(mut record) = record else {
        // As on Linux, a change of owner clears setuid and the file capabilities. The client's kernel clears them only
        // if it knew that they were set.
        if cause.format >= WITH_SETUID_CLEARING
            && change.mode.is_none()
            && change.uid.or(change.gid).is_some()
        {
            entry.attributes.mode = without_setuid(entry.attributes.mode);
            entry.attributes.extended.remove(CAPABILITY);
        }
        let revised = revise(tables, cause, found, entry, Revision::Attributes)?;
        return Ok(revised.map(|()| Outcome::Changed));
    };
    let place = found.place();
    allowed!(check_settings(
        tables,
        cause,
        (&file.target, place),
        &old.attributes,
        change
    )?);
    if let Some(mtime) = mtime {
        (record.mtime_ms, record.mtime_ns, record.mtime_is_set) = (mtime.ms, mtime.ns, true);
        tables.put_directory(entry.inode, &record)?;
    }
    keep_as_it_was(tables, cause, place, old, (Change::Modified, Role::default()))?;
    entry.since = cause.stamp;
    entry.origin = Origin {
        ctime: cause.ctime(),
        ..old.continued()
    };
    note_versioning(tables, &entry)?;
    tables.put_entry(found.directory, &found.name, &entry)?;
    Ok(Ok(Outcome::Changed))
}
