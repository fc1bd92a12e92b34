//! Goes over block reports in the order of blocks.
//!
//! The reports are sorted. A heap of cursors merges them, so that a sweep costs O(reported blocks * log DataServers)
//! for any number of block runs.
//!
//! Invariants: blocks come in ascending order, each once. Their holders come in the order of the DataServers' numbers.

use std::borrow::BorrowMut;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Range;

use minfs_proto::ids::{BlockId, ServerId};

use super::{BlockView, Fragment, ReplicaMap};
use crate::domain::state::BlockRun;
use crate::domain::upkeep::block_set::Blocks;

/// A cursor over one lane of a DataServer's report: either its replicas, or its shards of one scheme and index.
struct Cursor<'c> {
    rest: Blocks<'c>,
    /// The offset to subtract from a number in this lane to get the block number.
    lane: u64,
    /// The holder, kind and condition that all replicas or shards in this lane have in common.
    fragment: Fragment,
}

/// A reported block and the DataServers that report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held<'s> {
    /// The number of the block.
    pub block: BlockId,
    /// The DataServers with a good replica.
    pub good: &'s [ServerId],
    /// The DataServers with a damaged replica.
    pub corrupt: &'s [ServerId],
    /// The reported shards of the block.
    pub shards: &'s [Fragment],
}

impl<'s> Held<'s> {
    /// Returns a `BlockView` that treats this block as garbage: no DataServer should hold it.
    pub fn unwanted(self) -> BlockView<'s> {
        BlockView {
            block: self.block,
            scheme: None,
            wanted: 0,
            expected: &[],
            good: self.good,
            corrupt: self.corrupt,
            shards: self.shards,
        }
    }

    /// The DataServer of each replica and shard.
    pub fn servers(self) -> impl Iterator<Item = ServerId> + 's {
        let shards = self.shards.iter().map(|shard| &shard.server);
        self.good.iter().chain(self.corrupt).chain(shards).copied()
    }
}

/// A cursor that merges the block reports of all live DataServers, and yields each reported block once, in ascending
/// order.
#[derive(Default)]
pub struct Sweep<'c> {
    cursors: Vec<Cursor<'c>>,
    /// The next block of each unfinished cursor, with the cursor's index in `cursors`. Cursors with the same block come
    /// in the order of `cursors`, which is the order of the DataServers' numbers.
    next: BinaryHeap<Reverse<(u64, u32)>>,
    good: Vec<ServerId>,
    corrupt: Vec<ServerId>,
    shards: Vec<Fragment>,
}

impl<'c> Sweep<'c> {
    pub(super) fn new(replica_map: &'c ReplicaMap, blocks: Range<u64>) -> Self {
        let mut cursors = Vec::new();
        let mut next = Vec::new();
        for reported in replica_map.servers.iter().filter(|reported| reported.alive) {
            for (list, is_good) in [(&reported.blocks, true), (&reported.corrupt, false)] {
                for (lane, numbers) in list.lanes(blocks.clone()) {
                    let mut rest = list.range(numbers);
                    let Some(first) = rest.next() else { continue };
                    let shard = BlockId(first).shard();
                    let fragment = Fragment {
                        server: reported.server,
                        scheme: shard.map(|shard| shard.scheme),
                        index: shard.map_or(0, |shard| shard.index),
                        is_good,
                    };
                    next.push(Reverse((first - lane, cursors.len() as u32)));
                    cursors.push(Cursor { rest, lane, fragment });
                }
            }
        }
        Sweep {
            cursors,
            next: next.into(),
            good: Vec::new(),
            corrupt: Vec::new(),
            shards: Vec::new(),
        }
    }

    /// Returns the next reported block without advancing.
    pub fn peek(&self) -> Option<BlockId> {
        self.next.peek().map(|Reverse((block, _))| BlockId(*block))
    }

    /// Advances to the next reported block if its number is below `end`, and returns it with the DataServers that hold
    /// it.
    pub fn next_below(&mut self, end: BlockId) -> Option<Held<'_>> {
        let block = self.peek().filter(|block| *block < end)?;
        self.collect_holders(block);
        Some(Held {
            block,
            good: &self.good,
            corrupt: &self.corrupt,
            shards: &self.shards,
        })
    }

    /// Skips all blocks below `end`. Costs one search in each report that has such blocks.
    pub fn pass_over(&mut self, end: BlockId) {
        while let Some(top) = self.next.peek_mut().filter(|top| top.0.0 < end.0) {
            let cursor = &mut self.cursors[top.0.1 as usize];
            cursor.rest.skip_to(end.0.saturating_add(cursor.lane));
            advance(cursor, top);
        }
    }

    /// Skips all blocks below `block`, and collects the holders of `block`.
    fn seek(&mut self, block: BlockId) {
        self.pass_over(block);
        self.collect_holders(block);
    }

    /// Collects the DataServers that report `block`. The cursors must already have passed all lower blocks.
    fn collect_holders(&mut self, block: BlockId) {
        self.good.clear();
        self.corrupt.clear();
        self.shards.clear();
        while self.peek() == Some(block)
            && let Some(fragment) = self.pop()
        {
            match (fragment.scheme, fragment.is_good) {
                (Some(_), _) => self.shards.push(fragment),
                (None, true) => self.good.push(fragment.server),
                (None, false) => self.corrupt.push(fragment.server),
            }
        }
    }

    fn pop(&mut self) -> Option<Fragment> {
        let top = self.next.peek_mut()?;
        let cursor = &mut self.cursors[top.0.1 as usize];
        let holder = cursor.fragment;
        advance(cursor, top);
        Some(holder)
    }
}

/// Moves `cursor`, which is at the top of the heap, to its next block.
fn advance(cursor: &mut Cursor<'_>, mut top: PeekMut<'_, Reverse<(u64, u32)>>) {
    match cursor.rest.next() {
        // Updating the top element in place reorders the heap once, whereas a pop and a push would do so twice.
        Some(number) => top.0.0 = number - cursor.lane,
        None => drop(PeekMut::pop(top)),
    }
}

/// A few blocks that represent a long range of blocks which no DataServer reports.
#[derive(Default)]
struct Sample {
    /// The exclusive end of the sampled blocks, and the exclusive end of the range that they represent.
    ends: (u64, u64),
    /// The number of blocks that each sampled block represents.
    weight: u64,
}

/// Iterates over the blocks of a block run, with their recorded and reported replicas. `S` is either an owned
/// [`Sweep`], or a borrowed one that the caller reuses for later runs.
pub struct Views<'r, 'c, S: BorrowMut<Sweep<'c>>> {
    sweep: S,
    run: &'r BlockRun,
    blocks: Range<u64>,
    moved: std::iter::Peekable<std::slice::Iter<'r, (BlockId, Vec<ServerId>)>>,
    expected: Vec<ServerId>,
    sample: Sample,
    replica_map: std::marker::PhantomData<&'c ReplicaMap>,
}

impl<'r, 'c, S: BorrowMut<Sweep<'c>>> Views<'r, 'c, S> {
    /// Creates an iterator over the blocks of `run` that lie in `blocks`. `sweep` must not have advanced past the first
    /// of these blocks.
    pub fn new(
        sweep: S,
        run: &'r BlockRun,
        blocks: Range<u64>,
        moved: &'r [(BlockId, Vec<ServerId>)],
    ) -> Self {
        Views {
            sweep,
            run,
            blocks: blocks.start.max(run.first.0)..blocks.end.min(run.first.0 + run.count),
            moved: moved.iter().peekable(),
            expected: Vec::new(),
            sample: Sample::default(),
            replica_map: std::marker::PhantomData,
        }
    }

    /// Like [`Self::next`], but samples long ranges that no DataServer reports. Returns the next block and the number
    /// of blocks that it represents.
    ///
    /// The placement rule repeats, so a few blocks can represent such a range. The cost then does not depend on the
    /// file size that a client has claimed. The first 16 blocks of the range are never skipped.
    pub fn next_alike(&mut self) -> Option<(BlockView<'_>, u64)> {
        if self.blocks.start == self.sample.ends.0 {
            self.blocks.start = self.sample.ends.1;
        }
        let start = self.blocks.start;
        let length = 16 * self.run.servers.len().max(1) as u64;
        if start >= self.sample.ends.1 {
            let reported = self.sweep.borrow().peek();
            let moved = self.moved.peek().map(|(block, _)| *block);
            let end = [reported, moved].into_iter().flatten().map(|block| block.0);
            let weight = end.fold(self.blocks.end, u64::min).saturating_sub(start) / length;
            self.sample = match weight {
                0 | 1 => Sample {
                    ends: (0, 0),
                    weight: 1,
                },
                _ => Sample {
                    ends: (start + length, start + length * weight),
                    weight,
                },
            };
        }
        let weight = self.sample.weight;
        Some((self.next()?, weight))
    }

    /// Returns the next block with its recorded and reported replicas. This type is not an [`Iterator`], because the
    /// result borrows buffers that the next call overwrites.
    #[expect(clippy::should_implement_trait, reason = "the result borrows from self")]
    pub fn next(&mut self) -> Option<BlockView<'_>> {
        let block = BlockId(self.blocks.next()?);
        while self.moved.next_if(|(moved, _)| *moved < block).is_some() {}
        self.expected.clear();
        match self.moved.next_if(|(moved, _)| *moved == block) {
            Some((_, servers)) => self.expected.extend(servers),
            None => self.expected.extend(self.run.placed(block)),
        }
        let sweep: &mut Sweep<'c> = self.sweep.borrow_mut();
        sweep.seek(block);
        Some(BlockView {
            block,
            scheme: self.run.scheme,
            shards: &sweep.shards,
            wanted: self.run.width(),
            expected: &self.expected,
            good: &sweep.good,
            corrupt: &sweep.corrupt,
        })
    }
}
