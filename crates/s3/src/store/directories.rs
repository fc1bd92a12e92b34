//! Creates the parent directories of objects, and removes them when they are not needed any more.
//!
//! S3 allows both `a` and `a/b` as keys, but `a` cannot be both a file and a directory. So `a` is a file until `a/b` is
//! put. Then one atomic step creates the directory `a`, and moves the file to `a/%self`.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use minfs_client::proto::objects::object_keys::{IMPLICIT, ITSELF};
use minfs_client::proto::v1::{
    Create, Delete, MoveInside, Require, Restore, SetAttributes, SetRules, Target,
};
use minfs_client::{AttributeChange, Error, Kind, Moment, Node, Operation, Quota, Reason};

use crate::store::error::{Result, StoreError};
use crate::store::session::{Session, TRIES};

/// The number of directories that one request examines or removes at once.
const AT_ONCE: usize = 128;

/// Returns the attributes that mark a directory as implicit: it exists only to contain objects, and is not an object
/// itself.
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

/// Returns an operation that makes an atomic request fail unless `path` has this version.
pub(crate) fn require(path: &str, version: u64) -> Operation {
    let target = Some(path.into());
    Operation::Require(Require { target, version })
}

/// Returns the operation that moves the object at `path` into a directory of the same name.
pub(crate) fn move_inside(path: &str) -> Operation {
    let target = Some(path.into());
    Operation::MoveInside(MoveInside { target })
}

/// Returns the operation that changes the attributes of a file or directory.
pub(crate) fn set_attributes(path: &str, attributes: AttributeChange) -> Operation {
    Operation::SetAttributes(SetAttributes {
        target: Some(path.into()),
        attributes: Some(attributes),
    })
}

/// Writes an object by calling `write` with the path of its file. If a parent directory is missing, or a file and a
/// directory conflict, resolves that and retries. Returns the final path and the result of `write`.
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

/// Returns the error for a symbolic link that is where a directory is needed. A link is not an object, so it cannot be
/// moved aside like a file.
fn link_in_the_way(path: &str) -> StoreError {
    StoreError::InvalidRequest(format!(
        "a symbolic link that leads to no directory is in the way: {path}"
    ))
}

/// Creates the parent directories of `path`. A concurrent request may remove them again at once, so callers must retry.
pub(crate) async fn make_way(session: &Session, bucket: &str, path: &str) -> Result<()> {
    if bring_back_directories(session, bucket, path).await {
        return Ok(());
    }
    let directories = session.directories(bucket, path);
    // `above` is the deepest directory reached so far. `denied` is the error if the user was not allowed to create that
    // directory.
    let mut above = None;
    let mut denied = None;
    let creates = directories.iter().map(|path| create_directory(path, implicit()));
    let results = session.client().change_each(creates.collect()).await?;
    for (directory, result) in directories.iter().zip(results) {
        match result.as_ref().map_err(Error::reason) {
            Ok(_) | Err(Some(Reason::AlreadyExists)) => denied = None,
            // Continue, because the user may have rights only in a deeper directory.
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

/// If `path` is a file, replaces it with a directory, and moves the file into that directory.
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

/// Restores from the history the parent directories of `path` that were removed because they were empty. New
/// directories would not do: a running write and the earlier versions of objects both belong to the original directory.
/// Returns `true` if at least one directory was missing and all are back.
pub(crate) async fn bring_back_directories(session: &Session, bucket: &str, path: &str) -> bool {
    brought_back(session, bucket, path).await == Some(true)
}

/// Restores the missing parent directories, and returns whether there were any. Returns `None` if one of them cannot be
/// restored.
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
        // Restore the directory only if it was empty. A directory that was deleted together with its files must stay
        // deleted.
        let is_empty = match last.deleted_files {
            Some(files) => files == 0,
            // Without a stored count, list the directory as it was. This is slow, because it visits every name that was
            // deleted there.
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
            // This step changes nothing, but fails for a file. It protects a file that was created at this path in the
            // meantime, whose newest version the restore would replace.
            Operation::SetRules(SetRules {
                target,
                ..SetRules::default()
            }),
        ];
        // Restore with the gateway's rights. The user needs no extra right to get back a directory that they could also
        // create.
        match session.store.own_session().client().change_all(steps).await {
            Ok(_) | Err(Error::AlreadyExists(_)) => any = true,
            Err(_) => return None,
        }
    }
    Some(any)
}

/// Removes the directories at and above `paths` that are empty and implicit, which means that they existed only to contain
/// objects. A directory with a quota stays, because a new directory of that name would have none.
pub(crate) async fn remove_empty_directories(session: &Session, bucket: &str, paths: &[String]) {
    let mut by_parent: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for path in paths {
        by_parent.entry(parent_of(path)).or_default().push(path);
    }
    let top = session.bucket_path(bucket);
    let looks = by_parent
        .into_iter()
        .map(|(parent, paths)| candidates(session, &top, parent, paths));
    let found: Vec<_> = stream::iter(Vec::from_iter(looks))
        .buffer_unordered(AT_ONCE)
        .concat()
        .await;

    // The deepest directories go first. Those of one depth go concurrently, so that they share entries of the log.
    let depth = |path: &str| path.matches('/').count();
    let mut levels: BTreeMap<usize, BTreeSet<&str>> = BTreeMap::new();
    for directory in found {
        levels.entry(depth(directory)).or_default().insert(directory);
    }
    while let Some((level, directories)) = levels.pop_last() {
        let removals = Vec::from_iter(directories.into_iter().map(|it| remove_if_unneeded(session, it)));
        let removed: Vec<_> = stream::iter(removals).buffer_unordered(AT_ONCE).collect().await;
        for parent in removed
            .into_iter()
            .flatten()
            .map(parent_of)
            .filter(|it| *it != top)
        {
            levels.entry(level - 1).or_default().insert(parent);
        }
    }
}

fn parent_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

/// Returns those of `parent` and its children `paths` that may be directories which are not needed. `top` is the bucket.
async fn candidates<'p>(
    session: &Session,
    top: &str,
    parent: &'p str,
    mut paths: Vec<&'p str>,
) -> Vec<&'p str> {
    let node = session.client().stat(parent).await.ok();
    // A directory without subdirectories has two links.
    if node.as_ref().is_some_and(|node| node.links == Some(2)) {
        paths.clear();
    }
    paths.extend((parent != top && node.is_some_and(|node| !is_needed(&node))).then_some(parent));
    paths
}

fn is_needed(node: &Node) -> bool {
    let has_quota = node.quota.unwrap_or_default() != Quota::default();
    let is_implicit = node.kind() == Kind::Directory && node.extended.contains_key(IMPLICIT);
    node.files > 0 || node.version_files > 0 || has_quota || !is_implicit
}

/// Returns `directory` if it was removed.
async fn remove_if_unneeded<'p>(session: &Session, directory: &'p str) -> Option<&'p str> {
    let node = session.client().stat(directory).await.ok();
    let node = node.filter(|node| !is_needed(node))?;
    // These steps fail if an object has been put into the directory in the meantime, or has replaced it.
    let steps = vec![require(directory, node.version), delete(directory, false)];
    session.client().change_all(steps).await.ok().map(|_| directory)
}
