//! The past: what a name stood for until it was deleted, replaced or renamed.
//!
//! `namespace`, `finalize` and `restore` move entries to the past with the functions here. `expiry` removes them again.
//!
//! Invariants:
//! - A past entry keeps its content: each has a reference on its run of blocks.
//! - Everything that stood at the end of a whole minute, or at the moment of a snapshot, stays until it expires. `thinning`
//!   says which other versions go earlier.
//! - The totals of directories count the entries that are kept as versions of objects. So every change of a past entry goes
//!   through `file_past` or `remove_past`.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use super::thinning::unseen_before;
use crate::domain::access::rights::{Access, Demand};
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{WITH_CREATION_TIMES, WITH_VERSIONS};
use crate::domain::state::{
    Attributes, Change, Directory, Entry, EntryKind, PastEntry, Right, Role, SessionId, Stamp, Time,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{Versioning, has_objects, versioning_at};
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, Missing, place_of};

mod older_formats;

/// When a change happens, and who asked for it.
#[derive(Clone, Copy)]
pub(crate) struct Cause<'c> {
    /// Its position in the order of all changes.
    pub(crate) stamp: Stamp,
    /// The last stamp before its command.
    pub(crate) began: Stamp,
    /// The leader's clock, Unix milliseconds. After the clock went back, it is behind `stamp`.
    pub(crate) now_ms: i64,
    /// The time that files and directories show for it: by the client's clock in a session, and otherwise `now_ms`.
    pub(crate) time: Time,
    /// That of the state.
    pub(crate) format: u32,
    pub(crate) session: Option<SessionId>,
    /// The reserved number of what it creates.
    pub(crate) inode: Option<InodeId>,
    /// Whether what open writes have reserved of a quota counts against it.
    pub(crate) claim: crate::domain::tree::quotas::Claim,
    pub(crate) caller: &'c str,
    /// What whoever asked for it may do.
    pub(crate) access: &'c Access,
}

impl<'c> Cause<'c> {
    /// To change something.
    pub(crate) fn to_write(self) -> Demand<'c> {
        self.access.to(Right::Write)
    }

    /// Where `target` leads at present, if it may be changed.
    pub(crate) fn place_to_write<T: ReadTables>(
        self,
        tables: &T,
        target: &Target,
        last_link: LastLink,
    ) -> Result<Result<Dentry, Missing>, T::Error> {
        place_of(tables, self.to_write(), target, Stamp::PRESENT, last_link)
    }

    /// [`Origin::ctime`](crate::domain::state::Origin::ctime) of what it changes.
    pub(crate) fn ctime(self) -> Option<Time> {
        self.session.map(|_| self.time)
    }

    /// [`Attributes::created`] of what it creates.
    pub(crate) fn created(self) -> Option<Time> {
        (self.format >= WITH_CREATION_TIMES).then_some(self.time)
    }

    /// The attributes of what it creates, before those that were asked for.
    pub(crate) fn new_attributes(self, kind: &EntryKind) -> Attributes {
        Attributes {
            created: self.created(),
            ..Attributes::new_for(kind).owned_by(self.access.owner())
        }
    }

    /// The past entry of what this change ends.
    pub(crate) fn past(self, entry: Entry, ended_by: Change, role: Role) -> PastEntry {
        PastEntry {
            entry: entry.without_open_writes(),
            until: self.stamp,
            ended_by,
            caller: self.caller.to_owned(),
            role,
        }
    }
}

/// Moves an entry to the past, which takes over its reference on the content. The caller removes or replaces the present
/// entry.
pub(crate) fn retire<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    entry: Entry,
    ended_by: Change,
) -> Result<(), T::Error> {
    retire_as(
        tables,
        cause.now_ms,
        directory,
        name,
        cause.past(entry, ended_by, Role::default()),
    )
}

/// The same with a role that the caller has chosen. In a bucket with versioning, versions and delete markers are kept.
pub(crate) fn retire_as<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    mut past: PastEntry,
) -> Result<(), T::Error> {
    if let Some(versioning) = versioning_at(tables, directory, name)? {
        past.role.kept = past.is_version() || past.is_marker();
        past.role.null_marker = past.is_marker() && versioning == Versioning::Suspended;
        retain(tables, &past)?;
    } else if has_versions(tables)? {
        // At most the same content with other attributes, and the content before it.
        for _ in 0..2 {
            let Some(before) = unseen_before(tables, now, (directory, name), &past)? else {
                break;
            };
            remove_past(tables, now, directory, name, &before)?;
            past.entry.origin.stands_in_from = Some(before.entry.first());
        }
    }
    file_past(tables, directory, name, None, &past)
}

/// Whether the state has the format [`WITH_VERSIONS`].
pub(crate) fn has_versions<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    Ok(tables.counters()?.format >= WITH_VERSIONS)
}

/// Retires an entry that gives way to another one, with its open writes.
pub(crate) fn replace<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    entry: Entry,
) -> Result<(), T::Error> {
    discard_open_writes(tables, cause.now_ms, &entry)?;
    match has_versions(tables)? {
        true => retire(tables, cause, directory, name, entry, Change::Replaced),
        false => older_formats::replace(tables, cause, directory, name, entry),
    }
}

/// Retires an entry that lives on, under another name or with other attributes.
pub(crate) fn keep_as_it_was<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    (directory, name): (InodeId, &str),
    entry: &Entry,
    (ended_by, role): (Change, Role),
) -> Result<(), T::Error> {
    if !has_versions(tables)? {
        return older_formats::keep_as_it_was(tables, cause, directory, name, entry, ended_by);
    }
    add_references(tables, entry)?;
    retire_as(
        tables,
        cause.now_ms,
        directory,
        name,
        cause.past(entry.clone(), ended_by, role),
    )
}

/// What the directories above count for a past entry.
fn weight_of(past: &PastEntry) -> Growth {
    let bytes = if past.is_version() {
        past.entry.size as i64
    } else {
        0
    };
    match past.role.kept {
        true => Growth::new(bytes, 1).as_versions(),
        false => Growth::default(),
    }
}

/// Writes a past entry, in place of `old`. The caller sees to the references on their contents.
pub(crate) fn file_past<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    name: &str,
    old: Option<&PastEntry>,
    past: &PastEntry,
) -> Result<(), T::Error> {
    if let Some(old) = old.filter(|old| old.until != past.until) {
        tables.remove_past(directory, name, old.until)?;
    }
    tables.put_past(directory, name, past)?;
    let growth = weight_of(past).minus(old.map(weight_of).unwrap_or_default());
    add_totals(tables, directory, growth, None)
}

/// Removes a past entry, with its reference on the content.
pub(crate) fn remove_past<T: Tables>(
    tables: &mut T,
    now: i64,
    directory: InodeId,
    name: &str,
    past: &PastEntry,
) -> Result<(), T::Error> {
    tables.remove_past(directory, name, past.until)?;
    remove_references(tables, now, &past.entry)?;
    add_totals(tables, directory, weight_of(past).reversed(), None)
}

/// If `past` is the deletion of a directory that is an object or has any, these stay as versions.
pub(crate) fn retain<T: Tables>(tables: &mut T, past: &PastEntry) -> Result<(), T::Error> {
    if past.entry.is_directory()
        && let Some(record) = tables.directory(past.entry.inode)?
        && record.deleted == Some(past.until)
        && has_objects(tables, &past.entry, &record)?
    {
        set_retained(tables, past.entry.inode, record, true)?;
    }
    Ok(())
}

/// A deleted directory is ordinary past again.
pub(crate) fn release<T: Tables>(tables: &mut T, directory: InodeId) -> Result<(), T::Error> {
    match tables.directory(directory)? {
        Some(record) => set_retained(tables, directory, record, false),
        None => Ok(()),
    }
}

fn set_retained<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    record: Directory,
    retained: bool,
) -> Result<(), T::Error> {
    if record.retained == retained {
        return Ok(());
    }
    let weight = Growth::of_directory(&record).as_versions();
    add_totals(
        tables,
        record.parent,
        if retained { weight } else { weight.reversed() },
        None,
    )?;
    tables.put_directory(directory, &Directory { retained, ..record })
}

/// The last past entry of a name that ended at `until` or before, and tells what the name stood for.
///
/// # Errors
/// Those of the tables.
pub fn last_that_stood<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    mut until: Stamp,
) -> Result<Option<PastEntry>, T::Error> {
    /// The most delete markers in a row that are skipped.
    const MAX_SKIPPED: usize = 1000;
    for _ in 0..MAX_SKIPPED {
        match tables.past_before(directory, name, until)? {
            Some(past) if !past.stood() => until = past.until.before(),
            found => return Ok(found),
        }
    }
    Ok(None)
}

/// Checks that a moment can be read.
///
/// # Errors
/// Those of the tables. Inside: the past has expired at that moment.
pub fn check_readable<T: ReadTables>(tables: &T, at: Stamp) -> Result<Result<(), Refusal>, T::Error> {
    let counters = tables.counters()?;
    if at >= counters.horizon || tables.snapshot_in(at, Stamp(at.0.saturating_add(1)))? {
        return Ok(Ok(()));
    }
    let [horizon, at] = [counters.horizon, at].map(|stamp| counters.corrections.shown(stamp));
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
    present.retain(|(_, entry)| entry.first() <= at);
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
            if entry.entry.first() <= at {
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
