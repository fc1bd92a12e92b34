//! What sessions hold: pins, and the advisory locks of `fcntl` and `flock`.
//!
//! Invariants:
//! - Among sessions that have not ended, no two locks conflict.
//! - A lock keeps nobody out once its user has lost the right to take it, however that has happened.
//! - [`Session::holds`] is the number of its holds and of the locks in them.

use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use crate::domain::access::rights::Access;
use crate::domain::command::{Applied, Credential, Handle, LockAction, Outcome, Refusal, Subject};
use crate::domain::formats::WITH_REVOCABLE_LOCKS;
use crate::domain::history::inode_names::{count_deleted, other_names, unpinned};
use crate::domain::history::past::Cause;
use crate::domain::names::inodes::{Found, resolve};
use crate::domain::state::{HIDDEN, Hold, Lock, Right, Session, SessionId, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::walk::allowed;

/// The most pins and locks of a session together.
const MAX_HOLDS: u64 = 1 << 17;

/// The most locks of a session in one file.
const MAX_LOCKS: usize = 4096;

/// The session of a change. It may have closed itself in the same request.
pub(crate) fn session_of<T: ReadTables>(
    tables: &T,
    cause: Cause<'_>,
) -> Result<Result<Session, Refusal>, T::Error> {
    let Some(id) = cause.session else {
        return Ok(Err(Refusal::invalid_argument("this operation needs a session")));
    };
    let session = tables.session(id)?.filter(|session| !session.has_ended);
    Ok(session.ok_or_else(|| refusals::session_ended(id.0).into()))
}

/// Keeps a file reachable by its inode.
pub(crate) fn pin<T: Tables>(tables: &mut T, cause: Cause<'_>, file: &Handle) -> Result<Applied, T::Error> {
    let session = allowed!(session_of(tables, cause)?);
    let found = allowed!(resolve(
        tables,
        cause.access.to(Right::Read),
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

/// Gives up a pin with its locks, if the session has it.
pub(crate) fn release_hold<T: Tables>(tables: &mut T, id: SessionId, inode: InodeId) -> Result<(), T::Error> {
    let Some(hold) = tables.hold(inode, id)? else {
        return Ok(());
    };
    tables.remove_hold(inode, id)?;
    if let Some(mut session) = tables.session(id)? {
        session.holds = session.holds.saturating_sub(size_of_hold(&hold));
        tables.put_session(&session)?;
    }
    match tables.is_held(inode)? {
        true => Ok(()),
        false => unpinned(tables, inode),
    }
}

fn size_of_hold(hold: &Hold) -> u64 {
    1 + hold.locks.len() as u64
}

/// Writes a hold in place of `old`, within the limits.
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

/// Takes, tests or gives up a lock.
pub(crate) fn lock<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    file: &Handle,
    lock: Lock,
    action: LockAction,
) -> Result<Applied, T::Error> {
    let session = allowed!(session_of(tables, cause)?);
    // A lock can be given up whatever has become of the file and of the rights.
    if action != LockAction::Release {
        let right = if action == LockAction::Take {
            right_for(&lock)
        } else {
            Right::Read
        };
        let found = allowed!(resolve(tables, cause.access.to(right), file, Stamp::PRESENT)?);
        allowed!(check_not_revoked(tables, cause, file)?);
        while let Some((holder, met)) = conflict(tables, session.id, file.inode, (&lock, action))? {
            if holder.id == session.id || may_keep(tables, cause, &holder, &found, &met)? {
                // Who has it within its session is nobody else's business.
                let lock = Lock {
                    owner: 0,
                    is_flock: false,
                    ..met
                };
                return Ok(Ok(Outcome::LockConflict {
                    session: holder.id,
                    lock,
                }));
            }
            let old = tables.hold(file.inode, holder.id)?;
            let revoked = Hold {
                locks: Vec::new(),
                is_revoked: true,
            };
            allowed!(put_hold(tables, holder, file.inode, old.as_ref(), &revoked)?);
        }
    }
    let old = tables.hold(file.inode, session.id)?;
    let held = old.as_ref().map_or(&[][..], |hold| &hold.locks);
    let locks = match action {
        LockAction::Take => with(held, lock),
        LockAction::Release if old.is_some() => without(held, &lock),
        LockAction::Release | LockAction::Test | LockAction::TestOthers => return Ok(Ok(Outcome::Changed)),
    };
    let is_revoked = old.as_ref().is_some_and(|hold| hold.is_revoked);
    let held = put_hold(
        tables,
        session,
        file.inode,
        old.as_ref(),
        &Hold { locks, is_revoked },
    )?;
    Ok(held.map(|()| Outcome::Changed))
}

fn right_for(lock: &Lock) -> Right {
    match lock.is_exclusive && !lock.is_flock {
        true => Right::Write,
        false => Right::Read,
    }
}

/// Whether the user of `holder` could take `lock` now, at any name of the file.
fn may_keep<T: ReadTables>(
    tables: &T,
    cause: Cause<'_>,
    holder: &Session,
    found: &Found,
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
    let Ok(access) = Access::of(tables, &user, cause.now_ms)? else {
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

/// Refuses a session that may still believe in a lock that it has lost. That ends when it gives up its pin.
pub(crate) fn check_not_revoked<T: ReadTables>(
    tables: &T,
    cause: Cause<'_>,
    file: &Handle,
) -> Result<Result<(), Refusal>, T::Error> {
    Ok(match cause.session {
        Some(id)
            if tables.counters()?.format >= WITH_REVOCABLE_LOCKS
                && tables.hold(file.inode, id)?.is_some_and(|hold| hold.is_revoked) =>
        {
            Err(refusals::lock_revoked(&file.target).into())
        }
        Some(_) | None => Ok(()),
    })
}

/// The first lock that is in the way of `wanted`, and who has it.
fn conflict<T: ReadTables>(
    tables: &T,
    id: SessionId,
    inode: InodeId,
    (wanted, action): (&Lock, LockAction),
) -> Result<Option<(Session, Lock)>, T::Error> {
    for (session, hold) in tables.holds(inode)? {
        let is_in_the_way = |lock: &Lock| {
            lock.is_flock == wanted.is_flock
                && (session != id || lock.owner != wanted.owner && action != LockAction::TestOthers)
                && (lock.is_exclusive || wanted.is_exclusive)
                && overlap(lock, wanted)
        };
        if let Some(lock) = hold.locks.into_iter().find(is_in_the_way)
            && let Some(holder) = tables.session(session)?.filter(|session| !session.has_ended)
        {
            return Ok(Some((holder, lock)));
        }
    }
    Ok(None)
}

fn overlap(a: &Lock, b: &Lock) -> bool {
    a.start <= b.end && b.start <= a.end
}

fn same_owner(a: &Lock, b: &Lock) -> bool {
    (a.owner, a.is_flock) == (b.owner, b.is_flock)
}

/// The locks that are left when the owner of `range` gives it up.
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

/// The locks with `new` in place of what its owner had there. It joins its neighbours of the same mode, as in POSIX.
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
