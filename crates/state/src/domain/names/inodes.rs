//! Finds a file by its inode, and installs a new version under all its names (hard links).
//!
//! Invariants:
//!
//! - All names of a file have the same attributes and content. Each name has its own history, and counts in the totals
//!   of its own ancestor directories.
//! - An *amendment* replaces a version without creating a history entry; reads of that time then return the new
//!   version. Only the steps of one save amend each other. A version that was valid at a full minute, at a snapshot or
//!   at the expiry horizon is never amended.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use crate::domain::access::rights::Demand;
use crate::domain::blocks::pieces::{add_references, differing, move_references};
use crate::domain::command::{AttributeChange, Handle, Refusal, Target};
use crate::domain::formats::{WITH_EVERY_SAVE, WITH_INTERIM_VERSIONS, WITH_UNDO_OF_STEPS};
use crate::domain::history::change_versions::{store, what_stays};
use crate::domain::history::inode_names::{
    Name, count_deleted, other_names, present_other_names, quotas_of_deleted,
};
use crate::domain::history::past::{ChangeContext, retire_as};
use crate::domain::history::resolve::place_at;
use crate::domain::history::thinning::{is_promised, is_unseen};
use crate::domain::state::{Change, Entry, EntryKind, HIDDEN, Origin, Role, Stamp, Writer};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::object_lock::{has_same_metadata, is_locked};
use crate::domain::tree::quotas::{Quotas, check_all_bytes, check_claim, check_quotas};
use crate::domain::tree::totals::{Growth, add_totals};
use crate::domain::tree::walk::{Dentry, LastLink, Missing, allowed, is_in_tree, place_of};

/// If a program that keeps its file open pauses for this many milliseconds, the history keeps the version so far.
const PAUSE_MS: i64 = 1000;

/// After an `fsync`, a pause of this many milliseconds is enough to keep the version. No person saves faster.
const SYNCED_PAUSE_MS: i64 = 100;

/// Before [`WITH_EVERY_SAVE`], a file that a session deleted within this many milliseconds of creating it left no
/// history, and a shorter pause did not end a save.
const SHORT_LIFE_MS: i64 = 5000;

/// Under object lock, if a program pauses for this many milliseconds while it saves a file, the content so far stays as
/// a locked version.
const LONGEST_PAUSE_MS: i64 = 60_000;

/// The entry that a [`Handle`] refers to, together with one of its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedHandle {
    /// The directory that contains the entry, or [`HIDDEN`] for a deleted file.
    pub directory: InodeId,
    /// The entry's name in `directory`.
    pub name: String,
    /// The entry itself.
    pub entry: Entry,
}

impl ResolvedHandle {
    pub(crate) fn place(&self) -> Name<'_> {
        (self.directory, &self.name)
    }

    /// Returns the quotas that an open write of this file counts against. This also works for a deleted file, which has
    /// no directory.
    pub(crate) fn quotas<T: ReadTables>(&self, tables: &T) -> Result<Quotas, T::Error> {
        match self.directory {
            HIDDEN => quotas_of_deleted(tables, self.entry.inode),
            directory => Quotas::at(tables, directory),
        }
    }

    fn at(place: Dentry, inode: InodeId) -> Option<ResolvedHandle> {
        let entry = place.entry.filter(|entry| entry.inode == inode)?;
        let Dentry { directory, name, .. } = place;
        Some(ResolvedHandle {
            directory,
            name,
            entry,
        })
    }
}

impl From<ResolvedHandle> for Dentry {
    fn from(found: ResolvedHandle) -> Dentry {
        Dentry {
            directory: found.directory,
            name: found.name,
            entry: Some(found.entry),
        }
    }
}

/// Finds the entry that `handle` refers to at the moment `at`. For an earlier moment only the handle's path is tried,
/// because the history is indexed by name.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the entry is gone, or that the
/// caller lacks the permission at all of its names.
pub fn resolve<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    handle: &Handle,
    at: Stamp,
) -> Result<Result<ResolvedHandle, Refusal>, T::Error> {
    let Handle { target, inode } = handle;
    let stale = || Refusal::from(refusals::stale_handle(inode, target));
    if at != Stamp::PRESENT {
        let place = allowed!(place_at(tables, demand, target, at, LastLink::Keep)?);
        return Ok(ResolvedHandle::at(place, *inode).ok_or_else(stale));
    }
    // Report a missing permission only for the path that the client sent. Reporting it for another name would reveal
    // that the inode exists.
    let denial = match place_of(tables, demand, target, at, LastLink::Keep)? {
        Ok(place) => match ResolvedHandle::at(place, *inode) {
            Some(found) => return Ok(Ok(found)),
            None => None,
        },
        Err(Missing::Denied(refusal)) => Some(refusal),
        Err(Missing::NoSuchEntry(_) | Missing::NotADirectory(_) | Missing::TooManyLinks(_)) => None,
    };
    Ok(follow(tables, demand, handle)?.ok_or_else(|| denial.unwrap_or_else(stale)))
}

/// Looks up the inode of `handle` when it is not at the handle's path, for example after a rename or deletion.
fn follow<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    handle: &Handle,
) -> Result<Option<ResolvedHandle>, T::Error> {
    let inode = handle.inode;
    if tables.directory(inode)?.is_some() {
        let place = place_of(
            tables,
            demand,
            &Target::from(inode),
            Stamp::PRESENT,
            LastLink::Keep,
        )?;
        return Ok(place.ok().and_then(|place| ResolvedHandle::at(place, inode)));
    }
    let places = match tables.names(inode)? {
        Some(names) if names.deleted.is_some() => vec![(HIDDEN, inode.to_string())],
        Some(names) => names.places,
        // The file has no `Names` record, but its directory may have been deleted recursively. In that case the entry
        // is still in that directory.
        None => Vec::from_iter(
            handle
                .target
                .path
                .names()
                .next()
                .map(|name| (handle.target.directory, name.to_owned())),
        ),
    };
    let mut below_deleted = None;
    for (directory, name) in places {
        let entry = tables.entry(directory, &name)?;
        let place = Dentry {
            directory,
            name,
            entry,
        };
        if let Some(found) = ResolvedHandle::at(place, inode)
            && demand.is_met(tables, directory, &found.name, Some(&found.entry))?
        {
            if directory == HIDDEN || is_in_tree(tables, directory)? {
                return Ok(Some(found));
            }
            below_deleted = Some(found);
        }
    }
    Ok(below_deleted.filter(|_| demand.only_reads()))
}

/// How a new version of a file differs from the previous version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Revision {
    /// The content has changed. If `amends` is set and the same session wrote the previous version, the history need
    /// not keep that version. `is_same_save` means that the previous version was not synced, so it may be half written.
    /// `only_appends` means that all bytes of the previous version stay.
    Content {
        amends: bool,
        is_same_save: bool,
        only_appends: bool,
    },
    /// Only the attributes have changed.
    Attributes,
    /// The file was defragmented: it has the same bytes in different blocks.
    Rewrite,
}

impl Revision {
    /// A change of content that keeps the previous version in the history.
    pub(crate) const NEW: Revision = Revision::Content {
        amends: false,
        is_same_save: false,
        only_appends: false,
    };
}

/// Installs `entry` as the new version of a file under all its names. Checks the quotas, and updates the reference
/// counts and timestamps.
pub(crate) fn revise<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    found: ResolvedHandle,
    mut entry: Entry,
    revision: Revision,
) -> Result<Result<(), Refusal>, T::Error> {
    if let Revision::Content { .. } = revision {
        // A file without a stored atime reports its mtime as the atime. Store the old value, so that the atime does not
        // change with the mtime.
        entry.attributes.atime.get_or_insert(found.entry.mtime());
        entry.set_mtime(context.time);
    }
    if found.directory == HIDDEN {
        allowed!(count_deleted(tables, &found.entry, entry.size)?);
        move_references(tables, context.now_ms, found.entry.pieces(), entry.pieces())?;
        (entry.since, entry.origin) = (context.stamp, origin_after(context, &found.entry, revision));
        return tables.put_entry(HIDDEN, &found.name, &entry).map(Ok);
    }
    let stays = match allowed_revision(tables, context, &found.entry, &entry, revision)? {
        Revision::Content { amends, .. } if !(amends && is_writer(context, &found.entry)) => {
            what_stays(tables, found.directory, &found.name, Some(&found.entry))?
        }
        Revision::Content { .. } | Revision::Attributes | Revision::Rewrite => Growth::default(),
    };
    let growth = growth(&found.entry, entry.size).plus(stays);
    allowed!(check_claim(tables, found.directory, growth, &[], context.claim)?);
    allowed!(check_other_names(
        tables,
        found.place(),
        &found.entry,
        entry.size
    )?);
    let place = (found.directory, found.name.as_str());
    spread(tables, context, place, &entry, revision)?;
    revise_name(tables, context, place, found.entry, entry, revision).map(Ok)
}

/// Returns the kind of revision that object lock permits. A locked version must keep its bytes and metadata once it is
/// saved, so a change that might alter them becomes `Revision::NEW`.
fn allowed_revision<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    old: &Entry,
    new: &Entry,
    revision: Revision,
) -> Result<Revision, T::Error> {
    let is_harmless = || match revision {
        Revision::Attributes => has_same_metadata(context.format, &old.attributes, &new.attributes),
        Revision::Content { is_same_save, .. } => {
            is_same_save && follows_within(context, old, LONGEST_PAUSE_MS)
        }
        Revision::Rewrite => false,
    };
    Ok(if is_locked(tables, context.now_ms, old)? && !is_harmless() {
        Revision::NEW
    } else {
        revision
    })
}

/// Returns whether the session of this change wrote `old` less than `ms` milliseconds ago, according to both the stamps
/// and the mount's clock.
fn follows_within(context: ChangeContext<'_>, old: &Entry, ms: i64) -> bool {
    is_writer(context, old)
        && context.stamp.ms() - old.since.ms() < ms
        && context.time.ms.abs_diff(old.ctime().ms) < ms.unsigned_abs()
}

fn growth(old: &Entry, size: u64) -> Growth {
    Growth::new(size as i64 - old.size as i64, 0)
}

/// Checks that the quotas above the file's other hard links allow it to grow to `size` bytes.
pub(crate) fn check_other_names<T: ReadTables>(
    tables: &T,
    place: Name<'_>,
    old: &Entry,
    size: u64,
) -> Result<Result<(), Refusal>, T::Error> {
    let others = if size > old.size {
        other_names(tables, place, old)?
    } else {
        Vec::new()
    };
    for (directory, _) in &others {
        if is_in_tree(tables, *directory)? {
            allowed!(check_quotas(tables, *directory, growth(old, size), &[])?);
        }
    }
    match others.len() as u64 {
        0 => Ok(Ok(())),
        count => check_all_bytes(tables, (size - old.size).saturating_mul(count + 1)),
    }
}

/// Installs `entry` as the new version under all hard links of the file except `place`.
pub(crate) fn spread<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    entry: &Entry,
    revision: Revision,
) -> Result<(), T::Error> {
    for (directory, name) in present_other_names(tables, context.stamp, place, entry)? {
        if let Some(old) = tables.entry(directory, &name)? {
            revise_name(tables, context, (directory, &name), old, entry.clone(), revision)?;
        }
    }
    Ok(())
}

fn is_writer(context: ChangeContext<'_>, entry: &Entry) -> bool {
    (entry.origin.writer).is_some_and(|writer| Some(writer.session) == context.session)
}

/// Returns whether `entry` is a draft: the session of this change created the file, the history contains no version of
/// it, and the history is not required to keep this version.
fn is_draft<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    entry: &Entry,
) -> Result<bool, T::Error> {
    Ok(is_writer(context, entry)
        && entry.origin.writer.is_some_and(|writer| writer.is_new)
        && is_unseen(tables, context.now_ms, place, entry, context.stamp)?)
}

/// Returns whether an older format keeps no history entry for a file that is being deleted, because the same session
/// created it only seconds ago.
pub(crate) fn is_short_lived<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    entry: &Entry,
) -> Result<bool, T::Error> {
    Ok(context.format < WITH_EVERY_SAVE
        && entry.is_file()
        && context.stamp.ms() - entry.first().ms() < SHORT_LIFE_MS
        // Check the creation time, too, because stamps do not show elapsed time while they are ahead of the clock.
        && (entry.attributes.created).is_none_or(|created| context.time.ms.abs_diff(created.ms) < SHORT_LIFE_MS.unsigned_abs())
        && is_draft(tables, context, place, entry)?)
}

/// Returns the `Origin` for the version that follows `old`, assuming that `old` moves to the history.
fn origin_after(context: ChangeContext<'_>, old: &Entry, revision: Revision) -> Origin {
    let writer = |session| Writer {
        session,
        is_new: false,
    };
    let same_writer = old.origin.writer.map(|old| writer(old.session));
    match revision {
        Revision::Content { .. } => Origin {
            ctime: context.ctime(),
            writer: context.session.map(writer),
            ..Origin::default()
        },
        Revision::Attributes => Origin {
            ctime: context.ctime(),
            writer: same_writer,
            ..old.continued()
        },
        Revision::Rewrite => Origin {
            ctime: Some(old.ctime()),
            writer: same_writer,
            ..old.continued()
        },
    }
}

/// Returns whether `old` is only a part of the save that `revision` continues. The file then has `size` bytes.
///
/// An `fsync` alone does not end a save, because programs also sync in the middle of one. Neither does a pause alone,
/// because a download can stall. The next save begins after both, or when the program cuts the file after a pause.
fn is_unfinished(context: ChangeContext<'_>, old: &Entry, size: u64, revision: Revision) -> bool {
    let Revision::Content {
        is_same_save,
        only_appends,
        ..
    } = revision
    else {
        return false;
    };
    if context.format >= WITH_EVERY_SAVE {
        // Only the mount's clock shows a pause of the program. The stamps also show how long the upload took.
        let has_paused = context.time.ms.abs_diff(old.ctime().ms) >= PAUSE_MS.unsigned_abs();
        return !has_paused || is_same_save && size >= old.size;
    }
    let has_paused = !follows_within(context, old, SHORT_LIFE_MS);
    is_same_save || context.format >= WITH_UNDO_OF_STEPS && (only_appends || !has_paused)
}

/// Returns whether `revision` is another step of the open file whose last step wrote `old`.
fn goes_on(context: ChangeContext<'_>, old: &Entry, revision: Revision) -> bool {
    matches!(revision, Revision::Content { amends: true, .. }) && is_writer(context, old)
}

/// Returns whether `revision` replaces `old` without a history entry.
fn is_amendment<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    old: &Entry,
    revision: Revision,
) -> Result<bool, T::Error> {
    #[cfg(feature = "planted-bugs")]
    if minfs_proto::planted::is_planted("drop-quick-save") && follows_within(context, old, PAUSE_MS) {
        return Ok(!is_promised(tables, context.now_ms, old, context.stamp)?);
    }
    let goes_on = goes_on(context, old, revision);
    let is_same_step = match revision {
        // A database that never pauses keeps one synced state for each `PAUSE_MS`.
        Revision::Content {
            is_same_save: false, ..
        } => {
            goes_on
                && follows_within(context, old, SYNCED_PAUSE_MS)
                && context.stamp.ms() - old.first().ms() < PAUSE_MS
        }
        Revision::Content { .. } => goes_on && follows_within(context, old, PAUSE_MS),
        Revision::Attributes => follows_within(context, old, PAUSE_MS),
        Revision::Rewrite => context.stamp.ms() - old.since.ms() < PAUSE_MS,
    };
    if context.format >= WITH_EVERY_SAVE && !is_same_step {
        return Ok(false);
    }
    Ok(match revision {
        Revision::Content { .. } if !goes_on => old.size == 0 && is_draft(tables, context, place, old)?,
        Revision::Content { .. } | Revision::Rewrite => {
            !is_promised(tables, context.now_ms, old, context.stamp)?
        }
        Revision::Attributes => is_draft(tables, context, place, old)?,
    })
}

/// Replaces `old` with `entry` under one name. `old` moves to the history, unless this change only amends it.
fn revise_name<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Name<'_>,
    mut old: Entry,
    mut entry: Entry,
    revision: Revision,
) -> Result<(), T::Error> {
    let (directory, name) = place;
    let revision = allowed_revision(tables, context, &old, &entry, revision)?;
    // The open writes of old clients belong to one name, so each hard link keeps its own list.
    if let (EntryKind::File { open: from, .. }, EntryKind::File { open: to, .. }) =
        (&mut old.kind, &mut entry.kind)
    {
        *to = std::mem::take(from);
    }
    (entry.since, entry.origin) = (context.stamp, origin_after(context, &old, revision));
    let growth = growth(&old, entry.size);
    let pause_ms = if context.format >= WITH_EVERY_SAVE {
        PAUSE_MS
    } else {
        SHORT_LIFE_MS
    };
    if is_amendment(tables, context, place, &old, revision)? {
        entry.origin.stands_in_from = Some(old.first());
        entry.origin.writer = old.origin.writer;
        let [lost, gained] = differing(old.pieces(), entry.pieces(), context.format);
        move_references(tables, context.now_ms, &lost, &gained)?;
    } else {
        let (ended_by, role) = match revision {
            // An intermediate state of a file that is still being written does not count as an S3 object version.
            Revision::Content { .. }
                if goes_on(context, &old, revision) && is_unfinished(context, &old, entry.size, revision) =>
            {
                (Change::Replaced, Role::NONE)
            }
            // Neither does a save of a file that stays open. But it is a save, which a restore must not skip.
            Revision::Content { .. }
                if goes_on(context, &old, revision) && versioning_at(tables, directory, name)?.is_some() =>
            {
                let role = Role {
                    no_marker: context.format < WITH_EVERY_SAVE,
                    ..Role::NONE
                };
                (Change::Replaced, role)
            }
            Revision::Content { .. } => (Change::Replaced, Role::default()),
            Revision::Attributes
                if context.format >= WITH_INTERIM_VERSIONS && follows_within(context, &old, pause_ms) =>
            {
                (Change::Modified, Role::NONE)
            }
            Revision::Attributes => (Change::Modified, Role::default()),
            Revision::Rewrite => (Change::Replaced, Role::NONE),
        };
        add_references(tables, &entry)?;
        retire_as(
            tables,
            context.now_ms,
            directory,
            name,
            context.past(old, ended_by, role),
        )?;
    }
    match revision {
        Revision::Content { .. } => store(
            tables,
            context,
            directory,
            name,
            &mut entry,
            &AttributeChange::default(),
        )?,
        Revision::Attributes | Revision::Rewrite => tables.put_entry(directory, name, &entry)?,
    }
    add_totals(tables, directory, growth, None)
}
