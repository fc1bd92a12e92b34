//! Lists what the policy and the ACLs of a bucket allow or deny to one user, for `minfs user show`.
//!
//! Invariant: the list has every statement and every grant of an ACL that can apply to the user, or says that it has not
//! looked at all objects.

use minfs_client::proto::v1::ListObjectsRequest;
use minfs_client::{Client, Error, Node, Result};
use serde::Serialize;
use serde_json::Value;

use crate::policy::access::Access;
use crate::policy::acl::{Acl, Permission};
use crate::policy::actions::Action;
use crate::policy::document::{ARN, list_of};
use crate::policy::quirks::Quirk;
use crate::store::attributes::Attributes;
use crate::store::settings::Versioning;

/// A statement of a policy, or the grants of one ACL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct S3Right {
    /// Whether the actions are allowed. Otherwise they are denied, whatever grants the user has.
    pub allows: bool,
    /// The actions, as a text for people.
    pub actions: String,
    /// The buckets and objects, as a text for people. It can contain the wildcards of a policy.
    pub resources: String,
    /// The conditions of the statement, as the policy has them.
    pub conditions: Option<Value>,
    /// Where the setting is.
    pub given_by: String,
}

/// The access settings of a bucket, as they apply to one user.
pub struct BucketRights<'a> {
    user: &'a str,
    bucket: &'a Node,
    access: Access,
}

/// Describes the member `name` of a statement, or its negated form.
fn named_in(statement: &Value, name: &str, prefix: &str) -> String {
    let list = |value: &Value| {
        let texts = list_of(value).iter().filter_map(Value::as_str);
        Vec::from_iter(texts.map(|text| text.trim_start_matches(prefix))).join(", ")
    };
    match statement.get(name) {
        Some(named) => list(named),
        None => format!("all but {}", list(&statement[format!("Not{name}")])),
    }
}

impl<'a> BucketRights<'a> {
    /// `bucket` is the directory of the bucket.
    pub fn new(user: &'a str, bucket: &'a Node) -> Self {
        BucketRights {
            user,
            bucket,
            access: Access::of_bucket(bucket),
        }
    }

    /// Returns what the bucket's policy and the bucket's ACL say about the user.
    pub fn of_bucket(&self) -> Vec<S3Right> {
        let name = &self.bucket.name;
        if self.access.is_unreadable {
            return vec![S3Right {
                allows: false,
                actions: "*".to_owned(),
                resources: format!("{name}, {name}/*"),
                conditions: None,
                given_by: format!("the unreadable policy of {name}"),
            }];
        }
        let mut rights = self.by_policy();
        let resources = format!("{name}, {name}/*");
        let given_by = format!("the ACL of {name}");
        rights.extend(self.by_acl(
            &self.access.stored.acl,
            Permission::at_bucket,
            resources,
            given_by,
        ));
        rights
    }

    fn by_policy(&self) -> Vec<S3Right> {
        let text = self.access.stored.policy.as_deref().unwrap_or_default();
        let json: Value = serde_json::from_str(text).unwrap_or_default();
        // The user can leave out her signature, so such a policy applies to her as to anybody else.
        let is_for_unsigned = self.access.stored.has(Quirk::AnonymousPolicy);
        let user = (!is_for_unsigned).then_some(self.user);
        let limit = if is_for_unsigned {
            ", for unsigned requests"
        } else {
            ""
        };
        let statements = self.access.policy.statements.iter();
        (1..)
            .zip(statements.zip(list_of(&json["Statement"])))
            .filter(|(_, (it, _))| it.is_for(user) && !(it.allows && self.access.is_restricted))
            .map(|(number, (statement, json))| S3Right {
                allows: statement.allows,
                actions: named_in(json, "Action", "s3:"),
                resources: named_in(json, "Resource", ARN),
                conditions: json.get("Condition").cloned(),
                given_by: format!("statement {number} of the policy of {}{limit}", self.bucket.name),
            })
            .collect()
    }

    fn by_acl(
        &self,
        acl: &Acl,
        needed: fn(Action) -> Option<Permission>,
        resources: String,
        given_by: String,
    ) -> Option<S3Right> {
        let is_given = |action| needed(action).is_some_and(|it| self.access.gives(acl, Some(self.user), it));
        let given = Action::ALL.iter().filter(|(action, ..)| is_given(*action));
        let actions = Vec::from_iter(given.map(|(_, name, _)| *name));
        (!actions.is_empty()).then(|| S3Right {
            allows: true,
            actions: actions.join(", "),
            resources,
            conditions: None,
            given_by,
        })
    }

    /// Adds what the ACLs of the objects give to the user to `rights`. `path` is that of the bucket. Each version that is
    /// read is subtracted from `budget`. Returns `false` if the budget or the caller's rights do not cover the bucket.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn add_objects(
        &self,
        client: &Client,
        path: &str,
        budget: &mut usize,
        rights: &mut Vec<S3Right>,
    ) -> Result<bool> {
        if self.access.is_unreadable || !self.access.stored.has_acls() {
            return Ok(true);
        }
        let name = &self.bucket.name;
        let has_versions = Versioning::of(self.bucket) != Versioning::Never;
        let mut request = ListObjectsRequest {
            target: Some(path.into()),
            limit: 1000,
            ..ListObjectsRequest::default()
        };
        while *budget > 0 {
            let page = match client.list_versions(request.clone()).await {
                Ok(page) => page,
                Err(Error::NotFound(_)) => return Ok(true),
                Err(Error::Denied(_)) => break,
                Err(error) => return Err(error),
            };
            *budget = budget.saturating_sub(page.versions.len().max(1));
            for version in page.versions.iter().filter(|it| has_versions || it.is_latest) {
                let Some(stored) = version.node.as_ref().and_then(|node| Attributes::of(node).acl) else {
                    continue;
                };
                let acl = self.access.stored.of_object(name, &version.key, Some(&stored));
                let holder = if version.is_latest {
                    "the object"
                } else {
                    "an older version"
                };
                let resources = format!("{name}/{}", version.key);
                rights.extend(self.by_acl(
                    &acl,
                    Permission::at_object,
                    resources,
                    format!("the ACL of {holder}"),
                ));
            }
            let Some(next) = page.next else { return Ok(true) };
            request.after = Some(next);
        }
        Ok(false)
    }
}
