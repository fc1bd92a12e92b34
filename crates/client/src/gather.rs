//! Gathers questions: those that come while a call is under way go out together in the next call.
//!
//! A single question is sent at once, so nobody waits for a timer. The busier the servers are, the more questions share a
//! call. Another call begins only when those that wait fill it: two half full ones would cost the servers nearly twice as
//! much.
//!
//! Invariants: each question is sent once, and gets its own answer. A caller that stops waiting does not disturb the others;
//! if its question was not sent yet, it is left out. A call ends when nobody waits for it any more.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::oneshot;

/// What fits into a call, and how many calls are under way at once.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) calls: usize,
    /// Questions of one call.
    pub(crate) questions: usize,
    /// Bytes of one call. A single larger question gets a call of its own.
    pub(crate) bytes: usize,
    /// After this time, further calls stop waiting for a slow one. `None`: they wait until it ends.
    pub(crate) patience: Option<Duration>,
}

/// Questions of the type `Q` to one place, and their answers of the type `A`.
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
    /// Whether the questions that wait fill a call.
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

    /// Returns the answer to `question`, which takes `bytes` in a call. `send` makes a call: it gets several questions, and
    /// returns their answers in the same order. `None`: the call ended without an answer, because its runtime stops or it
    /// panicked.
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
            // A task of its own, so that the call goes on when this caller stops waiting.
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
            // The caller's task may have more questions. Another thread would begin the call without them.
            tokio::task::yield_now().await;
            drop(asked);
        }
        answered.await.ok()
    }
}

fn lock<Q, A>(state: &Mutex<State<Q, A>>) -> MutexGuard<'_, State<Q, A>> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes one call after the other until no question waits.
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

/// Counts as a call under way until no question waits.
struct Calls<Q, A> {
    state: Arc<Mutex<State<Q, A>>>,
    ended: bool,
}

impl<Q, A> Calls<Q, A> {
    /// Lets others ask that are ready to run, on this thread or on another one. Then their questions share the next call.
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

    /// The questions of the next call. If there are none, or not enough for another call, this does not count any more.
    fn next(&mut self, limits: Limits) -> Vec<(Q, oneshot::Sender<A>)> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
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
        // `send` panicked, or the runtime stops. Nobody else would answer these.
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

    /// Doubles numbers. Reports each call and waits until the test lets it go on.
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

        /// Asks in a task. The question waits when this returns.
        async fn ask(&self, question: u32, bytes: usize) -> tokio::task::JoinHandle<Option<u32>> {
            let (gather, calls, permits) = (self.gather.clone(), self.calls.clone(), self.permits.clone());
            let asked = tokio::spawn(async move {
                let send = move |questions: Vec<u32>| {
                    let (calls, permits) = (calls.clone(), permits.clone());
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
        let (second, third) = (server.ask(2, 1).await, server.ask(3, 1).await);
        // The call ends with the first caller, and the next one begins.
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
        let limit = Duration::from_secs(60);
        for lost in [first, second] {
            assert_eq!(tokio::time::timeout(limit, lost).await.unwrap().unwrap(), None);
        }
        assert_eq!(server.ask(3, 1).await.await.unwrap(), Some(6));
    }
}
