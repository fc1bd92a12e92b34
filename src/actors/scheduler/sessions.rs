//! Ends the sessions of mounts that have gone silent, and removes the *forwards* that all sessions have acknowledged. A
//! forward lets a mount find a file by its inode after the file was renamed or deleted.
//!
//! Only the leader knows when a session was last renewed, and only in memory, so a new leader starts these timers from
//! zero. Silence is measured by counting polls instead of reading the clock. If the leader itself was suspended, that
//! time is therefore not held against the sessions.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use actix::fut::{ActorFutureExt, WrapFuture};
use actix::{AsyncContext, Context, Handler, ResponseFuture};
use minfs_state::domain::command::{Outcome, UpkeepOp};
use minfs_state::domain::state::{Session, SessionId, Stamp};
use minfs_state::domain::tables::ReadTables;

use super::SchedulerActor;
use super::messages::{LockWanted, SessionRenewed};

/// A session that has been silent for this long is ended as soon as another mount wants one of its file locks.
const SILENCE_WHEN_WANTED: Duration = Duration::from_secs(10);

/// A session that has been silent for this long is ended in any case. This is also the longest time that a forward is
/// kept for a session that has not acknowledged it.
const SILENCE: Duration = Duration::from_mins(10);

/// The maximum number of sessions that one command ends.
const ENDED_AT_ONCE: usize = 256;

/// What the leader knows of the sessions.
#[derive(Default)]
pub(super) struct SessionsState {
    heard: HashMap<SessionId, Heard>,
    /// The state's latest stamp at each poll during the last [`SILENCE`], oldest first.
    stamps: VecDeque<Stamp>,
    /// The newest stamp that is older than `SILENCE`. Forwards up to this stamp are removed even without an
    /// acknowledgement.
    overdue: Stamp,
    is_tidying: bool,
}

#[derive(Default)]
struct Heard {
    silence: Duration,
    acknowledged: Stamp,
}

impl SessionsState {
    /// Forgets all renewals after a change of leadership.
    pub(super) fn reset(&mut self) {
        *self = SessionsState {
            is_tidying: self.is_tidying,
            ..SessionsState::default()
        };
    }

    fn poll(&mut self, interval: Duration, last_stamp: Stamp) {
        self.heard
            .values_mut()
            .for_each(|heard| heard.silence += interval);
        self.stamps.push_back(last_stamp);
        if interval.saturating_mul(self.stamps.len() as u32) > SILENCE {
            self.overdue = self.stamps.pop_front().unwrap_or_default();
        }
    }

    /// Returns the sessions to end or clean up, and the stamp up to which forwards may be removed.
    fn plan(&mut self, sessions: &[Session], last_stamp: Stamp) -> (Vec<SessionId>, Stamp) {
        let mut ended = Vec::new();
        let mut through = last_stamp;
        let mut before = std::mem::take(&mut self.heard);
        for session in sessions {
            let heard = before.remove(&session.id).unwrap_or_default();
            if session.has_ended || heard.silence >= SILENCE {
                ended.push(session.id);
            } else {
                through = through.min(heard.acknowledged);
            }
            self.heard.insert(session.id, heard);
        }
        ended.truncate(ENDED_AT_ONCE);
        (ended, through.max(self.overdue))
    }
}

impl SchedulerActor {
    /// Adds one poll interval to the silence of every session, and cleans up whatever is due.
    pub(super) fn poll_sessions(&mut self, ctx: &mut Context<Self>) {
        if self.leadership.is_leader()
            && let Ok(counters) = self.state.read(|view| view.counters())
        {
            self.sessions
                .poll(self.settings.poll_interval, counters.last_stamp);
            self.tidy_sessions(ctx);
        }
    }

    /// Proposes a `TidySessions` command if sessions must end or forwards can be removed, unless such a command is
    /// already in flight.
    fn tidy_sessions(&mut self, ctx: &mut Context<Self>) {
        if self.sessions.is_tidying || !self.leadership.is_leader() {
            return;
        }
        let read = self.state.read(|view| {
            Ok((
                view.sessions()?,
                view.first_forward()?,
                view.counters()?.last_stamp,
            ))
        });
        let (sessions, forward, last_stamp) = match read {
            Ok(read) => read,
            Err(error) => return log::error!("the sessions cannot be read: {error}"),
        };
        self.leases
            .note_sessions(sessions.iter().map(|session| session.id));
        let (ended, through) = self.sessions.plan(&sessions, last_stamp);
        if ended.is_empty() && forward.is_none_or(|(stamp, _)| stamp > through) {
            return;
        }
        for session in sessions
            .iter()
            .filter(|session| !session.has_ended && ended.contains(&session.id))
        {
            log::warn!(
                "session {} ends: its mount is silent for {SILENCE:?}",
                session.id.0
            );
        }
        self.sessions.is_tidying = true;
        let tidied = self.proposer.propose(UpkeepOp::TidySessions { ended, through });
        ctx.spawn(tidied.into_actor(self).map(|tidied, actor, ctx| {
            actor.sessions.is_tidying = false;
            match tidied {
                Ok(Ok(Outcome::Reclaimed { more: true, .. })) => actor.tidy_sessions(ctx),
                Ok(_) => {}
                Err(error) => log::debug!("the sessions are not tidied: {error}"),
            }
        }));
    }
}

impl Handler<SessionRenewed> for SchedulerActor {
    type Result = ();

    fn handle(&mut self, renewed: SessionRenewed, _: &mut Context<Self>) {
        if self.leadership.is_leader() {
            let heard = self.sessions.heard.entry(renewed.session).or_default();
            self.leases.note_renewal(&renewed);
            heard.silence = Duration::ZERO;
            heard.acknowledged = heard.acknowledged.max(renewed.acknowledged);
        }
    }
}

impl Handler<LockWanted> for SchedulerActor {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, LockWanted { holder }: LockWanted, _: &mut Context<Self>) -> Self::Result {
        let heard = self.sessions.heard.get(&holder);
        if !self.leadership.is_leader() || heard.is_none_or(|heard| heard.silence < SILENCE_WHEN_WANTED) {
            return Box::pin(std::future::ready(false));
        }
        log::warn!(
            "session {} ends: its mount is silent, and another one wants its lock",
            holder.0
        );
        let ended = self.proposer.propose(UpkeepOp::TidySessions {
            ended: vec![holder],
            through: Stamp::default(),
        });
        Box::pin(async { matches!(ended.await, Ok(Ok(_))) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(id: u64, has_ended: bool) -> Session {
        Session {
            id: SessionId(id),
            user: String::new(),
            credential: 0,
            has_ended,
            holds: 0,
        }
    }

    #[test]
    fn forwards_wait_for_each_session_until_it_ends_or_they_are_overdue() {
        let mut state = SessionsState::default();
        let minute = Duration::from_mins(1);
        let sessions = [session(1, false), session(2, false), session(3, true)];
        assert_eq!(state.plan(&[], Stamp(9)), (vec![], Stamp(9)));
        assert_eq!(state.plan(&sessions, Stamp(9)), (vec![SessionId(3)], Stamp(0)));
        // The first session is renewed, but acknowledges nothing new. The second session is silent.
        let mut after_minute = |stamp| {
            state.poll(minute, Stamp(stamp));
            let silence = Duration::ZERO;
            let acknowledged = Stamp(5);
            state.heard.insert(
                SessionId(1),
                Heard {
                    silence,
                    acknowledged,
                },
            );
            state.plan(&sessions[..2], Stamp(stamp))
        };
        for stamp in 11..20 {
            assert_eq!(after_minute(stamp), (vec![], Stamp(0)));
        }
        assert_eq!(after_minute(20), (vec![SessionId(2)], Stamp(5)));
        assert_eq!(after_minute(21), (vec![SessionId(2)], Stamp(11)));
    }
}
