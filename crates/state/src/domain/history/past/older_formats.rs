//! Thins out the history in formats before [`WITH_EVERY_SAVE`](crate::domain::formats::WITH_EVERY_SAVE), which dropped a
//! short-lived version as soon as its successor was replaced.
//!
//! Formats before [`WITH_VERSIONS`](crate::domain::formats::WITH_VERSIONS) also drop the short-lived old name of a
//! renamed entry, and do not record that one version stands in for another. The same log must always produce the same
//! bytes, so never change this code.

use minfs_proto::ids::InodeId;

use super::{ChangeContext, remove_past, retire};
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::formats::{WITH_INTERIM_VERSIONS, WITH_UNDO_OF_STEPS};
use crate::domain::history::thinning::is_unseen;
use crate::domain::state::{Change, Entry, EntryKind, PastEntry, Stamp};
use crate::domain::tables::{ReadTables, Tables};

/// Drops the short-lived versions directly before `past`, which then stands in for them.
pub(super) fn thin_before<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    past: &mut PastEntry,
) -> Result<(), T::Error> {
    // At most two predecessors can be thinned out: the same content with older attributes, and the content before that.
    for _ in 0..2 {
        let Some(before) = unseen_before(tables, now, directory, name, past)? else {
            break;
        };
        remove_past(tables, now, directory, name, &before)?;
        past.entry.origin.stands_in_from = Some(before.entry.first());
    }
    Ok(())
}

/// Returns the history entry directly before `past`, if it may be dropped because its successor `past` has ended, too.
fn unseen_before<T: ReadTables>(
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

/// Moves an entry that is being replaced to the history. Drops the version before it, unless the history guarantees to
/// keep that version.
pub(super) fn replace<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    mut entry: Entry,
) -> Result<(), T::Error> {
    // Old clients create an empty file before they write it. The history need not keep that empty version.
    let is_new_file = matches!(&entry.kind, EntryKind::File { pieces, .. } if pieces.is_empty());
    if is_new_file && is_unseen(tables, context.now_ms, (directory, name), &entry, context.stamp)? {
        return close_gap(tables, context, directory, name, entry.since, Change::Replaced);
    }
    if let Some(before) = version_before(tables, directory, name, entry.since)?
        && is_unseen(
            tables,
            context.now_ms,
            (directory, name),
            &before.entry,
            before.until,
        )?
    {
        tables.remove_past(directory, name, before.until)?;
        remove_references(tables, context.now_ms, &before.entry)?;
        entry.since = before.entry.since;
    }
    retire(tables, context, directory, name, entry, Change::Replaced)
}

/// Copies an entry to the history before it is renamed or gets other attributes, unless the entry was short-lived
/// enough to be thinned out.
pub(super) fn keep_as_it_was<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    ended_by: Change,
) -> Result<(), T::Error> {
    if is_unseen(tables, context.now_ms, (directory, name), entry, context.stamp)? {
        return close_gap(tables, context, directory, name, entry.since, ended_by);
    }
    add_references(tables, entry)?;
    retire(tables, context, directory, name, entry.clone(), ended_by)
}

/// Returns the history entry that ended exactly at `since`. Ignores a deleted or moved directory, because the end stamp
/// of its history entry identifies that event and must not change.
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

/// Extends the version that ended at `since` up to the current change, because the version in between is not kept. So a
/// file that existed all the time is found at every moment. `ended_by` is the change that ended the dropped version.
fn close_gap<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    since: Stamp,
    ended_by: Change,
) -> Result<(), T::Error> {
    let Some(mut before) = version_before(tables, directory, name, since)? else {
        return Ok(());
    };
    tables.remove_past(directory, name, since)?;
    before.until = context.stamp;
    if before.ended_by == Change::Modified {
        // The two versions differed only in their attributes, so the change that ended the dropped version also ends
        // this one.
        (before.ended_by, before.caller) = (ended_by, context.caller.to_owned());
    }
    tables.put_past(directory, name, &before)
}
