//! Adds S3 versioning to the rules for names and writes: assigns version ids, maintains the version `null`, and deletes
//! single versions and delete markers.
//!
//! Invariants:
//!
//! - New content at a name is always a new version, whichever client writes it. A change of attributes or a rewrite
//!   (defragmentation) creates no version.
//! - While versioning is suspended, a new object or delete marker replaces the version `null`.

use minfs_proto::ids::InodeId;
use minfs_proto::objects::imported::{IMPORTED, Imported};
use minfs_proto::objects::object_keys::{ATTRIBUTES, FOLDER, IMPLICIT, ITSELF, MARKED, NULL};

use super::expiry::{expire_if_passed, strip};
use super::imports::bind_version;
use super::inode_names::forgotten;
use super::past::{ChangeContext, file_past, keep_as_it_was, release, remove_past};
use super::read_versions::{RecordKind, Records, Version, VersionRecord, Versions, View};
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::AttributeChange;
use crate::domain::formats::{WITH_CLOCK_GUARDS, WITH_VERSIONS};
use crate::domain::state::{Change, Directory, Entry, EntryKind, ObjectLock, Origin, PastEntry, Role, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{
    Bucket, Versioning, bucket_of, has_objects, id_of_gateway, is_folder, is_null, versioning_at,
};
use crate::domain::tree::object_lock::{default_lock, note_lock, now};
use crate::domain::tree::totals::{Growth, add_totals, weight};
use crate::domain::tree::walk::is_in_tree;

/// The maximum number of entries that one change reads to find the previous version `null`. If that version is not
/// found in time, it is kept, and its stamp becomes its version id.
const MAX_SEARCHED: usize = 20_000;

/// Stores `entry` as the new object at a name, and gives it its version id and default object lock. The caller must
/// already have retired the previous entry. `change` contains the attributes that the client sent with the object.
pub(crate) fn store<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    entry: &mut Entry,
    change: &AttributeChange,
) -> Result<(), T::Error> {
    let mut bucket = bucket_of(tables, directory, name)?;
    entry.since = context.stamp;
    entry.origin.stored = None;
    entry.origin.ctime = context.ctime();
    let had_id_at_source = bind_version(context, entry, change);
    entry.origin.has_id = bucket.as_ref().is_some_and(|bucket| match id_of_gateway(entry) {
        // A version id that was only inherited with the file's old attributes belongs to another version, so this
        // version needs its own id.
        Some(_) => !change.extended.contains_key(ATTRIBUTES),
        None => had_id_at_source.unwrap_or(bucket.versioning == Versioning::Enabled),
    });
    entry.origin.lock = ObjectLock::default();
    if let Some(settings) = bucket.as_ref().and_then(|bucket| bucket.object_lock)
        && entry.is_file()
    {
        // Under object lock, attributes that a writer has set must not be able to choose the version's id or make it
        // look like a delete marker.
        entry.origin.has_id = true;
        entry.attributes.extended.remove(MARKED);
        entry.origin.lock = default_lock(settings, now(tables, context.now_ms)?);
        entry.origin.lock.is_default = settings.default.is_some() && context.format >= WITH_CLOCK_GUARDS;
        note_lock(tables, directory, entry)?;
    }
    note_versioning(tables, entry)?;
    tables.put_entry(directory, name, entry)?;
    if let Some(bucket) = bucket.as_mut().filter(|_| is_folder(entry)) {
        bucket.names.push(FOLDER.to_owned());
    }
    match bucket.filter(|_| (entry.is_file() || is_folder(entry)) && is_null(entry)) {
        Some(bucket) => drop_older_null(tables, context, bucket),
        None => Ok(()),
    }
}

/// Sets `Counters::keeps_versions` if `entry` is a bucket with versioning. While that flag is not set, a change to a
/// file does not look for a versioned bucket above the file.
pub(crate) fn note_versioning<T: Tables>(tables: &mut T, entry: &Entry) -> Result<(), T::Error> {
    let mut counters = tables.counters()?;
    if counters.format < WITH_VERSIONS || counters.keeps_versions || Versioning::of(entry).is_none() {
        return Ok(());
    }
    counters.keeps_versions = true;
    tables.put_counters(counters)
}

/// Must be called after a name was deleted. While versioning is suspended, the new delete marker replaces the previous
/// version `null`.
pub(crate) fn deleted<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
) -> Result<(), T::Error> {
    match bucket_of(tables, directory, name)? {
        Some(bucket) => drop_older_null(tables, context, bucket),
        None => Ok(()),
    }
}

/// Returns the quota usage that remains as a noncurrent version when `old` is replaced or deleted.
pub(crate) fn what_stays<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    old: Option<&Entry>,
) -> Result<Growth, T::Error> {
    let Some(old) = old.filter(|old| old.is_file()) else {
        return Ok(Growth::default());
    };
    Ok(match versioning_at(tables, directory, name)? {
        Some(Versioning::Suspended) if is_null(old) => Growth::default(),
        Some(Versioning::Enabled | Versioning::Suspended) => weight(tables, old)?.as_versions(),
        None => Growth::default(),
    })
}

/// If this change has created a new version `null` of a key, deletes the previous version `null`. That version stays in
/// the ordinary history until it expires.
fn drop_older_null<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    bucket: Bucket,
) -> Result<(), T::Error> {
    let Bucket {
        inode,
        versioning: Versioning::Suspended,
        mut names,
        ..
    } = bucket
    else {
        return Ok(());
    };
    names.pop_if(|last| last == ITSELF);
    let mut versions = Versions::new(inode, names, View::KEPT);
    if versions
        .next(tables)?
        .is_none_or(|new| new.id != NULL || new.stored != context.stamp)
    {
        return Ok(());
    }
    while versions.read() < MAX_SEARCHED
        && !tables.has_done_enough()
        && let Some(older) = versions.next(tables)?
    {
        let is_null = match (&older.record.kind, older.entry()) {
            (_, Some(entry)) => is_null(entry),
            (RecordKind::Past(past), None) => past.role.null_marker,
            (RecordKind::File(_) | RecordKind::Folder(_), None) => false,
        };
        if is_null {
            return unlist(tables, context, View::KEPT, &older);
        }
    }
    Ok(())
}

/// Removes a version or a delete marker from the version list of its key. It becomes an ordinary history entry, which
/// expires.
pub(crate) fn unlist<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    view: View,
    version: &Version,
) -> Result<(), T::Error> {
    let VersionRecord { directory, name, .. } = &version.record;
    let old = as_past(tables, context, view, &version.record)?;
    let mut past = old.clone();
    if version.is_marker {
        past.role.no_marker = true;
    } else {
        past.role.no_version = true;
    }
    past.role.kept &= past.is_version() || past.is_marker();
    file_past(tables, *directory, name, Some(&old), &past)?;
    expire_if_passed(tables, context.now_ms, *directory, name, past)?;
    match version.record.deleted.filter(|_| view.only_kept) {
        Some(deleted) => release_empty(tables, context, *directory, deleted),
        None => Ok(()),
    }
}

/// Removes the content of a deleted version from the history and from the snapshots, as the logs of older formats demand.
/// One version has several history entries if its attributes were changed.
pub(crate) fn erase<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    bucket: InodeId,
    names: Vec<String>,
    stored: Stamp,
) -> Result<(), T::Error> {
    let mut records = Records::new(bucket, names, View::default());
    while let Some(VersionRecord {
        directory,
        name,
        kind,
        ..
    }) = records.next(tables)?
    {
        match kind {
            RecordKind::Past(past) if past.until < stored => break,
            RecordKind::Past(past) if past.entry.stored() == stored && !past.is_version() => {
                if past.is_marker() {
                    strip(tables, context.now_ms, directory, &name, &past)?
                } else {
                    remove_past(tables, context.now_ms, directory, &name, &past)?
                }
            }
            RecordKind::Past(_) | RecordKind::File(_) | RecordKind::Folder(_) => {}
        }
    }
    Ok(())
}

/// Returns the history entry for `record`, and creates it if necessary. A current object is deleted by this change. An
/// object below a deleted directory gets the history entry that it would have if it had been deleted individually.
fn as_past<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    view: View,
    record: &VersionRecord,
) -> Result<PastEntry, T::Error> {
    let VersionRecord { directory, name, .. } = record;
    let until = record.deleted.unwrap_or(context.stamp);
    let entry = match &record.kind {
        RecordKind::Past(past) => return Ok(past.clone()),
        RecordKind::File(entry) => {
            discard_open_writes(tables, context.now_ms, entry)?;
            forgotten(tables, (*directory, name), entry)?;
            tables.remove_entry(*directory, name)?;
            let touched = record.deleted.is_none().then_some(context.time);
            add_totals(tables, *directory, Growth::new(-(entry.size as i64), -1), touched)?;
            entry.clone().without_open_writes()
        }
        RecordKind::Folder(entry) => {
            make_implicit(tables, context, entry.inode)?;
            file_of_folder(entry, until)
        }
    };
    // A request may name any directory as the bucket, also one without versioning.
    let kept = view.only_kept || entry.origin.lock != ObjectLock::default();
    let past = PastEntry {
        entry,
        until,
        ended_by: Change::Deleted,
        caller: context.caller.to_owned(),
        role: Role {
            kept,
            no_marker: record.deleted.is_none(),
            ..Role::default()
        },
    };
    file_past(tables, *directory, name, None, &past)?;
    Ok(past)
}

/// Builds an empty file that represents the same S3 object as the directory `folder`, starting at `since`. The file has
/// no inode yet.
pub(crate) fn file_of_folder(folder: &Entry, since: Stamp) -> Entry {
    let mut file = Entry {
        inode: InodeId::NONE,
        since,
        kind: EntryKind::empty_file(),
        origin: folder.continued(),
        ..folder.clone()
    };
    file.attributes.mode &= 0o666;
    file.attributes.access.clear();
    // Only a state of format 17 or later has a record with the stamp of its entry.
    let is_bound = |record: &[u8]| Imported::parse(record, folder.stored().0).is_some();
    file.attributes
        .extended
        .retain(|name, value| name == ATTRIBUTES || name == IMPORTED && is_bound(value));
    file
}

/// Returns the entry of a directory. If the directory itself was deleted, the entry comes from the history.
fn entry_of<T: ReadTables>(tables: &T, record: &Directory) -> Result<Option<Entry>, T::Error> {
    Ok(match record.deleted {
        Some(deleted) => tables
            .past_before(record.parent, &record.name, deleted)?
            .map(|past| past.entry),
        None => tables.entry(record.parent, &record.name)?,
    })
}

/// Marks a directory as implicit: it stops being an S3 object, and only serves as the parent of other keys.
pub(crate) fn make_implicit<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
) -> Result<(), T::Error> {
    let Some(record) = tables.directory(directory)? else {
        return Ok(());
    };
    let Some(old) = entry_of(tables, &record)? else {
        return Ok(());
    };
    let Directory { parent, name, .. } = &record;
    let mut entry = old.clone();
    entry.attributes.extended.remove(ATTRIBUTES);
    entry.attributes.extended.insert(IMPLICIT.to_owned(), Vec::new());
    if let Some(deleted) = record.deleted {
        let past = tables.past_before(*parent, name, deleted)?;
        return past.map_or(Ok(()), |past| {
            tables.put_past(*parent, name, &PastEntry { entry, ..past })
        });
    }
    // Below a deleted directory, no entry may have a later stamp than that deletion. So the entry gets a new stamp only
    // if it is still in the tree.
    if is_in_tree(tables, directory)? {
        keep_as_it_was(
            tables,
            context,
            (*parent, name),
            &old,
            Change::Modified,
            Role::default(),
        )?;
        (entry.since, entry.origin) = (context.stamp, Origin::default());
    }
    tables.put_entry(*parent, name, &entry)
}

/// Lets `directory` and its ancestors expire, as far as they are deleted and contain no more object versions. `deleted`
/// is the stamp of the nearest deletion at or above `directory`.
pub(super) fn release_empty<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    mut directory: InodeId,
    deleted: Stamp,
) -> Result<(), T::Error> {
    let mut deleted = Some(deleted);
    while let Some(until) = deleted
        && let Some(record) = tables.directory(directory)?
        && let Some(entry) = entry_of(tables, &record)?
        && !has_objects(tables, &entry, &record)?
    {
        let Directory { parent, name, .. } = record.clone();
        if record.deleted.is_some() {
            release(tables, directory)?;
            deleted = deletion_above(tables, parent)?;
        } else if name == FOLDER && is_object(tables, parent)? {
            // The parent directory is an S3 object, and its history entry will need this name.
            break;
        } else {
            tables.remove_entry(parent, &name)?;
            add_totals(tables, parent, Growth::of_directory(&record).reversed(), None)?;
            tables.put_directory(directory, &Directory { deleted, ..record })?;
            let past = PastEntry {
                entry,
                until,
                ended_by: Change::Deleted,
                caller: context.caller.to_owned(),
                role: Role::default(),
            };
            file_past(tables, parent, &name, None, &past)?;
        }
        if let Some(past) = tables.past_before(parent, &name, until)? {
            expire_if_passed(tables, context.now_ms, parent, &name, past)?;
        }
        directory = parent;
    }
    Ok(())
}

fn is_object<T: ReadTables>(tables: &T, directory: InodeId) -> Result<bool, T::Error> {
    Ok(match tables.directory(directory)? {
        Some(record) => entry_of(tables, &record)?.as_ref().is_some_and(is_folder),
        None => false,
    })
}

/// Returns when `directory`, or its nearest deleted ancestor, was deleted. Returns `None` if neither is deleted.
pub(super) fn deletion_above<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
) -> Result<Option<Stamp>, T::Error> {
    while let Some(record) = tables.directory(directory)? {
        if record.deleted.is_some() {
            return Ok(record.deleted);
        }
        directory = record.parent;
    }
    Ok(None)
}
