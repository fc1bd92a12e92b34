//! The rules that select which events a bucket sends. They are stored as JSON in an extended attribute of the bucket's
//! directory.
//!
//! Anyone with write access to the bucket can store any rule in that attribute. So the sender checks again whether the
//! target accepts events from the bucket.

use minfs_client::Node;
use minfs_client::proto::objects::object_keys::{MAX_KEY_BYTES, NOTIFICATION};
use serde::{Deserialize, Serialize};

pub(crate) const CREATED: &str = "ObjectCreated:Put";
pub(crate) const COMPLETED: &str = "ObjectCreated:CompleteMultipartUpload";
pub(crate) const DELETED: &str = "ObjectRemoved:Delete";
pub(crate) const MARKED: &str = "ObjectRemoved:DeleteMarkerCreated";

/// The maximum number of notification rules of a bucket, as in AWS.
const MAX_RULES: usize = 100;

/// One notification rule of a bucket. The field names are part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rule {
    pub(crate) id: String,
    /// The name of a webhook, or an ARN as the client has written it.
    pub(crate) target: String,
    pub(crate) events: Vec<String>,
    pub(crate) prefix: String,
    pub(crate) suffix: String,
    /// A stamp from just before the rule was created. The rule applies only to later changes.
    pub(crate) since: u64,
    /// If the rule was removed, the stamp of that change. A sender keeps such a rule for the changes up to it.
    #[serde(skip)]
    pub(crate) until: Option<u64>,
}

/// Returns the events that an event name in a rule selects. The metadata does not distinguish a put from a copy, so
/// both names select the same event.
fn meant_by(name: &str) -> &'static [&'static str] {
    match name.strip_prefix("s3:").and_then(|name| name.split_once(':')) {
        Some(("ObjectCreated", "*" | "Put" | "Post" | "Copy")) => &[CREATED],
        Some(("ObjectCreated", "CompleteMultipartUpload")) => &[COMPLETED],
        Some(("ObjectRemoved", "*")) => &[DELETED, MARKED],
        Some(("ObjectRemoved", "Delete")) => &[DELETED],
        Some(("ObjectRemoved", "DeleteMarkerCreated")) => &[MARKED],
        _ => &[],
    }
}

impl Rule {
    /// Returns the webhook's name. For an ARN, that is `NAME` in `arn:minio:sqs::NAME:webhook` or
    /// `arn:aws:sqs:REGION:ACCOUNT:NAME`.
    pub(crate) fn target_name(&self) -> &str {
        match Vec::from_iter(self.target.split(':'))[..] {
            ["arn", partition, "sqs", _, name, "webhook"] if !partition.starts_with("aws") => name,
            ["arn", _, "sqs", _, _, name] => name,
            _ => &self.target,
        }
    }

    /// Returns whether this rule selects `event` for a change of `key` at `stamp`.
    pub(crate) fn sends(&self, event: &str, key: &str, stamp: u64) -> bool {
        self.is_about(key)
            && stamp > self.since
            && self.until.is_none_or(|until| stamp <= until)
            && self.selects(event)
    }

    pub(crate) fn selects(&self, event: &str) -> bool {
        self.events.iter().any(|name| meant_by(name).contains(&event))
    }

    /// Returns whether this rule selects every event that `other` selects.
    fn covers(&self, other: &Rule) -> bool {
        self.target_name() == other.target_name()
            && other.prefix.starts_with(&self.prefix)
            && other.suffix.ends_with(&self.suffix)
            && other
                .events
                .iter()
                .flat_map(|name| meant_by(name))
                .all(|event| self.selects(event))
    }

    pub(crate) fn is_about(&self, key: &str) -> bool {
        key.starts_with(&self.prefix) && key.ends_with(&self.suffix)
    }
}

pub(crate) fn of(bucket: &Node) -> Vec<Rule> {
    let stored = bucket
        .extended
        .get(NOTIFICATION)
        .and_then(|json| serde_json::from_slice(json).ok());
    stored.unwrap_or_default()
}

/// Validates the rules that replace `old`, and fills in their missing ids and their `since` stamps. `now` is the stamp
/// of the latest change.
pub(crate) fn completed(mut rules: Vec<Rule>, old: &[Rule], now: u64) -> Result<Vec<Rule>, String> {
    if rules.len() > MAX_RULES {
        return Err(format!("a bucket can have {MAX_RULES} rules for events"));
    }
    let mut ids = Vec::from_iter(rules.iter().map(|rule| rule.id.clone()));
    for (index, rule) in rules.iter_mut().enumerate() {
        if let Some(name) = rule.events.iter().find(|name| meant_by(name).is_empty()) {
            return Err(format!(
                "MinFS does not send {name:.80}, but only s3:ObjectCreated:* and s3:ObjectRemoved:* (mc: --event put,delete)"
            ));
        }
        let has = |name: &str| {
            rule.events
                .iter()
                .any(|it| it.strip_prefix("s3:ObjectCreated:") == Some(name))
        };
        // Accept a rule that is already stored, because `minfs apply` submits the stored rules again at each start.
        let is_stored = old
            .iter()
            .any(|it| it.events == rule.events && it.target == rule.target);
        if (has("Copy") || has("Post")) && !has("Put") && !has("*") && !is_stored {
            return Err("MinFS cannot tell a copy or a form from a put, so this rule would match every new object: use s3:ObjectCreated:*".to_owned());
        }
        if rule.events.is_empty() || rule.target.is_empty() {
            return Err("a rule for events needs a target and an event".to_owned());
        }
        if rule.prefix.len().max(rule.suffix.len()) > MAX_KEY_BYTES || rule.id.len() > 255 {
            return Err("the id, the prefix or the suffix of a rule for events is too long".to_owned());
        }
        if rule.id.is_empty() {
            rule.id = (index + 1..)
                .map(|number| format!("rule-{number}"))
                .find(|id| !ids.contains(id))
                .unwrap_or_default();
            ids[index].clone_from(&rule.id);
        } else if ids[..index].contains(&rule.id) {
            return Err(format!("two rules for events have the id {:?}", rule.id));
        }
        // A rule that selects nothing new continues the old rule, so that its pending events are still sent.
        let earlier = old.iter().filter(|it| it.covers(rule));
        rule.since = earlier.map(|it| it.since).min().unwrap_or(now);
    }
    Ok(rules)
}
