//! The gateway's clock, and ids that are made from it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since_1970| {
        i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
    })
}

/// The clock by which lifecycle rules expire objects. If a system clock is wrong, objects expire late rather than
/// early. All times are in Unix milliseconds.
#[derive(Default)]
pub(crate) struct ExpiryClock {
    last_reading: Option<i64>,
    /// The latest time that the MetaServers' clock is known to have reached.
    of_cluster: i64,
}

impl ExpiryClock {
    /// Returns the earliest of three times: the wall clock `wall`, its previous reading, and the cluster's time as
    /// known from `last_change`. The values from the previous call are first advanced by `elapsed`, the monotonic time
    /// since that call. So a sudden forward jump of one clock expires nothing.
    pub(crate) fn now(&mut self, wall: i64, last_change: i64, elapsed: Duration) -> i64 {
        let since = |time: i64| time.saturating_add(elapsed.as_millis().try_into().unwrap_or(0));
        self.of_cluster = last_change.max(since(self.of_cluster));
        let expected = self.last_reading.replace(wall).map_or(wall, since);
        wall.min(expected).min(self.of_cluster)
    }
}

/// Returns a new unique id. It begins with the time in milliseconds, so later ids sort after earlier ones.
pub(crate) fn new_id() -> String {
    format!("{:012x}{:016x}", now_ms(), rand::random::<u64>())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the expiry clock's time for each reading of (wall clock, last change). The readings are 10 ms apart.
    fn times<const N: usize>(readings: [(i64, i64); N]) -> [i64; N] {
        let mut clock = ExpiryClock::default();
        readings.map(|(wall, last_change)| clock.now(wall, last_change, Duration::from_millis(10)))
    }

    #[test]
    fn one_wrong_reading_expires_nothing_even_if_the_cluster_shares_it() {
        assert_eq!(times([(100, 100), (900, 900), (120, 900)]), [100, 110, 120]);
    }

    #[test]
    fn a_gateway_that_is_always_ahead_follows_the_cluster() {
        assert_eq!(times([(900, 100), (910, 100), (920, 120)]), [100, 110, 120]);
    }

    #[test]
    fn a_clock_that_was_behind_catches_up() {
        assert_eq!(times([(5, 50), (110, 110), (120, 110)]), [5, 15, 120]);
    }
}
