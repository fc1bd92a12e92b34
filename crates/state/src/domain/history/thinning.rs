//! Decides which short-lived versions of a file are dropped from the history before they expire.
//!
//! A file that is overwritten every second would leave 86,400 versions a day, and could fill the cluster. But a user
//! who looks back needs only two things: the tree at about a given time, and the last version before a mistake.
//!
//! So the history guarantees only the versions that were valid at a full minute, at the moment of a snapshot, or at the
//! expiry horizon. The code calls these versions *promised*, and the others *unseen*. An unseen version is not dropped
//! when it is replaced, but only when its successor is replaced, too. So the version directly before the current one is
//! available to undo a mistake. The successor then *stands in* for the dropped version: its `stands_in_from` stamp
//! extends it backward over the gap.
//!
//! For example, one file is written five times:
//!
//! ```text
//! version  written   result
//! v1       12:00:50  kept, because it was valid at 12:01:00
//! v2       12:01:10  dropped when v4 replaces v3
//! v3       12:01:20  dropped when v5 replaces v4
//! v4       12:01:30  kept as the previous version; stands in from 12:01:10
//! v5       12:01:40  current
//! ```
//!
//! A read at 12:01:00 returns v1, which is exact. A read at 12:01:15 returns the stand-in v4. That is the trade-off: a
//! busy file leaves only about one version per minute, but a read between full minutes may return content that was
//! written later in the same minute.
//!
//! Invariants:
//!
//! - A name is found at every moment at which it existed. Directories, symbolic links, and entries that were deleted or
//!   renamed are never thinned out.
//! - A version that a restore has replaced is never thinned out, so the restore can be undone.
//! - Nothing is thinned out in a bucket with versioning, or below a directory that keeps all versions.

use std::ops::Range;

use minfs_proto::ids::InodeId;

use super::expiry::can_expire_early;
use super::past::remove_past;
use crate::domain::blocks::extents::stored_runs;
use crate::domain::blocks::pieces::runs_of;
use crate::domain::formats::{WITH_CLOCK_GUARDS, WITH_INTERIM_VERSIONS, WITH_UNDO_OF_STEPS};
use crate::domain::state::{CLOCK_TOLERANCE_MS, Change, Entry, PastEntry, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;

/// Returns the history entry directly before `past`, if it may be dropped because its successor `past` has ended, too.
pub(crate) fn unseen_before<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    directory: InodeId,
    name: &str,
    past: &PastEntry,
) -> Result<Option<PastEntry>, T::Error> {
    let entry = &past.entry;
    let ended_by = past.ended_by;
    let is_interim = past.is_interim() && tables.counters()?.format >= WITH_INTERIM_VERSIONS;
    // Many programs empty a file before they write it, so the content before that is the previous content.
    let is_emptied = entry.size == 0 && tables.counters()?.format >= WITH_UNDO_OF_STEPS;
    let before = tables.past_before(directory, name, entry.first())?;
    let before = before.filter(|before| {
        let is_superseded = match (before.ended_by, ended_by) {
            // A mere change of attributes must not drop the previous content, so the pair `(Replaced, Modified)` is not
            // listed here.
            (Change::Replaced, Change::Replaced)
            | (Change::Modified, Change::Replaced | Change::Modified) => true,
            (Change::Replaced | Change::Modified, _) | (Change::Deleted | Change::Renamed, _) => false,
        };
        is_superseded
            && before.until == entry.first()
            && before.entry.is_file()
            && entry.is_file()
            && !(before.role.kept || before.role.by_restore || past.role.by_restore)
            && (before.is_interim() || !is_interim)
            && (before.entry.size == 0 || !is_emptied)
    });
    Ok(match before {
        Some(before) if is_unseen(tables, now_ms, (directory, name), &before.entry, before.until)? => {
            Some(before)
        }
        Some(_) | None => None,
    })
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
