//! Folder objects: objects whose key ends with a slash.
//!
//! An empty one is a directory. One with content is the file `%` in that directory. So is each that is put in a bucket with
//! versioning: only files have versions, and only a write of a file gets its own version id while others write the same key.

use minfs_client::proto::object_keys::{FOLDER, IMPLICIT};
use minfs_client::{Error, Kind, Reason};

use crate::store::attributes::{Attributes, stored_at};
use crate::store::conditions::{Expected, fulfilled};
use crate::store::directories::{self, create_directory, move_inside, require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;

/// The directory of a key that ends with a slash.
fn directory_of(session: &Session, bucket: &str, key: &str) -> String {
    let mut path = session.path(bucket, key);
    path.truncate(path.len() - FOLDER.len() - 1);
    path
}

/// Puts an empty object whose key ends with a slash as a directory, and returns when it was stored. `None`: it must be a file.
pub(crate) async fn put_folder(
    session: &Session,
    (bucket, key): (&str, &str),
    attributes: &Attributes,
    expected: &Expected,
) -> Result<Option<u64>> {
    if session.bucket(bucket).await?.versioning != Versioning::Never {
        return Ok(None);
    }
    let path = directory_of(session, bucket, key);
    let mut change = attributes.change();
    change.remove_extended.push(IMPLICIT.to_owned());
    for _ in 0..TRIES {
        // In this order: if the directory becomes an object after this, it has another version.
        let directory = match session.client().stat(&path).await {
            Err(Error::NotFound(_)) => None,
            found => Some(found?).filter(|node| node.kind() == Kind::Directory),
        };
        let present = objects::find(session, bucket, key, Find::Attributes).await?;
        fulfilled(session, (bucket, key), present.as_ref(), expected).await?;
        if present.is_some_and(|present| present.node.kind() != Kind::Directory) {
            return Ok(None);
        }
        let steps = match directory {
            None => vec![create_directory(&path, attributes.change())],
            Some(_) if *expected == Expected::Anything => {
                vec![set_attributes(&path, change.clone())]
            }
            Some(node) => vec![
                require(&path, node.version),
                set_attributes(&path, change.clone()),
            ],
        };
        let Err(failure) = session.client().change_all(steps).await else {
            return Ok(Some(stored_at(&session.client().stat(&path).await?)));
        };
        match failure.reason() {
            Some(Reason::ConditionFailed | Reason::NotFound) => (),
            // An object may have this key without the slash.
            Some(Reason::AlreadyExists) => directories::make_directory_of_file(session, &path).await?,
            Some(Reason::ParentNotFound | Reason::NotADirectory) => {
                directories::make_way(session, bucket, &path).await?
            }
            _ => return Err(failure.into()),
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same directories: {key}"
    )))
}

/// A file is about to be written for this key. If a directory is the object, that becomes the file first, so that the write
/// replaces it like any other.
pub(crate) async fn make_file(
    session: &Session,
    (bucket, key): (&str, &str),
    expected: &Expected,
) -> Result<()> {
    if !key.ends_with('/') {
        return Ok(());
    }
    let present = objects::find(session, bucket, key, Find::Attributes).await?;
    fulfilled(session, (bucket, key), present.as_ref(), expected).await?;
    if present.is_some_and(|present| present.node.kind() == Kind::Directory) {
        session
            .client()
            .change(move_inside(&directory_of(session, bucket, key)))
            .await?;
    }
    Ok(())
}
