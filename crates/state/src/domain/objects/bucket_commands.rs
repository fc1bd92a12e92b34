//! Applies the commands that configure a bucket, and that change one version of an object in place.
//!
//! Invariant: an active retention is never shortened, unless it is in governance mode and the caller may administer the
//! object's path.

use minfs_proto::errors::refusals;
use minfs_proto::limits::MAX_RETENTION_YEARS;
use minfs_proto::objects::object_keys::{ATTRIBUTES, MARKED};
use serde_json::value::RawValue;

use super::keys::Key;
use crate::domain::access::bucket_index::note_settings;
use crate::domain::command::{Applied, AttributeChange, Outcome, Refusal, Target, VersionChange};
use crate::domain::formats::WITH_INTERIM_VERSIONS;
use crate::domain::history::past::{ChangeContext, keep_as_it_was};
use crate::domain::history::read_versions::{RecordKind, VersionRecord, has_roles};
use crate::domain::names::namespace::set_attributes_of;
use crate::domain::state::fields::fields_of;
use crate::domain::state::{
    BucketLock, Change, Entry, LockTime, ObjectLock, PastEntry, Period, RetentionMode, Right, Role, Stamp,
    Tenure,
};
use crate::domain::tables::Tables;
use crate::domain::tree::buckets::Versioning;
use crate::domain::tree::object_lock::{date_after, end_at, note_lock, now, start_clock};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, place_of};

/// Sets the policy and ACL of a bucket, or enables its object lock. `tenure` comes from the command, and starts the
/// clock for object locks.
pub(crate) fn configure<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    tenure: Option<Tenure>,
    bucket: &Target,
    access: Option<&[u8]>,
    object_lock: Option<BucketLock>,
) -> Result<Applied, T::Error> {
    let demand = context.access.to(Right::Administer);
    let place = place_of(tables, demand, bucket, Stamp::PRESENT, LastLink::Follow)?;
    let Dentry {
        directory,
        name,
        entry,
    } = allowed!(place.map_err(|missing| missing.or_not_found(bucket)));
    let old = allowed!(entry.ok_or_else(|| Refusal::not_found(format!("not found: {bucket}"))));
    let Some(mut record) = tables.directory(old.inode)? else {
        return Ok(Err(refusals::not_a_directory(bucket).into()));
    };
    if object_lock.is_some() {
        if Versioning::of(&old) != Some(Versioning::Enabled) {
            return Ok(Err(refusals::lock_needs_versioning(bucket).into()));
        }
        if !has_roles(tables)? {
            return Ok(Err(refusals::versions_not_ready(bucket).into()));
        }
        record.object_lock = object_lock;
        tables.put_directory(old.inode, &record)?;
        tables.note_change(directory, &[&name])?;
        start_clock(tables, tenure)?;
    }
    if let Some(access) = access.filter(|access| *access != old.attributes.access) {
        let mut entry = Entry {
            since: context.stamp,
            origin: old.continued(),
            ..old.clone()
        };
        entry.attributes.access = access.to_vec();
        note_settings(tables, old.inode, &old.attributes.access, access)?;
        keep_as_it_was(
            tables,
            context,
            (directory, &name),
            &old,
            Change::Modified,
            Role::default(),
        )?;
        tables.put_entry(directory, &name, &entry)?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Changes the object lock of a version, or a metadata field of a noncurrent version.
pub(crate) fn change_version<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    change: &VersionChange,
) -> Result<Applied, T::Error> {
    let key = allowed!(Key::find(
        tables,
        context.to_write(),
        &change.bucket,
        &change.key
    )?);
    let target = &key.target;
    let id = change.id.as_str();
    let version = match id {
        "" => key.versions().next(tables)?,
        id => key.versions().find(tables, id)?,
    };
    let Some(version) = version.filter(|version| !version.is_marker) else {
        return Ok(Err(Refusal::not_found(format!(
            "version not found: {id} of {target}"
        ))));
    };
    let mut entry = version.record.entry().clone();
    if let Some((field, value)) = &change.field {
        // The metadata of the current version must be changed like that of any file, so that the change is recorded in
        // the history.
        if version.record.is_present() {
            return Ok(Err(refusals::other_version_required(target).into()));
        }
        allowed!(set_field(&mut entry, field, value, target));
    }
    if change.retention.is_some() || change.legal_hold.is_some() {
        let record = tables.directory(key.bucket.inode)?;
        if record.is_none_or(|record| record.object_lock.is_none()) {
            return Ok(Err(refusals::no_object_lock(&change.bucket).into()));
        }
        // If this same command has stored the version, nobody has seen its default retention yet. So the request may
        // replace that retention freely.
        let now = now(tables, context.now_ms)?;
        let old = if version.stored > context.began {
            ObjectLock::default()
        } else {
            entry.origin.lock.at(now)
        };
        if allowed!(change_lock(&mut entry.origin.lock, old, change, now, target)) {
            let demand = context.access.to(Right::Administer);
            allowed!(Key::find(tables, demand, &change.bucket, &change.key)?);
        }
        // With the attribute `MARKED`, the entry would not count as a version after it is replaced or deleted.
        entry.attributes.extended.remove(MARKED);
        // The client that sets the lock relies on exactly this content. Clear the writer, so that a mount which is
        // still saving the file cannot change this version in place.
        entry
            .origin
            .writer
            .take_if(|_| context.format >= WITH_INTERIM_VERSIONS);
    }
    let VersionRecord {
        directory,
        name,
        kind,
        ..
    } = version.record;
    match kind {
        RecordKind::Folder(_) => return Ok(Err(refusals::not_a_file(target).into())),
        RecordKind::File(_) => tables.put_entry(directory, &name, &entry)?,
        RecordKind::Past(past) => {
            let entry = entry.clone();
            tables.put_past(directory, &name, &PastEntry { entry, ..past })?;
        }
    }
    note_lock(tables, directory, &entry)?;
    key.note_change(tables)?;
    Ok(Ok(Outcome::Changed))
}

/// Applies `change` to `lock`, or refuses if the existing protection `old` forbids it. Returns whether the change
/// weakens the protection.
fn change_lock(
    lock: &mut ObjectLock,
    old: ObjectLock,
    change: &VersionChange,
    now: LockTime,
    target: &Target,
) -> Result<bool, Refusal> {
    let mut is_weaker = old.legal_hold == Some(true) && change.legal_hold == Some(false);
    lock.legal_hold = change.legal_hold.or(lock.legal_hold);
    let Some(wanted) = change.retention else {
        return Ok(is_weaker);
    };
    let latest = date_after(now.date_ms, Period::Years(MAX_RETENTION_YEARS));
    if wanted.is_some_and(|(_, date_ms)| date_ms <= now.date_ms || date_ms > latest) {
        return Err(Refusal::invalid_argument(format!(
            "a retention must end in the future, within {MAX_RETENTION_YEARS} years: {target}"
        )));
    }
    let wanted = wanted.map(|(mode, date_ms)| (mode, end_at(now, date_ms)));
    lock.is_default = false;
    lock.retention = match (old.retention.filter(|(_, end)| end.is_after(now)), wanted) {
        (None, wanted) => wanted,
        (Some((mode, end)), Some((same, later))) if mode == same && later.date_ms >= end.date_ms => {
            Some((mode, later.or_later(end)))
        }
        (Some((RetentionMode::Governance, _)), wanted) if change.bypass_governance => {
            is_weaker = true;
            wanted
        }
        (Some(_), _) => return Err(refusals::retention_stays(target).into()),
    };
    Ok(is_weaker)
}

/// Sets or removes one JSON field in the extended attribute [`ATTRIBUTES`]. The values of the other fields are
/// preserved byte for byte.
fn set_field(entry: &mut Entry, field: &str, value: &str, target: &Target) -> Result<(), Refusal> {
    let not_json =
        || Refusal::invalid_argument(format!("the attribute {ATTRIBUTES} would not be JSON: {target}"));
    let mut fields = fields_of(entry.attributes.extended.get(ATTRIBUTES)).ok_or_else(not_json)?;
    match value {
        "" => fields.remove(field),
        value => {
            let value = RawValue::from_string(value.to_owned()).map_err(|_| not_json())?;
            fields.insert(field.to_owned(), value)
        }
    };
    let json = serde_json::to_vec(&fields).ok().filter(|_| !fields.is_empty());
    let change = AttributeChange {
        extended: [(ATTRIBUTES.to_owned(), json)].into(),
        ..AttributeChange::default()
    };
    set_attributes_of(entry, &change)
}
