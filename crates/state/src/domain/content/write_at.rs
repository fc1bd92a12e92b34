//! Applies `Stage` and `Write`, the commands with which mounts change bytes inside a file. `apply` calls them.
//!
//! Stored blocks never change, because older versions, snapshots and copies share them. But a database may overwrite 4
//! KiB at a time, and copying a whole block of 4 MiB for each such write would be far too slow.
//!
//! So the mount stores only the new bytes: either in blocks that it has allocated with `Stage`, or inline in the
//! command. `Write` then replaces each affected block of the file with a new *patched block*. A patched block is only
//! metadata. It lists *extents*, which are byte ranges of stored blocks, and reads as zeros wherever it has no extent.
//!
//! For example, a file consists of the blocks 10, 11 and 12, of 4096 KiB each. A program overwrites 4 KiB at offset 100
//! KiB of the second block, and the new bytes are stored as block 50:
//!
//! ```text
//! pieces before:  [10 11 12]
//! pieces after:   [10] [P1] [12]
//!
//! extents of P1:    0..100  KiB  ->  block 11, from   0 KiB
//!                 100..104  KiB  ->  block 50, from   0 KiB
//!                 104..4096 KiB  ->  block 11, from 104 KiB
//! ```
//!
//! The old version still reads block 11 unchanged. The next write to this block creates `P2` from an edited copy of the
//! extents of `P1`. Extents always point to stored blocks, so a reader never follows a chain of patches. A write that
//! replaces exactly one whole block needs no patch: the file refers to the new stored block directly.
//!
//! The price is fragmentation. A reader needs a request for each stored block, and overwritten bytes occupy disk space
//! as long as any extent uses their block. So a `Write` is refused if a block would become too fragmented. The client
//! must then *compact* the block, that is, write its bytes again in one piece.
//!
//! `layout` computes the new blocks in memory, `store_layout` checks the limits and writes the records, and `fold`
//! keeps the list of pieces short.
//!
//! Invariant: a `Write` can refer only to blocks that were staged for its file, and to blocks of files that the caller
//! may read.

use std::collections::BTreeMap;
use std::ops::Range;

use minfs_proto::errors::refusals;
use minfs_proto::ids::BlockId;
use minfs_proto::limits::MAX_ALLOCATED_BLOCKS;
use minfs_proto::modes::without_setuid;
use minfs_proto::objects::object_keys::PART_SIZES;

use super::allocations::{next_run, requested_size, take_numbers};
use super::finalize::close_run;
use super::fold::Folding;
use super::layout::{Layout, StoredRange, block_size_of};
use super::{inline, store_layout};
use crate::domain::access::rights::Demand;
use crate::domain::blocks::checksums::seal_writes;
use crate::domain::blocks::replication;
use crate::domain::command::{AllocationPlan, Applied, Handle, Outcome, Refusal, Source, Write};
use crate::domain::formats::WITH_STEADY_WRITES;
use crate::domain::history::past::ChangeContext;
use crate::domain::names::carry::{Operation, carry, review_approval};
use crate::domain::names::inodes::{ResolvedHandle, Revision, resolve, revise};
use crate::domain::state::fields::remove;
use crate::domain::state::{
    Checksums, Entry, EntryKind, OpenWrite, Piece, Right, Stamp, Totals, UsedRun, WriteState,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::quotas::Quotas;
use crate::domain::tree::walk::{LastLink, allowed};

/// The work units charged for each staged block. The answer lists every block, so this cost keeps a command from
/// staging many more blocks than one allocation may have.
const BLOCK_WORK: u64 = 4;

/// Allocates blocks for `size` bytes that a later `Write` adds to a file. The new blocks use the file's block size, so
/// that they can replace whole blocks of the file.
pub(crate) fn stage<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    file: &Handle,
    ahead: bool,
    size: u64,
    plan: Option<&AllocationPlan>,
) -> Result<Applied, T::Error> {
    let target = &file.target;
    let Some(mut plan) = plan.filter(|plan| plan.is_sound() && size > 0).cloned() else {
        let why = format!("allocation of {size} bytes without a sound plan: {target}");
        return Ok(Err(Refusal::invalid_argument(why)));
    };
    let (place, found) = if ahead {
        (
            allowed!(context.place_to_write(tables, target, LastLink::Keep)?),
            None,
        )
    } else {
        let found = allowed!(regular_file(tables, context.to_write(), file, Stamp::PRESENT)?);
        plan.block_size = block_size_of(tables, &found.entry)?.unwrap_or(plan.block_size);
        replication::fit_plan(tables, &mut plan, &found.entry)?;
        (found.clone().into(), Some(found))
    };
    let run = allowed!(next_run(tables, size, &plan)?);
    if run.count > MAX_ALLOCATED_BLOCKS {
        let why = format!(
            "an allocation can have {MAX_ALLOCATED_BLOCKS} blocks, not {}: {target}",
            run.count
        );
        return Ok(Err(Refusal::invalid_argument(why)));
    }
    tables.count_work(run.count * BLOCK_WORK)?;
    // No growth is reserved here, because only the later `Write` shows whether the file grows. So a file can be
    // overwritten even when its quota is full.
    let quotas = found.map_or_else(
        || Quotas::at(tables, place.directory),
        |found| found.quotas(tables),
    )?;
    allowed!(quotas.check_open(tables, size)?);
    take_numbers(tables, &run)?;
    let mut write = OpenWrite {
        inode: file.inode,
        since_ms: context.now_ms,
        size,
        parent: place.directory,
        name: place.name,
        staged: true,
        for_write: true,
        reservation: None,
    };
    quotas.reserve(tables, &mut write, Totals::default())?;
    let inode = file.inode;
    let blocks = run.clone();
    let write = WriteState::Open(write);
    tables.put_run(&UsedRun { run, write })?;
    Ok(Ok(Outcome::Allocated { inode, blocks }))
}

/// Changes bytes of a file in place. The file may grow to at most `max_size` bytes. If the write is refused, its staged
/// allocations stay open.
pub(crate) fn write<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    write: &Write,
    max_size: Option<u64>,
) -> Result<Applied, T::Error> {
    tables.all_or_none(|tables| write_or_refuse(tables, context, write, max_size))
}

fn write_or_refuse<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    write: &Write,
    max_size: Option<u64>,
) -> Result<Applied, T::Error> {
    let target = &write.file.target;
    let Some(plan) = write.plan.as_ref().filter(|plan| plan.block_size > 0) else {
        return Ok(Err(Refusal::invalid_argument(format!(
            "a write without a plan: {target}"
        ))));
    };
    let found = allowed!(regular_file(
        tables,
        context.to_write(),
        &write.file,
        Stamp::PRESENT
    )?);
    let old = &found.entry;
    let now = context.now_ms;
    if write.expected_size.is_some_and(|size| size != old.size) || is_overtaken(context, write, old) {
        return Ok(Err(refusals::written_meanwhile(target).into()));
    }
    let factor = replication::inherited(tables, old)?;
    let plan = &AllocationPlan {
        replication: factor.unwrap_or(plan.replication),
        ..plan.clone()
    };
    let staged = allowed!(allocations_of(tables, write)?);
    let block_size = staged
        .values()
        .next()
        .map_or(plan.block_size, |used| used.run.block_size);
    let mut layout = Layout::of(tables, old, block_size)?;
    if !(write.expected.iter()).all(|&(offset, block)| layout.block_at(offset) == Some(block)) {
        return Ok(Err(refusals::other_version_required(target).into()));
    }
    let mut change = PreparedWrite {
        context,
        write,
        // A file that already exceeds the size limit may still be changed or truncated, as long as it does not grow.
        max_size: max_size.unwrap_or(u64::MAX).min(i64::MAX as u64).max(old.size),
        inline: allowed!(store_inline(tables, context, write, plan, layout.block_size())?),
        staged: &staged,
    };
    let mut stored = Vec::from_iter(
        change
            .inline
            .map(|StoredRange { first, .. }| Piece { first, count: 1 }),
    );
    seal_writes(tables, &write.block_checksums, |open| {
        open.for_write && open.inode == write.file.inode
    })?;
    for used in staged.values() {
        stored.extend(close_run(tables, now, used.clone(), requested_size(used))?);
    }
    replication::raise(tables, &stored, factor)?;
    allowed!(change.apply_to(tables, &mut layout)?);
    let size = layout.size();
    if write.compacts && size != old.size {
        let why = format!("a write that compacts cannot change the size: {target}");
        return Ok(Err(Refusal::invalid_argument(why)));
    }
    let folding = Folding {
        is_steady: context.format >= WITH_STEADY_WRITES,
        pieces: old.pieces().len(),
        hides_runs: (write.ranges.iter()).any(|range| matches!(range.source, Source::Shared { .. })),
        is_asked: write.compacts && write.ranges.is_empty(),
    };
    let mut patched = allowed!(store_layout::record(
        tables,
        now,
        layout,
        plan.replication,
        folding,
        target
    )?);
    patched.split_runs(tables, old.pieces(), context.format)?;
    let mut entry = old.clone();
    let replaced = old.since;
    let revision = revision_of(tables, write, &found)?;
    if revision != Revision::Rewrite && patched.pieces != old.pieces() {
        if let EntryKind::File { checksums, .. } = &mut entry.kind {
            *checksums = Checksums::default();
        }
        // These attributes are removed in every format. In newer formats, `carry` removes more.
        remove(&mut entry.attributes, &["content", "version"], &[PART_SIZES]);
        carry(context, &mut entry.attributes, Operation::Edit);
        review_approval(tables, context, found.place(), &mut entry.attributes)?;
    }
    if revision != Revision::Rewrite && write.truncate == Some(0) {
        carry(context, &mut entry.attributes, Operation::Overwrite);
    }
    if write.clears_setuid {
        entry.attributes.mode = without_setuid(entry.attributes.mode);
    }
    entry.size = size;
    entry.set_content(std::mem::take(&mut patched.pieces), patched.is_uneven);
    allowed!(revise(tables, context, found, entry, revision)?);
    patched.settle(tables, now, stored)?;
    let since = context.stamp;
    Ok(Ok(Outcome::Written {
        since,
        size,
        replaced,
    }))
}

/// Returns whether an outage has delayed `write`, and another mount has written the file meanwhile. Writes that arrive
/// promptly may interleave, as they do on a local disk.
fn is_overtaken(context: ChangeContext<'_>, write: &Write, file: &Entry) -> bool {
    const LATE_MS: i64 = 10_000;
    let made_ms = context.time.ms.saturating_add(write.clock_offset_ms);
    let is_late = context.now_ms.saturating_sub(made_ms) > LATE_MS;
    let has_other_writer = match file.origin.writer {
        Some(writer) => Some(writer.session) != context.session,
        // A rename forgets the writer, but keeps the mtime.
        None => file.mtime_ms != write.seen_mtime_ms,
    };
    is_late && has_other_writer && write.seen_version.is_some_and(|seen| file.stored() > seen)
}

/// Resolves a handle, and refuses anything that is not a regular file.
fn regular_file<T: ReadTables>(
    tables: &T,
    demand: Demand<'_>,
    file: &Handle,
    at: Stamp,
) -> Result<Result<ResolvedHandle, Refusal>, T::Error> {
    let found = allowed!(resolve(tables, demand, file, at)?);
    Ok(match found.entry.kind {
        EntryKind::File { .. } if found.entry.attributes.special.is_none() => Ok(found),
        EntryKind::Directory => Err(refusals::is_a_directory(&file.target).into()),
        EntryKind::File { .. } | EntryKind::Symlink { .. } => {
            Err(refusals::has_no_content(&file.target).into())
        }
    })
}

/// Decides whether a `Write` counts as new content or as an invisible rewrite.
///
/// The MetaServer cannot verify that a compacting write preserves the bytes. So in a bucket with versioning, such a
/// write creates a new version, unless the file has patched blocks (a mount wrote it) or needs a rewrite.
fn revision_of<T: ReadTables>(
    tables: &T,
    write: &Write,
    found: &ResolvedHandle,
) -> Result<Revision, T::Error> {
    let file = &found.entry;
    let is_rewrite = write.compacts
        && (file.is_patched()
            || file.needs_rewrite()
            || versioning_at(tables, found.directory, &found.name)?.is_none());
    if is_rewrite {
        return Ok(Revision::Rewrite);
    }
    let mut offsets = write.ranges.iter().filter_map(|range| range.offset);
    Ok(Revision::Content {
        amends: write.amends,
        is_same_save: write.is_same_save,
        only_appends: write.truncate.is_none() && offsets.all(|offset| offset >= file.size),
    })
}

/// Returns the staged allocations that `write` uses, keyed by their first block. Refuses unless the write uses each of
/// their bytes exactly once.
fn allocations_of<T: ReadTables>(
    tables: &T,
    write: &Write,
) -> Result<Result<BTreeMap<BlockId, UsedRun>, Refusal>, T::Error> {
    let Handle { target, inode } = &write.file;
    let mut parts = Vec::new();
    for range in &write.ranges {
        if let Source::Staged {
            first,
            offset,
            length,
        } = range.source
        {
            parts.push((first, offset, length));
        }
    }
    parts.sort_unstable();
    let mut allocations = BTreeMap::new();
    for parts in parts.chunk_by(|one, other| one.0 == other.0) {
        let first = parts[0].0;
        let is_own = |used: &UsedRun| matches!(&used.write, WriteState::Open(open) if open.for_write && open.inode == *inode);
        let Some(used) = tables.run(first)?.filter(is_own) else {
            return Ok(Err(refusals::no_staged_write(inode, first, target).into()));
        };
        let next = |end: u64, &(_, offset, length): &(BlockId, u64, u64)| {
            end.checked_add(length).filter(|_| offset == end)
        };
        if parts.iter().try_fold(0, next) != Some(requested_size(&used)) {
            let why =
                format!("the ranges must have each byte of the allocation at block {first} once: {target}");
            return Ok(Err(Refusal::invalid_argument(why)));
        }
        allocations.insert(first, used);
    }
    Ok(Ok(allocations))
}

/// Stores the inline content of all ranges of `write` together in one new block.
fn store_inline<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    write: &Write,
    plan: &AllocationPlan,
    block_size: u64,
) -> Result<Result<Option<StoredRange>, Refusal>, T::Error> {
    let mut content = Vec::with_capacity(write.inline_bytes());
    for range in &write.ranges {
        if let Source::Content(bytes) = &range.source {
            content.extend_from_slice(bytes);
        }
    }
    if content.is_empty() {
        return Ok(Ok(None));
    }
    if !plan.is_sound() {
        return Ok(Err(refusals::no_inline_write().into()));
    }
    let crc32c = allowed!(inline::checked(context, &content, write.content_crc32c));
    let block_size = block_size.max(content.len() as u64);
    let plan = AllocationPlan {
        block_size,
        ..plan.clone()
    };
    allowed!(next_run(tables, 1, &plan)?);
    let first = inline::store(tables, &plan, &content, crc32c)?.first;
    Ok(Ok(Some(StoredRange {
        first,
        block_size,
        offset: 0,
    })))
}

/// A `Write` command whose new bytes, including its inline content, have all been assigned to stored blocks.
struct PreparedWrite<'w> {
    context: ChangeContext<'w>,
    write: &'w Write,
    max_size: u64,
    /// The position, in the inline block, of the content of the next inline range.
    inline: Option<StoredRange>,
    staged: &'w BTreeMap<BlockId, UsedRun>,
}

impl PreparedWrite<'_> {
    fn apply_to<T: ReadTables>(
        &mut self,
        tables: &T,
        layout: &mut Layout,
    ) -> Result<Result<(), Refusal>, T::Error> {
        if let Some(size) = self.write.truncate {
            layout.resize(tables, allowed!(self.range(0, size)).end)?;
        }
        for range in &self.write.ranges {
            let start = range.offset.unwrap_or(layout.size());
            match range.source {
                Source::Content(ref content) => {
                    let range = allowed!(self.range(start, content.len() as u64));
                    if let Some(inline) = &mut self.inline {
                        layout.write(tables, range, *inline)?;
                        inline.offset += content.len() as u64;
                    }
                }
                Source::Staged {
                    first,
                    offset,
                    length,
                } => {
                    let block_size = self.staged[&first].run.block_size;
                    let stored = StoredRange {
                        first,
                        block_size,
                        offset,
                    };
                    layout.write(tables, allowed!(self.range(start, length)), stored)?;
                }
                Source::Zeros(length) => layout.punch(tables, start..start.saturating_add(length))?,
                Source::Shared {
                    ref file,
                    at,
                    offset,
                    length,
                } => {
                    allowed!(self.range(start, length));
                    let to_read = self.context.access.to(Right::Read);
                    let other = allowed!(regular_file(tables, to_read, file, at)?).entry;
                    let other = Layout::of(tables, &other, layout.block_size())?;
                    if !layout.share(tables, start, other, offset..offset.saturating_add(length))? {
                        return Ok(Err(refusals::not_whole_blocks(&self.write.file.target).into()));
                    }
                }
            }
        }
        let size = allowed!(self.range(0, self.write.extend_to)).end;
        layout.grow_to(tables, size).map(Ok)
    }

    /// Returns the range `start..start + length`, or a refusal if it exceeds the maximum file size.
    fn range(&self, start: u64, length: u64) -> Result<Range<u64>, Refusal> {
        match start.saturating_add(length) {
            end if end <= self.max_size => Ok(start..end),
            end => Err(refusals::beyond_largest_file(end, self.max_size, &self.write.file.target).into()),
        }
    }
}
