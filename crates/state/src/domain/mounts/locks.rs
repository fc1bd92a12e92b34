//! Manages the pins of sessions on open files, and the advisory locks of `fcntl` and `flock`.
//!
//! Invariants:
//!
//! - Among sessions that have not ended, no two locks conflict.
//! - A lock stops blocking other sessions once its user has lost the right to take it, for whatever reason.
//! - [`Session::holds`] equals the number of the session's pins plus the number of its locks.

use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use super::lock_queue;
use crate::domain::access::rights::Access;
use crate::domain::command::{Applied, Credential, Handle, LockAction, Outcome, Refusal, Subject};
use crate::domain::formats::WITH_REVOCABLE_LOCKS;
use crate::domain::history::inode_names::{count_deleted, other_names, unpinned};
use crate::domain::history::past::ChangeContext;
use crate::domain::names::inodes::{ResolvedHandle, resolve};
use crate::domain::state::{HIDDEN, Hold, Lock, Right, Session, SessionId, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::allowed;

/// The maximum total number of pins and locks in one session.
const MAX_HOLDS: u64 = 1 << 17;

/// The maximum number of locks that one session can have on one file.
const MAX_LOCKS: usize = 4096;

/// Returns the session that sent a change, or a refusal if it has ended. An earlier step of the same request may have
/// closed the session.
pub(crate) fn session_of<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
) -> Result<Result<Session, Refusal>, T::Error> {
    let Some(id) = context.session else {
        return Ok(Err(Refusal::invalid_argument("this operation needs a session")));
    };
    let session = tables.session(id)?.filter(|session| !session.has_ended);
    Ok(session.ok_or_else(|| refusals::session_ended(id.0).into()))
}

/// Pins a file, so that it stays reachable by its inode even after it is deleted.
pub(crate) fn pin<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    file: &Handle,
) -> Result<Applied, T::Error> {
    let session = allowed!(session_of(tables, context)?);
    let found = allowed!(resolve(
        tables,
        context.access.to(Right::Read),
        file,
        Stamp::PRESENT
    )?);
    if tables.hold(file.inode, session.id)?.is_none() {
        allowed!(put_hold(tables, session, file.inode, None, &Hold::default())?);
    }
    if found.directory == HIDDEN {
        allowed!(count_deleted(tables, &found.entry, found.entry.size)?);
    }
    Ok(Ok(Outcome::Changed))
}

/// Releases a session's pin on a file together with its locks there. Does nothing if there is no such pin.
pub(crate) fn release_hold<T: Tables>(tables: &mut T, id: SessionId, inode: InodeId) -> Result<(), T::Error> {
    let Some(hold) = tables.hold(inode, id)? else {
        return Ok(());
    };
    tables.remove_hold(inode, id)?;
    if let Some(mut session) = tables.session(id)? {
        session.holds = session.holds.saturating_sub(size_of_hold(&hold));
        tables.put_session(&session)?;
    }
    if tables.is_held(inode)? {
        Ok(())
    } else {
        unpinned(tables, inode)
    }
}

fn size_of_hold(hold: &Hold) -> u64 {
    1 + hold.locks.len() as u64
}

/// Stores `hold` in place of `old`. Refuses if the session would exceed its limits for pins and locks.
fn put_hold<T: Tables>(
    tables: &mut T,
    mut session: Session,
    inode: InodeId,
    old: Option<&Hold>,
    hold: &Hold,
) -> Result<Result<(), Refusal>, T::Error> {
    session.holds = session.holds.saturating_sub(old.map_or(0, size_of_hold)) + size_of_hold(hold);
    if session.holds > MAX_HOLDS {
        return Ok(Err(
            refusals::too_many_of_session(MAX_HOLDS, "pins and locks").into()
        ));
    }
    if hold.locks.len() > MAX_LOCKS {
        return Ok(Err(
            refusals::too_many_of_session(MAX_LOCKS, "locks in one file").into()
        ));
    }
    tables.put_session(&session)?;
    tables.put_hold(inode, session.id, hold).map(Ok)
}

/// Takes, tests or releases an advisory lock.
pub(crate) fn lock<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    file: &Handle,
    lock: Lock,
    action: LockAction,
) -> Result<Applied, T::Error> {
    let session = allowed!(session_of(tables, context)?);
    // Releasing a lock needs no checks. It must work even if the file is gone or the user has lost the rights to it.
    let mut obstacle = None;
    if action != LockAction::Release {
        obstacle = allowed!(held_by_other(tables, context, session.id, file, &lock, action)?);
    }
    let old = tables.hold(file.inode, session.id)?;
    let mut hold = old.clone().unwrap_or_default();
    let mut is_waiting = false;
    if action == LockAction::Queue && obstacle.is_none() {
        obstacle = lock_queue::ahead(tables, context.now_ms, file.inode, (session.id, &hold), &lock)?;
        is_waiting = obstacle.is_some();
    }
    if let Some((holder, met)) = obstacle {
        if action == LockAction::Queue && holder != session.id {
            lock_queue::join(&mut hold, lock, context.now_ms);
            allowed!(put_hold(tables, session, file.inode, old.as_ref(), &hold)?);
        }
        // Do not reveal which owner inside the other session has the lock.
        let lock = Lock {
            owner: 0,
            is_flock: false,
            ..met
        };
        return Ok(Ok(Outcome::LockConflict {
            session: holder,
            lock,
            is_waiting,
        }));
    }
    match action {
        LockAction::Take | LockAction::Queue => {
            hold.locks = with(&hold.locks, lock);
            lock_queue::leave(&mut hold, &lock);
        }
        LockAction::Release if old.is_some() => hold.locks = without(&hold.locks, &lock),
        LockAction::Release | LockAction::Test | LockAction::TestOthers => return Ok(Ok(Outcome::Changed)),
    }
    Ok(put_hold(tables, session, file.inode, old.as_ref(), &hold)?.map(|()| Outcome::Changed))
}

/// A lock, and the session that holds it or waits for it.
pub(super) type Obstacle = (SessionId, Lock);

/// Checks the caller's right to `lock`, and returns a conflicting lock of another owner. Revokes the conflicting locks
/// whose users have lost their right.
fn held_by_other<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    id: SessionId,
    file: &Handle,
    lock: &Lock,
    action: LockAction,
) -> Result<Result<Option<Obstacle>, Refusal>, T::Error> {
    let right = if matches!(action, LockAction::Take | LockAction::Queue) {
        right_for(lock)
    } else {
        Right::Read
    };
    let found = allowed!(resolve(tables, context.access.to(right), file, Stamp::PRESENT)?);
    allowed!(check_not_revoked(tables, context, file)?);
    while let Some((holder, met)) = conflict(tables, id, file.inode, lock, action)? {
        if holder.id == id || may_keep(tables, context, &holder, &found, &met)? {
            return Ok(Ok(Some((holder.id, met))));
        }
        let old = tables.hold(file.inode, holder.id)?;
        let revoked = Hold {
            is_revoked: true,
            ..Hold::default()
        };
        allowed!(put_hold(tables, holder, file.inode, old.as_ref(), &revoked)?);
    }
    Ok(Ok(None))
}

fn right_for(lock: &Lock) -> Right {
    if lock.is_exclusive && !lock.is_flock {
        Right::Write
    } else {
        Right::Read
    }
}

/// Returns whether the user of the session `holder` still has the right that `lock` requires, at any of the file's hard
/// links.
fn may_keep<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    holder: &Session,
    found: &ResolvedHandle,
    lock: &Lock,
) -> Result<bool, T::Error> {
    if holder.user.is_empty() || tables.counters()?.format < WITH_REVOCABLE_LOCKS {
        return Ok(true);
    }
    let user = Subject::User(Credential {
        user: holder.user.clone(),
        key: None,
        limits: Vec::new(),
        by_policy: Default::default(),
    });
    let Ok(access) = Access::of(tables, &user, context.now_ms)? else {
        return Ok(false);
    };
    let others = other_names(tables, found.place(), &found.entry)?;
    for (directory, name) in [(found.directory, found.name.clone())].into_iter().chain(others) {
        if access
            .to(right_for(lock))
            .is_met(tables, directory, &name, Some(&found.entry))?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Refuses access to a file if the session's locks on it were revoked, because the mount may still believe that it
/// holds them. The refusals stop when the session releases its pin.
pub(crate) fn check_not_revoked<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    file: &Handle,
) -> Result<Result<(), Refusal>, T::Error> {
    Ok(match context.session {
        Some(id)
            if tables.counters()?.format >= WITH_REVOCABLE_LOCKS
                && tables.hold(file.inode, id)?.is_some_and(|hold| hold.is_revoked) =>
        {
            Err(refusals::lock_revoked(&file.target).into())
        }
        Some(_) | None => Ok(()),
    })
}

/// Returns the first lock that conflicts with `wanted`, together with the session that holds it.
fn conflict<T: ReadTables>(
    tables: &T,
    id: SessionId,
    inode: InodeId,
    wanted: &Lock,
    action: LockAction,
) -> Result<Option<(Session, Lock)>, T::Error> {
    for (session, hold) in tables.holds(inode)? {
        let is_in_the_way = |lock: &Lock| {
            (session != id || lock.owner != wanted.owner && action != LockAction::TestOthers)
                && excludes(lock, wanted)
        };
        if let Some(lock) = hold.locks.into_iter().find(is_in_the_way)
            && let Some(holder) = tables.session(session)?.filter(|session| !session.has_ended)
        {
            return Ok(Some((holder, lock)));
        }
    }
    Ok(None)
}

/// Returns whether two owners cannot hold these locks at the same time.
pub(super) fn excludes(a: &Lock, b: &Lock) -> bool {
    a.is_flock == b.is_flock && (a.is_exclusive || b.is_exclusive) && overlap(a, b)
}

pub(super) fn overlap(a: &Lock, b: &Lock) -> bool {
    a.start <= b.end && b.start <= a.end
}

fn same_owner(a: &Lock, b: &Lock) -> bool {
    (a.owner, a.is_flock) == (b.owner, b.is_flock)
}

/// Returns the locks that remain after the owner of `range` has unlocked that range.
fn without(locks: &[Lock], range: &Lock) -> Vec<Lock> {
    let mut left = Vec::with_capacity(locks.len() + 2);
    for &lock in locks {
        if !same_owner(&lock, range) || !overlap(&lock, range) {
            left.push(lock);
            continue;
        }
        if lock.start < range.start {
            let end = range.start - 1;
            left.push(Lock { end, ..lock });
        }
        if lock.end > range.end {
            let start = range.end + 1;
            left.push(Lock { start, ..lock });
        }
    }
    left
}

/// Returns `locks` with `new` added, replacing the same owner's locks in that range. As in POSIX, adjacent locks of the
/// same owner and mode are merged.
fn with(locks: &[Lock], mut new: Lock) -> Vec<Lock> {
    let mut locks = without(locks, &new);
    locks.retain(|lock| {
        let touches =
            lock.end.checked_add(1) == Some(new.start) || new.end.checked_add(1) == Some(lock.start);
        let joins = same_owner(lock, &new) && lock.is_exclusive == new.is_exclusive && touches;
        if joins {
            (new.start, new.end) = (new.start.min(lock.start), new.end.max(lock.end));
        }
        !joins
    });
    locks.push(new);
    locks.sort_by_key(|lock| lock.start);
    locks
}
