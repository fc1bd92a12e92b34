//! Follows a file backward through the history: to the version that it replaced, and to the name from which it came.
//! Thinning and erasures call this module.

use super::inode_names::Name;
use super::timeline::renames::{Source, source_of};
use crate::domain::state::{Change, Entry, PastEntry, Stamp};
use crate::domain::tables::{ExpiryKey, ReadTables};

/// Returns the history entry with exactly this key.
pub(super) fn past_at<T: ReadTables>(tables: &T, key: &ExpiryKey) -> Result<Option<PastEntry>, T::Error> {
    let past = tables.past_before(key.directory, &key.name, key.until)?;
    Ok(past.filter(|past| past.until == key.until))
}

/// Returns the last entry of the former name, if a rename at the stamp `at` gave `place` its `entry`. If `entry` is a
/// stand-in at that stamp, the rename brought a version that was dropped.
pub(super) fn renamed_from<T: ReadTables>(
    tables: &T,
    place: Name<'_>,
    entry: &Entry,
    at: Stamp,
) -> Result<Option<(ExpiryKey, PastEntry)>, T::Error> {
    let Some(Source { directory, name, .. }) = source_of(tables, place.0, place.1, entry, at)? else {
        return Ok(None);
    };
    let key = ExpiryKey {
        until: at,
        directory,
        name,
    };
    Ok(past_at(tables, &key)?.map(|past| (key, past)))
}

/// Returns the version that `entry` has directly replaced at `place`. What was deleted there, or renamed to another
/// name, is another file. So is a directory with another inode.
pub(super) fn predecessor<T: ReadTables>(
    tables: &T,
    (directory, name): Name<'_>,
    entry: &Entry,
) -> Result<Option<(ExpiryKey, PastEntry)>, T::Error> {
    let key = ExpiryKey {
        until: entry.first(),
        directory,
        name: name.to_owned(),
    };
    let is_same = |past: &PastEntry| match past.ended_by {
        Change::Modified => true,
        Change::Replaced => past.entry.is_file() && entry.is_file(),
        Change::Deleted | Change::Renamed => false,
    };
    let past = past_at(tables, &key)?.filter(|past| past.stood() && is_same(past));
    Ok(past.map(|past| (key, past)))
}
