//! Migrates history entries from older formats: assigns each entry its [`Role`], so that the entries which are versions
//! of S3 objects do not expire.
//!
//! The migration starts when the format is raised to [`WITH_VERSIONS`](crate::domain::formats::WITH_VERSIONS), and
//! proceeds in small steps inside the `Reclaim` commands of `expiry`.
//!
//! Invariant: nothing expires until the migration is complete.

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::MARKED;

use super::past::{file_past, retain};
use crate::domain::state::{Adoption, Change, Counters, Entry, PastEntry, Role};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::domain::tree::buckets::{Bucket, Versioning, bucket_of, id_of_gateway};
use crate::domain::tree::walk::entry_at;

/// Older formats may have thinned out any version that existed for less than this many milliseconds.
const MINUTE_MS: i64 = 60_000;

/// Returns the range of history entries that must be migrated when the state switches to the format `WITH_VERSIONS`.
pub(crate) fn begin<T: ReadTables>(tables: &T, counters: &Counters) -> Result<Adoption, T::Error> {
    Ok(if counters.keeps_versions {
        Adoption {
            done: tables.expiry_position()?.until,
            last: counters.last_stamp,
        }
    } else {
        Adoption::default()
    })
}

/// Migrates all history entries that ended at the next unprocessed stamp.
pub(crate) fn step<T: Tables>(tables: &mut T) -> Result<(), T::Error> {
    let mut counters = tables.counters()?;
    let Adoption { done, last } = counters.adoption;
    let behind = ExpiryKey {
        until: done,
        directory: InodeId(u64::MAX),
        name: String::new(),
    };
    let mut next = tables.next_to_expire(&behind)?.filter(|next| next.until <= last);
    let until = next.as_ref().map_or(last, |next| next.until);
    while let Some(key) = next.filter(|next| next.until == until) {
        if let Some(past) = tables.past_before(key.directory, &key.name, until)?
            && let Some(bucket) = bucket_of(tables, key.directory, &key.name)?
        {
            adopt(tables, &bucket, &key, past)?;
        }
        next = tables.next_to_expire(&key)?;
    }
    counters.adoption.done = until;
    tables.put_counters(counters)
}

fn adopt<T: Tables>(
    tables: &mut T,
    bucket: &Bucket,
    key: &ExpiryKey,
    past: PastEntry,
) -> Result<(), T::Error> {
    let later = tables.next_past(key.directory, &key.name, past.until)?;
    let next = match later.filter(|(name, _)| *name == key.name) {
        Some((_, later)) => Some(later.entry),
        None => tables.entry(key.directory, &key.name)?,
    };
    let next = next.filter(|next| next.since.ms() == past.until.ms());
    if past.role != Role::default() || !had_versioning(tables, bucket, &past, next.as_ref())? {
        return Ok(());
    }
    if past.entry.is_directory() {
        return retain(tables, &past);
    }
    let lives_on = next.is_some_and(|next| match past.ended_by {
        // The object was moved into a directory with the same name, so it still exists under its key.
        Change::Renamed => next.is_directory(),
        Change::Replaced => is_rewritten(&past.entry, &next),
        Change::Deleted | Change::Modified => false,
    });
    let mut adopted = past.clone();
    if lives_on {
        adopted.role = Role::NONE;
    } else {
        adopted.role.kept = past.is_version() || past.is_marker();
    }
    file_past(tables, key.directory, &key.name, Some(&past), &adopted)
}

/// Returns whether the bucket had versioning when `past` ended. `next` is the entry that replaced it. The two entries
/// are examined first, because older formats may have thinned out the history of the bucket's own attributes.
fn had_versioning<T: ReadTables>(
    tables: &T,
    bucket: &Bucket,
    past: &PastEntry,
    next: Option<&Entry>,
) -> Result<bool, T::Error> {
    let has_id = |entry: &Entry| id_of_gateway(entry).is_some();
    if has_id(&past.entry) || next.is_some_and(has_id) || past.entry.attributes.extended.contains_key(MARKED)
    {
        return Ok(true);
    }
    let Some(record) = tables.directory(bucket.inode)? else {
        return Ok(false);
    };
    let then = entry_at(tables, record.parent, &record.name, past.until)?;
    if let Some(then) = then.filter(|then| then.inode == bucket.inode) {
        return Ok(Versioning::of(&then) == Some(Versioning::Enabled));
    }
    // The history does not show the bucket at that moment. If it shows the bucket a minute later, the bucket was new
    // and had no versioning yet. Otherwise it was renamed and the answer is unknown, so keep the entry, which loses no
    // data.
    let soon = entry_at(
        tables,
        record.parent,
        &record.name,
        past.until.next(past.until.ms() + MINUTE_MS),
    )?;
    Ok(soon.is_none_or(|soon| soon.inode != bucket.inode))
}

fn is_rewritten(old: &Entry, new: &Entry) -> bool {
    old.needs_rewrite()
        && (old.size, old.mtime_ms, &old.attributes) == (new.size, new.mtime_ms, &new.attributes)
}
