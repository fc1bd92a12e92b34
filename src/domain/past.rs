//! The past: what a name stood for until it was deleted, replaced or renamed.
//!
//! `namespace`, `writes` and `restore` move entries to the past with the functions here. `expiry` removes them again.
//!
//! Invariants:
//! - A past entry keeps its content: each has a reference on its run of blocks.
//! - Everything that stood at the end of a whole minute, or at the moment of a snapshot, is kept until it expires. So is
//!   everything that was deleted, and the last version before the present one. Other versions are kept only below a
//!   directory that keeps all versions.
//! - A version that is not kept leaves no gap: the version before it or behind it takes its time.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use super::access::{Access, Demand};
use super::command::Refusal;
use super::pieces::{add_references, remove_references};
use super::replicas::discard_open_writes;
use super::state::{Change, Entry, EntryKind, PastEntry, Right, Stamp};
use super::tables::{ReadTables, Tables};

/// When a change happens, and who asked for it.
#[derive(Clone, Copy)]
pub(super) struct Cause<'c> {
    /// Its position in the order of all changes.
    pub(super) stamp: Stamp,
    /// The leader's clock, Unix milliseconds. After the clock went back, it is behind `stamp`.
    pub(super) now_ms: i64,
    pub(super) caller: &'c str,
    /// What whoever asked for it may do.
    pub(super) access: &'c Access,
}

impl<'c> Cause<'c> {
    /// To change something.
    pub(super) fn to_write(self) -> Demand<'c> {
        self.access.to(Right::Write)
    }
}

/// Moves an entry to the past, which takes over its reference on the content. The caller removes or replaces the present
/// entry.
pub(super) fn retire<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    entry: Entry,
    ended_by: Change,
) -> Result<(), T::Error> {
    let past = PastEntry {
        entry: entry.without_open_writes(),
        until: cause.stamp,
        ended_by,
        caller: cause.caller.to_owned(),
    };
    tables.put_past(directory, name, &past)
}

/// The same for an entry that gives way to another one, with its open writes. The version before it goes, if nobody was
/// promised to see that.
pub(super) fn replace<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    mut entry: Entry,
) -> Result<(), T::Error> {
    discard_open_writes(tables, cause.now_ms, &entry)?;
    // Old clients create a file before they write it.
    let is_new_file = matches!(&entry.kind, EntryKind::File { pieces, .. } if pieces.is_empty());
    if is_new_file && may_be_forgotten(tables, directory, entry.since, cause.stamp)? {
        return close_gap(tables, cause, directory, name, entry.since, Change::Replaced);
    }
    if let Some(before) = version_before(tables, directory, name, entry.since)?
        && may_be_forgotten(tables, directory, before.entry.since, before.until)?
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
    if may_be_forgotten(tables, directory, entry.since, cause.stamp)? {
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

/// Whether nobody was promised to see what stood in `since..until`.
fn may_be_forgotten<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    since: Stamp,
    until: Stamp,
) -> Result<bool, T::Error> {
    // The version before it may have expired already. So this one must show what was there since the horizon.
    let stood_at_horizon = (since..until).contains(&tables.counters()?.horizon);
    Ok(!Stamp::minute_in(since, until)
        && !stood_at_horizon
        && !tables.snapshot_in(since, until)?
        && !keeps_versions(tables, directory)?)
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

/// Checks that a moment can be read.
///
/// # Errors
/// Those of the tables. Inside: the past has expired at that moment.
pub fn check_readable<T: ReadTables>(tables: &T, at: Stamp) -> Result<Result<(), Refusal>, T::Error> {
    let horizon = tables.counters()?.horizon;
    if at >= horizon || tables.snapshot_in(at, Stamp(at.0.saturating_add(1)))? {
        return Ok(Ok(()));
    }
    Ok(Err(refusals::past_expired(horizon, at).into()))
}

/// A part of a directory's children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// In the byte order of their names.
    pub children: Vec<(String, Entry)>,
    /// The first name that was not looked at; `None`: this is the last page.
    pub next: Option<String>,
}

/// The children of a directory at the moment `at`, from the name `from` on. Looks at no more than about `limit` names (at
/// least 1), of which few or none may have stood at that moment.
///
/// # Errors
/// Those of the tables.
pub fn children_at<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    from: &str,
    at: Stamp,
    limit: usize,
) -> Result<Page, T::Error> {
    let limit = limit.max(1);
    let mut present = tables.children(directory, from, limit.saturating_add(1))?;
    let mut next = (present.len() > limit)
        .then(|| present.pop())
        .flatten()
        .map(|(name, _)| name);
    if at == Stamp::PRESENT {
        let children = present;
        return Ok(Page { children, next });
    }
    present.retain(|(_, entry)| entry.since <= at);
    let mut past = Vec::new();
    // The first entry of each name that ended after `at` is the one that may have stood then.
    let mut found = tables.next_past(directory, from, at)?;
    for seen in 0.. {
        let Some((name, entry)) = found else {
            break;
        };
        if next.as_ref().is_some_and(|next| name >= *next) {
            break;
        }
        if seen >= limit {
            next = Some(name);
            break;
        }
        found = if entry.until <= at {
            // A name that was reached from the one before: its first entries may have ended earlier.
            tables.next_past(directory, &name, at)?
        } else {
            let found = tables.next_past(directory, &name, Stamp::PRESENT)?;
            if entry.entry.since <= at {
                past.push((name, entry.entry));
            }
            found
        };
    }
    let mut children = present;
    children.extend(past);
    children.retain(|(name, _)| next.as_ref().is_none_or(|next| name < next));
    children.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(Page { children, next })
}
