//! The names that changed lately, for clients that watch a directory; and the recalls of leases, for mounts.
//!
//! The writer publishes them after each transaction. Each node does so for itself, and stamps are the same on all nodes:
//! a client can continue at another node.
//!
//! Invariant: between `RecentChanges::floor` and the last stamp no changed name is missing.

use std::collections::VecDeque;
use std::sync::Arc;

use minfs_proto::ids::InodeId;
use tokio::sync::Notify;

use crate::domain::state::{SessionId, Stamp};

/// The most names that are remembered: some MiB.
const MAX_NAMES: usize = 100_000;

/// The names that one log entry changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedNames {
    /// The stamp of the last change in the entry.
    pub stamp: Stamp,
    /// A directory and a name in it. It stands for something else now, or for nothing.
    pub names: Vec<(InodeId, String)>,
    /// Those of them that were directories with content, and are deleted. It may have others, too.
    pub deleted_trees: Vec<(InodeId, String)>,
}

/// The last changed names, oldest first.
#[derive(Debug, Default)]
pub struct RecentChanges {
    /// Changes up to this stamp are forgotten.
    floor: Stamp,
    entries: VecDeque<Arc<ChangedNames>>,
    names: usize,
}

impl RecentChanges {
    /// Remembers nothing of the changes up to `floor`.
    pub(super) fn since(floor: Stamp) -> Self {
        RecentChanges {
            floor,
            ..RecentChanges::default()
        }
    }

    pub(super) fn add(&mut self, changed: ChangedNames) {
        self.names += changed.names.len();
        self.entries.push_back(Arc::new(changed));
        while self.names > MAX_NAMES
            && let Some(oldest) = self.entries.pop_front()
        {
            self.names -= oldest.names.len();
            self.floor = oldest.stamp;
        }
    }

    /// The changes of up to `most` entries after `stamp`; `None` if some of them are forgotten.
    pub fn after(&self, stamp: Stamp, most: usize) -> Option<Vec<Arc<ChangedNames>>> {
        if stamp < self.floor {
            return None;
        }
        let first = self.entries.partition_point(|changed| changed.stamp <= stamp);
        Some(self.entries.range(first..).take(most).cloned().collect())
    }
}

/// Wakes those who wait for the recall of a lease. Sessions share the places, so nothing has to be removed.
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
