//! Atomically renames an object inside its bucket. Only the file is renamed, so no content is copied.

use minfs_client::proto::objects::object_keys::{ATTRIBUTES, ITSELF};
use minfs_client::proto::v1::{Rename, Replace};
use minfs_client::{Kind, Operation, Reason};

use crate::store::attributes::Attributes;
use crate::store::directories::{self, require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::Object;
use crate::store::session::Session;

/// Moves `source` to `key`, where `there` is the object that currently exists, if any. Returns `false` if the caller
/// must look both up again and retry, for example because one of them has changed. `renamed` is stored in
/// [`Attributes::renamed`].
pub(crate) async fn rename(
    session: &Session,
    bucket: &str,
    key: &str,
    source: &Object,
    there: Option<&Object>,
    renamed: Option<String>,
) -> Result<bool> {
    let client = session.client();
    let mut path = session.path(bucket, key);
    if client
        .stat_link(&source.path)
        .await
        .is_ok_and(|node| node.kind() == Kind::Symlink)
    {
        return Err(StoreError::InvalidRequest(format!(
            "a symbolic link is no object: {}",
            source.path
        )));
    }
    if client
        .stat(&path)
        .await
        .is_ok_and(|node| node.kind() == Kind::Directory)
    {
        path = format!("{path}/{ITSELF}");
    }
    let mut steps = vec![require(&source.path, source.node.version)];
    steps.extend(there.map(|there| require(&path, there.node.version)));
    steps.push(Operation::Rename(Rename {
        from: Some(source.path.as_str().into()),
        to: Some(path.as_str().into()),
        replace: there.map_or(Replace::No, |_| Replace::Yes).into(),
    }));
    // Leave the attributes alone in a bucket with object lock, because the metadata of a locked version cannot change.
    // Also do not overwrite attributes that this gateway cannot parse.
    let stored = source.node.extended.get(ATTRIBUTES);
    let is_readable = stored.is_none_or(|json| serde_json::from_slice::<Attributes>(json).is_ok());
    if is_readable && !session.bucket(bucket).await?.has_object_lock {
        let attributes = Attributes {
            renamed,
            acl: None,
            ..source.attributes.clone()
        };
        steps.push(set_attributes(&path, attributes.change()));
    }
    let Err(failure) = client.change_all(steps).await else {
        directories::remove_empty_directories(session, bucket, std::slice::from_ref(&source.path)).await;
        return Ok(true);
    };
    match failure.reason() {
        Some(Reason::ParentNotFound | Reason::NotADirectory) => {
            directories::make_way(session, bucket, &path).await?
        }
        Some(Reason::AlreadyExists | Reason::ConditionFailed | Reason::IsADirectory | Reason::NotFound) => (),
        _ => return Err(failure.into()),
    }
    Ok(false)
}
