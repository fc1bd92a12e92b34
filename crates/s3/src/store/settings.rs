//! The settings of a bucket. They are stored with its directory.

use std::collections::BTreeMap;

use minfs_client::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::policy::access::Access;
use crate::store::rules::RawRules;

/// The extended attributes of a bucket's directory, as JSON.
pub(crate) mod bucket_attributes {
    pub(crate) use minfs_client::proto::object_keys::{
        BUCKET_TAGS as TAGS, CORS, LIFECYCLE, NOTIFICATION, VERSIONING,
    };
}

/// Whether a bucket has versions, as S3 sees it. Every bucket has a past.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Versioning {
    #[default]
    Never,
    Enabled,
    Suspended,
}

/// The CORS rules of a bucket, in the stored form.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Cors {
    pub(crate) cors_rules: Vec<CorsRule>,
}

/// What pages of some sites may do.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CorsRule {
    pub(crate) allowed_headers: Option<Vec<String>>,
    pub(crate) allowed_methods: Vec<String>,
    pub(crate) allowed_origins: Vec<String>,
    pub(crate) expose_headers: Option<Vec<String>>,
    pub(crate) id: Option<String>,
    pub(crate) max_age_seconds: Option<i32>,
}

/// The settings of a bucket.
#[derive(Debug, Default)]
pub(crate) struct BucketSettings {
    pub(crate) versioning: Versioning,
    pub(crate) cors: Option<Cors>,
    pub(crate) lifecycle: Option<RawRules>,
    pub(crate) tags: Option<BTreeMap<String, String>>,
    pub(crate) access: Access,
    pub(crate) has_object_lock: bool,
    pub(crate) sends_events: bool,
    /// The cluster has that rule.
    pub(crate) requires_encryption: bool,
    /// Of its owner.
    pub(crate) uid: u32,
}

impl Versioning {
    pub(crate) fn of(bucket: &Node) -> Self {
        match bucket
            .extended
            .get(bucket_attributes::VERSIONING)
            .map(Vec::as_slice)
        {
            Some(b"Enabled") => Self::Enabled,
            Some(b"Suspended") => Self::Suspended,
            _ => Self::Never,
        }
    }
}

impl BucketSettings {
    pub(crate) fn of(node: &Node) -> Self {
        Self {
            versioning: Versioning::of(node),
            cors: setting(node, bucket_attributes::CORS),
            lifecycle: setting(node, bucket_attributes::LIFECYCLE),
            tags: setting(node, bucket_attributes::TAGS),
            access: Access::of_bucket(node),
            sends_events: node.extended.contains_key(bucket_attributes::NOTIFICATION),
            has_object_lock: node.bucket_lock.is_some(),
            requires_encryption: node.encryption_required,
            uid: node.uid,
        }
    }
}

/// A setting of a bucket.
fn setting<T: DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_slice(node.extended.get(name)?).ok()
}
