//! `watch`: prints the changes below a directory as they happen.

use std::time::{Duration, Instant};

use clap::Args;
use futures::StreamExt;
use minfs_client::{ChangedPath, Client, Error, Kind, Moment};
use serde_json::json;
use tokio::time::timeout;

use crate::shared::failure::{Exit, Failure};
use crate::shared::output::{Output, join, kind_name, print_error, printable, time};

/// How often a quiet directory is looked for.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Print the changes below a directory as they happen
///
/// Each line has a path that has changed or is removed. With --json, each line is a JSON document. Quick changes of a path may come as
/// one, and after a failover one may come twice. A directory that is moved or deleted comes without its content. A file comes
/// again and again while a mount writes it.
///
/// It runs until it is interrupted, and waits for servers that are away. If it may have missed changes, as after a restart of all MetaServers, or the directory is moved or
/// deleted, it ends with exit code 5.
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Absolute path of a directory
    pub(crate) path: String,
}

impl Watch {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let (inode, mut checked) = (client.stat(&self.path).await?.inode, Instant::now());
        let mut watch = client.watch(&self.path).await?;
        // A script waits for this line before it changes something.
        print_error(&printable(&format!("watching {}", self.path)));
        while !out.closed() {
            let next = timeout(CHECK_EVERY, watch.next()).await;
            // A watch follows the directory, and its paths are printed below this name.
            let is_there = checked.elapsed() < CHECK_EVERY / 20
                || match client
                    .stat(&self.path)
                    .await
                    .inspect(|_| checked = Instant::now())
                {
                    Err(error) => !error.is_user_mistake(),
                    Ok(node) => node.inode == inode,
                };
            match next {
                _ if !is_there => {
                    return Err(
                        Error::FailedPrecondition(format!("{} was moved or deleted", self.path)).into(),
                    );
                }
                Err(_) => (),
                Ok(Some(Ok(changes))) => changes
                    .iter()
                    .for_each(|changed| self.print(changed, watch.moment(), out)),
                Ok(Some(Err(Error::Unavailable(_))) | None) => {
                    match client.watch_after(&self.path, watch.moment()).await {
                        Err(Error::Unavailable(why)) => out.remark(format!("waiting for the cluster: {why}")),
                        resumed => watch = resumed?,
                    }
                }
                Ok(Some(Err(error))) => return Err(error.into()),
            }
            // The reader may be a pipe.
            if out.finish().is_err() {
                break;
            }
        }
        Ok(Exit::Ok)
    }

    fn print(&self, changed: &ChangedPath, seen: Moment, out: &mut Output) {
        let (path, node) = (join(&self.path, &changed.path), changed.node.as_ref());
        let event = if node.is_some() { "changed" } else { "removed" };
        let at = time(
            node.map_or(seen, |node| Moment::of_change(node.version))
                .unix_ms(),
        );
        let size = node
            .filter(|node| node.kind() == Kind::File)
            .map(|node| node.size);
        let document = json!({"time": at, "event": event, "path": path, "type": node.map(|it| kind_name(it.kind())), "size": size});
        out.result(&document, format!("{at}  {event}  {}", printable(&path)));
    }
}
