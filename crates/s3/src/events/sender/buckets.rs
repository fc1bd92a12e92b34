//! Keeps track of the buckets' rules for one target.
//!
//! Invariant: a rule causes events only for the changes between its creation and its removal.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use minfs_client::{Kind, Moment, Node, Result};

use super::{STORE_EVERY, Sender};
use crate::events::rules::{self, COMPLETED, CREATED, DELETED, MARKED, Rule};

/// Refused events outlive their rule by this long, because MinIO's client `mc` changes a rule by removing it and adding
/// another one.
const GRACE: Duration = Duration::from_secs(10);

/// A bucket that has rules for the target, or had rules whose events may still be due.
pub(super) struct Bucket {
    pub node: Node,
    /// The present rules, followed by the removed ones.
    pub rules: Vec<Rule>,
    pub is_present: bool,
}

impl Sender<'_> {
    /// Updates the known rules of a bucket from its directory `node`. `is_present` is false if `node` comes from the
    /// history.
    pub(super) fn note_bucket(&mut self, node: Node, is_present: bool) {
        if node.kind() != Kind::Directory || !self.target.takes(&node.name) {
            return;
        }
        let mut rules = rules::of(&node);
        rules.retain(|rule| rule.target_name() == self.target.name);
        if let Some(old) = self.buckets.get_mut(&node.name) {
            if old.node.inode != node.inode {
                // Another directory has replaced the bucket. The removals of the old bucket's keys must still be sent.
                old.rules
                    .iter_mut()
                    .for_each(|rule| rule.events.retain(|name| name.contains("ObjectRemoved")));
                if rules.is_empty() {
                    old.is_present = false;
                    return;
                }
            } else if node.version < old.node.version {
                return;
            }
            old.rules.retain(|rule| !rules.contains(rule));
            for rule in old.rules.iter_mut().filter(|rule| rule.until.is_none()) {
                rule.until = Some(node.version);
                self.edited.insert(node.name.clone(), Instant::now());
                self.store_due = self.store_due.min(Instant::now() + STORE_EVERY.0);
            }
            rules.append(&mut old.rules);
        }
        if !rules.is_empty() {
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

    /// Reads the rules of all buckets, both at the cursor and at present. Returns the names of the buckets whose
    /// directory has not been replaced in between.
    pub(super) async fn read_buckets(&mut self) -> Result<HashSet<String>> {
        let after = self.after();
        let mut same = HashSet::new();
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
            .deleted_names(self.root())
            .await?
            .into_iter()
            .filter(|it| it.until > after);
        for node in then.into_iter().chain(deleted.filter_map(|it| it.node)) {
            self.note_bucket(node, false);
        }
        for node in self.client.list(self.root()).await? {
            same.extend((inodes.get(&node.name) == Some(&node.inode)).then(|| node.name.clone()));
            // The versions in between say when each rule was removed.
            if node.version > after && (self.buckets.contains_key(&node.name) || !rules::of(&node).is_empty())
            {
                let versions = match self
                    .client
                    .newest_versions(&self.session.bucket_path(&node.name), 100)
                    .await
                {
                    Err(error) if error.is_user_mistake() => Vec::new(),
                    versions => versions?,
                };
                for earlier in versions.into_iter().filter_map(|it| it.node) {
                    if earlier.inode == node.inode && (after..node.version).contains(&earlier.version) {
                        self.note_bucket(earlier, true);
                    }
                }
            }
            self.note_bucket(node, true);
        }
        Ok(same)
    }

    /// Forgets the removed rules whose changes up to the stamp `queued` are all in the outbox, and ends the refused
    /// events of removed rules.
    pub(super) fn tidy_rules(&mut self, queued: u64) {
        let outbox = &self.target.outbox;
        for (name, _) in self.edited.iter().filter(|(_, at)| at.elapsed() >= GRACE) {
            let rules = self.buckets.get(name).into_iter().flat_map(|it| &it.rules);
            let present = Vec::from_iter(rules.filter(|rule| rule.until.is_none()));
            let ended = outbox.end_without_rule(name, |key, message| {
                let is_removal = String::from_utf8_lossy(message).contains("ObjectRemoved:");
                let events = if is_removal {
                    [DELETED, MARKED]
                } else {
                    [CREATED, COMPLETED]
                };
                present
                    .iter()
                    .any(|rule| rule.is_about(key) && events.iter().any(|event| rule.selects(event)))
            });
            if ended > 0 {
                log::info!(
                    "{ended} refused events of {name} for {} have ended with their rule",
                    self.target.name
                );
                if present.is_empty() {
                    self.backlogs.remove(name);
                }
                if let Some(bucket) = self.buckets.get_mut(name) {
                    bucket.rules.retain(|rule| rule.until.is_none());
                }
            }
        }
        self.edited
            .retain(|name, at| at.elapsed() < GRACE || outbox.has_events_of(name));
        self.buckets.retain(|_, bucket| {
            bucket
                .rules
                .retain(|rule| rule.until.is_none_or(|until| until > queued));
            !bucket.rules.is_empty()
        });
    }
}
