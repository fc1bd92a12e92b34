//! The leader's side of leases: revokes the leases that mounts do not give back. [`Watchdog`] decides when.
//!
//! # The problem
//!
//! A request that conflicts with a mount's lease waits until the mount gives the lease back (see `gateway::leases`). A
//! mount that has crashed, frozen or lost its network never does. The leader cannot simply drop the lease, because the
//! mount may still be answering its programs from its cache.
//!
//! # The idea
//!
//! A mount relies on its leases for only 2.2 s after it *sent* a renewal that was granted. No renewal is granted while
//! the session has an open recall. So when the leader has seen a recall in the state for 2.5 s, the mount has stopped
//! using its cache, whether or not it ever heard of the recall. For example:
//!
//! ```text
//! 0.0 s  The mount sends a renewal, which is granted. Then its network fails.
//! 0.5 s  A client's change recalls the mount's read lease. The leader sees the recall at its next check.
//! 2.2 s  The mount stops using its cache.
//! 3.0 s  The leader proposes RevokeLeases. The client's change succeeds.
//! ```
//!
//! A write lease is different, because the mount may have queued changes that would be lost. It is taken away only by
//! ending the whole session, after a much longer time in which the mount was silent or its queue made no progress.
//!
//! Time that is not the mount's fault is not counted against it. The clock in this file advances by at most one second
//! per check, in case the leader itself was suspended. The wait for a queue is extended while the MetaServers refuse
//! changes for lack of space.
//!
//! # Invariant
//!
//! The leader never overestimates the age of a recall. So a lease is revoked only after its mount has stopped relying
//! on it.
//!
//! # The trade-off
//!
//! The times are kept only in the leader's memory, so renewals cost no log entries. A new leader starts counting from
//! zero, which is safe but delays a revocation. The clocks of the leader and the mount need not agree, but must run at
//! roughly the same speed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::fut::ActorFutureExt;
use actix::{AsyncContext, Context, Handler};
use minfs_leases::Watchdog;
use minfs_leases::table::{self, Standing};
use minfs_state::domain::command::{Outcome, UpkeepOp};
use minfs_state::domain::mounts::claims::Leases;
use minfs_state::domain::state::SessionId;
use minfs_state::domain::tables::ReadTables;

use super::SchedulerActor;
use super::messages::{LeaseCheckDue, SessionRenewed};

/// The time between two checks for recalled leases that mounts have not given back.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// The maximum time that is counted between two checks. If the leader itself was suspended, the mounts are not to blame
/// for the silence.
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's in-memory timers for lease recalls and session renewals.
#[derive(Default)]
pub(super) struct LeasesState {
    watchdog: Watchdog,
    /// The time that this leader has counted so far, as the sum of the capped intervals between checks.
    clock: Duration,
    checked: Option<Instant>,
    /// The value of `clock` at the last renewal of each session.
    renewed: BTreeMap<SessionId, Duration>,
    /// The sessions whose revocation is under way.
    revoking: BTreeSet<u64>,
}

impl LeasesState {
    pub(super) fn note_renewal(&mut self, renewed: &SessionRenewed) {
        self.renewed.insert(renewed.session, self.clock);
        if renewed.waits_for_space {
            self.watchdog.excuse(renewed.session.0, self.clock);
        }
    }

    /// Sets the list of existing sessions. Sessions that are gone are forgotten, and new sessions count as just
    /// renewed.
    pub(super) fn note_sessions(&mut self, sessions: impl Iterator<Item = SessionId>) {
        self.renewed = sessions
            .map(|it| (it, self.renewed.get(&it).copied().unwrap_or(self.clock)))
            .collect();
    }

    pub(super) fn silences(&self) -> BTreeMap<SessionId, Duration> {
        self.renewed
            .iter()
            .map(|(session, at)| (*session, self.clock - *at))
            .collect()
    }
}

/// Returns the open lease recalls. Each includes the sequence number of its session's last request if that made
/// progress, which shows whether the mount's queue is moving.
fn standing<T: ReadTables>(tables: &T) -> Result<Vec<Standing>, T::Error> {
    let mut all = table::standing(&Leases(tables))?;
    for it in &mut all {
        if let Some(last) = tables.session_answer(SessionId(it.session))?
            && matches!(&last.applied, Ok(Outcome::Group(answers)) if answers.iter().any(Result::is_ok))
        {
            it.progress = last.sequence;
        }
    }
    Ok(all)
}

impl Handler<LeaseCheckDue> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, _: LeaseCheckDue, ctx: &mut Context<Self>) {
        if !self.leadership.is_leader() {
            return;
        }
        let standing = match self.state.read(|view| standing(view)) {
            Ok(standing) => standing,
            Err(error) => return log::error!("the leases cannot be read: {error}"),
        };
        // Read the clock after the state, so that a recall never appears older than it is.
        let own = &mut self.leases;
        let now = Instant::now();
        own.clock += (now - own.checked.replace(now).unwrap_or(now)).min(LONGEST_INTERVAL);
        let silence = |session| own.clock - own.renewed.get(&SessionId(session)).copied().unwrap_or_default();
        for due in own.watchdog.check(own.clock, &standing, silence) {
            if own.revoking.insert(due.session) {
                let what = if due.ends { "ends" } else { "loses its read leases" };
                log::warn!(
                    "session {} {what}: its mount has not answered a recall",
                    due.session
                );
                let revoked = self.proposer.propose(UpkeepOp::RevokeLeases(due));
                ctx.spawn(actix::fut::wrap_future(revoked).map(
                    move |revoked: Result<_, _>, actor: &mut Self, _| {
                        actor.leases.revoking.remove(&due.session);
                        // While the log accepts no commands, mounts cannot give leases back either. So restart all
                        // timers.
                        if revoked.is_err() {
                            actor.leases.watchdog = Watchdog::default();
                        }
                    },
                ));
            }
        }
    }
}
