//! Walks a directory tree in the cluster, one listing page at a time.
//!
//! Commands that count or change entries use this walk. Commands that print them in order use `walk`, which holds the
//! output of whole directories in memory.

use minfs_client::{Client, Error, Kind, Node, Pages};

use super::output::join;

/// A walk through a tree, which returns each directory before its entries. Memory use depends on the number of
/// directories still to be visited, not on the number of files.
pub(crate) struct Tree<'a> {
    client: &'a Client,
    waiting: Vec<String>,
    current: Option<(String, Pages)>,
}

impl<'a> Tree<'a> {
    pub(crate) fn below(client: &'a Client, directory: &str) -> Self {
        Self {
            client,
            waiting: vec![directory.to_owned()],
            current: None,
        }
    }

    /// Returns the path of a directory and the next page of its entries, or `None` at the end of the walk. Symbolic
    /// links are not followed.
    pub(crate) async fn next(&mut self) -> Result<Option<(String, Vec<Node>)>, Error> {
        loop {
            let Some((directory, pages)) = &mut self.current else {
                let Some(directory) = self.waiting.pop() else {
                    return Ok(None);
                };
                let pages = self.client.pages(&directory, "")?;
                self.current = Some((directory, pages));
                continue;
            };
            match pages.next().await {
                Ok(Some(nodes)) => {
                    let below = nodes.iter().filter(|node| node.kind() == Kind::Directory);
                    self.waiting.extend(below.map(|node| join(directory, &node.name)));
                    return Ok(Some((directory.clone(), nodes)));
                }
                // "Not found" means that another client has deleted or moved the directory in the meantime, so skip it.
                Ok(None) | Err(Error::NotFound(_)) => self.current = None,
                Err(error) => return Err(error),
            }
        }
    }
}
