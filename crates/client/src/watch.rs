//! Follows the changes below a directory, across failovers.
//!
//! Each page of the servers has a stamp, and stamps are the same on all of them. When the stream of one server ends, another one
//! goes on behind the last stamp.
//!
//! Invariant: no change is left out. If no server can promise that, the watch ends with an error.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use minfs_proto::v1::{ChangedPath, Target, WatchPage, WatchRequest};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status, Streaming};

use super::changes::checked;
use super::retry::OperationKind;
use super::{Client, Error, Kind, Moment, Reason, Result};

/// After this time without a page the watch begins again. A server that is cut off from the others is silent, too, but it refuses
/// a new watch.
const SILENCE: Duration = Duration::from_secs(10);

/// The pause before a watch begins again, so that a server that ends each stream at once is not flooded.
const PAUSE: Duration = Duration::from_millis(50);

/// A stream of the changes below a directory, see [`Client::watch`].
///
/// An item names paths that stand for something new, or for nothing, each with what is there now. Several changes of a path may
/// come as one, and after a failover a path may come twice. A directory that is moved or deleted comes without its content.
///
/// The stream ends after its first error. After [`Error::Unavailable`], go on with [`Client::watch_after`] and [`Self::moment`].
/// After [`Reason::ChangesExpired`], watch anew and list the directory again.
pub struct Watch {
    moment: Moment,
    pages: BoxStream<'static, Result<WatchPage>>,
}

impl Watch {
    /// All changes up to this moment were delivered, or happened before the watch began.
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
    /// Follows all changes below a directory from now on, also if the directory is renamed or a server fails. To mirror a
    /// directory, watch it first and list it then.
    ///
    /// # Errors
    /// Those of [`Self::list`].
    pub async fn watch(&self, directory: impl Into<Target>) -> Result<Watch> {
        self.watch_after(directory, Moment::PRESENT).await
    }

    /// The same for the changes after a moment, usually the [`Watch::moment`] of an earlier watch.
    ///
    /// # Errors
    /// Those of [`Self::list`], and [`Reason::ChangesExpired`]: no server remembers all changes since then.
    pub async fn watch_after(&self, directory: impl Into<Target>, after: Moment) -> Result<Watch> {
        watch(self.at(Moment::PRESENT), checked(directory)?, after).await
    }

    /// The moment of the last change in the cluster. Unlike a time, it does not depend on this machine's clock. The user needs
    /// the right to read `directory`.
    ///
    /// # Errors
    /// Those of [`Self::list`].
    pub async fn last_change(&self, directory: impl Into<Target>) -> Result<Moment> {
        let (first, _) = subscribe(self, checked(directory)?, 0).await?;
        Ok(Moment::of_change(first.stamp))
    }

    /// A readable moment that shows the present, and no later change. The user needs the right to read `path`, or its directory.
    ///
    /// # Errors
    /// Those of [`Self::last_change`].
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

fn watch(client: Client, target: Target, after: Moment) -> BoxFuture<'static, Result<Watch>> {
    Box::pin(async move {
        // Its inode finds the directory after a rename. For anything else, the server's refusal names the path.
        let node = client.stat(target.clone()).await?;
        let target = match node.kind() {
            Kind::Directory => Target {
                directory: node.inode,
                path: String::new(),
            },
            Kind::File | Kind::Symlink => target,
        };
        let (mut first, answers) = subscribe(&client, target.clone(), after.number()).await?;
        // A cluster without any change has the stamp 0, which means "from now on" in a request.
        first.stamp = first.stamp.max(1);
        let moment = match after {
            Moment::PRESENT => Moment::of_change(first.stamp),
            after => after,
        };
        let follower = Follower {
            client,
            target,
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

/// The stream of one server, and where it is.
struct Follower {
    client: Client,
    target: Target,
    stamp: u64,
    answers: Streaming<WatchPage>,
}

impl Follower {
    async fn next(&mut self) -> Result<WatchPage> {
        let page = match timeout(SILENCE, self.answers.message()).await {
            Ok(Ok(Some(page))) => page,
            // If the reason lasts, the new request is refused for it.
            ended => {
                log::debug!("a watch begins again: {ended:?}");
                sleep(PAUSE).await;
                let first;
                (first, self.answers) = subscribe(&self.client, self.target.clone(), self.stamp).await?;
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
) -> BoxFuture<'_, Result<(WatchPage, Streaming<WatchPage>)>> {
    let request = WatchRequest {
        target: Some(target),
        after,
        progress: true,
    };
    // A server forgets the changes when it restarts. So its refusal counts only after the others were asked.
    let forgetful = Arc::new(Mutex::new(HashSet::new()));
    let subscribed = client.call(OperationKind::Read, request, move |server, request| {
        let forgetful = forgetful.clone();
        Box::pin(async move {
            let answer = server.files().watch(request).await.map_err(|status| {
                let has_forgotten = Error::answer(&status).reason() == Some(Reason::ChangesExpired);
                let mut forgetful = forgetful.lock().unwrap_or_else(PoisonError::into_inner);
                match has_forgotten && forgetful.insert(server.addr.clone()) {
                    true => Status::unavailable(status.message()),
                    false => status,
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
