//! Brings back the content of a directory that a program has deleted through a mount. `undo` calls [`refill`].
//!
//! `rm -r` and file managers delete entry by entry, so the directory is empty when it is removed, and comes back empty.
//! The deletions that belong to it are found backwards in time: those of the same caller, without a long pause between two
//! of them.

use futures::future::BoxFuture;
use minfs_proto::v1::{Copy, Version};

use crate::{Client, MAX_OPERATIONS, Moment, Operation, Outcome, Result, Target};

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

/// Fills the directory that has just been undeleted, and whose last version was `removed`. Returns the moment before the
/// first deletion that it has undone.
pub(super) fn refill<'a>(client: &'a Client, removed: &'a Version) -> BoxFuture<'a, Result<Moment>> {
    Box::pin(async move {
        let mut began = Moment::of_change(removed.until - 1);
        let Some(directory) = removed
            .node
            .as_ref()
            .filter(|_| removed.by_rmdir)
            .map(|node| node.inode)
        else {
            return Ok(began);
        };
        let child = |name: &str| Target {
            directory,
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
        for operations in files.chunks(MAX_OPERATIONS) {
            for result in client.change_each(operations.to_vec()).await? {
                result?;
            }
        }
        Ok(began)
    })
}
