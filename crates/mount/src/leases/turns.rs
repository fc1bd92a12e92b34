//! Takes write leases for programs that lock files and write. Under such a lease, locks need no server. When several mounts do that
//! in one directory, they take [turns](minfs_leases::turns).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_client::proto::v1::LeaseManner;
use minfs_client::{Reason, Session};
use minfs_leases::Mode;
use tokio::time::timeout;

use super::{Leases, Way};
use crate::fs::Fs;
use crate::inodes::Address;

pub(super) const IN_TURN: Way = (Mode::Write, LeaseManner::InTurn);

/// A turn that is declined is asked for again after this time. Mostly a visitor has come first, and needs no longer.
pub(super) const AFTER_VISITOR: Duration = Duration::from_millis(100);

/// The pause between two looks at a turn whose lease is recalled.
const PAUSE: Duration = Duration::from_millis(2);

/// A mount asks for a directory's write lease when programs have written there and taken this many exclusive locks. The count starts
/// again after a pause of [`RECENT`].
const BUSY: u32 = 3;
const RECENT: Duration = Duration::from_secs(2);

/// A lock goes on without a turn after this time.
const LONGEST_WAIT: Duration = Duration::from_secs(1);

/// The directories in which programs have lately asked for exclusive locks.
#[derive(Default)]
pub(super) struct Locking(HashMap<u64, Locks>);

struct Locks {
    exclusive: u32,
    last: Instant,
    /// Without a write, the mount is a reader, and must not keep other readers waiting.
    has_written: bool,
    /// Another session has had a lock there. Then a visitor is probably a mount that ends its transaction and wants a turn next. If
    /// this mount began one without a lease, both would stay each other's visitors.
    is_contended: bool,
}

impl Locking {
    pub fn tend(&mut self) {
        self.0.retain(|_, it| it.last.elapsed() < RECENT);
    }

    /// Counts a request. If a write lease pays, returns whether the directory is contended.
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
    /// Gives recalled leases back when their turns are over. Never ends.
    pub(super) async fn end_turns(self: &Arc<Self>) {
        while self.obey_if_due() {
            tokio::time::sleep(PAUSE).await;
        }
        std::future::pending().await
    }

    /// Returns whether a recall still waits.
    fn obey_if_due(self: &Arc<Self>) -> bool {
        let mut state = self.state();
        let duties = state.holder.obey_if_due(Session::clock());
        self.carry_out(&mut state, duties);
        state.holder.postpones()
    }

    /// Whether it has the write lease. That counts as a use.
    fn writes_in(&self, directory: u64) -> bool {
        self.state().holder.may_queue(directory, Session::clock())
    }

    async fn wait_for_turn(self: &Arc<Self>, session: &Session, directory: u64, is_contended: bool) {
        let began = Instant::now();
        while !self.writes_in(directory) && !self.state().is_declined(directory, IN_TURN) {
            session.await_turn(directory, is_contended).await;
            let asked = Instant::now();
            // A task of its own: the holder must get the answer, also if the call is interrupted.
            if let Some(answered) = self.ask(directory, IN_TURN)
                && !matches!(tokio::spawn(answered).await, Ok(Some(Reason::Leased)))
            {
                return;
            }
            // Servers of 0.5.0 do not wait, and each try is a log entry.
            tokio::time::sleep_until((asked + ((asked - began) / 4).clamp(PAUSE, 10 * PAUSE)).into()).await;
        }
    }

    /// A program writes to a file in a directory.
    pub(crate) fn note_write(&self, directory: u64) {
        self.state()
            .locking
            .0
            .entry(directory)
            .and_modify(|it| it.has_written = true);
    }

    /// Another session has a lock in a directory. It needs the directory to go on, so a turn would only delay it.
    pub(crate) fn note_foreign_lock(&self, directory: u64) {
        let mut state = self.state();
        state.holder.end_turn(directory);
        if let Some(locks) = state.locking.0.get_mut(&directory) {
            (locks.is_contended, locks.last) = (true, Instant::now());
        }
    }
}

impl Fs {
    /// Takes the write lease before a lock, if that pays. `is_first`: the file has no other lock here, so others may have their turn
    /// before. The lock must keep the result.
    pub(crate) async fn take_turn(
        &self,
        session: &Session,
        file: &Address,
        (is_first, is_exclusive): (bool, bool),
    ) -> Option<Arc<()>> {
        let (leases, directory) = (&self.leases, file.target.directory);
        leases.obey_if_due();
        let is_contended = leases.state().locking.count(directory, is_exclusive)?;
        if leases.most == Some(Mode::Write) && !leases.writes_in(directory) {
            match (is_first, is_contended) {
                (true, _) => drop(
                    timeout(
                        LONGEST_WAIT,
                        leases.wait_for_turn(session, directory, is_contended),
                    )
                    .await,
                ),
                (false, false) => leases.take(directory, Mode::Write).await,
                (false, true) => (),
            }
        }
        let turn = leases.state().holder.turn(directory, Session::clock())?;
        // A lock is queued only for a file that the cache has.
        self.stat(file).await.ok().map(|_| turn)
    }
}
