//! Erases a single change of a file from the history, as if it had never happened. The state before that change then
//! lasts until the next change.
//!
//! This permanently removes one version while the others stay, or undoes a deletion without leaving a gap in the
//! history. A version that a snapshot has cannot be erased this way.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use super::inode_names::{forgotten, is_linked};
use super::past::{ChangeContext, file_past, remove_past};
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, Outcome, Refusal, Target};
use crate::domain::formats::WITH_COMPLETE_ERASURE;
use crate::domain::state::{Change, Entry, EntryKind, PastEntry, Right, Stamp};
use crate::domain::tables::Tables;
use crate::domain::tree::object_lock::is_locked;
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, allowed, assign_inode, place_of};

/// A name in a directory.
type Name<'n> = (InodeId, &'n str);

pub(crate) fn forget_change<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    change: Stamp,
) -> Result<Applied, T::Error> {
    let not_found = || Refusal::not_found(format!("nothing was changed at {change}: {target}"));
    let demand = context.access.to(Right::Administer);
    let place = place_of(tables, demand, target, Stamp::PRESENT, LastLink::Keep)?;
    let Dentry {
        directory,
        name,
        entry: present,
    } = allowed!(place.map_err(|missing| missing.or_not_found(target)));
    // `newer` is the first history entry of this name that ended after the change.
    let newer = tables.next_past(directory, &name, change)?;
    let newer = newer.filter(|(found, _)| *found == name).map(|(_, newer)| newer);
    let next = newer.as_ref().map(|newer| &newer.entry).or(present.as_ref());
    // If the version stands in for earlier, thinned-out versions, their time span is erased together with it.
    let change = next
        .filter(|next| next.since == change)
        .map_or(change, Entry::first);
    // `older` is the history entry that the change ended.
    let older = tables.past_before(directory, &name, change)?;
    let older = older.filter(|older| older.until == change);
    let begun = next.filter(|next| next.first() == change);
    // An entry with an empty lifetime exists only as an S3 version or delete marker. The module `keys` deletes such
    // entries.
    let is_timeless = older
        .iter()
        .chain(&newer)
        .any(|past| past.entry.first() == past.until);
    if older.is_none() && begun.is_none() || is_timeless {
        return Ok(Err(not_found()));
    }
    let mut involved = older.iter().map(|older| &older.entry).chain(begun);
    if involved.any(Entry::is_directory) {
        return Ok(Err(refusals::directory_change_forgotten(target).into()));
    }
    for entry in older.iter().map(|older| &older.entry).chain(next) {
        if is_locked(tables, context.now_ms, entry)? {
            return Ok(Err(refusals::locked(target).into()));
        }
    }
    if older.as_ref().is_some_and(|older| older.entry.is_shed()) {
        return Ok(Err(refusals::content_expired(target).into()));
    }
    let end = newer.as_ref().map_or(Stamp::PRESENT, |newer| newer.until);
    if context.format >= WITH_COMPLETE_ERASURE && begun.is_some() && tables.snapshot_in(change, end)? {
        return Ok(Err(refusals::held_by_snapshot(target).into()));
    }
    let place = (directory, name.as_str());
    match (newer, present) {
        (Some(newer), _) if newer.entry.first() == change => {
            remove_past(tables, context.now_ms, directory, &name, &newer)?;
            if let Some(older) = older {
                let mut longer = PastEntry {
                    entry: older.entry.clone(),
                    ..newer
                };
                longer.role.kept |= older.role.kept && longer.is_version();
                file_past(tables, directory, &name, Some(&older), &longer)?;
            }
        }
        // The name did not exist for some time after the change. Extend the older entry over that gap.
        (Some(PastEntry { entry: next, .. }), _) | (None, Some(next)) if next.first() > change => {
            if let Some(older) = older {
                let mut longer = PastEntry {
                    until: next.first(),
                    ended_by: Change::Replaced,
                    ..older.clone()
                };
                longer.role.kept &= longer.is_version();
                file_past(tables, directory, &name, Some(&older), &longer)?;
            }
        }
        (_, present) => return bring_forward(tables, context, place, older, present),
    }
    tables.note_change(directory, &[&name])?;
    Ok(Ok(Outcome::Changed))
}

/// Erases the most recent change of a name: `older` becomes the current entry again. If there is no `older` entry, the
/// name is removed.
fn bring_forward<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    (directory, name): Name<'_>,
    mut older: Option<PastEntry>,
    mut present: Option<Entry>,
) -> Result<Applied, T::Error> {
    let size = |entry: Option<&Entry>| entry.map_or(0, |entry| entry.size as i64);
    let growth = Growth::new(
        size(older.as_ref().map(|older| &older.entry)) - size(present.as_ref()),
        i64::from(older.is_some()) - i64::from(present.is_some()),
    );
    // A noncurrent object version already counts against the quotas, so it needs no check.
    if !older.as_ref().is_some_and(|older| older.role.kept) {
        allowed!(check_quotas(tables, directory, growth, &[])?);
    }
    if let Some(PastEntry { entry, .. }) = &mut older {
        match &mut present {
            Some(present) if present.inode == entry.inode && !is_linked(tables, present)? => {
                take_open_writes(present, entry)
            }
            // Use a new inode, because the old one may still exist under another name. The other names of a hard-linked
            // file keep their current version.
            _ => entry.inode = allowed!(assign_inode(tables)?),
        }
    }
    if let Some(present) = present {
        if older
            .as_ref()
            .is_none_or(|older| older.entry.inode != present.inode)
        {
            forgotten(tables, (directory, name), &present)?;
        }
        discard_open_writes(tables, context.now_ms, &present)?;
        tables.remove_entry(directory, name)?;
        remove_references(tables, context.now_ms, &present)?;
    }
    if let Some(older) = older {
        add_references(tables, &older.entry)?;
        remove_past(tables, context.now_ms, directory, name, &older)?;
        tables.put_entry(directory, name, &older.entry)?;
    }
    add_totals(tables, directory, growth, Some(context.time))?;
    tables.note_change(directory, &[name])?;
    Ok(Ok(Outcome::Changed))
}

/// Moves the open writes from one entry to another entry of the same inode. Open writes belong to the inode, not to one
/// version.
fn take_open_writes(from: &mut Entry, to: &mut Entry) {
    if let (EntryKind::File { open: from, .. }, EntryKind::File { open: to, .. }) =
        (&mut from.kind, &mut to.kind)
    {
        *to = std::mem::take(from);
    }
}
