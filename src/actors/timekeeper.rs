//! The timekeeper owns this node's readings of the other MetaServers' clocks, from which the cluster's time follows.
//! Raft's network layer reports the readings; see [`minfs_raft::clock`].
//!
//! The actor publishes the readings, so everything that has its [`Clock`] reads the time without a message.
//!
//! Invariant: a reading changes only the time of this node, even if the process runs several nodes.

use actix::{Actor, Context, Handler, Message};
use minfs_daemon::observability::logging::LogThrottle;
use minfs_raft::clock::{Clock, PeerClockRead, Readings};
use tokio::sync::watch;

/// Tells the timekeeper of a time that is in the past. A starting node sends the time of the last change in its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct BeginAfter {
    /// The time, in Unix milliseconds.
    pub unix_ms: i64,
}

/// The actor that keeps the cluster's time for one node.
#[derive(Default)]
pub struct TimekeeperActor {
    readings: watch::Sender<Readings>,
    wrong_clock: LogThrottle,
}

impl TimekeeperActor {
    /// Returns the clock that this actor sets.
    pub fn clock(&self) -> Clock {
        Clock::new(self.readings.subscribe())
    }
}

impl Actor for TimekeeperActor {
    type Context = Context<Self>;
}

impl Handler<BeginAfter> for TimekeeperActor {
    type Result = ();

    fn handle(&mut self, BeginAfter { unix_ms }: BeginAfter, _: &mut Context<Self>) {
        self.readings
            .send_modify(|readings| readings.begin_after(unix_ms));
    }
}

impl Handler<PeerClockRead> for TimekeeperActor {
    type Result = ();

    fn handle(&mut self, read: PeerClockRead, _: &mut Context<Self>) {
        self.readings.send_modify(|readings| readings.record(read));
        let lead_ms = self.readings.borrow().lead_ms();
        if lead_ms != 0 && self.wrong_clock.is_due() {
            log::warn!(
                "the clock of this machine differs from those of the other MetaServers by {:+} s, so their time counts: set this clock",
                lead_ms / 1000
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use actix::Addr;
    use minfs_raft::clock::{ClockReporter, own_ms};

    use super::*;
    use crate::testing::Probe;

    const DAY_MS: i64 = 86_400_000;

    fn start() -> (Addr<TimekeeperActor>, Clock) {
        let timekeeper = TimekeeperActor::default();
        let clock = timekeeper.clock();
        (timekeeper.start(), clock)
    }

    /// Returns by how many days, rounded, `clock` is ahead of this machine's clock.
    fn days_ahead(clock: &Clock) -> i64 {
        (clock.unix_ms() - own_ms() + DAY_MS / 2).div_euclid(DAY_MS)
    }

    #[actix::test]
    async fn two_nodes_in_one_process_have_their_own_times() {
        let (timekeeper, clock) = start();
        let (_other_timekeeper, other_clock) = start();
        let reporter = ClockReporter::new(clock.clone(), timekeeper.recipient());
        for peer in [1, 2] {
            reporter.report_and_wait(peer, own_ms() + DAY_MS).await;
        }
        assert_eq!(days_ahead(&clock), 1);
        assert_eq!(days_ahead(&other_clock), 0);
    }

    #[actix::test]
    async fn of_two_clocks_the_earlier_counts_unless_its_time_has_passed() {
        let (timekeeper, clock) = start();
        let reporter = ClockReporter::new(clock.clone(), timekeeper.clone().recipient());
        reporter.report_and_wait(1, own_ms() - DAY_MS).await;
        assert_eq!(days_ahead(&clock), -1);
        timekeeper.send(BeginAfter { unix_ms: own_ms() }).await.unwrap();
        assert_eq!(days_ahead(&clock), 0);
    }

    #[actix::test]
    async fn a_heartbeat_causes_a_message_only_if_its_reading_is_news() {
        let (timekeeper, clock) = start();
        let now = Instant::now();
        // The first reading lies in the future, so it stays recent and does not advance however slowly the test runs.
        for (peer, unix_ms, at) in [
            (1, DAY_MS, now + Duration::from_hours(1)),
            (2, DAY_MS - 2000, now - Duration::from_secs(2)),
        ] {
            timekeeper
                .send(PeerClockRead { peer, unix_ms, at })
                .await
                .unwrap();
        }
        let mut mailbox = Probe::new(|_: &PeerClockRead| ());
        let reporter = ClockReporter::new(clock, mailbox.recipient());
        for (peer, unix_ms, is_news, why) in [
            (1, DAY_MS + 50, false, "the reading was expected"),
            (1, 2 * DAY_MS, true, "the clock has jumped"),
            (2, DAY_MS, true, "the last reading is old"),
            (3, DAY_MS, true, "the peer is new"),
            (3, 0, false, "the peer has sent no reading"),
        ] {
            reporter.report(peer, unix_ms);
            assert_eq!(mailbox.so_far().await.len(), usize::from(is_news), "{why}");
        }
    }
}
