//! Plans the changes that make a bucket match its description in the file for `minfs apply`. The changes pass the same
//! checks as S3 requests. This module only computes the steps, and sends no request.

use std::collections::BTreeSet;

use minfs_client::proto::admin::Webhook;
use minfs_client::proto::objects::object_keys::{LIFECYCLE, NOTIFICATION};
use minfs_client::proto::v1::BucketLock;
use minfs_client::{AttributeChange, Node, Operation};
use minfs_daemon::settings::yaml::Document;
use serde::Serialize;
use serde_json::Value;

pub use crate::events::rules::Rule as Notification;
use crate::events::{rules, targets::is_listed};
use crate::policy::access::AccessDocument;
use crate::policy::actions::Action;
use crate::policy::document::Policy;
pub use crate::policy::quirks::Quirk;
use crate::store::directories::set_attributes;
use crate::store::settings::packed_rules::PackedRules;
use crate::store::settings::rules::{Expiration, Filter, MAX_RULES, RawRules, as_rfc3339};
use crate::store::settings::{BucketSettings, Versioning};
use crate::store::{access, buckets};

/// The desired settings of a bucket. A field is `None` if the file does not mention that setting.
#[derive(Debug, Default)]
pub struct Wanted {
    /// Whether versioning is enabled. `false` suspends versioning if it is currently enabled.
    pub versioning: Option<bool>,
    /// Whether object lock is enabled. Enabling it also enables versioning.
    pub object_lock: Option<bool>,
    /// The JSON of `aws s3api put-bucket-lifecycle-configuration`, or its list of rules.
    pub lifecycle: Option<Value>,
    /// The JSON of a bucket policy.
    pub policy: Option<Value>,
    /// The notification rules, which select the events that the bucket sends.
    pub notifications: Option<Vec<Notification>>,
}

/// The S3 actions to which a user is limited in one bucket. The list `["*"]` ends the limit, and is `None`.
#[derive(Debug, serde::Deserialize)]
#[serde(try_from = "Vec<String>")]
pub struct ActionList(pub Option<String>);

impl TryFrom<Vec<String>> for ActionList {
    type Error = String;

    fn try_from(typed: Vec<String>) -> Result<Self, String> {
        let mut names = BTreeSet::new();
        for name in typed.iter().map(|name| name.trim_start_matches("s3:")) {
            match Action::ALL
                .iter()
                .find(|(_, known, _)| known.eq_ignore_ascii_case(name))
            {
                Some((_, known, _)) => names.insert(*known),
                None if name == "*" => return Ok(ActionList(None)),
                None => return Err(format!("S3 has no action {name}")),
            };
        }
        Ok(ActionList(Some(Vec::from_iter(names).join(" "))))
    }
}

/// The current state of a bucket and its cluster, with which a [`Wanted`] is compared.
#[derive(Clone, Copy)]
pub struct Present<'a> {
    /// The path of the bucket.
    pub path: &'a str,
    /// The bucket's directory, or a default `Node` if the bucket does not exist yet.
    pub node: &'a Node,
    /// Returns whether a user with the given name will exist once the file has been applied.
    pub is_user: &'a (dyn Fn(&str) -> bool + Sync),
    /// The configured webhooks. If `None`, they are unknown, and the targets of notification rules are not checked.
    pub webhooks: Option<&'a [Webhook]>,
    /// The stamp of the cluster's latest change.
    pub now: u64,
}

/// One change of a setting.
#[derive(Debug)]
pub struct Step {
    /// A human-readable description of the change.
    pub what: String,
    /// Whether the step removes a setting because the file does not mention it.
    pub prunes: bool,
    /// The operations that make the change. They must be applied together.
    pub operations: Vec<Operation>,
}

/// Parses a YAML boolean such as `yes` or `off`. Returns `None` for any other word.
pub fn truth(word: &str) -> Option<bool> {
    match word.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

/// Recursively converts each string in `value` that `read` can parse. All other values stay unchanged, and the later
/// validation refuses them if they are wrong.
fn converted(value: &Value, read: fn(&str) -> Option<Value>) -> Value {
    match value {
        Value::String(word) => read(word).unwrap_or_else(|| value.clone()),
        Value::Array(all) => all.iter().map(|value| converted(value, read)).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), converted(value, read)))
            .collect(),
        other => other.clone(),
    }
}

/// Converts strings such as `"yes"` to booleans, for a field that expects booleans.
fn as_truth(value: &Value) -> Value {
    converted(value, |word| truth(word).map(Value::from))
}

/// Converts strings to integers, for a field that expects integers. The YAML forms `1_000` and `0x10` are accepted too.
fn as_number(value: &Value) -> Value {
    converted(value, |word| {
        let number = word
            .trim()
            .parse::<i64>()
            .or_else(|_| Document::new(word).parse());
        number.ok().map(Value::from)
    })
}

/// Converts a policy from the file to its stored form. Strings become booleans only under the operators `Bool` and
/// `Null`, and numbers only under `Numeric…` and `Date…`.
fn stored_policy(typed: &Value) -> Value {
    let field = |(name, value): (&String, &Value)| {
        let value = match name.rsplit(':').next() {
            Some("Bool" | "BoolIfExists" | "Null") if value.is_object() => as_truth(value),
            Some(operator)
                if value.is_object() && ["Numeric", "Date"].iter().any(|it| operator.starts_with(it)) =>
            {
                as_number(value)
            }
            _ if name == "Sid" && (value.is_number() || value.is_boolean()) => value.to_string().into(),
            _ => stored_policy(value),
        };
        (name.clone(), value)
    };
    match typed {
        Value::Object(fields) => fields.iter().map(field).collect(),
        Value::Array(all) => all.iter().map(stored_policy).collect(),
        other => other.clone(),
    }
}

/// Converts lifecycle rules to their stored form, which uses the field names of s3s: `NoncurrentDays` becomes
/// `noncurrent_days`. Each value is converted to the type of its field.
fn in_stored_form(value: &Value) -> Value {
    let field = |(name, value): (&String, &Value)| {
        let mut stored = String::new();
        for (before, letter) in ['_'].into_iter().chain(name.chars()).zip(name.chars()) {
            stored.extend((letter.is_uppercase() && before.is_lowercase()).then_some('_'));
            stored.push(letter.to_ascii_lowercase());
        }
        let value = match (stored.as_str(), value) {
            _ if takes_number(name) => as_number(value),
            ("expired_object_delete_marker" | "expired_object_all_versions", _) => as_truth(value),
            ("id" | "prefix" | "key" | "value", Value::Bool(_) | Value::Number(_)) => {
                value.to_string().into()
            }
            ("date", Value::String(date)) => as_rfc3339(date).into(),
            _ => in_stored_form(value),
        };
        (stored, value)
    };
    match value {
        Value::Object(fields) => Value::Object(fields.iter().map(field).collect()),
        Value::Array(all) => all.iter().map(in_stored_form).collect(),
        other => other.clone(),
    }
}

/// Returns whether the lifecycle field `name` takes a number.
fn takes_number(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "");
    name.contains("days") || name.starts_with("objectsize") || name.starts_with("newer")
}

/// Returns an error message for the first field that has no value, or that must be a number but is not. A value is
/// easily lost: YAML reads `Prefix: #tmp/` as an empty field followed by a comment.
fn wrong_field(value: &Value) -> Option<String> {
    match value {
        Value::Object(fields) => fields.iter().find_map(|(name, value)| match value {
            Value::Null => Some(format!("{name} has no value")),
            _ if takes_number(name) && !as_number(value).is_i64() => {
                Some(format!("{name} is a whole number, and not {value}"))
            }
            _ => wrong_field(value),
        }),
        Value::Array(all) => all.iter().find_map(wrong_field),
        _ => None,
    }
}

fn lifecycle_of(typed: &Value) -> Result<Option<RawRules>, String> {
    // An empty field must be an error, because a rule that has lost its filter would delete all objects.
    if let Some(why) = wrong_field(typed) {
        return Err(why);
    }
    let rules = match in_stored_form(typed) {
        Value::Object(mut fields) => {
            // Ignore this field. `get-bucket-lifecycle-configuration` prints it, but it matters only for storage class
            // transitions.
            fields.remove("transition_default_minimum_object_size");
            fields
                .remove("rules")
                .filter(|_| fields.is_empty())
                .ok_or("it must have Rules, and nothing else")?
        }
        rules => rules,
    };
    let rules = serde_json::from_value(rules).map_err(|why| why.to_string())?;
    let mut lifecycle = RawRules {
        rules,
        ..RawRules::default()
    };
    if lifecycle.rules.len() > MAX_RULES {
        return Err(format!("it can have {MAX_RULES} rules"));
    }
    let mut numbers = 1..;
    lifecycle
        .complete(|| format!("rule-{}", numbers.next().unwrap_or(0)))
        .map_err(|why| why.to_string())?;
    Ok(Some(lifecycle).filter(|it| !it.rules.is_empty()))
}

impl Present<'_> {
    fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the step that sets or removes an extended attribute, or `None` if the attribute already has that value.
    fn attribute<T: Serialize>(
        &self,
        what: &str,
        name: &str,
        value: Option<T>,
        is_named: bool,
    ) -> Option<Step> {
        let value = value.and_then(|value| serde_json::to_vec(&value).ok());
        let mut change = AttributeChange::default();
        match value.clone() {
            _ if value.as_ref() == self.node.extended.get(name) => return None,
            Some(value) => drop(change.set_extended.insert(name.to_owned(), value)),
            None => change.remove_extended.push(name.to_owned()),
        }
        Some(Step {
            what: format!("{} the {what}", if value.is_some() { "set" } else { "remove" }),
            prunes: !is_named,
            operations: vec![set_attributes(self.path, change)],
        })
    }

    /// Returns the step after which the bucket has exactly these `quirks`, and the bucket as it is then. Returns `None` if
    /// nothing must change.
    ///
    /// # Errors
    /// Fails if the bucket's access settings cannot be read.
    pub fn like_minio(&self, quirks: &BTreeSet<Quirk>) -> Result<Option<(Step, Node)>, String> {
        let what = format!("set like_minio to {}", serde_json::json!(quirks));
        self.change_access(what, |stored| stored.like_minio.clone_from(quirks))
    }

    /// Returns the step that turns the setting `history_as_versions` on or off, as [`Present::like_minio`] does.
    ///
    /// # Errors
    /// Fails if the bucket's access settings cannot be read.
    pub fn history_as_versions(&self, is_on: bool) -> Result<Option<(Step, Node)>, String> {
        let what = format!("set history_as_versions to {is_on}");
        self.change_access(what, |stored| stored.history_as_versions = is_on)
    }

    fn change_access(
        &self,
        what: String,
        change: impl FnOnce(&mut AccessDocument),
    ) -> Result<Option<(Step, Node)>, String> {
        let before = self.stored_access()?;
        let mut stored = before.clone();
        change(&mut stored);
        if stored == before {
            return Ok(None);
        }
        let step = Step {
            what,
            prunes: false,
            operations: vec![access::configuration(self.path, &stored)],
        };
        let changed = Node {
            access: stored.bytes(),
            ..self.node.clone()
        };
        Ok(Some((step, changed)))
    }

    fn stored_access(&self) -> Result<AccessDocument, &'static str> {
        AccessDocument::of(&self.node.access)
            .ok_or("its access settings cannot be read; is a restore under way?")
    }

    /// Returns the step that sets or removes the bucket policy, or `None` if the bucket already has the desired policy.
    ///
    /// # Errors
    /// Fails if the policy is invalid, or if the bucket's other settings do not permit it.
    pub fn policy(&self, typed: Option<&Value>) -> Result<Option<Step>, String> {
        let wanted = typed.map(stored_policy);
        let wanted = wanted.as_ref();
        let mut stored = self.stored_access()?;
        let old = stored
            .policy
            .as_deref()
            .map(|text| serde_json::from_str::<Value>(text).unwrap_or_default());
        // Do not validate an unchanged policy again, because a user that it names may have been deleted since.
        // Normalize the old policy for the comparison, because release 0.5.0 stored `"false"` as a string.
        if old.as_ref().map(stored_policy).as_ref() == wanted {
            return Ok(None);
        }
        stored.policy = wanted.map(Value::to_string);
        let mut what = "remove the policy";
        if let Some(text) = &stored.policy {
            let policy = Policy::new(text, Some(self.name()))?;
            if let Some(name) = policy.users().find(|name| !(self.is_user)(name)) {
                return Err(format!("the principal {name} is no user"));
            }
            if policy.is_public() && stored.block().block_public_policy {
                return Err(
                    "it is public, and the public access block of the bucket has BlockPublicPolicy"
                        .to_owned(),
                );
            }
            what = if policy.is_public() {
                "set a public policy"
            } else {
                "set the policy"
            };
        }
        Ok(Some(Step {
            what: what.to_owned(),
            prunes: wanted.is_none(),
            operations: vec![access::configuration(self.path, &stored)],
        }))
    }

    fn notifications(&self, wanted: Option<&Vec<Notification>>) -> Result<Option<Step>, String> {
        let mut new = wanted.cloned().unwrap_or_default();
        for rule in &mut new {
            let takes_it =
                |it: &Webhook| it.name == rule.target_name() && is_listed(self.name(), &it.buckets);
            if self.webhooks.is_some_and(|all| !all.iter().any(takes_it)) {
                return Err(format!(
                    "there is no webhook {:?} for this bucket (--webhooks)",
                    rule.target
                ));
            }
            if rule.events.is_empty() {
                rule.events = vec!["s3:ObjectCreated:*".to_owned(), "s3:ObjectRemoved:*".to_owned()];
            }
        }
        let new =
            Some(rules::completed(new, &rules::of(self.node), self.now)?).filter(|rules| !rules.is_empty());
        Ok(self.attribute("notifications", NOTIFICATION, new, wanted.is_some()))
    }
}

impl Wanted {
    /// Returns the steps that give the bucket these settings, in the order in which to apply them. The step for the
    /// [policy](Present::policy) is not included.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or cannot be applied to this bucket. The message begins with the name of the
    /// setting.
    pub fn steps(&self, present: Present<'_>) -> Result<Vec<Step>, String> {
        let settings = BucketSettings::of(present.node);
        let mut steps = Vec::new();
        let mut add = |what: &str, operations| {
            steps.push(Step {
                what: what.to_owned(),
                prunes: false,
                operations,
            })
        };
        let has_lock = settings.has_object_lock || self.object_lock == Some(true);
        if has_lock && (self.object_lock == Some(false) || self.versioning == Some(false)) {
            return Err("object_lock: once it is on, it and versioning stay on".to_owned());
        }
        match (self.versioning.or(has_lock.then_some(true)), settings.versioning) {
            (Some(true), Versioning::Never | Versioning::Suspended) => {
                add("enable versioning", buckets::versioning_steps(present.path, true))
            }
            (Some(false), Versioning::Enabled) => add(
                "suspend versioning",
                buckets::versioning_steps(present.path, false),
            ),
            _ => (),
        }
        if has_lock && !settings.has_object_lock {
            add(
                "enable object lock",
                vec![buckets::lock_configuration(present.path, BucketLock::default())],
            );
        }
        let lifecycle = self
            .lifecycle
            .as_ref()
            .map_or(Ok(None), lifecycle_of)
            .map_err(|why| format!("lifecycle: {why}"))?;
        let rules = lifecycle
            .iter()
            .flat_map(|it| &it.rules)
            .filter_map(|rule| rule.checked().ok());
        let mut expiries = rules
            .filter(|it| it.is_enabled && it.filter == Filter::default())
            .filter_map(|it| it.expiration);
        let what = if expiries.any(|it| it != Expiration::ExpiredDeleteMarker) {
            "lifecycle rules, by which ALL objects expire"
        } else {
            "lifecycle rules"
        };
        steps.extend(present.attribute(
            what,
            LIFECYCLE,
            lifecycle.map(PackedRules::of),
            self.lifecycle.is_some(),
        ));
        steps.extend(
            present
                .notifications(self.notifications.as_ref())
                .map_err(|why| format!("notifications: {why}"))?,
        );
        Ok(steps)
    }
}
