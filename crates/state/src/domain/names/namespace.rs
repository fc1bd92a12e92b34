//! Creates and deletes entries, and changes their attributes and quotas.
//!
//! No rule here rewrites the entries below a directory. A recursive delete only moves the directory's own entry to the
//! history.

use minfs_policy::other_doors::{DELETE, EXPIRE};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{IMPLICIT, LIFECYCLE, UPLOADS, VERSIONING};

use super::carry::{drop_false_approval, inherit_group};
use super::inodes::{Revision, is_short_lived, spread};
use crate::domain::access::rights::Demand;
use crate::domain::access::rights::denials::Reach;
use crate::domain::blocks::pieces::remove_references;
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, AttributeChange, NewKind, Outcome, Refusal, Target};
use crate::domain::formats::{
    WITH_DELETES_IN_LOCKED_BUCKETS, WITH_ERASURE_STAMP, WITH_GUARDED_BUCKETS, WITH_GUARDED_SETTINGS,
};
use crate::domain::history::change_versions::{deleted, note_versioning, store};
use crate::domain::history::expiry::{Forgotten, forget_name};
use crate::domain::history::inode_names::{forget_deleted, unlinked};
use crate::domain::history::past::{ChangeContext, keep_as_it_was, retire};
use crate::domain::state::{
    Attributes, Change, Directory, Entry, EntryKind, Origin, Quota, Right, Role, Special, Stamp, Time, Writer,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{changes_setting, has_objects_below};
use crate::domain::tree::depth::{check_new, place_new_directory};
use crate::domain::tree::object_lock::{
    check_may_delete, check_may_forget, check_none_below, has_same_metadata, is_locked,
};
use crate::domain::tree::quotas::{check_claim, check_may_end, count_change};
use crate::domain::tree::totals::{Growth, add_totals, weight};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, assign_inode, continued, place_of};

/// The maximum number of extended attributes of one file or directory.
const MAX_EXTENDED: usize = 64;

/// The maximum total size of the names and values of an entry's extended attributes, in bytes.
const MAX_EXTENDED_BYTES: usize = 64 << 10;

pub(super) fn not_found(target: &Target) -> Refusal {
    Refusal::not_found(format!("not found: {target}"))
}

pub(super) fn already_exists(target: &Target) -> Refusal {
    Refusal::already_exists(format!("already exists: {target}"))
}

/// Applies `change` to the attributes of `entry`, except for the mtime. Refuses if the extended attributes become too
/// large.
pub(crate) fn set_attributes_of(entry: &mut Entry, change: &AttributeChange) -> Result<(), Refusal> {
    let Attributes {
        mode,
        uid,
        gid,
        extended,
        ..
    } = &mut entry.attributes;
    *mode = change.mode.unwrap_or(*mode);
    *uid = change.uid.unwrap_or(*uid);
    *gid = change.gid.unwrap_or(*gid);
    for (name, value) in &change.extended {
        match value {
            Some(value) => drop(extended.insert(name.clone(), value.clone())),
            None => drop(extended.remove(name)),
        }
    }
    let bytes: usize = extended
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if extended.len() > MAX_EXTENDED || bytes > MAX_EXTENDED_BYTES {
        return Err(refusals::attributes_too_large(MAX_EXTENDED, MAX_EXTENDED_BYTES).into());
    }
    Ok(())
}

/// Builds a new entry and assigns its inode, but does not put it into a directory.
pub(super) fn unplaced_entry<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    kind: EntryKind,
    special: Option<Special>,
    attributes: &AttributeChange,
) -> Result<Result<Entry, Refusal>, T::Error> {
    let mut entry = Entry {
        inode: InodeId::NONE,
        since: context.stamp,
        mtime_ms: 0,
        size: 0,
        attributes: Attributes {
            atime: context.ctime(),
            special,
            ..context.new_attributes(&kind)
        },
        kind,
        origin: Origin {
            writer: context.session.map(|session| Writer {
                session,
                is_new: true,
            }),
            ..Origin::default()
        },
    };
    entry.set_mtime(attributes.mtime_ms.map_or(context.time, Time::of_ms));
    allowed!(set_attributes_of(&mut entry, attributes));
    entry.inode = match context.inode {
        Some(reserved) => reserved,
        None => allowed!(assign_inode(tables)?),
    };
    Ok(Ok(entry))
}

/// Creates an entry called `name` in `directory`. The caller has checked that the name is free.
pub(crate) fn new_entry<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    kind: EntryKind,
    special: Option<Special>,
    attributes: &AttributeChange,
) -> Result<Result<Entry, Refusal>, T::Error> {
    let growth = match kind {
        EntryKind::Directory => Growth::NEW_DIRECTORY,
        EntryKind::File { .. } | EntryKind::Symlink { .. } => Growth::new(0, 1),
    };
    allowed!(check_claim(tables, directory, growth, &[], context.claim)?);
    if kind == EntryKind::Directory {
        allowed!(check_new(tables, directory, 1)?);
    }
    let mut entry = allowed!(unplaced_entry(tables, context, kind, special, attributes)?);
    inherit_group(tables, context, directory, &mut entry, attributes)?;
    drop_false_approval(
        tables,
        context,
        (directory, name),
        &mut entry.attributes,
        attributes,
    )?;
    if entry.is_directory() {
        place_new_directory(tables, entry.inode, directory, name, entry.mtime())?;
    }
    store(tables, context, directory, name, &mut entry, attributes)?;
    add_totals(tables, directory, growth, Some(context.time))?;
    Ok(Ok(entry))
}

pub(crate) fn create<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    kind: &NewKind,
    attributes: &AttributeChange,
) -> Result<Applied, T::Error> {
    let place = allowed!(context.place_to_write(tables, target, LastLink::Keep)?);
    if place.entry.is_some() {
        return Ok(Err(already_exists(target)));
    }
    let (kind, special) = match kind {
        NewKind::File => (EntryKind::empty_file(), None),
        NewKind::Special(special) => (EntryKind::empty_file(), Some(*special)),
        NewKind::Directory => (EntryKind::Directory, None),
        NewKind::Symlink(to) => (EntryKind::Symlink { target: to.clone() }, None),
    };
    if kind == EntryKind::Directory {
        let place = (place.directory, place.name.as_str());
        let new = Attributes::new_for(&kind);
        allowed!(check_settings(tables, context, target, place, &new, attributes)?);
    }
    let entry = new_entry(
        tables,
        context,
        place.directory,
        &place.name,
        kind,
        special,
        attributes,
    )?;
    Ok(entry.map(|entry| Outcome::Created { inode: entry.inode }))
}

/// Checks a change to the attributes `old` of a directory. Attributes that are bucket settings need the right to
/// administer, and the versioning of a bucket with object lock cannot be changed.
pub(crate) fn check_settings<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    target: &Target,
    (directory, name): (InodeId, &str),
    old: &Attributes,
    change: &AttributeChange,
) -> Result<Result<(), Refusal>, T::Error> {
    let demand = context.access.to(Right::Administer);
    for (attribute, new) in &change.extended {
        let old = old.extended.get(attribute).map(Vec::as_slice);
        if changes_setting(attribute, old, new.as_deref())
            && tables.counters()?.format >= WITH_GUARDED_SETTINGS
            && !demand.is_met(tables, directory, name, None)?
        {
            return Ok(Err(
                demand.refusal(&format!("{target}, which the attribute {attribute} needs"))
            ));
        }
        if attribute == LIFECYCLE && old != new.as_deref() && context.access.may_be_denied() {
            let bucket = tables.entry(directory, name)?;
            let place = (directory, name);
            allowed!(context.access.check_denials(
                tables,
                place,
                bucket.as_ref(),
                &[EXPIRE],
                Reach::Entry
            )?);
        }
        if attribute == VERSIONING
            && old != new.as_deref()
            && tables.counters()?.lock_clock.is_some()
            && let Some(bucket) = tables.entry(directory, name)?
            && let Some(record) = tables.directory(bucket.inode)?
            && record.object_lock.is_some()
        {
            return Ok(Err(refusals::lock_needs_versioning(target).into()));
        }
    }
    Ok(Ok(()))
}

/// An entry, with its directory and its name.
type Existing = (InodeId, String, Entry);

/// Resolves `target` to an existing entry, and refuses with "not found" if there is none.
pub(super) fn existing<T: Tables>(
    tables: &T,
    demand: Demand<'_>,
    target: &Target,
    last_link: LastLink,
) -> Result<Result<Existing, Refusal>, T::Error> {
    Ok(
        match place_of(tables, demand, target, Stamp::PRESENT, last_link)? {
            Ok(Dentry {
                directory,
                name,
                entry: Some(entry),
            }) => Ok((directory, name, entry)),
            Ok(_) => Err(not_found(target)),
            Err(missing) => Err(missing.or_not_found(target)),
        },
    )
}

/// Refuses unless the current entry at `target` has the stamp `version`.
pub(crate) fn require<T: Tables>(
    tables: &T,
    context: ChangeContext<'_>,
    target: &Target,
    version: Stamp,
) -> Result<Applied, T::Error> {
    let demand = context.access.to(Right::Read);
    let (_, _, entry) = allowed!(existing(tables, demand, target, LastLink::Follow)?);
    Ok(if entry.since == version {
        Ok(Outcome::Changed)
    } else {
        Err(refusals::other_version_required(target).into())
    })
}

/// Checks that the caller may delete, move or replace `entry`. If that would also remove a quota or a bucket policy
/// from its path, the caller needs the right to administer.
pub(super) fn check_may_take<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    let demand = context.access.to(Right::Administer);
    if context.format >= WITH_GUARDED_BUCKETS
        && !entry.attributes.access.is_empty()
        && let Some(record) = tables.directory(entry.inode)?
        && !demand.is_met(tables, record.parent, &record.name, Some(entry))?
        && has_objects_below(tables, entry.inode, &record)?
    {
        return Ok(Err(
            demand.refusal(&format!("{target}, which has a policy or an ACL"))
        ));
    }
    check_may_end(tables, context.access, entry, target)
}

pub(crate) fn delete<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    recursive: bool,
) -> Result<Applied, T::Error> {
    let (directory, name, entry) = allowed!(existing(tables, context.to_write(), target, LastLink::Keep)?);
    if directory == InodeId::NONE {
        return Ok(Err(Refusal::invalid_argument("the root cannot be deleted: /")));
    }
    if entry.is_directory() && !recursive && !is_empty(tables, entry.inode)? {
        return Ok(Err(refusals::not_empty(target).into()));
    }
    let reach = if recursive {
        Reach::of(&entry)
    } else {
        Reach::Entry
    };
    allowed!(
        context
            .access
            .check_denials(tables, (directory, &name), Some(&entry), &[DELETE], reach)?
    );
    allowed!(check_may_take(tables, context, &entry, target)?);
    allowed!(check_may_delete(
        tables,
        context.now_ms,
        directory,
        &name,
        &entry,
        target
    )?);
    let weight = weight(tables, &entry)?;
    tables.remove_entry(directory, &name)?;
    mark_deleted(tables, context, (directory, &name), &entry)?;
    if is_short_lived(tables, context, (directory, &name), &entry)? {
        remove_references(tables, context.now_ms, &entry)?;
    } else {
        retire(tables, context, directory, &name, entry, Change::Deleted)?;
    }
    add_totals(tables, directory, weight.reversed(), Some(context.time))?;
    deleted(tables, context, directory, &name)?;
    Ok(Ok(Outcome::Deleted))
}

/// Permanently deletes the entry at `target` together with its whole history.
pub(crate) fn delete_forever<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    recursive: bool,
) -> Result<Applied, T::Error> {
    let demand = context.access.to(Right::Administer);
    let place = place_of(tables, demand, target, Stamp::PRESENT, LastLink::Keep)?;
    let place = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    allowed!(check_may_forget(
        tables,
        context.now_ms,
        place.directory,
        &place.name,
        target
    )?);
    let exists = place.entry.is_some();
    if let Some(entry) = &place.entry {
        if context.format >= WITH_DELETES_IN_LOCKED_BUCKETS {
            allowed!(check_none_below(tables, context.now_ms, entry, target)?);
        }
        allowed!(delete(tables, context, target, recursive)?);
        forget_deleted(tables, context.now_ms, entry)?;
    }
    let outcome = match forget_name(tables, context.now_ms, place.directory, &place.name)? {
        Forgotten::Part => Outcome::Unfinished,
        Forgotten::Nothing if !exists => return Ok(Err(not_found(target))),
        Forgotten::Nothing | Forgotten::All => Outcome::Deleted,
    };
    if !exists {
        tables.note_change(place.directory, &[&place.name])?;
    }
    // Every multipart upload ends by permanently deleting its parts. Parts are not objects, so that does not update
    // `last_erased`.
    if context.format >= WITH_ERASURE_STAMP && !target.path.names().any(|name| name == UPLOADS) {
        let mut counters = tables.counters()?;
        counters.last_erased = context.stamp;
        tables.put_counters(counters)?;
    }
    Ok(Ok(outcome))
}

pub(super) fn is_empty<T: ReadTables>(tables: &T, directory: InodeId) -> Result<bool, T::Error> {
    Ok(tables.children(directory, "", 1)?.is_empty())
}

/// Does the bookkeeping for a deleted entry: updates its hard links, abandons its open writes, and marks the record of
/// a directory as deleted.
pub(super) fn mark_deleted<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: (InodeId, &str),
    entry: &Entry,
) -> Result<(), T::Error> {
    unlinked(tables, context, place, entry)?;
    discard_open_writes(tables, context.now_ms, entry)?;
    if entry.is_directory()
        && let Some(mut record) = tables.directory(entry.inode)?
    {
        record.deleted = Some(context.stamp);
        tables.put_directory(entry.inode, &record)?;
    }
    Ok(())
}

pub(crate) fn set_attributes<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    change: &AttributeChange,
) -> Result<Applied, T::Error> {
    let (directory, name, old) = allowed!(existing(tables, context.to_write(), target, LastLink::Follow)?);
    if old.is_directory() {
        allowed!(check_settings(
            tables,
            context,
            target,
            (directory, &name),
            &old.attributes,
            change
        )?);
    }
    let mut entry = Entry {
        since: context.stamp,
        origin: continued(tables, &old)?,
        ..old.clone()
    };
    entry.set_mtime(change.mtime_ms.map_or(old.mtime(), Time::of_ms));
    allowed!(set_attributes_of(&mut entry, change));
    drop_false_approval(tables, context, (directory, &name), &mut entry.attributes, change)?;
    if is_locked(tables, context.now_ms, &old)?
        && !has_same_metadata(context.format, &old.attributes, &entry.attributes)
    {
        return Ok(Err(refusals::locked(target).into()));
    }
    if let Some(mtime_ms) = change.mtime_ms
        && let Some(record) = tables.directory(entry.inode)?
    {
        tables.put_directory(
            entry.inode,
            &Directory {
                mtime_ms,
                mtime_ns: 0,
                ..record
            },
        )?;
    }
    keep_as_it_was(
        tables,
        context,
        (directory, &name),
        &old,
        Change::Modified,
        Role::default(),
    )?;
    spread(tables, context, (directory, &name), &entry, Revision::Attributes)?;
    // Removing the attribute `IMPLICIT` is how an S3 gateway turns an existing directory into an object, so this counts
    // as a new version.
    if entry.is_directory() && change.extended.get(IMPLICIT) == Some(&None) {
        store(tables, context, directory, &name, &mut entry, change)?;
    } else {
        note_versioning(tables, &entry)?;
        tables.put_entry(directory, &name, &entry)?;
    }
    Ok(Ok(Outcome::Changed))
}

pub(crate) fn set_rules<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    quota: Option<Quota>,
    keeps_versions: Option<bool>,
) -> Result<Applied, T::Error> {
    let demand = context.access.to(Right::Administer);
    let (directory, name, entry) = allowed!(existing(tables, demand, target, LastLink::Follow)?);
    let Some(mut record) = tables.directory(entry.inode)? else {
        return Ok(Err(refusals::not_a_directory(target).into()));
    };
    let old = record.quota;
    record.quota = quota.unwrap_or(old);
    record.keeps_versions = keeps_versions.unwrap_or(record.keeps_versions);
    tables.put_directory(entry.inode, &record)?;
    let mut counters = tables.counters()?;
    counters.quotas |= record.quota != Quota::default();
    counters.keeps_versions |= record.keeps_versions;
    tables.put_counters(counters)?;
    count_change(tables, entry.inode, old, record.quota)?;
    tables.note_change(directory, &[&name])?;
    Ok(Ok(Outcome::Changed))
}
