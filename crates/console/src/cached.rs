//! The result of a check that is too costly to repeat for each page.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::time::timeout;

/// A check runs at most a tenth of the time.
const PAUSE: u32 = 9;

/// How long a page waits for a check under way.
const PATIENCE: Duration = Duration::from_secs(1);

type Running<T> = Shared<BoxFuture<'static, Option<T>>>;

struct State<T> {
    /// The last result, and until when it is not renewed.
    last: Option<(T, Instant)>,
    running: Option<Running<T>>,
}

pub(crate) struct Cached<T>(Arc<Mutex<State<T>>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        let (last, running) = (None, None);
        Cached(Arc::new(Mutex::new(State { last, running })))
    }
}

impl<T: Clone + Send + Sync + 'static> Cached<T> {
    /// The newest result. It holds for `at_least` so long. `None`: the first check is under way.
    pub(crate) async fn get(&self, at_least: Duration, check: BoxFuture<'static, T>) -> Option<T> {
        let (last, running) = {
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let last = state.last.clone();
            if state.running.is_none() && last.as_ref().is_none_or(|(_, until)| *until <= Instant::now()) {
                let shared = self.0.clone();
                let task = tokio::spawn(async move {
                    let began = Instant::now();
                    let result = check.await;
                    let until = Instant::now() + at_least.max(began.elapsed() * PAUSE);
                    let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
                    (state.last, state.running) = (Some((result.clone(), until)), None);
                    result
                });
                state.running = Some(task.map(Result::ok).boxed().shared());
            }
            (last.map(|(result, _)| result), state.running.clone())
        };
        match running {
            Some(running) => timeout(PATIENCE, running).await.ok().flatten().or(last),
            None => last,
        }
    }
}
