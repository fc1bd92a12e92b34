//! Passes a write lease back and forth between mounts that all want it.
//!
//! Suppose that two mounts use the same SQLite database. With the write lease, a mount can take file locks without
//! waiting for the servers. Under the ordinary rules, their recalls would start a back-off that leaves both mounts
//! without the lease, and every lock would then cost a Raft commit.
//!
//! So such mounts ask for the lease *in turn*. This kind of request ignores a short back-off, and the holder keeps a
//! recalled lease for a short time, its *turn*, to get some work done. [`Holder`](crate::Holder) decides when a turn
//! ends.
//!
//! Without the back-off, the last holder could take the lease again at once and starve the others. So the directory
//! records a *waiter*, which has priority. For example:
//!
//! ```text
//!   0 ms  A gets the lease and starts its turn.
//!  10 ms  B asks in turn. A's lease is recalled, and B becomes the waiter.
//! 100 ms  A's turn is over, and A gives the lease back.
//! 101 ms  A asks again, but must wait, because B is the waiter.
//! 102 ms  B gets the lease, and the waiter is cleared.
//! ```
//!
//! The waiter can also be a *visitor*: a client such as `ls` that wants no turn, and only needs the directory to be
//! free for a moment. After the lease is back, no turn starts for 100 ms, or for as long as the recall took, up to a
//! second. A waiter that disappears loses its priority after a second.
//!
//! The trade-off is latency for throughput: a client may wait for a whole turn, but within a turn many transactions run
//! without waiting for locks.
//!
//! Invariant: this module only decides who may try to take the lease. [`table`](crate::table) prevents conflicting
//! leases, even if the times here are wrong.
//!
//! All functions fail only if the store cannot be read or written.

use crate::Need;
use crate::records::{Key, Store, StoreMut, WAITER, Waiter, put};
use crate::table::{By, SLOTS, in_the_way};

/// How long a client that waits for a leased directory keeps its priority, in milliseconds. A live client extends this
/// time by repeating its recall twice a second.
const WAITS_MS: i64 = 1000;

/// The minimum time, in milliseconds, for which the waiter keeps its priority after the lease was given back. After a
/// slower recall, it gets as long as the recall took, up to `WAITS_MS`.
const WINDOW_MS: i64 = 100;

fn key(directory: u64) -> Key {
    (WAITER, directory % SLOTS, 0)
}

/// Returns `None` if no mount has ever asked for a turn in the directory's slot, and otherwise the current waiter, if
/// any. A waiter whose deadline is implausibly far away is ignored, because the clock must have gone back.
fn record<S: Store>(store: &S, by: By, directory: u64) -> Result<Option<Option<Waiter>>, S::Error> {
    let Some((_, bytes)) = store.scan(key(directory)..=key(directory), 1)?.pop() else {
        return Ok(None);
    };
    let waiter: Waiter = prost::Message::decode(&*bytes).map_err(S::damaged)?;
    let waits = (1..=2 * WAITS_MS).contains(&waiter.until_ms.saturating_sub(by.now_ms));
    Ok(Some(waits.then_some(waiter)))
}

fn other_waiter<S: Store>(store: &S, by: By, directory: u64) -> Result<Option<Waiter>, S::Error> {
    let waiter = record(store, by, directory)?.flatten();
    Ok(waiter.filter(|it| it.session != by.session))
}

/// Returns whether another session is waiting for the next turn with the write lease on `directory`. If so, this
/// session's request for a turn must wait.
pub fn is_of_other<S: Store>(store: &S, by: By, directory: u64) -> Result<bool, S::Error> {
    Ok(other_waiter(store, by, directory)?.is_some_and(|it| it.wants_turn))
}

/// Returns whether asking for a turn with the write lease is pointless at the moment, because the request would only be
/// told to wait and would recall nothing new. With `awaits_visitors`, also returns `true` if the request would be
/// declined because a visitor (a waiting client that wants no lease) has priority.
pub fn is_awaited<S: Store>(
    store: &S,
    by: By,
    directory: u64,
    awaits_visitors: bool,
) -> Result<bool, S::Error> {
    Ok(match record(store, by, directory)?.flatten() {
        Some(it) if it.session == by.session => {
            it.wants_turn && in_the_way(store, by.session, (directory, Need::Change))?.is_some()
        }
        waiter => waiter.is_some_and(|it| it.wants_turn || awaits_visitors),
    })
}

/// Records the session as the waiter for the next turn. Call this after its request has recalled a conflicting lease.
pub fn wait<S: StoreMut>(store: &mut S, by: By, directory: u64) -> Result<(), S::Error> {
    let waiter = Waiter {
        until_ms: by.now_ms + WAITS_MS,
        session: by.session,
        wants_turn: true,
    };
    put(store, key(directory), &waiter)
}

/// Starts the session's turn with the write lease on `directory`, unless another client is waiting. Returns whether the
/// turn has started.
pub(crate) fn begin<S: StoreMut>(store: &mut S, by: By, directory: u64) -> Result<bool, S::Error> {
    if other_waiter(store, by, directory)?.is_some() {
        return Ok(false);
    }
    put(store, key(directory), &Waiter::default()).map(|()| true)
}

/// Records the client that has recalled the leases on `directory` as its waiter, if mounts take turns there.
pub(crate) fn recalled<S: StoreMut>(store: &mut S, by: By, directory: u64) -> Result<(), S::Error> {
    let Some(before) = record(store, by, directory)? else {
        return Ok(());
    };
    let is_alone = before.is_none_or(|it| it.session == by.session);
    let waiter = Waiter {
        until_ms: by.now_ms + WAITS_MS,
        session: if is_alone { by.session } else { 0 },
        wants_turn: is_alone && before.is_some_and(|it| it.wants_turn),
    };
    put(store, key(directory), &waiter)
}

/// Starts the time in which the waiter may use the directory. Call this when the last recalled lease has been given
/// back; `took` is the duration of the recall in milliseconds.
pub(crate) fn returned<S: StoreMut>(
    store: &mut S,
    by: By,
    directory: u64,
    took: i64,
) -> Result<(), S::Error> {
    let Some(mut waiter) = record(store, by, directory)?.flatten() else {
        return Ok(());
    };
    waiter.until_ms = by.now_ms + took.clamp(WINDOW_MS, WAITS_MS);
    put(store, key(directory), &waiter)
}
