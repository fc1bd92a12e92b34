//! Makes place for objects: creates the directories on the way to them, and removes those that are not needed any more.
//!
//! Keys may be each other's directories: `a` and `a/b`. The first of them is a file until the second one comes. Then it moves
//! into the new directory, in one step with its creation.

use std::collections::BTreeMap;

use minfs_client::proto::object_keys::{IMPLICIT, ITSELF, UPLOADS};
use minfs_client::proto::v1::{Create, Delete, Rename, Require, Restore, SetAttributes, SetRules, Target};
use minfs_client::{AttributeChange, Error, Kind, Moment, Operation, Reason, Replace};

use crate::store::error::{Result, StoreError};
use crate::store::session::Session;

/// How often something is tried again because others change the same directories.
pub(crate) const TRIES: usize = 8;

/// Whether [`make_way`] may help after this refusal.
pub(crate) fn is_about_the_way(failure: &Error) -> bool {
    matches!(failure, Error::NotFound(_))
        || matches!(
            failure.reason(),
            Some(Reason::NotADirectory | Reason::IsADirectory)
        )
}

/// What makes room for an object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Something was created: try again.
    Made,
    /// The object has another path.
    Path(String),
    /// Nothing is in the way.
    Clear,
}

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

fn rename(from: &str, to: &str) -> Operation {
    Operation::Rename(Rename {
        from: Some(from.into()),
        to: Some(to.into()),
        replace: Replace::No.into(),
    })
}

/// Changes attributes of a file or directory.
pub(crate) fn set_attributes(path: &str, attributes: AttributeChange) -> Operation {
    Operation::SetAttributes(SetAttributes {
        target: Some(path.into()),
        attributes: Some(attributes),
    })
}

/// Finds out why nothing can be written to `path`, and changes that if possible.
pub(crate) async fn make_way(session: &Session, bucket: &str, path: &str) -> Result<Way> {
    match session.client().stat(path).await {
        Ok(node) if node.kind() == Kind::Directory => return Ok(Way::Path(format!("{path}/{ITSELF}"))),
        Ok(_) => return Ok(Way::Clear),
        Err(failure) if is_about_the_way(&failure) => (),
        Err(failure) => return Err(StoreError::from(failure)),
    }
    if bring_back_directories(session, bucket, path).await == Some(Way::Made) {
        return Ok(Way::Made);
    }
    let directories = session.directories(bucket, path);
    let creates = directories.iter().map(|path| create_directory(path, implicit()));
    let results = session.client().change_each(creates.collect()).await?;
    let (mut made, mut denied) = (false, None);
    for result in results {
        match result {
            Ok(_) => made = true,
            Err(failure)
                if matches!(
                    failure.reason(),
                    Some(Reason::AlreadyExists | Reason::NotADirectory)
                ) => {}
            // The user's right may begin further down.
            Err(failure @ Error::Denied(_)) => denied = Some(StoreError::from(failure)),
            Err(Error::NotFound(_)) => {
                session.store.forget_bucket(bucket);
                if let Some(denied) = denied {
                    return Err(denied);
                }
                // If the bucket is there, a file is in the way.
                session.bucket_node(bucket).await?;
            }
            Err(failure) => return Err(StoreError::from(failure)),
        }
    }
    if made {
        return Ok(Way::Made);
    }
    for directory in directories {
        match session.client().stat_link(directory).await {
            Ok(node) if node.kind() == Kind::File => {
                move_into_directory(session, directory, node.version).await?;
                return Ok(Way::Made);
            }
            Ok(node) if node.kind() == Kind::Symlink => check_link(session, directory).await?,
            Ok(_) => (),
            Err(Error::NotFound(_)) => return Ok(Way::Made), // it was there a moment ago
            Err(failure) => return Err(StoreError::from(failure)),
        }
    }
    if session
        .client()
        .stat_link(path)
        .await
        .is_ok_and(|node| node.kind() == Kind::Symlink)
    {
        check_link(session, path).await?;
    }
    Ok(Way::Clear)
}

/// A symbolic link on the way to an object must lead to a directory. It is not an object, so it cannot move aside.
async fn check_link(session: &Session, link: &str) -> Result<()> {
    match session.client().stat(link).await {
        Ok(node) if node.kind() == Kind::Directory => Ok(()),
        Err(failure) if !is_about_the_way(&failure) => Err(failure.into()),
        Ok(_) | Err(_) => Err(StoreError::InvalidRequest(format!(
            "a symbolic link that leads to no directory is in the way: {link}"
        ))),
    }
}

/// A directory takes the place of the object at `path`, which is in it from then on.
async fn move_into_directory(session: &Session, path: &str, version: u64) -> Result<()> {
    // All happens in one moment. But the past may keep the name in between, so it is one that no list shows.
    let hidden = format!(
        "{}/{UPLOADS}",
        path.rsplit_once('/').map_or("", |(above, _)| above)
    );
    let aside = format!("{hidden}/moved-{:016x}", rand::random::<u64>());
    let mut steps = vec![
        // If somebody else was faster, this would move the new directory with all its objects.
        require(path, version),
        rename(path, &aside),
        create_directory(path, implicit()),
        rename(&aside, &format!("{path}/{ITSELF}")),
    ];
    if session.client().stat(&hidden).await.is_err() {
        steps.insert(0, create_directory(&hidden, implicit()));
        steps.push(delete(&hidden, false));
    }
    match session.client().change_all(steps).await {
        Ok(_) => Ok(()),
        // Somebody else did it, or deleted the object.
        Err(Error::NotFound(_) | Error::AlreadyExists(_)) => Ok(()),
        Err(failure) if matches!(failure.reason(), Some(Reason::ConditionFailed | Reason::NotEmpty)) => {
            Ok(())
        }
        Err(failure) => Err(StoreError::from(failure)),
    }
}

/// Brings back the directories on the way to `path` that were removed because they were empty. A write that has begun needs the
/// same directory, and so do the earlier versions in it. `None`: one is still missing.
pub(crate) async fn bring_back_directories(session: &Session, bucket: &str, path: &str) -> Option<Way> {
    let mut way = Way::Clear;
    for directory in session.directories(bucket, path) {
        let history = match session.client().stat(directory).await {
            Err(Error::NotFound(_)) => session.client().history(directory).await.ok()?,
            _ => continue,
        };
        let last = history.last()?;
        if last.until == 0 {
            continue;
        }
        last.node.as_ref()?.extended.get(IMPLICIT)?;
        // Somebody may have deleted it with everything that was in it. That stays deleted.
        let then = session.client().at(Moment::of_change(last.until).before());
        then.list(directory).await.ok().filter(Vec::is_empty)?;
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
            Ok(_) | Err(Error::AlreadyExists(_)) => way = Way::Made,
            Err(_) => return None,
        }
    }
    Some(way)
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
        let is_needed = node.files > 0 || !node.extended.contains_key(IMPLICIT);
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
