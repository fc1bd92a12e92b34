//! Follows the changes of the cluster for one target, and puts their events into the target's outbox. Reading pauses
//! while the outbox is full. `Sender::follow` is the main loop, and the parent module explains the design.
//!
//! Invariant: for each key that has changed up to the stored cursor, the event for its last state has been delivered,
//! or is stored beside the cursor.

mod backlog;
mod buckets;
mod cursor;
mod meanings;
mod queueing;
mod unsettled;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::{ChangedPath, Client, Error, Kind, Moment, Node, Reason, Result, Watch};
use tokio::time::{sleep, timeout};

use self::backlog::Backlog;
use self::buckets::Bucket;
use self::cursor::Cursor;
use self::meanings::PathMeaning;
use crate::events::changes::{KeyChange, Listing};
use crate::events::outbox::Subject;
use crate::events::targets::Target;
use crate::store::attributes::Attributes;
use crate::store::changes::delete::{ERASED, EVENTS};
use crate::store::session::Session;

/// The intervals at which the cursor is stored: (while events are being sent, while the sender is idle).
const STORE_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(10));

/// An event that the receiver has refused for this long is dropped if its bucket is gone.
const GIVE_UP_AFTER: Duration = Duration::from_mins(10);

/// The pause after each batch of changes, which lets further changes accumulate into the next batch.
const GATHER: Duration = Duration::from_millis(50);

/// How often the sender checks the files whose events are held back because they may be incomplete.
const TICK: Duration = Duration::from_millis(250);

/// The maximum number of changed paths in one batch.
const MAX_PATHS: usize = 2000;
/// The maximum number of changes that are remembered in order to prevent duplicate events (`Sender::ahead`).
const MAX_AHEAD: usize = 100_000;

/// The number of concurrent requests to the cluster.
const AT_ONCE: usize = 16;

/// A bucket and a key.
type Name = (String, String);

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
}
