//! Folder objects: empty objects whose key ends with a slash.

use minfs_client::proto::object_keys::IMPLICIT;
use minfs_client::proto::v1::{Condition, SetAttributes};
use minfs_client::{Error, Kind, Operation};

use crate::store::attributes::Attributes;
use crate::store::directories::{self, TRIES, create_directory, delete, implicit, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::session::Session;

/// An empty object whose key ends with a slash is a directory.
pub(crate) async fn put_folder(
    session: &Session,
    bucket: &str,
    key: &str,
    attributes: &Attributes,
    condition: Option<Condition>,
) -> Result<()> {
    let content = session.path(bucket, key);
    let path = content.strip_suffix("/%").unwrap_or(&content).to_owned();
    for _ in 0..TRIES {
        let created = session
            .client()
            .change(create_directory(&path, attributes.change()))
            .await;
        match created {
            Ok(_) => return Ok(()),
            Err(Error::AlreadyExists(_)) => (),
            Err(failure) if directories::is_about_the_way(&failure) => {
                directories::make_way(session, bucket, &path).await?;
                continue;
            }
            Err(failure) => return Err(StoreError::from(failure)),
        }
        let node = session.client().stat(&path).await?;
        if node.kind() != Kind::Directory {
            // An object has this key without the slash.
            directories::make_way(session, bucket, &content).await?;
            continue;
        }
        if condition == Some(Condition::MISSING) && !node.extended.contains_key(IMPLICIT) {
            return Err(StoreError::ConditionFailed);
        }
        let mut change = attributes.change();
        change.remove_extended.push(IMPLICIT.to_owned());
        let set = Operation::SetAttributes(SetAttributes {
            target: Some(path.as_str().into()),
            attributes: Some(change),
        });
        // It may have had content before.
        let results = session
            .client()
            .change_each(vec![set, delete(&content, false)])
            .await;
        return match results?.into_iter().next() {
            Some(Err(Error::NotFound(_))) => continue,
            Some(Err(failure)) => Err(StoreError::from(failure)),
            Some(Ok(_)) | None => Ok(()),
        };
    }
    Err(StoreError::Contended(format!(
        "others change the same directories: {key}"
    )))
}

/// The directory is no object any more. It goes if it is empty. `content`: the path that its content would have.
pub(crate) async fn delete_folder(session: &Session, content: &str) -> Result<u64, Error> {
    let path = content.strip_suffix("/%").unwrap_or(content);
    let node = session.client().stat(path).await?;
    if node.kind() == Kind::Directory && !node.extended.contains_key(IMPLICIT) {
        session.client().change(set_attributes(path, implicit())).await?;
    }
    Ok(0)
}
