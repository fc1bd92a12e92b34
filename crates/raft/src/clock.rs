//! Provides the cluster's time, which is the median of the MetaServers' clocks. So a single wrong clock does not affect
//! it, even if it is the leader's.
//!
//! Every vote and heartbeat, and its response, carries a reading of the sender's clock. `network` and `server` pass
//! these readings to `record`. Until the next reading arrives, the last one is advanced with this machine's monotonic
//! clock.
//!
//! The readings are global to the process, like the system clock. Servers of release 0.5.0 send no readings, and are
//! not counted.

use std::collections::BTreeMap;
use std::sync::{LazyLock, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use minfs_daemon::logging::LogThrottle;
use minfs_proto::metadata::CLOCK;
use minfs_state::domain::state::CLOCK_TOLERANCE_MS;
use tonic::metadata::MetadataMap;

use super::types::NodeId;

/// A reading that is older than this is ignored, because its node may have left the cluster.
const MAX_AGE: Duration = Duration::from_secs(60);

static CLOCKS: LazyLock<RwLock<Clocks>> = LazyLock::new(RwLock::default);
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
    /// A time that is known to be in the past, in Unix milliseconds. With an even number of clocks there are two
    /// medians. The earlier one is used, unless it lies before this time.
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
        // If all clocks roughly agree, use the local clock, which is more precise than a reading that has crossed the
        // network.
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

fn clocks() -> RwLockWriteGuard<'static, Clocks> {
    // No code panics while it holds this lock, so poisoning can be ignored.
    CLOCKS.write().unwrap_or_else(PoisonError::into_inner)
}

/// The cluster's time, in Unix milliseconds.
pub fn unix_ms() -> i64 {
    let own = Reading::own();
    CLOCKS.read().unwrap_or_else(PoisonError::into_inner).time(own)
}

/// Tells the clock that `unix_ms` is in the past. A starting server passes the time of the last change in its state.
pub fn begin_after(unix_ms: i64) {
    let mut clocks = clocks();
    if clocks.passed_ms == 0 {
        clocks.passed_ms = unix_ms;
    }
}

/// Returns this machine's own clock, in Unix milliseconds. Peers are sent this value and not the cluster's time, so
/// that each clock counts only once in the median.
pub(crate) fn own_ms() -> i64 {
    Reading::own().unix_ms
}

/// Records a fresh reading of the clock of `peer`. The value 0 means that the peer sent no reading.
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
            // A node without peers uses its own clock, even if that clock is wrong.
            assert_eq!(time(wrong, &[]), wrong);
        }
    }
}
