//! Shows and changes which objects can be read through S3 without a signature. `minfs public` and the console use this
//! module.
//!
//! Making a path public or private edits the bucket's policy. So S3 clients see the same setting, and can change it
//! too.

use minfs_client::proto::objects::object_keys::{is_bucket_name, key_of};
use minfs_client::proto::v1::ListObjectsRequest;
use minfs_client::{Client, Error, Kind, Node, Result};
use serde::Serialize;
use serde_json::{Value, json};

use crate::policy::access::{Access, AccessDocument, Verdict, is_in};
use crate::policy::acl::Acl;
use crate::policy::actions::Action;
use crate::policy::conditions::{ConditionKey, Fact};
use crate::policy::document::{ARN, Policy, Question, Statement, VERSION, list_of};
use crate::store::access;
use crate::store::attributes::Attributes;
use crate::store::session::TRIES;
use crate::store::settings::Versioning;
use crate::store::settings::known::KNOWN_FOR;

/// The id of the policy statement to which [`Bucket::switch`] adds the public paths.
const SID: &str = "MinfsPublic";

/// JSON pointers to the conditions in which a statement names the prefixes that may be listed. `mc anonymous` writes
/// such statements.
const PREFIXES: [&str; 2] = [
    "/Condition/StringEquals/s3:prefix",
    "/Condition/StringLike/s3:prefix",
];

/// A placeholder object name, used to ask what the policy allows for an arbitrary object in a folder.
const ANY_NAME: char = '\u{1}';

/// What everybody may do with an object or in a folder. A policy condition that an anonymous client could meet, such as
/// a referer, counts as met.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Public {
    /// Everybody may read the object, or the objects in the folder.
    pub read: bool,
    /// Everybody may list the folder.
    pub list: bool,
    /// Everybody may put or delete objects.
    pub write: bool,
}

impl Public {
    /// Returns whether everybody may do at least one of reading, listing and writing.
    pub fn is_any(self) -> bool {
        self != Self::default()
    }
}

impl std::fmt::Display for Public {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all = [(self.read, "read"), (self.list, "list"), (self.write, "write")];
        let allowed = Vec::from_iter(
            all.into_iter()
                .filter_map(|(is_allowed, word)| is_allowed.then_some(word)),
        );
        if allowed.is_empty() {
            f.write_str("private")
        } else {
            write!(f, "public: {}", allowed.join(", "))
        }
    }
}

/// One permission that the policy or the ACL of a bucket gives to everybody.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Opening {
    /// The resource, as `bucket` or `bucket/key`. It can contain the wildcards of a policy.
    pub resource: String,
    /// What everybody may do with the resource.
    #[serde(flatten)]
    pub public: Public,
    /// Whether the permission is restricted by policy conditions.
    pub conditional: bool,
}

/// A bucket and its access settings, as they were when the bucket was read.
#[derive(Debug)]
pub struct Bucket {
    path: String,
    node: Node,
    access: Access,
}

/// Splits `path` into the path of its bucket below `root` and the object key, or the key prefix for a folder. Returns
/// `None` if `path` is not in a bucket.
pub fn place_of(root: &str, path: &str, is_folder: bool) -> Option<(String, String)> {
    let root = root.trim_end_matches('/');
    let below = path.trim_end_matches('/').strip_prefix(root)?.strip_prefix('/')?;
    let (bucket, rest) = below.split_once('/').unwrap_or((below, ""));
    let key = match (rest, is_folder) {
        ("", true) => String::new(),
        ("", false) => return None,
        (rest, true) => key_of(&format!("{rest}/%"))?,
        (rest, false) => key_of(rest)?,
    };
    is_bucket_name(bucket).then(|| (format!("{root}/{bucket}"), key))
}

fn is_folder(key: &str) -> bool {
    key.is_empty() || key.ends_with('/')
}

/// Escapes `*`, `?` and `$` in a key, so that a policy matches them literally.
fn escaped(key: &str) -> String {
    let escape = |c: char| {
        if "*?$".contains(c) {
            format!("${{{c}}}")
        } else {
            c.to_string()
        }
    };
    key.chars().map(escape).collect()
}

/// Returns whether a pattern such as `bucket/*.jpg` may match anything in `folder`, or the object that has the folder's
/// name.
fn reaches(pattern: &str, folder: &str) -> bool {
    let plain = |text: &str| {
        text.replace("${*}", "\u{1}")
            .replace("${?}", "\u{2}")
            .replace("${$}", "$")
    };
    let pattern = plain(pattern) + "/";
    let folder = plain(&escaped(folder));
    let fixed = pattern.split_once(['*', '?']);
    pattern.starts_with(&folder) || fixed.is_some_and(|(fixed, _)| folder.starts_with(fixed))
}

fn refused(why: String) -> Error {
    Error::FailedPrecondition(why)
}

impl Bucket {
    /// Creates a `Bucket` from the directory entry `node` of the bucket at `path`.
    pub fn new(path: &str, node: Node) -> Self {
        Self {
            path: path.to_owned(),
            access: Access::of_bucket(&node),
            node,
        }
    }

    /// Reads the bucket at `path`.
    ///
    /// # Errors
    /// Fails if [`Client::stat`] fails for `path`.
    pub async fn at(client: &Client, path: &str) -> Result<Self> {
        Ok(Self::new(path, client.stat(path).await?))
    }

    fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Returns what everybody may do at `key`, which is an object key or a folder prefix. For an object, pass its
    /// `file`, so that its ACL and tags are considered.
    pub fn public(&self, key: &str, file: Option<&Node>) -> Public {
        let name = self.name();
        let attributes = file.map(Attributes::of);
        let acl = attributes
            .as_ref()
            .map(|attributes| self.access.stored.of_object(name, key, attributes.acl.as_ref()));
        let facts = |wanted: &ConditionKey| match (wanted, &attributes) {
            (ConditionKey::Parameter("prefix"), _) => Fact::of(Some(key)),
            (ConditionKey::User, _) => Fact::Values(Vec::new()),
            (ConditionKey::ExistingTag(tag), Some(attributes)) => Fact::of(attributes.tags.get(tag)),
            _ => Fact::Elsewhere,
        };
        let allows = |action, resource: &str| {
            let question = Question {
                user: None,
                action,
                resource,
                facts: &facts,
            };
            self.access.decide(&question, acl.as_ref()) == Verdict::Allow
        };
        let mut object = format!("{name}/{key}");
        object.extend(is_folder(key).then_some(ANY_NAME));
        Public {
            read: allows(Action::GetObject, &object),
            list: is_folder(key) && allows(Action::ListBucket, name),
            write: allows(Action::PutObject, &object) || allows(Action::DeleteObject, &object),
        }
    }

    /// Describes something in `folder` that is open to everybody, by the policy or by the ACL of an object or a version.
    /// Returns `None` if there is nothing. This may list all objects in the folder.
    ///
    /// # Errors
    /// Fails if the objects cannot be listed.
    pub async fn open_part(&self, client: &Client, folder: &str) -> Result<Option<String>> {
        let by_settings = self.opening_for(folder);
        let stored = &self.access.stored;
        if by_settings.is_some() || !stored.has_acls() || stored.block().ignore_public_acls {
            return Ok(by_settings);
        }
        let has_versions = Versioning::of(&self.node) != Versioning::Never;
        let mut request = ListObjectsRequest {
            target: Some(self.path.as_str().into()),
            prefix: folder.to_owned(),
            limit: 1000,
            ..ListObjectsRequest::default()
        };
        loop {
            let page = client.list_versions(request.clone()).await?;
            for version in page
                .versions
                .iter()
                .filter(|it| it.node.is_some() && (has_versions || it.is_latest))
            {
                if self.public(&version.key, version.node.as_ref()).read {
                    return Ok(Some(format!("the ACL of {}", version.key)));
                }
            }
            let Some(next) = page.next else { return Ok(None) };
            request.after = Some(next);
        }
    }

    /// Lists the permissions that the bucket's policy and ACL give to everybody. `Deny` statements are not considered,
    /// and may revoke some of them.
    pub fn openings(&self) -> Vec<Opening> {
        let name = self.name();
        let gives = |action| self.access.bucket_gives(None, action);
        let by_acl = Public {
            read: false,
            list: gives(Action::ListBucket),
            write: gives(Action::PutObject),
        };
        let mut openings = vec![(name.to_owned(), by_acl, false)];
        for (statement, json) in self.open_statements() {
            let all = [Value::from("*")];
            for resource in json
                .get("Resource")
                .map_or(&all[..], list_of)
                .iter()
                .filter_map(Value::as_str)
            {
                let resource = resource.trim_start_matches(ARN);
                let has_objects = resource.contains(['/', '*']);
                let public = Public {
                    read: has_objects && statement.has(Action::GetObject),
                    list: !resource.contains('/') && statement.has(Action::ListBucket),
                    write: has_objects && statement.changes(),
                };
                openings.push((resource.to_owned(), public, statement.has_conditions()));
            }
        }
        let open = openings.into_iter().filter(|(_, public, _)| public.is_any());
        open.map(|(resource, public, conditional)| Opening {
            resource,
            public,
            conditional,
        })
        .collect()
    }

    /// Describes a setting that gives everybody any access to `folder`, or to the object that has the folder's name.
    /// Returns `None` if there is no such setting. `Deny` statements are ignored.
    fn opening_for(&self, folder: &str) -> Option<String> {
        let gives = |action| self.access.bucket_gives(None, action);
        if gives(Action::ListBucket) || gives(Action::PutObject) {
            return Some("the ACL of the bucket".to_owned());
        }
        let place = format!("{}/{folder}", self.name());
        let lists = [
            Action::ListBucket,
            Action::ListBucketVersions,
            Action::ListBucketMultipartUploads,
        ];
        self.open_statements().find_map(|(statement, json)| {
            let texts = |at: &str| {
                let values = list_of(json.pointer(at).unwrap_or(&Value::Null)).iter();
                values.map(|value| value.as_str().unwrap_or("*"))
            };
            let is_listed = lists.iter().any(|action| statement.has(*action))
                && texts("/Resource").any(|resource| !resource.contains('/'))
                && PREFIXES
                    .iter()
                    .all(|at| texts(at).any(|prefix| reaches(&format!("{prefix}*"), folder)));
            let resource = texts("/Resource").find(|it| reaches(it.trim_start_matches(ARN), &place));
            let cause = resource.or(is_listed.then_some("listing"));
            cause.map(|cause| format!("the policy's statement for {cause}"))
        })
    }

    fn policy(&self) -> Value {
        let text = self.access.stored.policy.as_deref();
        let policy = text.and_then(|text| serde_json::from_str(text).ok());
        policy.unwrap_or_else(|| json!({"Version": VERSION, "Statement": []}))
    }

    /// Returns each statement of the policy, both parsed and as JSON.
    fn all_statements(&self) -> impl Iterator<Item = (&Statement, Value)> {
        let json = list_of(&self.policy()["Statement"]).to_vec();
        self.access.policy.statements.iter().zip(json)
    }

    /// Returns the statements that allow something to everybody, unless a public access block suspends them.
    fn open_statements(&self) -> impl Iterator<Item = (&Statement, Value)> {
        self.all_statements()
            .filter(|(it, _)| it.is_for_everybody() && !self.access.is_restricted)
    }

    /// Splits the policy into the statements that allow something to everybody, and all other statements.
    fn statements(&self) -> (Vec<Value>, Vec<Value>) {
        let (open, other) = self.all_statements().partition(|(it, _)| it.is_for_everybody());
        let json = |some: Vec<(_, Value)>| some.into_iter().map(|(_, json)| json).collect();
        (json(open), json(other))
    }

    fn with_statements(&self, statements: Vec<Value>) -> AccessDocument {
        let mut policy = self.policy();
        let has_any = !statements.is_empty();
        policy["Statement"] = statements.into();
        AccessDocument {
            policy: has_any.then(|| policy.to_string()),
            ..self.access.stored.clone()
        }
    }

    /// Returns the bucket's settings, changed so that everybody may read the object or folder `key`.
    fn opened(&self, key: &str) -> Result<AccessDocument> {
        let block = self.access.stored.block();
        let name = self.name();
        if block.block_public_policy || block.restrict_public_buckets {
            return Err(refused(format!(
                "the bucket {name} has a public access block: delete that first"
            )));
        }
        if escaped(key) != key && self.policy()["Version"] != VERSION {
            return Err(refused(format!(
                "only a policy of the version {VERSION} can have *, ? or $ in a key"
            )));
        }
        let resource = Value::from(format!(
            "{ARN}{name}/{}{}",
            escaped(key),
            if is_folder(key) { "*" } else { "" }
        ));
        let ours = |resources: Vec<Value>| json!({"Sid": SID, "Effect": "Allow", "Principal": {"AWS": ["*"]}, "Action": ["s3:GetObject"], "Resource": resources});
        let (mut open, other) = self.statements();
        let mut resources = Vec::new();
        open.retain(|statement| {
            let its = list_of(&statement["Resource"]).to_vec();
            let is_ours = *statement == ours(its.clone());
            resources.extend(its.into_iter().filter(|known| is_ours && *known != resource));
            !is_ours
        });
        resources.push(resource);
        Ok(self.with_statements([other, open, vec![ours(resources)]].concat()))
    }

    /// Returns the bucket's settings without the public access to the folder `key` and to the object that has the
    /// folder's name. A statement that makes a wider path public cannot be narrowed, and remains.
    fn closed(&self, key: &str) -> AccessDocument {
        let (mut open, other) = self.statements();
        let place = format!("{ARN}{}/{}", self.name(), escaped(key));
        open.retain_mut(|statement| {
            let lists = PREFIXES
                .into_iter()
                .map(|at| (at, key))
                .chain([("/Resource", place.as_str())]);
            let mut is_left = !key.is_empty();
            for (at, place) in lists {
                if let Some(list) = statement.pointer_mut(at) {
                    let is_here = |text: &str| {
                        is_in(text, place) || text.trim_end_matches('*') == place.trim_end_matches('/')
                    };
                    let left = Vec::from_iter(
                        list_of(list)
                            .iter()
                            .filter(|it| !it.as_str().is_some_and(is_here))
                            .cloned(),
                    );
                    is_left &= !left.is_empty();
                    *list = left.into();
                }
            }
            is_left
        });
        let mut stored = self.with_statements([other, open].concat());
        if key.is_empty() {
            stored.acl = Acl::without_public(stored.acl);
        }
        stored.close(key);
        if let Some(object) = key.strip_suffix('/').filter(|object| !is_folder(object)) {
            stored.close(object);
        }
        stored
    }

    /// Makes the object or folder `key` public or private, and returns the updated bucket.
    ///
    /// If `is_public` is set, everybody may read the object, or the objects in the folder. Otherwise all public access
    /// is revoked, both at `key` and below `key/`, and the call waits until the change has reached all gateways.
    ///
    /// # Errors
    /// Fails with [`Error::Denied`] without the right to administer the bucket, and with [`Error::FailedPrecondition`]
    /// if another setting of the bucket conflicts with the change. In both cases nothing is changed.
    pub async fn switch(client: &Client, path: &str, key: &str, is_public: bool) -> Result<Self> {
        let folder = format!("{key}{}", if is_folder(key) { "" } else { "/" });
        for _ in 0..TRIES {
            let old = Self::at(client, path).await?;
            if old.node.kind() != Kind::Directory || old.access.stored.bytes() != old.node.access {
                return Err(refused(format!(
                    "not a bucket, or a later release has written its policy: {path}"
                )));
            }
            let stored = if is_public {
                old.opened(key)?
            } else {
                old.closed(&folder)
            };
            stored
                .policy
                .as_deref()
                .map(|text| Policy::new(text, None))
                .transpose()
                .map_err(refused)?;
            let new = Self::new(
                path,
                Node {
                    access: stored.bytes(),
                    ..old.node.clone()
                },
            );
            let name = new.name();
            if is_public && !new.public(key, None).read {
                return Err(refused(format!(
                    "a statement in the policy of {name} denies reading {name}/{key}"
                )));
            }
            if !is_public && let Some(cause) = new.opening_for(&folder) {
                return Err(refused(format!(
                    "{name}/{key} is public as a part of more, by {cause}: make the folder or the bucket above it private"
                )));
            }
            if access::replace(client, path, &old.node, &stored).await? {
                if !is_public {
                    tokio::time::sleep(KNOWN_FOR).await;
                }
                return Ok(new);
            }
        }
        Err(Error::Unavailable(format!(
            "others change the same bucket: {path}"
        )))
    }
}
