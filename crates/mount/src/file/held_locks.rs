//! Records which locks the programs on this mount hold on one file.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use minfs_client::Session;
use minfs_client::proto::v1::{Lock, LockConflict, LockMode};

use super::OpenFile;
use super::ranges::Ranges;

/// Identifies a lock holder: the kernel's lock owner id, and `true` for `flock` or `false` for `fcntl`.
pub(super) type LockOwnerKey = (u64, bool);

pub(super) fn key_of(lock: &Lock) -> LockOwnerKey {
    (lock.owner, lock.flock)
}

fn range_of(lock: &Lock) -> Range<u64> {
    lock.start..lock.end.saturating_add(1)
}

/// The locks of one owner.
#[derive(Clone)]
pub(super) struct Holder {
    shared: Ranges,
    exclusive: Ranges,
    pub session: Session,
    pub pid: u32,
    /// The open file through which this owner took its most recent lock.
    pub open: Weak<OpenFile>,
    /// A token that delays giving back the directory's write lease while these locks are held. See
    /// [`Fs::take_turn`](crate::fs::Fs::take_turn).
    turn: Option<Arc<()>>,
}

impl Holder {
    pub fn is_of(&self, open: &Arc<OpenFile>) -> bool {
        self.open.as_ptr() == Arc::as_ptr(open)
    }

    pub fn overlaps(&self, lock: &Lock) -> bool {
        self.is_exclusive_in(lock) || self.shared.overlaps(&range_of(lock))
    }

    pub fn is_exclusive_in(&self, lock: &Lock) -> bool {
        self.exclusive.overlaps(&range_of(lock))
    }

    fn set(&mut self, lock: &Lock) {
        self.shared.remove(&range_of(lock));
        self.exclusive.remove(&range_of(lock));
        match lock.mode() {
            LockMode::Shared => self.shared.insert(range_of(lock)),
            LockMode::Exclusive => self.exclusive.insert(range_of(lock)),
            LockMode::Unlock => (),
        }
    }

    fn count(&self) -> usize {
        self.shared.len() + self.exclusive.len()
    }
}

/// All owners that hold at least one lock on the file.
#[derive(Default)]
pub(super) struct Holders(pub HashMap<LockOwnerKey, Holder>);

impl Holders {
    /// The number of locks.
    pub fn count(&self) -> usize {
        self.0.values().map(Holder::count).sum()
    }

    /// Records `lock` as held. Returns the owner's previous locks, so that the caller can undo the change.
    pub fn take(
        &mut self,
        lock: &Lock,
        session: Session,
        open: &Arc<OpenFile>,
        turn: Option<Arc<()>>,
    ) -> Option<Holder> {
        let before = self.0.remove(&key_of(lock));
        let (shared, exclusive, earlier_turn) = before
            .clone()
            .map(|it| (it.shared, it.exclusive, it.turn))
            .unwrap_or_default();
        let mut holder = Holder {
            shared,
            exclusive,
            session,
            pid: lock.pid,
            open: Arc::downgrade(open),
            turn: turn.or(earlier_turn),
        };
        holder.set(lock);
        self.0.insert(key_of(lock), holder);
        before
    }

    /// Removes the byte range of the unlock request `lock` from its owner's locks.
    pub fn give_up(&mut self, lock: &Lock) {
        self.0.entry(key_of(lock)).and_modify(|holder| holder.set(lock));
        self.0.retain(|_, holder| holder.count() > 0);
    }

    /// Returns the other owners that hold locks of the same kind (`flock` or `fcntl`) as `lock`.
    pub fn others(&self, lock: &Lock) -> impl Iterator<Item = &Holder> {
        let others = self
            .0
            .iter()
            .filter(|((owner, flock), _)| *flock == lock.flock && *owner != lock.owner);
        others.map(|(_, holder)| holder)
    }

    /// Returns the first lock of another owner that conflicts with `lock`.
    pub fn conflict(&self, lock: &Lock) -> Option<LockConflict> {
        let in_the_way = |other: &Holder, mode: LockMode, ranges: &Ranges| {
            let excludes =
                lock.mode() != LockMode::Unlock && [mode, lock.mode()].contains(&LockMode::Exclusive);
            let met = ranges.overlap(&range_of(lock)).filter(|_| excludes)?;
            Some(LockConflict {
                session: other.session.id(),
                mode: mode.into(),
                start: met.start,
                end: met.end - 1,
                pid: other.pid,
                ..LockConflict::default()
            })
        };
        let each = self.others(lock).flat_map(|it| {
            [
                in_the_way(it, LockMode::Exclusive, &it.exclusive),
                in_the_way(it, LockMode::Shared, &it.shared),
            ]
        });
        each.flatten().min_by_key(|it| it.start)
    }
}
