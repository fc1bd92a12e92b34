//! Brings back what was deleted, replaced or renamed, and copies what exists or existed.
//!
//! No block is copied: a copy has the same blocks as the original. A deleted directory comes back in one step with
//! everything below it, because only its own entry went to the past.

use minfs_proto::ids::InodeId;
use minfs_proto::object_keys::{IMPLICIT, LIFECYCLE, RESTORING, VERSION_MOMENTS, VERSIONING};
use minfs_proto::refusals;

use super::carry::{Operation, carry};
use crate::domain::access::rights::real_path;
use crate::domain::blocks::pieces::add_references;
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, AttributeChange, Outcome, Purpose, Refusal, Target};
use crate::domain::formats::{WITH_GUARDED_SETTINGS, WITH_INTERIM_VERSIONS, WITH_SAFE_UNDO};
use crate::domain::history::change_versions::{store, what_stays};
use crate::domain::history::inode_names::unlinked;
use crate::domain::history::past::{
    Cause, check_readable, last_that_stood, release, replace, retire, retire_as,
};
use crate::domain::history::read_versions::place_at;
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

/// The most versions of names that a search for something deleted looks at.
const MAX_SEARCHED: usize = 5000;

/// Copies one thing as it was at `at`. Both have the same blocks.
pub(crate) fn copy<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    (from, at): (&Target, Stamp),
    to: &Target,
    may_replace: bool,
    purpose: Purpose,
) -> Result<Applied, T::Error> {
    let to_read = cause.access.to(Right::Read);
    let source = allowed!(
        match VERSION_MOMENTS.contains(&at.0) && cause.format < WITH_SAFE_UNDO {
            true => place_of(tables, to_read, from, at, LastLink::Keep)?.map_err(|it| it.or_not_found(from)),
            false => place_at(tables, to_read, from, at, LastLink::Keep)?,
        }
    );
    let Some(mut source) = source.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {from}"))));
    };
    let place = allowed!(cause.place_to_write(tables, to, LastLink::Keep)?);
    if let Some(old) = &place.entry
        && (!may_replace || old.is_directory() || source.is_directory())
    {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    let demand = cause.access.to(Right::Administer);
    let administers = !source.is_directory()
        || cause.format < WITH_GUARDED_SETTINGS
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
        // What it got after the moment would be under that policy until the client has removed it.
        && (is_of_moment || !has_policy_above(tables, place.directory)?)
        && let has_versions = versioning_at(tables, place.directory, &place.name)?.is_some()
        && let Some(attributes) = as_it_was(
            &last.entry.attributes,
            &source.attributes,
            (administers, has_versions, is_of_moment),
        )
        && let (at, complete) = (last.deletion.at.before(), attributes.access != RESTORING)
        && put_back(tables, cause, last, attributes, place.clone())?.is_ok()
    {
        return Ok(Ok(Outcome::Restored { at, complete }));
    }
    // Like a quota, these settings are not part of a copy by somebody who may not set them.
    if !administers {
        let extended = &mut source.attributes.extended;
        extended.retain(|name, value| !changes_setting(name, None, Some(value)));
    }
    Ok(put_copy(tables, cause, &source, place, purpose != Purpose::Copy)?
        .map(|inode| Outcome::Created { inode }))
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

/// The attributes with which a deleted directory comes back. `None`: only who `administers` it may give it those of `then`.
fn as_it_was(
    last: &Attributes,
    then: &Attributes,
    (administers, has_versions, is_of_moment): (bool, bool, bool),
) -> Option<Attributes> {
    let mut new = then.clone();
    // No setting is safe for the files of both times.
    if !(is_of_moment || last.access.is_empty() && then.access.is_empty()) {
        new.access = RESTORING.to_vec();
    }
    // Its versions and their locks rest on these.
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
    cause: Cause<'_>,
    source: &Entry,
    place: Dentry,
    restores: bool,
) -> Result<Result<InodeId, Refusal>, T::Error> {
    let Dentry {
        directory,
        name,
        entry: old,
    } = place;
    let replaced = match &old {
        Some(old) => weight(tables, old)?,
        None => Growth::default(),
    };
    let growth = match source.is_directory() {
        true => Growth::NEW_DIRECTORY,
        false => Growth::new(source.size as i64, 1).minus(replaced),
    };
    let stays = what_stays(tables, directory, &name, old.as_ref())?;
    allowed!(check_quotas(tables, directory, growth.plus(stays), &[])?);
    if source.is_directory() {
        allowed!(check_new(tables, directory, 1)?);
    }
    let inode = allowed!(assign_inode(tables)?);
    add_references(tables, source)?;
    if let Some(old) = old {
        unlinked(tables, cause, (directory, &name), &old)?;
        if restores {
            discard_open_writes(tables, cause.now_ms, &old)?;
            let role = Role {
                by_restore: true,
                ..Role::default()
            };
            retire_as(
                tables,
                cause.now_ms,
                directory,
                &name,
                cause.past(old, Change::Replaced, role),
            )?;
        } else {
            replace(tables, cause, directory, &name, old)?;
        }
    }
    let mut copy = Entry {
        inode,
        origin: Origin::default(),
        ..source.clone().without_open_writes()
    };
    carry(
        cause,
        &mut copy.attributes,
        if restores {
            Operation::Restore
        } else {
            Operation::Copy
        },
    );
    copy.attributes.created = cause.created();
    if copy.is_directory() {
        place_new_directory(tables, inode, (directory, &name), cause.time)?;
    }
    store(
        tables,
        cause,
        (directory, &name),
        &mut copy,
        &AttributeChange::default(),
    )?;
    add_totals(tables, directory, growth, Some(cause.time))?;
    Ok(Ok(inode))
}

/// Something that does not exist any more, as it was when it ended.
struct Lost {
    /// The directory that it was in.
    directory: InodeId,
    entry: Entry,
    /// The last moment at which it stood.
    at: Stamp,
}

/// The versions of a name in a directory, newest first.
struct Versions {
    directory: InodeId,
    /// Only versions that stood before this stamp.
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

    /// The next version, and when it ended. [`Stamp::PRESENT`]: it has not.
    fn next<T: ReadTables>(&mut self, tables: &T, name: &str) -> Result<Option<(Entry, Stamp)>, T::Error> {
        let ended = self.until;
        let begins = !std::mem::replace(&mut self.begun, true);
        let found = match begins {
            true if ended == Stamp::PRESENT => tables.entry(self.directory, name)?,
            true => entry_at(tables, self.directory, name, ended.before())?,
            false => None,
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

/// Finds what stood last under `names` below `directory` and does not stand there any more. Of several directories that
/// had the same name, it looks into the newest one first.
fn find_lost<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    names: &[&str],
) -> Result<Option<Lost>, T::Error> {
    // One element for each name on the way. Not recursive: a path can have 2,048 names.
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
            Some((_, Stamp::PRESENT)) => {} // what exists is not lost
            Some((entry, ended)) => {
                let (directory, at) = (versions.directory, ended.before());
                return Ok(Some(Lost { directory, entry, at }));
            }
        }
    }
    Ok(None)
}

/// Brings back what was deleted last at `from`, or the version of a file before the present one.
pub(crate) fn restore<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    from: &Target,
    to: &Target,
) -> Result<Applied, T::Error> {
    let names: Vec<&str> = from.path.names().collect();
    let demand = cause.access.to(Right::Administer);
    // What can be restored is told only to those who may.
    let asked = real_path(tables, from.directory, &names.join("/"))?;
    allowed!(demand.check_path(asked.as_deref(), from));
    let lost = match is_in_tree(tables, from.directory)? {
        true => find_lost(tables, from.directory, &names)?,
        false => None,
    };
    let not_found = || Refusal::not_found(format!("nothing was deleted: {from}"));
    let Lost { directory, entry, at } = allowed!(lost.ok_or_else(not_found));
    // The directory may have another place now.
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
        cause.format >= WITH_SAFE_UNDO && asked == real_path(tables, place.directory, &place.name)?;
    if cause.format >= WITH_SAFE_UNDO && from == to && !is_in_place {
        return Ok(Err(refusals::not_a_directory(format_args!(
            "a link is on the way to {to}"
        ))
        .into()));
    }
    let deletion = match entry.is_directory() {
        true => deletion_of(tables, entry.inode)?,
        false => None,
    };
    // The versions in a folder stay in their bucket.
    if let Some(deletion) = deletion
        && (is_in_place
            || cause.format < WITH_SAFE_UNDO
            || !tables.directory(deletion.top)?.is_some_and(|top| top.retained))
    {
        let (at, complete) = (deletion.at.before(), true);
        let last = allowed!(deleted(tables, entry.inode, deletion)?);
        let mut attributes = last.entry.attributes.clone();
        if !is_in_place {
            carry(cause, &mut attributes, Operation::Rescue);
        }
        let back = put_back(tables, cause, last, attributes, place)?;
        return Ok(back.map(|()| Outcome::Restored { at, complete }));
    }
    let complete = !entry.is_directory();
    let copied = put_copy(tables, cause, &entry, place, is_in_place)?;
    Ok(copied.map(|_| Outcome::Restored { at, complete }))
}

/// The deletion that took a directory out of the tree: its own, or that of a directory above it.
struct Deletion {
    /// The directory that was deleted.
    top: InodeId,
    /// When.
    at: Stamp,
}

/// `None` if the directory is in the tree, or if the records below it may be removed by now.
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
    let entry = match deletion.top == inode {
        true => {
            let past = tables.past_before(record.parent, &record.name, deletion.at)?;
            past.map(|past| past.entry)
        }
        false => tables.entry(record.parent, &record.name)?,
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
    cause: Cause<'_>,
    Deleted {
        deletion,
        record,
        entry,
    }: Deleted,
    attributes: Attributes,
    place: Dentry,
) -> Result<Result<(), Refusal>, T::Error> {
    let inode = entry.inode;
    if (record.parent, &record.name) != (place.directory, &place.name) {
        allowed!(check_none_below(
            tables,
            cause.now_ms,
            &entry,
            &Target::from(inode)
        )?);
    }
    // In a bucket with object lock, a deleted directory is retained. Another one was deleted before it came under the lock.
    let is_retained = tables.directory(deletion.top)?.is_some_and(|top| top.retained);
    let from = is_retained.then_some(record.parent);
    let to = (place.directory, place.name.as_str());
    allowed!(check_may_enter(tables, &entry, from, to, &place.name)?);
    let growth = weight(tables, &entry)?;
    // A retained directory counts where it was.
    let counted = match is_retained {
        true => with_those_above(tables, record.parent)?,
        false => Vec::new(),
    };
    allowed!(check_quotas(tables, place.directory, growth, &counted)?);
    allowed!(check_move(tables, &entry, place.directory)?);
    release(tables, inode)?;
    if deletion.top != inode {
        // Until the deletion it was in the deleted directory, and no longer. If that comes back later, it comes without
        // this one.
        tables.remove_entry(record.parent, &record.name)?;
        let then = Cause {
            stamp: deletion.at,
            ..cause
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
    put_in(
        tables,
        (cause.stamp, cause.ctime()),
        place.directory,
        &place.name,
        Entry { attributes, ..entry },
    )?;
    add_totals(tables, place.directory, growth, Some(cause.time))?;
    Ok(Ok(()))
}
