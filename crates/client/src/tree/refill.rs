//! Brings back the content of a directory that a program has deleted through a mount or S3. `undo` calls [`refill`].
//!
//! `rm -r`, file managers and S3 tools delete entry by entry, so the directory is empty when it is removed, and comes back
//! empty. The deletions that belong to it are found backwards in time: those of the same caller, without a long pause
//! between two of them.

use std::collections::BTreeMap;

use futures::future::BoxFuture;
use minfs_proto::objects::object_keys::{ATTRIBUTES, IMPLICIT};
use minfs_proto::v1::{Copy, SetAttributes, Version};

use crate::{AttributeChange, Client, MAX_OPERATIONS, Moment, Node, Operation, Outcome, Result, Target};

/// A longer pause between two deletions in a mount, in milliseconds, shows that they were separate decisions.
const MOUNT_PAUSE_MS: i64 = 3000;

/// The longest pause of an S3 tool, which lists and deletes a thousand keys at a time.
const S3_PAUSE_MS: i64 = 15_000;

/// Returns the operation that undeletes the entry whose last version at `from` was `version`.
pub(super) fn undelete(version: &Version, from: Target, to: Target) -> Operation {
    Operation::Copy(Copy {
        from: Some(from),
        at: version.until - 1,
        to: Some(to),
        replace: false,
        restores: true,
        undeletes: true,
    })
}

/// Returns whether `removed` is a folder that an S3 gateway has removed after its last object.
pub(super) fn is_removed_by_gateway(removed: &Version) -> bool {
    let is_implicit = |node: &Node| node.extended.contains_key(IMPLICIT);
    removed.deleted_files == Some(0) && removed.node.as_ref().is_some_and(is_implicit)
}

/// Returns the directory of `removed`, if a mount or an S3 gateway has removed it after its last entry.
fn emptied(removed: &Version) -> Option<&Node> {
    let is_emptied = removed.by_rmdir || is_removed_by_gateway(removed);
    removed.node.as_ref().filter(|_| is_emptied)
}

pub(super) fn child(directory: u64, name: &str) -> Target {
    let path = name.to_owned();
    Target { directory, path }
}

/// Returns the operation that brings back the S3 key of `folder`, which ends with a slash, if that key was deleted after
/// the time `since_ms`.
async fn own_key(client: &Client, folder: &Node, since_ms: i64) -> Option<Operation> {
    let before = Moment::of_change(folder.version).before();
    if !folder.extended.contains_key(IMPLICIT) || before.unix_ms() < since_ms {
        return None;
    }
    let earlier = client.at(before).stat(child(folder.inode, "")).await.ok()?;
    if earlier.extended.contains_key(IMPLICIT) {
        return None;
    }
    Some(Operation::SetAttributes(SetAttributes {
        target: Some(child(folder.inode, "")),
        attributes: Some(AttributeChange {
            remove_extended: vec![IMPLICIT.to_owned()],
            set_extended: earlier
                .extended
                .into_iter()
                .filter(|(name, _)| name == ATTRIBUTES)
                .collect(),
            ..AttributeChange::default()
        }),
    }))
}

/// The times of a directory's deletion.
pub(super) struct Deletion {
    /// The moment before its first entry was deleted.
    pub began: Moment,
    /// Whether one of its files was written after that moment.
    pub has_later_write: bool,
}

/// Fills the directory that has just been undeleted, and whose last version was `removed`. A dry run changes nothing,
/// and the directory may still be deleted.
pub(super) fn refill<'a>(
    client: &'a Client,
    removed: &'a Version,
    is_dry_run: bool,
) -> BoxFuture<'a, Result<Deletion>> {
    Box::pin(async move {
        let mut began = Moment::of_change(removed.until - 1);
        let max_pause_ms = if removed.by_rmdir {
            MOUNT_PAUSE_MS
        } else {
            S3_PAUSE_MS
        };
        // The deletions in all directories that are back, in the order of their times.
        let mut deletions = BTreeMap::new();
        let mut unread = emptied(removed).cloned();
        let mut folders = Vec::new();
        let mut operations = Vec::new();
        let mut last_upload_ms = i64::MIN;
        let mut last_write = 0;
        loop {
            if let Some(folder) = unread.take() {
                for version in client.deleted_names(child(folder.inode, "")).await? {
                    if let Some(node) = version.node.clone()
                        && version.caller == removed.caller
                        && version.until <= began.number() + 1
                    {
                        deletions.insert((version.until, folder.inode, node.name.clone()), (version, node));
                    }
                }
                folders.push(folder);
            }
            let Some(((until, directory, name), (version, node))) = deletions.pop_last() else {
                break;
            };
            let last = Moment::of_change(until - 1);
            if began.unix_ms() - last.unix_ms() > max_pause_ms || last.unix_ms() < last_upload_ms {
                break;
            }
            began = last;
            let operation = undelete(&version, child(directory, &name), child(directory, &name));
            if !super::is_folder(&node) {
                operations.push(operation);
                last_write = last_write.max(node.version);
                // What was deleted before the last upload is no part of the folder's deletion: the folder was still in
                // use then, for example as a queue. Mounts are exempt, because a file manager writes files such as
                // `.DS_Store` into a directory while it deletes it.
                if !removed.by_rmdir {
                    let uploaded_ms = node.mtime_ms.min(Moment::of_change(node.version).unix_ms());
                    last_upload_ms = last_upload_ms.max(uploaded_ms);
                }
            } else if is_dry_run || matches!(client.change(operation).await?, Outcome::Restored(_)) {
                unread = emptied(&version).cloned();
            }
        }
        let deletion = Deletion {
            began,
            has_later_write: last_write > began.number(),
        };
        if is_dry_run {
            return Ok(deletion);
        }
        for folder in &folders {
            operations.extend(own_key(client, folder, began.unix_ms() - max_pause_ms).await);
        }
        for operations in operations.chunks(MAX_OPERATIONS) {
            for result in client.change_each(operations.to_vec()).await? {
                result?;
            }
        }
        Ok(deletion)
    })
}
