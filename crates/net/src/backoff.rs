//! Computes the pauses between retries. The caller sleeps, and decides when to give up.

use std::time::Duration;

/// Pauses that double up to a limit. A caller keeps the initial value in a constant, and copies it to start over.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next: Duration,
    /// The limit of the doubling.
    pub longest: Duration,
}

impl Backoff {
    /// Creates pauses that grow from `first` to `longest`.
    pub const fn new(first: Duration, longest: Duration) -> Backoff {
        Backoff { next: first, longest }
    }

    /// Returns the next pause, and doubles the pause that follows it.
    pub fn pause(&mut self) -> Duration {
        let pause = self.next;
        self.next = self.after(1);
        pause
    }

    /// Returns the pause that follows `earlier` other pauses, for callers that count their attempts.
    pub fn after(&self, earlier: u32) -> Duration {
        let factor = 2_u32.saturating_pow(earlier);
        self.next.saturating_mul(factor).min(self.longest)
    }
}

/// Shortens `pause` at random by up to half, so that callers which failed together do not retry together.
pub fn with_jitter(pause: Duration) -> Duration {
    rand::random_range(pause / 2..=pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_limit() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([0, 2, u32::MAX].map(|n| backoff.after(n).as_secs()), [1, 4, 5]);
        assert_eq!([(); 5].map(|()| backoff.pause().as_secs()), [1, 2, 4, 5, 5]);
    }

    #[test]
    fn jitter_takes_away_up_to_half() {
        let mut pauses = [Duration::from_nanos(8); 1000].map(with_jitter);
        pauses.sort();
        assert_eq!((pauses[0].as_nanos(), pauses[999].as_nanos()), (4, 8));
    }
}
