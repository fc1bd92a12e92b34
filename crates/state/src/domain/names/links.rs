//! Applies the metadata operations that only mounts use: hard links, unnamed files, whiteouts, and attribute changes by
//! inode.

use super::carry::{Operation, acl_applies_at, carry, drop_false_approval};
use crate::domain::formats::WITH_RENAME_STAMPS;
use minfs_policy::other_doors::READ;
use minfs_proto::errors::refusals;
use minfs_proto::limits::MAX_NAMES;
use minfs_proto::modes::{CAPABILITY, without_setuid};

use super::inodes::{ResolvedHandle, Revision, resolve, revise, spread};
use super::namespace::{check_settings, create, set_attributes_of, unplaced_entry};
use super::rename::rename;
use crate::domain::access::rights::denials::Reach;
use crate::domain::blocks::pieces::add_references;
use crate::domain::command::{Applied, AttributeChange, Handle, NewKind, Outcome, Refusal, Replace, Target};
use crate::domain::formats::WITH_SETUID_CLEARING;
use crate::domain::history::change_versions::{note_versioning, store};
use crate::domain::history::inode_names::{
    Name, forget_deleted, is_linkable, keep_unnamed, linked, moved, present_other_names,
};
use crate::domain::history::past::{ChangeContext, keep_as_it_was};
use crate::domain::state::{Change, Entry, EntryKind, HIDDEN, Origin, Role, Special, Stamp, Time};
use crate::domain::tables::Tables;
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{add_totals, weight};
use crate::domain::tree::walk::{LastLink, allowed};

/// Creates a hard link to a file or a symbolic link.
pub(crate) fn link<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    file: &Handle,
    to: &Target,
) -> Result<Applied, T::Error> {
    let found = allowed!(resolve(tables, context.to_write(), file, Stamp::PRESENT)?);
    let place = allowed!(context.place_to_write(tables, to, LastLink::Keep)?);
    if place.entry.is_some() {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    if found.entry.is_directory() {
        return Ok(Err(refusals::link_to_directory(&file.target).into()));
    }
    // The content becomes readable under the new name.
    allowed!(context.access.check_denials(
        tables,
        found.place(),
        Some(&found.entry),
        &[READ],
        Reach::Entry
    )?);
    let new = (place.directory, place.name.as_str());
    let access = context.access;
    allowed!(access.check_tags_stay_hidden(tables, &found.entry, Reach::Entry, found.place(), new)?);
    if found.directory == HIDDEN {
        return if is_linkable(tables, context, file.inode)? {
            tables.all_or_none(|tables| give_first_name(tables, context, &found, new))
        } else {
            Ok(Err(Refusal::not_found(format!("not found: {}", file.target))))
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
    if present_other_names(tables, context.stamp, found.place(), &found.entry)?.len() + 1 >= MAX_NAMES {
        return Ok(Err(refusals::too_many_names(MAX_NAMES, &file.target).into()));
    }
    let mut entry = Entry {
        origin: Origin::default(),
        ..found.entry.clone().without_open_writes()
    };
    entry.attributes.author = context.author();
    let has_ended_acl = context.format >= WITH_RENAME_STAMPS
        && acl_applies_at(tables, &entry.attributes, place.directory, place.name.as_str())?;
    if has_ended_acl {
        carry(context, &mut entry.attributes, Operation::Rename);
    }
    add_references(tables, &entry)?;
    store(
        tables,
        context,
        place.directory,
        place.name.as_str(),
        &mut entry,
        &AttributeChange::default(),
    )?;
    linked(tables, context, found.place(), new, &entry)?;
    if has_ended_acl {
        spread(tables, context, new, &entry, Revision::Attributes)?;
    }
    add_totals(tables, place.directory, growth, Some(context.time))?;
    Ok(Ok(Outcome::Changed))
}

/// Creates a file without a name (`O_TMPFILE`). It is stored like a deleted but open file until [`link`] gives it a
/// name.
pub(crate) fn create_unnamed<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    attributes: &AttributeChange,
) -> Result<Applied, T::Error> {
    let place = allowed!(context.place_to_write(tables, target, LastLink::Keep)?);
    let mut entry = allowed!(unplaced_entry(
        tables,
        context,
        EntryKind::empty_file(),
        None,
        attributes
    )?);
    drop_false_approval(
        tables,
        context,
        (place.directory, &place.name),
        &mut entry.attributes,
        attributes,
    )?;
    entry.origin.ctime = context.ctime();
    keep_unnamed(tables, context, (place.directory, &place.name), &entry)?;
    Ok(Ok(Outcome::Created { inode: entry.inode }))
}

fn give_first_name<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    found: &ResolvedHandle,
    new: Name<'_>,
) -> Result<Applied, T::Error> {
    let mut entry = Entry {
        origin: Origin::default(),
        ..found.entry.clone()
    };
    add_references(tables, &entry)?;
    // This also releases the quota that the unnamed file has reserved, so the file is not counted twice.
    forget_deleted(tables, context.now_ms, &entry)?;
    let growth = weight(tables, &entry)?;
    let (directory, name) = new;
    allowed!(check_quotas(tables, directory, growth, &[])?);
    store(
        tables,
        context,
        directory,
        name,
        &mut entry,
        &AttributeChange::default(),
    )?;
    moved(tables, context, found.place(), new, &entry)?;
    add_totals(tables, new.0, growth, Some(context.time))?;
    Ok(Ok(Outcome::Changed))
}

/// Atomically renames an entry and leaves a whiteout (the character device 0:0) at the old name. overlayfs treats such
/// a name as deleted.
pub(crate) fn rename_whiteout<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    from: &Target,
    to: &Target,
    replaces: bool,
    attributes: &AttributeChange,
) -> Result<Applied, T::Error> {
    tables.all_or_none(|tables| {
        let replace = if replaces { Replace::Yes } else { Replace::No };
        allowed!(rename(tables, context, from, to, replace)?);
        create(
            tables,
            context,
            from,
            &NewKind::Special(Special::CharacterDevice(0)),
            attributes,
        )
    })
}

/// Changes the attributes and the times of a file, link or directory.
pub(crate) fn set_inode<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    file: &Handle,
    change: &AttributeChange,
    mtime: Option<Time>,
    atime: Option<Time>,
) -> Result<Applied, T::Error> {
    let found = allowed!(resolve(tables, context.to_write(), file, Stamp::PRESENT)?);
    let old = &found.entry;
    let record = tables.directory(found.entry.inode)?;
    let mut entry = old.clone();
    allowed!(set_attributes_of(&mut entry, change));
    drop_false_approval(tables, context, found.place(), &mut entry.attributes, change)?;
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
        if context.format >= WITH_SETUID_CLEARING
            && change.mode.is_none()
            && change.uid.or(change.gid).is_some()
        {
            entry.attributes.mode = without_setuid(entry.attributes.mode);
            entry.attributes.extended.remove(CAPABILITY);
        }
        let revised = revise(tables, context, found, entry, Revision::Attributes)?;
        return Ok(revised.map(|()| Outcome::Changed));
    };
    let place = found.place();
    allowed!(check_settings(
        tables,
        context,
        &file.target,
        place,
        &old.attributes,
        change
    )?);
    if let Some(mtime) = mtime {
        (record.mtime_ms, record.mtime_ns, record.mtime_is_set) = (mtime.ms, mtime.ns, true);
        tables.put_directory(entry.inode, &record)?;
    }
    keep_as_it_was(tables, context, place, old, Change::Modified, Role::default())?;
    entry.since = context.stamp;
    entry.origin = Origin {
        ctime: context.ctime(),
        ..old.continued()
    };
    note_versioning(tables, &entry)?;
    tables.put_entry(found.directory, &found.name, &entry)?;
    Ok(Ok(Outcome::Changed))
}
