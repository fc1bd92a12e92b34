//! Batches requests: those that arrive while a call is in flight are sent together in the next call. The code calls
//! each batched request a *question*.
//!
//! A lone question is sent immediately, without a timer. The slower the servers respond, the larger the batches become.
//! An additional concurrent call starts only when the waiting questions fill it, because two half-full calls would cost
//! the servers nearly twice as much as one full call.
//!
//! Invariants:
//!
//! - Each question is sent once, and gets its own answer.
//! - A caller that stops waiting does not affect other callers. Its question is dropped if it has not been sent yet.
//! - A call is cancelled when all its callers have stopped waiting.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::oneshot;

/// The size limits of a batch, and the maximum number of concurrent calls.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) calls: usize,
    /// The maximum number of requests that are batched into one call.
    pub(crate) questions: usize,
    /// The maximum number of bytes in one call. A single larger request is sent in a call of its own.
    pub(crate) bytes: usize,
    /// How long the next batch waits for a slow call before it is sent anyway. With `None`, it waits until that call
    /// ends.
    pub(crate) patience: Option<Duration>,
}

/// Batches requests (questions) of type `Q` for one destination, and hands each answer of type `A` to its caller.
#[derive(Debug)]
pub(crate) struct Gather<Q, A> {
    limits: Limits,
    state: Arc<Mutex<State<Q, A>>>,
}

#[derive(Debug)]
struct State<Q, A> {
    waiting: VecDeque<Question<Q, A>>,
    calls: usize,
}

impl<Q, A> State<Q, A> {
    /// Returns whether the waiting requests are enough to fill one batch, by count or by size.
    fn fill(&self, limits: Limits) -> bool {
        self.waiting.len() >= limits.questions
            || self.waiting.iter().map(|question| question.bytes).sum::<usize>() >= limits.bytes
    }
}

#[derive(Debug)]
struct Question<Q, A> {
    question: Q,
    bytes: usize,
    answer: oneshot::Sender<A>,
}

impl<Q: Send + 'static, A: Send + 'static> Gather<Q, A> {
    pub(crate) fn new(limits: Limits) -> Self {
        let state = State {
            waiting: VecDeque::new(),
            calls: 0,
        };
        Self {
            limits,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Adds `question`, whose size is `bytes`, to the next batch, and returns its answer. `send` makes the call for a
    /// batch, and must return the answers in the order of the questions. Returns `None` if the call panics or its
    /// runtime shuts down.
    pub(crate) async fn ask<F>(&self, question: Q, bytes: usize, send: F) -> Option<A>
    where
        F: Fn(Vec<Q>) -> BoxFuture<'static, Vec<A>> + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let begins = {
            let mut state = lock(&self.state);
            state.waiting.push_back(Question {
                question,
                bytes,
                answer,
            });
            let begins = state.calls == 0 || state.calls < self.limits.calls && state.fill(self.limits);
            state.calls += usize::from(begins);
            begins
        };
        if begins {
            // Make the call in a separate task, so that it continues for the other callers if this caller stops
            // waiting.
            let calls = Calls {
                state: self.state.clone(),
                ended: false,
            };
            let (asked, all_asked) = oneshot::channel::<()>();
            let calls = make_calls(calls, self.limits, send);
            tokio::spawn(async {
                let _ = all_asked.await;
                calls.await;
            });
            // Yield before letting the new task start, because the caller's task may be about to add more requests to
            // the batch. Otherwise another thread could start the call without them.
            tokio::task::yield_now().await;
            drop(asked);
        }
        answered.await.ok()
    }
}

fn lock<Q, A>(state: &Mutex<State<Q, A>>) -> MutexGuard<'_, State<Q, A>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends one batch of waiting requests after the other, until `Calls::next` returns an empty batch.
async fn make_calls<Q, A: Send + 'static, F>(mut calls: Calls<Q, A>, limits: Limits, send: F)
where
    F: Fn(Vec<Q>) -> BoxFuture<'static, Vec<A>>,
{
    loop {
        calls.others_asked().await;
        let (questions, callers): (Vec<_>, Vec<_>) = calls.next(limits).into_iter().unzip();
        if questions.is_empty() {
            return;
        }
        let mut call = Box::pin(answer_all(send(questions), callers));
        match limits.patience {
            Some(patience) if tokio::time::timeout(patience, &mut call).await.is_err() => {
                drop(tokio::spawn(call))
            }
            Some(_) => {}
            None => call.await,
        }
    }
}

async fn answer_all<A>(call: BoxFuture<'static, Vec<A>>, mut callers: Vec<oneshot::Sender<A>>) {
    let abandoned = async {
        for caller in &mut callers {
            caller.closed().await;
        }
    };
    let answers = tokio::select! {
        answers = call => answers,
        () = abandoned => return,
    };
    for (answer, caller) in answers.into_iter().zip(callers) {
        // The caller may have stopped waiting.
        let _ = caller.send(answer);
    }
}

/// Occupies one of the slots for concurrent calls, for as long as its task has batches to send.
struct Calls<Q, A> {
    state: Arc<Mutex<State<Q, A>>>,
    ended: bool,
}

impl<Q, A> Calls<Q, A> {
    /// Yields until other runnable tasks, on any thread, stop adding requests, so that their requests join the next
    /// batch.
    async fn others_asked(&self) {
        let waiting = || lock(&self.state).waiting.len();
        let mut before = waiting();
        loop {
            tokio::task::yield_now().await;
            let now = waiting();
            if now <= before {
                return;
            }
            before = now;
        }
    }

    /// Takes the next batch from the queue. Returns an empty batch and releases this call slot if no request is
    /// waiting, or if another call is running and the batch would not be full.
    fn next(&mut self, limits: Limits) -> Vec<(Q, oneshot::Sender<A>)> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        let mut state = lock(&self.state);
        let begins = state.calls == 1 || state.fill(limits);
        while begins && let Some(next) = state.waiting.pop_front() {
            if next.answer.is_closed() {
                continue;
            }
            if !taken.is_empty() && (taken.len() >= limits.questions || bytes + next.bytes > limits.bytes) {
                state.waiting.push_front(next);
                break;
            }
            bytes += next.bytes;
            taken.push((next.question, next.answer));
        }
        if taken.is_empty() {
            state.calls -= 1;
            self.ended = true;
        }
        taken
    }
}

impl<Q, A> Drop for Calls<Q, A> {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        let mut state = lock(&self.state);
        state.calls -= 1;
        // `send` panicked, or the runtime is shutting down. If no other call is left to send the waiting requests, drop
        // them so that their callers wake up.
        if state.calls == 0 {
            state.waiting.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::sync::{Semaphore, mpsc};

    use super::*;

    const LIMITS: Limits = Limits {
        patience: None,
        calls: 1,
        questions: 4,
        bytes: 100,
    };

    /// A mock server that doubles numbers. It reports each call, and waits until the test lets it continue.
    struct Server {
        gather: Arc<Gather<u32, u32>>,
        calls: mpsc::UnboundedSender<Vec<u32>>,
        permits: Arc<Semaphore>,
    }

    impl Server {
        fn new(limits: Limits) -> (Self, mpsc::UnboundedReceiver<Vec<u32>>) {
            let (calls, called) = mpsc::unbounded_channel();
            let server = Server {
                gather: Arc::new(Gather::new(limits)),
                calls,
                permits: Arc::new(Semaphore::new(0)),
            };
            (server, called)
        }

        /// Submits a question from a new task. The question is in the queue when this function returns.
        async fn ask(&self, question: u32, bytes: usize) -> tokio::task::JoinHandle<Option<u32>> {
            let gather = self.gather.clone();
            let calls = self.calls.clone();
            let permits = self.permits.clone();
            let asked = tokio::spawn(async move {
                let send = move |questions: Vec<u32>| {
                    let calls = calls.clone();
                    let permits = permits.clone();
                    async move {
                        calls.send(questions.clone()).unwrap();
                        permits.acquire().await.unwrap().forget();
                        assert!(!questions.contains(&13), "a call fails");
                        questions.into_iter().map(|question| 2 * question).collect()
                    }
                    .boxed()
                };
                gather.ask(question, bytes, send).await
            });
            tokio::task::yield_now().await;
            asked
        }
    }

    #[tokio::test]
    async fn what_waits_during_a_call_shares_the_next_one() {
        let (server, mut called) = Server::new(LIMITS);
        let first = server.ask(1, 1).await;
        assert_eq!(called.recv().await.unwrap(), [1], "it is sent at once");
        let mut others = Vec::new();
        for question in 2..8 {
            others.push(server.ask(question, 1).await);
        }
        server.permits.add_permits(3);
        assert_eq!(called.recv().await.unwrap(), [2, 3, 4, 5]);
        assert_eq!(called.recv().await.unwrap(), [6, 7]);
        assert_eq!(first.await.unwrap(), Some(2));
        for (question, answer) in (2..).zip(others) {
            assert_eq!(answer.await.unwrap(), Some(2 * question));
        }
        // Nothing is under way any more, so the next question is sent at once, too.
        let last = server.ask(9, 1).await;
        server.permits.add_permits(1);
        assert_eq!(last.await.unwrap(), Some(18));
    }

    #[tokio::test]
    async fn a_large_question_has_its_own_call() {
        let (server, mut called) = Server::new(LIMITS);
        server.ask(1, 1).await;
        assert_eq!(called.recv().await.unwrap(), [1]);
        for (question, bytes) in [(2, 60), (3, 60), (4, 500), (5, 40), (6, 60)] {
            server.ask(question, bytes).await;
        }
        server.permits.add_permits(9);
        for expected in [&[2][..], &[3], &[4], &[5, 6]] {
            assert_eq!(called.recv().await.unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn another_call_begins_when_it_is_full() {
        let (server, mut called) = Server::new(Limits { calls: 2, ..LIMITS });
        server.ask(1, 1).await;
        assert_eq!(called.recv().await.unwrap(), [1]);
        for question in 2..5 {
            server.ask(question, 1).await;
            assert!(
                called.try_recv().is_err(),
                "three questions wait for the first call"
            );
        }
        server.ask(5, 1).await;
        assert_eq!(called.recv().await.unwrap(), [2, 3, 4, 5]);
        server.ask(6, 99).await;
        let last = server.ask(7, 1).await;
        server.permits.add_permits(3);
        assert_eq!(called.recv().await.unwrap(), [6, 7]);
        assert_eq!(last.await.unwrap(), Some(14));
    }

    #[tokio::test]
    async fn who_stops_waiting_does_not_disturb_the_others() {
        let (server, mut called) = Server::new(LIMITS);
        let first = server.ask(1, 1).await;
        assert_eq!(called.recv().await.unwrap(), [1]);
        let second = server.ask(2, 1).await;
        let third = server.ask(3, 1).await;
        // Cancelling the first caller cancels its call, so the next call starts.
        for ended in [second, first] {
            ended.abort();
            assert!(ended.await.unwrap_err().is_cancelled());
        }
        assert_eq!(called.recv().await.unwrap(), [3], "nobody waits for the others");
        server.permits.add_permits(1);
        assert_eq!(third.await.unwrap(), Some(6));
    }

    #[tokio::test]
    async fn nobody_waits_for_ever_after_a_panic() {
        let (server, mut called) = Server::new(LIMITS);
        let first = server.ask(13, 1).await;
        assert_eq!(called.recv().await.unwrap(), [13]);
        let second = server.ask(2, 1).await;
        server.permits.add_permits(9);
        let limit = Duration::from_mins(1);
        for lost in [first, second] {
            assert_eq!(tokio::time::timeout(limit, lost).await.unwrap().unwrap(), None);
        }
        assert_eq!(server.ask(3, 1).await.await.unwrap(), Some(6));
    }
}
