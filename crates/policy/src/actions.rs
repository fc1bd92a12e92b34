//! The S3 actions that a policy can name, and the MinFS right that each action needs.

use minfs_proto::admin::Right;

/// The kind of resource to which an action applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The bucket itself.
    Bucket,
    /// An object in the bucket.
    Object,
}

macro_rules! actions {
    ($($subject:ident $right:ident: $($name:ident)*;)*) => {
        /// An S3 action, such as `GetObject`. A request needs permission for one or more actions.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Action {
            $($(#[doc = concat!("`s3:", stringify!($name), "`.")] $name,)*)*
        }

        impl Action {
            /// All actions, each with its name (without `s3:`) and the kind of resource to which it applies.
            pub const ALL: &[(Action, &str, Subject)] =
                &[$($((Action::$name, stringify!($name), Subject::$subject),)*)*];

            /// Returns the right that the MetaServers require for this action.
            pub fn right(self) -> Right {
                match self {
                    $($(Action::$name)|* => Right::$right,)*
                }
            }
        }
    };
}

actions! {
    Object Read: GetObject GetObjectAcl GetObjectAttributes GetObjectLegalHold GetObjectRetention GetObjectTagging
        GetObjectVersion GetObjectVersionAcl GetObjectVersionAttributes GetObjectVersionTagging ListMultipartUploadParts;
    Object Write: AbortMultipartUpload DeleteObject DeleteObjectTagging DeleteObjectVersionTagging PutObject PutObjectAcl
        PutObjectRetention PutObjectTagging PutObjectVersionAcl PutObjectVersionTagging;
    Object Administer: BypassGovernanceRetention DeleteObjectVersion PutObjectLegalHold;
    Bucket Read: GetBucketAcl GetBucketCORS GetBucketLocation GetBucketNotification GetBucketObjectLockConfiguration GetBucketOwnershipControls
        GetBucketPolicy GetBucketPolicyStatus GetBucketPublicAccessBlock GetBucketTagging GetBucketVersioning
        GetBucketWebsite GetEncryptionConfiguration GetLifecycleConfiguration GetReplicationConfiguration ListBucket
        ListBucketMultipartUploads ListBucketVersions;
    Bucket Write: DeleteBucket PutBucketCORS PutBucketNotification PutBucketTagging;
    Bucket Administer: DeleteBucketPolicy PutBucketAcl PutBucketObjectLockConfiguration PutBucketOwnershipControls
        PutBucketPolicy PutBucketPublicAccessBlock PutBucketVersioning PutEncryptionConfiguration PutLifecycleConfiguration;
}

/// Actions of AWS and MinIO that a policy may name, but that have no effect. They concern features that the gateway
/// refuses anyway, or they are not limited to one bucket.
pub(crate) const WITHOUT_EFFECT: [(Subject, &str); 2] = [
    (
        Subject::Object,
        "GetObjectTorrent GetObjectVersionForReplication GetObjectVersionTorrent InitiateReplication \
         ObjectOwnerOverrideToBucketOwner ReplicateDelete ReplicateObject ReplicateTags RestoreObject",
    ),
    (
        Subject::Bucket,
        "CreateBucket DeleteBucketWebsite GetAccelerateConfiguration GetAnalyticsConfiguration GetBucketLogging \
         GetBucketRequestPayment GetIntelligentTieringConfiguration GetInventoryConfiguration \
         GetMetricsConfiguration ListAllMyBuckets ListenBucketNotification PutAccelerateConfiguration \
         PutAnalyticsConfiguration PutBucketLogging PutBucketRequestPayment PutBucketWebsite \
         PutIntelligentTieringConfiguration PutInventoryConfiguration \
         PutMetricsConfiguration PutReplicationConfiguration",
    ),
];

impl Action {
    /// Returns the action that MinIO checks in place of this one. It does not tell versions from objects.
    pub fn in_minio(self) -> Self {
        match self {
            Self::DeleteObjectVersionTagging => Self::DeleteObjectTagging,
            Self::GetObjectVersion => Self::GetObject,
            Self::GetObjectVersionTagging => Self::GetObjectTagging,
            Self::ListBucketVersions => Self::ListBucket,
            Self::PutObjectVersionTagging => Self::PutObjectTagging,
            action => action,
        }
    }

    /// Returns the least right with which some request for this action succeeds.
    pub fn least_right(self) -> Right {
        match self {
            Self::PutLifecycleConfiguration | Self::PutObjectLegalHold => Right::Write,
            action => action.right(),
        }
    }

    /// Returns the name, without `s3:`.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// Returns the version-specific variant of this action, such as `GetObjectVersion`, if the request names a
    /// `version`. Otherwise returns the action unchanged.
    pub fn of_version(self, version: Option<&str>) -> Self {
        match (self, version) {
            (Self::DeleteObject, Some(_)) => Self::DeleteObjectVersion,
            (Self::DeleteObjectTagging, Some(_)) => Self::DeleteObjectVersionTagging,
            (Self::GetObject, Some(_)) => Self::GetObjectVersion,
            (Self::GetObjectAcl, Some(_)) => Self::GetObjectVersionAcl,
            (Self::GetObjectAttributes, Some(_)) => Self::GetObjectVersionAttributes,
            (Self::GetObjectTagging, Some(_)) => Self::GetObjectVersionTagging,
            (Self::PutObjectAcl, Some(_)) => Self::PutObjectVersionAcl,
            (Self::PutObjectTagging, Some(_)) => Self::PutObjectVersionTagging,
            (action, _) => action,
        }
    }
}

/// A set of actions.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Actions(u64);

const _: () = assert!(Action::ALL.len() <= u64::BITS as usize);

impl Actions {
    pub(crate) fn add(&mut self, action: Action) {
        self.0 |= 1 << action as u32;
    }

    pub(crate) fn has(self, action: Action) -> bool {
        self.0 >> action as u32 & 1 == 1
    }

    pub(crate) fn others(self) -> Self {
        Self(!self.0)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Action> {
        let all = Action::ALL.iter().map(|(action, ..)| *action);
        all.filter(move |action| self.has(*action))
    }
}
