//! Sends the queued changes of a session, one request at a time. Each request has a sequence number, and carries a
//! batch of operations, which the protocol calls *steps*.
//!
//! After an error, the sender repeats the request's number without any steps. The response to this *fence* tells which
//! steps were applied, and guarantees that the failed request cannot be applied later.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_leases::Verdict;
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::errors::refusals;
use minfs_proto::v1::{self, CloseSession, SessionRequest, Step, Time};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::waiting::{QueuedChange, has_parts};
use super::{INTERVAL, State, locked, says_ended};
use crate::files::Staged;
use crate::meta_servers::retry::OperationKind;
use crate::namespace::changes::result_of;
use crate::{Client, Error, MAX_OPERATIONS, Operation, Outcome, Reason, Result};

/// The maximum size in bytes of a request with several steps. This keeps a request below the servers' limit of 65,536
/// fields, since each field takes at least two bytes. It also limits how long a renewal is stuck behind a request when
/// the link suddenly slows down.
const MAX_BYTES: usize = 120 << 10;

/// The target duration of a request. Requests start small, grow while they finish within this time, and shrink
/// otherwise, so that they do not time out on a slow link.
const QUICK: Duration = Duration::from_millis(500);
const MIN_BYTES: usize = MAX_BYTES / 32;

/// The shortest and the longest time for which file content bypasses the DataServers and is sent through the Raft log,
/// after DataServers failed to store it within [`QUICK`]. The time doubles with each further failure, because every
/// failed try wastes bandwidth on a slow link.
const WITHOUT_DATA_SERVERS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(32));

/// How long a session waits for an expired token to be replaced. The servers end a silent session after this time
/// anyway.
const RENEWED_WITHIN: Duration = Duration::from_mins(10);

/// The longest time that the client needs to notice a new token in its token file.
const REREAD_WITHIN: Duration = Duration::from_secs(1);

/// How long the sender collects changes into a batch while no caller is waiting for them.
const LINGER: Duration = Duration::from_millis(80);

/// When the DataServers were last too slow, and for how long content bypasses them from then on.
#[derive(Default)]
struct Detour(Option<(Instant, Duration)>);

impl Detour {
    fn is_taken(&self) -> bool {
        self.0.is_some_and(|(since, time)| since.elapsed() < time)
    }

    fn note(&mut self, were_slow: bool) {
        let (least, most) = WITHOUT_DATA_SERVERS;
        self.0 = were_slow.then(|| {
            (
                Instant::now(),
                self.0.map_or(least, |(_, time)| most.min(2 * time)),
            )
        });
    }
}

impl State {
    /// Sends queued changes until the session ends, or until all `Session` handles are dropped and the queue is empty.
    pub(super) async fn send_all(&self, mut added: mpsc::Receiver<()>) {
        let mut number = 0;
        let mut most = MIN_BYTES;
        let mut detour = Detour::default();
        while !self.progress.borrow().has_ended {
            let is_empty = locked(&self.queue).steps().len() == 0;
            if is_empty {
                match added.recv().await {
                    Some(()) => continue,
                    None => return,
                }
            }
            let hurried = self.hurry.notified();
            if !self.is_urgent() {
                let _ = timeout(LINGER, hurried).await;
            }
            let mut progress = self.progress.subscribe();
            tokio::select! {
                biased;
                _ = progress.wait_for(|it| it.has_ended) => break,
                () = self.stage(&mut detour) => number += 1,
            }
            let (steps, changes, bytes) = match self.next_steps(most) {
                Ok(next) => next,
                Err(error) => {
                    self.answer([Err(error)]);
                    continue;
                }
            };
            let sent = Instant::now();
            if !steps.is_empty() {
                self.send_next(number, steps, changes).await;
            }
            most = if sent.elapsed() < QUICK {
                most.max(2 * bytes.min(most)).min(MAX_BYTES)
            } else {
                (most / 4).max(MIN_BYTES)
            };
        }
        let (left, is_refused) = {
            let mut queue = locked(&self.queue);
            let is_refused = queue.has_ended();
            (queue.end(), is_refused)
        };
        left.for_each(|waiting| waiting.tell(Err(refusals::session_ended(self.id).into())));
        if is_refused {
            // Close the session explicitly. Otherwise its locks would remain until the servers time it out.
            let close =
                QueuedChange::new(Operation::CloseSession(CloseSession {}), Time::default()).steps(false);
            let close = close.into_iter().map(|(step, _)| step).collect();
            let _ = self
                .send(&self.client, number + 1, close, &AtomicU32::new(0))
                .await;
        }
    }

    fn is_urgent(&self) -> bool {
        let mut queue = locked(&self.queue);
        self.wanted.load(Ordering::Relaxed) > queue.committed()
            || queue.steps().len() > MAX_OPERATIONS / 4
            || queue
                .steps()
                .any(|(waiting, has_returned)| !has_returned || waiting.is_due)
    }

    /// Uploads the content of all queued changes in parallel. Does so only when the next request would otherwise have
    /// to stop at a change whose content is not uploaded yet.
    async fn stage(&self, detour: &mut Detour) {
        let stages = {
            let mut queue = locked(&self.queue);
            let next = queue
                .steps()
                .find(|(waiting, has_returned)| waiting.needs_staging() || !has_returned);
            if !next.is_some_and(|(waiting, _)| waiting.needs_staging()) {
                return;
            }
            let steps = queue.steps().filter(|(waiting, _)| waiting.needs_staging());
            Vec::from_iter(
                steps.filter_map(|(waiting, _)| Some((waiting.content.clone()?, waiting.was_sent))),
            )
        };
        let is_taken = detour.is_taken();
        // Each future returns two values: the staged content (`None` to send it through the Raft log), and, if it made
        // a timed attempt at the DataServers, whether they were too slow.
        let stages = stages.into_iter().map(|(content, was_refused)| async move {
            let (files, patch) = &*content;
            match (was_refused, has_parts(patch)) {
                (true, _) => (files.stage_patiently(patch).await.map(Some), None),
                (false, false) => (files.stage(patch).await.map(Some), None),
                (false, true) if is_taken => (Ok(None), None),
                (false, true) => match timeout(QUICK, files.try_stage(patch)).await {
                    Ok(Ok(staged)) => (Ok(Some(staged)), Some(false)),
                    Ok(Err(error)) => (Ok(None), Some(error.may_pass())),
                    Err(_) => (Ok(None), Some(true)),
                },
            }
        });
        let (staged, were_slow): (Vec<_>, Vec<_>) = join_all(stages).await.into_iter().unzip();
        were_slow
            .into_iter()
            .flatten()
            .max()
            .inspect(|were_slow| detour.note(*were_slow));
        let mut queue = locked(&self.queue);
        for ((waiting, _), staged) in queue
            .steps()
            .filter(|(waiting, _)| waiting.needs_staging())
            .zip(staged)
        {
            match staged {
                Ok(staged) => {
                    (waiting.is_in_parts, waiting.staged, waiting.is_due) = (staged.is_none(), staged, true)
                }
                // Only record the failure for now, so that the changes ahead of this one can still be committed.
                Err(error) => (waiting.content, waiting.failure) = (None, Some(error.to_string())),
            }
        }
    }

    /// Builds the next request, of up to `most` bytes. Returns its steps, the number of queued changes that they belong
    /// to, and its size including the first step that did not fit. Fails if the first queued change cannot be sent.
    fn next_steps(&self, most: usize) -> Result<(Vec<Step>, usize, usize)> {
        let mut queue = locked(&self.queue);
        queue.withdraw(|waiting| waiting.answer.as_ref().is_some_and(oneshot::Sender::is_closed));
        let mut steps = Vec::new();
        let mut changes = 0;
        let mut bytes = 0;
        'queue: for (index, (waiting, has_returned)) in queue.steps().enumerate() {
            if let Some(why) = waiting.failure.clone().filter(|_| steps.is_empty()) {
                return Err(Error::FailedPrecondition(why));
            }
            for (step, more) in waiting.steps(has_returned) {
                bytes += if waiting.goes_alone { MAX_BYTES } else { more };
                let is_full = steps.len() == MAX_OPERATIONS || bytes > most && !steps.is_empty();
                if waiting.needs_staging() || waiting.failure.is_some() || is_full {
                    break 'queue;
                }
                (waiting.was_sent, changes) = (true, index + 1);
                steps.push(step);
            }
        }
        Ok((steps, changes, bytes))
    }

    /// Sends `steps`, which belong to the first `count` queued changes. Each change whose outcome becomes known is
    /// reported to its caller and removed from the queue.
    async fn send_next(&self, number: u64, steps: Vec<Step>, count: usize) {
        let sent = steps.len();
        let attempts = AtomicU32::new(0);
        let token = self.token();
        let may_fail = steps.iter().all(|step| !step.has_returned);
        let client = self.client.failing_when_full(true);
        let answer = tokio::select! {
            biased;
            answer = self.send(&client, number, steps, &attempts) => answer,
            () = self.withdrawn(count) => Err(Error::OutcomeUnknown("withdrawn".to_owned())),
        };
        let (results, error) = match answer {
            Ok(results) => (results, None),
            Err(denial @ Error::Denied(_))
                if attempts.load(Ordering::Relaxed) == 1
                    && self.is_renewed(token.as_deref(), &denial, true).await =>
            {
                return;
            }
            // A change that was already reported to its program as done must not fail, so it waits for free space.
            // Programs that are still waiting for their changes get the error.
            Err(error) if error.reason() == Some(Reason::NoSpace) && !may_fail => {
                self.progress.send_modify(|it| it.is_full = true);
                self.refuse_awaited(&error);
                return sleep(INTERVAL).await;
            }
            // Do not call `fence` to learn the outcome: the request was certainly not applied, and that call would also
            // fail for lack of space.
            Err(error) if error.reason() == Some(Reason::NoSpace) => (Vec::new(), Some(error)),
            Err(error) => match self.fence(number).await {
                Ok(results) => (results, Some(error)),
                Err(end) => {
                    self.end();
                    let error = if error.is_user_mistake() && attempts.into_inner() == 1 {
                        error
                    } else {
                        Error::OutcomeUnknown(format!("it may have happened: {end}"))
                    };
                    return self.answer(vec![Err(error); count]);
                }
            },
        };
        match error {
            _ if !results.is_empty() => self.answer(results.into_iter().take(sent)),
            None | Some(Error::Unavailable(_) | Error::OutcomeUnknown(_)) => sleep(INTERVAL / 10).await,
            Some(Error::Denied(_)) if token != self.token() => (),
            Some(refusal) if sent == 1 => self.answer([Err(refusal)]),
            Some(_) => locked(&self.queue)
                .steps()
                .take(count)
                .for_each(|(it, _)| it.goes_alone = true),
        }
    }

    /// Applies `results` to the changes at the front of the queue, and notifies their callers.
    fn answer(&self, results: impl IntoIterator<Item = Result<Outcome>>) {
        let mut queue = locked(&self.queue);
        for result in results {
            let had_ended = queue.has_ended();
            let Some((waiting, has_returned)) = queue.steps().next() else {
                break;
            };
            let verdict = match result.as_ref().map_err(Error::reason) {
                Err(Some(Reason::InlineRefused | Reason::WriteNotOpen)) if waiting.content.is_some() => {
                    waiting.change_way();
                    break;
                }
                Err(Some(Reason::Leased)) => Verdict::Leased,
                Err(_) | Ok(Outcome::LockConflict(_)) => Verdict::Refused,
                Ok(_) if waiting.advance() => continue,
                Ok(_) => Verdict::Done,
            };
            let Some(waiting) = queue.answer(verdict) else {
                break;
            };
            if queue.has_ended() && !had_ended {
                let why = result
                    .as_ref()
                    .map_or_else(Error::to_string, |_| "a lock is in the way".to_owned());
                log::error!(
                    "session {} ends, because a change that has returned is refused: {why}",
                    self.id
                );
            }
            if queue.has_ended() || result.as_ref().is_err_and(says_ended) {
                self.progress
                    .send_modify(|it| (it.committed, it.has_ended) = (queue.committed(), true));
            }
            waiting
                .staged
                .iter()
                .filter(|_| verdict == Verdict::Done)
                .for_each(Staged::keep);
            if !has_returned && waiting.answer.is_none() {
                self.told.notify_waiters();
            }
            waiting.tell(result);
        }
        let committed = queue.committed();
        self.progress.send_if_modified(|it| {
            it.is_full = false;
            std::mem::replace(&mut it.committed, committed) != committed
        });
    }

    /// Completes when the caller of any of the first `count` queued changes stops waiting.
    async fn withdrawn(&self, count: usize) {
        poll_fn(|context| {
            let mut queue = locked(&self.queue);
            let mut answers = queue.steps().take(count).filter_map(|(it, _)| it.answer.as_mut());
            if answers.any(|it| it.poll_closed(context).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Repeats the request `number` without any operations (steps), which prevents the failed request from being
    /// applied later. Returns the results of the operations that were already applied. An error means that the outcome
    /// can never be determined.
    async fn fence(&self, number: u64) -> Result<Vec<Result<Outcome>>> {
        loop {
            let token = self.token();
            match self
                .send(&self.client, number, Vec::new(), &AtomicU32::new(0))
                .await
            {
                Err(denial @ Error::Denied(_)) if self.is_renewed(token.as_deref(), &denial, false).await => {
                    continue;
                }
                Err(error) if !error.is_user_mistake() => {
                    log::warn!("session {} waits for the MetaServers: {error}", self.id);
                }
                answer => return answer,
            }
            sleep(INTERVAL).await;
        }
    }

    fn token(&self) -> Option<String> {
        self.client.options().token.as_ref().map(|token| token.latest())
    }

    /// Waits for the client to get a new token after the token `refused` caused `denial`, and returns whether one
    /// arrived. If `is_idle` says that no step can have been applied, waiting callers receive the denial in the
    /// meantime.
    async fn is_renewed(&self, refused: Option<&str>, denial: &Error, is_idle: bool) -> bool {
        let began = Instant::now();
        let within = if denial.refusal_cause() == Some(FailureKind::TokenExpired) {
            RENEWED_WITHIN
        } else {
            REREAD_WITHIN
        };
        while refused.is_some() && began.elapsed() < within {
            if self.token().as_deref() != refused {
                return true;
            }
            if is_idle && began.elapsed() >= REREAD_WITHIN {
                self.refuse_awaited(&Error::Denied(denial.to_string()));
            }
            sleep(INTERVAL / 10).await;
        }
        false
    }

    /// Fails the queued changes whose callers are waiting, with the error `why`. Unlocks and unpins stay in the queue,
    /// because no caller would retry them.
    fn refuse_awaited(&self, why: &Error) {
        for (waiting, _) in locked(&self.queue).steps() {
            let gives_up = match &waiting.operation {
                Operation::Lock(lock) => lock.mode() == v1::LockMode::Unlock,
                other => matches!(other, Operation::Unpin(_)),
            };
            if !gives_up && let Some(answer) = waiting.answer.take() {
                let _ = answer.send(Err(why.clone()));
                // Leave a closed channel in its place, which makes the sender remove the change from the queue.
                waiting.answer = Some(oneshot::channel().0);
            }
        }
    }

    async fn send(
        &self,
        client: &Client,
        number: u64,
        steps: Vec<Step>,
        attempts: &AtomicU32,
    ) -> Result<Vec<Result<Outcome>>> {
        let request = SessionRequest {
            session: self.id,
            number,
            steps,
            sent_ms: crate::moment::now_ms(),
        };
        let answer = client.call(OperationKind::Write, request, |server, mut request| {
            attempts.fetch_add(1, Ordering::Relaxed);
            // The sequence number already makes the request idempotent. A request id would only use up a slot in the
            // servers' table of stored results.
            request
                .metadata_mut()
                .remove(minfs_proto::transport::metadata::REQUEST_ID);
            Box::pin(async move { server.files().change_in_session(request).await })
        });
        Ok(answer.await?.results.into_iter().map(result_of).collect())
    }
}
