//! Rate-limits the conversion of blocks between replicas and erasure-coded shards while clients are using this
//! DataServer.
//!
//! The leader orders many conversions in one heartbeat response. At full speed, they saturate the disk and all CPUs for
//! seconds, and small requests take ten times as long as usual.

use std::sync::Arc;
use std::time::Duration;

use minfs_net::RateLimit;
use minfs_net::link::Movement;
use tokio::time::Instant;

/// The rate of conversions between replicas and shards while clients are active, in bytes per second. At this rate, the
/// most that the leader orders at once (256 MiB) is converted before the leader repeats those orders after a minute.
const RATE: u64 = 5 << 20;

/// Clients count as active for this long after a small request.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// The rate limiter for erasure coding conversions. Clones share its state.
#[derive(Clone)]
pub(crate) struct ConversionPace {
    /// Records the time of each request for small blocks or a short range. Such requests indicate client activity,
    /// because conversions cause hardly any.
    pub small_requests: Movement,
    limit: Arc<RateLimit>,
}

impl ConversionPace {
    pub fn new() -> Self {
        ConversionPace {
            small_requests: Movement::default(),
            limit: Arc::new(RateLimit::new(RATE)),
        }
    }

    /// Reserves a time slot for converting a block of `bytes`, and returns how long to wait for that slot.
    pub fn delay(&self, bytes: u64) -> Duration {
        if self.small_requests.silence() > ACTIVE_FOR {
            return Duration::ZERO;
        }
        let slot = self.limit.reserve(bytes, Duration::ZERO);
        // Add jitter. The leader orders conversions from all DataServers of one machine at the same time, and they
        // should not all start together.
        let begins = slot.start + (slot.end - slot.start).mul_f64(rand::random());
        begins.saturating_duration_since(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn conversions_wait_for_each_other_only_beside_clients() {
        let pace = ConversionPace::new();
        let delays = || [(); 3].map(|()| pace.delay(5 << 20).as_secs());
        assert_eq!(delays(), [0, 0, 0]);
        pace.small_requests.note();
        assert_eq!(delays(), [0, 1, 2]);
        tokio::time::advance(Duration::from_mins(1)).await;
        pace.small_requests.note();
        assert_eq!(delays(), [0, 1, 2]);
    }
}
