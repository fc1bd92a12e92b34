//! How formats before [`WITH_VERSIONS`](crate::domain::formats::WITH_VERSIONS) thin out the past. They drop names that a rename
//! left, and do not say that a version stands in for another. The same log must give the same bytes, so never change this.

use minfs_proto::ids::InodeId;

use super::{Cause, retire};
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::history::thinning::is_unseen;
use crate::domain::state::{Change, Entry, EntryKind, PastEntry, Stamp};
use crate::domain::tables::{ReadTables, Tables};

/// Retires an entry that gives way to another one. The version before it goes, if nobody was
/// promised to see that.
pub(super) fn replace<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    mut entry: Entry,
) -> Result<(), T::Error> {
    // Old clients create a file before they write it.
    let is_new_file = matches!(&entry.kind, EntryKind::File { pieces, .. } if pieces.is_empty());
    if is_new_file && is_unseen(tables, cause.now_ms, (directory, name), &entry, cause.stamp)? {
        return close_gap(tables, cause, directory, name, entry.since, Change::Replaced);
    }
    if let Some(before) = version_before(tables, directory, name, entry.since)?
        && is_unseen(
            tables,
            cause.now_ms,
            (directory, name),
            &before.entry,
            before.until,
        )?
    {
        tables.remove_past(directory, name, before.until)?;
        remove_references(tables, cause.now_ms, &before.entry)?;
        entry.since = before.entry.since;
    }
    retire(tables, cause, directory, name, entry, Change::Replaced)
}

/// The same for an entry that lives on, under another name or with other attributes.
pub(super) fn keep_as_it_was<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    ended_by: Change,
) -> Result<(), T::Error> {
    if is_unseen(tables, cause.now_ms, (directory, name), entry, cause.stamp)? {
        return close_gap(tables, cause, directory, name, entry.since, ended_by);
    }
    add_references(tables, entry)?;
    retire(tables, cause, directory, name, entry.clone(), ended_by)
}

/// The past version that ended when another one took its place, at `since`. Not a directory that was deleted or moved:
/// the stamp of its past entry says when, and stays as it is.
fn version_before<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    since: Stamp,
) -> Result<Option<PastEntry>, T::Error> {
    let before = tables.past_before(directory, name, since)?;
    Ok(before.filter(|before| {
        before.until == since && (before.ended_by == Change::Modified || !before.entry.is_directory())
    }))
}

/// Lets the version before `since` stand until now, because the one that stood in between is not kept. So a file that was
/// there all the time is there at each moment. `ended_by` is the change that ended the one in between.
fn close_gap<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    since: Stamp,
    ended_by: Change,
) -> Result<(), T::Error> {
    let Some(mut before) = version_before(tables, directory, name, since)? else {
        return Ok(());
    };
    tables.remove_past(directory, name, since)?;
    before.until = cause.stamp;
    if before.ended_by == Change::Modified {
        // Both were the same thing.
        (before.ended_by, before.caller) = (ended_by, cause.caller.to_owned());
    }
    tables.put_past(directory, name, &before)
}
