//! Reads the records of all blocks in slices, so that a pass never holds a read transaction or a core for long.
//!
//! A slice begins at a given block and ends after a number of records or blocks, whichever comes first. It says where
//! the next slice begins. A long block run is cut into several slices. The caller reads each slice in a new
//! transaction, so a slice shows the records as they are at that time.
//!
//! Invariant: the slices of a pass cover every block exactly once, in order.

use std::ops::Range;

use minfs_proto::ids::{BlockId, ServerId};

use crate::domain::state::{BlockRun, Garbage, UsedRun};
use crate::domain::tables::ReadTables;

/// The size limits of a slice, which is a batch of block records that is read in one transaction. Both limits must be
/// more than 0.
#[derive(Clone, Copy, Debug)]
pub struct SliceBounds {
    /// The maximum number of records.
    pub records: usize,
    /// The maximum number of blocks.
    pub blocks: u64,
}

/// The batch size in which FSCK and garbage collection read block records. One such slice takes a few milliseconds to
/// check.
pub const SLICE: SliceBounds = SliceBounds {
    records: 2_000,
    blocks: 200_000,
};

/// Blocks with moved replicas, in order, and the DataServers that have them.
type Moved = Vec<(BlockId, Vec<ServerId>)>;

/// The part of a file's block run that is in a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunPart {
    /// The whole block run.
    pub used: UsedRun,
    /// The blocks in the slice.
    pub blocks: Range<u64>,
}

/// A batch (slice) of consecutive block runs that was read in one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunSlice {
    /// The parts of block runs in this slice, in block order.
    pub parts: Vec<RunPart>,
    /// The blocks in this slice whose replicas were moved, in block order.
    pub moved: Moved,
    /// The block at which the next slice begins, or `None` if this is the last slice.
    pub next: Option<BlockId>,
}

impl RunSlice {
    /// Returns the slice's blocks whose replicas were moved, starting at the block number `first`.
    pub fn moved_from(&self, first: u64) -> &[(BlockId, Vec<ServerId>)] {
        let start = self.moved.partition_point(|(block, _)| block.0 < first);
        &self.moved[start..]
    }
}

/// A range of consecutive blocks that belongs to one block run or one garbage record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// The blocks.
    pub blocks: Range<u64>,
    /// The garbage record that contains the blocks, or `None` if a file uses them.
    pub garbage: Option<GarbagePart>,
}

/// The part of a garbage record that is in a slice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GarbagePart {
    /// The whole record.
    pub garbage: Garbage,
    /// The blocks in this part of the record whose replicas were moved, in block order.
    pub moved: Moved,
}

/// A slice of all block records: both the block runs of files and the garbage records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedSlice {
    /// The recorded ranges, in block order. No record refers to a block in the gaps between them.
    pub named: Vec<Named>,
    /// The next block number to allocate.
    pub next_block: u64,
    /// The block at which the next slice begins, or `None` if no further record exists in the requested range.
    pub next: Option<BlockId>,
}

/// Reads one batch (slice) of block runs, starting at the beginning of the block range `within`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn read_runs<T: ReadTables>(
    tables: &T,
    within: Range<u64>,
    bounds: SliceBounds,
) -> Result<RunSlice, T::Error> {
    let from = BlockId(within.start);
    let mut runs = Vec::new();
    runs.extend(tables.run_of(from)?.filter(|used| used.run.first < from));
    let found = tables.runs_within(within.clone(), bounds.records)?;
    let mut more = found.len() >= bounds.records;
    runs.extend(found);

    let mut slice = RunSlice::default();
    let mut room = bounds.blocks;
    for used in runs {
        let Some((blocks, whole)) = take(&used.run, &within, &mut room) else {
            more = true;
            break;
        };
        slice.parts.push(RunPart { used, blocks });
        if !whole {
            more = true;
            break;
        }
    }
    let covered = |part: &RunPart| part.blocks.clone();
    if let (Some(first), Some(last)) = (slice.parts.first().map(covered), slice.parts.last().map(covered)) {
        slice.next = (more && last.end < within.end).then_some(BlockId(last.end));
        let span = last.end - first.start;
        if span <= bounds.blocks.saturating_mul(4) {
            slice.moved = tables.moved_in(BlockId(first.start), span)?;
        } else {
            // Query each part separately. The gaps between the parts are large, and garbage in those gaps may have very
            // many moved blocks.
            for part in &slice.parts {
                let count = part.blocks.end - part.blocks.start;
                slice
                    .moved
                    .extend(tables.moved_in(BlockId(part.blocks.start), count)?);
            }
        }
    }
    Ok(slice)
}

/// Reads a slice of the block runs and garbage records, starting at the beginning of `within`. If `has_runs` is
/// `false`, reads only garbage records.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn read_named<T: ReadTables>(
    tables: &T,
    (within, has_runs): (Range<u64>, bool),
    bounds: SliceBounds,
) -> Result<NamedSlice, T::Error> {
    let from = BlockId(within.start);
    let next_block = tables.counters()?.next_block;
    let runs = tables.runs_within(within.clone(), if has_runs { bounds.records } else { 0 })?;
    let garbage = tables.garbage_within(within.clone(), bounds.records)?;
    // If a query has returned the maximum number of records, more records may follow its last one.
    let full = |len| len >= bounds.records;
    let known_to = [
        runs.last()
            .map(|used| used.run.first)
            .filter(|_| full(runs.len())),
        garbage
            .last()
            .map(|entry| entry.run.first)
            .filter(|_| full(garbage.len())),
    ];
    let known_to = known_to.into_iter().flatten().min();
    let mut more = known_to.is_some();

    let mut all: Vec<(BlockRun, Option<Garbage>)> = Vec::new();
    let begun = tables
        .run_of(from)?
        .filter(|used| has_runs && used.run.first < from);
    all.extend(begun.into_iter().chain(runs).map(|used| (used.run, None)));
    let begun = tables.garbage_of(from)?.filter(|entry| entry.run.first < from);
    let entries = begun.into_iter().chain(garbage);
    all.extend(entries.map(|entry| (entry.run.clone(), Some(entry))));
    all.retain(|(run, _)| known_to.is_none_or(|known_to| run.first <= known_to));
    all.sort_by_key(|(run, _)| run.first);

    let mut named = Vec::with_capacity(all.len());
    let mut room = bounds.blocks;
    for (run, entry) in all {
        let Some((blocks, whole)) = take(&run, &within, &mut room) else {
            more = true;
            break;
        };
        let garbage = match entry {
            None => None,
            Some(garbage) => Some(GarbagePart {
                garbage,
                moved: tables.moved_in(BlockId(blocks.start), blocks.end - blocks.start)?,
            }),
        };
        named.push(Named { blocks, garbage });
        if !whole {
            more = true;
            break;
        }
    }
    let end = named.last().map(|last| BlockId(last.blocks.end));
    Ok(NamedSlice {
        named,
        next_block,
        next: end.filter(|end| more && end.0 < within.end),
    })
}

/// Takes up to `room` blocks of `run` that lie in `within`, and subtracts them from `room`. Returns their range and
/// whether they all fit, or `None` if `room` is 0.
fn take(run: &BlockRun, within: &Range<u64>, room: &mut u64) -> Option<(Range<u64>, bool)> {
    if *room == 0 {
        return None;
    }
    let start = run.first.0.max(within.start);
    let rest = (run.first.0 + run.count).min(within.end) - start;
    let taken = rest.min(*room);
    *room -= taken;
    Some((start..start + taken, taken == rest))
}
