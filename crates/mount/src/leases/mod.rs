//! Takes leases and gives them back. [`Holder`] has the rules, and `docs/design/leases.md` the reasons.
//!
//! - `cache`: names and attributes. `reads`: answers from it, or fills it. `ahead`: fills it ahead of a walk
//! - `effect`: what a change does to it. `changes`: queues a change, or waits for it. `rooms`: what may be queued below quotas
//! - `kernel_cache`: what the kernel may keep. `turns`: write leases for programs that lock files
//!
//! Invariant: the holder, the caches and the order of the session's queue change together, under one mutex.

mod ahead;
mod cache;
mod changes;
mod effect;
mod kernel_cache;
mod reads;
mod rooms;
mod turns;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::proto::v1::lease::Action;
use minfs_client::proto::v1::{GiveBackLeases, Lease, LeaseManner, TakeLease, Time};
use minfs_client::{Operation, Outcome, Reason, Session};
use minfs_leases::table::MAX_GIVEN_BACK;
use minfs_leases::{Duties, Holder, Mode};

use self::cache::Cache;
pub(crate) use self::cache::Writing;
use self::changes::Behind;
pub(crate) use self::changes::Changing;
pub(crate) use self::effect::{Effect, Name};
use self::kernel_cache::KernelCache;
use crate::fs::locked;
use crate::notices::Notices;

/// A call goes on without a lease after this time. What is declined is asked for again after the same.
const PATIENCE: Duration = Duration::from_millis(500);

pub(crate) struct Leases {
    /// The strongest kind that this mount takes.
    pub(crate) most: Option<Mode>,
    state: Mutex<State>,
    /// Held while a reservation is asked for.
    reserving: tokio::sync::Mutex<()>,
    notices: Arc<Notices>,
}

#[derive(Default)]
struct State {
    /// The session of `holder` and `behind`.
    session: Option<Session>,
    holder: Holder,
    behind: Behind,
    cache: Cache,
    kernel: KernelCache,
    ahead: ahead::Ahead,
    locking: turns::Locking,
    /// Until when a lease on a directory is not asked for in the same way.
    declined: HashMap<(u64, Way), Instant>,
}

/// What is asked for, and how.
type Way = (Mode, LeaseManner);

const READ: Way = (Mode::Read, LeaseManner::Plain);
const WRITE: Way = (Mode::Write, LeaseManner::Plain);

fn operation(action: Action) -> Operation {
    Operation::Lease(Lease { action: Some(action) })
}

fn give_back(session: &Session, directories: &[u64], keeps_reading: bool) {
    for directories in directories.chunks(MAX_GIVEN_BACK).map(<[u64]>::to_vec) {
        session.tell(operation(Action::GiveBack(GiveBackLeases {
            directories,
            keeps_reading,
        })));
    }
}

impl State {
    fn is_of(&self, session: &Session) -> bool {
        self.session.as_ref().is_some_and(|own| own.id() == session.id())
    }

    fn is_valid(&self, directory: u64) -> bool {
        self.holder.valid_for(directory, Session::clock()).is_some()
    }

    /// Queues the request for a lease. The future must give its answer to [`Self::booked`].
    fn request(
        &mut self,
        session: &Session,
        directory: u64,
        (mode, manner): Way,
    ) -> impl Future<Output = (rooms::Asked, minfs_client::Result<Outcome>)> + use<> {
        let take = TakeLease {
            directory,
            write: mode == Mode::Write,
            generation: self.holder.generation(),
            books: mode == Mode::Write,
            manner: manner.into(),
        };
        let asked = self.behind.rooms.ask(self.cache.tick());
        let answer = session.change_once(operation(Action::Take(take)), Time::default());
        async move { (asked, answer.await) }
    }

    /// Notes the room that has come with a lease. Returns the directory with the quota.
    fn booked(&mut self, asked: rooms::Asked, answer: &minfs_client::Result<Outcome>) -> Option<u64> {
        let Ok(Outcome::Booked(booked)) = answer else {
            return None;
        };
        self.behind.rooms.answered(asked, *booked);
        Some(booked.quota)
    }

    fn is_declined(&self, directory: u64, way: Way) -> bool {
        self.declined
            .get(&(directory, way))
            .is_some_and(|until| Instant::now() < *until)
    }
}

impl Leases {
    pub(crate) fn new(most: Option<Mode>, notices: Arc<Notices>) -> Arc<Self> {
        Arc::new(Leases {
            most,
            state: Mutex::default(),
            reserving: Default::default(),
            notices,
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// The number of all leases, and that of the write leases.
    pub(crate) fn counts(&self) -> (usize, usize) {
        self.state().holder.counts()
    }

    /// Follows the renewals of a new session. Never ends.
    pub(crate) async fn follow(self: &Arc<Self>, session: &Session, description: &str) {
        let (mut renewals, mut description) = (session.renewals(), Some(description.to_owned()));
        self.state().session = Some(session.clone());
        loop {
            let last = renewals.borrow_and_update().clone();
            if let Some((sent, renewal)) = last {
                description
                    .take()
                    .into_iter()
                    .for_each(|it| session.tell(operation(Action::Describe(it))));
                let mut state = self.state();
                let duties = state.holder.renewed(sent, &renewal);
                self.carry_out(&mut state, duties);
            }
            tokio::select! {
                // The session has the sender.
                _ = renewals.changed() => (),
                () = self.end_turns() => (),
            }
        }
    }

    /// The session has ended. Returns the inodes whose queued changes are lost.
    pub(crate) fn end(self: &Arc<Self>) -> HashSet<u64> {
        let mut state = self.state();
        let duties = state.holder.give_up_all();
        self.carry_out(&mut state, duties);
        let committed = state.session.take().map_or(0, |session| session.committed());
        state.behind.forget_through(committed);
        state.holder = Holder::default();
        HashSet::from_iter(std::mem::take(&mut state.behind).queued.into_keys())
    }

    /// The mount ends. Gives all leases back, and waits for the queue.
    pub(crate) async fn close(self: &Arc<Self>) {
        {
            let state = &mut *self.state();
            let all = state.holder.give_up_all().leave;
            state.holder = Holder::default();
            state
                .session
                .iter()
                .for_each(|session| give_back(session, &all, false));
        }
        if let Some((session, last)) = self.last_queued() {
            session.barrier(last).await;
        }
    }

    /// Gives up what is idle or too much.
    pub(crate) fn tend(self: &Arc<Self>) {
        let (state, now) = (&mut *self.state(), Instant::now());
        let mut duties = state.holder.give_up(state.cache.surplus());
        duties.downgrade = state.holder.downgrade_idle(Session::clock()).downgrade;
        self.carry_out(state, duties);
        if state.holder.counts().1 == 0 {
            state.behind.rooms.clear();
        }
        state.declined.retain(|_, until| now < *until);
        state.locking.tend();
        state
            .behind
            .forget_through(state.session.as_ref().map_or(0, Session::committed));
        // The kernel's clock stands still while the machine sleeps.
        for directory in state.kernel.tend() {
            if !state.is_valid(directory) {
                tokio::spawn(self.sweep(state, directory));
            }
        }
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, Duties { downgrade, leave }: Duties) {
        let Some(session) = state.session.clone() else {
            return;
        };
        give_back(&session, &downgrade, true);
        if leave.is_empty() {
            return;
        }
        leave.iter().for_each(|directory| state.cache.close(*directory));
        let (sweeps, this) = (
            join_all(leave.iter().map(|directory| self.sweep(state, *directory))),
            self.clone(),
        );
        tokio::spawn(async move {
            sweeps.await;
            let mut state = this.state();
            if state.is_of(&session) {
                leave.iter().for_each(|directory| state.holder.left(*directory));
                give_back(&session, &leave, false);
            }
        });
    }

    /// Tries to get a lease.
    async fn take(self: &Arc<Self>, directory: u64, mode: Mode) {
        self.awaits_ahead(directory).await;
        let began = Instant::now();
        let tries = async {
            // A task of its own: the holder must get the answer, also if the call is interrupted.
            while let Some(answered) = self.ask(directory, (mode, LeaseManner::Plain))
                && matches!(tokio::spawn(answered).await, Ok(Some(Reason::Leased)))
            {
                Session::pause(began).await;
            }
        };
        let _ = tokio::time::timeout(PATIENCE, tries).await;
    }

    /// Sends a request, unless it is useless. The future gives the reason of a refusal.
    fn ask(
        self: &Arc<Self>,
        directory: u64,
        way @ (mode, _): Way,
    ) -> Option<impl Future<Output = Option<Reason>> + use<>> {
        let (mut state, this) = (self.state(), self.clone());
        let session = state
            .session
            .clone()
            .filter(|_| Some(mode) <= self.most && !state.is_declined(directory, way))?;
        let request = state.holder.ask(directory, mode, Session::clock())?;
        let answer = state.request(&session, directory, way);
        Some(async move {
            let (asked, answer) = answer.await;
            let (mut state, reason) = (
                this.state(),
                answer.as_ref().err().and_then(|error| error.reason()),
            );
            let is_current = state.is_of(&session);
            let quota = is_current.then(|| state.booked(asked, &answer)).flatten();
            if is_current && state.holder.answered(request, answer.is_ok(), Session::clock()) {
                let since = state.cache.tick();
                state.cache.open(directory).writing = Writing {
                    since,
                    taken_in: directory,
                    level: 0,
                    quota,
                };
            } else if reason != Some(Reason::Leased) {
                let pause = if (way, reason) == (turns::IN_TURN, Some(Reason::LimitReached)) {
                    turns::AFTER_VISITOR
                } else {
                    PATIENCE
                };
                state.declined.insert((directory, way), Instant::now() + pause);
            }
            reason
        })
    }
}
