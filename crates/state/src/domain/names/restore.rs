//! Restores entries that were deleted, replaced or renamed, and copies current or earlier entries.
//!
//! Undoing `rm -r` on a million files must fit into one command, which cannot write a million records. It need not: the
//! deletion moved only the top directory's entry to the history, and all entries below it are still stored under the
//! inodes of their directories. A restore has two steps.
//!
//! Only the operation `Restore` of older clients and logs needs the first step. Current clients choose a moment from the
//! timeline, and send `Copy`.
//!
//! First, `find_lost` searches the history for the entry that most recently disappeared from the path. The ancestors
//! may have been deleted and created again, too. So for each component of the path it tries every directory that had
//! this name, newest first.
//!
//! Second, the entry is brought back in one of three ways:
//!
//! - A file or link is copied from its history entry (`put_copy`). The copy gets a new inode and shares the blocks, so
//!   no data moves.
//! - A deleted directory is attached to the tree again (`put_back`), which makes everything below it reachable at once.
//! - If the directory cannot be attached, for example because it was only renamed, an empty copy is created. The
//!   outcome has `complete: false`, and the client copies the children from the history one by one.
//!
//! For example:
//!
//! ```text
//! stamp 10  /a (inode 7) contains b (inode 8), which contains f
//! stamp 20  rm -r /a       the entry (root, a) moves to the history
//! stamp 30  mkdir /a       a new directory, inode 9
//! stamp 40  restore /a/b
//! ```
//!
//! The search finds no `b` in inode 9, so it tries inode 7, and finds it there. Inode 8 is detached from inode 7 and
//! becomes the entry `(9, b)`. The entry `(8, f)` is never touched.
//!
//! Invariant: a directory is at no more than one path at any moment. The price is that if inode 7 is restored later, it
//! comes back without `b`.
//!
//! A restore is an ordinary change with a new stamp. A file that it replaces moves to the history, so the restore can
//! be undone.

use minfs_policy::other_doors::{PUT, READ};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::objects::object_keys::{IMPLICIT, LIFECYCLE, RESTORING, VERSION_MOMENTS, VERSIONING};

use super::carry::{Operation, carry, give_to_caller, review_approval, review_approvals_below};
use crate::domain::access::bucket_index::note_settings;
use crate::domain::access::rights::denials::Reach;
use crate::domain::access::rights::{Access, real_path};
use crate::domain::blocks::pieces::add_references;
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, AttributeChange, ClientOp, Outcome, Purpose, Refusal, Target};
use crate::domain::formats::{WITH_GUARDED_SETTINGS, WITH_INTERIM_VERSIONS, WITH_SAFE_UNDO};
use crate::domain::history::change_versions::{store, what_stays};
use crate::domain::history::inode_names::unlinked;
use crate::domain::history::past::{
    ChangeContext, check_readable, last_that_stood, release, replace, retire, retire_as,
};
use crate::domain::history::resolve::place_at;
use crate::domain::state::{Attributes, Change, Directory, Entry, Origin, Right, Role, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::{changes_setting, versioning_at};
use crate::domain::tree::depth::{check_move, check_new, place_new_directory, put_in};
use crate::domain::tree::object_lock::{check_may_enter, check_none_below};
use crate::domain::tree::quotas::check_quotas;
use crate::domain::tree::totals::{Growth, add_totals, weight};
use crate::domain::tree::walk::{
    Dentry, LastLink, allowed, assign_inode, entry_at, is_in_tree, place_of, with_those_above,
};

/// The maximum number of entries that the search for a deleted path examines.
const MAX_SEARCHED: usize = 5000;

/// Copies one entry as it was at the moment `at`. The copy shares the blocks of the original. With `Purpose::Undelete`,
/// a deleted directory is brought back itself where possible.
pub(crate) fn copy<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    from: &Target,
    at: Stamp,
    to: &Target,
    may_replace: bool,
    mut purpose: Purpose,
) -> Result<Applied, T::Error> {
    let to_read = context.access.to(Right::Read);
    let found = allowed!(
        if VERSION_MOMENTS.contains(&at.0) && context.format < WITH_SAFE_UNDO {
            place_of(tables, to_read, from, at, LastLink::Keep)?.map_err(|it| it.or_not_found(from))
        } else {
            place_at(tables, to_read, from, at, LastLink::Keep)?
        }
    );
    let Some(mut source) = found.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {from}"))));
    };
    let place = allowed!(context.place_to_write(tables, to, LastLink::Keep)?);
    if let Some(old) = &place.entry
        && (!may_replace || old.is_directory() || source.is_directory())
    {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    allowed!(context.access.check_tags_stay_hidden(
        tables,
        &source,
        Reach::Entry,
        (found.directory, &found.name),
        (place.directory, &place.name)
    )?);
    if purpose == Purpose::OwnCopy {
        give_to_caller(tables, context, &mut source, &place)?;
        purpose = Purpose::Copy;
    }
    let demand = context.access.to(Right::Administer);
    let administers = !source.is_directory()
        || context.format < WITH_GUARDED_SETTINGS
        || demand.is_met(tables, place.directory, &place.name, None)?;
    if purpose != Purpose::Copy && !administers && !source.attributes.access.is_empty() {
        return Ok(Err(demand.refusal(&format!("{to}, which had a policy or an ACL"))));
    }
    if purpose == Purpose::Undelete
        && source.is_directory()
        && let Some(deletion) = deletion_of(tables, source.inode)?
        && let Ok(last) = deleted(tables, source.inode, deletion)?
        && real_path(tables, source.inode, "")? == real_path(tables, place.directory, &place.name)?
        && let is_of_moment = last.deletion.at.before() == at
        // The directory may contain files that were added after `at`. A bucket policy above it would apply to those
        // files until the client has removed them.
        && (is_of_moment || !has_policy_above(tables, place.directory)?)
        && let has_versions = versioning_at(tables, place.directory, &place.name)?.is_some()
        && let Some(attributes) = as_it_was(
            &last.entry.attributes,
            &source.attributes,
            administers, has_versions, is_of_moment,
        )
        && let at = last.deletion.at.before()
        && let complete = attributes.access != RESTORING
        && put_back(tables, context, last, attributes, place.clone())?.is_ok()
    {
        return Ok(Ok(Outcome::Restored { at, complete }));
    }
    // Bucket settings that only an administrator may set are left out of a copy that somebody else makes.
    if !administers {
        let extended = &mut source.attributes.extended;
        extended.retain(|name, value| !changes_setting(name, None, Some(value)));
    }
    Ok(
        put_copy(tables, context, &source, place, purpose != Purpose::Copy)?
            .map(|inode| Outcome::Created { inode }),
    )
}

fn has_policy_above<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<bool, T::Error> {
    while let Some(record) = tables.directory(directory)? {
        if tables
            .entry(record.parent, &record.name)?
            .is_some_and(|it| !it.attributes.access.is_empty())
        {
            return Ok(true);
        }
        directory = record.parent;
    }
    Ok(false)
}

/// Returns the attributes with which a deleted directory is restored. `last` contains its attributes at the deletion,
/// and `then` those at the requested moment. Returns `None` if the change needs the right to administer and the caller
/// lacks it.
fn as_it_was(
    last: &Attributes,
    then: &Attributes,
    administers: bool,
    has_versions: bool,
    is_of_moment: bool,
) -> Option<Attributes> {
    let mut new = then.clone();
    // The directory may still contain files from after the requested moment. Neither the bucket policy of that moment
    // nor the last policy is safe for the files of both times. `RESTORING` makes S3 gateways deny all access until the
    // restore is complete.
    if !(is_of_moment || last.access.is_empty() && then.access.is_empty()) {
        new.access = RESTORING.to_vec();
    }
    // These attributes keep their last values, because the directory's object versions and their locks depend on them.
    for name in [VERSIONING].into_iter().chain(has_versions.then_some(IMPLICIT)) {
        new.extended.remove(name);
        new.extended.extend(
            last.extended
                .get(name)
                .map(|value| (name.to_owned(), value.clone())),
        );
    }
    let [old_rules, new_rules] = [last, then].map(|it| it.extended.get(LIFECYCLE).map(Vec::as_slice));
    (administers || last.access.is_empty() && !changes_setting(LIFECYCLE, old_rules, new_rules))
        .then_some(new)
}

/// Puts a copy of `source` at `place`. A file there is replaced.
fn put_copy<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    source: &Entry,
    place: Dentry,
    restores: bool,
) -> Result<Result<InodeId, Refusal>, T::Error> {
    let Dentry {
        directory,
        name,
        entry: old,
    } = place;
    if source.is_shed() {
        return Ok(Err(refusals::content_expired(name).into()));
    }
    let replaced = match &old {
        Some(old) => weight(tables, old)?,
        None => Growth::default(),
    };
    let growth = if source.is_directory() {
        Growth::NEW_DIRECTORY
    } else {
        Growth::new(source.size as i64, 1).minus(replaced)
    };
    let stays = what_stays(tables, directory, &name, old.as_ref())?;
    allowed!(check_quotas(tables, directory, growth.plus(stays), &[])?);
    if source.is_directory() {
        allowed!(check_new(tables, directory, 1)?);
    }
    let inode = allowed!(assign_inode(tables)?);
    add_references(tables, source)?;
    if let Some(old) = old {
        unlinked(tables, context, (directory, &name), &old)?;
        if restores {
            discard_open_writes(tables, context.now_ms, &old)?;
            let role = Role {
                by_restore: true,
                ..Role::default()
            };
            retire_as(
                tables,
                context.now_ms,
                directory,
                &name,
                context.past(old, Change::Replaced, role),
            )?;
        } else {
            replace(tables, context, directory, &name, old)?;
        }
    }
    let mut copy = Entry {
        inode,
        origin: Origin::default(),
        ..source.clone().without_open_writes()
    };
    carry(
        context,
        &mut copy.attributes,
        if restores {
            Operation::Restore
        } else {
            Operation::Copy
        },
    );
    review_approval(tables, context, (directory, &name), &mut copy.attributes)?;
    copy.attributes.created = context.created();
    copy.attributes.author = context.author();
    if copy.is_directory() {
        place_new_directory(tables, inode, directory, &name, context.time)?;
        note_settings(tables, inode, &[], &copy.attributes.access)?;
    }
    store(
        tables,
        context,
        directory,
        &name,
        &mut copy,
        &AttributeChange::default(),
    )?;
    add_totals(tables, directory, growth, Some(context.time))?;
    Ok(Ok(inode))
}

/// An entry that has disappeared from its path, in its last state.
struct Lost {
    /// The directory that contained the entry.
    directory: InodeId,
    entry: Entry,
    /// The last stamp at which the entry existed at its path.
    at: Stamp,
}

/// The versions of a name in a directory, newest first.
struct Versions {
    directory: InodeId,
    /// Only versions that existed before this stamp are returned.
    until: Stamp,
    begun: bool,
}

impl Versions {
    fn new(directory: InodeId, until: Stamp) -> Self {
        Versions {
            directory,
            until,
            begun: false,
        }
    }

    /// Returns the next older version and the stamp at which it ended, which is [`Stamp::PRESENT`] for the current
    /// version.
    fn next<T: ReadTables>(&mut self, tables: &T, name: &str) -> Result<Option<(Entry, Stamp)>, T::Error> {
        let ended = self.until;
        let begins = !std::mem::replace(&mut self.begun, true);
        let found = if begins {
            if ended == Stamp::PRESENT {
                tables.entry(self.directory, name)?
            } else {
                entry_at(tables, self.directory, name, ended.before())?
            }
        } else {
            None
        };
        let found = match found {
            Some(entry) => Some((entry, ended)),
            None => {
                let mut past = last_that_stood(tables, self.directory, name, ended)?;
                while let Some(interim) = past.as_ref().filter(|past| past.is_interim())
                    && tables.counters()?.format >= WITH_INTERIM_VERSIONS
                {
                    past = last_that_stood(tables, self.directory, name, interim.entry.first())?;
                }
                past.map(|past| (past.entry, past.until))
            }
        };
        if let Some((entry, _)) = &found {
            self.until = entry.first();
        }
        Ok(found)
    }
}

/// Finds the entry that most recently disappeared from the path `names` below `directory`. If several directories had
/// the same name over time, the newest is searched first.
fn find_lost<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    names: &[&str],
) -> Result<Option<Lost>, T::Error> {
    // The stack of the search, with one element per path component. Recursion is avoided because a path can have 2,048
    // components.
    let mut way = vec![Versions::new(directory, Stamp::PRESENT)];
    for _ in 0..MAX_SEARCHED {
        let depth = way.len();
        let (Some(versions), Some(name)) = (way.last_mut(), names.get(depth.saturating_sub(1))) else {
            break;
        };
        match versions.next(tables, name)? {
            None => drop(way.pop()),
            Some((entry, ended)) if depth < names.len() => {
                if entry.is_directory() {
                    way.push(Versions::new(entry.inode, ended));
                }
            }
            Some((_, Stamp::PRESENT)) => {} // the current version needs no restore
            Some((entry, ended)) => {
                let directory = versions.directory;
                let at = ended.before();
                return Ok(Some(Lost { directory, entry, at }));
            }
        }
    }
    Ok(None)
}

/// If `op` restores a file over an existing file, returns the file that it brings back, and the file that it replaces.
/// The leader uses this to check that readable content is not replaced with lost content.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn replacement<T: ReadTables>(
    tables: &T,
    access: &Access,
    op: &ClientOp,
) -> Result<Option<[Entry; 2]>, T::Error> {
    let (source, to) = match op {
        ClientOp::Restore { from, to } if from == to => {
            let lost = find_lost(tables, from.directory, &Vec::from_iter(from.path.names()))?;
            (lost.map(|lost| lost.entry), to)
        }
        ClientOp::Copy {
            from,
            at,
            to,
            replace: true,
            purpose: Purpose::Restore | Purpose::Undelete,
        } => {
            let place = place_at(tables, access.to(Right::Read), from, *at, LastLink::Keep)?;
            (place.ok().and_then(|place| place.entry), to)
        }
        _ => return Ok(None),
    };
    let place = place_of(
        tables,
        access.to(Right::Write),
        to,
        Stamp::PRESENT,
        LastLink::Keep,
    )?;
    let present = place.ok().and_then(|place| place.entry);
    Ok(source
        .zip(present)
        .map(<[Entry; 2]>::from)
        .filter(|both| both.iter().all(Entry::is_file)))
}

/// Restores the entry that was last deleted at `from`, or the previous version of an existing file, to the path `to`.
pub(crate) fn restore<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    from: &Target,
    to: &Target,
) -> Result<Applied, T::Error> {
    let names: Vec<&str> = from.path.names().collect();
    let demand = context.access.to(Right::Administer);
    // Check the right before searching, so that an unauthorized caller cannot learn what was deleted.
    let asked = real_path(tables, from.directory, &names.join("/"))?;
    allowed!(demand.check_path(asked.as_deref(), from));
    let lost = if is_in_tree(tables, from.directory)? {
        find_lost(tables, from.directory, &names)?
    } else {
        None
    };
    let not_found = || Refusal::not_found(format!("nothing was deleted: {from}"));
    let Lost { directory, entry, at } = allowed!(lost.ok_or_else(not_found));
    // Check the right again, because the directory that contained the entry may have moved to another path since.
    let name = names.last().copied().unwrap_or_default();
    if !demand.is_met(tables, directory, name, Some(&entry))? {
        return Ok(Err(demand.refusal(from)));
    }
    allowed!(check_readable(tables, at)?);
    let place = allowed!(place_of(tables, demand, to, Stamp::PRESENT, LastLink::Keep)?);
    if let Some(present) = &place.entry
        && (from != to || present.is_directory() || entry.is_directory())
    {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    let is_in_place =
        context.format >= WITH_SAFE_UNDO && asked == real_path(tables, place.directory, &place.name)?;
    if context.format >= WITH_SAFE_UNDO && from == to && !is_in_place {
        return Ok(Err(refusals::not_a_directory(format_args!(
            "a link is on the way to {to}"
        ))
        .into()));
    }
    if !is_in_place {
        let access = context.access;
        let reach = Reach::of(&entry);
        let new = (place.directory, place.name.as_str());
        allowed!(access.check_denials(tables, (directory, name), Some(&entry), &[READ], reach)?);
        allowed!(access.check_tags_stay_hidden(tables, &entry, reach, (directory, name), new)?);
    }
    let deletion = if entry.is_directory() {
        deletion_of(tables, entry.inode)?
    } else {
        None
    };
    // Object versions must stay in their bucket. So a deleted folder that holds versions is attached again only at its
    // original path, and is copied otherwise.
    if let Some(deletion) = deletion
        && (is_in_place
            || context.format < WITH_SAFE_UNDO
            || !tables.directory(deletion.top)?.is_some_and(|top| top.retained))
    {
        let at = deletion.at.before();
        let complete = true;
        let last = allowed!(deleted(tables, entry.inode, deletion)?);
        let mut attributes = last.entry.attributes.clone();
        if !is_in_place {
            carry(context, &mut attributes, Operation::Rescue);
        }
        let back = put_back(tables, context, last, attributes, place)?;
        return Ok(back.map(|()| Outcome::Restored { at, complete }));
    }
    let complete = !entry.is_directory();
    let copied = put_copy(tables, context, &entry, place, is_in_place)?;
    Ok(copied.map(|_| Outcome::Restored { at, complete }))
}

/// The deletion that took a directory out of the tree: its own, or that of a directory above it.
struct Deletion {
    /// The directory that was deleted.
    top: InodeId,
    /// The stamp of the deletion.
    at: Stamp,
}

/// Returns the deletion that removed `directory` from the tree. Returns `None` if the directory is still in the tree,
/// or if the deletion has expired, so that records below it may be gone.
fn deletion_of<T: ReadTables>(tables: &T, mut directory: InodeId) -> Result<Option<Deletion>, T::Error> {
    let horizon = tables.counters()?.horizon;
    while let Some(record) = tables.directory(directory)? {
        if let Some(at) = record.deleted {
            let top = directory;
            return Ok((at > horizon).then_some(Deletion { top, at }));
        }
        directory = record.parent;
    }
    Ok(None)
}

/// A directory that is not in the tree, as it was at its deletion.
struct Deleted {
    deletion: Deletion,
    record: Directory,
    entry: Entry,
}

fn deleted<T: ReadTables>(
    tables: &T,
    inode: InodeId,
    deletion: Deletion,
) -> Result<Result<Deleted, Refusal>, T::Error> {
    let not_found = || Refusal::not_found(format!("directory {inode} has expired"));
    let record = allowed!(tables.directory(inode)?.ok_or_else(not_found));
    let entry = if deletion.top == inode {
        let past = tables.past_before(record.parent, &record.name, deletion.at)?;
        past.map(|past| past.entry)
    } else {
        tables.entry(record.parent, &record.name)?
    };
    let entry = allowed!(entry.filter(|entry| entry.inode == inode).ok_or_else(not_found));
    Ok(Ok(Deleted {
        deletion,
        record,
        entry,
    }))
}

/// Puts a deleted directory into the tree again, with everything that was below it. A refusal changes nothing.
fn put_back<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    Deleted {
        deletion,
        record,
        entry,
    }: Deleted,
    mut attributes: Attributes,
    place: Dentry,
) -> Result<Result<(), Refusal>, T::Error> {
    attributes.author = context.author();
    let inode = entry.inode;
    let to = (place.directory, place.name.as_str());
    allowed!(
        context
            .access
            .check_denials(tables, to, Some(&entry), &[PUT], Reach::Tree)?
    );
    if (record.parent, &record.name) != (place.directory, &place.name) {
        allowed!(check_none_below(
            tables,
            context.now_ms,
            &entry,
            &Target::from(inode)
        )?);
    }
    // A directory that is deleted in a bucket with object lock is marked as retained. A directory without that mark was
    // not under the lock when it was deleted, so it is checked as if it came from outside the bucket.
    let is_retained = tables.directory(deletion.top)?.is_some_and(|top| top.retained);
    let from = is_retained.then_some(record.parent);
    allowed!(check_may_enter(
        tables,
        &entry,
        from,
        place.directory,
        place.name.as_str(),
        &place.name
    )?);
    let growth = weight(tables, &entry)?;
    // A retained directory already counts against the quotas above its old path, so those quotas are skipped.
    let counted = if is_retained {
        with_those_above(tables, record.parent)?
    } else {
        Vec::new()
    };
    allowed!(check_quotas(tables, place.directory, growth, &counted)?);
    allowed!(check_move(tables, &entry, place.directory)?);
    release(tables, inode)?;
    if deletion.top != inode {
        // Only an ancestor was deleted. Detach this directory from its old parent, as if it had been renamed at the
        // time of that deletion. If the ancestor is restored later, it comes back without this directory.
        tables.remove_entry(record.parent, &record.name)?;
        let then = ChangeContext {
            stamp: deletion.at,
            ..context
        };
        retire(
            tables,
            then,
            record.parent,
            &record.name,
            entry.clone(),
            Change::Renamed,
        )?;
        add_totals(tables, record.parent, growth.reversed(), None)?;
    }
    note_settings(tables, inode, &entry.attributes.access, &attributes.access)?;
    put_in(
        tables,
        context.stamp,
        context.ctime(),
        place.directory,
        &place.name,
        Entry { attributes, ..entry },
    )?;
    review_approvals_below(tables, context, inode)?;
    add_totals(tables, place.directory, growth, Some(context.time))?;
    Ok(Ok(()))
}
