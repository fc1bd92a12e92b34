//! A limit for the bytes per second of all transfers together.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use minfs_net::RateLimit;

use super::Files;

/// How much unused time the limiter may catch up on later. Some slack is needed because timers are inexact, and small
/// files spend time waiting for responses.
const SLACK: Duration = Duration::from_millis(100);

impl Files {
    /// Returns a `Files` that limits its downloads and its uploads of a [`Content`](super::Content) to a combined
    /// `bytes_per_second`. The limit is an average: each block is delayed as needed, and then transferred at full
    /// speed.
    pub fn with_rate(&self, bytes_per_second: NonZeroU64) -> Self {
        Self {
            pace: Some(Arc::new(RateLimit::new(bytes_per_second.get()))),
            ..self.clone()
        }
    }

    /// Waits until the limit of [`Self::with_rate`] allows `bytes` more bytes. `Files` calls this for its own
    /// transfers.
    pub async fn wait_for_rate(&self, bytes: u64) {
        if let Some(pace) = &self.pace {
            Box::pin(pace.wait(bytes, SLACK)).await;
        }
    }
}
