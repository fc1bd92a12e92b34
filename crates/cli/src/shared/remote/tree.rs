//! Reads a directory tree in the cluster one listing page at a time, for the commands that count or change entries.

use futures::Stream;
use minfs_client::tree::{is_folder, walk};
use minfs_client::{Client, Error, Node, Pages};

use crate::shared::terminal::output::join;

/// Yields each page of entries below `top` with the path of its directory, each directory before its entries. Symbolic
/// links are not followed. Memory use depends on the number of directories still to be visited, not on the number of
/// files.
pub(crate) fn pages_below(
    client: &Client,
    top: &str,
) -> impl Stream<Item = Result<(String, Vec<Node>), Error>> + Unpin {
    let visit = move |(directory, begun): (String, Option<Box<Pages>>)| async move {
        let mut pages = match begun {
            Some(pages) => pages,
            None => Box::new(client.pages(&directory, "")?),
        };
        let nodes = match pages.next().await {
            Ok(Some(nodes)) => nodes,
            // "Not found" means that another client has deleted or moved the directory in the meantime, so skip it.
            Ok(None) | Err(Error::NotFound(_)) => return Ok(((directory, Vec::new()), Vec::new())),
            Err(error) => return Err(error),
        };
        // The rest of this directory comes first, so that only one listing is open.
        let mut next = vec![(directory.clone(), Some(pages))];
        let below = nodes.iter().rev().filter(|node| is_folder(node));
        next.extend(below.map(|node| (join(&directory, &node.name), None)));
        Ok(((directory, nodes), next))
    };
    walk((top.to_owned(), None), 1, visit)
}
