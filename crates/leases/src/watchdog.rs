//! Decides when the leader revokes leases. It lives in the leader's memory: a new leader starts the times again.
//!
//! Invariant: a recall is seen only after it is committed. No renewal that is sent later is granted while it stands. So after
//! [`REVOKE_AFTER`] its mount relies on no lease, whoever leads by then.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::queue::MAX_STEPS;
use crate::table::{Revocation, Standing};
use crate::{END_SILENT_AFTER, END_SLOW_AFTER, REVOKE_AFTER};

/// See the module.
#[derive(Debug, Default)]
pub struct Watchdog {
    seen: BTreeMap<u64, Seen>,
}

/// What is known of one session.
#[derive(Debug, Default)]
struct Seen {
    /// Since when its recalls up to each number are known, the oldest first. Each has the count of `moves` at that time.
    recalls: VecDeque<(u64, Duration, usize)>,
    progress: u64,
    /// How often its queue has moved, and when last.
    moves: usize,
    moved: Option<Duration>,
}

impl Watchdog {
    /// Notes that the log refuses changes while this session is alive. Its queue cannot move then, so the time until `now` does not
    /// count against it.
    pub fn excuse(&mut self, session: u64, now: Duration) {
        if let Some(seen) = self.seen.get_mut(&session) {
            seen.moved = Some(now);
        }
    }

    /// Returns what is due. `now` must not run faster than a clock. `silence`: for how long a session was not renewed.
    pub fn check(
        &mut self,
        now: Duration,
        standing: &[Standing],
        silence: impl Fn(u64) -> Duration,
    ) -> Vec<Revocation> {
        let (mut before, mut due) = (std::mem::take(&mut self.seen), Vec::new());
        for it in standing {
            let Standing { session, recall, .. } = *it;
            let mut seen = before.remove(&session).unwrap_or(Seen {
                progress: it.progress,
                ..Seen::default()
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
            // A recall waits behind one full queue at most.
            if it.progress > seen.progress && seen.moves - moves < MAX_STEPS {
                (seen.progress, seen.moves, seen.moved) = (it.progress, seen.moves + 1, Some(now));
            }
            let (age, still) = (now - since, seen.moved.map_or(Duration::MAX, |moved| now - moved));
            self.seen.insert(session, seen);
            // Read leases go first: then no write lease may be in the way.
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
