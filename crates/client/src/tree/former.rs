//! Finds the history of a path in a directory that has been deleted since. `undo`, `minfs log` and `minfs rm` call it.
//!
//! The servers keep the history of a name under the inode of its directory. So a path loses sight of its history when a
//! directory above it is deleted, even if a new directory takes that name. An S3 gateway removes each folder with its
//! last object, so this happens without the user's knowledge.

use minfs_proto::v1::{Change, Version};

use super::refill::{child, is_removed_by_gateway, undelete};
use crate::{Client, Error, Operation, Result, Target};

/// The number of versions of a directory's name that are searched for deleted directories.
const SEARCHED: u32 = 16;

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
    match client.history(path).await {
        Err(error @ Error::NotFound(_)) => Ok(find(client, path, 0).await?.ok_or(error)?.versions),
        versions => versions,
    }
}

/// Returns the path of a deleted directory that holds earlier versions of the normalized `path`, if there is one.
/// `DeleteForever` of `path` does not erase these versions.
///
/// # Errors
/// Fails if the MetaServers do not answer.
pub async fn former_directory<'a>(client: &Client, path: &'a str) -> Result<Option<&'a str>> {
    Ok(find(client, path, 1).await?.map(|former| &path[..former.top]))
}

/// Finds the newest deleted directory in which `path` has a history. Returns `count` versions, or all for 0.
pub(super) async fn find(client: &Client, path: &str, count: u32) -> Result<Option<Former>> {
    for (end, _) in path.rmatch_indices('/').filter(|(end, _)| *end > 0) {
        let versions = newest(client, path[..end].into(), SEARCHED).await?;
        let inode = |version: &Version| version.node.as_ref().map(|node| node.inode);
        // A directory that has been undeleted has its history again.
        let present = versions.last().filter(|last| last.until == 0).and_then(inode);
        for directory in versions.into_iter().rev() {
            if is_deleted_directory(&directory)
                && inode(&directory) != present
                && let Some(found) = find_in(client, path, end, directory, count).await?
            {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

/// Follows `path` down from the deleted `directory`, whose own path is `path[..top]`.
async fn find_in(
    client: &Client,
    path: &str,
    top: usize,
    mut directory: Version,
    count: u32,
) -> Result<Option<Former>> {
    let mut end = top;
    let mut place = by_inode_of_parent(client, &path[..top]).await?;
    let mut emptied = Some(Vec::new());
    // Whether the previous component was still inside `directory` when that was deleted.
    let mut was_inside = false;
    for name in path[end + 1..].split('/') {
        if was_inside {
            place.path = format!("{}/{name}", place.path);
        } else {
            emptied = emptied.filter(|_| is_removed_by_gateway(&directory));
            if let Some(operations) = &mut emptied {
                operations.push(undelete(&directory, place, path[..end].into()));
            }
            place = child(directory.node.as_ref().map_or(0, |node| node.inode), name);
        }
        end += 1 + name.len();
        let is_last = end == path.len();
        let mut versions = newest(client, place.clone(), if is_last { count } else { 1 }).await?;
        // The directory may have been undeleted and moved since. Its later changes belong to another path.
        versions.retain(|it| {
            it.node
                .as_ref()
                .is_some_and(|node| node.version < directory.until)
        });
        let Some(last) = versions.last_mut() else { break };
        was_inside = last.until == 0 || last.until > directory.until;
        if is_last {
            if was_inside {
                // The entry was deleted together with its directory.
                last.until = directory.until;
                last.set_ended_by(Change::Deleted);
                last.caller = directory.caller;
            }
            return Ok(Some(Former {
                top,
                place,
                versions,
                emptied,
            }));
        } else if is_deleted_directory(last) {
            directory = last.clone();
        } else if !was_inside {
            break;
        }
    }
    Ok(None)
}

/// Returns the newest versions at `target`, or none if it has no history that the user may read.
async fn newest(client: &Client, target: Target, count: u32) -> Result<Vec<Version>> {
    match client.newest_versions(target, count).await {
        Err(Error::NotFound(_) | Error::Denied(_) | Error::FailedPrecondition(_)) => Ok(Vec::new()),
        versions => versions,
    }
}

pub(super) fn is_deleted_directory(version: &Version) -> bool {
    version.until > 0
        && version.ended_by() == Change::Deleted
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
