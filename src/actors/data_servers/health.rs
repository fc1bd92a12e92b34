//! The rules that decide whether a DataServer is alive, whether its status must change, and whether it accepts new
//! blocks.
//!
//! The functions are pure: the caller passes the current time.
//!
//! Invariant: a leader counts a DataServer's silence only from its own election, because another leader received the
//! heartbeats before that.

use std::time::{Duration, Instant};

use minfs_state::domain::state::{ServerMode, ServerStatus};

/// How long a DataServer may send no heartbeat.
#[derive(Clone, Copy, Debug)]
pub struct HealthTimeouts {
    /// After this long without a heartbeat, a DataServer is unhealthy (`cluster.heartbeat_timeout`).
    pub heartbeat_timeout: Duration,
    /// After this long without a heartbeat, a DataServer is down (`cluster.permanent_down_threshold`).
    pub permanent_down_threshold: Duration,
}

/// When a leader received the last heartbeat of a DataServer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastHeartbeat {
    /// The last heartbeat arrived at this time, or the DataServer was first registered at this time.
    At(Instant),
    /// No heartbeat has arrived since this node became the leader at this time.
    NoneSince(Instant),
}

/// The space on a DataServer's disk, as it reported it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The free space, in bytes.
    pub free: u64,
    /// The capacity in bytes, or 0 if the DataServer does not report its space.
    pub total: u64,
}

impl Space {
    /// Whether a block of `block_size` bytes does not fit. Always `false` if the space is not known.
    pub fn is_full(self, block_size: u64) -> bool {
        self.total > 0 && self.free < block_size
    }
}

impl LastHeartbeat {
    /// Returns how long this leader has gone without a heartbeat from the DataServer.
    pub fn silence(self, now: Instant) -> Duration {
        match self {
            LastHeartbeat::At(at) | LastHeartbeat::NoneSince(at) => now.saturating_duration_since(at),
        }
    }
}

impl HealthTimeouts {
    /// Returns the timeouts for a DataServer in `mode`. A DataServer in maintenance is never declared down.
    pub fn in_mode(self, mode: ServerMode) -> Self {
        let permanent_down_threshold = match mode {
            ServerMode::Maintenance { .. } => Duration::MAX,
            ServerMode::Normal | ServerMode::Draining | ServerMode::Forgotten => {
                self.permanent_down_threshold
            }
        };
        HealthTimeouts {
            permanent_down_threshold,
            ..self
        }
    }

    /// Whether the DataServer counts as alive.
    ///
    /// Before its first heartbeat, a DataServer is alive if the replicated state says that it is healthy. So a new
    /// leader can allocate at once. A DataServer that is down is not alive before it has registered again: until then,
    /// another one may have its address.
    pub fn alive(&self, status: ServerStatus, last: LastHeartbeat, now: Instant) -> bool {
        let in_time = last.silence(now) < self.heartbeat_timeout;
        match last {
            LastHeartbeat::At(_) => in_time && status != ServerStatus::Down,
            LastHeartbeat::NoneSince(_) => in_time && status == ServerStatus::Healthy,
        }
    }

    /// Returns the status that must replace the replicated `status`, or `None` if no change is due. The new status is
    /// always worse, because only a heartbeat can make a DataServer healthy again.
    pub fn new_status(
        &self,
        status: ServerStatus,
        last: LastHeartbeat,
        now: Instant,
    ) -> Option<ServerStatus> {
        let silence = last.silence(now);
        let down = silence >= self.permanent_down_threshold;
        match status {
            ServerStatus::Healthy | ServerStatus::Unhealthy if down => Some(ServerStatus::Down),
            ServerStatus::Healthy if silence >= self.heartbeat_timeout => Some(ServerStatus::Unhealthy),
            ServerStatus::Healthy | ServerStatus::Unhealthy | ServerStatus::Down => None,
        }
    }

    /// Whether new blocks of `block_size` bytes may be placed on the DataServer.
    pub fn takes_blocks(
        &self,
        status: ServerStatus,
        last: LastHeartbeat,
        space: Space,
        block_size: u64,
        now: Instant,
    ) -> bool {
        status == ServerStatus::Healthy && self.alive(status, last, now) && !space.is_full(block_size)
    }
}

#[cfg(test)]
mod tests {
    use super::LastHeartbeat::{At, NoneSince};
    use super::ServerStatus::{Down, Healthy, Unhealthy};
    use super::*;

    const TIMEOUTS: HealthTimeouts = HealthTimeouts {
        heartbeat_timeout: Duration::from_secs(15),
        permanent_down_threshold: Duration::from_mins(1),
    };
    const MS: Duration = Duration::from_millis(1);

    /// Now, and the instant `silence` before it.
    fn after(silence: Duration) -> (Instant, Instant) {
        let then = Instant::now();
        (then + silence, then)
    }

    #[test]
    fn alive_needs_a_heartbeat_in_time_or_before_the_first_one_a_healthy_record() {
        let timeout = TIMEOUTS.heartbeat_timeout;
        for (status, silence, after_a_heartbeat, before_the_first) in [
            (Healthy, Duration::ZERO, true, true),
            (Healthy, timeout - MS, true, true),
            (Healthy, timeout, false, false),
            (Unhealthy, timeout - MS, true, false),
            (Down, Duration::ZERO, false, false),
        ] {
            let (now, then) = after(silence);
            assert_eq!(
                TIMEOUTS.alive(status, At(then), now),
                after_a_heartbeat,
                "{status:?}"
            );
            assert_eq!(
                TIMEOUTS.alive(status, NoneSince(then), now),
                before_the_first,
                "{status:?}"
            );
        }
    }

    #[test]
    fn silence_makes_a_server_unhealthy_then_down_and_never_healthy() {
        let timeout = TIMEOUTS.heartbeat_timeout;
        let threshold = TIMEOUTS.permanent_down_threshold;
        for (silence, healthy, unhealthy) in [
            (Duration::ZERO, None, None),
            (timeout - MS, None, None),
            (timeout, Some(Unhealthy), None),
            (threshold - MS, Some(Unhealthy), None),
            (threshold, Some(Down), Some(Down)),
            (threshold * 100, Some(Down), Some(Down)),
        ] {
            let (now, then) = after(silence);
            for last in [At(then), NoneSince(then)] {
                assert_eq!(TIMEOUTS.new_status(Healthy, last, now), healthy, "{silence:?}");
                assert_eq!(
                    TIMEOUTS.new_status(Unhealthy, last, now),
                    unhealthy,
                    "{silence:?}"
                );
                assert_eq!(TIMEOUTS.new_status(Down, last, now), None, "{silence:?}");
            }
        }
    }

    #[test]
    fn a_server_in_maintenance_does_not_go_down() {
        let timeouts = TIMEOUTS.in_mode(ServerMode::Maintenance { until_ms: 1 });
        let (now, then) = after(TIMEOUTS.permanent_down_threshold * 100);
        assert_eq!(timeouts.new_status(Healthy, At(then), now), Some(Unhealthy));
        assert_eq!(timeouts.new_status(Unhealthy, At(then), now), None);
    }

    #[test]
    fn with_equal_timeouts_a_server_goes_from_healthy_to_down() {
        let strict = HealthTimeouts {
            permanent_down_threshold: TIMEOUTS.heartbeat_timeout,
            ..TIMEOUTS
        };
        let (now, then) = after(strict.heartbeat_timeout);
        assert_eq!(strict.new_status(Healthy, At(then), now), Some(Down));
    }

    #[test]
    fn a_time_before_the_last_heartbeat_is_no_silence() {
        let (later, earlier) = after(TIMEOUTS.permanent_down_threshold);
        assert!(TIMEOUTS.alive(Healthy, At(later), earlier));
        assert_eq!(TIMEOUTS.new_status(Healthy, At(later), earlier), None);
    }

    #[test]
    fn new_blocks_need_a_healthy_live_server_with_space() {
        let block_size = 4 << 20;
        let space = |free| Space { free, total: 1 << 40 };
        let unknown = Space::default();
        for (status, silence, space, takes) in [
            (Healthy, Duration::ZERO, unknown, true),
            (Healthy, Duration::ZERO, space(block_size), true),
            (Healthy, Duration::ZERO, space(block_size - 1), false),
            (Healthy, Duration::ZERO, space(0), false),
            (Healthy, TIMEOUTS.heartbeat_timeout, space(block_size), false),
            (Unhealthy, Duration::ZERO, space(block_size), false),
            (Down, Duration::ZERO, space(block_size), false),
        ] {
            let (now, then) = after(silence);
            assert_eq!(
                TIMEOUTS.takes_blocks(status, At(then), space, block_size, now),
                takes,
                "{status:?} {silence:?} {space:?}"
            );
        }
    }
}
