//! Decides when the leader revokes leases. It lives in the leader's memory: a new leader starts the times again.
//!
//! Invariant: a recall is seen only after it is committed. No renewal that is sent later is granted while it stands. So after
//! [`REVOKE_AFTER`] its mount relies on no lease, whoever leads by then.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::table::{Revocation, Standing};
use crate::{END_SILENT_AFTER, END_SLOW_AFTER, REVOKE_AFTER};

/// See the module.
#[derive(Debug, Default)]
pub struct Watchdog {
    /// By session: since when its recalls up to each number are known, the oldest first.
    seen: BTreeMap<u64, VecDeque<(u64, Duration)>>,
}

impl Watchdog {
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
            let mut seen = before.remove(&session).unwrap_or_default();
            seen.retain(|(through, _)| *through >= recall);
            if seen.back().is_none_or(|(through, _)| *through < it.last_recall) {
                seen.push_back((it.last_recall, now));
            }
            let age = seen.front().map_or(Duration::ZERO, |(_, since)| now - *since);
            self.seen.insert(session, seen);
            // Read leases go first: then no write lease may be in the way.
            let is_dead = !it.has_reads && silence(session) >= END_SILENT_AFTER;
            let ends = it.has_ended || is_dead || age >= END_SLOW_AFTER;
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
