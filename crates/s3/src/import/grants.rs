//! Translates the policies of one of MinIO's users into grants.
//!
//! A grant gives a right on a whole directory, so it is much coarser than a policy. Invariant: a right is granted only if
//! the policies deny none of its actions anywhere in the directory. The actions that they do not allow in the whole
//! directory are withheld by a list of allowed actions, which is stored with the user.
//!
//! That list applies to a whole bucket. So a right that lacks one of its [main actions](MAIN) is granted last, and only if
//! it takes no action away from another folder.

use std::collections::{BTreeMap, BTreeSet};

use minfs_client::proto::admin::Right;
use minfs_client::proto::objects::object_keys::{is_bucket_name, path_of};
use serde_json::Value;

use crate::policy::actions::{Action, Subject};
use crate::policy::document::{ARN, list_of};
use crate::policy::pattern::{Pattern, Syntax};

/// The actions that reveal, change or delete content. The right to administer needs all actions.
const MAIN: [Action; 4] = [
    Action::GetObject,
    Action::ListBucket,
    Action::PutObject,
    Action::DeleteObject,
];

/// Lets the report name a lost `CreateBucket`. [`Action`] has no variant for it, so `DeleteBucket`, which needs the same
/// right, stands in.
const CREATE: (Action, &str, Subject) = (Action::DeleteBucket, "CreateBucket", Subject::Bucket);

/// The policies that apply to one key.
pub(super) struct Policies<'a> {
    /// The value of `${aws:username}`.
    pub(super) user: &'a str,
    /// Sets of statements. An action must be allowed by each set, as by a service account's policy and by its parent's.
    pub(super) sets: Vec<Vec<&'a Value>>,
}

/// The result of a translation.
#[derive(Default)]
pub(super) struct Translation {
    /// The rights, by path below the buckets' directory.
    pub(super) grants: BTreeMap<String, Right>,
    /// Descriptions of what the policies allow, and the grants do not.
    pub(super) lost: BTreeSet<String>,
    /// The allowed actions, for each bucket in which the grants would allow more.
    pub(super) actions: BTreeMap<String, Vec<&'static str>>,
}

fn matches(pattern: &str, text: &str) -> bool {
    Pattern::new(
        pattern,
        Syntax {
            wildcards: true,
            variables: false,
        },
    )
    .is_ok_and(|it| it.matches(text, None))
}

/// Returns whether `pattern` matches every text that begins with `prefix`.
fn covers(pattern: &str, prefix: &str) -> bool {
    pattern.ends_with('*') && !pattern.contains("${") && matches(pattern, prefix)
}

/// Returns the part of `pattern` before its first wildcard or variable.
fn fixed(pattern: &str) -> &str {
    pattern.split(['*', '?', '$']).next().unwrap_or_default()
}

fn names(statement: &Value, action: &str) -> bool {
    let action = format!("s3:{action}").to_ascii_lowercase();
    let has = |field: &Value| {
        list_of(field)
            .iter()
            .filter_map(Value::as_str)
            .any(|it| matches(&it.to_ascii_lowercase(), &action))
    };
    has(&statement["Action"]) || statement.get("NotAction").is_some_and(|others| !has(others))
}

/// Adds the right at `place`, unless `rights` give it there already.
fn add_right(rights: &mut BTreeMap<String, Right>, place: &str, right: Option<Right>) {
    let covers = |right: &Right| {
        rights
            .iter()
            .any(|(above, given)| place.starts_with(above) && given >= right)
    };
    if let Some(right) = right.filter(|right| !covers(right)) {
        rights.insert(place.to_owned(), right);
    }
}

// In these functions, a *place* is `bucket/`, `bucket/folder/`, or the empty text for all buckets.
impl Policies<'_> {
    fn texts(&self, field: &Value) -> Vec<String> {
        let texts = list_of(field).iter().filter_map(Value::as_str);
        let user = Some(self.user)
            .filter(|name| !name.contains(['*', '?']))
            .unwrap_or("${}");
        texts
            .map(|text| text.trim_start_matches(ARN).replace("${aws:username}", user))
            .collect()
    }

    fn allows(
        &self,
        statement: &Value,
        (action, name, subject): (Action, &str, Subject),
        place: &str,
    ) -> bool {
        let (bucket, folder) = place.split_once('/').unwrap_or_default();
        // MinIO also lets `bucket/*` stand for the bucket itself.
        let is_meant = |resource: &String| match subject {
            Subject::Bucket if !place.is_empty() => {
                matches(resource, bucket) || matches(resource, &format!("{bucket}/"))
            }
            Subject::Bucket | Subject::Object => covers(resource, place),
        };
        let conditions = statement["Condition"].as_object().into_iter().flatten();
        let mut conditions = conditions.flat_map(|(operator, keys)| {
            keys.as_object()
                .into_iter()
                .flatten()
                .map(move |it| (operator, it))
        });
        let always_hold = conditions.all(|(operator, (key, values))| {
            let is_prefix =
                action.in_minio() == Action::ListBucket && operator == "StringLike" && key == "s3:prefix";
            is_prefix && self.texts(values).iter().any(|prefix| covers(prefix, folder))
        });
        statement["Effect"] == "Allow"
            && (names(statement, name) || names(statement, action.in_minio().name()))
            && always_hold
            && self.texts(&statement["Resource"]).iter().any(is_meant)
    }

    /// Returns whether `statement` may apply to `action` somewhere in `place`.
    fn touches(&self, statement: &Value, action: &str, place: &str) -> bool {
        let overlaps = |resource: &String| {
            let begin = if fixed(resource) == resource {
                format!("{}/", resource.trim_end_matches('/'))
            } else {
                fixed(resource).to_owned()
            };
            begin.starts_with(place) || place.starts_with(&begin)
        };
        let resources = self.texts(&statement["Resource"]);
        names(statement, action) && (resources.is_empty() || resources.iter().any(overlaps))
    }

    fn is_allowed(&self, action: (Action, &str, Subject), place: &str) -> bool {
        self.sets
            .iter()
            .all(|set| set.iter().any(|it| self.allows(it, action, place)))
    }

    fn has_right(&self, right: Right, place: &str) -> bool {
        // To administer all buckets would include the users and the servers, and a folder has no settings.
        if right == Right::Administer && place.matches('/').count() != 1 {
            return false;
        }
        Action::ALL
            .iter()
            .filter(|(action, ..)| action.least_right() <= right)
            .all(|&action| {
                // A future bucket has no list of actions.
                let is_needed = right == Right::Administer || MAIN.contains(&action.0) || place.is_empty();
                (!is_needed || self.is_allowed(action, place)) && !self.may_deny(action.1, place)
            })
    }

    fn may_deny(&self, action: &str, place: &str) -> bool {
        let mut statements = self.sets.iter().flatten();
        statements.any(|it| it["Effect"] != "Allow" && self.touches(it, action, place))
    }

    /// Returns whether `right` gives a main action in `place`, and can be limited without a loss for the other `rights`.
    fn has_part_of(&self, right: Right, place: &str, rights: &BTreeMap<String, Right>) -> bool {
        let Some((bucket, _)) = place.split_once('/') else {
            return false;
        };
        let is_used_elsewhere = |action: (Action, &str, Subject)| {
            rights.iter().any(|(other, given)| {
                other.starts_with(&format!("{bucket}/"))
                    && action.0.least_right() <= *given
                    && self.is_allowed(action, other)
            })
        };
        let mut actions = Action::ALL
            .iter()
            .copied()
            .filter(|action| action.0.least_right() <= right);
        let is_gain = |action: (Action, &str, Subject)| {
            MAIN.contains(&action.0) && action.0.least_right() == right && self.is_allowed(action, place)
        };
        actions.clone().any(is_gain)
            && actions.all(|action| {
                !self.may_deny(action.1, place)
                    && (self.is_allowed(action, place) || !is_used_elsewhere(action))
            })
    }

    /// Returns the places that `resource` names as a whole. A wildcard in the bucket's name means each of `buckets`.
    fn places(resource: &str, buckets: &[String]) -> Vec<String> {
        let (name, key) = resource.split_once('/').unwrap_or((resource, "*"));
        let folder = match key.strip_suffix('*').filter(|folder| fixed(folder) == *folder) {
            Some("") => String::new(),
            Some(folder) => format!("{}/", folder.strip_suffix('/').unwrap_or(folder)),
            None => return Vec::new(),
        };
        let named = Some(name).filter(|name| is_bucket_name(name));
        let meant = buckets
            .iter()
            .map(String::as_str)
            .filter(|bucket| matches(name, bucket))
            .chain(named);
        meant
            .map(|bucket| format!("{bucket}/{folder}"))
            .chain((resource == "*").then(String::new))
            .collect()
    }

    /// `buckets` are the buckets of the source.
    pub(super) fn translate(&self, buckets: &[String]) -> Translation {
        let resources = self
            .sets
            .iter()
            .flatten()
            .flat_map(|it| self.texts(&it["Resource"]));
        let mut rights = BTreeMap::<String, Right>::new();
        let mut result = Translation::default();
        let places = BTreeSet::from_iter(resources.flat_map(|it| Self::places(&it, buckets)));
        for place in &places {
            let mut all = [Right::Administer, Right::Write, Right::Read].into_iter();
            add_right(
                &mut rights,
                place,
                all.find(|right| self.has_right(*right, place)),
            );
        }
        for place in &places {
            let mut all = [Right::Write, Right::Read].into_iter();
            let found = all.find(|right| self.has_part_of(*right, place, &rights));
            add_right(&mut rights, place, found);
        }
        for (place, right) in &rights {
            let path = place.strip_suffix('/').map(path_of).unwrap_or_default();
            result.grants.insert(path, *right);
        }
        for bucket in rights.keys().filter_map(|place| Some(place.split_once('/')?.0)) {
            self.limit_actions(bucket, &rights, &mut result);
        }
        for statement in self
            .sets
            .last()
            .into_iter()
            .flatten()
            .filter(|it| it["Effect"] == "Allow")
        {
            result.lost.extend(self.lost(statement, &rights));
        }
        result
    }

    /// Limits the user to the actions that the policies allow wherever `rights` allow them in `bucket`, unless those are
    /// all that `rights` allow. The limit holds for the whole bucket, so an action that only some folders allow is lost.
    fn limit_actions(&self, bucket: &str, rights: &BTreeMap<String, Right>, result: &mut Translation) {
        let inside = rights
            .iter()
            .filter(|(place, _)| place.starts_with(&format!("{bucket}/")));
        let mut allowed = Vec::new();
        let mut lost = Vec::new();
        let mut withholds = false;
        for &action in Action::ALL {
            let mut places = inside
                .clone()
                .filter(|(_, right)| action.0.least_right() <= **right)
                .peekable();
            if places.peek().is_none() {
                continue;
            }
            // Many clients ask for the location before anything else, and it reveals nothing.
            if action.0 == Action::GetBucketLocation
                || places.clone().all(|(place, _)| self.is_allowed(action, place))
            {
                allowed.push(action.1);
            } else {
                withholds = true;
                if places.any(|(place, _)| self.is_allowed(action, place)) {
                    lost.push(action.1);
                }
            }
        }
        if withholds {
            result.actions.insert(bucket.to_owned(), allowed);
        }
        if !lost.is_empty() {
            result
                .lost
                .insert(format!("{} in only a part of {bucket}", lost.join(", ")));
        }
    }

    /// Describes what `statement` allows beyond `rights`.
    fn lost(&self, statement: &Value, rights: &BTreeMap<String, Right>) -> Vec<String> {
        let mut lost = Vec::new();
        if self
            .texts(&statement["Action"])
            .iter()
            .any(|action| action.starts_with("admin:"))
        {
            lost.push("MinIO's admin API".to_owned());
        }
        if statement.get("NotResource").is_some() {
            lost.push("a statement with NotResource".to_owned());
        }
        let prefixes = ["StringLike", "StringEquals"]
            .map(|operator| self.texts(&statement["Condition"][operator]["s3:prefix"]))
            .concat();
        for resource in self.texts(&statement["Resource"]) {
            let is_bucket = is_bucket_name(&resource);
            let begin = if is_bucket {
                format!("{resource}/")
            } else {
                fixed(&resource).to_owned()
            };
            let is_lost = |&&(action, name, subject): &&(Action, &str, Subject)| {
                let is_granted = |wanted: &str| {
                    rights
                        .iter()
                        .any(|(place, right)| wanted.starts_with(place) && *right >= action.right())
                };
                let is_granted_for_prefixes = subject == Subject::Bucket
                    && !prefixes.is_empty()
                    && prefixes
                        .iter()
                        .all(|prefix| is_granted(&format!("{begin}{}", fixed(prefix))));
                let matters = MAIN.contains(&action)
                    || action != Action::GetBucketLocation
                        && self.texts(&statement["Action"]).contains(&format!("s3:{name}"));
                let was_held = self.sets.iter().all(|set| {
                    set.iter()
                        .any(|it| it["Effect"] == "Allow" && self.touches(it, name, &begin))
                });
                matters
                    && was_held
                    && !(is_bucket && subject == Subject::Object)
                    && names(statement, name)
                    && !is_granted(&begin)
                    && !is_granted_for_prefixes
            };
            let actions = Vec::from_iter(
                Action::ALL
                    .iter()
                    .chain([&CREATE])
                    .filter(is_lost)
                    .map(|(_, name, _)| *name),
            );
            if !actions.is_empty() {
                lost.push(format!("{} on all of {resource}", actions.join(", ")));
            }
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Translates statements of the form `EFFECT ACTION,… RESOURCE,…`. Returns the grants, and whether anything is lost.
    fn translated(sets: &[&[&str]]) -> (String, bool) {
        let statement = |text: &&str| {
            let words = Vec::from_iter(text.split(' '));
            let list = |at: usize, prefix: &str| {
                Vec::from_iter(words[at].split(',').map(|it| format!("{prefix}{it}")))
            };
            let condition = words
                .get(3)
                .map(|prefix| json!({"StringLike": {"s3:prefix": prefix}}));
            json!({"Effect": words[0], "Action": list(1, "s3:"), "Resource": list(2, ARN), "Condition": condition})
        };
        let sets = Vec::from_iter(sets.iter().map(|set| Vec::from_iter(set.iter().map(statement))));
        let policies = Policies {
            user: "ann",
            sets: sets.iter().map(Vec::from_iter).collect(),
        };
        let result = policies.translate(&["one".to_owned(), "one2".to_owned()]);
        let grants = Vec::from_iter(
            result
                .grants
                .iter()
                .map(|(path, right)| format!("{right:?}{path}")),
        );
        (grants.join(" "), !result.lost.is_empty())
    }

    #[test]
    fn a_right_needs_a_main_action_and_no_denial() {
        let cases: [(&[&str], &str, bool); 17] = [
            (&["Allow * one/*", "Allow CreateBucket *"], "Administer/one", true),
            (
                &["Allow GetObject,ListBucket one/*", "Allow * one/pub/*"],
                "Read/one Write/one/pub",
                true,
            ),
            (
                &["Allow * one/*", "Allow GetObjectTagging one2/*"],
                "Administer/one",
                true,
            ),
            (&["Allow * *"], "Write Administer/one Administer/one2", false),
            (&["Allow * one/*"], "Administer/one", false),
            (&["Allow GetObject *"], "Read/one Read/one2", true),
            (&["Allow PutObject *"], "Write/one Write/one2", true),
            (
                &["Allow GetObject,PutObject,ListBucket one,one/*"],
                "Write/one",
                false,
            ),
            (
                &[
                    "Allow *Object one/ann/*",
                    "Allow ListBucket one ann/*",
                    "Allow GetObject one/pub/*",
                ],
                "Write/one/ann",
                true,
            ),
            (&["Allow *Object,ListBucket one,one/*"], "Write/one", false),
            (&["Allow * one,one/*.jpg"], "Read/one", true),
            (
                &["Allow * *", "Deny GetObject one/secret"],
                "Administer/one2",
                true,
            ),
            (&["Allow * one/*", "Deny DeleteObject *"], "Read/one", true),
            (
                &["Allow * one/${aws:username}/*", "Allow ListBucket one ann/*"],
                "Write/one/ann",
                false,
            ),
            (
                &["Allow * one/ann/*", "Allow ListBucket one"],
                "Write/one/ann",
                true,
            ),
            (
                &["Allow * one/*", "Allow ListBucket *"],
                "Administer/one Read/one2",
                true,
            ),
            (
                &["Allow * one/ann/*", "Allow ListBucket one bob/*"],
                "Write/one/ann",
                true,
            ),
        ];
        for (statements, grants, is_lost) in cases {
            assert_eq!(
                translated(&[statements]),
                (grants.to_owned(), is_lost),
                "{statements:?}"
            );
        }
    }

    #[test]
    fn a_part_of_a_right_is_limited_to_the_allowed_actions() {
        let statement =
            json!({"Effect": "Allow", "Action": "s3:PutObject", "Resource": format!("{ARN}one/*")});
        let policies = Policies {
            user: "ann",
            sets: vec![vec![&statement]],
        };
        let allowed = &policies.translate(&[]).actions["one"];
        let main = MAIN.map(|action| allowed.contains(&action.name()));
        assert_eq!(main, [false, false, true, false], "{allowed:?}");
    }

    #[test]
    fn a_service_account_gets_and_loses_no_more_than_its_parent_has() {
        assert_eq!(
            translated(&[&["Allow * one/*"], &["Allow * one/*,one2/*"]]),
            ("Administer/one".to_owned(), false)
        );
        assert_eq!(
            translated(&[&["Allow Get*,List* one/*"], &["Allow * *"]]).0,
            "Read/one"
        );
    }
}
