//! Requests to the MetaServers for many files at once. Files that wait at the same time share a request.
//!
//! Each caller gets the answer, the error and the time that a request of its own would get. In particular
//! [`Error::Unavailable`] means that nothing happened.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use minfs_proto::v1::{Allocated, LocateResponse, Target, Wishes};
use tokio::time::{Duration, Instant};

use super::open_writes::OpenWrite;
use super::rounds::Rounds;
use super::window::Window;
use crate::changes::{allocated, allocation, checked};
use crate::client::missing_content;
use crate::gather::{Gather, Limits};
use crate::namespace::{Extent, Wanted};
use crate::{Client, Error, Operation, Outcome, Result};
use minfs_security::link::Movement;

/// A request may have 1 MiB. Larger ones delay each other.
const LIMITS: Limits = Limits {
    calls: 2,
    questions: 200,
    bytes: 256 << 10,
    // It may wait for the lease of a dead mount, which files in other directories need not.
    patience: Some(Duration::from_millis(250)),
};

/// Requests with so many bytes of content wait for their window. More than a slow link carries would use up their time at the server.
const LARGE: usize = 32 << 10;

/// The servers may have a reason that passes: then they take contents again.
const UNTIL_TAKEN: Duration = Duration::from_secs(1);

/// A question, and until when its caller waits.
type Timed<Q> = (Q, Instant);

/// The questions of all files of a client.
#[derive(Debug)]
pub(super) struct Requests {
    /// The small files that are written together.
    pub(super) rounds: Rounds,
    /// When the servers refused content that DataServers took then.
    contents_refused: Mutex<Option<Instant>>,
    contents: Arc<Window>,
    changes: Gather<Timed<Vec<Operation>>, Result<Outcome>>,
    locations: Gather<Timed<Wanted>, Result<LocateResponse>>,
}

impl Requests {
    pub(super) fn new() -> Self {
        Self {
            rounds: Rounds::new(),
            contents_refused: Mutex::default(),
            contents: Arc::new(Window::new(LIMITS.bytes as u64 / 2)),
            changes: Gather::new(LIMITS),
            locations: Gather::new(LIMITS),
        }
    }

    /// Whether the servers may take small files with their content: they did not refuse it a moment ago.
    pub(super) fn contents_are_taken(&self) -> bool {
        let refused = *self.refused();
        refused.is_none_or(|refused| refused.elapsed() >= UNTIL_TAKEN)
    }

    /// The servers do not take contents now.
    pub(super) fn contents_were_refused(&self) {
        *self.refused() = Some(Instant::now());
    }

    fn refused(&self) -> MutexGuard<'_, Option<Instant>> {
        self.contents_refused
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// [`Client::allocate_behind`].
    pub(super) async fn allocate(
        &self,
        client: &Client,
        target: impl Into<Target>,
        before: u64,
        (size, wishes): (u64, Wishes),
    ) -> Result<(Allocated, OpenWrite)> {
        let mut allocate = allocation(target, before, size)?;
        if let Operation::Allocate(allocate) = &mut allocate {
            allocate.wishes = Some(wishes);
        }
        let allocated = allocated(self.change(client, vec![allocate]).await?)?;
        let open = OpenWrite::new(client, &allocated);
        Ok((allocated, open))
    }

    /// Carries out a few changes, each by itself, with no other change between them. Returns the result of the last.
    pub(super) async fn change(&self, client: &Client, operations: Vec<Operation>) -> Result<Outcome> {
        let bytes = operations.iter().map(Operation::encoded_len).sum();
        let window = self.contents.clone();
        let send = move |client, groups| in_window(window.clone(), client, groups).boxed();
        let answer = ask(&self.changes, client, operations, bytes, send).await;
        answer.unwrap_or_else(|| Err(Error::OutcomeUnknown("the request was given up".to_owned())))
    }

    /// [`Client::locate`], but of a large file only the first page of blocks, or of those that have the range.
    pub(super) async fn locate(&self, client: &Client, wanted: Wanted) -> Result<LocateResponse> {
        let (bytes, target) = (wanted.target.path.len(), checked(wanted.target)?);
        let wanted = Wanted { target, ..wanted };
        let answer = ask(&self.locations, client, wanted, bytes, locate_each).await;
        answer.unwrap_or_else(|| Err(Error::Unavailable("the request was given up".to_owned())))
    }
}

/// Sends several questions in one request. Returns an answer to each, or why the request as a whole failed.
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
            // One is malformed, or cannot be carried out now. The servers refused all, and nothing has happened.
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
    targets: Vec<Wanted>,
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
    let (until, client) = (Instant::now() + client.timeout(), client.clone());
    let send = move |questions| answer_in_time(client.clone(), questions, send.clone()).boxed();
    gather.ask((question, until), bytes, send).await
}

/// Sends the questions until they are answered. While no server accepts them, those that have waited longest get
/// [`Error::Unavailable`], and the others are sent again.
async fn answer_in_time<Q: Clone, A>(
    client: Client,
    questions: Vec<Timed<Q>>,
    send: impl Send<Q, A>,
) -> Vec<Result<A>> {
    // A request that begins with less time could end with an unknown outcome.
    let least = client.timeout() * 2 / 5;
    let mut error = Error::Unavailable("the MetaServers did not answer earlier requests".to_owned());
    let mut answers: Vec<Option<Result<A>>> = questions.iter().map(|_| None).collect();
    loop {
        let now = Instant::now();
        let (mut open, mut left) = (Vec::new(), client.timeout());
        for (answer, (question, until)) in answers.iter_mut().zip(&questions) {
            let has = until.saturating_duration_since(now);
            match has < least {
                true => drop(answer.get_or_insert_with(|| Err(error.clone()))),
                false => {
                    left = left.min(Duration::from_secs(has.as_secs() + 1));
                    open.push((answer, question.clone()));
                }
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
