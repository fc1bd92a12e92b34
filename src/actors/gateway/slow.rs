//! Logs slow requests, together with what they waited for.
//!
//! Each [`Call`](super::call::Call) measures its waits, and reports them here when it ends, even if its client has
//! given up. At most one slow request is logged per second.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A monotonic timestamp that is accurate to a few milliseconds. Every request reads the clock several times, and this
/// clock costs a fifth as much as `Instant::now`.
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

/// The things that a request can wait for. The rest of its time is spent running, or waiting for a CPU.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    /// Waiting for the client to send the request's message.
    Message,
    /// Waiting for a majority to log the change, and for this node to apply it.
    Change,
    /// Waiting for the leader to confirm its leadership, and for this node to apply the log up to the read index.
    ReadPermit,
    /// Waiting for the leader to answer a forwarded request, or for an election.
    Leader,
    /// Waiting for the DataServer registry to handle a heartbeat.
    Registry,
    /// Waiting for a large read of the state, or for a free slot to run it.
    Scan,
    /// Waiting for a mount to give back its lease.
    Lease,
}

impl Wait {
    /// The name of each variant in log messages, in the order of the variants.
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
    /// Starts to measure how long the request waits for `wait`. The measurement ends when the returned timer is
    /// dropped.
    pub fn begin(&self, wait: Wait) -> WaitTimer<'_> {
        WaitTimer {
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

/// A timer that adds its lifetime to one of a request's waiting times when it is dropped.
#[must_use]
pub(super) struct WaitTimer<'w> {
    total: &'w AtomicU64,
    since: CoarseTime,
}

impl Drop for WaitTimer<'_> {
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
    /// The second in which a slow request was last logged, on the clock of [`CoarseTime`].
    last: AtomicU64,
    /// How many slow requests were skipped since the last one that was logged.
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

    /// Returns whether a request with the duration `took` counts as slow.
    pub fn includes(&self, took: Duration) -> bool {
        took >= self.threshold
    }

    /// Logs a slow request, unless another one was already logged in the same second.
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
