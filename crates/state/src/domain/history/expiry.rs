//! Expires old history, and creates and deletes snapshots.
//!
//! A history entry is removed when it is older than the retention time. When the entry of a deleted directory expires,
//! everything below it is removed, too. There are two exceptions. An entry stays while a snapshot shows it. Object
//! versions in a bucket with versioning stay until the bucket itself is deleted and expires.
//!
//! Expiry first advances [`Counters::horizon`], before which point-in-time reads are refused. The records are then
//! removed by many small commands, in the order in which the entries ended.
//!
//! Age is not measured by the wall clock. Leaders add up how long they have served, and regularly store a *mark*: the
//! served time together with the latest stamp. For example, after 100 hours of service with a retention of 24 hours,
//! the horizon is the stamp in the mark at 76 hours. So neither a clock jump nor an outage makes anything expire early.
//!
//! [`Counters::horizon`]: crate::domain::state::Counters::horizon

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use super::adoption;
use super::imports::record_of_marker;
use super::inode_names::{forget_deleted, forgotten};
use super::past::{ChangeContext, check_readable, file_past, release, remove_past};
use crate::domain::access::bucket_index;
use crate::domain::blocks::pieces::{release_more, remove_references};
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, Outcome, Refusal};
use crate::domain::formats::WITH_IMPORTS;
use crate::domain::state::{Change, Entry, PastEntry, Right, Role, Snapshot, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::domain::tree::quotas::count_older;
use crate::domain::tree::walk::allowed;

/// The maximum number of snapshots in a cluster.
const MAX_SNAPSHOTS: usize = 10_000;

/// Returns the stamp up to which the history may expire, given the retention time `keep_ms` and the total time
/// `served_ms` for which leaders have served.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn horizon_for<T: ReadTables>(tables: &T, served_ms: u64, keep_ms: u64) -> Result<Stamp, T::Error> {
    if keep_ms == 0 {
        return Ok(Stamp::PRESENT);
    }
    let Some(before) = served_ms.checked_sub(keep_ms) else {
        return Ok(Stamp::default());
    };
    Ok(tables.mark_before(before)?.unwrap_or_default())
}

/// Returns whether history from a restored backup may still exist. A restore stores a mark for the served time 0. That
/// mark is removed when the horizon has passed the time of the restore.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn has_restored_history<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    Ok(tables.mark_before(0)? == Some(Stamp::default()))
}

/// Returns the fraction of the history that should expire early, with the goal of keeping the fraction `min_free` of
/// the DataServers' `capacity` free. The result ranges from 0, when enough space is free, to 1, when no space is free.
pub fn share_for_space(free: u64, capacity: u64, min_free: f64) -> f64 {
    let wanted = capacity as f64 * min_free;
    if wanted > 0.0 {
        (1.0 - free as f64 / wanted).clamp(0.0, 1.0)
    } else {
        0.0
    }
}

/// Returns the horizon that expires the oldest fraction `share` of the history's time span. If `share` is more than 0,
/// the horizon covers at least one entry, unless snapshots keep all of them.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn horizon_for_share<T: ReadTables>(tables: &T, share: f64) -> Result<Stamp, T::Error> {
    if share == 0.0 {
        return Ok(Stamp::default());
    }
    let Some(oldest) = tables.next_to_expire(&tables.expiry_position()?)? else {
        return Ok(Stamp::default());
    };
    let span = tables.counters()?.last_stamp.0.saturating_sub(oldest.until.0);
    Ok(Stamp(oldest.until.0 + (span as f64 * share) as u64))
}

/// Whether `reclaim` has something to do if everything up to `horizon` expires.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn is_due<T: ReadTables>(tables: &T, horizon: Stamp) -> Result<bool, T::Error> {
    let counters = tables.counters()?;
    if counters.adoption.is_pending()
        || counters.uncounted_from.is_some()
        || bucket_index::unsearched(tables)?.is_some()
        || tables.last_unreleased()?.is_some()
    {
        return Ok(true);
    }
    let horizon = horizon.max(counters.horizon);
    let next = tables.next_to_expire(&tables.expiry_position()?)?;
    Ok(next.is_some_and(|next| next.until <= horizon) || tables.first_expired_directory()?.is_some())
}

/// Adds `ms` to the total time for which leaders have served, and stores a mark that links this total to the latest
/// stamp.
pub(crate) fn add_served_time<T: Tables>(tables: &mut T, ms: u64) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    counters.served_ms = counters.served_ms.saturating_add(ms);
    tables.put_counters(counters)?;
    tables.put_mark(counters.served_ms, counters.last_stamp, counters.horizon)?;
    Ok(Ok(Outcome::ServedTimeAdded))
}

/// Lets everything up to `horizon` expire, and removes up to `limit` records that have expired.
pub(crate) fn reclaim<T: Tables>(
    tables: &mut T,
    now: i64,
    limit: u32,
    horizon: Stamp,
) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    counters.horizon = counters.horizon.max(horizon.min(counters.last_stamp));
    tables.put_counters(counters)?;
    let mut records = 0;
    while records < limit && !tables.has_done_enough() && reclaim_next(tables, now)? {
        records += 1;
    }
    let more = is_due(tables, counters.horizon)?;
    Ok(Ok(Outcome::Reclaimed { records, more }))
}

/// Performs the next step of `reclaim`. Returns `false` if nothing was left to do.
fn reclaim_next<T: Tables>(tables: &mut T, now: i64) -> Result<bool, T::Error> {
    let counters = tables.counters()?;
    if counters.adoption.is_pending() {
        adoption::step(tables)?;
    } else if let Some(from) = counters.uncounted_from {
        count_older(tables, from)?;
    } else if let Some(from) = bucket_index::unsearched(tables)? {
        bucket_index::search(tables, from)?;
    } else if let Some((directory, deleted)) = tables.first_expired_directory()? {
        remove_child(tables, now, directory, deleted)?;
    } else {
        return Ok(release_more(tables, now)? || expire_next(tables, now, counters.horizon)?);
    }
    Ok(true)
}

/// Returns the history entry with this key, unless a snapshot or a bucket's versioning protects it from expiry.
pub(crate) fn can_expire_early<T: ReadTables>(
    tables: &T,
    key: &ExpiryKey,
) -> Result<Option<PastEntry>, T::Error> {
    let past = tables.past_before(key.directory, &key.name, key.until)?;
    let Some(past) = past.filter(|past| past.until == key.until && !past.role.kept) else {
        return Ok(None);
    };
    let is_kept = tables.snapshot_in(past.entry.first(), past.until)?
        || past.entry.is_directory()
            && tables
                .directory(past.entry.inode)?
                .is_some_and(|record| record.retained);
    Ok((!is_kept).then_some(past))
}

/// Expires the given history entries, or as many of them as the work budget allows. Each affected directory records, in
/// its own horizon, from which stamp on its history is still complete.
pub(crate) fn expire_early<T: Tables>(
    tables: &mut T,
    now: i64,
    entries: &[ExpiryKey],
) -> Result<Applied, T::Error> {
    each_entry(tables, entries, |tables, key| {
        let mut counters = tables.counters()?;
        if !counters.adoption.is_pending()
            && let Some(past) = can_expire_early(tables, key)?
            && let Some(mut record) = tables.directory(key.directory)?
        {
            record.horizon = record.horizon.max(key.until);
            tables.put_directory(key.directory, &record)?;
            counters.latest_horizon = counters.latest_horizon.max(key.until);
            tables.put_counters(counters)?;
            expire(tables, now, key, &past, false)?;
        }
        Ok(())
    })
}

/// Applies `rule` to the history entries that the leader has chosen, until the work budget is used up.
pub(super) fn each_entry<T: Tables>(
    tables: &mut T,
    entries: &[ExpiryKey],
    rule: impl Fn(&mut T, &ExpiryKey) -> Result<(), T::Error>,
) -> Result<Applied, T::Error> {
    let mut records = 0;
    for key in entries {
        if tables.has_done_enough() {
            break;
        }
        records += 1;
        rule(tables, key)?;
    }
    let more = (records as usize) < entries.len();
    Ok(Ok(Outcome::Reclaimed { records, more }))
}

/// A special deletion stamp for a directory that was deleted forever. The whole history of its contents is removed,
/// too.
pub(super) const FOREVER: Stamp = Stamp(0);

/// How much of a name's history `forget_name` has removed.
pub(crate) enum Forgotten {
    /// The name had no history.
    Nothing,
    /// A part was removed, and the rest needs another command.
    Part,
    /// The whole history of the name was removed.
    All,
}

/// Removes all history entries of a name, even those that snapshots show. The contents of deleted directories are
/// removed later, by `reclaim`.
pub(crate) fn forget_name<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
) -> Result<Forgotten, T::Error> {
    let mut forgotten = Forgotten::Nothing;
    while let Some(past) = tables.past_before(directory, name, Stamp::PRESENT)? {
        if matches!(forgotten, Forgotten::All) && tables.has_done_enough() {
            return Ok(Forgotten::Part);
        }
        forget(tables, now, directory, name, &past)?;
        forgotten = Forgotten::All;
    }
    Ok(forgotten)
}

/// Removes a history entry. If the entry records the deletion of a directory, the directory's contents and their
/// history are scheduled for removal, too.
pub(super) fn forget<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    past: &PastEntry,
) -> Result<(), T::Error> {
    remove_past(tables, now, directory, name, past)?;
    if !past.entry.is_directory() {
        // A file that was only renamed or modified here is left alone: under its later name it may belong to another
        // user.
        return match past.ended_by {
            Change::Deleted | Change::Replaced => forget_deleted(tables, now, &past.entry),
            Change::Renamed | Change::Modified => Ok(()),
        };
    }
    let was_deleted_here = match tables.directory(past.entry.inode)? {
        Some(record) => record.deleted == Some(past.until),
        None => past.ended_by == Change::Deleted, // the record has expired already
    };
    if was_deleted_here {
        expire_directory(tables, past.entry.inode, FOREVER)
    } else {
        // the directory continued to exist after this entry ended
        Ok(())
    }
}

/// Removes one child of an expired directory. If no child is left, takes the directory off the list of expired
/// directories.
fn remove_child<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    deleted: Stamp,
) -> Result<(), T::Error> {
    let Some((name, entry)) = tables.children(directory, "", 1)?.pop() else {
        return match tables.next_past(directory, "", Stamp::default())? {
            Some((name, past)) if deleted == FOREVER => forget(tables, now, directory, &name, &past),
            Some(_) | None => tables.remove_expired_directory(directory),
        };
    };
    forgotten(tables, (directory, &name), &entry)?;
    tables.remove_entry(directory, &name)?;
    discard_open_writes(tables, now, &entry)?;
    if entry.is_directory() {
        expire_directory(tables, entry.inode, deleted)?;
    }
    if !tables.snapshot_in(entry.first(), deleted)? {
        return remove_references(tables, now, &entry);
    }
    let past = PastEntry {
        entry: entry.without_open_writes(),
        until: deleted,
        ended_by: Change::Deleted,
        caller: String::new(),
        role: Role::default(),
    };
    tables.put_past(directory, &name, &past)
}

/// Processes the next history entry that ended at or before `horizon`: removes it, or skips it if it must be kept.
/// Returns `false` if there is no such entry.
fn expire_next<T: Tables>(tables: &mut T, now: i64, horizon: Stamp) -> Result<bool, T::Error> {
    let next = tables.next_to_expire(&tables.expiry_position()?)?;
    let Some(key) = next.filter(|next| next.until <= horizon) else {
        return Ok(false);
    };
    let past = tables.past_before(key.directory, &key.name, key.until)?;
    let Some(past) = past.filter(|past| past.until == key.until) else {
        tables.set_expiry_position(&key)?;
        return Ok(true);
    };
    expire(tables, now, &key, &past, true)?;
    Ok(true)
}

/// Expires `past` immediately if the cursor of the expiry scan has already passed it. The scan does not revisit entries
/// that it has skipped, so code that stops protecting an entry must call this function.
pub(crate) fn expire_if_passed<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    past: PastEntry,
) -> Result<(), T::Error> {
    let key = ExpiryKey {
        until: past.until,
        directory,
        name: name.to_owned(),
    };
    if key <= tables.expiry_position()? {
        expire(tables, now, &key, &past, false)
    } else {
        Ok(())
    }
}

/// Removes an expired history entry, except for the parts that a snapshot or versioning still needs. If `is_next` is
/// set and the entry stays, the cursor of the expiry scan moves past it.
fn expire<T: Tables>(
    tables: &mut T,
    now: i64,
    key: &ExpiryKey,
    past: &PastEntry,
    is_next: bool,
) -> Result<(), T::Error> {
    // Compare the deletion stamps, because the directory may have been restored and deleted again later.
    let deleted = if past.entry.is_directory() {
        tables
            .directory(past.entry.inode)?
            .filter(|record| record.deleted == Some(key.until))
    } else {
        None
    };
    let is_kept = (past.role.kept || deleted.as_ref().is_some_and(|record| record.retained))
        && tables.directory(key.directory)?.is_some();
    let is_in_snapshot = past.stood() && tables.snapshot_in(past.entry.first(), past.until)?;
    if !is_kept && !is_in_snapshot {
        remove_past(tables, now, key.directory, &key.name, past)?;
    } else if is_next {
        tables.set_expiry_position(key)?;
    }
    if is_kept && !is_in_snapshot && past.is_marker() && !past.is_version() {
        strip(tables, now, key.directory, &key.name, past)?;
    }
    if let Some(record) = deleted.filter(|_| !is_kept) {
        expire_directory(tables, past.entry.inode, key.until)?;
        // The expiry scan has already skipped the object versions in this directory, which have just lost their
        // protection. So restart the scan from the beginning.
        if record.versions.files > 0 {
            tables.set_expiry_position(&ExpiryKey::default())?;
        }
    }
    Ok(())
}

/// Drops the content and attributes of a history entry, and keeps only its S3 delete marker.
pub(crate) fn strip<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    past: &PastEntry,
) -> Result<(), T::Error> {
    let mut marker = past.clone();
    (marker.entry, marker.role.no_version) = (Entry::nothing(past.until), true);
    if let Some((attribute, record)) = record_of_marker(&past.entry)
        && tables.counters()?.format >= WITH_IMPORTS
    {
        marker.entry.attributes.extended.insert(attribute, record);
    }
    remove_references(tables, now, &past.entry)?;
    file_past(tables, directory, name, Some(past), &marker)
}

/// Removes the record of a directory, and marks it so that its children are removed, too.
pub(super) fn expire_directory<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    deleted: Stamp,
) -> Result<(), T::Error> {
    release(tables, directory)?;
    bucket_index::forget(tables, directory)?;
    tables.remove_directory(directory)?;
    tables.put_expired_directory(directory, deleted)
}

/// Creates a snapshot called `name` of the moment `at`.
pub(crate) fn create_snapshot<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    name: &str,
    at: Stamp,
) -> Result<Applied, T::Error> {
    // A snapshot keeps the history of the whole tree, so it requires the right to administer the root.
    allowed!(context.access.check_path(Right::Administer, "/"));
    let at = at.min(context.stamp);
    allowed!(check_readable(tables, at)?);
    let latest = tables.counters()?.latest_horizon;
    if at < latest && !tables.snapshot_in(at, Stamp(at.0 + 1))? {
        return Ok(Err(refusals::past_expired(latest, at).into()));
    }
    let snapshots = tables.snapshots()?;
    if snapshots.iter().any(|snapshot| snapshot.name == name) {
        return Ok(Err(Refusal::already_exists(format!(
            "snapshot already exists: {name}"
        ))));
    }
    if snapshots.len() >= MAX_SNAPSHOTS {
        return Ok(Err(refusals::too_many_snapshots(MAX_SNAPSHOTS, name).into()));
    }
    tables.put_snapshot(&Snapshot {
        name: name.to_owned(),
        at,
    })?;
    Ok(Ok(Outcome::SnapshotCreated { at }))
}

/// Deletes a snapshot, and rewinds the cursor of the expiry scan so that the history entries which the snapshot
/// protected can expire.
pub(crate) fn delete_snapshot<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    name: &str,
) -> Result<Applied, T::Error> {
    allowed!(context.access.check_path(Right::Administer, "/"));
    let snapshots = tables.snapshots()?;
    let Some(snapshot) = snapshots.into_iter().find(|snapshot| snapshot.name == name) else {
        return Ok(Err(Refusal::not_found(format!("snapshot not found: {name}"))));
    };
    tables.remove_snapshot(&snapshot)?;
    // All entries that the snapshot protected ended after its moment, so it is enough to rewind to that moment.
    let first = ExpiryKey {
        until: snapshot.at,
        ..ExpiryKey::default()
    };
    if first < tables.expiry_position()? {
        tables.set_expiry_position(&first)?;
    }
    Ok(Ok(Outcome::SnapshotDeleted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_past_gives_way_in_proportion_to_the_space_that_is_missing() {
        for (free, min_free, share) in [
            (1000, 0.2, 0.0),
            (200, 0.2, 0.0),
            (150, 0.2, 0.25),
            (0, 0.2, 1.0),
            (0, 0.0, 0.0),
        ] {
            assert_eq!(share_for_space(free, 1000, min_free), share, "{free} {min_free}");
        }
        assert_eq!(share_for_space(0, 0, 0.2), 0.0, "no DataServer has reported");
    }
}
