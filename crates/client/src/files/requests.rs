//! Batches the MetaServer requests of concurrent file transfers.
//!
//! Batching is invisible to callers: each gets the result, the error and the timeout that a separate request would
//! have. In particular, [`Error::Unavailable`] still means that nothing happened.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use minfs_proto::v1::BlockChecksums;
use minfs_proto::v1::{Allocated, LocateResponse, Target, Wishes};
use tokio::time::{Duration, Instant};

use super::open_writes::OpenWrite;
use super::rounds::Rounds;
use super::window::Window;
use crate::client::missing_content;
use crate::meta_servers::gather::{Gather, Limits};
use crate::namespace::changes::{allocated, allocation, checked};
use crate::namespace::{Extent, FileToLocate};
use crate::{Client, Error, Operation, Outcome, Result};
use minfs_net::link::Movement;

/// The limits of a batch. The servers accept up to 1 MiB, but batches stay well below that, because large requests
/// delay each other.
const LIMITS: Limits = Limits {
    calls: 2,
    questions: 200,
    bytes: 256 << 10,
    // Do not wait long for a slow batch. It may be blocked by the lease of a dead mount, which should not delay files
    // in other directories.
    patience: Some(Duration::from_millis(250)),
};

/// A MetaServer locates the files of one batch on one thread, so many readers get several batches at once.
const READ_LIMITS: Limits = Limits {
    calls: 8,
    questions: 64,
    ..LIMITS
};

/// Requests of at least this many bytes are throttled by a `Window`. Sending more of them than a slow link can carry
/// would make them time out at the server.
const LARGE: usize = 32 << 10;

/// How long the client stops sending small files inline (inside the request) after the MetaServers have refused such a
/// request. The cause may be temporary, so the client tries again after this time.
const UNTIL_TAKEN: Duration = Duration::from_secs(1);

/// A request, and the deadline of its caller.
type Timed<Q> = (Q, Instant);

/// The request batchers that all transfers of one client share.
#[derive(Debug)]
pub(super) struct Requests {
    /// Groups concurrent writes of small files into batches (rounds).
    pub(super) rounds: Rounds,
    /// When the MetaServers last refused inline content that was then stored on DataServers instead.
    contents_refused: Mutex<Option<Instant>>,
    contents: Arc<Window>,
    changes: Gather<Timed<Vec<Operation>>, Result<Outcome>>,
    locations: Gather<Timed<FileToLocate>, Result<LocateResponse>>,
}

impl Requests {
    pub(super) fn new() -> Self {
        Self {
            rounds: Rounds::new(),
            contents_refused: Mutex::default(),
            contents: Arc::new(Window::new(LIMITS.bytes as u64 / 2)),
            changes: Gather::new(LIMITS),
            locations: Gather::new(READ_LIMITS),
        }
    }

    /// Returns whether to try sending small files inline, which is the case unless the MetaServers refused inline
    /// content very recently.
    pub(super) fn contents_are_taken(&self) -> bool {
        let refused = *self.refused();
        refused.is_none_or(|refused| refused.elapsed() >= UNTIL_TAKEN)
    }

    /// Records that the MetaServers have just refused inline content.
    pub(super) fn contents_were_refused(&self) {
        *self.refused() = Some(Instant::now());
    }

    fn refused(&self) -> MutexGuard<'_, Option<Instant>> {
        self.contents_refused
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates blocks like [`Client::allocate_behind`], but in a batched request. Also returns a guard that abandons
    /// the allocation when it is dropped.
    pub(super) async fn allocate(
        &self,
        client: &Client,
        target: impl Into<Target>,
        before: u64,
        size: u64,
        wishes: Wishes,
        earlier_blocks: Vec<BlockChecksums>,
    ) -> Result<(Allocated, OpenWrite)> {
        let mut allocate = allocation(target, before, size)?;
        if let Operation::Allocate(allocate) = &mut allocate {
            allocate.wishes = Some(wishes);
            allocate.block_checksums = earlier_blocks;
        }
        let allocated = allocated(self.change(client, vec![allocate]).await?)?;
        let open = OpenWrite::new(client, &allocated);
        Ok((allocated, open))
    }

    /// Carries out `operations` with no other change in between, and returns the result of the last operation. Each
    /// operation succeeds or fails independently.
    pub(super) async fn change(&self, client: &Client, operations: Vec<Operation>) -> Result<Outcome> {
        let bytes = operations.iter().map(Operation::encoded_len).sum();
        let window = self.contents.clone();
        let send = move |client, groups| in_window(window.clone(), client, groups).boxed();
        let answer = ask(&self.changes, client, operations, bytes, send).await;
        answer.unwrap_or_else(|| Err(Error::OutcomeUnknown("the request was given up".to_owned())))
    }

    /// Locates a file like [`Client::locate`], but in a batched request. Returns only the first page of the blocks of
    /// the file, or of the wanted range.
    pub(super) async fn locate(&self, client: &Client, wanted: FileToLocate) -> Result<LocateResponse> {
        // A batch saves round trips, and a MetaServer in this process has none.
        if client.servers().has_local() {
            return client.locate_one(wanted, Extent::FirstPage).await;
        }
        let bytes = wanted.target.path.len();
        let target = checked(wanted.target)?;
        let wanted = FileToLocate { target, ..wanted };
        let answer = ask(&self.locations, client, wanted, bytes, locate_each).await;
        answer.unwrap_or_else(|| Err(Error::Unavailable("the request was given up".to_owned())))
    }
}

/// A function that sends a batch in one request. It returns a result for each item, or the error of the whole request.
trait Send<Q, A>: Fn(Client, Vec<Q>) -> Answers<A> + Clone + std::marker::Send + Sync + 'static {}

impl<Q, A, F: Fn(Client, Vec<Q>) -> Answers<A> + Clone + std::marker::Send + Sync + 'static> Send<Q, A>
    for F
{
}

type Answers<A> = BoxFuture<'static, Result<Vec<Result<A>>>>;

async fn in_window(
    window: Arc<Window>,
    client: Client,
    groups: Vec<Vec<Operation>>,
) -> Result<Vec<Result<Outcome>>> {
    let bytes: usize = groups.iter().flatten().map(Operation::encoded_len).sum();
    if bytes < LARGE {
        return change_each(client, groups).await;
    }
    let turn = window.enter(bytes as u64, Movement::default()).await;
    change_each(client, groups).await.inspect(|_| turn.end())
}

fn change_each(
    client: Client,
    groups: Vec<Vec<Operation>>,
) -> BoxFuture<'static, Result<Vec<Result<Outcome>>>> {
    async move {
        let missing = || Err(missing_content("Change"));
        match client.send(groups.concat(), false).await {
            // The servers refused the whole batch because of one operation, and changed nothing. Send each group
            // separately, so that only the caller at fault gets the error.
            Err(mistake) if mistake.is_user_mistake() && groups.len() > 1 => {
                let each = groups.into_iter().map(|group| client.send(group, false));
                let each = join_all(each).await.into_iter();
                Ok(each
                    .map(|results| results?.pop().unwrap_or_else(missing))
                    .collect())
            }
            results => {
                let mut results = results?.into_iter();
                let last = groups
                    .iter()
                    .map(|group| results.by_ref().take(group.len()).last());
                Ok(last.map(|last| last.unwrap_or_else(missing)).collect())
            }
        }
    }
    .boxed()
}

fn locate_each(
    client: Client,
    targets: Vec<FileToLocate>,
) -> BoxFuture<'static, Result<Vec<Result<LocateResponse>>>> {
    async move { client.locate_all(targets, Extent::FirstPage).await }.boxed()
}

async fn ask<Q, A>(
    gather: &Gather<Timed<Q>, Result<A>>,
    client: &Client,
    question: Q,
    bytes: usize,
    send: impl Send<Q, A>,
) -> Option<Result<A>>
where
    Q: Clone + std::marker::Send + Sync + 'static,
    A: std::marker::Send + 'static,
{
    let until = Instant::now() + client.timeout();
    let client = client.clone();
    let send = move |questions| answer_in_time(client.clone(), questions, send.clone()).boxed();
    gather.ask((question, until), bytes, send).await
}

/// Sends a batch until it is answered, respecting each item's own deadline. While no server accepts the batch, items
/// that are running out of time fail with [`Error::Unavailable`], and the rest are sent again.
async fn answer_in_time<Q: Clone, A>(
    client: Client,
    questions: Vec<Timed<Q>>,
    send: impl Send<Q, A>,
) -> Vec<Result<A>> {
    // Do not send an item that has less than `least` time left: it could time out with an unknown outcome.
    let least = client.timeout() * 2 / 5;
    let mut error = Error::Unavailable("the MetaServers did not answer earlier requests".to_owned());
    let mut answers: Vec<Option<Result<A>>> = questions.iter().map(|_| None).collect();
    loop {
        let now = Instant::now();
        let mut open = Vec::new();
        let mut left = client.timeout();
        for (answer, (question, until)) in answers.iter_mut().zip(&questions) {
            let has = until.saturating_duration_since(now);
            if has < least {
                answer.get_or_insert_with(|| Err(error.clone()));
            } else {
                left = left.min(Duration::from_secs(has.as_secs() + 1));
                open.push((answer, question.clone()));
            }
        }
        if open.is_empty() {
            break;
        }
        let (open, asked): (Vec<_>, Vec<_>) = open.into_iter().unzip();
        match send(client.with_timeout(left), asked).await {
            Err(unavailable @ Error::Unavailable(_)) => error = unavailable,
            Err(other) => {
                open.into_iter()
                    .for_each(|answer| *answer = Some(Err(other.clone())));
                break;
            }
            Ok(results) => {
                open.into_iter()
                    .zip(results)
                    .for_each(|(answer, result)| *answer = Some(result));
                break;
            }
        }
    }
    answers.into_iter().flatten().collect()
}
