//! Follows the changes below a directory, across failovers.
//!
//! Each page of changes carries a stamp, a position in the order of all changes that is the same on every MetaServer.
//! When one server's stream ends, the watch resumes at another server after the last stamp.
//!
//! Invariant: no change is missed. If no server can guarantee that, the watch ends with an error.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use minfs_proto::transport::metadata::ALL_CHANGES;
use minfs_proto::v1::{ChangedPath, Target, WatchPage, WatchRequest};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status, Streaming};

use super::changes::checked;
use crate::meta_servers::retry::OperationKind;
use crate::{Client, Error, Kind, Moment, Reason, Result};

/// A watch subscribes again after this time without a page. A server that is cut off from the cluster looks like an
/// idle server, but it refuses the new subscription, so the client moves on to another server.
const SILENCE: Duration = Duration::from_secs(10);

/// The pause before a watch begins again, so that a server that ends each stream at once is not flooded.
const PAUSE: Duration = Duration::from_millis(50);

/// A stream of the changes below a directory, created by [`Client::watch`].
///
/// Each item lists paths that were created, changed or deleted, with the entry that is now at each path. Several
/// changes of a path may be merged into one, and after a failover a path may be reported twice. When a directory is
/// moved or deleted, the entries inside it are not reported. A path is also reported when its object lock, its quota,
/// its replication factor or one of its older versions changes.
///
/// The stream ends after its first error. After [`Error::Unavailable`], resume by passing [`Self::moment`] to
/// [`Client::watch_after`]. After [`Reason::ChangesExpired`], start a new watch and list the directory again.
pub struct Watch {
    moment: Moment,
    pages: BoxStream<'static, Result<WatchPage>>,
}

impl Watch {
    /// Returns the position of the watch. Every change up to this moment has been delivered, or happened before the
    /// watch began.
    pub fn moment(&self) -> Moment {
        self.moment
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Watch").field(&self.moment).finish()
    }
}

impl Stream for Watch {
    type Item = Result<Vec<ChangedPath>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(WatchPage { stamp, changes }) = ready!(self.pages.poll_next_unpin(context)?) {
            self.moment = Moment::of_change(stamp);
            if !changes.is_empty() {
                return Poll::Ready(Some(Ok(changes)));
            }
        }
        Poll::Ready(None)
    }
}

impl Client {
    /// Returns a stream of all future changes below a directory. The stream continues if the directory is renamed or a
    /// server fails. To mirror a directory without missing a change, start the watch first and then list the directory.
    ///
    /// # Errors
    /// Returns [`Error::NotFound`] if `directory` does not exist, and [`Error::FailedPrecondition`] if it is not a
    /// directory.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use futures::TryStreamExt;
    ///
    /// let mut watch = client.watch("/inbox").await?;
    /// while let Some(changes) = watch.try_next().await? {
    ///     for change in changes {
    ///         match change.node {
    ///             Some(entry) => println!("{} has {} bytes", change.path, entry.size),
    ///             None => println!("{} is gone", change.path),
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn watch(&self, directory: impl Into<Target>) -> Result<Watch> {
        self.watch_after(directory, Moment::PRESENT).await
    }

    /// Returns a stream of the changes below a directory that happened after the moment `after`. Pass the
    /// [`Watch::moment`] of an earlier watch to resume it.
    ///
    /// # Errors
    /// Fails if `directory` is missing or is not a directory. Fails with [`Reason::ChangesExpired`] if no server
    /// remembers all changes since `after`.
    pub async fn watch_after(&self, directory: impl Into<Target>, after: Moment) -> Result<Watch> {
        watch(self.at(Moment::PRESENT), checked(directory)?, after, Scope::All).await
    }

    /// Works like [`Self::watch_after`], but reports only the paths that were removed or got a new version. It leaves out
    /// changes of object locks, quotas, replication factors and older versions.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::watch_after`].
    pub async fn watch_entries_after(&self, directory: impl Into<Target>, after: Moment) -> Result<Watch> {
        watch(
            self.at(Moment::PRESENT),
            checked(directory)?,
            after,
            Scope::Entries,
        )
        .await
    }

    /// The moment of the last change in the cluster. Unlike a time, it does not depend on this machine's clock. The user needs
    /// the right to read `directory`.
    ///
    /// # Errors
    /// Fails if `directory` is missing or is not a directory, or if the user may not read it.
    pub async fn last_change(&self, directory: impl Into<Target>) -> Result<Moment> {
        let (first, _) = subscribe(self, checked(directory)?, 0, Scope::Entries).await?;
        Ok(Moment::of_change(first.stamp))
    }

    /// Returns a fixed moment for the current state: reads at that moment do not see later changes. The user needs the
    /// right to read `path` or its parent directory.
    ///
    /// # Errors
    /// Fails if neither `path` nor its parent is a directory that the user may read.
    pub async fn present_moment(&self, path: &str) -> Result<Moment> {
        let above = path.rfind('/').map_or(path, |end| &path[..end.max(1)]);
        let last = match self.last_change(path).await {
            Err(error) if error.is_user_mistake() => self.last_change(above).await,
            last => last,
        };
        Ok(Moment::of_change(
            last?.number().max(self.snapshots().await?.horizon),
        ))
    }
}

/// Which changes a watch reports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Entries,
    All,
}

fn watch(client: Client, target: Target, after: Moment, scope: Scope) -> BoxFuture<'static, Result<Watch>> {
    Box::pin(async move {
        // Watch a directory by inode, so that it is still found after a rename. For a non-directory, keep the path, so
        // that it appears in the server's error.
        let node = client.stat(target.clone()).await?;
        let target = match node.kind() {
            Kind::Directory => Target {
                directory: node.inode,
                path: String::new(),
            },
            Kind::File | Kind::Symlink => target,
        };
        let (mut first, answers) = subscribe(&client, target.clone(), after.number(), scope).await?;
        // A cluster without any change has the stamp (change number) 0. Use 1 instead, because resuming the watch after
        // 0 would mean "from now on".
        first.stamp = first.stamp.max(1);
        let moment = match after {
            Moment::PRESENT => Moment::of_change(first.stamp),
            after => after,
        };
        let follower = Follower {
            client,
            target,
            scope,
            stamp: first.stamp,
            answers,
        };
        let rest = stream::try_unfold(follower, |mut follower| async move {
            Ok(Some((follower.next().await?, follower)))
        });
        let pages = stream::iter([Ok(first)]).chain(rest).boxed();
        Ok(Watch { moment, pages })
    })
}

/// The watch stream from one server, and the stamp of the last page received.
struct Follower {
    client: Client,
    target: Target,
    scope: Scope,
    stamp: u64,
    answers: Streaming<WatchPage>,
}

impl Follower {
    async fn next(&mut self) -> Result<WatchPage> {
        let page = match timeout(SILENCE, self.answers.message()).await {
            Ok(Ok(Some(page))) => page,
            // Subscribe again, whatever ended the stream. If the cause persists, the new request returns the error.
            ended => {
                log::debug!("a watch begins again: {ended:?}");
                sleep(PAUSE).await;
                let first;
                (first, self.answers) =
                    subscribe(&self.client, self.target.clone(), self.stamp, self.scope).await?;
                first
            }
        };
        self.stamp = page.stamp;
        Ok(page)
    }
}

/// Begins a stream at any server that remembers the changes after the stamp `after`. Returns its first page, too.
fn subscribe(
    client: &Client,
    target: Target,
    after: u64,
    scope: Scope,
) -> BoxFuture<'_, Result<(WatchPage, Streaming<WatchPage>)>> {
    let request = WatchRequest {
        target: Some(target),
        after,
        progress: true,
    };
    // A server forgets past changes when it restarts, but other servers may still have them. So treat each server's
    // first "expired" as a reason to retry.
    let forgetful = Arc::new(Mutex::new(HashSet::new()));
    let subscribed = client.call(OperationKind::Read, request, move |server, mut request| {
        if scope == Scope::All {
            request.metadata_mut().insert(ALL_CHANGES, 1.into());
        }
        let forgetful = forgetful.clone();
        Box::pin(async move {
            let answer = server.files().watch(request).await.map_err(|status| {
                let has_forgotten = Error::answer(&status).reason() == Some(Reason::ChangesExpired);
                let mut forgetful = forgetful.lock().unwrap_or_else(PoisonError::into_inner);
                if has_forgotten && forgetful.insert(server.addr.clone()) {
                    Status::unavailable(status.message())
                } else {
                    status
                }
            });
            let mut answers = answer?.into_inner();
            let first = answers.message().await?;
            let first = first.ok_or_else(|| Status::unavailable("the server stops"))?;
            Ok(Response::new((first, answers)))
        })
    });
    Box::pin(subscribed)
}
