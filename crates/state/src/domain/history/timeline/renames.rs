//! Follows a file or a directory backward through its renames.
//!
//! A rename ends the entry at the old name and begins the entry at the new name, both with one stamp. The index of
//! expiry sorts the history entries by the stamps of their ends. So one seek in that index finds where an entry came
//! from, also in the history of older formats, and no record needs to store it.

use minfs_proto::ids::InodeId;

use super::End;
use crate::domain::access::rights::Demand;
use crate::domain::state::{Change, Entry, ExpiryKey, PastEntry, Stamp};
use crate::domain::tables::ReadTables;
use crate::domain::tree::walk::{check_horizon, entry_at};

/// The maximum number of history entries that are read to find the former name of one directory.
const MAX_TRACED: usize = 10_000;

/// The maximum number of entries with the same end that are examined. A change with a rename ends only a few.
const MAX_ENDED: usize = 64;

/// The name that an entry had before a rename.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The directory of that name. In a [`Span`](super::Span), it is [`InodeId::NONE`] if the caller may not read there.
    pub directory: InodeId,
    /// The name.
    pub name: String,
    /// The rename.
    pub end: End,
}

/// Returns the name from which a rename at `stamp` brought `entry` to `name` in `directory`, if one did. Thinning
/// calls this in `apply`, so its result and its reads are part of the format.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn source_of<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    entry: &Entry,
    stamp: Stamp,
) -> Result<Option<Source>, T::Error> {
    // A stand-in may be another file than the one that the rename has brought.
    let is_stand_in = entry.first() == stamp && entry.since > stamp;
    let mut position = ExpiryKey {
        until: stamp,
        ..ExpiryKey::default()
    };
    for _ in 0..MAX_ENDED {
        let Some(key) = tables.next_to_expire(&position)?.filter(|key| key.until == stamp) else {
            break;
        };
        if (key.directory, key.name.as_str()) != (directory, name)
            && let Some(past) = tables.past_before(key.directory, &key.name, stamp)?
            && past.ended_by == Change::Renamed
            && (past.entry.inode == entry.inode || is_stand_in)
        {
            return Ok(Some(Source {
                directory: key.directory,
                name: key.name,
                end: End::of(&past),
            }));
        }
        position = key;
    }
    Ok(None)
}

/// Returns the last entry that `name` had up to `at`, if it was a file that a rename has set aside as `name~`. Editors such
/// as vim do that before they write a new file, so the next file at `name` is a later version of the same document.
pub(crate) fn set_aside<T: ReadTables>(
    tables: &T,
    directory: InodeId,
    name: &str,
    at: Stamp,
) -> Result<Option<PastEntry>, T::Error> {
    let past = tables.past_before(directory, name, at)?;
    let Some(past) = past.filter(|past| past.ended_by == Change::Renamed && past.entry.is_file()) else {
        return Ok(None);
    };
    let aside = entry_at(tables, directory, &format!("{name}~"), past.until)?;
    Ok(aside.filter(|aside| aside.first() == past.until).map(|_| past))
}

/// Returns the parent, the name and the entry that the directory `inode` had at `at`. Returns `None` if it did not exist,
/// or if the history of its renames has expired.
fn place_at<T: ReadTables>(
    tables: &T,
    inode: InodeId,
    at: Stamp,
) -> Result<Option<(InodeId, String, Entry)>, T::Error> {
    let Some(record) = tables.directory(inode)? else {
        return Ok(None);
    };
    let mut parent = record.parent;
    let mut name = record.name;
    let mut after = at;
    for _ in 0..MAX_TRACED {
        if let Some(entry) = entry_at(tables, parent, &name, at)?.filter(|entry| entry.inode == inode) {
            return Ok(Some((parent, name, entry)));
        }
        // The first entry that the directory had under this name after `at` tells where it came from.
        let first = match tables.next_past(parent, &name, after)? {
            Some((found, past)) if found == name && past.entry.inode != inode => {
                after = past.until;
                continue;
            }
            Some((found, past)) if found == name => Some(past.entry),
            Some(_) | None => tables.entry(parent, &name)?.filter(|entry| entry.inode == inode),
        };
        let Some(first) = first else { break };
        let Some(source) = source_of(tables, parent, &name, &first, first.since)? else {
            break;
        };
        parent = source.directory;
        name = source.name;
        after = at;
    }
    Ok(None)
}

/// Returns the absolute path that `name` in `directory` had at `at`, if the history still shows it.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn path_at<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
    name: &str,
    at: Stamp,
) -> Result<Option<String>, T::Error> {
    let mut path = format!("/{name}");
    while directory != InodeId::ROOT {
        let Some((parent, name, _)) = place_at(tables, directory, at)? else {
            return Ok(None);
        };
        path = format!("/{name}{path}");
        directory = parent;
    }
    Ok(Some(path))
}

/// Returns the entry that a directory had at `at`, even if it has been renamed since. Returns `None` if the directory did
/// not exist, if that history has expired, or if the caller may not read the former path.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn entry_before_rename<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    inode: InodeId,
    at: Stamp,
) -> Result<Option<Entry>, T::Error> {
    let Some((parent, name, entry)) = place_at(tables, inode, at)? else {
        return Ok(None);
    };
    let may_read = demand.to_read().is_met(tables, parent, &name, Some(&entry))?;
    Ok((may_read && check_horizon(tables, inode, at)?.is_ok()).then_some(entry))
}
