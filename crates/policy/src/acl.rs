//! Access control lists (ACLs), in their stored form.

use serde::{Deserialize, Serialize};

use super::actions::Action;

/// The user or group to whom a grant applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Grantee {
    /// The owner of the bucket or object. This grant has no effect, because users must not keep access to their objects
    /// after their rights are revoked.
    Owner,
    /// The owner of the object's bucket. Like `Owner`, this grant has no effect.
    BucketOwner,
    /// All clients, also those that do not sign their requests.
    Everybody,
    /// All authenticated users.
    Users,
    /// The AWS service that writes access logs. This group has no members in MinFS.
    LogDelivery,
    /// The user with this name.
    User(String),
}

impl Grantee {
    /// Returns whether this is a group that no administrator controls.
    pub fn is_public(&self) -> bool {
        matches!(self, Self::Everybody | Self::Users)
    }
}

/// What a grant allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Reading an object, or listing a bucket.
    Read,
    /// Putting and deleting the objects of a bucket.
    Write,
    /// Reading the ACL.
    ReadAcp,
    /// Changing the ACL.
    WriteAcp,
    /// All other permissions.
    FullControl,
}

impl Permission {
    /// Returns the permission that a bucket's ACL must grant to allow `action`, or `None` if a bucket's ACL cannot
    /// allow it.
    pub fn at_bucket(action: Action) -> Option<Self> {
        use Action::*;
        match action {
            ListBucket | ListBucketMultipartUploads | ListBucketVersions => Some(Self::Read),
            AbortMultipartUpload | DeleteObject | ListMultipartUploadParts | PutObject => Some(Self::Write),
            GetBucketAcl => Some(Self::ReadAcp),
            PutBucketAcl => Some(Self::WriteAcp),
            _ => None,
        }
    }

    /// Returns the permission that an object's ACL must grant to allow `action`, or `None` if an object's ACL cannot
    /// allow it.
    pub fn at_object(action: Action) -> Option<Self> {
        use Action::*;
        match action {
            GetObject | GetObjectAttributes | GetObjectVersion | GetObjectVersionAttributes => {
                Some(Self::Read)
            }
            GetObjectAcl | GetObjectVersionAcl => Some(Self::ReadAcp),
            PutObjectAcl | PutObjectVersionAcl => Some(Self::WriteAcp),
            _ => None,
        }
    }
}

/// The grants of a bucket or an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acl(pub Vec<(Grantee, Permission)>);

impl Default for Acl {
    /// The ACL `private`.
    fn default() -> Self {
        Self(vec![(Grantee::Owner, Permission::FullControl)])
    }
}

impl Acl {
    /// Returns the predefined ("canned") S3 ACL with this name, such as `public-read`.
    pub fn canned(name: &str) -> Option<Self> {
        use Permission::{FullControl, Read, ReadAcp, Write};
        let others = match name {
            "private" | "aws-exec-read" => vec![],
            "public-read" => vec![(Grantee::Everybody, Read)],
            "public-read-write" => vec![(Grantee::Everybody, Read), (Grantee::Everybody, Write)],
            "authenticated-read" => vec![(Grantee::Users, Read)],
            "bucket-owner-read" => vec![(Grantee::BucketOwner, Read)],
            "bucket-owner-full-control" => vec![(Grantee::BucketOwner, FullControl)],
            "log-delivery-write" => vec![(Grantee::LogDelivery, Write), (Grantee::LogDelivery, ReadAcp)],
            _ => return None,
        };
        Some(Self([others, Self::default().0].concat()))
    }

    /// Returns whether this is the ACL `private`.
    pub fn is_private(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the ACL has a grant for everybody, or for all users.
    pub fn is_public(&self) -> bool {
        self.0.iter().any(|(grantee, _)| grantee.is_public())
    }

    /// Returns whether the ACL has a grant for anyone other than the owners of the object and the bucket.
    pub fn names_others(&self) -> bool {
        let mut grantees = self.0.iter().map(|(grantee, _)| grantee);
        grantees.any(|grantee| !matches!(grantee, Grantee::Owner | Grantee::BucketOwner))
    }

    /// Returns whether the ACL has a grant for the user `name`.
    pub fn names(&self, name: &str) -> bool {
        let mut grantees = self.0.iter().map(|(grantee, _)| grantee);
        grantees.any(|grantee| matches!(grantee, Grantee::User(user) if user == name))
    }

    /// Returns the ACL without its public grants.
    pub fn without_public(mut self) -> Self {
        self.0.retain(|(grantee, _)| !grantee.is_public());
        self
    }

    /// Returns whether the ACL grants `wanted` to `user`, who is `None` for an unsigned request. Grants to everybody
    /// and to all authenticated users count only if `with_public` is set.
    pub(crate) fn gives(&self, user: Option<&str>, wanted: Permission, with_public: bool) -> bool {
        self.0.iter().any(|(grantee, permission)| {
            let is_meant = match grantee {
                Grantee::Everybody => with_public,
                Grantee::Users => with_public && user.is_some(),
                Grantee::User(name) => user == Some(name),
                Grantee::Owner | Grantee::BucketOwner | Grantee::LogDelivery => false,
            };
            is_meant && [wanted, Permission::FullControl].contains(permission)
        })
    }
}

/// The stored ACL of an object. The ACL records which object it was set for, because other programs copy and move files
/// together with their attributes, and the ACL must not apply at the new key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectAcl {
    pub(crate) grants: Acl,
    /// A hash of `bucket/key`, and of [`AccessDocument::inode`](super::access::AccessDocument::inode).
    pub(crate) of: String,
    /// The bucket's epoch when this ACL was set. [`AccessDocument::closed`](super::access::AccessDocument::closed) explains epochs.
    pub(crate) epoch: u64,
    /// The stamp of the cluster's last change when this ACL was set. A later rename of a folder above the object
    /// invalidates the ACL, so the object does not become public again when that folder is moved back. `None` in ACLs
    /// written by release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// Whether an administrator of the bucket has set this public ACL. Any writer can store this flag, so
    /// the gateway clears it unless the object has the proof.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_approved: bool,
}

impl ObjectAcl {
    /// Returns the stored grants, whether or not they are in effect.
    pub fn stored_grants(&self) -> &Acl {
        &self.grants
    }

    /// Returns the value of the extended attribute that proves the approval, or `None` if the ACL is not approved.
    pub fn proof(&self) -> Option<Vec<u8>> {
        if !self.is_approved {
            return None;
        }
        serde_json::to_vec(self).ok()
    }
}
