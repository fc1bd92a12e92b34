//! Finds the history of a path in a directory that has been deleted since. `undo`, `minfs log` and `minfs rm` call it.
//!
//! The servers keep the history of a name under the inode of its directory. So a path loses sight of its history when a
//! directory above it is deleted, even if a new directory takes that name. An S3 gateway removes each folder with its
//! last object, so this happens without the user's knowledge.

use std::collections::HashSet;

use minfs_proto::v1::{Change, Version};

use super::refill::{child, is_removed_by_gateway, undelete};
use crate::{Client, Error, Operation, Result, Target};

/// The changes that end a directory's life. One that was renamed lives on, and no restore may take files out of it.
pub(super) const REMOVED: [Change; 2] = [Change::Deleted, Change::Replaced];

/// The history of a path in a deleted directory.
pub(super) struct Former {
    /// The length of the path of the topmost deleted directory.
    top: usize,
    /// The target that finds the entry at earlier moments.
    pub(super) place: Target,
    /// The entry's versions, oldest first. The last one has ended.
    pub(super) versions: Vec<Version>,
    /// The operations that undelete the directories above the entry, from the top down. `None` unless an S3 gateway has
    /// removed all of them.
    pub(super) emptied: Option<Vec<Operation>>,
}

/// Returns the versions of the normalized `path` like [`Client::history`], also if a directory above it was deleted.
///
/// # Errors
/// Returns [`Error::NotFound`] if the path never existed, or all its versions have expired.
pub async fn history(client: &Client, path: &str) -> Result<Vec<Version>> {
    match client.newest_versions(path, 0).await {
        Err(error @ Error::NotFound(_)) => Ok(find(client, path, &REMOVED).await?.ok_or(error)?.versions),
        versions => versions,
    }
}

/// Returns the former path of a deleted or moved directory that holds earlier versions of the normalized `path`, if
/// there is one. `DeleteForever` of `path` does not erase these versions.
///
/// # Errors
/// Fails if the MetaServers do not answer.
pub async fn former_directory<'a>(client: &Client, path: &'a str) -> Result<Option<&'a str>> {
    let ends = [Change::Deleted, Change::Replaced, Change::Renamed];
    Ok(find(client, path, &ends).await?.map(|former| &path[..former.top]))
}

/// A directory that has had the path `path[..end]`, and is deleted or lies in a deleted directory.
#[derive(Clone)]
struct Holder {
    end: usize,
    place: Target,
    /// The last version of the nearest deleted directory: this one, or else one above it.
    deleted: Version,
    /// Whether this directory was still inside a directory above it when that was deleted.
    was_inside: bool,
    /// As in [`Former`], for the directories above this one.
    emptied: Option<Vec<Operation>>,
}

/// Finds the newest directory that has a history of `path`, and has lost its name through one of `ends`. It searches
/// all that the history has, because `minfs rm --forever` relies on the answer that there is none.
pub(super) async fn find(client: &Client, path: &str, ends: &[Change]) -> Result<Option<Former>> {
    for (top, _) in path.rmatch_indices('/').filter(|(top, _)| *top > 0) {
        let deleted = deleted_directories(&versions_at(client, path[..top].into()).await?, ends);
        if deleted.is_empty() {
            continue;
        }
        let place = by_inode_of_parent(client, &path[..top]).await?;
        let mut holders = Vec::from_iter(deleted.into_iter().map(|deleted| Holder {
            end: top,
            place: place.clone(),
            deleted,
            was_inside: false,
            emptied: Some(Vec::new()),
        }));
        while let Some(holder) = holders.pop() {
            let (entry, mut versions) = descend(client, path, holder).await?;
            if entry.end < path.len() {
                versions.retain(|it| it.until <= entry.deleted.until);
                let deleted = deleted_directories(&versions, ends);
                holders.extend(deleted.into_iter().map(|deleted| Holder {
                    deleted,
                    was_inside: false,
                    ..entry.clone()
                }));
                holders.extend(entry.was_inside.then_some(entry));
            } else if let Some(last) = versions.last_mut() {
                if entry.was_inside {
                    last.until = entry.deleted.until;
                    last.set_ended_by(Change::Deleted);
                    last.caller = entry.deleted.caller;
                }
                return Ok(Some(Former {
                    top,
                    place: entry.place,
                    versions,
                    emptied: entry.emptied,
                }));
            }
        }
    }
    Ok(None)
}

/// Moves `holder` on to the next name of `path`, and returns it with the versions of that name.
async fn descend(client: &Client, path: &str, mut holder: Holder) -> Result<(Holder, Vec<Version>)> {
    let (above, below) = path.split_at(holder.end);
    let name = below.split('/').nth(1).unwrap_or_default();
    let deleted = &holder.deleted;
    if holder.was_inside {
        holder.place.path = format!("{}/{name}", holder.place.path);
    } else {
        holder.emptied = holder.emptied.filter(|_| is_removed_by_gateway(deleted));
        if let Some(operations) = &mut holder.emptied {
            operations.push(undelete(deleted, holder.place, above.into()));
        }
        holder.place = child(inode(deleted), name);
    }
    holder.end += 1 + name.len();
    let mut versions = versions_at(client, holder.place.clone()).await?;
    // The directory may have been undeleted and moved since. Its later changes belong to another path.
    versions.retain(|it| it.node.as_ref().is_some_and(|node| node.version < deleted.until));
    holder.was_inside = versions
        .last()
        .is_some_and(|last| last.until == 0 || last.until > deleted.until);
    Ok((holder, versions))
}

/// Returns the last deletion of each directory among the `versions` of a name, oldest first. It leaves out a directory
/// that has been undeleted there, which has its history again.
fn deleted_directories(versions: &[Version], ends: &[Change]) -> Vec<Version> {
    let present = versions.last().filter(|last| last.until == 0);
    let mut seen: HashSet<u64> = present.map(inode).into_iter().collect();
    let newest_first = versions.iter().rev().filter(|it| is_ended_directory(it, ends));
    let mut deleted = Vec::from_iter(newest_first.filter(|it| seen.insert(inode(it))).cloned());
    deleted.reverse();
    deleted
}

fn inode(version: &Version) -> u64 {
    version.node.as_ref().map_or(0, |node| node.inode)
}

/// Returns the versions at `target`, or none if it has no history that the user may read.
async fn versions_at(client: &Client, target: Target) -> Result<Vec<Version>> {
    match client.newest_versions(target, 0).await {
        Err(Error::NotFound(_) | Error::Denied(_) | Error::FailedPrecondition(_)) => Ok(Vec::new()),
        versions => versions,
    }
}

pub(super) fn is_ended_directory(version: &Version, ends: &[Change]) -> bool {
    version.until > 0
        && ends.contains(&version.ended_by())
        && version.node.as_ref().is_some_and(super::is_folder)
}

/// Returns a target that finds `path` in the past even if a directory above it has been renamed since.
pub(super) async fn by_inode_of_parent(client: &Client, path: &str) -> Result<Target> {
    let (parent, name) = path.rsplit_once('/').unwrap_or_default();
    match client.stat(&format!("{parent}/")).await {
        Ok(directory) => Ok(child(directory.inode, name)),
        Err(Error::Denied(_)) => Ok(path.into()),
        Err(error) => Err(error),
    }
}
