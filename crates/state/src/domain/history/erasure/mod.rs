//! Erases a path completely, or says what else holds its content.
//!
//! The history is indexed by directory and name, so `DeleteForever` reaches only one name in the present directory. A
//! [`Search`] finds the rest, and plans an `ErasePast` for each entry:
//!
//! - the entries of the path in deleted directories (`places`);
//! - the entries that the erased files had under their former names.
//!
//! What is not the path's own is never erased: a directory that lives elsewhere, a later name, a hard link or a copy. The
//! search reports those as *holders*. The reference counts show whether any exist, and only then is the state scanned.
//!
//! Invariant: if a search reports no holder, then after its operations no entry shares a block with an erased file.

mod content;
mod places;
mod search;

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

pub use self::search::{Search, Step};
use super::change_versions::{deletion_above, release_empty};
use super::expiry::{FOREVER, expire_directory, forget, strip};
use super::inode_names::{Name, forget_deleted, forgotten};
use super::past::ChangeContext;
use crate::domain::blocks::pieces::remove_references;
use crate::domain::blocks::replicas::discard_open_writes;
use crate::domain::command::{Applied, Outcome, Refusal, Target};
use crate::domain::state::{Change, Entry, HIDDEN, PastEntry, Right, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::object_lock::{check_none_below, is_locked};
use crate::domain::tree::totals::{add_totals, weight};
use crate::domain::tree::walk::{allowed, is_in_tree};

/// Erases the entry of `target` that ended at `until`. [`Stamp::PRESENT`] stands for the entry that was deleted together
/// with a directory above it.
pub(crate) fn erase_past<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    until: Stamp,
) -> Result<Applied, T::Error> {
    let directory = target.directory;
    let [name] = Vec::from_iter(target.path.names())[..] else {
        return Ok(Err(Refusal::invalid_argument(format!("not one name: {target}"))));
    };
    let demand = context.access.to(Right::Administer);
    if [HIDDEN, InodeId::NONE].contains(&directory) || !demand.is_met(tables, directory, name, None)? {
        return Ok(Err(demand.refusal(target)));
    }
    let not_found = || Refusal::not_found(format!("not found: {target}"));
    if until == Stamp::PRESENT {
        if is_in_tree(tables, directory)? {
            return Ok(Err(refusals::other_version_required(target).into()));
        }
        let entry = allowed!(tables.entry(directory, name)?.ok_or_else(not_found));
        allowed!(check_unlocked(tables, context.now_ms, &entry, target)?);
        erase_child(tables, context.now_ms, (directory, name), &entry)?;
    } else {
        let past = tables.past_before(directory, name, until)?;
        let past = allowed!(past.filter(|past| past.until == until).ok_or_else(not_found));
        if lives_no_longer(tables, &past)? {
            allowed!(check_unlocked(tables, context.now_ms, &past.entry, target)?);
        }
        // Without its delete marker, an older version of the key would look like the current one.
        if past.role.kept
            && past.is_marker()
            && tables.past_before(directory, name, until.before())?.is_some()
        {
            forget_deleted_file(tables, context.now_ms, &past)?;
            strip(tables, context.now_ms, directory, name, &past)?;
        } else {
            forget(tables, context.now_ms, directory, name, &past)?;
        }
    }
    if let Some(deleted) = deletion_above(tables, directory)?
        && versioning_at(tables, directory, name)?.is_some()
    {
        release_empty(tables, context, directory, deleted)?;
    }
    let mut counters = tables.counters()?;
    counters.last_erased = context.stamp;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Deleted))
}

/// Returns whether `past` is a file, or the last entry of a directory.
fn lives_no_longer<T: ReadTables>(tables: &T, past: &PastEntry) -> Result<bool, T::Error> {
    let record = tables.directory(past.entry.inode)?;
    Ok(record.is_none_or(|record| record.deleted == Some(past.until)))
}

fn check_unlocked<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    entry: &Entry,
    target: &Target,
) -> Result<Result<(), Refusal>, T::Error> {
    if is_locked(tables, now_ms, entry)? {
        return Ok(Err(refusals::locked(target).into()));
    }
    check_none_below(tables, now_ms, entry, target)
}

fn forget_deleted_file<T: Tables>(tables: &mut T, now: i64, past: &PastEntry) -> Result<(), T::Error> {
    match past.ended_by {
        Change::Deleted | Change::Replaced => forget_deleted(tables, now, &past.entry),
        Change::Renamed | Change::Modified => Ok(()),
    }
}

/// Removes an entry from a deleted directory.
fn erase_child<T: Tables>(tables: &mut T, now: i64, place: Name<'_>, entry: &Entry) -> Result<(), T::Error> {
    let (directory, name) = place;
    let weight = weight(tables, entry)?;
    forgotten(tables, place, entry)?;
    tables.remove_entry(directory, name)?;
    discard_open_writes(tables, now, entry)?;
    add_totals(tables, directory, weight.reversed(), None)?;
    if entry.is_directory() {
        expire_directory(tables, entry.inode, FOREVER)?;
    }
    remove_references(tables, now, entry)
}
