//! Keeps the recently changed names in memory, for clients that watch a directory. Also wakes the tasks that wait for
//! the recall of a mount's lease.
//!
//! The writer of the state publishes changes and recalls after each transaction. Each node keeps its own list of
//! changes. Stamps are the same on all nodes, so a watching client can resume at another node from its last stamp.
//!
//! Invariant: the list contains every name that changed after the stamp `RecentChanges::floor`.

use std::collections::VecDeque;
use std::sync::Arc;

use minfs_proto::ids::InodeId;
use tokio::sync::Notify;

use crate::domain::state::{SessionId, Stamp};

/// The maximum number of changed names that are kept. They take a few MiB of memory.
const MAX_NAMES: usize = 100_000;

/// The names that one log entry changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedNames {
    /// The stamp of the last change in the entry.
    pub stamp: Stamp,
    /// The names that were created, changed or removed, each with the inode of its directory.
    pub names: Vec<(InodeId, String)>,
    /// The subset of `names` that were non-empty directories and have been deleted. The list may also contain false
    /// positives.
    pub deleted_trees: Vec<(InodeId, String)>,
    /// The names that changed without getting a new version. If the directory of a name is gone, the list has its
    /// nearest existing ancestor, and the path from there.
    pub in_place: Vec<(InodeId, String)>,
}

/// The most recently changed names, oldest first.
#[derive(Debug, Default)]
pub struct RecentChanges {
    /// The stamp (position in the history) after which the list is complete. Changes up to this stamp are not in the
    /// list.
    floor: Stamp,
    entries: VecDeque<Arc<ChangedNames>>,
    names: usize,
}

impl RecentChanges {
    /// Creates an empty list that will record the changes after the stamp `floor`.
    pub(super) fn since(floor: Stamp) -> Self {
        RecentChanges {
            floor,
            ..RecentChanges::default()
        }
    }

    pub(super) fn add(&mut self, changed: ChangedNames) {
        self.names += changed.names.len() + changed.in_place.len();
        self.entries.push_back(Arc::new(changed));
        while self.names > MAX_NAMES
            && let Some(oldest) = self.entries.pop_front()
        {
            self.names -= oldest.names.len() + oldest.in_place.len();
            self.floor = oldest.stamp;
        }
    }

    /// Returns the names that changed after `stamp`, for up to `most` log entries. Returns `None` if the list does not
    /// reach back to `stamp`.
    pub fn after(&self, stamp: Stamp, most: usize) -> Option<Vec<Arc<ChangedNames>>> {
        if stamp < self.floor {
            return None;
        }
        let first = self.entries.partition_point(|changed| changed.stamp <= stamp);
        Some(self.entries.range(first..).take(most).cloned().collect())
    }
}

/// Wakes the tasks that wait for the recall of a lease. Sessions share a fixed number of notifiers, chosen by session
/// id, so nothing has to be cleaned up when a session ends.
pub(super) struct Recalls([Notify; 251]);

impl Default for Recalls {
    fn default() -> Self {
        Recalls(std::array::from_fn(|_| Notify::new()))
    }
}

impl Recalls {
    pub(super) fn of(&self, session: SessionId) -> &Notify {
        &self.0[session.0 as usize % self.0.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(stamp: u64, names: usize) -> ChangedNames {
        ChangedNames {
            stamp: Stamp(stamp),
            names: vec![(InodeId::ROOT, "a".to_owned()); names],
            deleted_trees: Vec::new(),
            in_place: Vec::new(),
        }
    }

    #[test]
    fn the_oldest_names_are_forgotten_first_and_that_is_said() {
        let stamps = |recent: &RecentChanges, after| {
            let found = recent.after(Stamp(after), usize::MAX)?;
            Some(found.iter().map(|changed| changed.stamp.0).collect::<Vec<_>>())
        };
        let mut recent = RecentChanges::since(Stamp(5));
        assert_eq!(stamps(&recent, 4), None);
        assert_eq!(stamps(&recent, 5), Some(vec![]));
        for stamp in [7, 9] {
            recent.add(changed(stamp, MAX_NAMES / 2));
        }
        assert_eq!(stamps(&recent, 5), Some(vec![7, 9]));
        assert_eq!(stamps(&recent, 8), Some(vec![9]));
        recent.add(changed(10, 1));
        assert_eq!(stamps(&recent, 5), None);
        assert_eq!(stamps(&recent, 7), Some(vec![9, 10]));
    }
}
