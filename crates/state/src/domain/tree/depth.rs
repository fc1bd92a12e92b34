//! Limits the depth of the directory tree, because each change updates all ancestor directories.
//!
//! A rename moves a whole subtree in one step. To check the limit without a search, each directory records its
//! [`height`](Directory::height).
//!
//! Invariant: a directory's height is at least the depth of every descendant that was created or moved in the format
//! [`WITH_LIMITS`] or later.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_DEPTH;

use super::walk::{continued, with_those_above};
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{
    WITH_ARRIVAL_STAMPS, WITH_LIMITS, WITH_RENAME_STAMPS, WITH_SUBDIRECTORY_COUNTS,
};
use crate::domain::state::{Directory, Entry, Origin, Stamp, Time};
use crate::domain::tables::{ReadTables, Tables};

/// The number of children that a search reads in one batch.
const PAGE: usize = 64;

/// Returns an upper bound for the number of directory levels below this directory.
fn height(record: &Directory) -> u64 {
    record.height.min(record.totals.files)
}

/// Returns how many directory levels are allowed below `directory`, or `None` if the format has no depth limit.
fn room_below<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Option<u64>, T::Error> {
    if tables.counters()?.format < WITH_LIMITS {
        return Ok(None);
    }
    let with_root = with_those_above(tables, directory)?.len() as u64;
    Ok(Some((MAX_DEPTH + 1).saturating_sub(with_root)))
}

/// Checks that `levels` nested directories may be created in `directory`.
pub(crate) fn check_new<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    levels: u64,
) -> Result<Result<(), Refusal>, T::Error> {
    Ok(match room_below(tables, directory)? {
        Some(room) if levels > room => Err(refusals::too_deep(MAX_DEPTH, Target::from(directory)).into()),
        Some(_) | None => Ok(()),
    })
}

/// Checks that moving `entry` and its subtree into `directory` respects the depth limit. A subtree that is already too
/// deep may still move, as long as it gets no deeper.
pub(crate) fn check_move<T: ReadTables>(
    tables: &T,
    entry: &Entry,
    directory: InodeId,
) -> Result<Result<(), Refusal>, T::Error> {
    if entry.is_directory()
        && let Some(room) = room_below(tables, directory)?
        && let Some(record) = tables.directory(entry.inode)?
        && height(&record) >= room
        && with_those_above(tables, directory)?.len() > with_those_above(tables, record.parent)?.len()
        && has_levels(tables, entry.inode, room)?
    {
        return Ok(Err(refusals::too_deep(MAX_DEPTH, Target::from(directory)).into()));
    }
    Ok(Ok(()))
}

/// Returns whether at least `levels` directory levels really exist below `top`. This needs a search, because the
/// recorded height does not shrink when directories are deleted.
fn has_levels<T: ReadTables>(tables: &T, top: InodeId, levels: u64) -> Result<bool, T::Error> {
    let mut waiting = vec![(top, levels, String::new())];
    while let Some((directory, levels, from)) = waiting.pop() {
        if levels == 0 {
            return Ok(true);
        }
        if tables
            .directory(directory)?
            .is_none_or(|record| height(&record) < levels)
        {
            continue;
        }
        let mut children = tables.children(directory, &from, PAGE + 1)?;
        if children.len() > PAGE {
            waiting.extend(children.pop().map(|(next, _)| (directory, levels, next)));
        }
        let below = children.into_iter().filter(|(_, child)| child.is_directory());
        waiting.extend(below.map(|(_, child)| (child.inode, levels - 1, String::new())));
    }
    Ok(false)
}

/// Writes the record of a new, empty directory.
pub(crate) fn place_new_directory<T: Tables>(
    tables: &mut T,
    inode: InodeId,
    parent: InodeId,
    name: &str,
    mtime: Time,
) -> Result<(), T::Error> {
    let record = Directory {
        mtime_ns: mtime.ns,
        subdirectories: (tables.counters()?.format >= WITH_SUBDIRECTORY_COUNTS).then_some(0),
        ..Directory::new(parent, name, mtime.ms)
    };
    place_directory(tables, inode, &record)
}

/// Writes the record of a created or moved directory, and updates the heights of its ancestors.
fn place_directory<T: Tables>(tables: &mut T, inode: InodeId, record: &Directory) -> Result<(), T::Error> {
    tables.put_directory(inode, record)?;
    if tables.counters()?.format < WITH_LIMITS {
        return Ok(());
    }
    let mut directory = record.parent;
    let mut levels = height(record) + 1;
    while let Some(mut above) = tables.directory(directory)? {
        if above.height < levels {
            above.height = levels;
            tables.put_directory(directory, &above)?;
        }
        (directory, levels) = (above.parent, levels + 1);
    }
    Ok(())
}

/// Stores the entry of a renamed or restored directory under its new name, and updates its `Directory` record to match.
/// The caller updates the totals.
pub(crate) fn put_in<T: Tables>(
    tables: &mut T,
    stamp: Stamp,
    ctime: Option<Time>,
    directory: InodeId,
    name: &str,
    entry: Entry,
) -> Result<(), T::Error> {
    if let Some(record) = tables.directory(entry.inode)? {
        let format = tables.counters()?.format;
        let is_renamed =
            format >= WITH_RENAME_STAMPS && (record.parent, record.name.as_str()) != (directory, name);
        let record = Directory {
            renamed: if is_renamed { stamp } else { record.renamed },
            parent: directory,
            name: name.to_owned(),
            deleted: None,
            arrived: if format >= WITH_ARRIVAL_STAMPS {
                stamp
            } else {
                record.arrived
            },
            ..record
        };
        place_directory(tables, entry.inode, &record)?;
    }
    let entry = Entry {
        since: stamp,
        origin: Origin {
            ctime,
            ..continued(tables, &entry)?
        },
        ..entry
    };
    tables.put_entry(directory, name, &entry)
}
