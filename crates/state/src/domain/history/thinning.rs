//! Drops versions of files that are saved very often, before the rest of the history expires.
//!
//! A file that is overwritten every second would leave 86,400 versions a day, and could fill the cluster. Every save is
//! stored first. The leader later chooses the versions to drop ([`busy_names`](super::busy_names)), and `thin` drops
//! them. The next version then *stands in* for a dropped one: its `stands_in_from` stamp extends it backward over the
//! gap. A reader recognizes a stand-in by its `since`, which is later than the requested moment.
//!
//! Invariants:
//!
//! - A version that was valid at a full minute, at the moment of a snapshot, or at the expiry horizon is *promised*, and
//!   is never dropped. No stand-in covers such a moment.
//! - Directories and symbolic links are never thinned out.
//! - A version that a restore has replaced is never thinned out, so the restore can be undone.
//! - No save is thinned out in a bucket with versioning, or below a directory that keeps all versions.

use std::ops::Range;

use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::ERASED;

use super::expiry::{can_expire_early, each_entry};
use super::lineage::{past_at, predecessor, renamed_from};
use super::past::remove_past;
use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::command::Applied;
use crate::domain::formats::WITH_CLOCK_GUARDS;
use crate::domain::state::{CLOCK_TOLERANCE_MS, Change, Entry, PastEntry, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;

/// The most history entries that a temporary file may have, to be dropped together with the version that it became.
const MAX_TEMPORARY: usize = 8;

/// What changes when one version is dropped.
pub(super) struct Thinning {
    /// The version, and its entries under the temporary name from which it was renamed.
    dropped: Vec<(ExpiryKey, PastEntry)>,
    /// The next version of the name, which already stands in for the dropped one.
    next: PastEntry,
}

/// Drops those of `entries` that are not promised, or as many of them as the work budget allows.
pub(crate) fn thin<T: Tables>(tables: &mut T, now: i64, entries: &[ExpiryKey]) -> Result<Applied, T::Error> {
    each_entry(tables, entries, |tables, key| {
        let Some(Thinning { dropped, next }) = thinning_of(tables, now, key)? else {
            return Ok(());
        };
        for (key, past) in dropped {
            remove_past(tables, now, key.directory, &key.name, &past)?;
        }
        tables.put_past(key.directory, &key.name, &next)
    })
}

/// Returns whether `past` is the last state of a save. Otherwise it is a step within a save, or only its attributes were
/// changed.
pub(super) fn is_save(past: &PastEntry) -> bool {
    !past.is_interim() && past.ended_by != Change::Modified
}

/// Returns how to drop the history entry at `key`, or `None` if it must stay.
pub(super) fn thinning_of<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    key: &ExpiryKey,
) -> Result<Option<Thinning>, T::Error> {
    let Some(past) = past_at(tables, key)?.filter(|_| key.name != ERASED) else {
        return Ok(None);
    };
    let next = tables.next_past(key.directory, &key.name, key.until)?;
    let can_stand_in = |(name, next): &(String, PastEntry)| {
        *name == key.name && next.entry.is_file() && next.stood() && !next.entry.is_shed()
    };
    let Some((_, mut next)) = next.filter(can_stand_in) else {
        return Ok(None);
    };
    // After a deletion, the stand-in also covers the time in which the name did not exist.
    if must_stay(tables, now_ms, key.directory, &past, next.entry.first())? {
        return Ok(None);
    }
    next.entry.origin.stands_in_from = Some(past.entry.first());
    // An editor writes a temporary file, and renames it. That file would keep the content, and no erasure would find it.
    let mut dropped = Vec::new();
    let mut temporary = renamed_from(tables, (key.directory, &key.name), &past.entry, past.entry.since)?;
    while let Some((key, step)) = temporary {
        let place = (key.directory, key.name.as_str());
        let is_own_save = !dropped.is_empty() && is_save(&step) && step.entry.size > 0;
        if is_own_save
            || dropped.len() >= MAX_TEMPORARY
            || must_stay(tables, now_ms, key.directory, &step, step.until)?
            || renamed_from(tables, place, &step.entry, step.entry.since)?.is_some()
        {
            return Ok(None);
        }
        temporary = predecessor(tables, place, &step.entry)?;
        dropped.push((key, step));
    }
    dropped.push((key.clone(), past));
    Ok(Some(Thinning { dropped, next }))
}

/// Returns whether the invariants forbid a gap from the beginning of `past` to `until`.
fn must_stay<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    directory: InodeId,
    past: &PastEntry,
    until: Stamp,
) -> Result<bool, T::Error> {
    Ok(!past.entry.is_file()
        || past.role.kept
        || past.role.by_restore
        || is_promised(tables, now_ms, &past.entry, until)?
        || !past.is_interim() && keeps_versions(tables, directory)?)
}

/// Returns whether `entry`, which was valid until `until`, may be dropped from the history early. That requires that no
/// full minute, snapshot or expiry horizon lies in its lifetime, and that no ancestor directory has versioning or keeps
/// all versions.
pub(crate) fn is_unseen<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    (directory, name): (InodeId, &str),
    entry: &Entry,
    until: Stamp,
) -> Result<bool, T::Error> {
    Ok(!is_promised(tables, now_ms, entry, until)?
        && !keeps_versions(tables, directory)?
        && versioning_at(tables, directory, name)?.is_none())
}

/// Returns whether the history must keep `entry`, because a full minute, a snapshot or the expiry horizon lies in its
/// lifetime. The lifetime ends at `until`.
pub(crate) fn is_promised<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    entry: &Entry,
    until: Stamp,
) -> Result<bool, T::Error> {
    let since = entry.first();
    let counters = tables.counters()?;
    #[cfg(feature = "planted-bugs")]
    if minfs_proto::planted::is_planted("thin-snapshots") {
        return Ok(counters.corrections.minute_in(since, until));
    }
    #[cfg(feature = "planted-bugs")]
    if minfs_proto::planted::is_planted("thin-whole-minutes") {
        return tables.snapshot_in(since, until);
    }
    // An entry that was valid at the horizon is kept. Its predecessor may already have expired, so only this entry can
    // show the state at the horizon.
    let stood_at_horizon = (since..until).contains(&counters.horizon);
    // While the stamps are ahead of the clock and uncorrected, they do not show how much time has passed, so the
    // version is kept. The exception is a version from a mount, whose own ctime can prove that it was written in the
    // current minute.
    let is_ahead = counters.format >= WITH_CLOCK_GUARDS
        && counters.corrections.time_of(counters.last_stamp) > now_ms.saturating_add(CLOCK_TOLERANCE_MS);
    let is_of_this_minute = (entry.origin.ctime).is_some_and(|ctime| ctime.ms / 60_000 == now_ms / 60_000);
    Ok(counters.corrections.minute_in(since, until)
        || is_ahead && !is_of_this_minute
        || stood_at_horizon
        || tables.snapshot_in(since, until)?)
}

fn keeps_versions<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<bool, T::Error> {
    if !tables.counters()?.keeps_versions {
        return Ok(false);
    }
    while let Some(record) = tables.directory(directory)? {
        if record.keeps_versions {
            return Ok(true);
        }
        directory = record.parent;
    }
    Ok(false)
}

/// Drops the versions that use a block for which `is_lost` holds, at a site that is restored from a backup without those
/// blocks. The successor of a dropped version stands in for it. Versions that a snapshot or versioning keeps stay, so
/// that `fsck` reports them. Returns the number of dropped versions.
///
/// # Errors
/// Fails if the tables cannot be read or written.
pub fn drop_lost_versions<T: Tables>(
    tables: &mut T,
    now: i64,
    is_lost: &dyn Fn(Range<u64>) -> bool,
) -> Result<u64, T::Error> {
    let mut position = ExpiryKey::default();
    let mut dropped = 0;
    while let Some(key) = tables.next_to_expire(&position)? {
        if let Some(past) = can_expire_early(tables, &key)?
            && uses_any(tables, &past.entry, is_lost)?
        {
            remove_past(tables, now, key.directory, &key.name, &past)?;
            stand_in(tables, key.directory, &key.name, &past)?;
            dropped += 1;
        }
        position = key;
    }
    Ok(dropped)
}

fn uses_any<T: ReadTables>(
    tables: &T,
    file: &Entry,
    is_lost: &dyn Fn(Range<u64>) -> bool,
) -> Result<bool, T::Error> {
    for used in runs_of(tables, file) {
        for stored in stored_runs(tables, used?) {
            let run = stored?.1.run;
            if is_lost(run.first.0..run.first.0 + run.count) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Extends the file that followed `dropped` directly, if there is one, backward over the lifetime of `dropped`.
fn stand_in<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    name: &str,
    dropped: &PastEntry,
) -> Result<(), T::Error> {
    let follows = |next: &Entry| next.is_file() && next.first() == dropped.until;
    let from = Some(dropped.entry.first());
    let newer = tables.next_past(directory, name, dropped.until)?;
    if let Some((_, mut next)) = newer.filter(|(found, next)| found == name && follows(&next.entry)) {
        next.entry.origin.stands_in_from = from;
        return tables.put_past(directory, name, &next);
    }
    if let Some(mut next) = tables.entry(directory, name)?.filter(follows) {
        next.origin.stands_in_from = from;
        tables.put_entry(directory, name, &next)?;
    }
    Ok(())
}
