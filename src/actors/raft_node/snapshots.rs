//! Decides when a node takes a Raft snapshot of its state. Raft then purges the log entries that the snapshot covers.
//!
//! [`take_snapshots`] runs as a task beside the Raft node.
//!
//! Invariant: the log after the newest snapshot stays bounded, however often the process restarts. The bound is the
//! configured number of entries or, for a large state, about a tenth of the state's size. The entries of one snapshot
//! interval may be added to that.

use std::time::{Duration, Instant};

use minfs_daemon::observability::logging::LogThrottle;
use minfs_raft::log_store::LogStore;
use minfs_raft::server::Raft;
use minfs_state::space::{Level, SpaceStatus, SpaceWatch, mebibytes};
use openraft::async_runtime::watch::WatchReceiver;

/// How often the task checks whether a snapshot is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot copies the whole state, so it is postponed until the log is large enough to justify that: `1 / LOG_SHARE`
/// of the amount by which the state exceeds [`SMALL_STATE`].
const LOG_SHARE: u64 = 10;
const SMALL_STATE: u64 = 64 << 20;

/// A snapshot is not postponed beyond this many log entries. Each entry takes 16 bytes of memory, and must be applied
/// again after a power loss.
const MAX_ENTRIES: u64 = 1 << 24;

/// Returns whether a snapshot is worth its cost. `state` is the size of the state in bytes. `entries` and `bytes`
/// measure the log since the last snapshot.
fn is_worth(state: u64, entries: u64, bytes: u64) -> bool {
    entries >= MAX_ENTRIES || bytes >= state.saturating_sub(SMALL_STATE) / LOG_SHARE
}

/// How often snapshots are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPolicy {
    /// The least time between two snapshots of one process.
    pub interval: Duration,
    /// The least number of log entries since the last snapshot.
    pub threshold: u64,
}

impl SnapshotPolicy {
    /// Returns whether a Raft snapshot is due. `entries` is the number of log entries that were applied since the
    /// newest snapshot, and `since` is the time since this process took a snapshot, if it has. The first snapshot of a
    /// process does not wait for the interval, or a process that is restarted often would never take one.
    fn is_due(&self, entries: u64, since: Option<Duration>, space: DiskSpace) -> bool {
        let (threshold, at_once) = match space {
            DiskSpace::Enough => (self.threshold, false),
            DiskSpace::BecameLow => (1, true),
            DiskSpace::Low => (1, false),
        };
        entries >= threshold && (at_once || since.is_none_or(|since| since >= self.interval))
    }
}

/// How much disk space there is. When it is low, a single log entry is enough for a snapshot, so that the log can be
/// purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskSpace {
    Enough,
    BecameLow,
    Low,
}

/// Takes snapshots until Raft stops.
pub async fn take_snapshots(raft: Raft, log: LogStore, policy: SnapshotPolicy, mut space: SpaceWatch) {
    let is_low = |space: &SpaceStatus| space.level > Level::Enough;
    let mut low = false;
    let mut last = None::<Instant>;
    let no_space = LogThrottle::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL.min(policy.interval)) => {}
            // An error means that the node is stopping.
            Ok(_) = space.wait_for(is_low), if !low => {}
        }
        let was_low = std::mem::replace(&mut low, is_low(&space.borrow()));
        let disk_space = match (was_low, low) {
            (_, false) => DiskSpace::Enough,
            (false, true) => DiskSpace::BecameLow,
            (true, true) => DiskSpace::Low,
        };
        let (running, applied, covered) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: Option<_>| id.map_or(0, |id: minfs_raft::types::LogId| id.index);
            (
                metrics.running_state.is_ok(),
                index(metrics.last_applied),
                index(metrics.snapshot),
            )
        };
        if !running {
            return;
        }
        let since = last.map(|last| last.elapsed());
        let entries = applied.saturating_sub(covered);
        let size = space.borrow().measured.state;
        if !policy.is_due(entries, since, disk_space)
            || !low && !is_worth(size, entries, log.bytes_after(covered))
        {
            continue;
        }
        if !space.borrow().fits(size) {
            if no_space.is_due() {
                log::warn!(
                    "no snapshot for now: there is no space for its {}; the log is not purged meanwhile",
                    mebibytes(size)
                );
            }
            continue;
        }
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
        last = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_write_about_ten_times_the_log_at_any_size_of_the_state() {
        for state in [SMALL_STATE * 16, SMALL_STATE * 160] {
            let due = (1..)
                .find(|entries| is_worth(state, *entries, entries * 200))
                .unwrap();
            assert!((10..=11).contains(&(state / (due * 200))), "{state}");
        }
        assert!(is_worth(SMALL_STATE, 1, 0) && is_worth(u64::MAX, MAX_ENTRIES, 0));
    }

    #[test]
    fn the_first_snapshot_of_a_process_needs_no_interval_and_low_space_needs_no_threshold() {
        let interval = Duration::from_mins(2);
        let policy = SnapshotPolicy {
            interval,
            threshold: 100,
        };
        let short = interval - Duration::from_millis(1);
        for (entries, since, disk_space, due) in [
            (99, None, DiskSpace::Enough, false),
            (100, None, DiskSpace::Enough, true),
            (1_000_000, Some(short), DiskSpace::Enough, false),
            (99, Some(interval), DiskSpace::Enough, false),
            (100, Some(interval), DiskSpace::Enough, true),
            (0, None, DiskSpace::BecameLow, false),
            (1, Some(Duration::ZERO), DiskSpace::BecameLow, true),
            (1, Some(short), DiskSpace::Low, false),
            (1, Some(interval), DiskSpace::Low, true),
        ] {
            assert_eq!(
                policy.is_due(entries, since, disk_space),
                due,
                "{entries} {since:?} {disk_space:?}"
            );
        }
    }
}
