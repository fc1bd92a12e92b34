//! Makes place for objects: creates the directories on the way to them, and removes those that are not needed any more.
//!
//! Keys may be each other's directories: `a` and `a/b`. The first of them is a file until the second one comes. Then it moves
//! into the new directory, in one step with its creation.

use std::collections::BTreeMap;

use minfs_client::proto::object_keys::{IMPLICIT, ITSELF};
use minfs_client::proto::v1::{
    Create, Delete, MoveInside, Require, Restore, SetAttributes, SetRules, Target,
};
use minfs_client::{AttributeChange, Error, Kind, Moment, Operation, Reason};

use crate::store::error::{Result, StoreError};
use crate::store::session::{Session, TRIES};

/// A directory that exists only for the objects below it.
pub(crate) fn implicit() -> AttributeChange {
    AttributeChange {
        set_extended: [(IMPLICIT.to_owned(), Vec::new())].into(),
        ..AttributeChange::default()
    }
}

pub(crate) fn create_directory(path: &str, attributes: AttributeChange) -> Operation {
    Operation::Create(Create {
        target: Some(path.into()),
        kind: Kind::Directory.into(),
        attributes: Some(attributes),
        ..Create::default()
    })
}

pub(crate) fn delete(path: &str, recursive: bool) -> Operation {
    let target = Some(path.into());
    Operation::Delete(Delete { target, recursive })
}

/// The other steps of an atomic request happen only if `path` has this version.
pub(crate) fn require(path: &str, version: u64) -> Operation {
    let target = Some(path.into());
    Operation::Require(Require { target, version })
}

/// The object that `path` stands for moves into the directory of that name.
pub(crate) fn move_inside(path: &str) -> Operation {
    let target = Some(path.into());
    Operation::MoveInside(MoveInside { target })
}

/// Changes attributes of a file or directory.
pub(crate) fn set_attributes(path: &str, attributes: AttributeChange) -> Operation {
    Operation::SetAttributes(SetAttributes {
        target: Some(path.into()),
        attributes: Some(attributes),
    })
}

/// Writes an object with `write`, which gets the path of its file. Makes room and tries again if something is missing or in the
/// way. Also returns the path that it had in the end.
pub(crate) async fn write_at<T, F: Future<Output = minfs_client::Result<T>>>(
    session: &Session,
    bucket: &str,
    mut path: String,
    write: impl Fn(String) -> F,
) -> Result<(String, T)> {
    for _ in 0..TRIES {
        let failure = match write(path.clone()).await {
            Ok(written) => return Ok((path, written)),
            Err(failure) => failure,
        };
        match failure.reason() {
            Some(Reason::IsADirectory) if !path.ends_with(&format!("/{ITSELF}")) => {
                path = format!("{path}/{ITSELF}")
            }
            Some(Reason::ParentNotFound | Reason::NotADirectory) => make_way(session, bucket, &path).await?,
            Some(Reason::ConditionFailed | Reason::AlreadyExists) => return Err(StoreError::ConditionFailed),
            _ => return Err(failure.into()),
        }
    }
    if session
        .client()
        .stat_link(&path)
        .await
        .is_ok_and(|node| node.kind() == Kind::Symlink)
    {
        return Err(link_in_the_way(&path));
    }
    Err(StoreError::Contended(format!(
        "others change the same directories: {path}"
    )))
}

/// A link is no object, so it cannot move aside.
fn link_in_the_way(path: &str) -> StoreError {
    StoreError::InvalidRequest(format!(
        "a symbolic link that leads to no directory is in the way: {path}"
    ))
}

/// Makes the directories on the way to `path`. Others may remove them again at once.
pub(crate) async fn make_way(session: &Session, bucket: &str, path: &str) -> Result<()> {
    if bring_back_directories(session, bucket, path).await {
        return Ok(());
    }
    let directories = session.directories(bucket, path);
    // The last one that exists, and why the user could not create it.
    let (mut above, mut denied) = (None, None);
    let creates = directories.iter().map(|path| create_directory(path, implicit()));
    let results = session.client().change_each(creates.collect()).await?;
    for (directory, result) in directories.iter().zip(results) {
        match result.as_ref().map_err(Error::reason) {
            Ok(_) | Err(Some(Reason::AlreadyExists)) => denied = None,
            // The user's right may begin further down.
            Err(Some(Reason::PermissionDenied)) => denied = result.err(),
            Err(Some(Reason::ParentNotFound | Reason::NotADirectory)) => break,
            Err(_) => return result.map(drop).map_err(StoreError::from),
        }
        above = Some(*directory);
    }
    match (denied, above) {
        (Some(denied), _) => Err(denied.into()),
        (None, Some(above)) => make_directory_of_file(session, above).await,
        (None, None) => {
            session.store.forget_bucket(bucket);
            session.bucket_node(bucket).await.map(drop)
        }
    }
}

/// If an object is at `path`, a directory takes its place. The object is in it from then on.
pub(crate) async fn make_directory_of_file(session: &Session, path: &str) -> Result<()> {
    let kind = match session.client().stat_link(path).await {
        Err(Error::NotFound(_)) => return Ok(()),
        found => found?.kind(),
    };
    match kind {
        Kind::File => drop(session.client().change(move_inside(path)).await?),
        Kind::Symlink
            if !session
                .client()
                .stat(path)
                .await
                .is_ok_and(|to| to.kind() == Kind::Directory) =>
        {
            return Err(link_in_the_way(path));
        }
        Kind::Symlink | Kind::Directory => (),
    }
    Ok(())
}

/// Brings back the directories on the way to `path` that were removed because they were empty. A write that has begun needs the
/// same directory, and so do the earlier versions in it. Returns whether some were missing, and none is now.
pub(crate) async fn bring_back_directories(session: &Session, bucket: &str, path: &str) -> bool {
    brought_back(session, bucket, path).await == Some(true)
}

/// `None`: one is still missing.
async fn brought_back(session: &Session, bucket: &str, path: &str) -> Option<bool> {
    let mut any = false;
    for directory in session.directories(bucket, path) {
        let history = match session.client().stat(directory).await {
            Err(Error::NotFound(_)) => session.client().newest_versions(directory, 1).await.ok()?,
            _ => continue,
        };
        let last = history.last()?;
        if last.until == 0 {
            continue;
        }
        last.node.as_ref()?.extended.get(IMPLICIT)?;
        // Somebody may have deleted it with everything that was in it. That stays deleted.
        let is_empty = match last.deleted_files {
            Some(files) => files == 0,
            // This walks every name that was deleted in it.
            None => {
                let then = session.client().at(Moment::of_change(last.until).before());
                then.list(directory).await.ok()?.is_empty()
            }
        };
        if !is_empty {
            return None;
        }
        let target = Some(Target::from(directory));
        let steps = vec![
            Operation::Restore(Restore {
                from: target.clone(),
                to: None,
            }),
            // It changes nothing, and fails for a file that has come meanwhile. That one would lose its newest version.
            Operation::SetRules(SetRules {
                target,
                ..SetRules::default()
            }),
        ];
        // The user needs no right to restore what it could also create.
        match session.store.own_session().client().change_all(steps).await {
            Ok(_) | Err(Error::AlreadyExists(_)) => any = true,
            Err(_) => return None,
        }
    }
    Some(any)
}

/// Removes the directories on the way to each of these paths that are empty and exist only for objects.
pub(crate) async fn remove_empty_directories(session: &Session, bucket: &str, paths: &[String]) {
    // The lowest first. Their number tells how many there are at most.
    let mut all: BTreeMap<(usize, &str), ()> = BTreeMap::new();
    for path in paths {
        let directories = session.directories(bucket, path);
        if let Some(last) = directories.last() {
            all.insert((directories.len(), last), ());
        }
    }
    while let Some(((depth, directory), ())) = all.pop_last() {
        let Ok(node) = session.client().stat(directory).await else {
            continue;
        };
        let is_needed = node.files > 0 || node.version_files > 0 || !node.extended.contains_key(IMPLICIT);
        // If something comes into it meanwhile, it stays. So does an object that takes its place.
        let steps = vec![require(directory, node.version), delete(directory, false)];
        if is_needed || session.client().change_all(steps).await.is_err() {
            continue;
        }
        if depth > 1
            && let Some((above, _)) = directory.rsplit_once('/')
        {
            all.insert((depth - 1, above), ());
        }
    }
}
