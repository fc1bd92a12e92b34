//! Acquires write leases for programs that lock files and write to them. Under a write lease, the mount can grant file
//! locks without waiting for the servers. When several mounts lock files in one directory, they hold its lease in
//! [turns](minfs_leases::turns).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_client::Session;
use minfs_client::proto::v1::LeaseManner;
use minfs_leases::Mode;
use tokio::time::timeout;

use super::{Leases, Way};
use crate::fs::Fs;
use crate::inodes::Address;

pub(super) const IN_TURN: Way = (Mode::Write, LeaseManner::InTurn);

/// The delay before the mount asks again for a turn at the write lease after the servers have declined. The usual cause
/// is a client that uses the directory without taking turns (a visitor), and needs it for about this long.
pub(super) const AFTER_VISITOR: Duration = Duration::from_millis(100);

/// While the mount postpones the recall of a write lease, it checks at this interval whether its turn with that lease
/// is over.
const PAUSE: Duration = Duration::from_millis(2);

/// A mount asks for a directory's write lease when programs have written there and taken this many exclusive locks. The count starts
/// again after a pause of [`RECENT`].
const BUSY: u32 = 3;
const RECENT: Duration = Duration::from_secs(2);

/// How long a lock request waits for the write lease before it continues without the lease.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The directories in which programs have lately asked for exclusive locks.
#[derive(Default)]
pub(super) struct Locking(HashMap<u64, Locks>);

struct Locks {
    exclusive: u32,
    last: Instant,
    /// Whether a program has written in the directory. A mount that only reads takes no write lease, because that would
    /// block other readers.
    has_written: bool,
    /// Whether another session has held a lock in the directory. A client that is using the directory without a lease
    /// is then probably a mount that is finishing a transaction and wants the next turn. This mount should wait: if it
    /// also started a transaction without a lease, the two would keep each other from ever getting one.
    is_contended: bool,
}

impl Locking {
    pub fn tend(&mut self) {
        self.0.retain(|_, it| it.last.elapsed() < RECENT);
    }

    /// Counts a lock request. Returns `None` if a write lease is not worthwhile, and otherwise whether the directory is
    /// contended.
    fn count(&mut self, directory: u64, is_exclusive: bool) -> Option<bool> {
        if is_exclusive {
            let locks = self.0.entry(directory).or_insert(Locks {
                exclusive: 0,
                last: Instant::now(),
                has_written: false,
                is_contended: false,
            });
            (locks.exclusive, locks.last) = (locks.exclusive.saturating_add(1), Instant::now());
        }
        let locks = self.0.get(&directory).filter(|it| it.has_written)?;
        (locks.is_contended || locks.exclusive >= BUSY).then_some(locks.is_contended)
    }
}

impl Leases {
    /// Gives each recalled write lease back once this mount's turn with it is over. Never returns.
    pub(super) async fn end_turns(self: &Arc<Self>) {
        while self.obey_if_due() {
            tokio::time::sleep(PAUSE).await;
        }
        std::future::pending().await
    }

    /// Gives recalled write leases back if this mount's turn with them is over. Returns whether any recall is still
    /// postponed.
    fn obey_if_due(self: &Arc<Self>) -> bool {
        let mut state = self.state();
        let duties = state.holder.obey_if_due(Session::clock());
        self.carry_out(&mut state, duties);
        state.holder.postpones()
    }

    /// Returns whether this mount holds the write lease on `directory`, and marks the lease as recently used.
    fn writes_in(&self, directory: u64) -> bool {
        self.state().holder.may_queue(directory, Session::clock())
    }

    async fn wait_for_turn(self: &Arc<Self>, session: &Session, directory: u64, is_contended: bool) {
        let began = Instant::now();
        let is_settled = || self.writes_in(directory) || self.state().is_declined(directory, IN_TURN);
        while !is_settled() {
            session.await_turn(directory, is_contended).await;
            let asked = Instant::now();
            // Spawn a task, so that `holder` receives the response even if this call is interrupted.
            if let Some(answered) = self.ask(directory, IN_TURN)
                && (tokio::spawn(answered).await.is_err() || is_settled())
            {
                return;
            }
            // Back off between attempts, because `await_turn` can return early, and each attempt costs a Raft log entry.
            tokio::time::sleep_until((asked + ((asked - began) / 4).clamp(PAUSE, 10 * PAUSE)).into()).await;
        }
    }

    /// Records that a program is writing to a file in `directory`.
    pub(crate) fn note_write(&self, directory: u64) {
        if let Some(locks) = self.state().locking.0.get_mut(&directory) {
            locks.has_written = true;
        }
    }

    /// Records that another session holds a file lock in `directory`, and ends this mount's turn with the write lease.
    /// That session needs the directory to finish its work, so keeping the lease would only delay the unlock.
    pub(crate) fn note_foreign_lock(&self, directory: u64) {
        let mut state = self.state();
        state.holder.end_turn(directory);
        if let Some(locks) = state.locking.0.get_mut(&directory) {
            (locks.is_contended, locks.last) = (true, Instant::now());
        }
    }
}

impl Fs {
    /// Acquires the directory's write lease before a file is locked, if that is worthwhile. The caller must keep the
    /// returned token for as long as it holds the lock.
    ///
    /// `is_first` is true if this mount holds no other lock on the file. Only then can it wait while other mounts take
    /// their turns.
    pub(crate) async fn take_turn(
        &self,
        session: &Session,
        file: &Address,
        is_first: bool,
        is_exclusive: bool,
    ) -> Option<Arc<()>> {
        let leases = &self.leases;
        let directory = file.target.directory;
        leases.obey_if_due();
        let is_contended = leases.state().locking.count(directory, is_exclusive)?;
        if leases.most == Some(Mode::Write) && !leases.writes_in(directory) {
            if is_first {
                let turn = leases.wait_for_turn(session, directory, is_contended);
                let _ = timeout(LONGEST_WAIT, turn).await;
            } else if !is_contended {
                leases.take(directory, Mode::Write).await;
            }
        }
        let turn = leases.state().holder.turn(directory, Session::clock())?;
        // Load the file's attributes, because a lock can be queued only for a cached file.
        self.stat(file).await.ok().map(|_| turn)
    }
}
