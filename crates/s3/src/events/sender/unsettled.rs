//! Holds back the event for a file that a mount may still be writing, and sends it when the file is complete.

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use minfs_client::{Kind, Node, Result};
use tokio::time::sleep;

use super::{AT_ONCE, Name, Sender, TICK, UnsettledFile, may_be_partial, name_of};
use crate::events::changes::{KeyChange, is_same_object};

/// The event for a file without a checksum is held back until the file has been unchanged for this long. There are two
/// reasons. A mount takes a second to report that it has a file open. And if a mount deletes a file within five seconds
/// of creating it, the history records no removal, so no removal event could follow.
const QUIET: Duration = Duration::from_millis(5500);

/// The longest time for which an event is held back because its file is still open for writing.
const QUIET_IF_OPEN: Duration = Duration::from_mins(10);

/// The maximum number of events that are held back because their files may be incomplete (`Sender::waiting`).
const MAX_WAITING: usize = 100_000;

impl Sender<'_> {
    pub(super) async fn send_or_hold(&mut self, mut changes: Vec<KeyChange>) -> Result<()> {
        let is_wanted = |it: &KeyChange| {
            let rules = self
                .buckets
                .get(&it.bucket)
                .map_or(&[][..], |bucket| &bucket.rules);
            // A page of the watch may be older than a listing that was read before it.
            let is_outdated = self
                .waiting
                .get(&name_of(it))
                .is_some_and(|waiting| waiting.change.stamp > it.stamp);
            !is_outdated
                && rules.iter().any(|rule| rule.is_about(&it.key))
                && self.ahead.get(&name_of(it)) != Some(&it.stamp)
        };
        changes.retain(is_wanted);
        let (partial, whole): (Vec<_>, Vec<_>) = changes
            .into_iter()
            .partition(|it| it.node.as_ref().is_some_and(may_be_partial));
        self.send(&whole).await?;
        for change in &whole {
            self.waiting.remove(&name_of(change));
        }
        for mut change in partial {
            // Drop the extended attributes to save memory: they can take 64 KiB for each file.
            change.node.iter_mut().for_each(|node| node.extended.clear());
            let since = Instant::now();
            self.waiting.insert(
                name_of(&change),
                UnsettledFile {
                    change,
                    since,
                    due: since + QUIET,
                },
            );
        }
        while self.waiting.len() >= MAX_WAITING {
            sleep(TICK).await;
            self.release().await?;
        }
        Ok(())
    }

    /// Sends the held-back events of the files that have been written completely.
    pub(super) async fn release(&mut self) -> Result<()> {
        let own = &*self;
        let now = Instant::now();
        let due = Vec::from_iter(
            self.waiting
                .iter()
                .filter(|(_, it)| it.due <= now)
                .map(|(name, _)| name.clone()),
        );
        let check = |name: Name| {
            Box::pin(async move {
                let found = own.client.find(&own.session.path(&name.0, &name.1)).await?;
                Result::<_>::Ok((name, found))
            })
        };
        let checked: Vec<_> = stream::iter(due)
            .map(check)
            .buffered(4 * AT_ONCE)
            .try_collect()
            .await?;
        let mut complete = Vec::new();
        let mut outdated = Vec::new();
        for (name, found) in checked {
            let Some(waiting) = self.waiting.get_mut(&name) else {
                continue;
            };
            let is_same = |it: &Node| {
                waiting
                    .change
                    .node
                    .as_ref()
                    .is_some_and(|node| is_same_object(node, it))
            };
            match found {
                Some(node) if node.is_being_written && waiting.since.elapsed() < QUIET_IF_OPEN => {
                    waiting.due = now + 2 * TICK
                }
                // The file has changed again. The watch will report that newer change.
                Some(node) if node.kind() == Kind::File && !is_same(&node) => outdated.push(name),
                None => outdated.push(name),
                // Use the fresh entry: the file may have received its checksum in the meantime, which changes its ETag.
                Some(node) if is_same(&node) => complete.push(KeyChange {
                    node: Some(node),
                    ..waiting.change.clone()
                }),
                Some(_) => complete.push(waiting.change.clone()),
            }
        }
        self.send(&complete).await?;
        for name in complete.iter().map(name_of).chain(outdated) {
            self.waiting.remove(&name);
        }
        Ok(())
    }
}
