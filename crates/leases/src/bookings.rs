//! Room below a quota, for steps that return early. A session *books* it with a write lease, and its steps use it up.
//!
//! Invariants:
//! - A booking ends with the last write lease of its session at or below its directory. So [`Need::Flush`](crate::Need) recalls it.
//! - [`booked`] is the sum of the bookings at and below a directory with a quota.
//!
//! The errors of all functions are those of the store.

use crate::records::{BOOKED, BOOKING, Booking, LEASE, Lease, Room, Store, StoreMut, get, put};

impl Room {
    /// Applies `f` to both units.
    #[must_use]
    pub fn each(self, other: Room, f: impl Fn(u64, u64) -> u64) -> Room {
        Room {
            bytes: f(self.bytes, other.bytes),
            files: f(self.files, other.files),
        }
    }

    /// What is left after `used`, if that fits.
    pub fn without(self, used: Room) -> Option<Room> {
        Some(Room {
            bytes: self.bytes.checked_sub(used.bytes)?,
            files: self.files.checked_sub(used.files)?,
        })
    }
}

/// What all sessions have of the quota of a directory.
pub fn booked<S: Store>(store: &S, directory: u64) -> Result<Room, S::Error> {
    get(store, (BOOKED, directory, 0))
}

/// What a session has left in the directories whose nearest quota is that of `directory`.
pub fn room<S: Store>(store: &S, session: u64, directory: u64) -> Result<Room, S::Error> {
    Ok(get::<_, Booking>(store, (BOOKING, session, directory))?.room)
}

/// Sets [`room`] at the first of `quotas`. The others are above it. The session must have a write lease at or below it.
pub fn book<S: StoreMut>(store: &mut S, session: u64, quotas: &[u64], room: Room) -> Result<(), S::Error> {
    let key = (LEASE, session, quotas[0]);
    let mut lease: Lease = get(store, key)?;
    if !std::mem::replace(&mut lease.has_booking, true) {
        put(store, key, &lease)?;
    }
    count(store, quotas, self::room(store, session, quotas[0])?, room)?;
    let (key, quotas) = ((BOOKING, session, quotas[0]), quotas.to_vec());
    put(store, key, &Booking { room, quotas })
}

/// Gives back what is left of a booking.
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
