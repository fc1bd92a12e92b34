//! The ways in which a bucket can behave as in MinIO, instead of as in AWS. `minfs import` and `minfs apply` set them.

use serde::{Deserialize, Serialize};

/// One behaviour of MinIO on which an application may rely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quirk {
    /// An upload may have an ACL, but no ACL gives access.
    IgnoreAcls,
    /// Unless the bucket has CORS rules, pages of every origin may send requests.
    AllowAnyOrigin,
    /// Slashes at the beginning of a key are dropped.
    DropLeadingSlash,
    /// The bucket policy applies only to unsigned requests, and what it says about an object includes its versions.
    AnonymousPolicy,
    /// Has no effect. Buckets that were imported by 0.7.0 or earlier have it in their stored settings.
    HideHistory,
}

impl Quirk {
    /// All quirks, which a bucket from MinIO has.
    pub const ALL: [Quirk; 4] = [
        Quirk::IgnoreAcls,
        Quirk::AllowAnyOrigin,
        Quirk::DropLeadingSlash,
        Quirk::AnonymousPolicy,
    ];
}
