//! A limit for the bytes per second of all transfers together.

use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::Files;

/// How much unused time the limiter may catch up on later. Some slack is needed because timers are inexact, and small
/// files spend time waiting for responses.
const SLACK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: NonZeroU64,
    /// The time at which all bytes admitted so far would be transferred at the configured rate.
    used_until: Mutex<Instant>,
}

impl Files {
    /// Returns a `Files` that limits its downloads and its uploads of a [`Content`](super::Content) to a combined
    /// `bytes_per_second`. The limit is an average: each block is delayed as needed, and then transferred at full
    /// speed.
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

    /// Waits until the limit of [`Self::with_rate`] allows `bytes` more bytes. It is for transfers that `Files` does not
    /// make itself.
    pub async fn wait_for_rate(&self, bytes: u64) {
        wait(self.pace.as_deref(), bytes).await;
    }
}

/// Waits until the rate limit allows `bytes` more bytes to be transferred.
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
