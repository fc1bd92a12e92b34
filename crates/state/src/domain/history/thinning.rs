//! Which versions of a file the past forgets early, so that a file that is written all the time does not fill the cluster.
//!
//! A version is *unseen* if no whole minute and no snapshot lies in its time. It goes when the version after it ends, too,
//! and that one stands in for it. So the last version before a mistake is always there.
//!
//! Invariants: a name never vanishes from a moment at which it stood. Directories, links, and whatever was deleted or renamed
//! are never thinned out. Neither is what a restore has replaced, nor anything below a directory that keeps all versions.

use minfs_proto::ids::InodeId;

use crate::domain::formats::{WITH_CLOCK_GUARDS, WITH_INTERIM_VERSIONS};
use crate::domain::state::{CLOCK_TOLERANCE_MS, Change, Entry, PastEntry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::versioning_at;

/// The past entry directly before `past`, if it can go now that `past` has ended, too.
pub(crate) fn unseen_before<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    (directory, name): (InodeId, &str),
    past: &PastEntry,
) -> Result<Option<PastEntry>, T::Error> {
    let (entry, ended_by) = (&past.entry, past.ended_by);
    let is_interim = past.is_interim() && tables.counters()?.format >= WITH_INTERIM_VERSIONS;
    let before = tables.past_before(directory, name, entry.first())?;
    let before = before.filter(|before| {
        let is_superseded = match (before.ended_by, ended_by) {
            // New attributes are no reason to lose the content before the present one.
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
    });
    Ok(match before {
        Some(before) if is_unseen(tables, now_ms, (directory, name), &before.entry, before.until)? => {
            Some(before)
        }
        Some(_) | None => None,
    })
}

/// Whether nobody was promised to see `entry`, which stood until `until`.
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

/// Whether a whole minute, a snapshot or the horizon lies in the time of `entry`, which stood until `until`.
pub(crate) fn is_promised<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    entry: &Entry,
    until: Stamp,
) -> Result<bool, T::Error> {
    let (since, counters) = (entry.first(), tables.counters()?);
    // The version before it may have expired already. So this one must show what was there since the horizon.
    let stood_at_horizon = (since..until).contains(&counters.horizon);
    // Stamps that are ahead of the clock measure no time without a correction. Only a mount's versions have another date.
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
