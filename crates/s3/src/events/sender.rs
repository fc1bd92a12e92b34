//! Follows the changes of the cluster for one target, and sends their events. While the target is away, it reads nothing.
//!
//! Invariant: the last state of each key that has changed up to the stored cursor has arrived.

mod meanings;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::proto::v1::ListObjectsRequest;
use minfs_client::{AttributeChange, ChangedPath, Client, Error, Kind, Moment, Node, Reason, Result, Watch};
use tokio::time::{sleep, timeout};

use self::meanings::Found;
use super::file_at;
use crate::events::changes::{Change, Listing, is_same_object};
use crate::events::message;
use crate::events::rules::{self, CREATED, DELETED, MARKED, Rule};
use crate::events::targets::Target;
use crate::store::attributes::Attributes;
use crate::store::delete::{ERASED, EVENTS};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// The extended attributes of the target's file, in decimal: its cursor, and [`Target::lost`].
const CURSOR: &str = "s3.cursor";
const LOST: &str = "s3.lost";

/// The cursor is stored so often while events are sent, and so often while there are none.
const STORE_EVERY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));

/// The pause after some changes, in which the next ones gather.
const GATHER: Duration = Duration::from_millis(50);

/// How often files that wait are looked at.
const TICK: Duration = Duration::from_millis(250);

/// A file without a checksum waits until it has not changed for this time. A mount says after a second that it has a file open.
/// If it deletes a file within five seconds of making it, the history has no removal to announce.
const QUIET: Duration = Duration::from_millis(5500);

/// A file that stays open waits so long.
const QUIET_IF_OPEN: Duration = Duration::from_secs(600);

/// The most paths of one step, files that wait, and events that are remembered as sent.
const MAX_PATHS: usize = 2000;
const MAX_WAITING: usize = 100_000;
const MAX_AHEAD: usize = 100_000;

/// The requests that are under way at once, to the target or to the cluster.
const AT_ONCE: usize = 16;

/// A bucket and a key.
type Name = (String, String);

/// A bucket that has rules for the target, or had some when it went away.
struct Bucket {
    node: Node,
    rules: Vec<Rule>,
    is_present: bool,
}

/// A file that may be half written.
struct Waiting {
    change: Change,
    since: Instant,
    due: Instant,
}

pub(crate) struct Sender<'a> {
    session: &'a Session,
    client: Client,
    pub(crate) target: &'a Target,
    region: &'a str,
    /// The file with the cursor.
    file: String,
    /// Each change up to this stamp is sent, or waits. `None`: the stored cursor is not read yet.
    done: Option<u64>,
    stored: (u64, Instant),
    has_sent: bool,
    buckets: HashMap<String, Bucket>,
    waiting: HashMap<Name, Waiting>,
    /// The stamps of sent events that are later than `done`. The watch will name them, too.
    ahead: HashMap<Name, u64>,
}

fn name_of(change: &Change) -> Name {
    (change.bucket.clone(), change.key.clone())
}

/// All other doors store a file in one step, with its checksum.
fn may_be_partial(node: &Node) -> bool {
    node.kind() == Kind::File && node.md5.is_empty() && Attributes::of(node).content.is_none()
}

impl<'a> Sender<'a> {
    pub(crate) fn new(session: &'a Session, target: &'a Target, directory: &str, region: &'a str) -> Self {
        Sender {
            session,
            client: session.client().linearizable(),
            target,
            region,
            file: format!("{directory}/{}", target.name),
            done: None,
            stored: (0, Instant::now()),
            has_sent: false,
            buckets: HashMap::new(),
            waiting: HashMap::new(),
            ahead: HashMap::new(),
        }
    }

    /// It does not return, and can be cancelled at any moment.
    pub(crate) async fn run(&mut self) {
        loop {
            if let Err(error) = self.follow().await {
                self.target.note_failure(&error.to_string());
            }
            sleep(TICK).await;
        }
    }

    /// Another gateway goes on.
    pub(crate) async fn finish(&mut self) {
        self.target.note_progress();
        self.store_cursor().await;
    }

    fn root(&self) -> &'a str {
        &self.session.store.root
    }

    fn after(&self) -> u64 {
        self.done.unwrap_or(0)
    }

    async fn follow(&mut self) -> Result<()> {
        if self.done.is_none() {
            let stored = file_at(&self.client, &self.file).await?.extended;
            let number = |name| {
                stored
                    .get(name)
                    .and_then(|text| str::from_utf8(text).ok()?.parse().ok())
                    .unwrap_or(0)
            };
            self.target.lost.fetch_max(number(LOST), Ordering::Relaxed);
            self.stored.0 = number(CURSOR);
            self.done = Some(self.stored.0);
        }
        let resumed = self
            .client
            .watch_after(self.root(), Moment::of_change(self.after().max(1)))
            .await;
        let (mut watch, has_gap) = match resumed {
            Err(error) if error.reason() == Some(Reason::ChangesExpired) => {
                (self.client.watch(self.root()).await?, true)
            }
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
            self.release().await?;
            self.target.note_progress();
            if self.stored.1.elapsed()
                >= if self.has_sent {
                    STORE_EVERY.0
                } else {
                    STORE_EVERY.1
                }
            {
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
        let first_waiting = self.waiting.values().map(|it| it.change.stamp - 1).min();
        let cursor = first_waiting.unwrap_or(u64::MAX).min(self.after());
        let has_moved = cursor > std::mem::replace(&mut self.stored, (cursor, Instant::now())).0;
        if has_moved {
            let set_extended = [(CURSOR, cursor), (LOST, self.target.lost.load(Ordering::Relaxed))]
                .map(|(name, number)| (name.to_owned(), number.to_string().into()))
                .into();
            let change = AttributeChange {
                set_extended,
                ..AttributeChange::default()
            };
            let stored = async {
                file_at(&self.client, &self.file).await?;
                self.client.set_attributes(&self.file, change).await
            };
            // The only harm is that events come twice. On a full disk the servers would let it wait.
            let late = |_| Err(Error::Unavailable("the servers take too long".to_owned()));
            if let Err(error) = timeout(STORE_EVERY.0, stored).await.unwrap_or_else(late) {
                self.stored = (0, Instant::now() + 10 * STORE_EVERY.0);
                log::warn!("the cursor of {} is not stored: {error}", self.target.name);
            }
        }
        self.has_sent = false;
    }

    /// Notes the rules of the directory that has the name of a bucket, or had it.
    fn note_bucket(&mut self, node: Node, is_present: bool) {
        if node.kind() != Kind::Directory || !self.target.takes(&node.name) {
            return;
        }
        let mut rules = rules::of(&node);
        rules.retain(|rule| rule.target_name() == self.target.name);
        match self.buckets.get_mut(&node.name) {
            // The removals in the bucket that it has replaced are still to be sent.
            Some(old) if rules.is_empty() && old.node.inode != node.inode => old.is_present = false,
            _ if rules.is_empty() => drop(self.buckets.remove(&node.name)),
            old => {
                // `mc` changes a rule by removing it and adding another one.
                let since = old.iter().flat_map(|it| &it.rules).map(|rule| rule.since).min();
                rules
                    .iter_mut()
                    .for_each(|rule| rule.since = rule.since.min(since.unwrap_or(u64::MAX)));
                self.buckets.insert(
                    node.name.clone(),
                    Bucket {
                        node,
                        rules,
                        is_present,
                    },
                );
            }
        }
    }

    /// Reads the rules of all buckets, as they were at the cursor and as they are. Returns the names that have the same directory
    /// in both.
    async fn read_buckets(&mut self) -> Result<HashSet<String>> {
        let (after, mut same) = (self.after(), HashSet::new());
        let then = match self
            .client
            .at(Moment::of_change(after.max(1)))
            .list(self.root())
            .await
        {
            Err(error) if error.is_user_mistake() => Vec::new(),
            then => then?,
        };
        let inodes = HashMap::<String, u64>::from_iter(then.iter().map(|it| (it.name.clone(), it.inode)));
        let deleted = self
            .client
            .deleted(self.root())
            .await?
            .into_iter()
            .filter(|it| it.until > after);
        for node in then.into_iter().chain(deleted.filter_map(|it| it.node)) {
            self.note_bucket(node, false);
        }
        for node in self.client.list(self.root()).await? {
            same.extend((inodes.get(&node.name) == Some(&node.inode)).then(|| node.name.clone()));
            self.note_bucket(node, true);
        }
        Ok(same)
    }

    /// No server remembers the names that have changed, so all keys are listed.
    async fn catch_up(&mut self, same: &HashSet<String>) -> Result<()> {
        let began = Instant::now();
        self.send_or_hold(self.erased().await?).await?;
        let buckets = Vec::from_iter(self.buckets.keys().cloned());
        for bucket in &buckets {
            self.send_prefix(bucket, "", !same.contains(bucket)).await?;
        }
        self.check_history(&buckets).await?;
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
        let (mut listing, mut is_known) = (self.listing(bucket, prefix, in_root, 1000), false);
        let after = self.after_in(bucket);
        while let Some(mut changes) = listing.next(&self.client).await? {
            is_known |= !changes.is_empty();
            changes.retain(|change| change.stamp > after);
            self.send_or_hold(changes).await?;
        }
        Ok(is_known)
    }

    /// The stamp after which the changes of a bucket are still to be sent.
    fn after_in(&self, bucket: &str) -> u64 {
        let rules = self.buckets.get(bucket).into_iter().flat_map(|it| &it.rules);
        rules
            .map(|rule| rule.since)
            .min()
            .unwrap_or(u64::MAX)
            .max(self.after())
    }

    /// Notes a loss unless the history has had all removals that were looked for in these buckets.
    async fn check_history(&self, buckets: &[String]) -> Result<()> {
        if !buckets.is_empty() {
            let past = self.client.snapshots().await?;
            for bucket in buckets
                .iter()
                .filter(|it| self.after_in(it) < past.horizon.max(past.latest_horizon))
            {
                self.target.note_loss(
                    bucket,
                    "their history has expired (history.keep, or space was short)",
                );
            }
        }
        Ok(())
    }

    /// Sends what these paths mean.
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
                self.target.note_loss(path, "it was deleted forever");
            }
        }
        let own = &*self;
        let meanings = stream::iter(of_keys)
            .map(|changed| own.meaning_of(changed).boxed())
            .buffered(AT_ONCE);
        let (mut changes, mut prefixes) = (BTreeMap::new(), Vec::<(Name, bool)>::new());
        changes.extend(erased.into_iter().map(|change| (name_of(&change), change)));
        for found in meanings.try_concat().await? {
            match found {
                Found::Key(change) => drop(changes.insert(name_of(&change), *change)),
                Found::Prefix(name, had_content) => prefixes.push((name, had_content)),
            }
        }
        self.send_or_hold(changes.into_values().collect()).await?;
        for ((bucket, prefix), had_content) in prefixes {
            if !self.send_prefix(&bucket, &prefix, false).await? && had_content {
                self.target
                    .note_loss(&bucket, &format!("the folder {prefix} was deleted forever"));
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

    async fn send_or_hold(&mut self, mut changes: Vec<Change>) -> Result<()> {
        let is_wanted = |it: &Change| {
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
            // The attributes of a file can have 64 KiB.
            change.node.iter_mut().for_each(|node| node.extended.clear());
            let since = Instant::now();
            self.waiting.insert(
                name_of(&change),
                Waiting {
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

    /// Sends the files that are complete.
    async fn release(&mut self) -> Result<()> {
        let (own, now) = (&*self, Instant::now());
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
        let (mut complete, mut outdated) = (Vec::new(), Vec::new());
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
                // The watch will name it again.
                Some(node) if node.kind() == Kind::File && !is_same(&node) => outdated.push(name),
                None => outdated.push(name),
                // It may have got its checksum meanwhile, and with it another ETag.
                Some(node) if is_same(&node) => complete.push(Change {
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

    /// Returns when all have arrived. No two are about one key.
    async fn send(&mut self, changes: &[Change]) -> Result<()> {
        let own = &*self;
        let sent = Vec::from_iter(changes.iter().map(|change| own.send_one(change).boxed()));
        stream::iter(sent)
            .buffer_unordered(AT_ONCE)
            .try_collect::<()>()
            .await?;
        self.has_sent |= !changes.is_empty();
        let room = MAX_AHEAD.saturating_sub(self.ahead.len());
        self.ahead
            .extend(changes.iter().take(room).map(|it| (name_of(it), it.stamp)));
        Ok(())
    }

    async fn send_one(&self, change: &Change) -> Result<()> {
        let Some(bucket) = self.buckets.get(&change.bucket) else {
            return Ok(());
        };
        let marker = match (&change.node, Versioning::of(&bucket.node)) {
            (Some(_), _) | (None, Versioning::Never) => None,
            (None, Versioning::Enabled | Versioning::Suspended) => self.marker_of(change).await?,
        };
        let event = match (&change.node, &marker) {
            (Some(_), _) => CREATED,
            (None, Some(_)) => MARKED,
            (None, None) => DELETED,
        };
        if let Some(rule) = bucket
            .rules
            .iter()
            .find(|rule| rule.sends(event, &change.key, change.stamp))
        {
            self.target
                .deliver(message::of(
                    change,
                    event,
                    marker.as_deref(),
                    &rule.id,
                    self.region,
                ))
                .await;
        }
        Ok(())
    }

    /// The id of the delete marker that a removal has made.
    async fn marker_of(&self, change: &Change) -> Result<Option<String>> {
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
        Ok(newest
            .filter(|it| it.key == change.key && it.node.is_none())
            .map(|it| it.id))
    }
}
