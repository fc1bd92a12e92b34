//! Spreads the conversions of blocks over time while clients use this DataServer.
//!
//! The leader orders many conversions with one heartbeat. At full speed they take the whole disk and all processors for seconds, and
//! a small request waits ten times as long as usual.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_security::link::Movement;

/// Bytes of blocks a second. The leader orders up to 256 MiB at once, and repeats an order after a minute.
const RATE: f64 = (5 << 20) as f64;

/// Clients count as active for so long after a small request.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

/// Clones share it.
#[derive(Clone, Default)]
pub(super) struct ConversionPace {
    /// Notes each request for small blocks or a short range. Conversions send hardly any of those themselves.
    pub small_requests: Movement,
    /// When the next conversion may begin.
    next: Arc<Mutex<Option<Instant>>>,
}

impl ConversionPace {
    /// Gives a conversion of `bytes` its place. Returns how long it must wait.
    pub fn delay(&self, bytes: u64, now: Instant) -> Duration {
        if self.small_requests.silence() > ACTIVE_FOR {
            return Duration::ZERO;
        }
        let mut next = self.next.lock().unwrap_or_else(PoisonError::into_inner);
        let begins = next.map_or(now, |next| next.max(now));
        let slot = Duration::from_secs_f64(bytes as f64 / RATE);
        *next = Some(begins + slot);
        // DataServers of one machine get their orders at the same time, and must not work in step.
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
