//! Brings back the content of a directory that a program has deleted through a mount or S3. `undo` calls [`refill`].
//!
//! `rm -r`, file managers and S3 tools delete entry by entry, so the directory is empty when it is removed, and comes back
//! empty. The deletions that belong to it are found backwards in time: those of the same caller, without a long pause
//! between two of them.

use futures::future::BoxFuture;
use minfs_proto::object_keys::IMPLICIT;
use minfs_proto::v1::{Copy, SetAttributes, Version};

use crate::{AttributeChange, Client, MAX_OPERATIONS, Moment, Node, Operation, Outcome, Result, Target};

/// A longer pause between two deletions, in milliseconds, shows that they were separate decisions.
const MAX_PAUSE_MS: i64 = 3000;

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

/// Returns whether a mount or an S3 gateway has removed the directory `node` after its last entry.
fn was_emptied(removed: &Version, node: &Node) -> bool {
    removed.by_rmdir || removed.deleted_files == Some(0) && node.extended.contains_key(IMPLICIT)
}

/// Returns the operation that brings back the S3 key of the directory `node`, which ends with a slash, if that key was
/// deleted with the content. The deletion of the content began at `began`.
async fn own_key(client: &Client, node: &Node, began: Moment) -> Option<Operation> {
    let before = Moment::of_change(node.version).before();
    if !node.extended.contains_key(IMPLICIT) || began.unix_ms() - before.unix_ms() > MAX_PAUSE_MS {
        return None;
    }
    let target = Target {
        directory: node.inode,
        path: String::new(),
    };
    let earlier = client.at(before).stat(target.clone()).await.ok()?;
    let attributes = Some(AttributeChange {
        remove_extended: vec![IMPLICIT.to_owned()],
        ..AttributeChange::default()
    });
    let target = Some(target);
    let change = Operation::SetAttributes(SetAttributes { target, attributes });
    (!earlier.extended.contains_key(IMPLICIT)).then_some(change)
}

/// Fills the directory that has just been undeleted, and whose last version was `removed`. Returns the moment before the
/// first deletion that it has undone.
pub(super) fn refill<'a>(client: &'a Client, removed: &'a Version) -> BoxFuture<'a, Result<Moment>> {
    Box::pin(async move {
        let mut began = Moment::of_change(removed.until - 1);
        let Some(folder) = removed.node.as_ref().filter(|node| was_emptied(removed, node)) else {
            return Ok(began);
        };
        let child = |name: &str| Target {
            directory: folder.inode,
            path: name.to_owned(),
        };
        let mut deleted = client.deleted(child("")).await?;
        deleted.retain(|it| it.caller == removed.caller && it.until < removed.until);
        deleted.sort_unstable_by_key(|it| it.until);
        let mut files = Vec::new();
        for version in deleted.iter().rev() {
            let last = Moment::of_change(version.until - 1);
            let Some(node) = version
                .node
                .as_ref()
                .filter(|_| began.unix_ms() - last.unix_ms() <= MAX_PAUSE_MS)
            else {
                break;
            };
            let operation = undelete(version, child(&node.name), child(&node.name));
            let mut first = last;
            if !super::is_folder(node) {
                files.push(operation);
            } else if let Outcome::Restored(_) = client.change(operation).await? {
                first = refill(client, version).await?;
            }
            began = Moment::of_change(began.number().min(first.number()));
        }
        files.extend(own_key(client, folder, began).await);
        for operations in files.chunks(MAX_OPERATIONS) {
            for result in client.change_each(operations.to_vec()).await? {
                result?;
            }
        }
        Ok(began)
    })
}
