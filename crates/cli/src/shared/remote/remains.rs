//! Finds the versions of a path that an erasure cannot reach. `minfs rm --forever` calls it, and fails if there are any.
//!
//! `DeleteForever` erases a name in the present directory. Another directory may have had the same path in the past.

use std::collections::HashMap;

use minfs_client::proto::v1::Snapshot;
use minfs_client::tree::is_folder;
use minfs_client::{Client, Error, Moment, Node};

use super::real_path::RealPaths;
use crate::shared::arguments::glob::unescaped;
use crate::shared::arguments::paths::clean;
use crate::shared::arguments::pattern::WILDCARDS;

#[derive(Default)]
pub(crate) struct Remains {
    real_paths: RealPaths,
    /// For each directory's path, the snapshots in which another directory has that path.
    snapshots: HashMap<String, Vec<Snapshot>>,
}

impl Remains {
    /// Names what keeps versions of the normalized `path` after an erasure.
    pub(crate) async fn keeper_of(&mut self, client: &Client, path: &str) -> Result<Option<String>, Error> {
        let real = visible(self.real_paths.of(client, path, false).await)?.filter(|real| real != path);
        for path in std::iter::once(path).chain(real.as_deref()) {
            if let Some(top) = former_directory(client, path).await? {
                return Ok(Some(format!("an earlier directory {top}")));
            }
        }
        // The history does not list a deletion that has expired, even if a snapshot keeps the directory.
        let (parent, _) = path.rsplit_once('/').unwrap_or_default();
        if !self.snapshots.contains_key(parent) {
            let snapshots = snapshots_with_another(client, &format!("{parent}/")).await?;
            self.snapshots.insert(parent.to_owned(), snapshots);
        }
        for Snapshot { name, at, .. } in &self.snapshots[parent] {
            if visible(client.at(Moment::of_change(*at)).stat_link(path).await)?.is_some() {
                return Ok(Some(format!("an earlier directory in the snapshot {name}")));
            }
        }
        Ok(None)
    }

    /// Returns the path that `typed` names in the history or a snapshot, although it looks like a pattern. The deleted
    /// name `run[1]` must not erase `run1` instead. A user can also write it as `run\[1]`.
    pub(crate) async fn named_by(&mut self, client: &Client, typed: &str) -> Result<Option<String>, Error> {
        let spellings = std::iter::once(typed.to_owned()).chain(unescaped(typed));
        for spelling in spellings.filter(|_| typed.contains(WILDCARDS)) {
            let path = clean(&spelling)?;
            let versions = visible(client.newest_versions(path.as_str(), 1).await)?;
            if versions.is_some() || self.keeper_of(client, &path).await?.is_some() {
                return Ok(Some(spelling));
            }
        }
        Ok(None)
    }
}

async fn snapshots_with_another(client: &Client, directory: &str) -> Result<Vec<Snapshot>, Error> {
    let inode = |node: Node| node.inode;
    let present = visible(client.stat(directory).await)?.map(inode);
    let mut found = Vec::new();
    for snapshot in visible(client.snapshots().await)?.unwrap_or_default().snapshots {
        let then = visible(client.at(Moment::of_change(snapshot.at)).stat(directory).await)?;
        if then.is_some() && then.map(inode) != present {
            found.push(snapshot);
        }
    }
    Ok(found)
}

/// Returns `None` for what does not exist, or what the user may not see.
fn visible<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Err(Error::NotFound(_) | Error::Denied(_) | Error::FailedPrecondition(_)) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Returns the topmost directory above `path` that was another directory when the path had one of its versions.
async fn former_directory<'a>(client: &Client, path: &'a str) -> Result<Option<&'a str>, Error> {
    let versions = visible(client.timeline(path.into(), 0).await)?.unwrap_or_default();
    for version in versions.iter().filter(|it| !it.is_former && !it.is_hidden) {
        let then = client.at(Moment::of_change(version.at));
        for top in path.match_indices('/').skip(1).map(|(end, _)| &path[..end]) {
            let inode = |node: Option<Node>| node.filter(is_folder).map(|node| node.inode);
            if inode(visible(then.stat_link(top).await)?) != inode(visible(client.stat_link(top).await)?) {
                return Ok(Some(top));
            }
        }
    }
    Ok(None)
}
