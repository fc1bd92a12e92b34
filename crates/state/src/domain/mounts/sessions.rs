//! Opens and ends the sessions of mounts. Also stores the last answer of each session, so that a retried request
//! changes nothing.
//!
//! Invariants:
//!
//! - An ended session can never change anything again, and its locks are ignored.
//! - A request is applied only if its number is higher than the numbers of all earlier requests of its session.
//! - [`Counters::sessions`](crate::domain::state::Counters::sessions) counts the sessions that have not ended.

use minfs_leases::table::{self, By};
use minfs_leases::turns;
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use xxhash_rust::xxh3::Xxh3;

use super::claims::Leases;
use super::locks::release_hold;
use crate::domain::access::rights::Access;
use crate::domain::command::{Applied, Command, Credential, Limit, Outcome, Refusal, SessionGroup, Subject};
use crate::domain::formats::{WITH_LEASES, WITH_RENEWABLE_SESSIONS};
use crate::domain::history::inode_names::end_forward;
use crate::domain::state::{Right, Session, SessionId, Stamp};
use crate::domain::tables::{ReadTables, RequestRecord, Tables};
use crate::domain::tree::walk::{allowed, assign_inode};

/// The maximum number of sessions in a cluster. Ended sessions count until their records are removed.
const MAX_SESSIONS: usize = 10_000;
const MAX_SESSIONS_OF_USER: usize = 4096;

/// The maximum number of records that one `TidySessions` command removes.
const CLEARED_AT_ONCE: u32 = 512;

/// Computes [`Session::user`] and [`Session::credential`] for `subject`. If `is_renewable` is set, the digest omits the
/// access key and the expiry time, so that a renewed token can continue the session.
fn owner(subject: &Subject, is_renewable: bool) -> (&str, u64) {
    let Subject::User(Credential {
        user, key, limits, ..
    }) = subject
    else {
        return ("", 0);
    };
    let mut digest = Xxh3::new();
    digest.update(
        key.as_deref()
            .filter(|_| !is_renewable)
            .unwrap_or_default()
            .as_bytes(),
    );
    for limit in limits
        .iter()
        .filter(|it| !(is_renewable && matches!(it, Limit::Until(_))))
    {
        digest.update(&[0]);
        match limit {
            Limit::Until(ms) => digest.update(&ms.to_be_bytes()),
            Limit::Session(session) => digest.update(session.as_bytes()),
            Limit::ReadOnly => digest.update(b"r"),
            Limit::Untrusted => digest.update(b"u"),
            Limit::Below(path) | Limit::ByKey(path) | Limit::Bucket(path, _) => {
                digest.update(path.as_str().as_bytes())
            }
            Limit::Within(grants) => grants.iter().for_each(|(path, right)| {
                digest.update(path.as_str().as_bytes());
                digest.update(&[0, *right as u8]);
            }),
        }
    }
    (user, digest.digest())
}

/// Checks that a session has not ended and belongs to `subject`. A session that belongs to another caller is reported
/// as ended.
///
/// # Errors
/// The outer error means that the tables cannot be read. The inner refusal means that the credential is invalid, or
/// that the caller cannot use the session.
pub fn check<T: ReadTables>(
    tables: &T,
    id: SessionId,
    subject: &Subject,
    now_ms: i64,
) -> Result<Result<(), Refusal>, T::Error> {
    // Validate the credential again, so that a user who has lost access cannot keep locks by renewing the session.
    if allowed!(Access::of(tables, subject, now_ms)?).only_rewrites() {
        return Ok(Err(Refusal::permission_denied("a DataServer has no session")));
    }
    let is_renewable = tables.counters()?.format >= WITH_RENEWABLE_SESSIONS;
    // Accept the credential's digest both with and without its key and expiry time, because the session may have been
    // opened in an older format.
    let owners = [owner(subject, false), owner(subject, is_renewable)];
    Ok(match tables.session(id)? {
        Some(session) if !session.has_ended && owners.contains(&(&session.user, session.credential)) => {
            Ok(())
        }
        Some(_) | None => Err(refusals::session_ended(id.0).into()),
    })
}

/// Returns whether the last request of the session `id` conflicted with a lock of the session `holder`. Such a conflict
/// proves that the caller has a right to a file that `holder` uses.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn has_met_lock_of<T: ReadTables>(
    tables: &T,
    id: SessionId,
    holder: SessionId,
) -> Result<bool, T::Error> {
    let is_of_holder =
        |it: &Applied| matches!(it, Ok(Outcome::LockConflict { session, .. }) if *session == holder);
    let last = tables.session_answer(id)?.map(|last| last.applied);
    Ok(matches!(last, Some(Ok(Outcome::Group(answers))) if answers.iter().any(is_of_holder)))
}

/// Returns the result of [`turns::is_awaited`] for `directory`. Always returns `false` if the caller may not write
/// there, so that such a caller learns nothing about other mounts.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn awaits_turn<T: ReadTables>(
    tables: &T,
    subject: &Subject,
    by: By,
    (directory, awaits_visitors): (InodeId, bool),
) -> Result<bool, T::Error> {
    Ok(
        turns::is_awaited(&Leases(tables), by, directory.0, awaits_visitors)?
            && match Access::of(tables, subject, by.now_ms)? {
                Ok(access) => access.to(Right::Write).is_met(tables, directory, "", None)?,
                Err(_) => false,
            },
    )
}

/// Calls `perform` for a request of a session, and stores the answer. If the request is a retry, returns the stored
/// answer instead.
pub(crate) fn once<T: Tables>(
    tables: &mut T,
    command: &Command,
    group: &SessionGroup,
    perform: impl FnOnce(&mut T) -> Result<Applied, T::Error>,
) -> Result<Applied, T::Error> {
    let SessionGroup { session, number, .. } = *group;
    allowed!(check(tables, session, &command.caller.subject, command.time_ms)?);
    match tables.session_answer(session)? {
        Some(last) if last.sequence == number => return Ok(last.applied),
        Some(last) if last.sequence > number => {
            let why = format!(
                "request {number} comes after request {} of its session",
                last.sequence
            );
            return Ok(Err(Refusal::invalid_argument(why)));
        }
        Some(_) | None => {}
    }
    let applied = perform(tables)?;
    if let Ok(Outcome::Group(_)) = applied {
        let answer = RequestRecord {
            sequence: number,
            time_ms: 0,
            digest: 0,
            applied: applied.clone(),
        };
        tables.put_session_answer(session, &answer)?;
    }
    Ok(applied)
}

/// Begins a session.
pub(crate) fn open<T: Tables>(tables: &mut T, subject: &Subject) -> Result<Applied, T::Error> {
    let (user, credential) = owner(subject, tables.counters()?.format >= WITH_RENEWABLE_SESSIONS);
    let sessions = tables.sessions()?;
    if sessions.len() >= MAX_SESSIONS {
        return Ok(Err(refusals::too_many_sessions(MAX_SESSIONS).into()));
    }
    if !user.is_empty()
        && sessions.iter().filter(|session| session.user == user).count() >= MAX_SESSIONS_OF_USER
    {
        return Ok(Err(refusals::too_many_of_user(
            MAX_SESSIONS_OF_USER,
            "sessions",
            user,
        )
        .into()));
    }
    let inode = allowed!(assign_inode(tables)?);
    tables.put_session(&Session {
        id: SessionId(inode.0),
        user: user.to_owned(),
        credential,
        has_ended: false,
        holds: 0,
    })?;
    let mut counters = tables.counters()?;
    counters.sessions += 1;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Created { inode }))
}

/// Marks a session as ended, and removes its leases. [`tidy`] later releases its pins and locks.
pub(crate) fn end<T: Tables>(tables: &mut T, id: SessionId) -> Result<(), T::Error> {
    let Some(mut session) = tables.session(id)?.filter(|session| !session.has_ended) else {
        return Ok(());
    };
    session.has_ended = true;
    tables.put_session(&session)?;
    let mut counters = tables.counters()?;
    if counters.format >= WITH_LEASES {
        table::end(&mut Leases(&mut *tables), id.0)?;
    }
    counters.sessions = counters.sessions.saturating_sub(1);
    tables.put_counters(counters)
}

/// Ends all sessions. This is necessary after a restore or a recovery, because the state may lack locks and answers
/// that the mounts rely on.
pub(crate) fn end_all<T: Tables>(tables: &mut T) -> Result<(), T::Error> {
    if tables.counters()?.sessions > 0 {
        for session in tables.sessions()? {
            end(tables, session.id)?;
        }
    }
    Ok(())
}

/// Ends the sessions in `ended`, releases their pins and locks, and removes the forwards (records that lead to renamed
/// or deleted files) up to the stamp `through`. Handles a limited number of records; the outcome tells whether more are
/// left.
pub(crate) fn tidy<T: Tables>(
    tables: &mut T,
    now: i64,
    ended: &[SessionId],
    through: Stamp,
) -> Result<Applied, T::Error> {
    for &id in ended {
        end(tables, id)?;
    }
    let mut ended = ended.iter().copied().peekable();
    let mut records = 0;
    while records < CLEARED_AT_ONCE && !tables.has_done_enough() {
        if let Some(&id) = ended.peek() {
            match tables.first_hold_of(id)? {
                Some(inode) => release_hold(tables, id, inode)?,
                None => {
                    tables.remove_session(id)?;
                    ended.next();
                }
            }
        } else if !end_forward(tables, now, through)? {
            return Ok(Ok(Outcome::Reclaimed { records, more: false }));
        }
        records += 1;
    }
    Ok(Ok(Outcome::Reclaimed { records, more: true }))
}
