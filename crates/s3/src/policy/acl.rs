//! Access control lists (ACLs), in their stored form.

use serde::{Deserialize, Serialize};

use super::actions::Action;

/// Whom a grant is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Grantee {
    /// Whoever is shown as the owner. It gives nothing: else a user would keep objects when its rights are revoked.
    Owner,
    /// The same for the owner of an object's bucket.
    BucketOwner,
    Everybody,
    /// All who sign.
    Users,
    /// The service of AWS that writes logs. Nobody here.
    LogDelivery,
    User(String),
}

impl Grantee {
    pub(crate) fn is_public(&self) -> bool {
        matches!(self, Self::Everybody | Self::Users)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Permission {
    Read,
    Write,
    ReadAcp,
    WriteAcp,
    FullControl,
}

impl Permission {
    /// What a bucket's ACL must give for an action.
    pub(super) fn at_bucket(action: Action) -> Option<Self> {
        use Action::*;
        match action {
            ListBucket | ListBucketMultipartUploads | ListBucketVersions => Some(Self::Read),
            AbortMultipartUpload | DeleteObject | ListMultipartUploadParts | PutObject => Some(Self::Write),
            GetBucketAcl => Some(Self::ReadAcp),
            PutBucketAcl => Some(Self::WriteAcp),
            _ => None,
        }
    }

    /// The same for an object's ACL.
    pub(super) fn at_object(action: Action) -> Option<Self> {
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
pub(crate) struct Acl(pub(crate) Vec<(Grantee, Permission)>);

impl Default for Acl {
    /// The ACL `private`.
    fn default() -> Self {
        Self(vec![(Grantee::Owner, Permission::FullControl)])
    }
}

impl Acl {
    /// The canned ACL of this name.
    pub(crate) fn canned(name: &str) -> Option<Self> {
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

    pub(crate) fn is_private(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn is_public(&self) -> bool {
        self.0.iter().any(|(grantee, _)| grantee.is_public())
    }

    /// Whether it names somebody beside the owners.
    pub(crate) fn names_others(&self) -> bool {
        let mut grantees = self.0.iter().map(|(grantee, _)| grantee);
        grantees.any(|grantee| !matches!(grantee, Grantee::Owner | Grantee::BucketOwner))
    }

    pub(crate) fn without_public(mut self) -> Self {
        self.0.retain(|(grantee, _)| !grantee.is_public());
        self
    }

    /// `user`: `None` for a request that is not signed. `with_public`: grants for groups count.
    pub(super) fn gives(&self, user: Option<&str>, wanted: Permission, with_public: bool) -> bool {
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

/// The ACL of an object. Other programs copy and move files with their attributes, so it says which object it is for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectAcl {
    pub(super) grants: Acl,
    /// A hash of `bucket/key`, and of [`Stored::inode`](super::access::Stored::inode).
    pub(super) of: String,
    /// See [`Stored::closed`](super::access::Stored::closed).
    pub(super) epoch: u64,
    /// The stamp of the cluster's last change when it was set. A later rename of a folder above the object ends it, so the object
    /// does not become public again when that folder returns. Release 0.5.0 has stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<u64>,
}
