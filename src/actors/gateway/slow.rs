//! Logs requests that take long, with what they waited for.
//!
//! Each [`Call`](super::call::Call) measures its waits and reports itself here when it ends, also when its client has given up.
//! When many requests are slow, one a second is logged.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A time that is exact to a few milliseconds. Every request needs several, and each costs a fifth of an `Instant`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CoarseTime(Duration);

impl CoarseTime {
    pub fn now() -> Self {
        let now = clock_gettime(ClockId::MonotonicCoarse);
        CoarseTime(Duration::new(now.tv_sec as u64, now.tv_nsec as u32))
    }

    pub fn elapsed(self) -> Duration {
        CoarseTime::now().0.saturating_sub(self.0)
    }
}

/// What a request can wait for. Everything else it does itself, or it waits for a processor.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    /// The client sends the message.
    Message,
    /// A majority puts the change into the log, and this node applies it.
    Change,
    /// The leader confirms that it leads, and this node applies the log up to the read index.
    ReadPermit,
    /// The request was forwarded, or there is an election.
    Leader,
    /// The DataServer registry takes a heartbeat.
    Registry,
    /// Other large reads of the state are under way.
    Scan,
    /// A mount gives back its lease.
    Lease,
}

impl Wait {
    /// In the order of the variants.
    const NAMES: [&str; 7] = [
        "its message",
        "the log",
        "a read permit",
        "the leader",
        "the DataServer registry",
        "a large read of the state",
        "the lease of a mount",
    ];
}

/// How long a request has waited for each [`Wait`], in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct Waits([AtomicU64; Wait::NAMES.len()]);

impl Waits {
    /// Measures until the returned value is dropped.
    pub fn begin(&self, wait: Wait) -> Waiting<'_> {
        Waiting {
            total: &self.0[wait as usize],
            since: CoarseTime::now(),
        }
    }

    pub fn add(&self, wait: Wait, waited: Duration) {
        add(&self.0[wait as usize], waited);
    }
}

fn add(total: &AtomicU64, waited: Duration) {
    let ns = u64::try_from(waited.as_nanos()).unwrap_or(u64::MAX);
    total.fetch_add(ns, Ordering::Relaxed);
}

/// A wait under way.
#[must_use]
pub(super) struct Waiting<'w> {
    total: &'w AtomicU64,
    since: CoarseTime,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        add(self.total, self.since.elapsed());
    }
}

impl fmt::Display for Waits {
    /// Waits of less than a millisecond are left out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let waits = self.0.iter().zip(Wait::NAMES);
        let waits = waits.map(|(ns, name)| (Duration::from_nanos(ns.load(Ordering::Relaxed)), name));
        let mut separator = "it waited";
        for (waited, name) in waits.filter(|(waited, _)| waited.as_millis() > 0) {
            write!(f, "{separator} {:.3} s for {name}", waited.as_secs_f64())?;
            separator = ",";
        }
        match separator {
            "," => Ok(()),
            _ => f.write_str("it waited for nothing but a processor"),
        }
    }
}

/// Logs slow requests.
#[derive(Debug)]
pub(super) struct SlowRequests {
    threshold: Duration,
    /// The second of the last line, by the clock of [`CoarseTime`].
    last: AtomicU64,
    /// How many slow requests were not logged since then.
    skipped: AtomicU64,
}

impl SlowRequests {
    /// Logs requests that take `threshold` or longer.
    pub fn new(threshold: Duration) -> Self {
        SlowRequests {
            threshold,
            last: AtomicU64::new(0),
            skipped: AtomicU64::new(0),
        }
    }

    /// Whether a request that took so long is slow.
    pub fn includes(&self, took: Duration) -> bool {
        took >= self.threshold
    }

    /// Logs a slow request, unless there was a line in this second.
    pub fn log(&self, request: &str, caller: &str, took: Duration, waits: &Waits) {
        let second = CoarseTime::now().0.as_secs();
        if self.last.swap(second, Ordering::Relaxed) == second {
            self.skipped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let more = match self.skipped.swap(0, Ordering::Relaxed) {
            0 => String::new(),
            skipped => format!("; {skipped} more were slow before"),
        };
        let took = took.as_secs_f64();
        log::info!("slow request: {request} of {caller} took {took:.3} s; {waits}{more}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_waits_of_a_request_are_named() {
        let waits = Waits::default();
        assert_eq!(waits.to_string(), "it waited for nothing but a processor");
        waits.add(Wait::Scan, Duration::from_millis(20));
        waits.add(Wait::Change, Duration::from_millis(1200));
        waits.add(Wait::Change, Duration::from_millis(34));
        waits.add(Wait::ReadPermit, Duration::from_micros(999));
        let expected = "it waited 1.234 s for the log, 0.020 s for a large read of the state";
        assert_eq!(waits.to_string(), expected);
    }
}
