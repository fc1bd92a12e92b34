//! Hands a write lease from mount to mount. A back-off would leave both without one, and each lock would cost a round of Raft.
//!
//! A request *in turn* passes a short back-off. So that nobody starves, a directory remembers who has waited for it: a mount that
//! wants the next turn, or a *visitor*, who only needs a moment without the lease. [`Holder`](crate::Holder) decides when a turn ends.
//!
//! Invariant: this only decides who may try. [`table`](crate::table) keeps the leases apart, whatever the times here are.
//!
//! The errors of all functions are those of the store.

use crate::Need;
use crate::records::{Key, Store, StoreMut, WAITER, Waiter, put};
use crate::table::{By, SLOTS, in_the_way};

/// A waiter keeps its place for so many milliseconds. It repeats its recall twice a second.
const WAITS_MS: i64 = 1000;

/// When the lease is back, the waiter has so many milliseconds, or as many as it has waited.
const WINDOW_MS: i64 = 100;

fn key(directory: u64) -> Key {
    (WAITER, directory % SLOTS, 0)
}

/// The record, if mounts take turns there. A time that is too late is from a clock that has gone back since.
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

/// Whether the next turn is that of another session. A request in turn must wait then.
pub fn is_of_other<S: Store>(store: &S, by: By, directory: u64) -> Result<bool, S::Error> {
    Ok(other_waiter(store, by, directory)?.is_some_and(|it| it.wants_turn))
}

/// Whether a request in turn would only be told to wait, and would recall nothing new. With `awaits_visitors`, also whether it would
/// be declined for one.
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

/// A request in turn has met a lease, and has recalled it.
pub fn wait<S: StoreMut>(store: &mut S, by: By, directory: u64) -> Result<(), S::Error> {
    let waiter = Waiter {
        until_ms: by.now_ms + WAITS_MS,
        session: by.session,
        wants_turn: true,
    };
    put(store, key(directory), &waiter)
}

/// Begins a turn, unless somebody else comes first. Returns whether it has begun.
pub(crate) fn begin<S: StoreMut>(store: &mut S, by: By, directory: u64) -> Result<bool, S::Error> {
    if other_waiter(store, by, directory)?.is_some() {
        return Ok(false);
    }
    put(store, key(directory), &Waiter::default()).map(|()| true)
}

/// Somebody has recalled the leases on a directory.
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

/// The last recalled lease on a directory is back, after `took` milliseconds.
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
