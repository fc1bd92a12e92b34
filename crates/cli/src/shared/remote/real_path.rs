//! Resolves the symbolic links in cluster paths, like `realpath`. A copy needs resolved paths to detect that one tree
//! is inside another, and an erasure to find the earlier directories above its path.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use minfs_client::proto::errors::refusals;
use minfs_client::{Client, Error};

use crate::shared::terminal::output::{join, parent_of};

/// The maximum number of symbolic links to follow in one path. The servers have the same limit.
const MAX_LINKS: usize = 40;

/// Resolves cluster paths, and caches each lookup, because many arguments share their parent directories.
#[derive(Default)]
pub(crate) struct RealPaths {
    /// The link target of each path that was looked up, or an empty string if the path is not a link.
    links: Mutex<HashMap<String, String>>,
}

impl RealPaths {
    /// Returns the normalized `path` with its symbolic links resolved. The result need not exist. A link in the last
    /// component is resolved only if `follow` is set.
    pub(crate) async fn of(&self, client: &Client, path: &str, follow: bool) -> Result<String, Error> {
        let parts = |path: &str| -> Vec<String> {
            let parts = path.rsplit('/').filter(|part| !part.is_empty() && *part != ".");
            parts.map(str::to_owned).collect()
        };
        // This lookup waits until mounts have committed their queued changes to the names in this path. After it, the lookup of each
        // directory can skip the wait, so a mount that writes other files there does not delay the copy.
        let whole = if follow {
            client.stat(path).await
        } else {
            client.stat_link(path).await
        };
        if let Err(error) = whole
            && !error.is_user_mistake()
        {
            return Err(error);
        }
        let client = &client.lagging();
        let mut real = "/".to_owned();
        let mut rest = parts(path);
        let mut links = 0;
        while let Some(name) = rest.pop() {
            if name == ".." {
                real = parent_of(&real).to_owned();
                continue;
            }
            let next = join(&real, &name);
            let to = if follow || !rest.is_empty() {
                self.link_at(client, &next).await?
            } else {
                String::new()
            };
            if to.is_empty() {
                real = next;
                continue;
            }
            links += 1;
            if links > MAX_LINKS {
                return Err(Error::from(refusals::too_many_links(path)));
            }
            if to.starts_with('/') {
                real = "/".to_owned();
            }
            rest.extend(parts(&to));
        }
        Ok(real)
    }

    async fn link_at(&self, client: &Client, path: &str) -> Result<String, Error> {
        let links = || self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(to) = links().get(path) {
            return Ok(to.clone());
        }
        let to = match client.stat_link(path).await {
            Ok(node) => node.link_to,
            Err(Error::NotFound(_)) => String::new(),
            Err(error) => return Err(error),
        };
        links().insert(path.to_owned(), to.clone());
        Ok(to)
    }
}

/// Returns `path` relative to the directory `above`, or `None` if it is not below that directory. Both paths must be
/// free of symbolic links.
pub(crate) fn below<'p>(path: &'p str, above: &str) -> Option<&'p str> {
    let rest = path.strip_prefix(above.trim_end_matches('/'))?.strip_prefix('/');
    rest.filter(|rest| !rest.is_empty())
}
