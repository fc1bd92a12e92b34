//! `watch`: prints the changes below a directory as they happen.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use futures::{StreamExt, stream};
use minfs_client::proto::objects::object_keys::UPLOADS;
use minfs_client::{Client, Error, Kind, Moment, Node};
use minfs_s3::{EVENTS, may_be_partial};
use serde_json::json;
use tokio::time::timeout;

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, join, kind_name, print_error, printable, time};

/// How often to check that the watched directory still exists, when no changes arrive.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Two delays for a changed file that a mount may still be writing. `watch` waits for the first delay before it asks
/// whether the file is closed, because a mount needs a second to report an open file. After the second delay, `watch`
/// prints the file even if it is still open.
const QUIET: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(10));

/// The maximum number of changed files that `watch` holds back until a mount has closed them. Changes of further files
/// are printed immediately.
const MAX_WAITING: usize = 100_000;

/// Print the changes below a directory as they happen
///
/// Each line names a path that was changed or removed. With --json, each line is a JSON document. Several changes to a
/// path in quick succession may be reported as one, and a change may be reported twice after a failover. When a
/// directory is moved or deleted, the entries inside it are not reported. A file that is written through a mount is
/// reported when it is closed, or after ten minutes without a change. The parts of S3 multipart uploads are not
/// reported.
///
/// The command runs until you interrupt it, and keeps waiting while the servers are unreachable. It exits with code 5
/// if the watched directory is moved or deleted, or if it may have missed changes, for example after a restart of all
/// MetaServers.
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Absolute path of a directory
    pub(crate) path: String,
}

impl Watch {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let inode = client.stat(&self.path).await?.inode;
        let mut checked = Instant::now();
        let mut watch = client.watch(&self.path).await?;
        // A script can wait for this line to be sure that the watch has begun.
        print_error(&printable(&format!("watching {}", self.path)));
        // The changed files that are not printed yet because a mount may still be writing them. Each has the time of
        // its last change and the time of its next check.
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
            // Check that the directory is still at this path. The watch would follow a moved directory, and the printed
            // paths would then be wrong.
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
                        if changed.node.as_ref().is_some_and(may_be_partial) && waiting.len() < MAX_WAITING {
                            waiting.insert(changed.path.clone(), (Instant::now(), Instant::now() + QUIET.0));
                        } else {
                            self.print(&changed.path, changed.node.as_ref(), watch.moment(), out);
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
            // Flush now, so that a program that reads from a pipe sees each change promptly.
            if out.finish().is_err() {
                break;
            }
        }
        Ok(Exit::Ok)
    }

    /// Checks the delayed files that are due, and prints those that have been closed or have waited too long.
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
                // The file was deleted or moved. The watch reports that separately, for the file or for its directory.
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
