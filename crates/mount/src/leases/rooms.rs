//! Tracks how many bytes and files queued changes may still add under each quota. [`minfs_leases::bookings`] implements
//! the servers' side.
//!
//! The response to each write lease request reports how much space was booked at that request's position in the queue.
//! The mount subtracts what it has queued since.
//!
//! Invariant: while the mount holds a write lease under a quota, the servers have booked at least the amount that
//! remains here.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use minfs_client::proto::v1::Booked;
use minfs_leases::records::Room;

use super::cache::Tick;

/// The minimum interval between requests to book more space under a quota. Without this interval, a full quota would
/// cause a request for every change.
const PAUSE: Duration = Duration::from_millis(50);

/// A lease request's position in the queue, and the total space used by the changes queued before it.
pub(super) type RoomRequest = (Tick, Room);

#[derive(Default)]
pub(super) struct Rooms {
    /// The remaining booked space, keyed by the directory that has the quota.
    left: HashMap<u64, RemainingRoom>,
    added: Room,
}

struct RemainingRoom {
    room: Room,
    booked: Room,
    as_of: Tick,
    asked: Instant,
}

impl Rooms {
    pub fn ask(&self, now: Tick) -> RoomRequest {
        (now, self.added)
    }

    pub fn answered(&mut self, (as_of, added): RoomRequest, Booked { quota, bytes, files }: Booked) {
        if self.left.get(&quota).is_none_or(|left| left.as_of < as_of) {
            let booked = Room { bytes, files };
            let since = self.added.each(added, u64::wrapping_sub);
            let left = RemainingRoom {
                room: booked.each(since, u64::saturating_sub),
                booked,
                as_of,
                asked: Instant::now(),
            };
            self.left.insert(quota, left);
        }
    }

    /// Returns whether at least `bytes` are booked under `quota`.
    pub fn has(&self, quota: Option<u64>, bytes: u64) -> bool {
        quota.is_none_or(|quota| self.left.get(&quota).is_some_and(|left| left.room.bytes >= bytes))
    }

    /// Deducts `adds` from the booked space. Returns `None` if too little is left.
    pub fn take(&mut self, quota: Option<u64>, adds: Room) -> Option<()> {
        if let Some(quota) = quota {
            let left = self.left.get_mut(&quota)?;
            left.room = left.room.without(adds)?;
            self.added = self.added.each(adds, u64::wrapping_add);
        }
        Some(())
    }

    /// Returns whether to book more space: either half of the booking is used, or very little is left.
    pub fn wants_more(&mut self, quota: u64) -> bool {
        let is_low = |RemainingRoom { room, booked, .. }: &RemainingRoom| {
            room.files <= booked.files / 2 || room.bytes <= (booked.bytes / 2).max(crate::file::SMALL)
        };
        let left = self.left.get_mut(&quota);
        let left = left.filter(|left| is_low(left) && left.asked.elapsed() >= PAUSE);
        left.map(|left| left.asked = Instant::now()).is_some()
    }

    /// Forgets all space that was booked under quotas. Called when the mount holds no write lease.
    pub fn clear(&mut self) {
        self.left.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_counts_from_its_place_in_the_queue() {
        let mut rooms = Rooms::default();
        let file = Room { bytes: 0, files: 1 };
        let booked = |files| Booked {
            quota: 7,
            bytes: 0,
            files,
        };
        let fitting = |rooms: &mut Rooms| (0..100).map_while(|_| rooms.take(Some(7), file)).count();
        assert_eq!(fitting(&mut rooms), 0);
        rooms.answered(rooms.ask(1), booked(3));
        let early = rooms.ask(2);
        let late = rooms.ask(3);
        assert_eq!(fitting(&mut rooms), 3);
        rooms.answered(late, booked(5));
        rooms.answered(early, booked(50));
        assert_eq!(fitting(&mut rooms), 2);
    }
}
