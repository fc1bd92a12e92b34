//! The settings of a bucket. They are stored with its directory.

pub(crate) mod known;
pub(crate) mod packed_rules;
pub(crate) mod rules;

use std::collections::BTreeMap;

use minfs_client::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::policy::access::Access;
use crate::store::settings::packed_rules::PackedRules;
use crate::store::settings::rules::RawRules;

/// The names of the extended attributes that store the settings on a bucket's directory.
pub(crate) mod bucket_attributes {
    pub(crate) use minfs_client::proto::objects::object_keys::{
        BUCKET_TAGS as TAGS, CORS, LIFECYCLE, NOTIFICATION, VERSIONING,
    };
}

/// The S3 versioning state of a bucket. The MinFS history is independent of this state, and exists for every bucket.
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

/// A CORS rule: which requests the web pages from certain origins may send.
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
    /// The inode of the bucket's directory. `None` in the default settings.
    pub(crate) inode: Option<u64>,
    pub(crate) has_object_lock: bool,
    pub(crate) sends_events: bool,
    /// Whether the cluster requires encryption at rest.
    pub(crate) requires_encryption: bool,
    /// The uid of the bucket's owner.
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
    /// Returns whether S3 shows only the current objects, and not the history as their versions.
    pub(crate) fn hides_history(&self) -> bool {
        self.versioning == Versioning::Never && !self.access.stored.history_as_versions
    }

    pub(crate) fn of(node: &Node) -> Self {
        Self {
            versioning: Versioning::of(node),
            cors: setting(node, bucket_attributes::CORS),
            lifecycle: setting(node, bucket_attributes::LIFECYCLE).and_then(PackedRules::unpack),
            tags: setting(node, bucket_attributes::TAGS),
            access: Access::of_bucket(node),
            inode: Some(node.inode),
            sends_events: node.extended.contains_key(bucket_attributes::NOTIFICATION),
            has_object_lock: node.bucket_lock.is_some(),
            requires_encryption: node.encryption_required,
            uid: node.uid,
        }
    }
}

/// Parses the JSON in a bucket's extended attribute `name`. Returns `None` if the attribute is missing or invalid.
fn setting<T: DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_slice(node.extended.get(name)?).ok()
}
