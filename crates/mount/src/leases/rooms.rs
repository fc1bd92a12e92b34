//! What queued changes may still add below each quota. [`minfs_leases::bookings`] has the servers' side.
//!
//! Invariant: while the mount has a write lease below a quota, the servers have booked at least what is left here. Each answer
//! to a request for such a lease says what they had at its place in the queue.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use minfs_client::proto::v1::Booked;
use minfs_leases::records::Room;

use super::cache::Tick;

/// More room is asked for at most so often. A full quota has none.
const PAUSE: Duration = Duration::from_millis(50);

/// A request's place in the queue, and what all changes before it have added.
pub(super) type Asked = (Tick, Room);

#[derive(Default)]
pub(super) struct Rooms {
    /// By the directory with the quota.
    left: HashMap<u64, Left>,
    added: Room,
}

struct Left {
    room: Room,
    booked: Room,
    as_of: Tick,
    asked: Instant,
}

impl Rooms {
    pub fn ask(&self, now: Tick) -> Asked {
        (now, self.added)
    }

    pub fn answered(&mut self, (as_of, added): Asked, Booked { quota, bytes, files }: Booked) {
        if self.left.get(&quota).is_none_or(|left| left.as_of < as_of) {
            let (booked, since) = (Room { bytes, files }, self.added.each(added, u64::wrapping_sub));
            let left = Left {
                room: booked.each(since, u64::saturating_sub),
                booked,
                as_of,
                asked: Instant::now(),
            };
            self.left.insert(quota, left);
        }
    }

    /// Takes room for a change, if there is enough.
    pub fn take(&mut self, quota: Option<u64>, adds: Room) -> Option<()> {
        if let Some(quota) = quota {
            let left = self.left.get_mut(&quota)?;
            left.room = left.room.without(adds)?;
            self.added = self.added.each(adds, u64::wrapping_add);
        }
        Some(())
    }

    /// Whether to ask for more now: half is used up, or there was hardly any.
    pub fn wants_more(&mut self, quota: u64) -> bool {
        let is_low = |Left { room, booked, .. }: &Left| {
            room.files <= booked.files / 2 || room.bytes <= (booked.bytes / 2).max(crate::file::SMALL)
        };
        let left = self.left.get_mut(&quota);
        let left = left.filter(|left| is_low(left) && left.asked.elapsed() >= PAUSE);
        left.map(|left| left.asked = Instant::now()).is_some()
    }

    /// The mount has no write lease.
    pub fn clear(&mut self) {
        self.left.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_counts_from_its_place_in_the_queue() {
        let (mut rooms, file) = (Rooms::default(), Room { bytes: 0, files: 1 });
        let booked = |files| Booked {
            quota: 7,
            bytes: 0,
            files,
        };
        let fitting = |rooms: &mut Rooms| (0..100).map_while(|_| rooms.take(Some(7), file)).count();
        assert_eq!(fitting(&mut rooms), 0);
        rooms.answered(rooms.ask(1), booked(3));
        let (early, late) = (rooms.ask(2), rooms.ask(3));
        assert_eq!(fitting(&mut rooms), 3);
        rooms.answered(late, booked(5));
        rooms.answered(early, booked(50));
        assert_eq!(fitting(&mut rooms), 2);
    }
}
