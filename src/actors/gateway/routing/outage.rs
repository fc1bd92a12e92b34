//! Decides how long `GetLeader` waits for a leader. It normally waits long enough for an election, but answers quickly
//! once the cluster seems to have lost its majority.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long `GetLeader` waits for a leader. An election usually takes less time.
const ELECTION: Duration = Duration::from_secs(1);

/// After this long without a leader, the majority is assumed to be lost, and `GetLeader` stops waiting for an election.
const NO_MAJORITY: Duration = Duration::from_secs(5);

/// How long `GetLeader` waits once the majority seems lost. This is enough for a leader to confirm its leadership, if
/// one exists after all.
const CONFIRMATION: Duration = Duration::from_millis(50);

/// Two requests that found no leader and are further apart than this belong to different outages.
const SAME_OUTAGE: Duration = Duration::from_secs(10);

/// A period without a leader, as observed by `GetLeader` requests.
#[derive(Clone, Copy, Debug)]
struct Outage {
    /// When the first request arrived that found no leader.
    since: Instant,
    /// When the last request that found no leader was answered.
    last: Instant,
}

/// The current period without a leader, if there is one.
#[derive(Debug, Default)]
pub(crate) struct LeaderOutage(Mutex<Option<Outage>>);

impl LeaderOutage {
    /// Returns how long a request that arrives at `now` may wait for a leader.
    pub fn wait(&self, now: Instant) -> Duration {
        match self.at(now) {
            Some(outage) if now.saturating_duration_since(outage.since) >= NO_MAJORITY => CONFIRMATION,
            Some(_) | None => ELECTION,
        }
    }

    /// Records whether a request that arrived at `arrived` has found a leader by `now`.
    pub fn record(&self, arrived: Instant, found_leader: bool, now: Instant) {
        let outage = (!found_leader).then(|| Outage {
            since: self.at(arrived).map_or(arrived, |outage| outage.since),
            last: now,
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = outage;
    }

    /// Returns the outage that is still ongoing at `now`, if any.
    fn at(&self, now: Instant) -> Option<Outage> {
        let outage = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        outage.filter(|outage| now.saturating_duration_since(outage.last) < SAME_OUTAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_leader_waits_for_an_election_but_not_for_a_lost_majority() {
        let now = Instant::now();
        let outage = LeaderOutage::default();
        assert_eq!(outage.wait(now), ELECTION);
        outage.record(now, false, now + ELECTION);
        assert_eq!(outage.wait(now + ELECTION), ELECTION);
        outage.record(now + ELECTION, false, now + 2 * ELECTION);
        assert_eq!(outage.wait(now + NO_MAJORITY), CONFIRMATION);
        let next_outage = now + 2 * ELECTION + SAME_OUTAGE;
        assert_eq!(outage.wait(next_outage), ELECTION);
        outage.record(now + NO_MAJORITY, true, now + NO_MAJORITY);
        assert_eq!(outage.wait(now + NO_MAJORITY), ELECTION);
    }
}
