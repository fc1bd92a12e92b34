//! Changes the tags of objects.

use std::collections::BTreeMap;

use minfs_client::Reason;

use crate::store::attributes::{Attributes, stored_at};
use crate::store::directories::{require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find};
use crate::store::session::{Session, TRIES};
use crate::store::versions;

/// Gives the present version of an object other tags. Returns its version id.
pub(crate) async fn set_object_tags(
    session: &Session,
    bucket: &str,
    key: &str,
    version: Option<&str>,
    tags: BTreeMap<String, String>,
) -> Result<Option<String>> {
    let versioning = session.bucket(bucket).await?.versioning;
    for _ in 0..TRIES {
        let named = versions::existing(session, bucket, key, version, Find::Attributes).await?;
        let object = match version {
            None => named,
            Some(_) => {
                let present = objects::find(session, bucket, key, Find::Attributes).await?;
                let present = present.filter(|present| stored_at(&present.node) == stored_at(&named.node));
                // The past does not change.
                present.ok_or(StoreError::Unsupported(
                    "only the present version can get other tags",
                ))?
            }
        };
        let id = object.version_id(versioning);
        let changed = Attributes {
            tags: tags.clone(),
            ..object.attributes
        };
        // An object that is put meanwhile must keep its own metadata.
        let steps = vec![
            require(&object.path, object.node.version),
            set_attributes(&object.path, changed.change()),
        ];
        match session.client().change_all(steps).await {
            Ok(_) => return Ok(id),
            Err(failure) if matches!(failure.reason(), Some(Reason::ConditionFailed | Reason::NotFound)) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {key}"
    )))
}
