//! Orders the sessions that wait for a lock on one file, so that a session which locks again at once starves nobody.
//! The module `locks` calls this code.
//!
//! A mount waits by repeating its request, and so does a program that polls, such as SQLite. The servers cannot know
//! when either gives up. So a place in the queue lapses unless the request is repeated.
//!
//! Invariant: the queue only delays a lock. A mount that yields for too long sends its request past the queue.

use minfs_proto::ids::InodeId;

use super::locks::{Obstacle, excludes, overlap};
use crate::domain::state::{Hold, Lock, LockWait, SessionId};
use crate::domain::tables::ReadTables;

/// Others yield to a session once it has been asking for this long. So a single failed attempt delays nobody, and a busy
/// lock does not change sessions after each use.
const YIELD_AFTER_MS: i64 = 100;

/// A place lapses this long after the last request. SQLite asks at least every 100 ms.
const LAPSE_AFTER_MS: u64 = 500;

fn current(hold: &Hold, now_ms: i64) -> Option<LockWait> {
    // The absolute difference also ends a place after the clock has gone back.
    hold.wait
        .filter(|wait| now_ms.abs_diff(wait.asked_ms) < LAPSE_AFTER_MS)
}

/// Returns the longest wait to which the session `id` with the hold `own` must yield before it takes `wanted`.
pub(super) fn ahead<T: ReadTables>(
    tables: &T,
    now_ms: i64,
    inode: InodeId,
    (id, own): (SessionId, &Hold),
    wanted: &Lock,
) -> Result<Option<Obstacle>, T::Error> {
    let own_place = (current(own, now_ms).map_or(i64::MAX, |wait| wait.since_ms), id);
    let holds = tables.holds(inode)?.into_iter();
    let waits = holds.filter_map(|(session, hold)| Some((session, current(&hold, now_ms)?)));
    let ahead = waits.filter(|(session, wait)| {
        let is_due = wait.asked_ms.saturating_sub(wait.since_ms) >= YIELD_AFTER_MS;
        // A session that waits for one of our locks cannot go first, and we may need `wanted` to finish.
        let waits_for_us = own.locks.iter().any(|held| excludes(held, &wait.lock));
        is_due && (wait.since_ms, *session) < own_place && excludes(&wait.lock, wanted) && !waits_for_us
    });
    let first = ahead.min_by_key(|(session, wait)| (wait.since_ms, *session));
    Ok(first.map(|(session, wait)| (session, wait.lock)))
}

/// Records that the session of `hold` has asked for `lock` in vain.
pub(super) fn join(hold: &mut Hold, lock: Lock, now_ms: i64) {
    let earlier = current(hold, now_ms);
    // SQLite begins each attempt to write with a shared lock, which must not displace the lock that it really wants.
    let stronger = earlier.filter(|wait| wait.lock.is_exclusive && !lock.is_exclusive);
    hold.wait = Some(LockWait {
        lock: stronger.map_or(lock, |wait| wait.lock),
        since_ms: earlier.map_or(now_ms, |wait| wait.since_ms),
        asked_ms: now_ms,
    });
}

/// Ends the wait of `hold` if `granted` is what it has waited for.
pub(super) fn leave(hold: &mut Hold, granted: &Lock) {
    hold.wait.take_if(|wait| {
        let is_as_strong = granted.is_exclusive || !wait.lock.is_exclusive;
        granted.is_flock == wait.lock.is_flock && is_as_strong && overlap(granted, &wait.lock)
    });
}
