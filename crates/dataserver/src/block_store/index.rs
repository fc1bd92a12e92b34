//! The in-memory index of all blocks on this disk. It also tracks the changes for the block reports, which
//! `heartbeat.rs` explains.
//!
//! Invariant: only the thread that writes the packs (the committer) changes the entry of a packed block. Other code
//! calls [`Index::set_file`], which leaves such entries alone. There are two exceptions, both after a disk fault: a
//! quarantine that cannot be stored, and a rescan that has to forget a whole pack.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minfs_proto::data::reports::{BlockChanges, MAX_BLOCKS, digest_of};
use minfs_proto::ids::BlockId;
use tokio::sync::watch;

use super::packs::{PackFile, PackLocation};
use super::sorted::SortedMap;

/// A hash of a file's size and modification time, used to detect writes by other programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp(NonZeroU64);

impl Stamp {
    pub fn of(file: &Metadata) -> Stamp {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let hash = hasher.hash_one((file.len(), file.mtime(), file.mtime_nsec()));
        Stamp(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
    }
}

/// The state of one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The block is intact, and is stored as a separate file. The value is the file's fingerprint when its footer was
    /// last verified, or `None` if it has not been verified yet.
    File(Option<Stamp>),
    /// The block is good, and in a pack.
    Packed(PackLocation),
    /// The block is damaged. Its file ends with `.corrupt`.
    Corrupt,
}

// Keep the entries small, because a DataServer may store tens of millions of blocks.
const _: () = assert!(size_of::<State>() == 16);

/// An open pack and its space accounting.
#[derive(Debug)]
pub(super) struct Pack {
    pub file: Arc<PackFile>,
    /// The byte offset in the pack file just past the last flushed record.
    pub end: u32,
    /// The total size of the records of live blocks, in bytes.
    pub live: u32,
    /// The total size of the tombstones that compaction last found to be still needed, in bytes.
    pub tombstones: u32,
    /// Whether a crash interrupted this pack's compaction. The pack then contains old copies of moved blocks, and no
    /// tombstone marks those copies as dead.
    pub stale: bool,
}

impl Pack {
    /// Creates the accounting for a pack, with no live blocks counted yet.
    pub fn new(file: Arc<PackFile>, end: u32) -> Pack {
        Pack {
            file,
            end,
            live: 0,
            tombstones: 0,
            stale: false,
        }
    }
}

/// The blocks on the disk.
#[derive(Debug, Default)]
pub(super) struct Index {
    blocks: SortedMap<State>,
    corrupt: usize,
    /// The wrapping sum of [`digest_of`] over all blocks. The leader compares it with the digest of its own list.
    digest: u64,
    /// The blocks that changed since the last report. The set is bounded. If it overflows, the leader notices the
    /// mismatching digest and requests the full list.
    unreported: BTreeSet<u64>,
    /// The packs by their number. Every packed block is in one of them.
    pub packs: BTreeMap<u32, Pack>,
    /// The blocks whose separate files must still be removed, because the block has moved into a pack or because
    /// flushing its directory failed.
    pub replaced: Vec<BlockId>,
}

/// All blocks of a DataServer. Both lists are in ascending order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The ids of good blocks.
    pub good: Vec<u64>,
    /// The ids of damaged blocks that are still on the disk.
    pub corrupt: Vec<u64>,
}

impl Index {
    /// Sets the state of a block, or removes the block if `state` is `None`. Returns whether the inventory changed.
    pub fn set(&mut self, block: BlockId, state: Option<State>) -> bool {
        let before = match state {
            Some(state) => self.blocks.insert(block.0, state),
            None => self.blocks.remove(block.0),
        };
        self.corrupt -= usize::from(before == Some(State::Corrupt));
        self.corrupt += usize::from(state == Some(State::Corrupt));
        if let Some(State::Packed(place)) = state {
            self.live(place, |live| live + place.size());
            if matches!(before, Some(State::File(_) | State::Corrupt)) {
                self.replaced.push(block);
            }
        }
        if let Some(State::Packed(place)) = before {
            self.live(place, |live| live - place.size());
        }
        let [old, new] = [before, state].map(|state| state.map(|state| state == State::Corrupt));
        let digest = |is_corrupt: Option<bool>| is_corrupt.map_or(0, |it| digest_of(block.0, it));
        self.digest = self.digest.wrapping_sub(digest(old)).wrapping_add(digest(new));
        if old != new {
            self.report_again([block.0]);
        }
        old != new
    }

    /// Marks `blocks` for inclusion in the next report.
    pub fn report_again(&mut self, blocks: impl IntoIterator<Item = u64>) {
        let room = MAX_BLOCKS.saturating_sub(self.unreported.len());
        self.unreported.extend(blocks.into_iter().take(room));
    }

    /// Returns the blocks that changed since the last call. With `list_from`, adds one page of the full list, starting
    /// at that id. The `hidden` blocks are reported as gone.
    pub fn take_changes(&mut self, list_from: Option<u64>, hidden: &BTreeSet<u64>) -> BlockChanges {
        let mut changes = BlockChanges {
            digest: self.digest,
            held: self.blocks.span(),
            ..BlockChanges::default()
        };
        let unreported = std::mem::take(&mut self.unreported).into_iter();
        let mut named = BTreeMap::from_iter(unreported.map(|block| (block, self.blocks.get(block))));
        if let Some(from) = list_from {
            let first = self.blocks.get(from).map(|state| (from, state));
            let mut listed = first.into_iter().chain(self.blocks.after(from));
            named.extend(
                listed
                    .by_ref()
                    .take(MAX_BLOCKS)
                    .map(|(block, state)| (block, Some(state))),
            );
            changes.page = Some(from..=listed.next().map_or(u64::MAX, |(next, _)| next - 1));
        }
        for &block in hidden {
            let digest = self
                .blocks
                .get(block)
                .map(|state| digest_of(block, state == State::Corrupt));
            changes.digest = changes.digest.wrapping_sub(digest.unwrap_or(0));
            named.insert(block, None);
        }
        for (block, state) in named {
            match state {
                Some(State::File(_) | State::Packed(_)) => changes.good.push(block),
                Some(State::Corrupt) => changes.corrupt.push(block),
                None => changes.gone.push(block),
            }
        }
        changes
    }

    /// Sets the state of a block that is not in a pack, and returns whether the inventory changed. For a packed block,
    /// does nothing and returns `None`.
    pub fn set_file(&mut self, block: BlockId, state: Option<State>) -> Option<bool> {
        match self.get(block) {
            Some(State::Packed(_)) => None,
            Some(State::File(_) | State::Corrupt) | None => Some(self.set(block, state)),
        }
    }

    fn live(&mut self, place: PackLocation, change: impl FnOnce(u32) -> u32) {
        if let Some(pack) = self.packs.get_mut(&place.pack) {
            pack.live = change(pack.live);
        }
    }

    pub fn get(&self, block: BlockId) -> Option<State> {
        self.blocks.get(block.0)
    }

    /// Returns the blocks whose state satisfies the predicate `chosen`.
    pub fn select(&self, chosen: impl Fn(State) -> bool) -> impl Iterator<Item = BlockId> {
        let blocks = self.blocks.iter().filter(move |(_, state)| chosen(*state));
        blocks.map(|(id, _)| BlockId(id))
    }

    /// Returns the first block with an id above `after` that is not known to be damaged.
    pub fn next_good(&self, after: BlockId) -> Option<BlockId> {
        self.blocks.after(after.0).find_map(|(id, state)| match state {
            State::File(_) | State::Packed(_) => Some(BlockId(id)),
            State::Corrupt => None,
        })
    }

    /// Returns how many blocks are intact, and how many are damaged.
    pub fn counts(&self) -> (usize, usize) {
        (self.blocks.len() - self.corrupt, self.corrupt)
    }

    pub fn inventory(&self) -> Inventory {
        let (good, corrupt) = self.counts();
        let mut inventory = Inventory {
            good: Vec::with_capacity(good),
            corrupt: Vec::with_capacity(corrupt),
        };
        for (id, state) in self.blocks.iter() {
            match state {
                State::File(_) | State::Packed(_) => inventory.good.push(id),
                State::Corrupt => inventory.corrupt.push(id),
            }
        }
        inventory
    }
}

/// The block index, shared between the block store and the thread that writes the packs.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    index: Mutex<Index>,
    /// A counter that increases whenever the list of blocks to report to the leader changes.
    pub changes: watch::Sender<u64>,
}

impl Blocks {
    pub fn index(&self) -> MutexGuard<'_, Index> {
        // A panic cannot leave the index in an inconsistent state.
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_names_what_has_changed_and_pages_name_the_rest() {
        let mut index = Index::default();
        let none = BTreeSet::new();
        let all = MAX_BLOCKS as u64 + 10;
        for block in 1..=all {
            index.set(BlockId(block), Some(State::File(None)));
        }
        let first = index.take_changes(Some(0), &none);
        assert_eq!((first.page, first.held), (Some(0..=all - 10), Some(1..=all)));
        let rest = index.take_changes(Some(all - 9), &none);
        assert_eq!(rest.page, Some(all - 9..=u64::MAX));
        assert!(first.good.into_iter().chain(rest.good).eq(1..=all));

        index.set(BlockId(3), None);
        index.set(BlockId(4), Some(State::Corrupt));
        index.set(BlockId(5), Some(State::File(None)));
        let changes = index.take_changes(None, &[6].into());
        assert_eq!(
            (changes.good, changes.corrupt, changes.gone),
            (vec![], vec![4], vec![3, 6])
        );
        let digests = (1..=all)
            .filter(|block| ![3, 6].contains(block))
            .map(|block| digest_of(block, block == 4));
        assert_eq!(changes.digest, digests.fold(0, u64::wrapping_add));
        assert_eq!(index.take_changes(None, &none).gone, [0; 0]);
    }
}
