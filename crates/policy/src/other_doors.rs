//! Decides what a `Deny` refuses to a request that is no S3 request, such as one from a mount.
//!
//! The MetaServers name the S3 actions that have the same effect as the request. Principals and resources match as in S3.
//! A condition is treated by its key:
//!
//! | the key describes | examples | outside S3 |
//! |---|---|---|
//! | the user, the time or the listed folder | `aws:username`, `s3:prefix` | It has its real value. |
//! | the form of an S3 request | `aws:SecureTransport`, the header for encryption | The statement does not apply. The user could choose the allowed form in S3. |
//! | something that the MetaServers do not know | `aws:SourceIp`, `aws:Referer`, `s3:if-none-match` | The condition holds. |
//!
//! Invariant: in doubt, the request is refused.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use super::access::Access;
use super::actions::Action;
use super::conditions::{ConditionKey, Fact};
use super::document::{Question, Statement};
use super::quirks::Quirk;

/// The actions that give the content of an object.
pub const READ: &[Action] = &[Action::GetObject, Action::GetObjectVersion];
/// The actions that give the tags of an object.
pub const TAGS: &[Action] = &[Action::GetObjectTagging, Action::GetObjectVersionTagging];
/// The actions that give the names in a folder.
pub const LIST: &[Action] = &[Action::ListBucket, Action::ListBucketVersions];
/// The actions that create or change an object.
pub const PUT: &[Action] = &[Action::PutObject];
/// The actions that take an object away from its key.
pub const DELETE: &[Action] = &[Action::DeleteObject];
/// The actions that remove an object for good.
pub const ERASE: &[Action] = &[Action::DeleteObjectVersion];
/// The actions that change the lifecycle rules, which delete objects.
pub const EXPIRE: &[Action] = &[Action::PutLifecycleConfiguration];

/// The maximum number of parsed settings that a thread keeps.
const KEPT: usize = 256;

thread_local! {
    /// Parsing a policy costs much more than evaluating it.
    static PARSED: RefCell<BTreeMap<Vec<u8>, Rc<Access>>> = RefCell::default();
}

/// Returns [`Access::of`] for the stored settings of a bucket.
pub fn parsed(stored: &[u8]) -> Rc<Access> {
    PARSED.with_borrow_mut(|known| {
        if let Some(access) = known.get(stored) {
            return access.clone();
        }
        if known.len() >= KEPT {
            known.clear();
        }
        let access = Rc::new(Access::of(stored));
        known.insert(stored.to_vec(), access.clone());
        access
    })
}

/// A request that does not come through the S3 gateway of its bucket.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    /// The name of the user.
    pub user: &'r str,
    /// The cluster's time, in Unix milliseconds.
    pub now_ms: i64,
    /// The name of the bucket.
    pub bucket: &'r str,
    /// The key of an object or a folder. The key of a folder ends with a slash, or is empty for the whole bucket.
    pub key: &'r str,
    /// Whether the request also affects all keys that begin with `key`.
    pub reaches_below: bool,
}

impl Request<'_> {
    fn fact(&self, action: Action, key: &ConditionKey) -> Fact {
        let lists = LIST.contains(&action);
        match key {
            key if describes_form(key) => Fact::Elsewhere,
            ConditionKey::User => Fact::of(Some(self.user)),
            ConditionKey::PrincipalType => Fact::of(Some("User")),
            ConditionKey::Time => Fact::of(Some((self.now_ms / 1000).to_string())),
            ConditionKey::CreatesObject => Fact::of(Some("true")),
            ConditionKey::Parameter("prefix") => Fact::of(lists.then_some(self.key)),
            // As in S3, only a read sees the tags of the object.
            ConditionKey::ExistingTag(_) if !READ.contains(&action) && !TAGS.contains(&action) => {
                Fact::Values(Vec::new())
            }
            _ => Fact::Unknown,
        }
    }
}

/// Returns whether `key` describes how an S3 request is sent, and not who sends it or what it does to an object.
fn describes_form(key: &ConditionKey) -> bool {
    match key {
        // A policy uses a referer or a user agent as a password.
        ConditionKey::Header(name) => !["if-match", "if-none-match", "referer", "user-agent"].contains(name),
        ConditionKey::Parameter(name) => !["prefix", "versionId"].contains(name),
        ConditionKey::SecureTransport
        | ConditionKey::AuthType
        | ConditionKey::SignatureVersion
        | ConditionKey::RemainingRetentionDays
        | ConditionKey::RequestTag(_)
        | ConditionKey::RequestTagNames => true,
        ConditionKey::SourceIp
        | ConditionKey::Time
        | ConditionKey::User
        | ConditionKey::PrincipalType
        | ConditionKey::CreatesObject
        | ConditionKey::ExistingTag(_) => false,
    }
}

impl Access {
    /// Returns whether [`Access::denies`] can be true for any request.
    pub fn binds_other_doors(&self) -> bool {
        let binds = |statement: &Statement| {
            let mut actions = [READ, TAGS, LIST, PUT, DELETE, ERASE, EXPIRE]
                .into_iter()
                .flatten();
            !statement.allows
                && actions.any(|action| statement.has(*action))
                && !statement.condition_keys().any(describes_form)
        };
        !self.stored.has(Quirk::AnonymousPolicy) && self.policy.statements.iter().any(binds)
    }

    /// Returns whether the policy denies `action` to `request`, or may do so. The action is from one of the lists in this
    /// module.
    pub fn denies(&self, action: Action, request: &Request<'_>) -> bool {
        if self.stored.has(Quirk::AnonymousPolicy) {
            return false;
        }
        let is_of_bucket = LIST.contains(&action) || EXPIRE.contains(&action);
        let object = format!("{}/{}", request.bucket, request.key);
        let question = Question {
            user: Some(request.user),
            action,
            resource: if is_of_bucket { request.bucket } else { &object },
            facts: &|key| request.fact(action, key),
        };
        if request.reaches_below && !is_of_bucket {
            self.policy.may_deny_below(&question)
        } else {
            self.policy.says(false, &question)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the settings of a bucket that denies everything to everybody, with some members replaced by `changes`.
    fn denying(changes: &Value) -> Access {
        let mut statement = json!({"Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "*"});
        for (name, value) in changes.as_object().into_iter().flatten() {
            if let Some(members) = statement.as_object_mut() {
                members.remove(name.trim_start_matches("Not"));
            }
            statement[name] = value.clone();
        }
        let policy = json!({"Version": "2012-10-17", "Statement": statement});
        let access = Access::of(json!({"policy": policy.to_string()}).to_string().as_bytes());
        assert!(!access.is_unreadable, "{changes}");
        access
    }

    fn request(key: &str, reaches_below: bool) -> Request<'_> {
        Request {
            user: "anna",
            now_ms: 5000,
            bucket: "b",
            key,
            reaches_below,
        }
    }

    #[test]
    fn the_common_policies_lock_nobody_out() {
        for changes in [
            json!({"Condition": {"Bool": {"aws:SecureTransport": "false"}}}),
            json!({"Condition": {"Null": {"s3:x-amz-server-side-encryption": "true"}}}),
            json!({"Condition": {"StringNotEquals": {"s3:x-amz-server-side-encryption": "AES256"}}}),
            json!({"Action": ["s3:PutBucketPolicy", "s3:PutObjectAcl"]}),
        ] {
            assert!(!denying(&changes).binds_other_doors(), "{changes}");
        }
        for changes in [
            json!({"Principal": {"AWS": "bert"}}),
            json!({"NotPrincipal": {"AWS": "anna"}}),
            json!({"Condition": {"StringNotEquals": {"aws:username": "anna"}}}),
            json!({"Condition": {"StringEquals": {"aws:PrincipalType": "Anonymous"}}}),
            json!({"Condition": {"DateGreaterThan": {"aws:EpochTime": "6"}}}),
        ] {
            for action in [READ, LIST, PUT, DELETE].concat() {
                assert!(!denying(&changes).denies(action, &request("", true)), "{changes}");
            }
        }
    }

    #[test]
    fn a_condition_on_an_unknown_value_holds() {
        for (action, condition) in [
            (
                Action::GetObject,
                json!({"NotIpAddress": {"aws:SourceIp": "192.0.2.0/24"}}),
            ),
            (
                Action::GetObject,
                json!({"StringEquals": {"s3:ExistingObjectTag/class": "secret"}}),
            ),
            (
                Action::GetObject,
                json!({"StringNotEquals": {"aws:Referer": "secret"}}),
            ),
            (Action::PutObject, json!({"Null": {"s3:if-none-match": "true"}})),
        ] {
            let access = denying(&json!({"Condition": condition}));
            assert!(access.binds_other_doors() && access.denies(action, &request("k", false)));
        }
    }

    #[test]
    fn a_folder_is_denied_if_any_key_below_it_may_be() {
        let folders = ["", "home/", "home/anna/", "home/anna/x/", "home/bert/", "other/"];
        for (member, resource, expected) in [
            ("Resource", "b/home/${aws:username}/*", "yyyynn"),
            ("Resource", "renamed/home/bert/k", "yynnyn"),
            ("Resource", "b/*.key", "yyyyyy"),
            ("Resource", "b", "nnnnnn"),
            ("NotResource", "b/home/${aws:username}/*", "yynnyy"),
            ("NotResource", "b/*.jpg", "yyyyyy"),
        ] {
            let access = denying(&json!({member: format!("arn:aws:s3:::{resource}")}));
            let found = folders.map(|key| access.denies(Action::GetObject, &request(key, true)));
            let found = String::from_iter(found.map(|is_denied| if is_denied { 'y' } else { 'n' }));
            assert_eq!(found, expected, "{member} {resource}");
        }
    }
}
