//! Turns the changes of keys into the events that the rules of their buckets ask for, and puts those into the outbox.

use std::time::Instant;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::Result;
use minfs_client::proto::v1::{ListObjectsRequest, ObjectVersion};
use tokio::time::sleep;

use super::{AT_ONCE, MAX_AHEAD, STORE_EVERY, Sender, TICK, name_of};
use crate::events::changes::KeyChange;
use crate::events::message;
use crate::events::outbox::{Room, Subject};
use crate::events::rules::{COMPLETED, CREATED, DELETED, MARKED};
use crate::store::attributes::Attributes;
use crate::store::settings::Versioning;

/// The kind of removal that an event reports.
enum Removed {
    /// The key was removed without a version id, or the event is not a removal.
    Key,
    /// The key was hidden by the delete marker with this id.
    ByMarker(String),
    /// The version with this id was deleted.
    Version(String),
}

impl Sender<'_> {
    /// Puts the events for `changes` into the outbox. Each change must be about a different key.
    pub(super) async fn send(&mut self, changes: &[KeyChange]) -> Result<()> {
        let markers = Vec::from_iter(changes.iter().map(|change| self.marker_of(change).boxed()));
        let markers: Vec<_> = stream::iter(markers).buffered(AT_ONCE).try_collect().await?;
        for (change, marker) in changes.iter().zip(markers) {
            match (&change.node, marker) {
                (Some(node), _) if Attributes::of(node).was_completed_at(&change.key) => {
                    self.enqueue(change, &[CREATED, COMPLETED], Removed::Key).await
                }
                (Some(_), _) => self.enqueue(change, &[CREATED], Removed::Key).await,
                (None, None) => self.enqueue(change, &[DELETED], Removed::Key).await,
                // The event for this delete marker was already sent. Only an older version of the key has been removed
                // since.
                (None, Some(marker)) if marker.stored <= self.after() => {}
                (None, Some(marker)) => {
                    self.enqueue(change, &[MARKED], Removed::ByMarker(marker.id))
                        .await
                }
            }
        }
        let room = MAX_AHEAD.saturating_sub(self.ahead.len());
        let queued = changes
            .iter()
            .filter(|it| !self.backlogs.contains_key(&it.bucket));
        self.ahead
            .extend(queued.take(room).map(|it| (name_of(it), it.stamp)));
        Ok(())
    }

    /// Sends the removal of `versions` of a key, whose present state is `change`.
    pub(super) async fn send_erased(&mut self, change: &KeyChange, versions: Vec<String>) -> Result<()> {
        if change.node.is_none() {
            self.waiting.remove(&name_of(change));
            if versions.is_empty() || self.marker_of(change).await?.is_some() {
                self.send(std::slice::from_ref(change)).await?;
            }
        }
        for version in versions {
            self.enqueue(change, &[DELETED], Removed::Version(version)).await;
        }
        Ok(())
    }

    /// Puts the first of `events` that matches a rule of the bucket into the outbox.
    async fn enqueue(&mut self, change: &KeyChange, events: &[&str], removed: Removed) {
        let rules = self
            .buckets
            .get(&change.bucket)
            .map_or(&[][..], |bucket| &bucket.rules);
        let wanted = |event| {
            Some((
                event,
                rules
                    .iter()
                    .find(|rule| rule.sends(event, &change.key, change.stamp))?,
            ))
        };
        let (id, erased) = match removed {
            Removed::Key => (None, None),
            Removed::ByMarker(id) => (Some(id), None),
            Removed::Version(id) => (Some(id.clone()), Some(id)),
        };
        let message = (events.iter().copied().find_map(wanted))
            .map(|(event, rule)| message::of(change, event, id.as_deref(), &rule.id, self.region));
        while message.is_some() && self.target.outbox.room_for(&change.bucket) == Room::Full {
            sleep(TICK).await;
        }
        self.store_due = self.store_due.min(Instant::now() + STORE_EVERY.0);
        let (bucket, key) = name_of(change);
        // The change may have happened before its stamp, so hold the cursor at its current position until the event is
        // delivered.
        let stamp = change.stamp.min(self.after() + 1);
        if message.is_some()
            && self.target.outbox.room_for(&bucket) == Room::FullOfRefused
            && self
                .backlogs
                .entry(bucket.clone())
                .or_default()
                .skip(stamp.saturating_sub(1))
        {
            return;
        }
        self.target
            .outbox
            .replace(Subject { bucket, key, erased }, message, Some(stamp));
    }

    /// Returns the delete marker that hides a removed key, if there is one.
    async fn marker_of(&self, change: &KeyChange) -> Result<Option<ObjectVersion>> {
        let versioning = self
            .buckets
            .get(&change.bucket)
            .map(|it| Versioning::of(&it.node));
        if change.node.is_some() || versioning.is_none_or(|it| it == Versioning::Never) {
            return Ok(None);
        }
        let request = ListObjectsRequest {
            target: Some(self.session.bucket_target(&change.bucket)),
            prefix: change.key.clone(),
            limit: 1,
            ..ListObjectsRequest::default()
        };
        let newest = match self.client.list_versions(request).await {
            Err(error) if error.is_user_mistake() => None,
            page => page?.versions.into_iter().next(),
        };
        Ok(newest.filter(|it| it.key == change.key && it.node.is_none()))
    }
}
