//! Follows the changes of the cluster for one target, and puts their events into the target's outbox. Reading pauses
//! while the outbox is full. `Sender::follow` is the main loop, and the parent module explains the design.
//!
//! Invariant: for each key that has changed up to the stored cursor, the event for its last state has been delivered,
//! or is stored beside the cursor.

mod backlog;
mod buckets;
mod cursor;
mod meanings;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::proto::v1::{ListObjectsRequest, ObjectVersion};
use minfs_client::{ChangedPath, Client, Error, Kind, Moment, Node, Reason, Result, Watch};
use tokio::time::{sleep, timeout};

use self::backlog::Backlog;
use self::buckets::Bucket;
use self::cursor::Cursor;
use self::meanings::PathMeaning;
use crate::events::changes::{KeyChange, Listing, is_same_object};
use crate::events::message;
use crate::events::outbox::{Room, Subject};
use crate::events::rules::{COMPLETED, CREATED, DELETED, MARKED};
use crate::events::targets::Target;
use crate::store::attributes::Attributes;
use crate::store::changes::delete::{ERASED, EVENTS};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// The intervals at which the cursor is stored: (while events are being sent, while the sender is idle).
const STORE_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(10));

/// An event that the receiver has refused for this long is dropped if its bucket is gone.
const GIVE_UP_AFTER: Duration = Duration::from_mins(10);

/// The pause after each batch of changes, which lets further changes accumulate into the next batch.
const GATHER: Duration = Duration::from_millis(50);

/// How often the sender checks the files whose events are held back because they may be incomplete.
const TICK: Duration = Duration::from_millis(250);

/// The event for a file without a checksum is held back until the file has been unchanged for this long. There are two
/// reasons. A mount takes a second to report that it has a file open. And if a mount deletes a file within five seconds
/// of creating it, the history records no removal, so no removal event could follow.
const QUIET: Duration = Duration::from_millis(5500);

/// The longest time for which an event is held back because its file is still open for writing.
const QUIET_IF_OPEN: Duration = Duration::from_mins(10);

/// The maximum number of changed paths in one batch.
const MAX_PATHS: usize = 2000;
/// The maximum number of events that are held back because their files may be incomplete (`Sender::waiting`).
const MAX_WAITING: usize = 100_000;
/// The maximum number of changes that are remembered in order to prevent duplicate events (`Sender::ahead`).
const MAX_AHEAD: usize = 100_000;

/// The number of concurrent requests to the cluster.
const AT_ONCE: usize = 16;

/// A bucket and a key.
type Name = (String, String);

/// The kind of removal that an event reports.
enum Removed {
    /// The key was removed without a version id, or the event is not a removal.
    Key,
    /// The key was hidden by the delete marker with this id.
    ByMarker(String),
    /// The version with this id was deleted.
    Version(String),
}

/// A change whose event is held back because the file may be only partly written.
struct UnsettledFile {
    change: KeyChange,
    since: Instant,
    due: Instant,
}

pub(crate) struct Sender<'a> {
    session: &'a Session,
    client: Client,
    pub(crate) target: &'a Target,
    region: &'a str,
    cursor: Cursor,
    /// Each change up to this stamp has been put into the outbox or into `waiting`. `None` until the stored cursor has
    /// been read.
    done: Option<u64>,
    /// The time at which the cursor is stored next. Queuing an event moves this time closer.
    store_due: Instant,
    buckets: HashMap<String, Bucket>,
    /// When each bucket last lost a rule, for as long as it may have events of that rule.
    edited: HashMap<String, Instant>,
    backlogs: HashMap<String, Backlog>,
    waiting: HashMap<Name, UnsettledFile>,
    /// The stamps of changes after `done` whose events are already queued. The watch will report these changes too, and
    /// this map prevents duplicate events.
    ahead: HashMap<Name, u64>,
}

fn removals_in(bucket: &str) -> String {
    format!("removals in the bucket {bucket}")
}

fn name_of(change: &KeyChange) -> Name {
    (change.bucket.clone(), change.key.clone())
}

/// Whether a mount may still be writing this file. All other interfaces store a file in one step, with its checksum.
pub fn may_be_partial(node: &Node) -> bool {
    node.kind() == Kind::File && node.md5.is_empty() && Attributes::of(node).content.is_none()
}

impl<'a> Sender<'a> {
    pub(crate) fn new(session: &'a Session, target: &'a Target, directory: &str, region: &'a str) -> Self {
        Sender {
            session,
            client: session.client().linearizable(),
            target,
            region,
            cursor: Cursor::at(format!("{directory}/{}", target.name)),
            done: None,
            store_due: Instant::now() + STORE_EVERY.1,
            buckets: HashMap::new(),
            edited: HashMap::new(),
            backlogs: HashMap::new(),
            waiting: HashMap::new(),
            ahead: HashMap::new(),
        }
    }

    /// Follows the changes and delivers their events forever. The future can be cancelled at any moment.
    pub(crate) async fn run(&mut self) {
        let target = self.target;
        let follow = async {
            loop {
                if let Err(error) = self.follow().await {
                    target.note_failure(&error.to_string());
                }
                sleep(TICK).await;
            }
        };
        tokio::select! {
            () = follow => {}
            never = target.outbox.deliver(target) => match never {},
        }
    }

    /// Stores the cursor and empties the outbox, so that another gateway can take over.
    pub(crate) async fn finish(&mut self) {
        self.target.note_progress();
        self.store_cursor().await;
        self.target.outbox.clear();
    }

    fn root(&self) -> &'a str {
        &self.session.store.root
    }

    fn after(&self) -> u64 {
        self.done.unwrap_or(0)
    }

    async fn follow(&mut self) -> Result<()> {
        if self.done.is_none() {
            self.done = Some(
                self.cursor
                    .read(&self.client, self.session.store.client(), self.target)
                    .await?,
            );
        }
        let resumed = self
            .client
            .watch_entries_after(self.root(), Moment::of_change(self.after().max(1)))
            .await;
        let (mut watch, has_gap) = match resumed {
            Err(error) if error.reason() == Some(Reason::ChangesExpired) => (
                self.client
                    .watch_entries_after(self.root(), Moment::PRESENT)
                    .await?,
                true,
            ),
            resumed => (resumed?, false),
        };
        let same = self.read_buckets().await?;
        if has_gap {
            self.catch_up(&same).await?;
            self.advance(&watch);
            self.store_cursor().await;
        }
        self.target.note_progress();
        loop {
            let mut paths = BTreeMap::new();
            let mut next = timeout(TICK, watch.next()).await.ok();
            while let Some(page) = next {
                let page = page.ok_or_else(|| Error::Unavailable("the watch has ended".to_owned()))??;
                for mut changed in page {
                    changed.had_content |= paths
                        .get(&changed.path)
                        .is_some_and(|it: &ChangedPath| it.had_content);
                    paths.insert(changed.path.clone(), changed);
                }
                next = if paths.len() < MAX_PATHS {
                    watch.next().now_or_never()
                } else {
                    None
                };
            }
            let is_behind = paths.len() >= MAX_PATHS;
            self.step(paths.into_values().collect()).await?;
            self.advance(&watch);
            self.work_off_backlogs().await?;
            self.release().await?;
            self.target.note_progress();
            if self.store_due <= Instant::now() {
                self.store_cursor().await;
            }
            if !is_behind {
                sleep(GATHER).await;
            }
        }
    }

    fn advance(&mut self, watch: &Watch) {
        let done = watch.moment().number();
        self.done = Some(done);
        self.ahead.retain(|_, stamp| *stamp > done);
    }

    async fn store_cursor(&mut self) {
        let (Some(done), outbox) = (self.done, &self.target.outbox) else {
            return;
        };
        let waiting = self.waiting.values().map(|it| it.change.stamp - 1);
        let queued = waiting
            .chain(self.backlogs.values().map(Backlog::after))
            .fold(done, u64::min);
        self.tidy_rules(queued);
        for Subject { bucket, key, .. } in
            outbox.give_up(GIVE_UP_AFTER, |it| self.buckets.contains_key(&it.bucket))
        {
            self.target.note_loss(
                &format!("an event for {bucket}/{key}"),
                "it refuses that event, whose rule is gone",
            );
        }
        let (unsent, parked) = outbox.checkpoint();
        let is_idle = outbox.is_empty() && self.backlogs.is_empty();
        let cursor = unsent.min(queued);
        self.store_due = Instant::now()
            + match self.cursor.store(&self.client, self.target, cursor, parked).await {
                Ok(()) if is_idle => STORE_EVERY.1,
                Ok(()) => STORE_EVERY.0,
                Err(error) => {
                    log::warn!("the cursor of {} is not stored: {error}", self.target.name);
                    10 * STORE_EVERY.0
                }
            };
    }

    /// Finds the changes since the cursor by listing all keys. This is the fallback when no MetaServer remembers which
    /// paths have changed.
    async fn catch_up(&mut self, same: &HashSet<String>) -> Result<()> {
        let began = Instant::now();
        for (change, versions) in self.erased().await? {
            self.send_erased(&change, versions).await?;
        }
        let buckets = Vec::from_iter(self.buckets.keys().cloned());
        for bucket in &buckets {
            self.send_prefix(bucket, "", !same.contains(bucket)).await?;
        }
        self.check_history(&buckets).await?;
        let last_erased = self.client.snapshots().await?.last_erased;
        if buckets.iter().any(|it| self.after_in(it) < last_erased) {
            self.target.note_loss(
                "removals",
                "something was deleted forever, and no MetaServer remembers its name",
            );
        }
        self.buckets.retain(|_, it| it.is_present);
        log::info!(
            "events for {} have caught up: {} buckets in {:.1?}",
            self.target.name,
            buckets.len(),
            began.elapsed()
        );
        Ok(())
    }

    fn listing(&self, bucket: &str, prefix: &str, in_root: bool, limit: u32) -> Listing {
        let directory = if in_root {
            self.root().into()
        } else {
            self.session.bucket_target(bucket)
        };
        Listing::new(directory, in_root, bucket, prefix, limit)
    }

    /// Sends the changes of all keys with a prefix. Returns whether the history knows any such key.
    async fn send_prefix(&mut self, bucket: &str, prefix: &str, in_root: bool) -> Result<bool> {
        let mut listing = self.listing(bucket, prefix, in_root, 1000);
        let mut is_known = false;
        let after = self.after_in(bucket);
        while let Some(mut changes) = listing.next(&self.client).await? {
            is_known |= !changes.is_empty();
            changes.retain(|change| change.stamp > after);
            self.send_or_hold(changes).await?;
        }
        Ok(is_known)
    }

    /// Returns the stamp after which the changes of a bucket still have to be sent.
    fn after_in(&self, bucket: &str) -> u64 {
        let rules = self.buckets.get(bucket).into_iter().flat_map(|it| &it.rules);
        rules
            .map(|rule| rule.since)
            .min()
            .unwrap_or(u64::MAX)
            .max(self.after())
    }

    /// Reports a possible loss of removal events for each of `buckets` whose history has expired for part of the
    /// searched time.
    async fn check_history(&self, buckets: &[String]) -> Result<()> {
        if !buckets.is_empty() {
            let past = self.client.snapshots().await?;
            for bucket in buckets
                .iter()
                .filter(|it| self.after_in(it) < past.horizon.max(past.latest_horizon))
            {
                self.target.note_loss(
                    &removals_in(bucket),
                    "their history has expired (history.keep, or space was short)",
                );
            }
        }
        Ok(())
    }

    /// Turns one batch of changed paths from the watch into events.
    async fn step(&mut self, paths: Vec<ChangedPath>) -> Result<()> {
        let gone = paths.iter().filter(|it| it.had_content || it.node.is_none());
        let gone = gone
            .filter_map(|it| it.path.split('/').next())
            .filter(|it| self.buckets.contains_key(*it));
        let searched = Vec::from_iter(BTreeSet::from_iter(gone).into_iter().map(str::to_owned));
        let has_traces = paths
            .iter()
            .any(|it| it.path.split_once('/') == Some((EVENTS, ERASED)));
        let erased = if has_traces {
            self.erased().await?
        } else {
            Vec::new()
        };
        let (of_buckets, of_keys): (Vec<_>, Vec<_>) =
            paths.into_iter().partition(|it| !it.path.contains('/'));
        for ChangedPath {
            path,
            node,
            had_content,
        } in &of_buckets
        {
            node.iter().for_each(|node| self.note_bucket(node.clone(), true));
            if self.buckets.contains_key(path)
                && !self.is_unchanged(path, node.as_ref()).await?
                && !self.send_prefix(path, "", true).await?
                && *had_content
            {
                self.target
                    .note_loss(&removals_in(path), "it was deleted forever");
            }
        }
        let own = &*self;
        let meanings = stream::iter(of_keys)
            .map(|changed| own.meaning_of(changed).boxed())
            .buffered(AT_ONCE);
        let mut changes = BTreeMap::new();
        let mut prefixes = Vec::<(Name, bool)>::new();
        for found in meanings.try_concat().await? {
            match found {
                PathMeaning::Key(change) => drop(changes.insert(name_of(&change), *change)),
                PathMeaning::Prefix(name, had_content) => prefixes.push((name, had_content)),
            }
        }
        for (change, versions) in erased {
            // The watch has also reported this key. Unless the key exists again, both reports describe one removal, so
            // drop the duplicate.
            let name = name_of(&change);
            if change.node.is_none() && changes.get(&name).is_some_and(|it| it.node.is_none()) {
                changes.remove(&name);
            }
            self.send_erased(&change, versions).await?;
        }
        self.send_or_hold(changes.into_values().collect()).await?;
        for ((bucket, prefix), had_content) in prefixes {
            if !self.send_prefix(&bucket, &prefix, false).await? && had_content {
                self.target.note_loss(
                    &removals_in(&bucket),
                    &format!("the folder {prefix} was deleted forever"),
                );
            }
        }
        self.check_history(&searched).await?;
        for ChangedPath { path, node, .. } in of_buckets {
            if self
                .buckets
                .get(&path)
                .is_some_and(|it| node.is_none_or(|node| node.inode != it.node.inode))
            {
                self.buckets.remove(&path);
            }
        }
        Ok(())
    }

    async fn send_or_hold(&mut self, mut changes: Vec<KeyChange>) -> Result<()> {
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
    async fn release(&mut self) -> Result<()> {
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

    /// Puts the events for `changes` into the outbox. Each change must be about a different key.
    async fn send(&mut self, changes: &[KeyChange]) -> Result<()> {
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
    async fn send_erased(&mut self, change: &KeyChange, versions: Vec<String>) -> Result<()> {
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
