//! Sets aside shares of quotas for the changes that mounts queue.
//!
//! A queued change has already been reported as successful, so a quota must not refuse it later. A session therefore
//! *books* room when it takes a write lease, and its queued changes use that room up.
//!
//! Invariants:
//!
//! - A booking ends with its session's last write lease at or below the quota directory. So a recall for
//!   [`Need::Flush`](crate::Need) also frees the booking.
//! - [`booked`] is the sum of all bookings at and below a quota directory.
//!
//! All functions fail only if the store cannot be read or written.

use crate::records::{BOOKED, BOOKING, Booking, LEASE, Lease, Room, Store, StoreMut, get, put};

impl Room {
    /// Combines `self` and `other` by applying `f` to their byte counts and to their file counts.
    #[must_use]
    pub fn each(self, other: Room, f: impl Fn(u64, u64) -> u64) -> Room {
        Room {
            bytes: f(self.bytes, other.bytes),
            files: f(self.files, other.files),
        }
    }

    /// Subtracts `used`. Returns `None` if the bytes or the files do not suffice.
    pub fn without(self, used: Room) -> Option<Room> {
        Some(Room {
            bytes: self.bytes.checked_sub(used.bytes)?,
            files: self.files.checked_sub(used.files)?,
        })
    }
}

/// Returns the total bytes and files that all sessions have booked for their queued changes under the quota of
/// `directory`.
pub fn booked<S: Store>(store: &S, directory: u64) -> Result<Room, S::Error> {
    get(store, (BOOKED, directory, 0))
}

/// Returns the unused part of the quota share that a session has booked. The booking covers the directories whose
/// nearest quota is the one on `directory`.
pub fn room<S: Store>(store: &S, session: u64, directory: u64) -> Result<Room, S::Error> {
    Ok(get::<_, Booking>(store, (BOOKING, session, directory))?.room)
}

/// Sets the session's [`room`] under the quota of `quotas[0]`. The other elements of `quotas` are the ancestors that
/// also have a quota. The session must hold a write lease at or below `quotas[0]`.
pub fn book<S: StoreMut>(store: &mut S, session: u64, quotas: &[u64], room: Room) -> Result<(), S::Error> {
    let key = (LEASE, session, quotas[0]);
    let mut lease: Lease = get(store, key)?;
    if !std::mem::replace(&mut lease.has_booking, true) {
        put(store, key, &lease)?;
    }
    count(store, quotas, self::room(store, session, quotas[0])?, room)?;
    let key = (BOOKING, session, quotas[0]);
    let quotas = quotas.to_vec();
    put(store, key, &Booking { room, quotas })
}

/// Ends a session's booking under the quota of `directory`, and frees the unused part of the booked share.
pub(crate) fn end<S: StoreMut>(store: &mut S, session: u64, directory: u64) -> Result<(), S::Error> {
    let key = (BOOKING, session, directory);
    let old: Booking = get(store, key)?;
    count(store, &old.quotas, old.room, Room::default())?;
    store.set(key, None)
}

fn count<S: StoreMut>(store: &mut S, quotas: &[u64], old: Room, new: Room) -> Result<(), S::Error> {
    for &directory in quotas {
        let others = booked(store, directory)?.each(old, u64::saturating_sub);
        match others.each(new, u64::saturating_add) {
            sum if sum == Room::default() => store.set((BOOKED, directory, 0), None)?,
            sum => put(store, (BOOKED, directory, 0), &sum)?,
        }
    }
    Ok(())
}
