//! Defines the command with which an S3 gateway changes one version of an object.

use super::Target;
use crate::domain::state::RetentionMode;

/// Changes one version of an object in place. A field that is `None` leaves its property unchanged.
#[derive(Clone, Debug, PartialEq)]
pub struct VersionChange {
    /// The directory of the bucket.
    pub bucket: Target,
    /// The object's key in the bucket.
    pub key: String,
    /// The version id, or an empty string for the newest version.
    pub id: String,
    /// The new retention mode and its end date in Unix milliseconds. `Some(None)` removes the retention.
    pub retention: Option<Option<(RetentionMode, i64)>>,
    /// Turns the version's legal hold on or off.
    pub legal_hold: Option<bool>,
    /// Allows the change to shorten a retention in governance mode, or to change its mode.
    pub bypass_governance: bool,
    /// The name and the new JSON value of a metadata field of a noncurrent version. The name must be one of
    /// [`CHANGING_FIELDS`](minfs_proto::objects::object_keys::CHANGING_FIELDS). An empty value removes the field.
    pub field: Option<(String, String)>,
}

impl VersionChange {
    pub(super) fn size_hint(&self) -> usize {
        let field = self.field.as_ref().map_or(0, |(_, value)| value.len());
        self.bucket.size_hint() + self.key.len() + self.id.len() + field
    }
}
