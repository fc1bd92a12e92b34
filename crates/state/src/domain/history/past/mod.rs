//! Stores the history: the entries that names referred to before they were deleted, replaced or renamed.
//!
//! A wrong `rm` should not be final, even if nobody took a snapshot. So MinFS keeps recent states of the whole tree
//! readable, without copying the tree or any data.
//!
//! Every change gets a *stamp*, a number that orders all changes and also encodes their time. A current entry records
//! the stamp `since` which it has been valid. When a change ends an entry, the entry moves to the table of *past
//! entries*, under the key `(directory inode, name, until)`. It answers reads for the stamps in `since..until`.
//!
//! For example, `/docs/a` is written at stamp 10, overwritten at 20, and renamed to `/docs/b` at 30:
//!
//! ```text
//! table    key             content  valid for
//! past     (docs, a, 20)   v1       10..20
//! past     (docs, a, 30)   v2       20..30
//! current  (docs, b)       v2       30..
//! ```
//!
//! A read of `a` at stamp 25 seeks the first past entry of that name that ended after 25, and finds v2. `tree::walk`
//! repeats this for each name of a path. The two entries with v2 share the same blocks.
//!
//! The key contains the directory's inode and not its path. So deleting or renaming `/docs` writes one past entry, for
//! `docs` itself, and touches nothing below it. A snapshot is just a name for a stamp, which keeps the entries that
//! were valid at that stamp from expiring.
//!
//! The cost is space: deleted data stays on disk until its entry expires.
//!
//! `namespace`, `finalize` and `restore` move entries to the history with the functions here, and `expiry` removes
//! them.
//!
//! Invariants:
//!
//! - Each past entry holds references to its blocks, so its content stays readable.
//! - Every entry that was valid at a full minute, or at the moment of a snapshot, stays until it expires. `thinning`
//!   decides which other versions are dropped earlier.
//! - The totals of directories include the past entries that are kept as S3 object versions. So every change to a past
//!   entry goes through `file_past` or `remove_past`, which update the totals.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use crate::domain::access::rights::{ADMIN, Access, Demand};
use crate::domain::blocks::pieces::{add_references, remove_references};
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{
    WITH_AUTHORS, WITH_CREATION_TIMES, WITH_EVERY_SAVE, WITH_NAMED_AUTHORS, WITH_UNDO_OF_STEPS, WITH_VERSIONS,
};
use crate::domain::state::{
    Attributes, Change, Directory, Entry, EntryKind, PastEntry, Right, Role, SessionId, Stamp, Time,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{Versioning, has_objects, versioning_at};
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, Missing, place_of};

mod older_formats;

/// The context of one change: its stamp and time, and the identity and rights of its caller.
#[derive(Clone, Copy)]
pub(crate) struct ChangeContext<'c> {
    /// The position of this change in the order of all changes.
    pub(crate) stamp: Stamp,
    /// The last stamp that was assigned before the current command began.
    pub(crate) began: Stamp,
    /// The leader's clock, in Unix milliseconds. If the clock has gone back, this is earlier than the time in `stamp`.
    pub(crate) now_ms: i64,
    /// The time to store as the mtime and ctime. It comes from the mount's clock for a change in a session, and equals
    /// `now_ms` otherwise.
    pub(crate) time: Time,
    /// The format version of the state.
    pub(crate) format: u32,
    pub(crate) session: Option<SessionId>,
    /// The inode number that the mount has reserved for the entry that this change creates, if any.
    pub(crate) inode: Option<InodeId>,
    /// How quotas are checked for this change, in particular whether the reservations of open writes count as used.
    pub(crate) claim: crate::domain::tree::quotas::Claim,
    pub(crate) caller: &'c str,
    /// The rights of the caller.
    pub(crate) access: &'c Access,
}

impl<'c> ChangeContext<'c> {
    /// Returns a check that the caller has the right to write.
    pub(crate) fn to_write(self) -> Demand<'c> {
        self.access.to(Right::Write)
    }

    /// Resolves `target` in the current tree, and checks that the caller may write there.
    pub(crate) fn place_to_write<T: ReadTables>(
        self,
        tables: &T,
        target: &Target,
        last_link: LastLink,
    ) -> Result<Result<Dentry, Missing>, T::Error> {
        place_of(tables, self.to_write(), target, Stamp::PRESENT, last_link)
    }

    /// Returns the [`Origin::ctime`](crate::domain::state::Origin::ctime) for the entries that this change modifies.
    pub(crate) fn ctime(self) -> Option<Time> {
        self.session.map(|_| self.time)
    }

    /// Returns the creation time ([`Attributes::created`]) for the entries that this change creates.
    pub(crate) fn created(self) -> Option<Time> {
        (self.format >= WITH_CREATION_TIMES).then_some(self.time)
    }

    /// Returns the [`Attributes::author`] for the entries that this change creates, writes or renames. The built-in
    /// administrator is not recorded, so that a site with one user needs no space for authors.
    pub(crate) fn author(self) -> String {
        let mut user = self.access.added_user().filter(|_| self.format >= WITH_AUTHORS);
        if self.format >= WITH_NAMED_AUTHORS && self.access.to_see().is_unlimited() {
            let named = self.caller.rsplit_once('@').map(|(name, _address)| name);
            user = named.filter(|name| *name != ADMIN);
        }
        user.unwrap_or_default().to_owned()
    }

    /// Returns the default attributes for an entry that this change creates. The attributes in the request are applied
    /// afterwards.
    pub(crate) fn new_attributes(self, kind: &EntryKind) -> Attributes {
        Attributes {
            created: self.created(),
            author: self.author(),
            ..Attributes::new_for(kind).owned_by(self.access.owner())
        }
    }

    /// Builds the history entry for `entry`, which ends with this change.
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

/// Moves an entry to the history. The history entry takes over the references to the blocks. The caller removes or
/// replaces the current entry.
pub(crate) fn retire<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    entry: Entry,
    ended_by: Change,
) -> Result<(), T::Error> {
    let is_rmdir = entry.is_directory() && ended_by == Change::Deleted && context.session.is_some();
    let role = Role {
        by_rmdir: is_rmdir && context.format >= WITH_UNDO_OF_STEPS,
        ..Role::default()
    };
    retire_as(
        tables,
        context.now_ms,
        directory,
        name,
        context.past(entry, ended_by, role),
    )
}

/// Adds `past` to the history, with the role that the caller has set. In a bucket with versioning, versions and delete
/// markers are protected from expiry.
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
    } else if (WITH_VERSIONS..WITH_EVERY_SAVE).contains(&tables.counters()?.format) {
        older_formats::thin_before(tables, now, directory, name, &mut past)?;
    }
    file_past(tables, directory, name, None, &past)
}

/// Returns whether the format of the state is at least [`WITH_VERSIONS`].
pub(crate) fn has_versions<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    Ok(tables.counters()?.format >= WITH_VERSIONS)
}

/// Moves an entry that is being replaced to the history, and abandons its open writes.
pub(crate) fn replace<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    entry: Entry,
) -> Result<(), T::Error> {
    discard_open_writes(tables, context.now_ms, &entry)?;
    if has_versions(tables)? {
        retire(tables, context, directory, name, entry, Change::Replaced)
    } else {
        older_formats::replace(tables, context, directory, name, entry)
    }
}

/// Copies an entry to the history before it is renamed or gets other attributes. The entry continues to exist, so the
/// copy takes its own references to the blocks.
pub(crate) fn keep_as_it_was<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    (directory, name): (InodeId, &str),
    entry: &Entry,
    ended_by: Change,
    role: Role,
) -> Result<(), T::Error> {
    if !has_versions(tables)? {
        return older_formats::keep_as_it_was(tables, context, directory, name, entry, ended_by);
    }
    add_references(tables, entry)?;
    retire_as(
        tables,
        context.now_ms,
        directory,
        name,
        context.past(entry.clone(), ended_by, role),
    )
}

/// Returns how much a history entry adds to the totals of its ancestor directories. Only kept S3 versions and delete
/// markers count.
fn weight_of(past: &PastEntry) -> Growth {
    let bytes = if past.is_version() {
        past.entry.size as i64
    } else {
        0
    };
    if past.role.kept {
        Growth::new(bytes, 1).as_versions()
    } else {
        Growth::default()
    }
}

/// Writes a history entry, replacing `old` if given, and updates the directory totals. The caller must update the
/// reference counts of the blocks.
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

/// Removes a history entry, releases its references to blocks, and updates the directory totals.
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

/// If `past` records the deletion of a directory that is an S3 object or contains objects, marks the directory as
/// retained. Its objects then stay as noncurrent versions.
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

/// Clears the `retained` flag of a deleted directory, so that it can expire like ordinary history.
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

/// Returns the latest history entry of a name that ended at or before `until`. Skips entries that were never visible in
/// the tree, such as bare delete markers.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn last_that_stood<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    mut until: Stamp,
) -> Result<Option<PastEntry>, T::Error> {
    /// The maximum number of consecutive delete markers that are skipped.
    const MAX_SKIPPED: usize = 1000;
    for _ in 0..MAX_SKIPPED {
        match tables.past_before(directory, name, until)? {
            Some(past) if !past.stood() => until = past.until.before(),
            found => return Ok(found),
        }
    }
    Ok(None)
}

/// Checks that the moment `at` is still readable: its history has not expired, or a snapshot preserves it.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the history of that moment has
/// expired.
pub fn check_readable<T: ReadTables>(tables: &T, at: Stamp) -> Result<Result<(), Refusal>, T::Error> {
    let counters = tables.counters()?;
    if at >= counters.horizon || tables.snapshot_in(at, Stamp(at.0.saturating_add(1)))? {
        return Ok(Ok(()));
    }
    let [horizon, at] = [counters.horizon, at].map(|stamp| counters.corrections.shown(stamp));
    Ok(Err(refusals::past_expired(horizon, at).into()))
}

/// One page of a directory listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The children, in the byte order of their names.
    pub children: Vec<(String, Entry)>,
    /// The name at which the next page starts, or `None` if this is the last page.
    pub next: Option<String>,
}

/// Lists the children that `directory` had at the moment `at`, starting with the name `from`. Examines about `limit`
/// names (at least 1). Few or none of them may have existed at that moment, so even an empty page can have a next page.
///
/// # Errors
/// Fails if the tables cannot be read.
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
    // For each name, only the first history entry that ended after `at` can have been valid at `at`.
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
            // The scan has arrived at the oldest entry of the next name, which ended too early. Seek forward within
            // this name.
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
