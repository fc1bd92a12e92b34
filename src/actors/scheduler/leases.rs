//! Revokes the leases that mounts do not give back. [`Watchdog`] decides when.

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

/// The time between two checks.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// No more of it counts. A leader that was stopped has heard nothing through no fault of the mounts.
const LONGEST_INTERVAL: Duration = Duration::from_secs(1);

/// What one leader knows.
#[derive(Default)]
pub(super) struct LeasesState {
    watchdog: Watchdog,
    /// For how long it has checked, and when last.
    clock: Duration,
    checked: Option<Instant>,
    /// When each session was renewed last, by that clock.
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

    /// These sessions exist.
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

/// The recalls that stand, each with the progress of its session.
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
        // After the read: a recall must not seem older than it is.
        let (own, now) = (&mut self.leases, Instant::now());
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
                        // While the log takes nothing, no mount can give a lease back. That time must not count.
                        if revoked.is_err() {
                            actor.leases.watchdog = Watchdog::default();
                        }
                    },
                ));
            }
        }
    }
}
