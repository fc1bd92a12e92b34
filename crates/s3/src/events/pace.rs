//! How many requests a receiver gets at once, and when it gets a pause. It reads no clock, and sends nothing.
//!
//! A receiver with one worker answers 16 requests one after the other. If it needs 3 s for each, the last ones wait until they time
//! out, come again, and make the queue longer. So the number of requests follows the time of the answers, as TCP's window follows
//! the network: it grows by one with each quick answer, and shrinks when a request is overdue.

use std::time::Duration;

use tokio::time::Instant;

const MAX_WINDOW: usize = 16;

/// A request is overdue after twice the time of the last answer, but within these bounds. It is given up after twice that.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(300));

/// The window grows with answers that come within this time, and shrinks with those that take twice as long.
const QUICK: Duration = Duration::from_secs(5);

/// After a request was overdue, the window grows by only one in this time.
const CAUTION: Duration = Duration::from_secs(300);

/// While the receiver is away, the pause doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// The pause after each refusal if the receiver has refused so many events in a row: it may refuse everything.
const REFUSALS: (u32, Duration) = (16, Duration::from_millis(20));

/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

/// Why an event has not arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// The receiver is away or overloaded. It may have said for how long.
    Unavailable(Option<Duration>),
    /// It has not answered in time.
    TimedOut,
    /// It has answered that it does not take this event.
    Refused,
}

#[derive(Debug)]
pub(crate) struct Pace {
    /// How many requests that are not overdue may be under way.
    pub(crate) window: usize,
    /// No request begins before this time.
    pub(crate) resumes: Instant,
    /// When a request is overdue.
    pub(crate) patience: Duration,
    /// The window does not grow before this time. `None`: no request was ever overdue.
    grows: Option<Instant>,
    pause: Duration,
    refusals: u32,
}

/// Between a half of `time` and all of it, so that the retries of many events do not come together.
pub(crate) fn with_jitter(time: Duration) -> Duration {
    time.mul_f64(rand::random_range(0.5..=1.0))
}

impl Pace {
    pub(crate) fn new(now: Instant) -> Pace {
        Pace {
            window: 1,
            resumes: now,
            patience: PATIENCE.0,
            grows: None,
            pause: PAUSES.0,
            refusals: 0,
        }
    }

    pub(crate) fn note_overdue(&mut self, now: Instant) {
        (self.window, self.grows) = (self.window.div_ceil(2), Some(now + CAUTION));
    }

    /// A request that `took` so long has ended.
    pub(crate) fn note(&mut self, outcome: Result<(), Trouble>, took: Duration, now: Instant) {
        let pause = match outcome {
            Ok(()) => {
                (self.pause, self.refusals) = (PAUSES.0, 0);
                self.patience = (2 * took).clamp(PATIENCE.0, PATIENCE.1);
                if took > 2 * QUICK {
                    self.window = (self.window - 1).max(1);
                } else if took < QUICK && self.grows.is_none_or(|at| at <= now) {
                    self.window = (self.window + 1).min(MAX_WINDOW);
                    self.grows = self
                        .grows
                        .filter(|_| self.window < MAX_WINDOW)
                        .map(|_| now + CAUTION);
                }
                return;
            }
            Err(Trouble::TimedOut) => {
                self.patience = took.clamp(self.patience, PATIENCE.1);
                return;
            }
            Err(Trouble::Refused) => {
                self.refusals = self.refusals.saturating_add(1);
                if self.refusals < REFUSALS.0 {
                    return;
                }
                REFUSALS.1
            }
            // The requests that were under way together count as one failure.
            Err(Trouble::Unavailable(None)) if now < self.resumes => return,
            Err(Trouble::Unavailable(asked)) => {
                let own = with_jitter(self.pause);
                self.pause = (2 * self.pause).min(PAUSES.1);
                asked.map_or(own, |asked| asked.min(MAX_RETRY_AFTER) + with_jitter(PAUSES.0))
            }
        };
        (self.window, self.resumes) = (1, self.resumes.max(now + pause));
    }
}
