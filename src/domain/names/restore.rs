//! Brings back what was deleted, replaced or renamed, and copies what exists or existed.
//!
//! No block is copied: a copy has the same blocks as the original. A deleted directory comes back in one step with
//! everything below it, because only its own entry went to the past.

use minfs_proto::ids::InodeId;

use crate::domain::access::rights::real_path;
use crate::domain::blocks::pieces::add_references;
use crate::domain::command::{Applied, AttributeChange, Outcome, Refusal, Target};
use crate::domain::history::change_versions::{store, what_stays};
use crate::domain::history::inode_names::unlinked;
use crate::domain::history::past::{Cause, check_readable, last_that_stood, release, replace, retire};
use crate::domain::state::{Change, Entry, Origin, Right, Stamp, WITH_LIMITS};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::changes_setting;
use crate::domain::tree::depth::{check_move, check_new, place_new_directory, put_in};
use crate::domain::tree::object_lock::check_none_below;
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
    from: &Target,
    at: Stamp,
    to: &Target,
    may_replace: bool,
) -> Result<Applied, T::Error> {
    if at != Stamp::PRESENT {
        allowed!(check_readable(tables, at)?);
    }
    let source = place_of(tables, cause.access.to(Right::Read), from, at, LastLink::Keep)?;
    let source = allowed!(source.map_err(|missing| missing.or_not_found(from)));
    let Some(mut source) = source.entry else {
        return Ok(Err(Refusal::not_found(format!("not found: {from}"))));
    };
    let place = allowed!(place_of(
        tables,
        cause.to_write(),
        to,
        Stamp::PRESENT,
        LastLink::Keep
    )?);
    if let Some(old) = &place.entry
        && (!may_replace || old.is_directory() || source.is_directory())
    {
        return Ok(Err(Refusal::already_exists(format!("already exists: {to}"))));
    }
    // Like a quota, these settings are not part of a copy by somebody who may not set them.
    if source.is_directory()
        && tables.counters()?.format >= WITH_LIMITS
        && !cause
            .access
            .to(Right::Administer)
            .is_met(tables, place.directory, &place.name, None)?
    {
        let extended = &mut source.attributes.extended;
        extended.retain(|name, value| !changes_setting(name, None, Some(value)));
    }
    Ok(put_copy(tables, cause, &source, place)?.map(|inode| Outcome::Created { inode }))
}

/// Puts a copy of `source` at `place`. A file there is replaced.
fn put_copy<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    source: &Entry,
    place: Dentry,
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
        replace(tables, cause, directory, &name, old)?;
    }
    let mut copy = Entry {
        inode,
        origin: Origin::default(),
        ..source.clone().without_open_writes()
    };
    // A copy of a public bucket is private.
    copy.attributes.access.clear();
    copy.attributes.created = cause.created;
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
                let past = last_that_stood(tables, self.directory, name, ended)?;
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
    let deletion = match entry.is_directory() {
        true => deletion_of(tables, entry.inode)?,
        false => None,
    };
    if let Some(deletion) = deletion {
        let (at, complete) = (deletion.at.before(), true);
        let back = put_back(tables, cause, entry.inode, deletion, place)?;
        return Ok(back.map(|()| Outcome::Restored { at, complete }));
    }
    let complete = !entry.is_directory();
    let copied = put_copy(tables, cause, &entry, place)?;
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

/// Puts a deleted directory into the tree again, with everything that was below it.
fn put_back<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    inode: InodeId,
    deletion: Deletion,
    place: Dentry,
) -> Result<Result<(), Refusal>, T::Error> {
    let not_found = || Refusal::not_found(format!("directory {inode} has expired"));
    let record = allowed!(tables.directory(inode)?.ok_or_else(not_found));
    let was_deleted_itself = deletion.top == inode;
    let entry = match was_deleted_itself {
        true => {
            let past = tables.past_before(record.parent, &record.name, deletion.at)?;
            past.map(|past| past.entry)
        }
        false => tables.entry(record.parent, &record.name)?,
    };
    let entry = allowed!(entry.filter(|entry| entry.inode == inode).ok_or_else(not_found));
    if (record.parent, &record.name) != (place.directory, &place.name) {
        allowed!(check_none_below(
            tables,
            cause.now_ms,
            &entry,
            &Target::from(inode)
        )?);
    }
    let growth = weight(tables, &entry)?;
    // A retained directory counts where it was.
    let counted = match tables.directory(deletion.top)?.is_some_and(|top| top.retained) {
        true => with_those_above(tables, record.parent)?,
        false => Vec::new(),
    };
    allowed!(check_quotas(tables, place.directory, growth, &counted)?);
    allowed!(check_move(tables, &entry, place.directory)?);
    release(tables, inode)?;
    if !was_deleted_itself {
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
        entry,
    )?;
    add_totals(tables, place.directory, growth, Some(cause.time))?;
    Ok(Ok(()))
}
