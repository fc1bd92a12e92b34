//! `flock` and `fcntl` locks. Conflicts within this mount are decided here, and all others by the servers. Under a write lease, a
//! lock is queued if no other session has one in the file. A program that waits asks again and again.
//!
//! Invariants:
//! - All writes of a file are committed before one of its locks is given up, also those of mappings.
//! - After a lock is granted, the kernel shows the present version.
//! - A lock is noted here before it is asked for. So a `close` gives it up also if its answer was not awaited.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use fuser::Errno;
use minfs_client::proto::v1::{Lock, LockConflict, LockMode};
use minfs_client::{Operation, Outcome, Reason, Session};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::held_locks::{Holder, Holders, Key, key_of};
use super::{File, Occasion, OpenFile};
use crate::attributes::now;
use crate::errno::{Result, errno, gone};
use crate::fs::{Fs, locked};
use crate::leases::Writing;
use crate::requests::Call;

/// The last byte of a lock of the whole file.
pub(crate) const END: u64 = i64::MAX as u64;

/// The longest pause of a program that waits: at first, and after [`LONG_WAIT`]. Each try is a log entry.
const POLL: Duration = Duration::from_millis(16);
const SLOW_POLL: Duration = Duration::from_millis(64);
const LONG_WAIT: Duration = Duration::from_secs(10);

/// When this mount has had locks of a file for `RUN` without a lease, it leaves the file free for `GAP`. So others do not starve.
const RUN: Duration = Duration::from_millis(500);
const GAP: Duration = Duration::from_millis(25);

/// Locks are queued only while a file has fewer, and the mount fewer open files. So they stay below the limits of the servers.
const FEW: usize = 256;

#[derive(Default)]
pub(super) struct Locks {
    /// Held during each request, so that they go to the servers in the kernel's order.
    order: tokio::sync::Mutex<Order>,
    holders: Mutex<Holders>,
    unlocked: Notify,
}

#[derive(Default)]
struct Order {
    /// Since when the file is locked without a gap, and when its last lock was given up.
    began: Option<Instant>,
    freed: Option<Instant>,
    /// A request was interrupted, so the servers may have other locks than `holders`, until all are given up.
    is_unsure: bool,
    /// For `fcntl` and for `flock`: the write lease under which the servers were asked, and whether no other session had a lock.
    tested: [Option<(Writing, bool)>; 2],
}

impl Order {
    /// Before the first lock of a free file.
    async fn leave_gap(&mut self) {
        let free_for = self.freed.map_or(GAP, |freed| freed.elapsed());
        if free_for < GAP && self.began.is_some_and(|began| began.elapsed() < RUN) {
            return;
        }
        if free_for < GAP {
            sleep(GAP - free_for).await;
        }
        self.began = Some(Instant::now());
    }
}

fn unlock_of((owner, flock): Key) -> Lock {
    Lock {
        owner,
        flock,
        end: END,
        ..Lock::default()
    }
}

impl File {
    /// Takes, tests or gives up `lock`. Returns the lock that is in its way.
    async fn ask(
        &self,
        fs: &Fs,
        session: &Session,
        order: &mut Order,
        mut lock: Lock,
    ) -> Result<Option<LockConflict>> {
        {
            let mut state = self.state();
            lock.file = Some(state.address.handle());
            if !lock.test && lock.mode() != LockMode::Unlock {
                state.has_locked = Some(session.clone());
            }
        }
        let was_unsure = std::mem::replace(&mut order.is_unsure, true);
        let mut answer = Ok(locked(&self.locks.holders).conflict(&lock));
        if was_unsure || answer == Ok(None) && self.queue_lock(fs, session, order, &lock).await.is_none() {
            answer = send(session, &lock).await;
        }
        order.is_unsure = was_unsure;
        if matches!(answer, Ok(Some(conflict)) if conflict.session != session.id()) {
            let directory = self.state().address.target.directory;
            fs.leases.note_foreign_lock(directory);
        }
        answer
    }

    /// `None`: the servers must decide.
    async fn queue_lock(&self, fs: &Fs, session: &Session, order: &mut Order, lock: &Lock) -> Option<()> {
        // Nothing of a file is queued during one of its commits.
        let _gate = self.gate.read().await;
        let (file, tested) = (lock.file.as_ref()?, &mut order.tested[usize::from(lock.flock)]);
        let are_few = locked(&fs.files).len() < FEW && locked(&self.locks.holders).count() < FEW;
        let writing = fs.leases.writing(session, file).filter(|_| are_few)?;
        // Servers of 0.5.0 count the locks of this session, too. So they are not asked again while it has others.
        let has_others = locked(&self.locks.holders).others(lock).next().is_some();
        if !tested.is_some_and(|(under, is_alone)| under == writing && (is_alone || has_others)) {
            let mut any = Lock {
                start: 0,
                end: END,
                test: true,
                ignores_own: true,
                ..lock.clone()
            };
            any.set_mode(LockMode::Exclusive);
            *tested = Some((writing, send(session, &any).await == Ok(None)));
        }
        if *tested != Some((writing, true)) {
            fs.leases.note_foreign_lock(file.target.as_ref()?.directory);
            return None;
        }
        fs.leases.queue_lock(session, writing, lock).then_some(())
    }

    /// Gives up the range of `lock`.
    async fn unlock(self: &Arc<Self>, fs: &Arc<Fs>, order: &mut Order, lock: Lock) -> Result<()> {
        let holder = locked(&self.locks.holders)
            .0
            .get(&key_of(&lock))
            .map(|it| (it.has(&lock), it.session.clone()));
        let Some(((true, is_exclusive), session)) = holder else {
            return Ok(());
        };
        if is_exclusive {
            self.write_mapped_pages(fs).await;
        }
        self.flush(fs).await;
        self.ask(fs, &session, order, lock.clone()).await?;
        locked(&self.locks.holders).give_up(&lock);
        order.freed = Some(Instant::now());
        self.locks.unlocked.notify_waiters();
        Ok(())
    }

    /// Gives up all locks of the holders that `is_meant` chooses.
    pub(super) async fn unlock_all(self: &Arc<Self>, fs: &Arc<Fs>, is_meant: impl Fn(Key, &Holder) -> bool) {
        let meant = || {
            let holders = locked(&self.locks.holders);
            holders
                .0
                .iter()
                .find(|(key, holder)| is_meant(**key, holder))
                .map(|(key, _)| *key)
        };
        if meant().is_none() {
            return;
        }
        let mut order = self.locks.order.lock().await;
        while let Some(key) = meant() {
            // After an error, the `Unpin` of the file gives it up.
            let _ = self.unlock(fs, &mut order, unlock_of(key)).await;
            locked(&self.locks.holders).0.remove(&key);
        }
    }

    /// The session has ended. Returns the processes that had locks, each with its `open`.
    pub(crate) fn lose_locks(&self) -> Vec<(u32, Weak<OpenFile>)> {
        let holders = std::mem::take(&mut locked(&self.locks.holders).0).into_values();
        let lost: Vec<_> = holders.map(|holder| (holder.pid, holder.open)).collect();
        for open in lost.iter().filter_map(|(_, open)| open.upgrade()) {
            open.is_lost.store(true, Ordering::Relaxed);
        }
        lost
    }
}

/// Lets the servers decide. Returns the lock that is in the way.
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
    /// The session for a lock. `None`: nobody can change the file, or hold a lock of it.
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

    /// The lock that is in the way of `lock`. The process of another mount is 0.
    pub(crate) async fn test_lock(&self, call: &Call, lock: Lock) -> Result<Option<LockConflict>> {
        let session = self.session_for(call, &lock).await?;
        let Some(session) = session.filter(|_| lock.mode() != LockMode::Unlock) else {
            return Ok(None);
        };
        let mut order = self.file.locks.order.lock().await;
        let conflict = self.file.ask(&call.fs, &session, &mut order, lock).await?;
        Ok(conflict.map(|conflict| LockConflict {
            pid: if conflict.session == session.id() {
                conflict.pid
            } else {
                0
            },
            ..conflict
        }))
    }

    pub(crate) async fn set_lock(self: &Arc<Self>, call: &Call, lock: Lock, waits: bool) -> Result<()> {
        let (fs, file) = (&call.fs, &self.file);
        if lock.mode() == LockMode::Unlock {
            self.check()?;
            return file.unlock(fs, &mut *file.locks.order.lock().await, lock).await;
        }
        let (began, mut pause) = (Instant::now(), POLL / 16);
        loop {
            let unlocked = file.locks.unlocked.notified();
            let Some(conflict) = self.try_lock(call, &lock, waits).await? else {
                return file
                    .catch_up(fs, Occasion::Lock)
                    .await
                    .map(|attr| self.note_size(attr.size));
            };
            let is_here = fs
                .sessions
                .current()
                .is_some_and(|session| session.id() == conflict.session);
            // The kernel reports the last `close` of a file only after it has returned, so that unlock may be on its way.
            // That is so for `flock` and for `F_OFD_SETLK`, which looks like any lock of `fcntl` here.
            // Who has a lock of the file does not wait for that: the other one may wait for it, as SQLite does in each commit.
            let has_lock = locked(&file.locks.holders).0.contains_key(&key_of(&lock));
            let may_end_soon = !is_here && pause < POLL && !has_lock;
            if !waits && !may_end_soon {
                return Err(Errno::EAGAIN);
            }
            let _ = timeout(if is_here { SLOW_POLL } else { pause }, unlocked).await;
            if waits && call.interrupt.is_set() {
                return Err(Errno::EINTR);
            }
            pause = (pause * 2).min(if began.elapsed() < LONG_WAIT {
                POLL
            } else {
                SLOW_POLL
            });
        }
    }

    async fn try_lock(
        self: &Arc<Self>,
        call: &Call,
        lock: &Lock,
        waits: bool,
    ) -> Result<Option<LockConflict>> {
        let (fs, file, key) = (&call.fs, &self.file, key_of(lock));
        let mut order = file.locks.order.lock().await;
        let Some(session) = self.session_for(call, lock).await? else {
            return Ok(None);
        };
        let (is_first, address) = (
            locked(&file.locks.holders).0.is_empty(),
            file.state().address.clone(),
        );
        let turn = fs
            .take_turn(&session, &address, (is_first, lock.mode() == LockMode::Exclusive))
            .await;
        order.is_unsure &= !is_first;
        if is_first && turn.is_none() {
            order.leave_gap().await;
        }
        let was_exclusive = locked(&file.locks.holders)
            .0
            .get(&key)
            .is_some_and(|it| it.has(lock).1);
        if was_exclusive && lock.mode() == LockMode::Shared {
            file.write_mapped_pages(fs).await;
            file.flush(fs).await;
        }
        let before = locked(&file.locks.holders).take(lock, session.clone(), self, turn);
        let answer = file.ask(fs, &session, &mut order, lock.clone()).await;
        if answer != Ok(None) {
            let holders = &mut locked(&file.locks.holders).0;
            // The session may have ended, and its locks with it.
            let before = holders.remove(&key).and(before);
            holders.extend(before.map(|before| (key, before)));
        }
        // As on Linux, `flock` gives up its shared lock while it waits. Two that convert theirs would wait for each other.
        if lock.flock && waits && matches!(answer, Ok(Some(_))) {
            file.unlock(fs, &mut order, unlock_of(key)).await?;
        }
        answer
    }
}
