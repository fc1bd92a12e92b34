//! Decides how many concurrent requests a receiver gets (the *window*), and when to pause. This module reads no clock
//! and sends nothing.
//!
//! A fixed window would overload a slow receiver. Suppose that a receiver with one worker gets 16 requests, and needs 3
//! s for each. The last requests time out, are sent again, and make its queue even longer. So the window adapts to the
//! response times, like TCP's congestion window: it grows by one with each quick answer, and shrinks when a request is
//! overdue.

use std::time::Duration;

use minfs_net::{Backoff, with_jitter};
use tokio::time::Instant;

const MAX_WINDOW: usize = 16;

/// The minimum and maximum time after which a request is overdue. Within these bounds, that time is twice the last
/// response time. A request is cancelled when it has run for twice the overdue time.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_mins(5));

/// The number of concurrent requests (the window) grows when the receiver answers within this time, and shrinks when an
/// answer takes more than twice as long.
const QUICK: Duration = Duration::from_secs(5);

/// Once a request has been overdue, the number of concurrent requests (the window) does not grow for this long.
const CAUTION: Duration = Duration::from_secs(10);

/// The first and the longest pause while the receiver is unavailable. The pause doubles after each failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A number of consecutive refusals, and the pause that follows each refusal from then on. The pause slows the sender
/// down in case the receiver refuses every event.
const REFUSALS: (u32, Duration) = (16, Duration::from_millis(20));

/// The longest `Retry-After` that is obeyed.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);

/// The reason why an event could not be delivered to its webhook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryFailure {
    /// The receiver is unreachable or overloaded. The value is the delay from its `Retry-After` header, if any.
    Unavailable(Option<Duration>),
    /// The receiver did not answer in time.
    TimedOut,
    /// The receiver answered with a status that rejects this event.
    Refused,
}

#[derive(Debug)]
pub(crate) struct Pace {
    /// The maximum number of requests in flight, not counting overdue ones.
    pub(crate) window: usize,
    /// No request begins before this time.
    pub(crate) resumes: Instant,
    /// How long a request may run before it counts as overdue.
    pub(crate) patience: Duration,
    /// The window does not grow before this time.
    grows: Instant,
    backoff: Backoff,
    refusals: u32,
}

impl Pace {
    pub(crate) fn new(now: Instant) -> Pace {
        Pace {
            window: 1,
            resumes: now,
            patience: PATIENCE.0,
            grows: now,
            backoff: BACKOFF,
            refusals: 0,
        }
    }

    pub(crate) fn note_overdue(&mut self, now: Instant) {
        (self.window, self.grows) = (self.window.div_ceil(2), now + CAUTION);
    }

    /// Adjusts the window and the pause after a request has ended. `took` is the duration of the request.
    pub(crate) fn note(&mut self, outcome: Result<(), DeliveryFailure>, took: Duration, now: Instant) {
        let pause = match outcome {
            Ok(()) => {
                self.backoff = BACKOFF;
                self.refusals = 0;
                self.patience = (2 * took).clamp(PATIENCE.0, PATIENCE.1);
                if took > 2 * QUICK {
                    self.window = (self.window - 1).max(1);
                } else if took < QUICK && self.grows <= now {
                    self.window = (self.window + 1).min(MAX_WINDOW);
                }
                return;
            }
            Err(DeliveryFailure::TimedOut) => {
                self.patience = took.clamp(self.patience, PATIENCE.1);
                return;
            }
            Err(DeliveryFailure::Refused) => {
                self.refusals = self.refusals.saturating_add(1);
                if self.refusals < REFUSALS.0 {
                    return;
                }
                REFUSALS.1
            }
            // The requests that were under way together count as one failure.
            Err(DeliveryFailure::Unavailable(None)) if now < self.resumes => return,
            Err(DeliveryFailure::Unavailable(asked)) => {
                let own = with_jitter(self.backoff.pause());
                asked.map_or(own, |asked| {
                    asked.min(MAX_RETRY_AFTER) + with_jitter(BACKOFF.after(0))
                })
            }
        };
        (self.window, self.resumes) = (1, self.resumes.max(now + pause));
    }
}
