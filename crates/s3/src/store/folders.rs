//! Folder objects: objects whose key ends with a slash.
//!
//! An empty folder object is stored as a directory. A folder object with content is stored as the file `%` in that
//! directory. In a bucket with versioning, every new folder object is stored as that file. The reason is that only
//! files have versions, and only a file write gets its own version id when several clients write the same key
//! concurrently.

use minfs_client::proto::objects::object_keys::{FOLDER, IMPLICIT};
use minfs_client::{Error, Kind, Reason};

use crate::store::attributes::{Attributes, stored_at};
use crate::store::conditions::{WritePrecondition, fulfilled};
use crate::store::directories::{self, create_directory, move_inside, require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find};
use crate::store::session::{Session, TRIES};
use crate::store::settings::Versioning;

/// Returns the path of the directory that corresponds to `key`, which must end with a slash.
fn directory_of(session: &Session, bucket: &str, key: &str) -> String {
    let mut path = session.path(bucket, key);
    path.truncate(path.len() - FOLDER.len() - 1);
    path
}

/// Stores an empty folder object as a directory, and returns the stamp of that change. Returns `None` if the caller
/// must store the object as a file instead.
pub(crate) async fn put_folder(
    session: &Session,
    bucket: &str,
    key: &str,
    attributes: &Attributes,
    expected: &WritePrecondition,
) -> Result<Option<u64>> {
    if session.bucket(bucket).await?.versioning != Versioning::Never {
        return Ok(None);
    }
    let path = directory_of(session, bucket, key);
    let mut change = attributes.change();
    change.remove_extended.push(IMPLICIT.to_owned());
    for _ in 0..TRIES {
        // Read the directory before looking up the object. If the directory becomes an object in between, its version
        // changes, and the `require` step below detects that.
        let directory = match session.client().stat(&path).await {
            Err(Error::NotFound(_)) => None,
            found => Some(found?).filter(|node| node.kind() == Kind::Directory),
        };
        let present = objects::find(session, bucket, key, Find::Attributes).await?;
        fulfilled(session, bucket, key, present.as_ref(), expected).await?;
        if present.is_some_and(|present| present.node.kind() != Kind::Directory) {
            return Ok(None);
        }
        let steps = match directory {
            None => vec![create_directory(&path, attributes.change())],
            Some(_) if *expected == WritePrecondition::Anything => {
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
            // The directory's name may be taken by the file of an object whose key lacks the trailing slash.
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

/// Prepares for writing a folder object as a file. If the existing object is a directory, converts it to a file first,
/// so that the write replaces it like any other object.
pub(crate) async fn make_file(
    session: &Session,
    (bucket, key): (&str, &str),
    expected: &WritePrecondition,
) -> Result<()> {
    if !key.ends_with('/') {
        return Ok(());
    }
    let present = objects::find(session, bucket, key, Find::Attributes).await?;
    fulfilled(session, bucket, key, present.as_ref(), expected).await?;
    if present.is_some_and(|present| present.node.kind() == Kind::Directory) {
        session
            .client()
            .change(move_inside(&directory_of(session, bucket, key)))
            .await?;
    }
    Ok(())
}
