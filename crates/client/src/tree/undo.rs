//! Undoes the last save or the deletion at a path, without being told a moment. `minfs restore` calls [`undo`].
//!
//! One save is many changes. A program may rename the old file away, create an empty one, fill it, and set its
//! attributes. So the version to bring back is not the previous one, but the newest one with other content.

use futures::future::BoxFuture;
use minfs_proto::objects::object_keys::{IMPLICIT, VERSIONING};
use minfs_proto::v1::{Change, Copy, Require, Version};

use super::former::{self, REMOVED, by_inode_of_parent, is_ended_directory};
use super::listing::has_same_bytes;
use super::readable::check_replacement;
use super::refill::{is_removed_by_gateway, refill, undelete};
use crate::files::{Files, TransferError, TransferOptions};
use crate::{Client, Error, Kind, Moment, Node, Operation, Outcome, Result, Target};

/// An empty file that was changed again within this many milliseconds was only a step of a save.
const SAVE_MS: i64 = 10_000;

/// The number of versions that are fetched at first.
const FIRST_VERSIONS: u32 = 16;

/// Two versions are compared in parts of this many bytes.
const PART: usize = 4 << 20;

/// What [`undo`] has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undone {
    /// The moment whose state comes back.
    pub at: Moment,
    /// Whether nothing is left to do. Otherwise the caller must apply a [`Plan`](super::Plan) for the moment `at`.
    pub is_complete: bool,
    /// Whether the history has no other content of the file, so that only its attributes were restored.
    pub has_same_content: bool,
}

/// Brings back the previous content of the file at the normalized path `from`, or the entry that was last deleted there.
/// It is put at `to`, or else in its old place. The right to write is enough.
///
/// With `verifies`, a version replaces a readable file only after it has been read completely.
///
/// # Errors
/// Returns [`Error::NotFound`] if the history has nothing to bring back, [`Error::AlreadyExists`] if the place is taken,
/// and [`Error::FailedPrecondition`] if the version cannot be read, or the file changes meanwhile.
pub fn undo<'a>(
    client: &'a Client,
    from: &'a str,
    to: Option<&'a str>,
    verifies: bool,
) -> BoxFuture<'a, Result<Undone>> {
    Box::pin(async move {
        let to = to.unwrap_or(from);
        let is_file = matches!(client.find(from).await, Ok(Some(node)) if node.kind() == Kind::File);
        if is_file && let Some(undone) = undo_save(client, from, to, verifies).await? {
            return Ok(undone);
        }
        if from != to
            && client.find(to).await?.is_none()
            && let Some(at) = moment_to_copy(client, from).await?
        {
            return Ok(Undone {
                at,
                is_complete: false,
                has_same_content: false,
            });
        }
        let last = last_anywhere(client, from, from == to).await;
        let (mut at, is_complete) = match client.restore(from, Some(to.into())).await {
            Ok(restored) => (Moment::of_change(restored.at), restored.complete),
            // Only an administrator may search all that was ever deleted. Others restore what they can read.
            Err(Error::Denied(_)) => {
                let (last, place) = last.clone()?;
                undelete_as_writer(client, &last, place, from, to).await?
            }
            // The servers search only the newest of the directories that have had the same path.
            Err(Error::NotFound(_)) if let Ok((last, place @ Some(_))) = &last => {
                undelete_as_writer(client, last, place.clone(), from, to).await?
            }
            // The folders above may be missing because a quota or a right has refused them.
            Err(Error::NotFound(_))
                if let Err(refusal @ (Error::FailedPrecondition(_) | Error::Denied(_))) = last =>
            {
                return Err(refusal);
            }
            Err(error) => return Err(error),
        };
        if let Ok((removed, _)) = last
            && is_complete
            && removed.until - 1 == at.number()
        {
            let deletion = refill(client, &removed, false).await.map_err(|error| {
                Error::FailedPrecondition(format!(
                    "{to} is back only in part, so restore it with --in-place and --at: {error}"
                ))
            })?;
            at = deletion.began;
        }
        Ok(Undone {
            at,
            is_complete,
            has_same_content: false,
        })
    })
}

/// Finds the deletion of the directory at the normalized `path`, or else of a directory above it. Returns the path and
/// the last version of that directory.
async fn deleted_directory<'a>(client: &Client, mut path: &'a str) -> Result<Option<(&'a str, Version)>> {
    loop {
        match (last_version(client, path).await, path.rsplit_once('/')) {
            (Ok(last), _) if is_ended_directory(&last, &[Change::Deleted]) => return Ok(Some((path, last))),
            (Err(Error::NotFound(_)), Some((parent, _))) if !parent.is_empty() => path = parent,
            (Err(error @ Error::Unavailable(_)), _) => return Err(error),
            (Ok(_) | Err(_), _) => return Ok(None),
        }
    }
}

/// Returns the last version at `path` that has ended. If that was in a directory that has been deleted since, also returns
/// the target that finds it there.
///
/// With `undeletes`, brings back the folders above it that an S3 gateway has removed. New directories would not do,
/// because the history of the other deleted entries belongs to the original ones.
async fn last_anywhere(client: &Client, path: &str, undeletes: bool) -> Result<(Version, Option<Target>)> {
    let error = match last_version(client, path).await {
        Err(error @ Error::NotFound(_)) => error,
        last => return Ok((last?, None)),
    };
    let Some(mut former) = former::find(client, path, &REMOVED).await? else {
        return Err(error);
    };
    if let Some(operations) = former.emptied.filter(|_| undeletes) {
        for result in client.change_each(operations).await? {
            // A put, `mkdir` or another restore may have made the folder again.
            if !matches!(result, Err(Error::AlreadyExists(_))) {
                result?;
            }
        }
    }
    Ok((former.versions.pop().ok_or(error)?, Some(former.place)))
}

/// Returns the operation that undeletes the implicit `folder` at `path`, if an S3 gateway has removed it.
pub(super) async fn undelete_emptied(client: &Client, path: &str, folder: &Node) -> Option<Operation> {
    let last = last_version(client, path).await.ok()?;
    let is_same = last.node.as_ref()?.inode == folder.inode && folder.extended.contains_key(IMPLICIT);
    if !is_same || !is_removed_by_gateway(&last) {
        return None;
    }
    let place = by_inode_of_parent(client, path).await.ok()?;
    Some(undelete(&last, place.clone(), place))
}

/// Returns the moment from which the deleted directory at `path` is copied to another path. [`Client::restore`] would
/// move the directory itself there, so that changes to it would reach its history and its later restores.
///
/// Returns `None` for anything else, and if a copy would lack the newest files, or a bucket's versions or access settings.
async fn moment_to_copy(client: &Client, path: &str) -> Result<Option<Moment>> {
    let Some((deleted, last)) = deleted_directory(client, path).await? else {
        return Ok(None);
    };
    let deletion = refill(client, &last, true).await?;
    if deletion.has_later_write {
        return Ok(None);
    }
    let at = deletion.began;
    let then = client.at(at);
    // If a directory above has been renamed since, the path meant something else at that moment.
    if then.find(deleted).await?.map(|it| it.inode) != last.node.map(|it| it.inode) {
        return Ok(None);
    }
    let is_plain =
        |it: &Node| super::is_folder(it) && it.access.is_empty() && !it.extended.contains_key(VERSIONING);
    Ok(then.find(path).await?.filter(is_plain).map(|_| at))
}

/// Restores the previous content of an existing file. Returns `None` unless the name was a file before, too.
async fn undo_save(client: &Client, from: &str, to: &str, verifies: bool) -> Result<Option<Undone>> {
    let file = by_inode_of_parent(client, from).await?;
    let history = client.recent_history(from.into(), FIRST_VERSIONS, |versions| {
        split(versions).is_none_or(|(now, earlier)| earlier.iter().any(|(then, _)| surely_differs(then, now)))
    });
    let history = history.await?;
    let Some((now, earlier)) = split(&history) else {
        return Ok(None);
    };
    let files = Files::new(client.clone(), TransferOptions::default());
    let mut found = earlier.first().map(|&(then, at)| (then, at, true));
    for &(then, at) in &earlier {
        // A version that cannot be compared counts as different, and is then refused if it cannot be read.
        if surely_differs(then, now)
            || !(has_same_bytes(then, now) || are_equal(&files, &file, at).await.unwrap_or(false))
        {
            found = Some((then, at, false));
            break;
        }
    }
    let Some((_, at, has_same_content)) = found.filter(|(then, ..)| then.kind() == Kind::File) else {
        return Ok(None);
    };
    let is_in_place = from == to;
    if is_in_place && verifies {
        check_replacement(files, file.clone(), at, to.into()).await?;
    }
    let unchanged = Require {
        target: Some(from.into()),
        version: now.version,
    };
    let copy = Copy {
        from: Some(file),
        at: at.number(),
        to: Some(to.into()),
        replace: is_in_place,
        restores: is_in_place,
        undeletes: false,
        is_own: false,
    };
    client
        .change_all(vec![Operation::Require(unchanged), Operation::Copy(copy)])
        .await?;
    Ok(Some(Undone {
        at,
        is_complete: true,
        has_same_content,
    }))
}

/// Splits a history into the present entry and the finished saves before it, newest first, each with its last moment.
fn split(history: &[Version]) -> Option<(&Node, Vec<(&Node, Moment)>)> {
    let (present, past) = history.split_last().filter(|(present, _)| present.until == 0)?;
    let mut saves = Vec::new();
    for version in past.iter().rev().filter(|version| !version.is_interim) {
        let node = version.node.as_ref()?;
        let last = Moment::of_change(version.until - 1);
        let lasted_ms = last.unix_ms() - Moment::of_change(node.version).unix_ms();
        let was_changed = matches!(version.ended_by(), Change::Replaced | Change::Modified);
        let is_step = node.kind() == Kind::File && node.size == 0 && was_changed && lasted_ms < SAVE_MS;
        if !is_step {
            saves.push((node, last));
        }
    }
    Some((present.node.as_ref()?, saves))
}

/// Returns whether the metadata alone show that two entries have different content.
fn surely_differs(then: &Node, now: &Node) -> bool {
    (then.kind, then.size) != (now.kind, now.size)
        || then.crc32c.zip(now.crc32c).is_some_and(|(then, now)| then != now)
        || !then.md5.is_empty() && !now.md5.is_empty() && !then.md5.eq_ignore_ascii_case(&now.md5)
}

/// Compares the bytes that `file` had at the moment `at` with its present bytes.
async fn are_equal(files: &Files, file: &Target, at: Moment) -> std::result::Result<bool, TransferError> {
    let then = files
        .with_client(files.client().at(at))
        .open_paged(file.clone())
        .await?;
    let now = files.open_paged(file.clone()).await?;
    for offset in (0..now.node().size).step_by(PART) {
        if then.read_at(offset, PART).await? != now.read_at(offset, PART).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the newest version at `path` that has ended.
async fn last_version(client: &Client, path: &str) -> Result<Version> {
    let versions = client.newest_versions(path, FIRST_VERSIONS).await?;
    let last = versions.into_iter().rfind(|it| it.until > 0 && !it.is_interim);
    last.ok_or_else(|| Error::NotFound(format!("nothing was deleted: {path}")))
}

/// Brings `last` back with the right to write. `place` finds it if its directory has been deleted. Returns its last moment,
/// and whether nothing is left to do.
async fn undelete_as_writer(
    client: &Client,
    last: &Version,
    place: Option<Target>,
    from: &str,
    to: &str,
) -> Result<(Moment, bool)> {
    let at = Moment::of_change(last.until - 1);
    let is_directory = last.node.as_ref().is_some_and(super::is_folder);
    match client.find(to).await? {
        Some(there) if from != to || is_directory || super::is_folder(&there) => {
            Err(Error::AlreadyExists(format!("already exists: {to}")))
        }
        None if from == to => {
            let place = match place {
                Some(place) => place,
                None => by_inode_of_parent(client, from).await?,
            };
            let operation = undelete(last, place, to.into());
            let is_whole = matches!(client.change(operation).await?, Outcome::Restored(it) if it.complete && it.at == at.number());
            Ok((at, is_whole || !is_directory))
        }
        Some(_) | None => Ok((at, false)),
    }
}
