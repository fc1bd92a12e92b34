//! Regions of block numbers: the unit in which the leader keeps reports, notices changes, and checks blocks again.
//!
//! Invariant: [`RecordChanges::since`] names each region whose records have changed, or says that it does not know them.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::ids::BlockId;

/// The blocks of a region. A check of so many takes some milliseconds, and what is kept of a region costs under a byte for
/// each replica.
pub const REGION_BLOCKS: u64 = 1 << 14;

/// So many regions are checked in each pass although nothing has changed there. That finds what a notice has missed.
pub const SWEPT: usize = 2;

/// The most regions whose last change is remembered.
const MAX_REMEMBERED: usize = 1 << 16;

/// [`REGION_BLOCKS`] consecutive block numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Region(u64);

impl Region {
    /// The region of a block.
    pub fn of(block: u64) -> Region {
        Region(block / REGION_BLOCKS)
    }

    /// The region of the blocks whose shards have their numbers in this one. Of any other region, the region itself.
    pub fn whole(self) -> Region {
        Region::of(BlockId(self.blocks().start).whole().0)
    }

    /// The regions of some blocks.
    pub fn covering(blocks: &Range<u64>) -> impl Iterator<Item = Region> + use<> {
        (blocks.start / REGION_BLOCKS..blocks.end.div_ceil(REGION_BLOCKS)).map(Region)
    }

    /// Its blocks, except the highest number of all.
    pub fn blocks(self) -> Range<u64> {
        let first = self.0 * REGION_BLOCKS;
        first..first.saturating_add(REGION_BLOCKS)
    }
}

/// Where the records of blocks have changed. Each node counts for itself.
#[derive(Clone, Debug, Default)]
pub struct RecordChanges {
    /// The number of the last change.
    number: u64,
    /// Changes up to this number may be forgotten.
    floor: u64,
    /// The number of the last change in each region.
    last: BTreeMap<Region, u64>,
}

/// What [`RecordChanges::since`] knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedRecords {
    /// For the next question.
    pub number: u64,
    /// `None`: any region may have changed.
    pub regions: Option<Vec<Region>>,
}

impl RecordChanges {
    /// The records of these blocks have changed, and readers see that.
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

    /// Any record may have changed.
    pub fn forget(&mut self) {
        self.number += 1;
        (self.floor, self.last) = (self.number, BTreeMap::new());
    }

    /// The changes after an earlier answer. Ask before the records are read.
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
