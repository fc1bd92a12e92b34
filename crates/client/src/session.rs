//! A session: changes that happen exactly once and in order, however long the servers are away. It also owns locks and pins.
//!
//! One task sends the queue. One request is under way, and the next one takes all that waits. After an error the same number is sent
//! without steps. That *fence* tells what has happened, and keeps the failed request from happening later.
//!
//! Invariant: no step is sent in another session than the one that took it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use minfs_proto::refusals;
use minfs_proto::v1::{self, CloseSession, OpenSession, RenewSessionRequest, SessionRequest, Step, Time};
use prost::Message;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

use crate::changes::result_of;
use crate::client::missing_content;
use crate::retry::OperationKind;
use crate::{Client, Error, MAX_OPERATIONS, Operation, Outcome, Reason, Result, rpc};

/// The time between two renewals, and between two tries while no server answers.
const INTERVAL: Duration = Duration::from_millis(500);

/// A renewal leaves a server that hangs after this time. The leader may end a session that is silent for 10 s.
const RENEWAL_ATTEMPT: Duration = Duration::from_millis(1500);

/// The most bytes of a request with several steps. A field has two bytes at least, and a request may have 65,536 fields.
const MAX_BYTES: usize = 120 << 10;

/// The most stamps that wait for [`Session::acknowledge`].
const MAX_STAMPS: usize = 64;

/// A session of the client's user. Clones share it. It is renewed until it ends, or until all clones are dropped.
#[derive(Debug, Clone)]
pub struct Session {
    state: Arc<State>,
    queue: mpsc::UnboundedSender<Waiting>,
}

/// The leader's settings for new content.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct ClusterSettings {
    /// In bytes.
    pub block_size: u64,
    /// The replicas of each block.
    pub replication: u32,
    /// In bytes.
    pub max_file_size: u64,
}

#[derive(Debug)]
struct State {
    client: Client,
    id: u64,
    settings: ClusterSettings,
    has_ended: watch::Sender<bool>,
    stamps: Mutex<Stamps>,
}

#[derive(Debug, Default)]
struct Stamps {
    /// The stamps of renewals, each with the time of its arrival.
    answered: VecDeque<(Instant, u64)>,
    acknowledged: u64,
}

#[derive(Debug)]
struct Waiting {
    step: Step,
    /// It was in a request that was refused as a whole, and may be the cause.
    goes_alone: bool,
    answer: oneshot::Sender<Result<Outcome>>,
}

impl Session {
    /// Opens a session.
    ///
    /// # Errors
    /// [`Reason::FormatNotRaised`], also from servers that know no sessions; [`Reason::LimitReached`]; [`Error::Unavailable`].
    pub async fn open(client: &Client) -> Result<Session> {
        let id = match client.change(Operation::OpenSession(OpenSession {})).await {
            Ok(Outcome::Created(created)) => created.inode,
            Ok(_) => return Err(missing_content("OpenSession")),
            // The request has no argument, so the server does not know the operation.
            Err(
                Error::InvalidArgument(_)
                | Error::Server {
                    code: tonic::Code::Unimplemented,
                    ..
                },
            ) => return Err(refusals::format_not_raised().into()),
            Err(error) => return Err(error),
        };
        let request = RenewSessionRequest {
            session: id,
            ..RenewSessionRequest::default()
        };
        let answer = rpc::renew_session(client, request).await?;
        let plan = answer.plan.filter(|plan| plan.block_size > 0);
        let plan = plan.ok_or_else(|| missing_content("RenewSession"))?;
        let settings = ClusterSettings {
            block_size: plan.block_size,
            replication: plan.replication,
            max_file_size: answer.max_file_size,
        };
        Ok(Self::start(client, id, settings))
    }

    fn start(client: &Client, id: u64, settings: ClusterSettings) -> Session {
        let state = Arc::new(State {
            client: client.clone(),
            id,
            settings,
            has_ended: watch::Sender::new(false),
            stamps: Mutex::default(),
        });
        let (queue, waiting) = mpsc::unbounded_channel();
        let of_task = state.clone();
        tokio::spawn(async move {
            let renewals = tokio::spawn(of_task.clone().renew());
            of_task.send_all(waiting).await;
            renewals.abort();
        });
        Session { state, queue }
    }

    /// Its number in the cluster.
    pub fn id(&self) -> u64 {
        self.state.id
    }

    /// What held for new content when it was opened.
    pub fn settings(&self) -> ClusterSettings {
        self.state.settings
    }

    /// Whether it is known to have ended.
    pub fn has_ended(&self) -> bool {
        *self.state.has_ended.borrow()
    }

    /// Waits until it has ended.
    pub async fn ended(&self) {
        let _ = self.state.has_ended.subscribe().wait_for(|ended| *ended).await;
    }

    /// Queues a change at once. The future waits for the servers without a limit. If it is dropped, the change is withdrawn, unless
    /// it has happened by then. `time` becomes the times of what is changed.
    ///
    /// # Errors
    /// The refusal of the change. If the session ends: [`Reason::SessionEnded`] for a change that has not happened, otherwise
    /// [`Error::OutcomeUnknown`].
    pub fn change(&self, operation: Operation, time: Time) -> BoxFuture<'static, Result<Outcome>> {
        let (answer, answered) = oneshot::channel();
        let operation = Some(operation);
        let step = Step {
            operation: Some(v1::Operation { operation }),
            time: Some(time),
        };
        let _ = self.queue.send(Waiting {
            step,
            goes_alone: false,
            answer,
        });
        Box::pin(async move {
            let stopped = |_| Err(Error::OutcomeUnknown("the session's task has stopped".to_owned()));
            answered.await.unwrap_or_else(stopped)
        })
    }

    /// Says that each file that the caller has found before `time` is pinned, or not needed any more. Until then the servers keep
    /// what was deleted since the session began.
    pub fn acknowledge(&self, time: Instant) {
        let mut stamps = self.state.stamps();
        while let Some(&(_, stamp)) = stamps.answered.front().filter(|(arrived, _)| *arrived < time) {
            stamps.acknowledged = stamp;
            stamps.answered.pop_front();
        }
    }

    /// Ends it behind all changes that are queued. Its locks and pins go.
    pub async fn close(&self) {
        let close = self.change(Operation::CloseSession(CloseSession {}), Time::default());
        if let Err(error) = close.await {
            log::debug!("closing session {}: {error}", self.id());
        }
        self.state.has_ended.send_replace(true);
    }
}

fn says_ended(error: &Error) -> bool {
    error.reason() == Some(Reason::SessionEnded)
}

impl State {
    fn stamps(&self) -> MutexGuard<'_, Stamps> {
        self.stamps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn renew(self: Arc<Self>) {
        let client = self.client.with_attempt_timeout(RENEWAL_ATTEMPT);
        while !*self.has_ended.borrow() {
            let request = RenewSessionRequest {
                session: self.id,
                acknowledged: self.stamps().acknowledged,
                wants_lock_of: 0,
            };
            match rpc::renew_session(&client, request).await {
                Ok(answer) => {
                    let answered = &mut self.stamps().answered;
                    answered.truncate(MAX_STAMPS - 1);
                    answered.push_back((Instant::now(), answer.stamp));
                }
                Err(error) if says_ended(&error) => drop(self.has_ended.send_replace(true)),
                Err(error) => log::debug!("session {} is not renewed: {error}", self.id),
            }
            sleep(INTERVAL).await;
        }
    }

    async fn send_all(&self, mut incoming: mpsc::UnboundedReceiver<Waiting>) {
        let mut queue = VecDeque::new();
        for number in 1.. {
            if queue.is_empty() {
                let Some(first) = incoming.recv().await else {
                    return;
                };
                queue.push_back(first);
            }
            queue.extend(std::iter::from_fn(|| incoming.try_recv().ok()));
            self.send_next(number, &mut queue).await;
        }
    }

    /// Sends the first steps of `queue`. Answers and removes those whose outcome is known.
    async fn send_next(&self, number: u64, queue: &mut VecDeque<Waiting>) {
        if *self.has_ended.borrow() {
            return fail(queue.drain(..), &refusals::session_ended(self.id).into());
        }
        queue.retain(|waiting| !waiting.answer.is_closed());
        if queue.is_empty() {
            return;
        }
        let count = fitting(queue);
        let steps = queue.iter().take(count).map(|waiting| waiting.step.clone());
        let attempts = AtomicU32::new(0);
        let sent = self.send(number, steps.collect(), &attempts);
        let answer = tokio::select! {
            biased;
            answer = sent => answer,
            () = withdrawn(queue.iter_mut().take(count)) => Err(Error::OutcomeUnknown("withdrawn".to_owned())),
        };
        let (results, error) = match answer {
            Ok(results) => (results, None),
            Err(error) => match self.fence(number).await {
                Ok(results) => (results, Some(error)),
                Err(end) => {
                    self.has_ended.send_replace(true);
                    let error = match error.is_user_mistake() && attempts.into_inner() == 1 {
                        true => error,
                        false => Error::OutcomeUnknown(format!("it may have happened: {end}")),
                    };
                    return fail(queue.drain(..count), &error);
                }
            },
        };
        if !results.is_empty() {
            for (waiting, result) in queue.drain(..results.len().min(count)).zip(results) {
                if result.as_ref().is_err_and(says_ended) {
                    self.has_ended.send_replace(true);
                }
                let _ = waiting.answer.send(result);
            }
            return;
        }
        match error {
            None | Some(Error::Unavailable(_) | Error::OutcomeUnknown(_)) => sleep(INTERVAL / 10).await,
            Some(refusal) if count == 1 => fail(queue.drain(..1), &refusal),
            Some(_) => queue.iter_mut().take(count).for_each(|it| it.goes_alone = true),
        }
    }

    /// What has happened of the request `number`. An error: nobody can tell any more.
    async fn fence(&self, number: u64) -> Result<Vec<Result<Outcome>>> {
        loop {
            match self.send(number, Vec::new(), &AtomicU32::new(0)).await {
                Err(error) if !error.is_user_mistake() => {
                    log::warn!("session {} waits for the MetaServers: {error}", self.id);
                }
                answer => return answer,
            }
            sleep(INTERVAL).await;
        }
    }

    async fn send(
        &self,
        number: u64,
        steps: Vec<Step>,
        attempts: &AtomicU32,
    ) -> Result<Vec<Result<Outcome>>> {
        let request = SessionRequest {
            session: self.id,
            number,
            steps,
        };
        let answer = self
            .client
            .call(OperationKind::Write, request, |server, mut request| {
                attempts.fetch_add(1, Ordering::Relaxed);
                // The number does its work. A request id would take one of the places for stored answers.
                request.metadata_mut().remove(minfs_proto::metadata::REQUEST_ID);
                Box::pin(async move { server.files().change_in_session(request).await })
            });
        Ok(answer.await?.results.into_iter().map(result_of).collect())
    }
}

/// How many steps the next request takes: one at least.
fn fitting(queue: &VecDeque<Waiting>) -> usize {
    let mut bytes = 0;
    let fits = |waiting: &&Waiting| {
        bytes += waiting.step.encoded_len();
        bytes <= MAX_BYTES && !waiting.goes_alone
    };
    queue.iter().take(MAX_OPERATIONS).take_while(fits).count().max(1)
}

/// Waits until nobody waits for one of `steps`.
async fn withdrawn(steps: impl Iterator<Item = &mut Waiting>) {
    let mut closed: FuturesUnordered<_> = steps.map(|waiting| waiting.answer.closed()).collect();
    closed.next().await;
}

fn fail(steps: impl Iterator<Item = Waiting>, error: &Error) {
    for waiting in steps {
        let _ = waiting.answer.send(Err(error.clone()));
    }
}
