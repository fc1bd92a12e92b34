//! A limit for the bytes per second of all transfers together.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Files;

/// How much time that went unused may be made up for. Timers are not exact, and small files must wait for their answers.
const SLACK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: NonZeroU64,
    /// Until when the bytes so far have used the limit.
    used_until: Mutex<Instant>,
}

impl Files {
    /// The same, but downloads and the uploads of a [`Content`](super::Content) together move at most so many bytes of content in
    /// a second. Each block waits for its turn, and then moves at full speed.
    pub fn with_rate(&self, bytes_per_second: NonZeroU64) -> Self {
        let pace = Pace {
            bytes_per_second,
            used_until: Mutex::new(Instant::now()),
        };
        Self {
            pace: Some(Arc::new(pace)),
            ..self.clone()
        }
    }
}

/// Waits until `bytes` more may move.
pub(super) async fn wait(pace: Option<&Pace>, bytes: u64) {
    let Some(pace) = pace else { return };
    let turn = {
        let mut used_until = pace.used_until.lock().unwrap_or_else(PoisonError::into_inner);
        let earliest = Instant::now().checked_sub(SLACK).unwrap_or(*used_until);
        *used_until = earliest.max(*used_until)
            + Duration::from_secs_f64(bytes as f64 / pace.bytes_per_second.get() as f64);
        *used_until
    };
    Box::pin(sleep_until(turn)).await;
}
