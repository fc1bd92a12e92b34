//! Rate-limits the conversion of blocks between replicas and erasure-coded shards while clients are using this
//! DataServer.
//!
//! The leader orders many conversions in one heartbeat response. At full speed, they saturate the disk and all CPUs for
//! seconds, and small requests take ten times as long as usual.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_security::link::Movement;

/// The rate of conversions between replicas and shards while clients are active, in bytes per second. At this rate, the
/// most that the leader orders at once (256 MiB) is converted before the leader repeats those orders after a minute.
const RATE: f64 = (5 << 20) as f64;

/// Clients count as active for this long after a small request.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// The rate limiter for erasure coding conversions. Clones share its state.
#[derive(Clone, Default)]
pub(super) struct ConversionPace {
    /// Records the time of each request for small blocks or a short range. Such requests indicate client activity,
    /// because conversions cause hardly any.
    pub small_requests: Movement,
    /// When the next conversion may begin.
    next: Arc<Mutex<Option<Instant>>>,
}

impl ConversionPace {
    /// Reserves a time slot for converting a block of `bytes`, and returns how long to wait for that slot.
    pub fn delay(&self, bytes: u64, now: Instant) -> Duration {
        if self.small_requests.silence() > ACTIVE_FOR {
            return Duration::ZERO;
        }
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let begins = next.map_or(now, |next| next.max(now));
        let slot = Duration::from_secs_f64(bytes as f64 / RATE);
        *next = Some(begins + slot);
        // Add jitter. The leader orders conversions from all DataServers of one machine at the same time, and they
        // should not all start together.
        begins - now + slot.mul_f64(rand::random())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversions_wait_for_each_other_only_beside_clients() {
        let (pace, now) = (ConversionPace::default(), Instant::now());
        let delays = |now| [(); 3].map(|()| pace.delay(5 << 20, now).as_secs());
        assert_eq!(delays(now), [0, 0, 0]);
        pace.small_requests.note();
        assert_eq!(delays(now), [0, 1, 2]);
        assert_eq!(delays(now + Duration::from_secs(60)), [0, 1, 2]);
    }
}
