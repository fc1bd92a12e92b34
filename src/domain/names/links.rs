//! The rules that name a file by its inode, and change no content: hard links and attributes.

use minfs_proto::limits::MAX_NAMES;
use minfs_proto::refusals;

use super::inodes::{Revision, resolve, revise};
use super::namespace::{check_settings, set_attributes_of};
use crate::domain::blocks::pieces::add_references;
use crate::domain::command::{Applied, AttributeChange, Handle, Outcome, Refusal, Target};
use crate::domain::history::change_versions::{note_versioning, store};
use crate::domain::history::inode_names::{linked, present_other_names};
use crate::domain::history::past::{Cause, keep_as_it_was};
use crate::domain::state::{Change, Entry, HIDDEN, Origin, Role, Stamp, Time};
use crate::domain::tables::Tables;
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{add_totals, weight};
use crate::domain::tree::walk::{LastLink, allowed, place_of};

/// Gives a file or a symbolic link one more name.
pub(crate) fn link<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    file: &Handle,
    to: &Target,
) -> Result<Applied, T::Error> {
    let found = allowed!(resolve(tables, cause.to_write(), file, Stamp::PRESENT)?);
    let place = allowed!(place_of(
        tables,
        cause.to_write(),
        to,
        Stamp::PRESENT,
        LastLink::Keep
    )?);
    if place.entry.is_some() {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    if found.entry.is_directory() {
        return Ok(Err(refusals::link_to_directory(&file.target).into()));
    }
    if found.directory == HIDDEN {
        return Ok(Err(Refusal::not_found(format!("not found: {}", file.target))));
    }
    let new = (place.directory, place.name.as_str());
    for (directory, name) in [found.place(), new] {
        if versioning_at(tables, directory, name)?.is_some() {
            return Ok(Err(refusals::link_with_versioning(to).into()));
        }
    }
    let growth = weight(tables, &found.entry)?;
    allowed!(check_quotas(tables, place.directory, growth, &[])?);
    // With so many others, this has made no name a copy. So the refusal changes nothing.
    if present_other_names(tables, cause.stamp, found.place(), &found.entry)?.len() + 1 >= MAX_NAMES {
        return Ok(Err(refusals::too_many_names(MAX_NAMES, &file.target).into()));
    }
    let mut entry = Entry {
        origin: Origin::default(),
        ..found.entry.clone().without_open_writes()
    };
    add_references(tables, &entry)?;
    store(tables, cause, new, &mut entry, &AttributeChange::default())?;
    linked(tables, cause, found.place(), new, &entry)?;
    add_totals(tables, place.directory, growth, Some(cause.time))?;
    Ok(Ok(Outcome::Changed))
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
        // Without an atime of its own, it shows the mtime.
        let shown = record.as_ref().map_or(old.mtime(), |record| record.mtime());
        entry.attributes.atime.get_or_insert(shown);
        entry.set_mtime(mtime);
    }
    entry.attributes.atime = atime.or(entry.attributes.atime);
    let Some(mut record) = record else {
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
