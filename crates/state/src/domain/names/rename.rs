//! Renames an entry. A rename may also replace the destination, or exchange the source and the destination.
//!
//! Entries are keyed by the inode of their directory, so renaming a directory rewrites nothing below it.

use minfs_leases::Need;
use minfs_policy::other_doors::{DELETE, LIST, PUT, READ};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::ATTRIBUTES;

use super::carry::{Operation, carry};
use super::carry::{acl_applies_at, drop_limited_acl};
use super::inodes::{Revision, spread};
use super::namespace::{already_exists, check_may_take, existing, is_empty, mark_deleted, not_found};
use crate::domain::access::rights::denials::Reach;
use crate::domain::command::{Applied, AttributeChange, Outcome, Refusal, Replace, Target};
use crate::domain::formats::WITH_CARRIED_ATTRIBUTES;
use crate::domain::formats::{WITH_GUARDED_VERSIONS, WITH_RENAME_STAMPS};
use crate::domain::history::change_versions::{deleted, store, what_stays};
use crate::domain::history::inode_names::{is_linked, moved};
use crate::domain::history::past::{ChangeContext, keep_as_it_was, replace};
use crate::domain::state::{Change, Entry, EntryKind, Origin, Right, Role};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{bucket_of, has_objects_below};
use crate::domain::tree::depth::{check_move, put_in};
use crate::domain::tree::object_lock::{check_may_enter, check_none_below};
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{Growth, add_totals, weight};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, with_those_above};

pub(crate) fn rename<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    from: &Target,
    to: &Target,
    mode: Replace,
) -> Result<Applied, T::Error> {
    let (directory, name, source) = allowed!(existing(tables, context.to_write(), from, LastLink::Keep)?);
    let place = allowed!(context.place_to_write(tables, to, LastLink::Keep)?);
    if directory == InodeId::NONE || place.directory == InodeId::NONE {
        return Ok(Err(Refusal::invalid_argument("the root cannot be renamed: /")));
    }
    // As in POSIX, nothing happens if the source and the destination are hard links to the same file.
    let is_same_file =
        mode != Replace::No && place.entry.as_ref().is_some_and(|old| old.inode == source.inode);
    if (directory, &name) == (place.directory, &place.name) || is_same_file {
        return Ok(Ok(Outcome::Changed));
    }
    let above_source = with_those_above(tables, directory)?;
    let above_place = with_those_above(tables, place.directory)?;
    if above_place.contains(&source.inode) {
        return Ok(Err(refusals::moved_into_itself(from, to).into()));
    }
    let replacement = check_replacement(tables, &source, &place, &above_source, to, mode)?;
    allowed!(replacement);
    allowed!(check_may_leave(tables, context, &source, from)?);
    allowed!(check_move(tables, &source, place.directory)?);
    allowed!(check_may_enter(
        tables,
        &source,
        Some(directory),
        place.directory,
        &place.name,
        to
    )?);
    let old_name = (directory, name.as_str());
    let new_name = (place.directory, place.name.as_str());
    allowed!(check_policies(tables, context, &source, old_name, new_name)?);
    allowed!(check_versions_stay(
        tables, context, &source, old_name, new_name, from
    )?);
    if let Some(old) = &place.entry {
        allowed!(check_may_leave(tables, context, old, to)?);
        if mode == Replace::Exchange {
            allowed!(check_move(tables, old, directory)?);
            allowed!(check_policies(tables, context, old, new_name, old_name)?);
            allowed!(check_versions_stay(tables, context, old, new_name, old_name, to)?);
            allowed!(check_may_enter(
                tables,
                old,
                Some(place.directory),
                directory,
                &name,
                from
            )?);
        }
    }
    let weight_moved = weight(tables, &source)?;
    let replaced = match &place.entry {
        Some(old) => weight(tables, old)?,
        None => Growth::default(),
    };
    let source_stays = what_stays(tables, directory, &name, Some(&source))?;
    let old_stays = what_stays(tables, place.directory, &place.name, place.entry.as_ref())?;
    // The common ancestors of the source and the destination do not grow, so their quotas are skipped. The exception is
    // a rename that leaves a noncurrent version behind.
    let same = |above, stays| {
        if stays == Growth::default() {
            above
        } else {
            Vec::new()
        }
    };
    let growth = weight_moved.minus(replaced);
    allowed!(check_quotas(
        tables,
        place.directory,
        growth.plus(old_stays),
        &same(above_source, source_stays)
    )?);
    if mode == Replace::Exchange {
        let growth = growth.reversed().plus(source_stays);
        allowed!(check_quotas(
            tables,
            directory,
            growth,
            &same(above_place, old_stays)
        )?);
    }

    let role = Role {
        no_marker: mode == Replace::Exchange,
        ..Role::default()
    };
    leave(tables, context, directory, &name, &source, weight_moved, role)?;
    match place.entry {
        Some(old) if mode == Replace::Exchange => {
            leave(
                tables,
                context,
                place.directory,
                &place.name,
                &old,
                replaced,
                role,
            )?;
            moved(
                tables,
                context,
                (place.directory, &place.name),
                (directory, &name),
                &old,
            )?;
            move_to(tables, context, directory, &name, old, replaced)?;
        }
        Some(old) => {
            mark_deleted(tables, context, (place.directory, &place.name), &old)?;
            replace(tables, context, place.directory, &place.name, old)?;
            add_totals(tables, place.directory, replaced.reversed(), None)?;
        }
        None => {}
    }
    moved(
        tables,
        context,
        (directory, &name),
        (place.directory, &place.name),
        &source,
    )?;
    move_to(
        tables,
        context,
        place.directory,
        &place.name,
        source,
        weight_moved,
    )?;
    if mode != Replace::Exchange {
        deleted(tables, context, directory, &name)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Checks that `entry` may be replaced or moved, with all that is below it.
fn check_may_leave<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    allowed!(check_may_take(tables, context, entry, target)?);
    check_none_below(tables, context.now_ms, entry, target)
}

/// Checks that no bucket policy denies the move of `entry`. As in S3, it counts as a read, a delete and a put.
fn check_policies<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    entry: &Entry,
    from: (InodeId, &str),
    to: (InodeId, &str),
) -> Result<Result<(), Refusal>, T::Error> {
    let access = context.access;
    let reach = Reach::of(entry);
    allowed!(access.check_denials(tables, from, Some(entry), &[READ, DELETE], reach)?);
    allowed!(access.check_denials(tables, to, None, &[PUT], reach)?);
    allowed!(access.check_tags_stay_hidden(tables, entry, reach, from, to)?);
    if entry.is_directory()
        && access
            .check_denials(tables, to, None, &[LIST, READ, DELETE], reach)?
            .is_err()
    {
        // The mount must not keep its write leases in a place where its queued changes could be refused.
        tables.claim(entry.inode, Need::Flush);
    }
    Ok(Ok(()))
}

/// Checks that only an administrator moves a directory with objects out of a bucket with versioning. The versions move with
/// the directory, and a writer must not remove versions.
fn check_versions_stay<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    entry: &Entry,
    (directory, name): (InodeId, &str),
    (new_directory, new_name): (InodeId, &str),
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let demand = context.access.to(Right::Administer);
    if context.format >= WITH_GUARDED_VERSIONS
        && entry.is_directory()
        && let Some(bucket) = bucket_of(tables, directory, name)?
        && bucket_of(tables, new_directory, new_name)?.is_none_or(|new| new.inode != bucket.inode)
        && !demand.is_met(tables, directory, name, Some(entry))?
        && let Some(record) = tables.directory(entry.inode)?
        && has_objects_below(tables, entry.inode, &record)?
    {
        return Ok(Err(refusals::moved_out_of_versioning(target).into()));
    }
    Ok(Ok(()))
}

/// Checks that `mode` and the file types allow `source` to be renamed to `place`, which may already contain an entry.
fn check_replacement<T: ReadTables>(
    tables: &T,
    source: &Entry,
    place: &Dentry,
    above_source: &[InodeId],
    to: &Target,
    mode: Replace,
) -> Result<Result<(), Refusal>, T::Error> {
    match (&place.entry, mode) {
        (None, Replace::No | Replace::Yes) => {}
        (None, Replace::Exchange) => return Ok(Err(not_found(to))),
        (Some(_), Replace::No) => return Ok(Err(already_exists(to))),
        (Some(old), Replace::Exchange) if above_source.contains(&old.inode) => {
            return Ok(Err(refusals::exchanged_into_itself(to).into()));
        }
        (Some(_), Replace::Exchange) => {}
        (Some(old), Replace::Yes) => match (source.is_directory(), old.is_directory()) {
            (true, false) => return Ok(Err(refusals::not_a_directory(to).into())),
            (false, true) => return Ok(Err(refusals::is_a_directory(to).into())),
            (true, true) if !is_empty(tables, old.inode)? => return Ok(Err(refusals::not_empty(to).into())),
            (true, true) | (false, false) => {}
        },
    }
    Ok(Ok(()))
}

/// Removes a renamed entry from its old name, and records that name in the history.
fn leave<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    weight: Growth,
    role: Role,
) -> Result<(), T::Error> {
    tables.remove_entry(directory, name)?;
    keep_as_it_was(tables, context, (directory, name), entry, Change::Renamed, role)?;
    add_totals(tables, directory, weight.reversed(), Some(context.time))
}

/// Stores a renamed entry under its new name, and updates its open writes. For S3, a renamed file is a new object under
/// the new key.
fn move_to<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    mut entry: Entry,
    weight: Growth,
) -> Result<(), T::Error> {
    if let EntryKind::File { open, .. } = &entry.kind {
        for &first in open {
            if let Some(mut used) = tables.run(first)? {
                used.move_to(directory, name);
                tables.put_run(&used)?;
            }
        }
    }
    entry.attributes.author = context.author();
    if entry.is_directory() {
        if context.format >= WITH_RENAME_STAMPS {
            drop_limited_acl(&mut entry.attributes);
        }
        put_in(tables, context.stamp, context.ctime(), directory, name, entry)?;
    } else {
        entry.origin = Origin::default();
        if context.format >= WITH_CARRIED_ATTRIBUTES && entry.attributes.extended.contains_key(ATTRIBUTES) {
            if !is_linked(tables, &entry)? {
                carry(context, &mut entry.attributes, Operation::Rename);
            } else if context.format >= WITH_RENAME_STAMPS
                && acl_applies_at(tables, &entry.attributes, directory, name)?
            {
                // All hard links of a file share their attributes, so the ACL must be removed under every name.
                carry(context, &mut entry.attributes, Operation::Rename);
                spread(tables, context, (directory, name), &entry, Revision::Attributes)?;
            }
        }
        store(
            tables,
            context,
            directory,
            name,
            &mut entry,
            &AttributeChange::default(),
        )?;
    }
    add_totals(tables, directory, weight, Some(context.time))
}
