//! The access settings of a bucket, and the verdict that they give for one action of a request.
//!
//! # How a request is evaluated
//!
//! Two systems control access. MinFS users have rights on paths, which the MetaServers enforce. S3 adds bucket policies
//! and ACLs, which the gateway evaluates. To combine the two, `Access::decide` returns the first of these verdicts that
//! fits:
//!
//! - `Deny` if any `Deny` statement of the policy applies. The request is refused, whatever rights the user has.
//! - `Allow` if an `Allow` statement applies, or if the ACL of the bucket or of the object grants the action. The
//!   gateway then adds the necessary right to this one request. The public access block can disable public grants.
//! - `Silent` otherwise. The user's own rights decide, and an unsigned request is refused.
//!
//! A statement applies if its principal, action, resource and all of its conditions match. The order of the statements
//! does not matter. A condition that cannot be evaluated counts as true in a `Deny`, and as false in an `Allow`.
//!
//! ```text
//! policy:  Allow  everybody  GetObject  photos/public/*
//!          Deny   everybody  GetObject  photos/public/draft-*
//!
//! unsigned  GET photos/public/a.jpg    Allow   succeeds
//! alice     GET photos/public/draft-1  Deny    is refused, even if alice has the right to read
//! alice     GET photos/private/b.jpg   Silent  succeeds only if alice has the right to read
//! unsigned  GET photos/private/b.jpg   Silent  is refused
//! ```
//!
//! A request can need several actions: a put with tags needs `PutObject` and `PutObjectTagging`. The handlers then use
//! the lowest verdict, in the order `Deny`, `Silent`, `Allow`.
//!
//! Invariant: settings that cannot be parsed deny everything, until an administrator replaces or deletes the policy.
//!
//! An `Allow` applies only to S3. [`other_doors`](crate::other_doors) explains how a `Deny` binds the other clients.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::objects::object_keys::acl_place;
use minfs_proto::v1::Node;
use serde::{Deserialize, Serialize};

use super::acl::{Acl, Grantee, ObjectAcl, Permission};
use super::actions::Action;
use super::document::{Policy, Question};
use super::quirks::Quirk;

/// The public access block of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// Whether new public ACLs are refused.
    pub block_public_acls: bool,
    /// Whether the public grants in ACLs have no effect.
    pub ignore_public_acls: bool,
    /// Whether a new public policy is refused.
    pub block_public_policy: bool,
    /// Whether a public policy allows nothing.
    pub restrict_public_buckets: bool,
}

/// The object ownership setting of a bucket. The variants have the same names as in S3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ownership {
    /// The bucket's owner owns all objects, and ACLs are disabled.
    BucketOwnerEnforced,
    /// ACLs are enabled. MinFS treats this like `ObjectWriter`.
    BucketOwnerPreferred,
    /// ACLs are enabled.
    ObjectWriter,
}

/// The encryption configuration of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// Whether the configuration sets `AES256` (SSE-S3) as the default encryption.
    pub has_default: bool,
    /// The `BucketKeyEnabled` flag. MinFS only stores and returns it, because it matters only for SSE-KMS.
    pub bucket_key: Option<bool>,
    /// Whether the bucket allows SSE-C. `None` means that the gateway's default applies.
    pub allows_sse_c: Option<bool>,
}

/// The access settings of a bucket, in the form that is stored as JSON in `Node::access`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessDocument {
    /// The text of the bucket policy, as the client sent it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The ACL of the bucket.
    #[serde(skip_serializing_if = "Acl::is_private")]
    pub acl: Acl,
    /// The public access block, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block: Option<Block>,
    /// Whether an administrator has deleted the public access block, which is how AWS allows public ACLs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unblocked: bool,
    /// The ownership controls, if they are set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ownership: Option<Ownership>,
    /// The encryption configuration, if one is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The ways in which the bucket behaves as in MinIO.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub like_minio: BTreeSet<Quirk>,
    /// Whether S3 shows the history as versions while the bucket has never had versioning.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub history_as_versions: bool,
    /// The keys and folders that were made private, each with an increasing number (its epoch). An object ACL at such a
    /// location loses its public grants if it was set in an earlier epoch. So making a folder private does not rewrite
    /// its objects.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub closed: BTreeMap<String, u64>,
    /// The inode of the bucket's directory. Object ACLs are bound to this inode, so that they do not apply in another
    /// bucket, which may lack the public access block. `None` if the bucket is older than state format 15; the ACLs of
    /// its objects do not include the inode.
    #[serde(skip)]
    pub inode: Option<u64>,
    /// See `Node::guards_acls`.
    #[serde(skip)]
    pub guards_acls: bool,
}

/// Returns whether `key` equals `place` or lies below it. `place` is a key, a folder that ends with a slash, or the
/// empty string for the whole bucket.
pub fn is_in(key: &str, place: &str) -> bool {
    key == place || (place.is_empty() || place.ends_with('/')) && key.starts_with(place)
}

impl AccessDocument {
    /// Parses the stored settings. Returns `None` if they are not in a form that this release writes.
    pub fn of(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [] => Some(Self::default()),
            json => serde_json::from_slice(json).ok(),
        }
    }

    /// Returns the stored form. It is empty for the default settings.
    pub fn bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self)
            .ok()
            .filter(|json| json != b"{}")
            .unwrap_or_default()
    }

    /// Returns whether ACLs have any effect in the bucket.
    pub fn has_acls(&self) -> bool {
        self.ownership != Some(Ownership::BucketOwnerEnforced) && !self.has(Quirk::IgnoreAcls)
    }

    /// Returns whether the bucket has this quirk.
    pub fn has(&self, quirk: Quirk) -> bool {
        self.like_minio.contains(&quirk)
    }

    /// Returns the public access block. A bucket without one gives a block with no flag set.
    pub fn block(&self) -> Block {
        self.block.unwrap_or_default()
    }

    /// Returns whether an object's public ACL counts only if an administrator of the bucket has set it.
    pub fn needs_approval(&self) -> bool {
        self.guards_acls
            && self
                .block
                .map_or(!self.is_unblocked, |block| block.block_public_acls)
    }

    fn epoch(&self) -> u64 {
        self.closed.values().copied().max().unwrap_or(0)
    }

    /// Revokes the public grants in the existing ACLs of all objects at or below `place`. [`is_in`] explains `place`.
    pub fn close(&mut self, place: &str) {
        let epoch = self.epoch().saturating_add(1);
        self.closed.retain(|closed, _| !is_in(closed, place));
        self.closed.insert(place.to_owned(), epoch);
    }

    /// Returns the form in which an object stores this ACL. Returns `None` if there is nothing to store, because the
    /// ACL is private or ACLs are disabled.
    pub fn for_object(&self, bucket: &str, key: &str, grants: Acl) -> Option<ObjectAcl> {
        (self.has_acls() && !grants.is_private()).then(|| ObjectAcl {
            grants,
            of: self.name_of(bucket, key),
            epoch: self.epoch(),
            since: None,
            is_approved: false,
        })
    }

    /// Returns the effective ACL of an object. The stored ACL is ignored if it was set for another key or bucket, and
    /// it loses its public grants if the object was made private later, or if it lacks a necessary approval.
    pub fn of_object(&self, bucket: &str, key: &str, stored: Option<&ObjectAcl>) -> Acl {
        let Some(stored) = stored.filter(|acl| self.has_acls() && acl.of == self.name_of(bucket, key)) else {
            return Acl::default();
        };
        let mut closed = self.closed.iter();
        let is_closed = closed.any(|(place, epoch)| *epoch > stored.epoch && is_in(key, place));
        if is_closed || self.needs_approval() && !stored.is_approved {
            stored.grants.clone().without_public()
        } else {
            stored.grants.clone()
        }
    }

    fn name_of(&self, bucket: &str, key: &str) -> String {
        acl_place(self.inode, bucket, key)
    }
}

/// The result of evaluating the policy and the ACLs for one action. The variants are ordered from most to least
/// restrictive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The action is refused, whatever rights the user has.
    Deny,
    /// The action is neither allowed nor denied, so the user's own rights decide.
    Silent,
    /// The action is allowed, even without a right of the user.
    Allow,
}

/// The access settings of a bucket, with the policy parsed and ready for evaluation.
#[derive(Debug, Default)]
pub struct Access {
    /// The settings as they are stored.
    pub stored: AccessDocument,
    /// The parsed policy. It has no statement if the bucket has no policy.
    pub policy: Policy,
    /// Whether the stored settings cannot be parsed.
    pub is_unreadable: bool,
    /// Whether all `Allow` statements are disabled, because the policy is public and the bucket has
    /// `RestrictPublicBuckets`.
    pub is_restricted: bool,
}

impl Access {
    /// Reads the access settings from the directory of a bucket.
    pub fn of_bucket(bucket: &Node) -> Self {
        let mut access = Self::of(&bucket.access);
        access.stored.inode = bucket.created.map(|_| bucket.inode);
        access.stored.guards_acls = bucket.guards_acls;
        access
    }

    /// Parses the access settings from the bytes in `Node::access`.
    pub fn of(bytes: &[u8]) -> Self {
        let read = AccessDocument::of(bytes).and_then(|stored| {
            let policy = stored.policy.as_deref().map(|text| Policy::new(text, None));
            let policy = policy.transpose().ok()?.unwrap_or_default();
            Some(Self {
                is_restricted: stored.block().restrict_public_buckets && policy.is_public(),
                stored,
                policy,
                is_unreadable: false,
            })
        });
        read.unwrap_or_else(|| Self {
            is_unreadable: true,
            ..Self::default()
        })
    }

    /// Returns the verdict for one action. `object` is the ACL of the addressed object, if that object was found.
    pub fn decide(&self, question: &Question<'_>, object: Option<&Acl>) -> Verdict {
        let is_like_minio = self.stored.has(Quirk::AnonymousPolicy);
        let policy_says = |allows| {
            if !is_like_minio {
                return self.policy.says(allows, question);
            }
            let as_in_minio = Question {
                action: question.action.in_minio(),
                ..*question
            };
            question.user.is_none()
                && (self.policy.says(allows, question) || self.policy.says(allows, &as_in_minio))
        };
        if self.is_unreadable || policy_says(false) {
            return Verdict::Deny;
        }
        let Question { user, action, .. } = *question;
        let by_object = object.zip(Permission::at_object(action));
        let is_allowed = !self.is_restricted && policy_says(true)
            || self.bucket_gives(user, action)
            || by_object.is_some_and(|(acl, wanted)| self.gives(acl, user, wanted));
        if is_allowed {
            Verdict::Allow
        } else {
            Verdict::Silent
        }
    }

    /// Returns whether `acl` gives `wanted` to `user` under the settings of this bucket.
    pub fn gives(&self, acl: &Acl, user: Option<&str>, wanted: Permission) -> bool {
        self.stored.has_acls() && acl.gives(user, wanted, !self.stored.block().ignore_public_acls)
    }

    /// Returns whether the ACL of the bucket allows `user` to perform `action`.
    pub fn bucket_gives(&self, user: Option<&str>, action: Action) -> bool {
        Permission::at_bucket(action).is_some_and(|wanted| self.gives(&self.stored.acl, user, wanted))
    }

    /// Whether the tags of an object can change the verdict.
    pub fn looks_at_tags(&self, action: Action) -> bool {
        self.policy.looks_at_objects(action)
            || self.stored.has(Quirk::AnonymousPolicy) && self.policy.looks_at_objects(action.in_minio())
    }

    /// Returns whether the ACL of an object could allow `action`.
    pub fn looks_at_acl(&self, action: Action) -> bool {
        self.stored.has_acls() && Permission::at_object(action).is_some()
    }

    /// Returns whether the settings may allow an unsigned request to change anything.
    pub fn lets_strangers_write(&self) -> bool {
        let mut statements = self.policy.statements.iter();
        let mut grants = self.stored.acl.0.iter();
        statements.any(|statement| statement.is_for_everybody() && statement.changes())
            || grants.any(|(grantee, permission)| {
                *grantee == Grantee::Everybody && *permission != Permission::Read
            })
    }

    /// Returns whether the policy or the bucket's ACL is public. `GetBucketPolicyStatus` reports this value.
    pub fn is_public(&self) -> bool {
        self.policy.is_public() || self.stored.has_acls() && self.stored.acl.is_public()
    }
}
