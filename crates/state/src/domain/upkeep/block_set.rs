//! Stores the block numbers that a DataServer reports, in a compact set that is cheap to clone and to compare with an
//! earlier clone.
//!
//! The set has one reference-counted array of 16-bit offsets for each [`Region`]. An edit copies only the arrays of the
//! regions that it changes, so unchanged regions can be compared by pointer.
//!
//! A report also contains the numbers of shards. A shard's number is its block's number plus a constant that depends on
//! the scheme and the shard index. The number range for one such constant is called a *lane*. Lane 0 holds the
//! replicas.
//!
//! Invariant: each array is sorted in ascending order and is not empty.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range, RangeBounds, RangeInclusive};
use std::sync::Arc;

use minfs_proto::data::shards::CODED_BELOW;
use minfs_proto::ids::{BlockId, ID_LIMIT};

use super::regions::{REGION_BLOCKS, Region};

type Regions = BTreeMap<Region, Arc<[u16]>>;

/// A compact, copy-on-write set of block numbers and shard numbers.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct BlockSet {
    regions: Arc<Regions>,
    len: usize,
    /// The lowest and the highest number. Many requests need them for every DataServer, and a search for them in
    /// `regions` misses the CPU's caches.
    span: Option<RangeInclusive<u64>>,
}

fn offset(block: u64) -> u16 {
    (block % REGION_BLOCKS) as u16
}

fn numbers(region: Region, offsets: &[u16]) -> impl DoubleEndedIterator<Item = u64> {
    let first = region.blocks().start;
    offsets.iter().map(move |offset| first + u64::from(*offset))
}

/// Returns the part of a sorted list of block numbers that lies within `region`.
fn part(list: &[u64], region: Region) -> &[u64] {
    let rest = &list[list.partition_point(|block| Region::of(*block) < region)..];
    &rest[..rest.partition_point(|block| Region::of(*block) == region)]
}

impl BlockSet {
    /// The number of blocks.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns whether the set contains `block`.
    pub fn contains(&self, block: u64) -> bool {
        let offsets = self.regions.get(&Region::of(block));
        offsets.is_some_and(|offsets| offsets.binary_search(&offset(block)).is_ok())
    }

    /// Iterates over all block and shard numbers in the set, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> {
        let regions = self.regions.iter();
        regions.flat_map(|(region, offsets)| numbers(*region, offsets))
    }

    /// Iterates in ascending order over the set's block numbers within `blocks`.
    pub fn range(&self, blocks: Range<u64>) -> Blocks<'_> {
        let mut range = Blocks {
            regions: &self.regions,
            region: Region::of(blocks.start),
            offsets: &[],
            end: blocks.end,
        };
        range.enter(blocks.start);
        range
    }

    /// How many blocks are in a range.
    pub fn count_in(&self, blocks: Range<u64>) -> usize {
        let end = blocks.end.max(blocks.start);
        let regions = self.regions.range(Region::of(blocks.start)..=Region::of(end));
        let count = |(region, offsets): (&Region, &Arc<[u16]>)| {
            let first = region.blocks().start;
            let below = |end: u64| offsets.partition_point(|offset| first + u64::from(*offset) < end);
            below(end) - below(blocks.start)
        };
        regions.map(count).sum()
    }

    /// The highest block below `end`.
    pub fn last_below(&self, end: u64) -> Option<u64> {
        let regions = self.regions.range(..=Region::of(end));
        let mut blocks = regions.flat_map(|(region, offsets)| numbers(*region, offsets));
        blocks.rfind(|block| *block < end)
    }

    /// Returns the highest block below `end` for which the set contains a replica or a shard.
    pub fn last_whole_below(&self, end: u64) -> Option<u64> {
        let last = |(lane, numbers): (u64, Range<u64>)| self.last_below(numbers.end)?.checked_sub(lane);
        self.lanes(0..end).filter_map(last).max()
    }

    /// Iterates over the lanes (number ranges) in which the set may contain replicas or shards of `blocks`. Each item
    /// is the offset that the lane adds to a block number, and `blocks` shifted by that offset.
    pub fn lanes(&self, blocks: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
        let next = |lane: &u64| {
            let from = lane.checked_add(CODED_BELOW)?.max(ID_LIMIT);
            self.span.as_ref().filter(|span| *span.end() >= from)?;
            let first = self.regions(Region::of(from)..).next()?.blocks().start;
            BlockId(first).shard().map(|_| first - first % CODED_BELOW)
        };
        std::iter::successors(Some(0), next).map(move |lane| {
            let limit = if lane == 0 { ID_LIMIT } else { CODED_BELOW };
            (lane, lane + blocks.start.min(limit)..lane + blocks.end.min(limit))
        })
    }

    /// Counts the replicas and shards of `blocks` in the set.
    pub fn count_of(&self, blocks: Range<u64>) -> usize {
        self.lanes(blocks)
            .map(|(_, numbers)| self.count_in(numbers))
            .sum()
    }

    /// Iterates over the regions (fixed ranges of block numbers) within `blocks` for which the set contains a replica
    /// or a shard. There is one inner iterator for the replicas, and one for each scheme and shard index. Shard numbers
    /// are mapped to the regions of their blocks.
    pub fn whole_regions(&self, blocks: Range<u64>) -> impl Iterator<Item = impl Iterator<Item = Region>> {
        let lanes = self.lanes(blocks).filter(|(_, numbers)| !numbers.is_empty());
        lanes.map(|(_, it)| {
            self.regions(Region::of(it.start)..=Region::of(it.end - 1))
                .map(Region::whole)
        })
    }

    /// Returns the set without the shards of all blocks below `end`.
    pub fn without_shards_below(mut self, end: u64) -> BlockSet {
        let lanes = self
            .lanes(0..end)
            .skip(1)
            .filter(|(_, numbers)| !numbers.is_empty());
        for (_, numbers) in Vec::from_iter(lanes) {
            self.edit(Some(numbers.start..=numbers.end - 1), &[], &[], |_, _| ());
        }
        self
    }

    /// Returns the range from the lowest to the highest number in the set, or `None` if the set is empty.
    pub fn span(&self) -> Option<RangeInclusive<u64>> {
        self.span.clone()
    }

    fn find_span(&self) -> Option<RangeInclusive<u64>> {
        let (last, offsets) = self.regions.last_key_value()?;
        Some(self.iter().next()?..=numbers(*last, offsets).next_back()?)
    }

    /// Iterates over the non-empty regions in the range `within`.
    pub fn regions(&self, within: impl RangeBounds<Region>) -> impl Iterator<Item = Region> {
        self.regions.range(within).map(|(region, _)| *region)
    }

    /// Returns a copy of the set with only the numbers that are at least `first`.
    pub fn starting_at(&self, first: u64) -> BlockSet {
        let mut rest = self.clone();
        if self.span().is_some_and(|span| *span.start() < first) {
            let region = Region::of(first);
            rest.regions = Arc::new(Regions::clone(&self.regions).split_off(&region));
            rest.len = rest.regions.values().map(|offsets| offsets.len()).sum();
            let start = region.blocks().start;
            rest.edit((start < first).then(|| start..=first - 1), &[], &[], |_, _| ());
        }
        rest
    }

    /// Iterates over the regions in which the two sets differ. This is cheap if one set is an edited clone of the
    /// other.
    pub fn differing<'s>(&'s self, other: &'s BlockSet) -> impl Iterator<Item = Region> {
        let is_same = Arc::ptr_eq(&self.regions, &other.regions);
        let mut own = self.regions.iter().peekable();
        let mut others = other.regions.iter().peekable();
        let next = move || {
            loop {
                let heads = [own.peek(), others.peek()].into_iter().flatten();
                let region = heads.map(|(region, _)| **region).min()?;
                let pair = [&mut own, &mut others].map(|set| set.next_if(|(next, _)| **next == region));
                if !matches!(pair, [Some((_, one)), Some((_, other))] if Arc::ptr_eq(one, other) || one == other)
                {
                    return Some(region);
                }
            }
        };
        std::iter::from_fn(next).take(if is_same { 0 } else { usize::MAX })
    }

    /// Removes the blocks in `cleared` and in `removed`, and then adds `added`. Both lists must be sorted. Calls
    /// `changed`, in block order, for each block that was really added (`true`) or removed (`false`).
    pub fn edit(
        &mut self,
        cleared: Option<RangeInclusive<u64>>,
        removed: &[u64],
        added: &[u64],
        mut changed: impl FnMut(u64, bool),
    ) {
        let regions_of = |list: &[u64]| {
            let chunks = list.chunk_by(|one, other| Region::of(*one) == Region::of(*other));
            Vec::from_iter(chunks.map(|chunk| Region::of(chunk[0])))
        };
        let mut touched = BTreeSet::from_iter([regions_of(removed), regions_of(added)].concat());
        if let Some(cleared) = &cleared {
            touched.extend(self.regions(Region::of(*cleared.start())..=Region::of(*cleared.end())));
        }
        for region in touched {
            let old = self.regions.get(&region).cloned();
            let removed = part(removed, region);
            let old = old.as_deref().unwrap_or_default();
            let stays = |block: &u64| {
                cleared.as_ref().is_none_or(|cleared| !cleared.contains(block))
                    && removed.binary_search(block).is_err()
            };
            let blocks = numbers(region, old).filter(stays);
            let mut new = Vec::from_iter(blocks.chain(part(added, region).iter().copied()).map(offset));
            // This sort merges the two ascending parts in one pass.
            new.sort();
            new.dedup();
            if new == old {
                continue;
            }
            let mut before = numbers(region, old).peekable();
            let mut after = numbers(region, &new).peekable();
            while let Some(&block) = [before.peek(), after.peek()].into_iter().flatten().min() {
                let was = before.next_if_eq(&block).is_some();
                let is = after.next_if_eq(&block).is_some();
                if was != is {
                    changed(block, is);
                }
            }
            self.len = self.len - old.len() + new.len();
            let regions = Arc::make_mut(&mut self.regions);
            if new.is_empty() {
                regions.remove(&region)
            } else {
                regions.insert(region, new.as_slice().into())
            };
        }
        self.span = self.find_span();
    }
}

impl std::fmt::Debug for BlockSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl FromIterator<u64> for BlockSet {
    fn from_iter<I: IntoIterator<Item = u64>>(blocks: I) -> Self {
        let mut set = BlockSet::default();
        let mut blocks = Vec::from_iter(blocks);
        blocks.sort_unstable();
        set.edit(None, &[], &blocks, |_, _| ());
        set
    }
}

impl From<&[u64]> for BlockSet {
    fn from(blocks: &[u64]) -> Self {
        blocks.iter().copied().collect()
    }
}

impl<const N: usize> From<[u64; N]> for BlockSet {
    fn from(blocks: [u64; N]) -> Self {
        blocks.into_iter().collect()
    }
}

/// The iterator that [`BlockSet::range`] returns.
pub struct Blocks<'s> {
    regions: &'s Regions,
    region: Region,
    /// The offsets in `region` that have not been returned yet.
    offsets: &'s [u16],
    end: u64,
}

impl Blocks<'_> {
    /// Skips the blocks below `block`.
    pub fn skip_to(&mut self, block: u64) {
        match Region::of(block).cmp(&self.region) {
            std::cmp::Ordering::Less => (),
            std::cmp::Ordering::Equal => {
                self.offsets = &self.offsets[self.offsets.partition_point(|it| *it < offset(block))..];
            }
            std::cmp::Ordering::Greater => self.enter(block),
        }
    }

    fn enter(&mut self, block: u64) {
        self.region = Region::of(block);
        self.offsets = self.regions.get(&self.region).map_or(&[][..], |offsets| offsets);
        self.skip_to(block);
    }
}

impl Iterator for Blocks<'_> {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        if self.offsets.is_empty() && self.region.blocks().end < self.end {
            let later = (Bound::Excluded(self.region), Bound::Unbounded);
            let (region, offsets) = self.regions.range(later).next()?;
            (self.region, self.offsets) = (*region, &offsets[..]);
        }
        let block = self.region.blocks().start + u64::from(*self.offsets.split_off_first()?);
        (block < self.end).then_some(block)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Numbers at the borders of a few regions.
    fn block() -> impl Strategy<Value = u64> {
        let near =
            (0..4_u64, 0..8_u64).prop_map(|(region, at)| (region * REGION_BLOCKS + at).saturating_sub(4));
        prop_oneof![9 => near, 1 => ID_LIMIT - 1..=ID_LIMIT + 1, 1 => u64::MAX - 2..=u64::MAX]
    }

    fn blocks() -> impl Strategy<Value = BTreeSet<u64>> {
        prop::collection::btree_set(block(), 0..12)
    }

    proptest! {
        #[test]
        fn it_is_like_a_btree_set(
            edits in prop::collection::vec((prop::option::of((block(), block())), blocks(), blocks()), 1..6),
            (from, to, skip) in (block(), block(), block()),
        ) {
            let mut set = BlockSet::default();
            let mut model = BTreeSet::new();
            for (cleared, removed, added) in edits {
                let cleared = cleared.map(|(one, other)| one.min(other)..=one.max(other));
                let earlier = set.clone();
                let before = model.clone();
                let mut changes = Vec::new();
                let lists = [&removed, &added].map(|list| Vec::from_iter(list.iter().copied()));
                set.edit(cleared.clone(), &lists[0], &lists[1], |block, is| changes.push((block, is)));
                model.retain(|block| !removed.contains(block) && cleared.as_ref().is_none_or(|it| !it.contains(block)));
                model.extend(added);
                let differences = Vec::from_iter(before.symmetric_difference(&model).map(|it| (*it, model.contains(it))));
                let regions = BTreeSet::from_iter(differences.iter().map(|(block, _)| Region::of(*block)));
                prop_assert_eq!(changes, differences);
                prop_assert!(set.differing(&earlier).eq(regions) && earlier.iter().eq(before));
            }
            let within = || model.iter().copied().filter(|block| (from..to).contains(block));
            prop_assert!(set.iter().eq(model.iter().copied()) && set.range(from..to).eq(within()));
            prop_assert_eq!((set.len(), set.count_in(from..to)), (model.len(), within().count()));
            prop_assert_eq!(set.count_of(0..ID_LIMIT), model.range(..=ID_LIMIT + 1).count());
            prop_assert_eq!(set.contains(from), model.contains(&from));
            prop_assert_eq!(set.last_below(to), model.range(..to).next_back().copied());
            prop_assert_eq!(set.span(), model.first().zip(model.last()).map(|(first, last)| *first..=*last));
            prop_assert_eq!(set.starting_at(from), model.range(from..).copied().collect::<BlockSet>());
            let mut skipping = set.range(from..to);
            skipping.skip_to(skip);
            prop_assert!(skipping.eq(within().filter(|block| *block >= skip)));
        }
    }
}
