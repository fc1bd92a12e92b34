//! Caches the result of a check that is too expensive to repeat for each page view.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use tokio::time::timeout;

/// After a check, the next one waits this many times the check's duration. So checks run at most a tenth of the time.
const PAUSE: u32 = 9;

/// A check that takes at least this long counts as expensive. Its good result is reused for [`LONG_PAUSE`] times its
/// duration, up to [`LONGEST_REST`].
const COSTLY: Duration = Duration::from_secs(1);
const LONG_PAUSE: u32 = 300;
const LONGEST_REST: Duration = Duration::from_hours(1);

/// How long a page waits for a running check before it uses the previous result.
const PATIENCE: Duration = Duration::from_secs(1);

type Running<T> = Shared<BoxFuture<'static, Option<T>>>;

#[derive(Clone)]
struct Last<T> {
    result: T,
    ended: Instant,
    took: Duration,
    /// The hash of the check's input data when the check began. `None` if the result was not good, and so must not be
    /// reused for longer than usual.
    good_for: Option<u64>,
}

impl<T> Last<T> {
    /// Returns how long this result is reused before the check runs again.
    fn rest(&self, inputs: u64) -> Duration {
        let rest = self.took * PAUSE;
        if self.took >= COSTLY && self.good_for == Some(inputs) {
            rest.max(LONGEST_REST.min(self.took * LONG_PAUSE))
        } else {
            rest
        }
    }
}

struct State<T> {
    last: Option<Last<T>>,
    running: Option<Running<T>>,
}

pub(crate) struct Cached<T>(Arc<Mutex<State<T>>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        let last = None;
        let running = None;
        Cached(Arc::new(Mutex::new(State { last, running })))
    }
}

impl<T: Clone + Send + Sync + 'static> Cached<T> {
    /// Returns the latest result, and starts `check` in the background if that result is too old. A result is reused
    /// for `at_least` this long. Returns `None` while the first check is still running.
    pub(crate) async fn get(&self, at_least: Duration, check: BoxFuture<'static, T>) -> Option<T> {
        self.get_for(at_least, 0, |_| false, check).await
    }

    /// Returns the latest result like `get`, but reuses a good result of an expensive check much longer, as long as
    /// `inputs` is unchanged. `inputs` is a hash of the data on which the result depends.
    pub(crate) async fn get_for(
        &self,
        at_least: Duration,
        inputs: u64,
        is_good: fn(&T) -> bool,
        check: BoxFuture<'static, T>,
    ) -> Option<T> {
        let (last, running) = {
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let last = state.last.clone();
            let is_due = last
                .as_ref()
                .is_none_or(|last| last.ended.elapsed() >= at_least.max(last.rest(inputs)));
            if state.running.is_none() && is_due {
                let shared = self.0.clone();
                let task = tokio::spawn(async move {
                    let began = Instant::now();
                    let result = check.await;
                    let last = Last {
                        result: result.clone(),
                        ended: Instant::now(),
                        took: began.elapsed(),
                        good_for: is_good(&result).then_some(inputs),
                    };
                    let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
                    (state.last, state.running) = (Some(last), None);
                    result
                });
                state.running = Some(task.map(Result::ok).boxed().shared());
            }
            (last.map(|last| last.result), state.running.clone())
        };
        match running {
            Some(running) => timeout(PATIENCE, running).await.ok().flatten().or(last),
            None => last,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_costly_check_with_a_good_result_and_the_same_inputs_rests_long() {
        let rest = |ms, good_for| {
            let ended = Instant::now();
            let took = Duration::from_millis(ms);
            Last {
                result: (),
                ended,
                took,
                good_for,
            }
            .rest(7)
            .as_secs()
        };
        assert_eq!(
            [2000, 60_000, 1_000_000].map(|ms| rest(ms, Some(7))),
            [600, 3600, 9000]
        );
        assert_eq!(
            [rest(500, Some(7)), rest(2000, Some(8)), rest(2000, None)],
            [4, 18, 18]
        );
    }
}
