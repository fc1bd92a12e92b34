//! Limits the bytes per second of one task, or of several tasks together.
//!
//! The `governor` library refuses a transfer that is larger than its burst, and a block can be that large.
//!
//! Invariant: each transfer gets a time slot in proportion to its size, and no two slots overlap.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A limit for the average number of bytes per second.
#[derive(Debug)]
pub struct RateLimit {
    bytes_per_second: u64,
    /// The end of the last slot.
    used_until: Mutex<Instant>,
}

impl RateLimit {
    /// Creates a limit. A rate of 0 counts as 1.
    pub fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit {
            bytes_per_second: bytes_per_second.max(1),
            used_until: Mutex::new(Instant::now()),
        }
    }

    /// Returns the length of the slot for `bytes`.
    pub fn time_for(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
    }

    /// Reserves the next free slot for `bytes`. The slot begins at most `credit` in the past, so a long idle time does
    /// not allow a long burst.
    pub fn reserve(&self, bytes: u64, credit: Duration) -> Range<Instant> {
        let mut used_until = self.used_until.lock().unwrap_or_else(PoisonError::into_inner);
        let start = *used_until + used_until.elapsed().saturating_sub(credit);
        *used_until = start + self.time_for(bytes);
        start..*used_until
    }

    /// [Reserves](Self::reserve) a slot, and waits for its end.
    pub async fn wait(&self, bytes: u64, credit: Duration) {
        sleep_until(self.reserve(bytes, credit).end).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_share_the_rate_and_idle_time_counts_only_up_to_the_credit() {
        let limit = RateLimit::new(1000);
        let second = Duration::from_secs(1);
        let began = Instant::now();
        tokio::join!(limit.wait(2000, second), limit.wait(3000, second));
        assert_eq!(began.elapsed(), 5 * second);
        tokio::time::advance(60 * second).await;
        limit.wait(3000, second).await;
        assert_eq!(began.elapsed(), 67 * second);
    }
}
