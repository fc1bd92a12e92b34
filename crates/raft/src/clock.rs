//! Provides the cluster's time, which is the median of the MetaServers' clocks. So a single wrong clock does not affect
//! it, even if it is the leader's.
//!
//! Every vote and heartbeat, and its response, carries a reading of the sender's clock. `network` and `server` pass
//! these readings through a [`ClockReporter`] to the node's timekeeper, which is an actor. The timekeeper owns the
//! [`Readings`], and publishes them to each [`Clock`] of the node. Until the next reading arrives, the last one is
//! advanced with this machine's monotonic clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use actix::{Message, Recipient};
use minfs_proto::transport::metadata::CLOCK;
use minfs_state::domain::state::CLOCK_TOLERANCE_MS;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

use super::types::NodeId;

/// A reading that is older than this is ignored, because its node may have left the cluster.
const MAX_AGE: Duration = Duration::from_mins(1);

/// A reading that agrees with the peer's last one is reported only after this time. Each linearizable read can cause a
/// heartbeat, and must not also cause a message to the timekeeper.
const REFRESH: Duration = Duration::from_secs(1);

/// A reading that differs from the expected one by more than this many milliseconds is reported at once.
const JUMP_MS: u64 = 100;

/// What a clock showed, in Unix milliseconds, and when.
#[derive(Clone, Copy, Debug)]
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

/// The last readings of the peers' clocks.
#[derive(Debug, Default)]
pub struct Readings {
    /// A time that is known to be in the past, in Unix milliseconds. With an even number of clocks there are two
    /// medians. The earlier one is used, unless it lies before this time.
    passed_ms: i64,
    peers: BTreeMap<NodeId, Reading>,
}

impl Readings {
    /// Notes that `unix_ms` is in the past, unless a peer has already confirmed this machine's clock.
    pub fn begin_after(&mut self, unix_ms: i64) {
        if self.passed_ms == 0 {
            self.passed_ms = unix_ms;
        }
    }

    /// Replaces the reading of a peer.
    pub fn record(&mut self, PeerClockRead { peer, unix_ms, at }: PeerClockRead) {
        let own = Reading::own();
        let reading = Reading { unix_ms, at };
        self.peers.retain(|_, it| it.at.elapsed() < MAX_AGE);
        self.peers.insert(peer, reading);
        if reading.unix_ms_at(own.at).abs_diff(own.unix_ms) <= CLOCK_TOLERANCE_MS.unsigned_abs() {
            self.passed_ms = own.unix_ms;
        }
    }

    /// Returns how many milliseconds this machine's clock is ahead of the cluster's time.
    pub fn lead_ms(&self) -> i64 {
        let own = Reading::own();
        own.unix_ms.saturating_sub(self.time(own))
    }

    /// Returns whether the peer's last reading is recent, and agrees with `read`.
    fn predicts(&self, read: PeerClockRead) -> bool {
        self.peers.get(&read.peer).is_some_and(|last| {
            let is_recent = read.at.saturating_duration_since(last.at) < REFRESH;
            is_recent && last.unix_ms_at(read.at).abs_diff(read.unix_ms) <= JUMP_MS
        })
    }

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
        let earlier = times[(times.len() - 1) / 2];
        let later = times[times.len() / 2];
        let is_behind = earlier < self.passed_ms.saturating_sub(CLOCK_TOLERANCE_MS);
        Some(if is_behind { later } else { earlier })
            .filter(|median| !agrees(median))
            .unwrap_or(own.unix_ms)
    }
}

/// Tells the timekeeper what the clock of a peer showed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct PeerClockRead {
    /// The peer that has sent the reading.
    pub peer: NodeId,
    /// The time on the peer's clock, in Unix milliseconds.
    pub unix_ms: i64,
    /// When the reading arrived.
    pub at: Instant,
}

/// The cluster's time as one node sees it. Reading it sends no message. The default clock knows no peers, and so shows
/// this machine's time.
#[derive(Clone, Debug)]
pub struct Clock(watch::Receiver<Readings>);

impl Default for Clock {
    fn default() -> Self {
        Clock(watch::Sender::default().subscribe())
    }
}

impl Clock {
    /// Creates a clock that follows the `readings` which a timekeeper publishes.
    pub fn new(readings: watch::Receiver<Readings>) -> Self {
        Clock(readings)
    }

    /// The cluster's time, in Unix milliseconds.
    pub fn unix_ms(&self) -> i64 {
        let own = Reading::own();
        self.0.borrow().time(own)
    }
}

/// Passes the readings of the peers' clocks to the timekeeper. The default reporter drops them.
#[derive(Clone, Default)]
pub struct ClockReporter {
    clock: Clock,
    timekeeper: Option<Recipient<PeerClockRead>>,
}

impl ClockReporter {
    /// Creates a reporter for the `timekeeper` that sets `clock`.
    pub fn new(clock: Clock, timekeeper: Recipient<PeerClockRead>) -> Self {
        ClockReporter {
            clock,
            timekeeper: Some(timekeeper),
        }
    }

    /// Reports a fresh reading of the clock of `peer`. The value 0 means that the peer sent no reading.
    pub fn report(&self, peer: NodeId, unix_ms: i64) {
        if let Some(timekeeper) = &self.timekeeper
            && let Some(read) = self.news(peer, unix_ms)
        {
            // If the mailbox is full, the next heartbeat brings another reading.
            let _ = timekeeper.try_send(read);
        }
    }

    /// Like [`Self::report`], but returns only when the node's clock counts the reading.
    pub async fn report_and_wait(&self, peer: NodeId, unix_ms: i64) {
        if let Some(timekeeper) = &self.timekeeper
            && let Some(read) = self.news(peer, unix_ms)
        {
            // Clone the recipient, because after a full mailbox actix wakes each sender handle only once. The send
            // fails only if the node stops.
            let _ = timekeeper.clone().send(read).await;
        }
    }

    /// Returns the message about a reading, unless the timekeeper would learn nothing from it.
    fn news(&self, peer: NodeId, unix_ms: i64) -> Option<PeerClockRead> {
        if unix_ms == 0 {
            return None;
        }
        let read = PeerClockRead {
            peer,
            unix_ms,
            at: Instant::now(),
        };
        if self.clock.0.borrow().predicts(read) {
            return None;
        }
        Some(read)
    }
}

/// Returns this machine's own clock, in Unix milliseconds. Peers are sent this value and not the cluster's time, so
/// that each clock counts only once in the median. Programs that work on a stopped node have no other time.
pub fn own_ms() -> i64 {
    Reading::own().unix_ms
}

/// Adds this machine's clock to a call or to its response.
pub(crate) fn add_to(metadata: &mut MetadataMap) {
    metadata.insert(CLOCK, own_ms().into());
}

/// Returns the sender's clock in a call or a response, or 0 if it has none.
pub(crate) fn sent_in(metadata: &MetadataMap) -> i64 {
    let sent = metadata.get(CLOCK).and_then(|ms| ms.to_str().ok()?.parse().ok());
    sent.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_does_not_move_the_time() {
        let behind = 5;
        let right = 1_000_000;
        let ahead = 9_000_000;
        let at = Instant::now();
        let time = |own, peers: &[i64]| {
            let readings = peers.iter().map(|&unix_ms| Reading { unix_ms, at });
            let clocks = Readings {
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
