//! What S3 gateways ask for about one version of an object.

use super::Target;
use crate::domain::state::RetentionMode;

/// Changes one version of an object in place. What is `None` stays as it is.
#[derive(Clone, Debug, PartialEq)]
pub struct VersionChange {
    /// The directory of the bucket.
    pub bucket: Target,
    /// The key in it.
    pub key: String,
    /// The version id. Empty: the newest version.
    pub id: String,
    /// The mode, and the date in Unix milliseconds. `Some(None)` removes the retention.
    pub retention: Option<Option<(RetentionMode, i64)>>,
    /// Whether it has a legal hold.
    pub legal_hold: Option<bool>,
    /// A retention in this mode may end earlier, or change its mode.
    pub bypass_governance: bool,
    /// One of [`CHANGING_FIELDS`](minfs_proto::object_keys::CHANGING_FIELDS) of a noncurrent version, and its JSON. An empty
    /// text removes it.
    pub field: Option<(String, String)>,
}

impl VersionChange {
    pub(super) fn size_hint(&self) -> usize {
        let field = self.field.as_ref().map_or(0, |(_, value)| value.len());
        self.bucket.size_hint() + self.key.len() + self.id.len() + field
    }
}
