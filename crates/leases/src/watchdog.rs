//! Decides when the leader revokes leases that were not given back. The timers exist only in the leader's memory, so a
//! new leader starts them again.
//!
//! Invariant: the watchdog sees a recall only after it is committed, and no later renewal is granted while that recall
//! is pending. So after [`REVOKE_AFTER`] the mount has stopped relying on its leases, even if the leader has changed in
//! between.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::queue::MAX_STEPS;
use crate::table::{Revocation, Standing};
use crate::{END_SILENT_AFTER, END_SLOW_AFTER, REVOKE_AFTER};

/// The leader's timers for pending recalls. They decide when leases are revoked and when a session is ended.
#[derive(Debug, Default)]
pub struct Watchdog {
    seen: BTreeMap<u64, SessionActivity>,
}

/// The pending recalls and the queue progress that the watchdog has observed for one session.
#[derive(Debug, Default)]
struct SessionActivity {
    /// When the session's recalls were first seen, oldest first. Each item holds the highest recall number at that
    /// time, the time, and the value of `moves` then.
    recalls: VecDeque<(u64, Duration, usize)>,
    progress: u64,
    /// How many times the session's queue has made progress. `moved` is the time of the last progress.
    moves: usize,
    moved: Option<Duration>,
}

impl Watchdog {
    /// Restarts the progress timer of a live session, because the MetaServers are refusing changes. The session's queue
    /// cannot make progress then, and that must not end the session.
    pub fn excuse(&mut self, session: u64, now: Duration) {
        if let Some(seen) = self.seen.get_mut(&session) {
            seen.moved = Some(now);
        }
    }

    /// Returns the revocations that are due. `now` must not advance faster than real time. `silence` returns how long a
    /// session has gone without a renewal.
    pub fn check(
        &mut self,
        now: Duration,
        standing: &[Standing],
        silence: impl Fn(u64) -> Duration,
    ) -> Vec<Revocation> {
        let mut before = std::mem::take(&mut self.seen);
        let mut due = Vec::new();
        for it in standing {
            let Standing { session, recall, .. } = *it;
            let mut seen = before.remove(&session).unwrap_or(SessionActivity {
                progress: it.progress,
                ..SessionActivity::default()
            });
            seen.recalls.retain(|(through, ..)| *through >= recall);
            if seen
                .recalls
                .back()
                .is_none_or(|(through, ..)| *through < it.last_recall)
            {
                seen.recalls.push_back((it.last_recall, now, seen.moves));
            }
            let (_, since, moves) = seen.recalls[0];
            // Progress delays the end of the session at most `MAX_STEPS` times, which is enough for one full queue. So
            // a mount cannot put off a recall forever.
            if it.progress > seen.progress && seen.moves - moves < MAX_STEPS {
                (seen.progress, seen.moves, seen.moved) = (it.progress, seen.moves + 1, Some(now));
            }
            let age = now - since;
            let still = seen.moved.map_or(Duration::MAX, |moved| now - moved);
            self.seen.insert(session, seen);
            // Revoke the read leases before ending a silent session. That may already complete the recall, if no write
            // lease conflicts with it.
            let is_dead = !it.has_reads && silence(session).min(still) >= END_SILENT_AFTER;
            let ends = it.has_ended || is_dead || age.min(still) >= END_SLOW_AFTER;
            let wait = if planted!(RevokedEarly) {
                REVOKE_AFTER / 2
            } else {
                REVOKE_AFTER
            };
            if age >= wait && (ends || it.has_reads) {
                due.push(Revocation {
                    session,
                    recall,
                    ends,
                });
            }
        }
        due
    }
}
