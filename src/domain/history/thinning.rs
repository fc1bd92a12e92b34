//! Which versions of a file the past forgets early, so that a file that is written all the time does not fill the cluster.
//!
//! A version is *unseen* if no whole minute and no snapshot lies in its time. It goes when the version after it ends, too,
//! and that one stands in for it. So the last version before a mistake is always there.
//!
//! Invariants: a name never vanishes from a moment at which it stood. Directories, links, and whatever was deleted or renamed
//! are never thinned out. Neither is anything below a directory that keeps all versions.

use minfs_proto::ids::InodeId;

use crate::domain::state::{Change, Entry, PastEntry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::versioning_at;

/// The past entry directly before `entry`, if it can go now that `entry` ends, too.
pub(crate) fn unseen_before<T: ReadTables>(
    tables: &T,
    (directory, name): (InodeId, &str),
    entry: &Entry,
    ended_by: Change,
) -> Result<Option<PastEntry>, T::Error> {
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
            && !before.role.kept
    });
    Ok(match before {
        Some(before) if is_unseen(tables, (directory, name), before.entry.first(), before.until)? => {
            Some(before)
        }
        Some(_) | None => None,
    })
}

/// Whether nobody was promised to see what stood in `since..until`.
pub(crate) fn is_unseen<T: ReadTables>(
    tables: &T,
    (directory, name): (InodeId, &str),
    since: Stamp,
    until: Stamp,
) -> Result<bool, T::Error> {
    Ok(!is_promised(tables, since, until)?
        && !keeps_versions(tables, directory)?
        && versioning_at(tables, directory, name)?.is_none())
}

/// Whether a whole minute, a snapshot or the horizon lies in `since..until`.
pub(crate) fn is_promised<T: ReadTables>(tables: &T, since: Stamp, until: Stamp) -> Result<bool, T::Error> {
    // The version before it may have expired already. So this one must show what was there since the horizon.
    let stood_at_horizon = (since..until).contains(&tables.counters()?.horizon);
    Ok(Stamp::minute_in(since, until) || stood_at_horizon || tables.snapshot_in(since, until)?)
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
