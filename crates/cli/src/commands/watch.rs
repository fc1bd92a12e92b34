//! `watch`: prints the changes below a directory as they happen.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use futures::{StreamExt, stream};
use minfs_client::proto::object_keys::UPLOADS;
use minfs_client::{Client, Error, Kind, Moment, Node};
use minfs_s3::{EVENTS, may_be_partial};
use serde_json::json;
use tokio::time::timeout;

use crate::shared::failure::{Exit, Failure};
use crate::shared::output::{Output, join, kind_name, print_error, printable, time};

/// How often a quiet directory is looked for.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// A mount may still be writing a file that has changed. It needs a second to tell the servers that it has the file open. So `watch`
/// waits for the first time here before it asks whether the file is closed. It prints a file that stays open after the second time.
const QUIET: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// The most files that wait. Further ones come at once.
const MAX_WAITING: usize = 100_000;

/// Print the changes below a directory as they happen
///
/// Each line has a path that has changed or is removed. With --json, each line is a JSON document. Quick changes of a path may come as
/// one, and after a failover one may come twice. A directory that is moved or deleted comes without its content. A file that
/// a mount writes comes when it is closed, or after ten minutes without a change. The parts of S3's multipart uploads do not come.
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
        // When each file that waits has changed last, and when it is looked at next.
        let mut waiting = BTreeMap::<String, (Instant, Instant)>::new();
        while !out.closed() {
            let next = timeout(
                if waiting.is_empty() {
                    CHECK_EVERY
                } else {
                    QUIET.0 / 8
                },
                watch.next(),
            )
            .await;
            // A watch follows the directory, and its paths are printed below this name.
            let is_there = checked.elapsed() < CHECK_EVERY / 20
                || match client
                    .stat(&self.path)
                    .await
                    .inspect(|_| checked = Instant::now())
                {
                    Err(error @ Error::Denied(_)) => return Err(error.into()),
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
                Ok(Some(Ok(changes))) => {
                    for changed in changes
                        .iter()
                        .filter(|it| !it.path.split('/').any(|name| name == UPLOADS || name == EVENTS))
                    {
                        waiting.remove(&changed.path);
                        match changed.node.as_ref().is_some_and(may_be_partial) && waiting.len() < MAX_WAITING
                        {
                            true => drop(
                                waiting
                                    .insert(changed.path.clone(), (Instant::now(), Instant::now() + QUIET.0)),
                            ),
                            false => self.print(&changed.path, changed.node.as_ref(), watch.moment(), out),
                        }
                    }
                }
                Ok(Some(Err(Error::Unavailable(_))) | None) => {
                    match client.watch_after(&self.path, watch.moment()).await {
                        Err(Error::Unavailable(why)) => out.remark(format!("waiting for the cluster: {why}")),
                        resumed => watch = resumed?,
                    }
                }
                Ok(Some(Err(error))) => return Err(error.into()),
            }
            self.release(client, &mut waiting, watch.moment(), out).await;
            // The reader may be a pipe.
            if out.finish().is_err() {
                break;
            }
        }
        Ok(Exit::Ok)
    }

    /// Prints the files that have waited and are complete.
    async fn release(
        &self,
        client: &Client,
        waiting: &mut BTreeMap<String, (Instant, Instant)>,
        seen: Moment,
        out: &mut Output,
    ) {
        let due = Vec::from_iter(waiting.extract_if(.., |_, (_, due)| *due <= Instant::now()));
        let look = async |(path, (since, _)): (String, _)| {
            (client.find(&join(&self.path, &path)).await, path, since)
        };
        let found: Vec<_> = stream::iter(due).map(look).buffered(64).collect().await;
        for (found, path, since) in found {
            match found {
                Ok(Some(node)) if !node.is_being_written || since.elapsed() > QUIET.1 => {
                    self.print(&path, Some(&node), seen, out)
                }
                Ok(Some(_)) | Err(Error::Unavailable(_)) => {
                    waiting.insert(path, (since, Instant::now() + QUIET.0 / 4));
                }
                // The watch names it again, or the directory with which it has moved.
                Ok(None) | Err(_) => {}
            }
        }
    }

    fn print(&self, path: &str, node: Option<&Node>, seen: Moment, out: &mut Output) {
        let path = join(&self.path, path);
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
