//! The limit of the tree's depth. A change costs as much as its place is deep.
//!
//! A rename moves a whole subtree in one step, so each directory knows its [`height`](Directory::height).
//!
//! Invariant: no directory that was created or moved in the format [`WITH_LIMITS`] lies more than its height below another one.

use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_DEPTH;
use minfs_proto::refusals;

use super::walk::{continued, with_those_above};
use crate::domain::command::{Refusal, Target};
use crate::domain::formats::{
    WITH_ARRIVAL_STAMPS, WITH_LIMITS, WITH_RENAME_STAMPS, WITH_SUBDIRECTORY_COUNTS,
};
use crate::domain::state::{Directory, Entry, Origin, Stamp, Time};
use crate::domain::tables::{ReadTables, Tables};

/// The children that a search reads at once.
const PAGE: usize = 64;

/// No fewer than the levels of directories below this one.
fn height(record: &Directory) -> u64 {
    record.height.min(record.totals.files)
}

/// How many levels of directories may still be below `directory`. `None`: there is no limit in this format.
fn room_below<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Option<u64>, T::Error> {
    if tables.counters()?.format < WITH_LIMITS {
        return Ok(None);
    }
    let with_root = with_those_above(tables, directory)?.len() as u64;
    Ok(Some((MAX_DEPTH + 1).saturating_sub(with_root)))
}

/// Checks that `directory` may get so many levels of new directories.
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

/// Checks that `entry` may move into `directory`, with all that is below it. What is too deep already may move up.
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

/// Whether there really are so many levels below a directory. A height does not shrink when something is deleted.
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
    (parent, name): (InodeId, &str),
    mtime: Time,
) -> Result<(), T::Error> {
    let record = Directory {
        mtime_ns: mtime.ns,
        subdirectories: (tables.counters()?.format >= WITH_SUBDIRECTORY_COUNTS).then_some(0),
        ..Directory::new(parent, name, mtime.ms)
    };
    place_directory(tables, inode, &record)
}

/// Writes the record of a directory that is new at its place.
fn place_directory<T: Tables>(tables: &mut T, inode: InodeId, record: &Directory) -> Result<(), T::Error> {
    tables.put_directory(inode, record)?;
    if tables.counters()?.format < WITH_LIMITS {
        return Ok(());
    }
    let (mut directory, mut levels) = (record.parent, height(record) + 1);
    while let Some(mut above) = tables.directory(directory)? {
        if above.height < levels {
            above.height = levels;
            tables.put_directory(directory, &above)?;
        }
        (directory, levels) = (above.parent, levels + 1);
    }
    Ok(())
}

/// Files a directory under another name. Its record says the same. The caller adds the totals.
pub(crate) fn put_in<T: Tables>(
    tables: &mut T,
    (stamp, ctime): (Stamp, Option<Time>),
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
