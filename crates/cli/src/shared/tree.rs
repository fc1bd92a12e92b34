//! Everything below a directory of the cluster, page by page.

use minfs_client::{Client, Error, Kind, Node, Pages};

use super::output::join;

/// A walk through a tree. A directory comes before what is in it. Memory is bounded by the number of directories that
/// wait, not by the number of files.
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

    /// The next entries, and the directory in which they are. Links are not followed.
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
                // Another client deleted or moved it meanwhile.
                Ok(None) | Err(Error::NotFound(_)) => self.current = None,
                Err(error) => return Err(error),
            }
        }
    }
}
