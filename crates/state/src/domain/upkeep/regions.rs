//! Divides block numbers into *regions*: the unit in which the leader stores reports, tracks changes and checks blocks
//! again.
//!
//! Invariant: [`RecordChanges::since`] either lists every region whose records have changed, or reports that any region
//! may have changed.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::BlockId;

/// The number of blocks in a region. Checking a region of this size takes a few milliseconds, and its remembered
/// results take less than one byte per replica.
pub const REGION_BLOCKS: u64 = 1 << 14;

/// The number of regions that each pass checks in rotation although they seem unchanged. This catches changes that the
/// tracking has missed.
pub const SWEPT: usize = 2;

/// The maximum number of regions whose last change is remembered.
const MAX_REMEMBERED: usize = 1 << 16;

/// [`REGION_BLOCKS`] consecutive block numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Region(u64);

impl Region {
    /// The region of a block.
    pub fn of(block: u64) -> Region {
        Region(block / REGION_BLOCKS)
    }

    /// Maps a region of shard numbers to the region of the blocks that those shards belong to. Any other region is
    /// returned unchanged.
    pub fn whole(self) -> Region {
        Region::of(BlockId(self.blocks().start).whole().0)
    }

    /// Iterates over the regions that overlap `blocks`.
    pub fn covering(blocks: &Range<u64>) -> impl Iterator<Item = Region> + use<> {
        (blocks.start / REGION_BLOCKS..blocks.end.div_ceil(REGION_BLOCKS)).map(Region)
    }

    /// Returns the block numbers in this region. The range of the very last region omits `u64::MAX`.
    pub fn blocks(self) -> Range<u64> {
        let first = self.0 * REGION_BLOCKS;
        first..first.saturating_add(REGION_BLOCKS)
    }
}

/// Tracks the regions in which block records have changed. The change numbers are local to each node, and are not
/// replicated.
#[derive(Clone, Debug, Default)]
pub struct RecordChanges {
    /// The number of the last change.
    number: u64,
    /// Changes with this number or a lower one may have been dropped from `last`.
    floor: u64,
    /// The number of the last change in each region.
    last: BTreeMap<Region, u64>,
}

/// The result of [`RecordChanges::since`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedRecords {
    /// The number of the latest change. Pass it to the next call of `since`.
    pub number: u64,
    /// The changed regions, or `None` if they are unknown, so that any region may have changed.
    pub regions: Option<Vec<Region>>,
}

impl RecordChanges {
    /// Notes that the records of these blocks have changed. Call it after the change has become visible to readers.
    pub fn add(&mut self, changed: &[Range<u64>]) {
        self.number += 1;
        for blocks in changed {
            if (blocks.end - blocks.start) / REGION_BLOCKS > MAX_REMEMBERED as u64 {
                return self.forget();
            }
            let number = self.number;
            self.last
                .extend(Region::covering(blocks).map(|region| (region, number)));
            if self.last.len() > MAX_REMEMBERED {
                let mut numbers = Vec::from_iter(self.last.values().copied());
                let floor = *numbers.select_nth_unstable(MAX_REMEMBERED / 2).1;
                self.last.retain(|_, number| *number > floor);
                self.floor = floor;
            }
        }
    }

    /// Discards all tracked changes, so that the next call of `since` reports that any region may have changed.
    pub fn forget(&mut self) {
        self.number += 1;
        (self.floor, self.last) = (self.number, BTreeMap::new());
    }

    /// Returns the regions that have changed after the change `number`, which comes from an earlier result. Call it
    /// before reading the records, so that no change is missed.
    pub fn since(&self, number: Option<u64>) -> ChangedRecords {
        let after = |number: u64| {
            let changed = self.last.iter().filter(|(_, last)| **last > number);
            changed.map(|(region, _)| *region).collect()
        };
        ChangedRecords {
            number: self.number,
            regions: number.filter(|number| *number >= self.floor).map(after),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_regions_are_named_or_said_to_be_unknown() {
        let region = |n: u64| n * REGION_BLOCKS..n * REGION_BLOCKS + 1;
        let mut changes = RecordChanges::default();
        assert_eq!(changes.since(None).regions, None);
        changes.add(&[REGION_BLOCKS - 1..REGION_BLOCKS + 1, region(9)]);
        changes.add(&[region(1), region(5)]);
        assert_eq!(changes.since(Some(0)).regions.unwrap(), [0, 1, 5, 9].map(Region));
        assert_eq!(changes.since(Some(1)).regions.unwrap(), [1, 5].map(Region));
        assert_eq!(changes.since(Some(2)).regions.unwrap(), []);
        for n in 0..=MAX_REMEMBERED as u64 {
            changes.add(&[region(100 + n)]);
        }
        assert_eq!(changes.since(Some(2)).regions, None);
        let last = changes.since(None).number;
        assert_eq!(changes.since(Some(last - 9)).regions.unwrap().len(), 9);
        changes.add(&[region(1), 0..u64::MAX]);
        assert_eq!(changes.since(Some(last)).regions, None);
    }
}
