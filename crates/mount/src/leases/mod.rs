//! The mount's side of leases: acquires and returns them, caches metadata under them, and queues changes.
//!
//! The rest of the crate reads metadata through `reads` and changes it through `changes`, so begin with those modules.
//! [`Holder`] implements the protocol's rules, and `docs/design/leases.md` describes the whole protocol.
//!
//! # How leases work
//!
//! Asking the servers on every `stat` or `create` is slow, but a cache with a plain timeout shows stale data. A lease
//! is the servers' promise to notify this mount *before* another client interferes with a directory. A read lease lets
//! the mount cache the directory. A write lease also lets it report changes as done while they are still queued.
//!
//! For example, this mount holds a read lease on `/src`, and another client deletes `/src/a`:
//!
//! 1. The servers hold the deletion back, and mark the lease as recalled.
//! 2. The reply to the session's renewal carries the recall (`Leases::follow`).
//! 3. The mount drops its own cache of `/src`, and invalidates the kernel's cache (`Leases::carry_out`).
//! 4. The mount gives the lease back, and the deletion proceeds. So once the deletion returns, no program here can
//!    still see `a`.
//!
//! A mount that is cut off misses the recall. So it trusts its leases only for a short term after each renewal, and the
//! servers wait longer than that term before they revoke a lease. The cost is that other clients wait for recalls, and
//! that a directory which several clients change at once is not cached.
//!
//! Invariant: the lease state, the caches and the order of the session's queue change together, under one mutex.
//!
//! # Modules
//!
//! - `cache` stores names and attributes. `reads` answers from the cache or fills it, and `ahead` prefetches during a
//!   tree walk.
//! - `changes` queues a change or waits for it. `effect` applies it to the cache, and `rooms` tracks the space booked
//!   under quotas. `journal` records the queued changes, in case the session ends before they are committed.
//! - `kernel_cache` tracks and invalidates the kernel's cached names and attributes.
//! - `turns` takes write leases for programs that lock files.

mod ahead;
mod cache;
mod changes;
mod effect;
mod journal;
mod kernel_cache;
mod reads;
mod rooms;
mod turns;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::proto::v1::lease::Action;
use minfs_client::proto::v1::{GiveBackLeases, Lease, LeaseManner, TakeLease, Time};
use minfs_client::{Operation, Outcome, Reason, Session};
use minfs_leases::table::MAX_GIVEN_BACK;
use minfs_leases::{Duties, Holder, Mode};
use tokio::sync::watch;

use self::cache::Cache;
pub(crate) use self::cache::Writing;
use self::changes::Behind;
pub(crate) use self::changes::Changing;
pub(crate) use self::effect::{Effect, Name};
use self::journal::Journal;
pub(crate) use self::journal::{Change, Queued};
use self::kernel_cache::KernelCache;
use crate::fs::{Fs, locked};
use crate::requests::notices::Notices;

/// How long a call waits for a lease before it continues without one. Also the delay before a declined lease is
/// requested again.
const PATIENCE: Duration = Duration::from_millis(500);

pub(crate) struct Leases {
    /// The strongest kind of lease that the mount options allow, or `None` if leases are disabled.
    pub(crate) most: Option<Mode>,
    state: Mutex<State>,
    /// Held while inode numbers are being reserved, so that only one such request runs at a time.
    reserving: tokio::sync::Mutex<()>,
    replays: watch::Sender<Replays>,
    notices: Arc<Notices>,
    /// The mount, whose buffered writes are committed before a lease is given back.
    pub(crate) fs: OnceLock<Weak<Fs>>,
}

/// The progress of the replays. One follows the end of each session, and they are numbered from 1.
#[derive(Clone, Copy, Default)]
struct Replays {
    finished: u64,
    /// The last replay that could not store all changes as they were made.
    incomplete: u64,
}

#[derive(Default)]
struct State {
    /// The number of sessions that have ended.
    ended: u64,
    /// The session that the fields `holder` and `behind` belong to.
    session: Option<Session>,
    holder: Holder,
    behind: Behind,
    cache: Cache,
    kernel: KernelCache,
    ahead: ahead::Ahead,
    locking: turns::Locking,
    /// For each directory and kind of lease request that was declined, the earliest time to try again.
    declined: HashMap<(u64, Way), Instant>,
}

/// A kind of lease request: read or write, and how it treats the leases of other sessions.
type Way = (Mode, LeaseManner);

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

/// Returns for how long the mount does without a lease that it has requested but does not hold.
fn pause_after(way: Way, answer: &minfs_client::Result<Outcome>) -> Option<Duration> {
    match (way, answer.as_ref().map_err(|error| error.reason())) {
        // `Ok` means that a recall has overtaken the grant. Ask again, because locks without a lease end others' turns.
        (_, Err(Some(Reason::Leased))) | (turns::IN_TURN, Ok(_)) => None,
        (turns::IN_TURN, Err(Some(Reason::LimitReached))) => Some(turns::AFTER_VISITOR),
        _ => Some(PATIENCE),
    }
}

impl State {
    fn is_of(&self, session: &Session) -> bool {
        self.session.as_ref().is_some_and(|own| own.id() == session.id())
    }

    fn is_valid(&self, directory: u64) -> bool {
        self.holder.valid_for(directory, Session::clock()).is_some()
    }

    /// Queues a lease request. The caller must pass the future's output to [`Self::booked`].
    fn request(
        &mut self,
        session: &Session,
        directory: u64,
        (mode, manner): Way,
    ) -> impl Future<Output = (rooms::RoomRequest, minfs_client::Result<Outcome>)> + use<> {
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

    /// Records the quota space that the servers booked along with a lease. Returns the inode of the directory that has
    /// the quota.
    fn booked(&mut self, asked: rooms::RoomRequest, answer: &minfs_client::Result<Outcome>) -> Option<u64> {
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
            replays: watch::Sender::default(),
            notices,
            fs: OnceLock::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// Returns the total number of leases, and how many of them are write leases.
    pub(crate) fn counts(&self) -> (usize, usize) {
        self.state().holder.counts()
    }

    /// Processes the renewals of a new session, including the lease recalls that they carry. Never returns.
    pub(crate) async fn follow(self: &Arc<Self>, session: &Session, description: &str) {
        let mut renewals = session.renewals();
        let mut description = Some(description.to_owned());
        self.state().session = Some(session.clone());
        loop {
            let last = renewals.borrow_and_update().clone();
            if let Some((sent, renewal)) = last {
                if let Some(description) = description.take() {
                    session.tell(operation(Action::Describe(description)));
                }
                let mut state = self.state();
                let duties = state.holder.renewed(sent, &renewal);
                self.carry_out(&mut state, duties);
            }
            tokio::select! {
                // `changed` cannot fail, because the session keeps the channel's sender alive.
                _ = renewals.changed() => (),
                () = self.end_turns() => (),
            }
        }
    }

    /// Drops all leases after the session has ended. Returns the changes that are not known to be committed. Reads and
    /// syncs wait until the caller has called [`Self::note_replayed`].
    pub(crate) fn end(self: &Arc<Self>) -> Journal {
        let mut state = self.state();
        state.ended += 1;
        let duties = state.holder.give_up_all();
        self.carry_out(&mut state, duties);
        let committed = state.session.take().map_or(0, |session| session.committed());
        state.behind.forget_through(committed);
        state.holder = Holder::default();
        std::mem::take(&mut state.behind).journal
    }

    /// Records that each change from [`Self::end`] is now stored, or recorded as lost.
    pub(crate) fn note_replayed(&self, is_complete: bool) {
        self.replays.send_modify(|replays| {
            replays.finished += 1;
            if !is_complete {
                replays.incomplete = replays.finished;
            }
        });
    }

    /// Waits until `count` replays have finished.
    async fn replayed(&self, count: u64) {
        if self.replays.borrow().finished < count {
            // This cannot fail, because `self` has the sender.
            let _ = self.replays.subscribe().wait_for(|it| it.finished >= count).await;
        }
    }

    /// Gives all leases back, and waits until the queued changes are committed. Called at unmount.
    pub(crate) async fn close(self: &Arc<Self>) {
        {
            let state = &mut *self.state();
            let all = state.holder.give_up_all().leave;
            state.holder = Holder::default();
            if let Some(session) = &state.session {
                give_back(session, &all, false);
            }
        }
        if let Some((session, last)) = self.last_queued() {
            session.barrier(last).await;
        }
    }

    /// Periodic maintenance: downgrades idle write leases, and gives leases back when the cache is too large.
    pub(crate) fn tend(self: &Arc<Self>) {
        let state = &mut *self.state();
        let now = Instant::now();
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
        // The kernel's cache timeouts do not advance during suspend, so its entries can outlive the lease. Invalidate
        // such entries.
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
        let sweeps = join_all(leave.iter().map(|directory| self.sweep(state, *directory)));
        let this = self.clone();
        tokio::spawn(async move {
            sweeps.await;
            if let Some(fs) = this.fs.get().and_then(Weak::upgrade) {
                fs.commit_before_others(&leave).await;
            }
            let mut state = this.state();
            if state.is_of(&session) {
                leave.iter().for_each(|directory| state.holder.left(*directory));
                give_back(&session, &leave, false);
            }
        });
    }

    /// Tries for up to `PATIENCE` to acquire a lease on `directory`. The caller must check afterwards whether the mount
    /// holds the lease.
    async fn take(self: &Arc<Self>, directory: u64, mode: Mode) {
        self.awaits_ahead(directory).await;
        let began = Instant::now();
        let tries = async {
            // Spawn a task, so that `holder` receives the response even if this call is interrupted.
            while let Some(answered) = self.ask(directory, (mode, LeaseManner::Plain))
                && matches!(tokio::spawn(answered).await, Ok(Some(Reason::Leased)))
            {
                Session::pause(began).await;
            }
        };
        let _ = tokio::time::timeout(PATIENCE, tries).await;
    }

    /// Requests a lease. Returns `None` if no request is needed or allowed at the moment. Otherwise returns a future
    /// that yields the reason if the servers refuse.
    fn ask(
        self: &Arc<Self>,
        directory: u64,
        way @ (mode, _): Way,
    ) -> Option<impl Future<Output = Option<Reason>> + use<>> {
        let mut state = self.state();
        let this = self.clone();
        let session = state
            .session
            .clone()
            .filter(|_| Some(mode) <= self.most && !state.is_declined(directory, way))?;
        let request = state.holder.ask(directory, mode, Session::clock())?;
        let answer = state.request(&session, directory, way);
        Some(async move {
            let (asked, answer) = answer.await;
            let mut state = this.state();
            let reason = answer.as_ref().err().and_then(|error| error.reason());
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
            } else if let Some(pause) = pause_after(way, &answer) {
                state.declined.insert((directory, way), Instant::now() + pause);
            }
            reason
        })
    }
}
