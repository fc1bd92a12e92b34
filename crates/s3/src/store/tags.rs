//! Changes the tags of objects.

use std::collections::BTreeMap;

use crate::store::attributes::Attributes;
use crate::store::directories::set_attributes;
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find};
use crate::store::session::Session;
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
    let Some(object) = objects::find(session, bucket, key, Find::Attributes).await? else {
        return Err(versions::missing(session, bucket, key).await);
    };
    let id = object.version_id(versioning);
    if version.is_some_and(|wanted| Some(wanted) != id.as_deref()) {
        // The past does not change.
        return Err(StoreError::Unsupported(
            "only the present version can get other tags",
        ));
    }
    let changed = Attributes {
        tags,
        ..object.attributes
    };
    let change = set_attributes(&object.path, changed.change());
    session.client().change(change).await?;
    Ok(id)
}
