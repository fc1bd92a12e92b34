//! Forgets single changes of a file, as if they had never happened: what stood before stands on until the next change.
//!
//! So one version goes for good while the others stay, and a deletion is taken back without a gap in the past. Snapshots do
//! not keep what is forgotten.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use super::command::{Applied, Outcome, Refusal, Target};
use super::past::Cause;
use super::pieces::remove_references;
use super::replicas::discard_open_writes;
use super::state::{Change, Entry, EntryKind, PastEntry, Right, Stamp};
use super::tables::Tables;
use super::tree::{Growth, LastLink, Place, add_totals, allowed, assign_inode, check_quotas, place_of};

/// A name in a directory.
type Name<'n> = (InodeId, &'n str);

pub(super) fn forget_change<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    target: &Target,
    change: Stamp,
) -> Result<Applied, T::Error> {
    let not_found = || Refusal::not_found(format!("nothing was changed at {change}: {target}"));
    let demand = cause.access.to(Right::Administer);
    let place = place_of(tables, demand, target, Stamp::PRESENT, LastLink::Keep)?;
    let Place {
        directory,
        name,
        entry: present,
    } = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    // What ended with the change.
    let older = tables.past_before(directory, &name, change)?;
    let older = older.filter(|older| older.until == change);
    // What stood after it, and has ended.
    let newer = tables.next_past(directory, &name, change)?;
    let newer = newer.filter(|(found, _)| *found == name).map(|(_, newer)| newer);
    let next = newer.as_ref().map(|newer| &newer.entry).or(present.as_ref());
    let begun = next.filter(|next| next.since == change);
    if older.is_none() && begun.is_none() {
        return Ok(Err(not_found()));
    }
    let mut involved = older.iter().map(|older| &older.entry).chain(begun);
    if involved.any(Entry::is_directory) {
        return Ok(Err(refusals::directory_change_forgotten(target).into()));
    }
    let place = (directory, name.as_str());
    match (newer, present) {
        (Some(newer), _) if newer.entry.since == change => {
            tables.remove_past(directory, &name, newer.until)?;
            remove_references(tables, cause.now_ms, &newer.entry)?;
            if let Some(older) = older {
                let entry = older.entry;
                move_past(tables, place, older.until, &PastEntry { entry, ..newer })?;
            }
        }
        // There was nothing for a time.
        (Some(PastEntry { entry: next, .. }), _) | (None, Some(next)) if next.since > change => {
            if let Some(older) = older {
                let longer = PastEntry {
                    until: next.since,
                    ended_by: Change::Replaced,
                    ..older
                };
                move_past(tables, place, change, &longer)?;
            }
        }
        (_, present) => return bring_forward(tables, cause, place, older, present),
    }
    Ok(Ok(Outcome::Changed))
}

/// Files a past entry that had ended at `until`.
fn move_past<T: Tables>(
    tables: &mut T,
    (directory, name): Name<'_>,
    until: Stamp,
    past: &PastEntry,
) -> Result<(), T::Error> {
    tables.remove_past(directory, name, until)?;
    tables.put_past(directory, name, past)
}

/// The change was the last one: what stood before it stands now, or nothing does.
fn bring_forward<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    (directory, name): Name<'_>,
    mut older: Option<PastEntry>,
    mut present: Option<Entry>,
) -> Result<Applied, T::Error> {
    let size = |entry: Option<&Entry>| entry.map_or(0, |entry| entry.size as i64);
    let growth = Growth {
        bytes: size(older.as_ref().map(|older| &older.entry)) - size(present.as_ref()),
        files: i64::from(older.is_some()) - i64::from(present.is_some()),
    };
    allowed!(check_quotas(tables, directory, growth, &[])?);
    if let Some(PastEntry { entry, .. }) = &mut older {
        match &mut present {
            Some(present) if present.inode == entry.inode => take_open_writes(present, entry),
            // It may live on under another name.
            _ => entry.inode = allowed!(assign_inode(tables)?),
        }
    }
    if let Some(present) = present {
        discard_open_writes(tables, cause.now_ms, &present)?;
        tables.remove_entry(directory, name)?;
        remove_references(tables, cause.now_ms, &present)?;
    }
    if let Some(older) = older {
        tables.remove_past(directory, name, older.until)?;
        tables.put_entry(directory, name, &older.entry)?;
    }
    add_totals(tables, directory, growth, Some(cause.now_ms))?;
    Ok(Ok(Outcome::Changed))
}

/// The writes that are open belong to the inode, whatever its attributes are.
fn take_open_writes(from: &mut Entry, to: &mut Entry) {
    if let (EntryKind::File { open: from, .. }, EntryKind::File { open: to, .. }) =
        (&mut from.kind, &mut to.kind)
    {
        *to = std::mem::take(from);
    }
}
