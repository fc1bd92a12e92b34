//! `flock` and `fcntl` locks. The servers decide all conflicts, also those within this mount. A program that waits asks again and
//! again. Under a write lease, a lock that can meet no other one is queued.
//!
//! Invariants:
//! - All writes of a file are committed before one of its locks is given up, also those of mappings.
//! - After a lock is granted, the kernel shows the present version.
//! - A lock is noted here before it is asked for. So a `close` gives it up also if its answer was not awaited.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use fuser::Errno;
use minfs_client::proto::v1::{Lock, LockConflict, LockMode};
use minfs_client::{Operation, Outcome, Reason, Session};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::ranges::Ranges;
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

/// When this mount has had locks of a file for `TURN`, it leaves the file free for `GAP`. So other mounts do not starve.
const TURN: Duration = Duration::from_millis(500);
const GAP: Duration = Duration::from_millis(25);

/// Locks are queued only while a file has fewer, and the mount fewer open files. So they stay below the limits of the servers.
const FEW: usize = 256;

/// The owner, and whether it is one of `flock`.
type Key = (u64, bool);

#[derive(Default)]
pub(super) struct Locks {
    /// Held during each request, so that they go to the servers in the kernel's order.
    order: tokio::sync::Mutex<Turn>,
    holders: Mutex<HashMap<Key, Holder>>,
    unlocked: Notify,
    /// For `fcntl` and for `flock`: the write lease under which the servers have no other locks than `holders`.
    alone: Mutex<[Option<Writing>; 2]>,
}

/// Since when the file is locked without a gap, and when its last lock was given up.
#[derive(Default)]
struct Turn {
    began: Option<Instant>,
    freed: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct Holder {
    held: Ranges,
    exclusive: Ranges,
    session: Session,
    pid: u32,
    /// The `open` by which it has locked last.
    open: Weak<OpenFile>,
}

impl Holder {
    pub(super) fn is_of(&self, open: &Arc<OpenFile>) -> bool {
        self.open.as_ptr() == Arc::as_ptr(open)
    }

    fn set(&mut self, range: Range<u64>, mode: LockMode) {
        self.held.remove(&range);
        self.exclusive.remove(&range);
        if mode == LockMode::Exclusive {
            self.exclusive.insert(range.clone());
        }
        if mode != LockMode::Unlock {
            self.held.insert(range);
        }
    }
}

impl Turn {
    /// Before the first lock of a free file.
    async fn begin(&mut self) {
        let free_for = self.freed.map_or(GAP, |freed| freed.elapsed());
        if free_for < GAP && self.began.is_some_and(|began| began.elapsed() < TURN) {
            return;
        }
        if free_for < GAP {
            sleep(GAP - free_for).await;
        }
        self.began = Some(Instant::now());
    }
}

fn range_of(lock: &Lock) -> Range<u64> {
    lock.start..lock.end.saturating_add(1)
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
    /// Sends `lock`. Returns the lock that is in its way.
    async fn ask(
        &self,
        fs: &Fs,
        session: &Session,
        mut lock: Lock,
    ) -> minfs_client::Result<Option<LockConflict>> {
        {
            let mut state = self.state();
            lock.file = Some(state.address.handle());
            if !lock.test && lock.mode() != LockMode::Unlock {
                state.has_locked = Some(session.clone());
            }
        }
        if self.queue_lock(fs, session, &lock).await.is_some() {
            return Ok(None);
        }
        loop {
            match session.change(Operation::Lock(lock.clone()), now()).await? {
                Outcome::LockConflict(conflict) if conflict.has_ended => (),
                Outcome::LockConflict(conflict) => return Ok(Some(conflict)),
                _ => return Ok(None),
            }
        }
    }

    /// `None`: the servers must decide. If that is interrupted, `holders` may differ from them, so they are asked anew afterwards.
    async fn queue_lock(&self, fs: &Fs, session: &Session, lock: &Lock) -> Option<()> {
        let (kind, range) = (usize::from(lock.flock), range_of(lock));
        let known = locked(&self.locks.alone)[kind].take();
        let writing = fs
            .leases
            .writing(session, lock.file.as_ref()?)
            .filter(|_| locked(&fs.files).len() < FEW)?;
        {
            let holders = locked(&self.locks.holders);
            let mut others = holders
                .iter()
                .filter(|((owner, flock), _)| *flock == lock.flock && *owner != lock.owner);
            let may_meet = others.any(|(_, other)| match lock.mode() {
                _ if known != Some(writing) => true,
                LockMode::Unlock => false,
                LockMode::Shared => other.exclusive.overlaps(&range),
                LockMode::Exclusive => other.held.overlaps(&range),
            });
            let count: usize = holders
                .values()
                .map(|it| it.held.len() + 2 * it.exclusive.len())
                .sum();
            (!may_meet && count < FEW).then_some(())?;
        }
        if known != Some(writing) {
            let any = Lock {
                mode: LockMode::Exclusive.into(),
                start: 0,
                end: END,
                test: true,
                ..lock.clone()
            };
            matches!(
                session.change(Operation::Lock(any), now()).await,
                Ok(Outcome::Done(_))
            )
            .then_some(())?;
        }
        let is_queued = fs.leases.queue_lock(session, writing, lock);
        is_queued.then(|| locked(&self.locks.alone)[kind] = Some(writing))
    }

    /// Gives up the range of `lock`. The caller has the turn.
    async fn unlock(self: &Arc<Self>, fs: &Arc<Fs>, turn: &mut Turn, lock: Lock) -> Result<()> {
        let (key, range) = ((lock.owner, lock.flock), range_of(&lock));
        let holder = locked(&self.locks.holders).get(&key).cloned();
        let Some(holder) = holder.filter(|holder| holder.held.overlaps(&range)) else {
            return Ok(());
        };
        if holder.exclusive.overlaps(&range) {
            self.write_mapped_pages(fs).await;
        }
        self.flush(fs).await;
        self.ask(fs, &holder.session, lock).await.map_err(lock_errno)?;
        let mut holders = locked(&self.locks.holders);
        holders
            .entry(key)
            .and_modify(|holder| holder.set(range, LockMode::Unlock));
        holders.retain(|_, holder| !holder.held.is_empty());
        turn.freed = Some(Instant::now());
        self.locks.unlocked.notify_waiters();
        Ok(())
    }

    /// Gives up all locks of the holders that `is_meant` chooses.
    pub(super) async fn unlock_all(self: &Arc<Self>, fs: &Arc<Fs>, is_meant: impl Fn(Key, &Holder) -> bool) {
        let meant = || {
            let holders = locked(&self.locks.holders);
            holders
                .iter()
                .find(|(key, holder)| is_meant(**key, holder))
                .map(|(key, _)| *key)
        };
        if meant().is_none() {
            return;
        }
        let mut turn = self.locks.order.lock().await;
        while let Some(key) = meant() {
            // After an error, the `Unpin` of the file gives it up.
            let _ = self.unlock(fs, &mut turn, unlock_of(key)).await;
            locked(&self.locks.holders).remove(&key);
        }
    }

    /// The session has ended. Returns the processes that had locks, each with its `open`.
    pub(crate) fn lose_locks(&self) -> Vec<(u32, Weak<OpenFile>)> {
        let holders = std::mem::take(&mut *locked(&self.locks.holders)).into_values();
        let lost: Vec<_> = holders.map(|holder| (holder.pid, holder.open)).collect();
        for open in lost.iter().filter_map(|(_, open)| open.upgrade()) {
            open.is_lost.store(true, Ordering::Relaxed);
        }
        lost
    }
}

fn lock_errno(error: minfs_client::Error) -> Errno {
    match error.reason() {
        Some(Reason::LimitReached) => Errno::ENOLCK,
        _ => gone(errno(error)),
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
        let _turn = self.file.locks.order.lock().await;
        let conflict = self
            .file
            .ask(&call.fs, &session, lock)
            .await
            .map_err(lock_errno)?;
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
                return file.catch_up(fs, Occasion::Lock).await.map(drop);
            };
            let is_here = fs
                .sessions
                .current()
                .is_some_and(|session| session.id() == conflict.session);
            // The kernel reports the last `close` of a file only after it has returned, so that unlock may be on its way.
            // That is so for `flock` and for `F_OFD_SETLK`, which looks like any lock of `fcntl` here.
            // Who has a lock of the file does not wait for that: the other one may wait for it, as SQLite does in each commit.
            let has_lock = locked(&file.locks.holders).contains_key(&(lock.owner, lock.flock));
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
        let (fs, file, key) = (&call.fs, &self.file, (lock.owner, lock.flock));
        let mut turn = file.locks.order.lock().await;
        let Some(session) = self.session_for(call, lock).await? else {
            return Ok(None);
        };
        if locked(&file.locks.holders).is_empty() {
            turn.begin().await;
        }
        let before = locked(&file.locks.holders).get(&key).cloned();
        let was_exclusive = before
            .as_ref()
            .is_some_and(|it| it.exclusive.overlaps(&range_of(lock)));
        if was_exclusive && lock.mode() == LockMode::Shared {
            file.write_mapped_pages(fs).await;
            file.flush(fs).await;
        }
        let (held, exclusive) = before
            .clone()
            .map(|it| (it.held, it.exclusive))
            .unwrap_or_default();
        let mut holder = Holder {
            held,
            exclusive,
            session: session.clone(),
            pid: lock.pid,
            open: Arc::downgrade(self),
        };
        holder.set(range_of(lock), lock.mode());
        locked(&file.locks.holders).insert(key, holder);
        let answer = file.ask(fs, &session, lock.clone()).await;
        if !matches!(answer, Ok(None)) {
            locked(&file.locks.holders)
                .entry(key)
                .and_modify(|holder| match before {
                    Some(before) => *holder = before,
                    None => holder.held = Ranges::default(),
                });
            locked(&file.locks.holders).retain(|_, holder| !holder.held.is_empty());
        }
        // As on Linux, `flock` gives up its shared lock while it waits. Two that convert theirs would wait for each other.
        if lock.flock && waits && matches!(answer, Ok(Some(_))) {
            file.unlock(fs, &mut turn, unlock_of(key)).await?;
        }
        answer.map_err(lock_errno)
    }
}
