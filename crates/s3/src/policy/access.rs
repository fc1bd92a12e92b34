//! All that a bucket says about who may use it, and the verdict about a request.
//!
//! Invariant: settings that cannot be read deny everything, until an administrator replaces or deletes the policy.

use std::collections::BTreeMap;

use minfs_client::Node;
use minfs_client::proto::object_keys::acl_place;
use serde::{Deserialize, Serialize};

use super::acl::{Acl, Grantee, ObjectAcl, Permission};
use super::actions::Action;
use super::document::{Policy, Question};

/// The public access block of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(crate) block_public_acls: bool,
    pub(crate) ignore_public_acls: bool,
    pub(crate) block_public_policy: bool,
    pub(crate) restrict_public_buckets: bool,
}

/// Who owns the objects of a bucket. The names are those of S3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ownership {
    /// No ACL has an effect.
    BucketOwnerEnforced,
    BucketOwnerPreferred,
    ObjectWriter,
}

/// The encryption configuration of a bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Encryption {
    /// It names `AES256` as the default.
    pub(crate) has_default: bool,
    /// It has a meaning only with SSE-KMS.
    pub(crate) bucket_key: Option<bool>,
    /// `None`: the gateway's setting holds.
    pub(crate) allows_sse_c: Option<bool>,
}

/// The JSON in `Node::access`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Stored {
    /// As it was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) policy: Option<String>,
    #[serde(skip_serializing_if = "Acl::is_private")]
    pub(crate) acl: Acl,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) block: Option<Block>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ownership: Option<Ownership>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) encryption: Option<Encryption>,
    /// Keys and folders that were made private, each with a rising number. The public grants of older ACLs of objects have
    /// ended there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) closed: BTreeMap<String, u64>,
    /// The bucket's directory. An ACL of an object holds in no other, which may lack its block. `None`: it is older than state
    /// format 15, and its objects' ACLs do not name it.
    #[serde(skip)]
    pub(crate) inode: Option<u64>,
}

/// Whether `key` is `place`, or in it. A folder ends with a slash, and the bucket is empty.
pub(crate) fn is_in(key: &str, place: &str) -> bool {
    key == place || (place.is_empty() || place.ends_with('/')) && key.starts_with(place)
}

impl Stored {
    /// `None`: no gateway of this release has stored it.
    pub(crate) fn of(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [] => Some(Self::default()),
            json => serde_json::from_slice(json).ok(),
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self)
            .ok()
            .filter(|json| json != b"{}")
            .unwrap_or_default()
    }

    pub(crate) fn has_acls(&self) -> bool {
        self.ownership != Some(Ownership::BucketOwnerEnforced)
    }

    pub(crate) fn block(&self) -> Block {
        self.block.unwrap_or_default()
    }

    fn epoch(&self) -> u64 {
        self.closed.values().copied().max().unwrap_or(0)
    }

    /// Ends the public grants that the ACLs of objects have at `place`. See [`is_in`].
    pub(crate) fn close(&mut self, place: &str) {
        let epoch = self.epoch().saturating_add(1);
        self.closed.retain(|closed, _| !is_in(closed, place));
        self.closed.insert(place.to_owned(), epoch);
    }

    /// The form in which an object stores this ACL. `None`: it is private.
    pub(crate) fn for_object(&self, bucket: &str, key: &str, grants: Acl) -> Option<ObjectAcl> {
        (self.has_acls() && !grants.is_private()).then(|| ObjectAcl {
            grants,
            of: self.name_of(bucket, key),
            epoch: self.epoch(),
            since: None,
        })
    }

    /// What holds of the ACL that an object has stored.
    pub(crate) fn of_object(&self, bucket: &str, key: &str, stored: Option<&ObjectAcl>) -> Acl {
        let Some(stored) = stored.filter(|acl| self.has_acls() && acl.of == self.name_of(bucket, key)) else {
            return Acl::default();
        };
        let mut closed = self.closed.iter();
        match closed.any(|(place, epoch)| *epoch > stored.epoch && is_in(key, place)) {
            true => stored.grants.clone().without_public(),
            false => stored.grants.clone(),
        }
    }

    fn name_of(&self, bucket: &str, key: &str) -> String {
        acl_place(self.inode, bucket, key)
    }
}

/// What a bucket says about a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    Deny,
    /// Nothing: the user's own rights decide.
    Silent,
    Allow,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Access {
    pub(crate) stored: Stored,
    pub(crate) policy: Policy,
    is_unreadable: bool,
    /// The public access block keeps the policy from allowing anything.
    pub(crate) is_restricted: bool,
}

impl Access {
    /// That of the bucket with this directory.
    pub(crate) fn of_bucket(bucket: &Node) -> Self {
        let mut access = Self::of(&bucket.access);
        access.stored.inode = bucket.created.map(|_| bucket.inode);
        access
    }

    /// From `Node::access`.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let read = Stored::of(bytes).and_then(|stored| {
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

    /// `object`: the ACL of the object that the request is about, if that was found.
    pub(crate) fn decide(&self, question: &Question<'_>, object: Option<&Acl>) -> Verdict {
        if self.is_unreadable || self.policy.says(false, question) {
            return Verdict::Deny;
        }
        let Question { user, action, .. } = *question;
        let by_object = object.zip(Permission::at_object(action));
        let is_allowed = !self.is_restricted && self.policy.says(true, question)
            || self.bucket_gives(user, action)
            || by_object.is_some_and(|(acl, wanted)| self.gives(acl, user, wanted));
        if is_allowed {
            Verdict::Allow
        } else {
            Verdict::Silent
        }
    }

    fn gives(&self, acl: &Acl, user: Option<&str>, wanted: Permission) -> bool {
        self.stored.has_acls() && acl.gives(user, wanted, !self.stored.block().ignore_public_acls)
    }

    /// Whether the ACL of the bucket allows it.
    pub(crate) fn bucket_gives(&self, user: Option<&str>, action: Action) -> bool {
        Permission::at_bucket(action).is_some_and(|wanted| self.gives(&self.stored.acl, user, wanted))
    }

    /// Whether the tags of an object can change the verdict.
    pub(crate) fn looks_at_tags(&self, action: Action) -> bool {
        self.policy.looks_at_objects(action)
    }

    /// Whether the ACL of an object can allow it.
    pub(crate) fn looks_at_acl(&self, action: Action) -> bool {
        self.stored.has_acls() && Permission::at_object(action).is_some()
    }

    /// Whether any request without a signature may change something.
    pub(crate) fn lets_strangers_write(&self) -> bool {
        let (mut statements, mut grants) = (self.policy.statements.iter(), self.stored.acl.0.iter());
        statements.any(|statement| statement.is_for_everybody() && statement.changes())
            || grants.any(|(grantee, permission)| {
                *grantee == Grantee::Everybody && *permission != Permission::Read
            })
    }

    /// As `GetBucketPolicyStatus` says it.
    pub(crate) fn is_public(&self) -> bool {
        self.policy.is_public() || self.stored.has_acls() && self.stored.acl.is_public()
    }
}
