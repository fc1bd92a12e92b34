//! The cluster's time: the median of the clocks of the MetaServers. So one wrong clock does not move it, even the leader's.
//!
//! Each vote and each heartbeat carries the clock of its sender, in both directions. `network` and `server` pass these
//! readings to `record`. A reading goes on by this machine's monotonic clock until the next one replaces it.
//!
//! The readings belong to the process, as its clock does. Servers of the release 0.5.0 send none, and do not count.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use minfs_daemon::logging::LogThrottle;
use minfs_proto::metadata::CLOCK;
use minfs_state::domain::state::CLOCK_TOLERANCE_MS;
use tonic::metadata::MetadataMap;

use super::types::NodeId;

/// An older reading does not count: its node may have left the cluster.
const MAX_AGE: Duration = Duration::from_secs(60);

static CLOCKS: LazyLock<Mutex<Clocks>> = LazyLock::new(Mutex::default);
static LOG: LogThrottle = LogThrottle::new();

/// What a clock showed, in Unix milliseconds, and when.
#[derive(Clone, Copy)]
struct Reading {
    unix_ms: i64,
    at: Instant,
}

impl Reading {
    fn own() -> Reading {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Reading {
            unix_ms: i64::try_from(since.as_millis()).unwrap_or(i64::MAX),
            at: Instant::now(),
        }
    }

    fn unix_ms_at(self, now: Instant) -> i64 {
        let passed = now.saturating_duration_since(self.at).as_millis();
        self.unix_ms.saturating_add(i64::try_from(passed).unwrap_or(0))
    }
}

#[derive(Default)]
struct Clocks {
    /// A time that has passed for certain. It decides between two clocks: the earlier one is right, unless it is before this.
    passed_ms: i64,
    peers: BTreeMap<NodeId, Reading>,
}

impl Clocks {
    /// The cluster's time when this machine's clock shows `own`.
    fn time(&self, own: Reading) -> i64 {
        let recent = self
            .peers
            .values()
            .filter(|it| own.at.saturating_duration_since(it.at) < MAX_AGE);
        let times = recent.map(|it| it.unix_ms_at(own.at));
        let agrees = |time: &i64| time.abs_diff(own.unix_ms) <= CLOCK_TOLERANCE_MS.unsigned_abs();
        // The own clock is more precise than a reading that has crossed the network.
        if times.clone().all(|time| agrees(&time)) {
            return own.unix_ms;
        }
        let mut times = Vec::from_iter(times.chain([own.unix_ms]));
        times.sort_unstable();
        let (earlier, later) = (times[(times.len() - 1) / 2], times[times.len() / 2]);
        let is_behind = earlier < self.passed_ms.saturating_sub(CLOCK_TOLERANCE_MS);
        Some(if is_behind { later } else { earlier })
            .filter(|median| !agrees(median))
            .unwrap_or(own.unix_ms)
    }
}

fn clocks() -> MutexGuard<'static, Clocks> {
    // Nothing panics while it is held.
    CLOCKS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The cluster's time, in Unix milliseconds.
pub fn unix_ms() -> i64 {
    clocks().time(Reading::own())
}

/// Names the time of the last change in the state, at the start of a server.
pub fn begin_after(unix_ms: i64) {
    let mut clocks = clocks();
    if clocks.passed_ms == 0 {
        clocks.passed_ms = unix_ms;
    }
}

/// This machine's clock, in Unix milliseconds. Peers get this, and not the cluster's time: each clock must count once.
pub(crate) fn own_ms() -> i64 {
    Reading::own().unix_ms
}

/// Records what the clock of `peer` has just shown. 0: the peer has not said.
pub(crate) fn record(peer: NodeId, unix_ms: i64) {
    if unix_ms == 0 {
        return;
    }
    let (own, mut clocks) = (Reading::own(), clocks());
    clocks.peers.retain(|_, it| it.at.elapsed() < MAX_AGE);
    clocks.peers.insert(peer, Reading { unix_ms, at: own.at });
    if unix_ms.abs_diff(own.unix_ms) <= CLOCK_TOLERANCE_MS.unsigned_abs() {
        clocks.passed_ms = own.unix_ms;
    }
    let lead_ms = own.unix_ms.saturating_sub(clocks.time(own));
    if lead_ms != 0 && LOG.is_due() {
        log::warn!(
            "the clock of this machine differs from those of the other MetaServers by {:+} s, so their time counts: set this clock",
            lead_ms / 1000
        );
    }
}

/// Adds this machine's clock to a call or to its response.
pub(crate) fn add_to(metadata: &mut MetadataMap) {
    metadata.insert(CLOCK, own_ms().into());
}

/// Records the clock in a call or a response of `peer`.
pub(crate) fn record_from(peer: NodeId, metadata: &MetadataMap) {
    let sent = metadata.get(CLOCK).and_then(|ms| ms.to_str().ok()?.parse().ok());
    record(peer, sent.unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_does_not_move_the_time() {
        let (behind, right, ahead, at) = (5, 1_000_000, 9_000_000, Instant::now());
        let time = |own, peers: &[i64]| {
            let readings = peers.iter().map(|&unix_ms| Reading { unix_ms, at });
            let clocks = Clocks {
                passed_ms: right - 60_000,
                peers: (0..).zip(readings).collect(),
            };
            clocks.time(Reading { unix_ms: own, at })
        };
        for wrong in [ahead, behind] {
            assert_eq!(time(wrong, &[right, right]), right);
            assert_eq!(time(right, &[wrong, right + 900]), right);
            assert_eq!(time(wrong, &[right]), right);
            assert_eq!(time(right, &[wrong]), right);
            // Nothing contradicts a single clock.
            assert_eq!(time(wrong, &[]), wrong);
        }
    }
}
