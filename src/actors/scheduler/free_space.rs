//! Decides whether the DataServers are so short of space that history must expire early, even while some of them are
//! unreachable. `reclaim` asks after each garbage collection pass.
//!
//! An unreachable DataServer counts with the space that it last reported. If it has not reported to this leader, it
//! could have any amount of space, so no shortage is assumed. A *lost* DataServer (one that is down, or whose disk has
//! failed) may never return. It is left out of the calculation in either of these cases:
//!
//! - A write has been refused only for lack of space.
//! - At least half of the DataServers are present, and a grace period has passed. There is no grace period if the
//!   present DataServers have at least half of the capacity.
//!
//! Invariant: no more history expires than is needed to free space on the DataServers that are present.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use minfs_proto::ids::ServerId;
use minfs_state::domain::history::expiry::share_for_space;
use minfs_state::domain::history::shedding::Space;
use minfs_state::domain::state::ServerStatus;

use crate::data_servers::messages::{DataServerReport, DataServerReports};

/// The grace period for a lost DataServer, as a multiple of `cluster.permanent_down_threshold`. It is much longer than
/// the wait before a repair, because expired history cannot be brought back.
const GRACE_FACTOR: u32 = 10;

/// What the leader remembers between its checks of the DataServers' free space.
#[derive(Default)]
pub(super) struct FreeSpace {
    lost_since: BTreeMap<ServerId, Instant>,
    /// [`DataServerReports::refused_for_space`] at the last check.
    refused: u64,
    /// Whether the last check would have expired history if it had ignored the unreachable DataServers.
    is_waiting: bool,
    /// The space of the DataServers that were present at the last check.
    pub space: Space,
}

impl FreeSpace {
    /// Returns the share of the history, from 0 to 1, that must expire so that the share `min_free` of the space is
    /// free.
    pub fn share_to_expire(
        &mut self,
        reports: &DataServerReports,
        min_free: f64,
        down_threshold: Duration,
        now: Instant,
    ) -> f64 {
        // Ignore DataServers that wait for admission because they store another cluster's blocks. They accept no blocks
        // of this cluster.
        let servers = reports.listed().filter(|report| report.own_from.is_some());
        let (present, mut away): (Vec<_>, Vec<_>) =
            servers.partition(|report| report.alive && has_known_space(report));
        let lost = away.iter().filter(|report| is_lost(report));
        let since = |server| self.lost_since.get(&server).copied().unwrap_or(now);
        self.lost_since = lost.map(|report| (report.server, since(report.server))).collect();

        let writes_fail = reports.refused_for_space > self.refused;
        self.refused = reports.refused_for_space;
        let most_are_present = present.len() >= away.len();
        let little_is_away =
            away.iter().copied().all(has_known_space) && capacity(&away) <= capacity(&present);
        let grace = down_threshold.saturating_mul(GRACE_FACTOR);
        let is_given_up =
            |since: &Instant| writes_fail || most_are_present && (little_is_away || now - *since >= grace);
        away.retain(|report| !self.lost_since.get(&report.server).is_some_and(is_given_up));

        let of_present = shortage(&present, min_free);
        let share = if away.iter().copied().all(has_known_space) {
            of_present.min(shortage(&[&present[..], &away].concat(), min_free))
        } else {
            0.0
        };
        self.space = Space {
            free: free(&present),
            capacity: capacity(&present),
            missing: (capacity(&present) as f64 * min_free * share).ceil() as u64,
        };
        let was_waiting = std::mem::replace(&mut self.is_waiting, of_present > 0.0 && share == 0.0);
        if self.is_waiting && !was_waiting {
            let ids: Vec<_> = away.iter().map(|report| report.id.as_str()).collect();
            log::warn!(
                "little space is free, but the history is kept while these DataServers are away: {}. Start them, or run \
                 `minfs node forget` for those that are gone",
                ids.join(", ")
            );
        }
        share
    }
}

/// Returns whether the free space in a report can be trusted. A failed disk reports no free space, however much it
/// really has.
fn has_known_space(report: &DataServerReport) -> bool {
    report.reported_ms.is_some() && report.disk_failure.is_none() && !report.blank
}

fn is_lost(report: &DataServerReport) -> bool {
    report.status == ServerStatus::Down || report.disk_failure.is_some()
}

fn capacity(servers: &[&DataServerReport]) -> u64 {
    let each = servers.iter().map(|report| report.total_capacity);
    each.fold(0, u64::saturating_add)
}

fn free(servers: &[&DataServerReport]) -> u64 {
    let each = servers.iter().map(|report| report.free_space);
    each.fold(0, u64::saturating_add)
}

fn shortage(servers: &[&DataServerReport], min_free: f64) -> f64 {
    share_for_space(free(servers), capacity(servers), min_free)
}
