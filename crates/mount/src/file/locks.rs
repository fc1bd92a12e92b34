//! Implements `flock` and `fcntl` locks.
//!
//! Conflicts between programs on this mount are decided locally, and the servers decide all other conflicts. Under a
//! write lease, a lock is granted immediately and sent to the servers later, provided that no other session holds a
//! lock on the file. A blocking request polls until the lock is free. The servers keep a queue of the mounts that
//! poll, and tell a mount to yield to those that have waited longer.
//!
//! Invariants:
//!
//! - All writes to a file, including writes through memory mappings, are committed before a lock on it is released.
//! - After a lock is granted, the kernel shows the current version of the file.
//! - A lock is recorded locally before it is requested from the servers. So `close` releases it even if the request was
//!   interrupted.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use fuser::Errno;
use minfs_client::proto::v1::{Lock, LockConflict, LockMode};
use minfs_client::{Operation, Outcome, Reason, Session};
use minfs_net::Backoff;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::held_locks::{Holder, Holders, LockOwnerKey, key_of};
use super::{File, OpenFile, RefreshReason};
use crate::attributes::now;
use crate::errno::{Result, errno, gone};
use crate::fs::{Fs, locked};
use crate::leases::Writing;
use crate::requests::Call;

/// The end offset of a lock that covers the whole file.
pub(crate) const END: u64 = i64::MAX as u64;

/// The maximum interval between attempts to get a contended lock: `POLL` at first, and `SLOW_POLL` after [`LONG_WAIT`].
/// Each attempt costs a Raft log entry.
const POLL: Duration = Duration::from_millis(16);
const SLOW_POLL: Duration = Duration::from_millis(64);
const LONG_WAIT: Duration = Duration::from_secs(10);

/// How long a request yields to one waiting mount that does not take the lock. That mount may have given up, or may wait
/// for a third program that in turn waits for this one.
const YIELD_FOR: Duration = Duration::from_millis(300);

/// Lock requests are queued only while the file has fewer locks than this, and the mount has fewer open files than
/// this. That keeps queued locks within the servers' limits.
const FEW: usize = 256;

#[derive(Default)]
pub(super) struct Locks {
    /// Held during each lock request, so that requests reach the servers in the order in which the kernel sent them.
    order: tokio::sync::Mutex<LockOrdering>,
    holders: Mutex<Holders>,
    unlocked: Notify,
}

#[derive(Default)]
struct LockOrdering {
    /// Set after an interrupted request. The servers' record of our locks may then differ from `holders`, until all
    /// locks are released.
    is_unsure: bool,
    /// The write lease under which the servers have reported no locks of other sessions: one for `fcntl`, and one for
    /// `flock`.
    tested: [Option<Writing>; 2],
}

fn unlock_of((owner, flock): LockOwnerKey) -> Lock {
    Lock {
        owner,
        flock,
        end: END,
        ..Lock::default()
    }
}

impl File {
    /// Acquires, tests or releases `lock`. Returns the conflicting lock, if there is one.
    async fn ask(
        &self,
        fs: &Fs,
        session: &Session,
        order: &mut LockOrdering,
        mut lock: Lock,
    ) -> Result<Option<LockConflict>> {
        {
            let mut state = self.state();
            lock.file = Some(state.address.handle());
            if !lock.test && lock.mode() != LockMode::Unlock {
                state.has_locked = Some(session.clone());
            }
            if lock.mode() == LockMode::Unlock {
                fs.leases.note_unlock(state.address.target.directory);
            }
        }
        let was_unsure = std::mem::replace(&mut order.is_unsure, true);
        let mut answer = Ok(locked(&self.locks.holders).conflict(&lock));
        let is_decided =
            !was_unsure && (answer != Ok(None) || self.queue_lock(fs, session, order, &lock).await);
        if !is_decided {
            answer = send(session, &lock).await;
        }
        order.is_unsure = was_unsure;
        if matches!(answer, Ok(Some(conflict)) if conflict.session != session.id()) {
            let directory = self.state().address.target.directory;
            fs.leases.note_foreign_lock(directory);
        }
        answer
    }

    /// Tries to grant `lock` locally under a write lease. Returns false if the request must wait for the servers.
    async fn queue_lock(&self, fs: &Fs, session: &Session, order: &mut LockOrdering, lock: &Lock) -> bool {
        // Wait for a running commit of this file, because no operation on the file can be queued during a commit.
        let _gate = self.gate.read().await;
        let file = self.state().address.handle();
        let tested = &mut order.tested[usize::from(lock.flock)];
        let are_few = locked(&fs.files).len() < FEW && locked(&self.locks.holders).count() < FEW;
        let Some(writing) = fs.leases.writing(session, &file).filter(|_| are_few) else {
            return false;
        };
        if *tested != Some(writing) {
            let mut any = Lock {
                start: 0,
                end: END,
                test: true,
                ignores_own: true,
                queues: false,
                ..lock.clone()
            };
            any.set_mode(LockMode::Exclusive);
            if send(session, &any).await != Ok(None) {
                fs.leases
                    .note_foreign_lock(file.target.unwrap_or_default().directory);
                return false;
            }
            *tested = Some(writing);
        }
        // The servers must not make a lock yield that the program already has.
        let granted = Lock {
            queues: false,
            ..lock.clone()
        };
        fs.leases.queue_lock(session, writing, &granted)
    }

    /// Commits the file's buffered writes, and then unlocks the byte range of `lock`. Does nothing if the owner holds
    /// no lock in that range.
    async fn unlock(self: &Arc<Self>, fs: &Arc<Fs>, order: &mut LockOrdering, lock: Lock) -> Result<()> {
        let (is_exclusive, session) = match locked(&self.locks.holders).0.get(&key_of(&lock)) {
            Some(holder) if holder.overlaps(&lock) => (holder.is_exclusive_in(&lock), holder.session.clone()),
            Some(_) | None => return Ok(()),
        };
        if is_exclusive {
            self.write_mapped_pages(fs).await;
        }
        self.flush(fs).await;
        self.ask(fs, &session, order, lock.clone()).await?;
        locked(&self.locks.holders).give_up(&lock);
        self.locks.unlocked.notify_waiters();
        Ok(())
    }

    /// Releases all locks of the holders for which `is_meant` returns true.
    pub(super) async fn unlock_all(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        is_meant: impl Fn(LockOwnerKey, &Holder) -> bool,
    ) {
        let meant = || {
            let holders = locked(&self.locks.holders);
            let found = holders.0.iter().find(|(key, holder)| is_meant(**key, holder));
            found.map(|(key, _)| *key)
        };
        if meant().is_none() {
            return;
        }
        let mut order = self.locks.order.lock().await;
        while let Some(key) = meant() {
            // An error can be ignored: the `Unpin` that follows the file's last close also releases the lock.
            let _ = self.unlock(fs, &mut order, unlock_of(key)).await;
            locked(&self.locks.holders).0.remove(&key);
        }
    }

    /// Returns the file's directory if a program holds a lock on the file.
    pub(super) fn locked_directory(&self) -> Option<u64> {
        let is_locked = !locked(&self.locks.holders).0.is_empty();
        is_locked.then(|| self.state().address.target.directory)
    }

    /// Discards all locks because the session has ended. Returns the process id and open file of each former holder.
    pub(crate) fn lose_locks(&self) -> Vec<(u32, Weak<OpenFile>)> {
        let holders = std::mem::take(&mut locked(&self.locks.holders).0).into_values();
        let lost: Vec<_> = holders.map(|holder| (holder.pid, holder.open)).collect();
        for open in lost.iter().filter_map(|(_, open)| open.upgrade()) {
            open.is_lost.store(true, Ordering::Relaxed);
        }
        lost
    }
}

/// Sends a lock request to the servers. Returns the conflicting lock, if there is one.
async fn send(session: &Session, lock: &Lock) -> Result<Option<LockConflict>> {
    loop {
        return match session.change(Operation::Lock(lock.clone()), now()).await {
            Ok(Outcome::LockConflict(conflict)) if conflict.has_ended => continue,
            Ok(Outcome::LockConflict(conflict)) => Ok(Some(conflict)),
            Ok(_) => Ok(None),
            Err(error) if error.reason() == Some(Reason::LimitReached) => Err(Errno::ENOLCK),
            Err(error) => Err(gone(errno(error))),
        };
    }
}

impl OpenFile {
    /// Returns the session in which to request `lock`. Returns `None` if the request succeeds without the servers: for
    /// a past version of a file, or for a test or shared lock on a read-only mount without a session.
    async fn session_for(&self, call: &Call, lock: &Lock) -> Result<Option<Session>> {
        self.check()?;
        if !self.file.state().address.is_present() {
            return Ok(None);
        }
        match call.fs.sessions.of(call.pid).await {
            Err(Errno::EROFS) if lock.test || lock.mode() == LockMode::Shared => Ok(None),
            Err(Errno::EROFS) => Err(Errno::ENOLCK),
            session => session.map(Some),
        }
    }

    /// Implements `F_GETLK`: returns a lock that conflicts with `lock`. Its pid is 0 if the holder is on another mount.
    pub(crate) async fn test_lock(&self, call: &Call, lock: Lock) -> Result<Option<LockConflict>> {
        let session = self.session_for(call, &lock).await?;
        let Some(session) = session.filter(|_| lock.mode() != LockMode::Unlock) else {
            return Ok(None);
        };
        let mut order = self.file.locks.order.lock().await;
        let mut conflict = self.file.ask(&call.fs, &session, &mut order, lock).await?;
        if let Some(foreign) = conflict.as_mut().filter(|it| it.session != session.id()) {
            foreign.pid = 0;
        }
        Ok(conflict)
    }

    pub(crate) async fn set_lock(self: &Arc<Self>, call: &Call, mut lock: Lock, waits: bool) -> Result<()> {
        let fs = &call.fs;
        let file = &self.file;
        file.note_other_call(call.pid);
        if lock.mode() == LockMode::Unlock {
            self.check()?;
            return file.unlock(fs, &mut *file.locks.order.lock().await, lock).await;
        }
        let began = Instant::now();
        let mut backoff = Backoff::new(POLL / 16, POLL);
        let mut yielding: Option<(u64, Instant)> = None;
        loop {
            let unlocked = file.locks.unlocked.notified();
            lock.queues = yielding.is_none_or(|(_, since)| since.elapsed() < YIELD_FOR);
            let Some(conflict) = self.try_lock(call, &lock, waits).await? else {
                return file.catch_up(fs, RefreshReason::Lock).await.map(drop);
            };
            let earlier = yielding.filter(|(session, _)| *session == conflict.session);
            yielding = conflict
                .is_waiting
                .then(|| earlier.unwrap_or((conflict.session, Instant::now())));
            let is_here = fs.sessions.current().map(|it| it.id()) == Some(conflict.session);
            // Even a non-blocking request retries briefly. The other mount's kernel reports the last `close` of a file
            // only after the call has returned, so the unlock may still be in transit. This affects `flock` and
            // `F_OFD_SETLK`, which FUSE does not distinguish from other `fcntl` locks.
            //
            // An owner that already holds a lock on the file does not retry, because the other side may be waiting for
            // that lock, as SQLite does in every commit.
            let has_lock = locked(&file.locks.holders).0.contains_key(&key_of(&lock));
            let pause = backoff.pause();
            let may_end_soon = !is_here && pause < POLL && !has_lock;
            // A lock that nobody holds is never refused.
            if !waits && !may_end_soon && !conflict.is_waiting {
                return Err(Errno::EAGAIN);
            }
            let _ = timeout(if is_here { SLOW_POLL } else { pause }, unlocked).await;
            if waits && call.interrupt.is_set() {
                return Err(Errno::EINTR);
            }
            if began.elapsed() >= LONG_WAIT {
                backoff.longest = SLOW_POLL;
            }
        }
    }

    async fn try_lock(
        self: &Arc<Self>,
        call: &Call,
        lock: &Lock,
        waits: bool,
    ) -> Result<Option<LockConflict>> {
        let fs = &call.fs;
        let file = &self.file;
        let key = key_of(lock);
        let mut order = file.locks.order.lock().await;
        let Some(session) = self.session_for(call, lock).await? else {
            return Ok(None);
        };
        let is_first = locked(&file.locks.holders).0.is_empty();
        let address = file.state().address.clone();
        let turn = fs
            .take_turn(&session, &address, is_first, lock.mode() == LockMode::Exclusive)
            .await;
        order.is_unsure &= !is_first;
        let was_exclusive = locked(&file.locks.holders)
            .0
            .get(&key)
            .is_some_and(|it| it.is_exclusive_in(lock));
        if was_exclusive && lock.mode() == LockMode::Shared {
            file.write_mapped_pages(fs).await;
            file.flush(fs).await;
        }
        let before = locked(&file.locks.holders).take(lock, session.clone(), self, turn);
        let answer = file.ask(fs, &session, &mut order, lock.clone()).await;
        if answer != Ok(None) {
            let holders = &mut locked(&file.locks.holders).0;
            // Undo the local record of the lock that was not granted. Restore the owner's earlier locks, unless the
            // session has ended meanwhile and discarded them.
            let before = holders.remove(&key).and(before);
            holders.extend(before.map(|before| (key, before)));
        }
        // As on a local Linux file system, `flock` releases its shared lock while it waits. Otherwise two processes
        // that both upgrade to an exclusive lock would deadlock.
        if lock.flock && waits && matches!(answer, Ok(Some(conflict)) if !conflict.is_waiting) {
            file.unlock(fs, &mut order, unlock_of(key)).await?;
        }
        answer
    }
}
