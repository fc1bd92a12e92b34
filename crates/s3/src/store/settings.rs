//! The settings of a bucket. They are extended attributes of its directory.

use std::collections::BTreeMap;

use minfs_client::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::store::rules::RawRules;

/// The extended attributes of a bucket's directory, as JSON.
pub(crate) mod bucket_attributes {
    pub(crate) const CORS: &str = "s3.cors";
    pub(crate) const TAGS: &str = "s3.tags";
    pub(crate) use minfs_client::proto::object_keys::{LIFECYCLE, VERSIONING};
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
}

impl BucketSettings {
    pub(crate) fn of(node: &Node) -> Self {
        let versioning = node.extended.get(bucket_attributes::VERSIONING);
        Self {
            versioning: match versioning.map(Vec::as_slice) {
                Some(b"Enabled") => Versioning::Enabled,
                Some(b"Suspended") => Versioning::Suspended,
                _ => Versioning::Never,
            },
            cors: setting(node, bucket_attributes::CORS),
            lifecycle: setting(node, bucket_attributes::LIFECYCLE),
            tags: setting(node, bucket_attributes::TAGS),
        }
    }
}

/// A setting of a bucket.
fn setting<T: DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_slice(node.extended.get(name)?).ok()
}
