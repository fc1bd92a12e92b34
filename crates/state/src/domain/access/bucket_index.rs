//! Lists the directories that have access settings, such as a bucket policy, and those among them whose policy has a `Deny`
//! for other clients than S3. So a cluster without such a policy pays nothing for the check of that `Deny`.
//!
//! The directories of older formats are entered step by step, in the order of their inodes.
//!
//! Invariant: from [`WITH_DENIALS`] on, each directory before `unsearched` is in the lists that its settings call for. A
//! list may have further inodes, so the settings themselves decide.

use minfs_leases::Need;
use minfs_policy::other_doors::parsed;
use minfs_proto::ids::InodeId;

use crate::domain::formats::WITH_DENIALS;
use crate::domain::state::Index;
use crate::domain::tables::{ReadTables, Tables};

/// The number of directories that one step of the search reads. The value is part of the format.
const SEARCHED_AT_ONCE: usize = 1024;

/// The key in [`Index::Denial`] under which the search stores its progress. It sorts before all others.
const PROGRESS: &str = "";

fn key_of(directory: InodeId) -> String {
    format!("{:016x}", directory.0)
}

fn inode_in(text: &str) -> Option<InodeId> {
    u64::from_str_radix(text, 16).ok().map(InodeId)
}

fn first_denial<T: ReadTables>(tables: &T) -> Result<Option<(String, String)>, T::Error> {
    if tables.counters()?.format < WITH_DENIALS {
        return Ok(None);
    }
    Ok(tables.indexed(Index::Denial, "", 1)?.pop())
}

/// Returns whether any bucket may have a `Deny` that binds other clients than S3.
pub(super) fn may_have_denials<T: ReadTables>(tables: &T) -> Result<bool, T::Error> {
    Ok(first_denial(tables)?.is_some())
}

/// Returns the first directory that the search has not read yet, or `None` if the search has ended.
pub(crate) fn unsearched<T: ReadTables>(tables: &T) -> Result<Option<InodeId>, T::Error> {
    let progress = first_denial(tables)?.filter(|(key, _)| key == PROGRESS);
    Ok(progress.and_then(|(_, next)| inode_in(&next)))
}

pub(super) fn has_denial<T: ReadTables>(tables: &T, directory: InodeId) -> Result<bool, T::Error> {
    Ok(!tables.indexed(Index::Denial, &key_of(directory), 1)?.is_empty())
}

pub(super) fn with_denials<T: ReadTables>(tables: &T) -> Result<Vec<InodeId>, T::Error> {
    listed_in(tables, Index::Denial)
}

pub(crate) fn with_settings<T: ReadTables>(tables: &T) -> Result<Vec<InodeId>, T::Error> {
    listed_in(tables, Index::Bucket)
}

fn listed_in<T: ReadTables>(tables: &T, index: Index) -> Result<Vec<InodeId>, T::Error> {
    let entries = tables.indexed(index, "", usize::MAX)?;
    Ok(entries.iter().filter_map(|(key, _)| inode_in(key)).collect())
}

/// Returns the stored access settings of a directory, or those that a deleted directory had last.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn settings_of<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Vec<u8>, T::Error> {
    let Some(record) = tables.directory(directory)? else {
        return Ok(Vec::new());
    };
    let entry = match record.deleted {
        Some(at) => tables
            .past_before(record.parent, &record.name, at)?
            .map(|past| past.entry),
        None => tables.entry(record.parent, &record.name)?,
    };
    let entry = entry.filter(|entry| entry.inode == directory);
    Ok(entry.map(|entry| entry.attributes.access).unwrap_or_default())
}

/// Records that `directory` gets the access settings `new` instead of `old`.
///
/// # Errors
/// Fails if the tables cannot be read or written.
pub fn note_settings<T: Tables>(
    tables: &mut T,
    directory: InodeId,
    old: &[u8],
    new: &[u8],
) -> Result<(), T::Error> {
    if old.is_empty() && new.is_empty() || tables.counters()?.format < WITH_DENIALS {
        return Ok(());
    }
    let key = key_of(directory);
    tables.set_indexed(Index::Bucket, &key, (!new.is_empty()).then_some(""))?;
    let settings = parsed(new);
    if settings.binds_other_doors() {
        // Mounts must commit what they have queued below the bucket, and must stop reading from their caches.
        tables.claim(directory, Need::Flush);
        tables.claim(directory, Need::Move);
        tables.set_indexed(Index::Denial, &key, Some(""))?;
    } else if !settings.is_unreadable || !parsed(old).binds_other_doors() {
        tables.set_indexed(Index::Denial, &key, None)?;
    } else {
        // A bucket that is being restored has a placeholder for its settings.
        tables.set_indexed(Index::Denial, &key, Some(""))?;
    }
    Ok(())
}

/// Removes a directory whose record expires from the lists.
pub(crate) fn forget<T: Tables>(tables: &mut T, directory: InodeId) -> Result<(), T::Error> {
    let key = key_of(directory);
    if tables.counters()?.format >= WITH_DENIALS && !tables.indexed(Index::Bucket, &key, 1)?.is_empty() {
        tables.set_indexed(Index::Bucket, &key, None)?;
        tables.set_indexed(Index::Denial, &key, None)?;
    }
    Ok(())
}

/// Performs one step of the search for the settings from older formats, starting at the directory `from`.
pub(crate) fn search<T: Tables>(tables: &mut T, from: InodeId) -> Result<(), T::Error> {
    let mut directories = tables.directories_from(from, SEARCHED_AT_ONCE + 1)?.into_iter();
    for directory in directories.by_ref().take(SEARCHED_AT_ONCE) {
        let settings = settings_of(tables, directory)?;
        note_settings(tables, directory, &[], &settings)?;
    }
    let next = directories.next().map(key_of);
    tables.set_indexed(Index::Denial, PROGRESS, next.as_deref())
}
