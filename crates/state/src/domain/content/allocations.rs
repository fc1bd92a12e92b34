//! Starts a write by allocating blocks and reserving quota, and abandons unfinished writes. `finalize` completes a
//! write.
//!
//! An allocation does not change the content of a file. There are two kinds:
//!
//! - A *plain* allocation belongs to the file at the path. A missing file is created, and an existing file keeps its
//!   inode. Old clients make such allocations by accident when they only read. So a plain allocation counts against
//!   quotas only after a DataServer has reported one of its blocks.
//! - A *staged* allocation has a new inode, which appears in the tree only when the write is finalized. It counts
//!   against quotas immediately.
//!
//! Invariants: a block run is [`WriteState::Open`] from its allocation until it is finalized. An open run records the
//! directory and name of its file, so an abandoned write can be cleaned up without searching the tree.

use minfs_proto::data::shards::{CODED_BELOW, MAX_CODED_BYTES};
use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, STREAM_PART, STREAM_START};
use minfs_proto::v1::BlockChecksums;

use crate::domain::blocks::checksums::seal_staged;
use crate::domain::blocks::epoch::{is_earlier, stored_limit};
use crate::domain::blocks::placement::blocks_in;
use crate::domain::blocks::replicas::discard_run;
use crate::domain::blocks::replication;
use crate::domain::command::{AllocationPlan, Applied, AttributeChange, Outcome, Refusal, Target};
use crate::domain::formats::{
    WITH_LIMITS, WITH_NO_REUSE_ACROSS_EPOCHS, WITH_QUOTA_RESERVATIONS, WITH_SOFT_RECALLS,
};
use crate::domain::history::change_versions::what_stays;
use crate::domain::history::past::ChangeContext;
use crate::domain::names::namespace::new_entry;
use crate::domain::state::{
    BlockRun, Entry, EntryKind, GarbageReason, OpenWrite, Totals, UsedRun, WriteState,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::{Quotas, quotas_above};
use crate::domain::tree::totals::Growth;
use crate::domain::tree::walk::{Dentry, LastLink, allowed, assign_inode, is_in_tree};

/// The maximum number of open plain (unstaged) allocations per file. Further allocations are refused. The MetaServer
/// must not drop an old allocation instead, because a client may still be writing its blocks.
pub const OPEN_MAX: usize = 8;

/// What a client asks for when it begins a write.
pub(crate) struct Request<'a> {
    pub(crate) size: u64,
    /// The bytes that the client has already allocated for the same version of the file.
    pub(crate) before: u64,
    pub(crate) plan: Option<&'a AllocationPlan>,
    pub(crate) staged: bool,
    /// Whether the client states that an earlier allocation has already reserved the quota for these bytes. A false
    /// claim gains nothing, because the quota is checked again at the end of the write.
    pub(crate) is_reserved: bool,
    /// Whether the blocks will change only a part of the file instead of replacing it.
    pub(crate) edits: bool,
    /// The writer's checksums of the blocks in its earlier allocations for this file.
    pub(crate) block_checksums: &'a [BlockChecksums],
}

/// Resolves the path of a file that is about to be written, and checks the right to write. The file need not exist, but
/// a directory is refused.
pub(crate) fn place_to_write<T: ReadTables>(
    tables: &T,
    context: ChangeContext<'_>,
    target: &Target,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    let place = allowed!(context.place_to_write(tables, target, LastLink::Follow)?);
    Ok(if place.entry.as_ref().is_some_and(Entry::is_directory) {
        Err(refusals::is_a_directory(target).into())
    } else {
        Ok(place)
    })
}

impl Request<'_> {
    /// Returns the smallest allocation, in bytes, that is still useful to the client. It is less than `size` for a
    /// stream, because a client can only guess the size of a stream.
    fn least(&self) -> u64 {
        match (self.before, self.size) {
            (0, STREAM_PART) => STREAM_START,
            (1.., STREAM_PART..) => 2,
            (_, size) => size,
        }
    }
}

/// Allocates blocks for new content of a file. If the request is not staged and the file already has an open allocation
/// of the same size, returns that allocation instead.
pub(crate) fn allocate<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    target: &Target,
    request: Request<'_>,
) -> Result<Applied, T::Error> {
    let Request { mut size, staged, .. } = request;
    let Some(plan) = request.plan.filter(|plan| plan.is_sound() && size > 0) else {
        return Ok(Err(Refusal::invalid_argument(format!(
            "allocation of {size} bytes without a sound plan: {target}"
        ))));
    };
    let place = allowed!(place_to_write(tables, context, target)?);
    let mut plan = plan.clone();
    if let Some(file) = place.entry.as_ref().filter(|_| request.edits) {
        replication::fit_plan(tables, &mut plan, file)?;
    }
    if let Some(file) = place.entry.as_ref().filter(|_| !staged) {
        let open = open_runs(tables, file)?;
        // Do not reuse an allocation from before a recovery. A command that the recovery lost may have finalized it,
        // and a newer backup may contain that file.
        let counters = tables.counters()?;
        let is_spent = |used: &UsedRun| {
            counters.format >= WITH_NO_REUSE_ACROSS_EPOCHS && is_earlier(&counters, used.run.first)
        };
        if let Some(same) = open
            .iter()
            .find(|run| requested_size(run) == size && !is_spent(run))
        {
            return Ok(Ok(Outcome::Allocated {
                inode: file.inode,
                blocks: same.run.clone(),
            }));
        }
        if open.len() >= OPEN_MAX {
            return Ok(Err(refusals::too_many_open_writes(OPEN_MAX, target).into()));
        }
    }
    let quotas = Quotas::at(tables, place.directory)?;
    let mut growth = None;
    // A DataServer's rewrite does not enlarge the file, so it must not reserve quota that the user's own writes need.
    if !quotas.is_empty() && !context.access.only_rewrites() {
        if staged {
            if request.is_reserved {
                allowed!(quotas.check_replacing(tables, size)?);
                growth = Some(None);
            } else {
                let credit = Credit::at(tables, &place, request.before)?;
                size = allowed!(granted(tables, &quotas, credit, &request, plan.block_size)?);
                growth = Some(Some(credit));
            }
        } else {
            allowed!(quotas.check_possible(tables, size)?);
        }
    }
    if staged && tables.counters()?.format >= WITH_LIMITS {
        size = size.min(MAX_ALLOCATED_BLOCKS.saturating_mul(plan.block_size));
    }
    let (run, mut write) = allowed!(begin(tables, context, place, size, staged, &plan)?);
    seal_staged(tables, request.block_checksums, (write.parent, &write.name))?;
    if let Some(credit) = growth {
        let mut growth = credit.map(|credit| credit.growth(size)).unwrap_or_default();
        // If the size is only a guess, do not reserve quota that mounts have booked, because that would recall their
        // leases. The exact size is checked at the end of the write.
        if request.least() < request.size && tables.counters()?.format >= WITH_SOFT_RECALLS {
            growth.bytes = growth.bytes.min(quotas.room_beside_bookings(tables)?);
        }
        quotas.reserve(tables, &mut write, growth)?;
    }
    let inode = write.inode;
    let blocks = run.clone();
    let write = WriteState::Open(write);
    tables.put_run(&UsedRun { run, write })?;
    Ok(Ok(Outcome::Allocated { inode, blocks }))
}

/// Assigns the block numbers and the inode of a new write. The caller stores the returned block run.
fn begin<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    place: Dentry,
    size: u64,
    staged: bool,
    plan: &AllocationPlan,
) -> Result<Result<(BlockRun, OpenWrite), Refusal>, T::Error> {
    let run = allowed!(next_run(tables, size, plan)?);
    let Dentry {
        directory,
        name,
        entry,
    } = place;
    let inode = if staged {
        allowed!(assign_inode(tables)?)
    } else {
        allowed!(file_to_write(
            tables, context, directory, &name, entry, run.first
        )?)
    };
    take_numbers(tables, &run)?;
    let write = OpenWrite {
        inode,
        since_ms: context.now_ms,
        size,
        parent: directory,
        name,
        staged,
        for_write: false,
        reservation: None,
    };
    Ok(Ok((run, write)))
}

/// Builds a block run for `size` bytes from the next free block numbers, without consuming them. Call [`take_numbers`]
/// once the command cannot be refused any more.
pub(crate) fn next_run<T: ReadTables>(
    tables: &T,
    size: u64,
    plan: &AllocationPlan,
) -> Result<Result<BlockRun, Refusal>, T::Error> {
    let count = blocks_in(size, plan.block_size);
    let counters = tables.counters()?;
    if count >= stored_limit(&counters).saturating_sub(counters.next_block) {
        return Ok(Err(refusals::no_block_numbers().into()));
    }
    let can_be_coded = counters.next_block + count <= CODED_BELOW && plan.block_size <= MAX_CODED_BYTES;
    Ok(Ok(BlockRun {
        scheme: plan.scheme.filter(|_| can_be_coded),
        first: BlockId(counters.next_block),
        count,
        block_size: plan.block_size,
        replication: plan.replication,
        servers: plan.servers.clone(),
    }))
}

/// Marks the block numbers of a block run from [`next_run`] as used.
pub(crate) fn take_numbers<T: Tables>(tables: &mut T, run: &BlockRun) -> Result<(), T::Error> {
    let mut counters = tables.counters()?;
    counters.next_block = run.first.0 + run.count;
    crate::domain::blocks::coding::note_coded(&mut counters, run);
    tables.put_counters(counters)
}

/// The quota usage that a write frees when it is finalized, because it replaces an old version.
#[derive(Clone, Copy)]
struct Credit(Totals);

impl Credit {
    /// Computes the quota usage that a write to `place` frees by replacing the old version. Earlier allocations of the
    /// same write have already used `before` bytes of this credit.
    fn at<T: ReadTables>(tables: &T, place: &Dentry, before: u64) -> Result<Credit, T::Error> {
        let old = place.entry.as_ref();
        let goes = what_stays(tables, place.directory, &place.name, old)? == Growth::default();
        let freed = old.filter(|_| goes);
        Ok(Credit(Totals {
            bytes: freed.map_or(0, |old| old.size).saturating_sub(before),
            files: u64::from(freed.is_some() || before > 0),
        }))
    }

    /// Returns the net growth of the quota usage once a write of `bytes` is finalized.
    fn growth(self, bytes: u64) -> Totals {
        // An empty file needs an allocation of one byte, and must fit into a full quota.
        let bytes = if bytes == 1 { 0 } else { bytes };
        Totals { bytes, files: 1 }.minus(self.0)
    }
}

/// Returns how many bytes a staged write may allocate under `quotas`.
///
/// A client that does not know the size of its content asks for a large allocation, and allocates again when that is
/// full. If such a request does not fit, the client gets half of the remaining room, which leaves some for other
/// writers.
fn granted<T: ReadTables>(
    tables: &T,
    quotas: &Quotas,
    credit: Credit,
    request: &Request<'_>,
    block_size: u64,
) -> Result<Result<u64, Refusal>, T::Error> {
    let least = request.least();
    allowed!(quotas.check(tables, least, credit.growth(least))?);
    let room = quotas.room().saturating_add(credit.0.bytes);
    // A failed `check` recalls write leases, which is wrong for a size that is only being tried. Older formats still
    // use `check`, because their behavior must not change.
    let only_tries = tables.counters()?.format >= WITH_SOFT_RECALLS;
    let fits = |size| {
        if only_tries {
            Ok(quotas.allow(size, credit.growth(size)))
        } else {
            Ok(quotas.check(tables, size, credit.growth(size))?.is_ok())
        }
    };
    if least == request.size || fits(request.size)? {
        return Ok(Ok(request.size));
    }
    let half = (room / 2).clamp(least, request.size);
    let size = if fits(half)? { half } else { least };
    // The client fills whole blocks. The end of the write checks the exact size.
    Ok(Ok(blocks_in(size, block_size)
        .saturating_mul(block_size)
        .min(request.size)))
}

/// Adds an open allocation to a file. Creates the file if it is missing.
fn file_to_write<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    directory: InodeId,
    name: &str,
    found: Option<Entry>,
    first: BlockId,
) -> Result<Result<InodeId, Refusal>, T::Error> {
    let mut entry = match found {
        Some(entry) => entry,
        None => {
            let kind = EntryKind::empty_file();
            let attributes = AttributeChange::default();
            allowed!(new_entry(
                tables,
                context,
                directory,
                name,
                kind,
                None,
                &attributes
            )?)
        }
    };
    if let EntryKind::File { open, .. } = &mut entry.kind {
        open.push(first);
    }
    tables.put_entry(directory, name, &entry)?;
    Ok(Ok(entry.inode))
}

/// Returns the plain (unstaged) allocations of a file that are not finalized yet, oldest first.
pub(crate) fn open_runs<T: ReadTables>(tables: &T, file: &Entry) -> Result<Vec<UsedRun>, T::Error> {
    let EntryKind::File { open, .. } = &file.kind else {
        return Ok(Vec::new());
    };
    let runs = open.iter().map(|&first| tables.run(first));
    runs.filter_map(Result::transpose).collect()
}

/// Returns the number of bytes that the client asked for when it allocated the block run, or 0 if the write is already
/// finalized.
pub(crate) fn requested_size(used: &UsedRun) -> u64 {
    match &used.write {
        WriteState::Open(open) => open.size,
        WriteState::Written { .. } => 0,
    }
}

/// Looks up the open write whose first block is `first`.
fn open_write<T: ReadTables>(tables: &T, first: BlockId) -> Result<Option<(BlockRun, OpenWrite)>, T::Error> {
    Ok(tables.run(first)?.and_then(|used| match used.write {
        WriteState::Open(open) => Some((used.run, open)),
        WriteState::Written { .. } => None,
    }))
}

/// Returns whether [`UpkeepOp::ReviewWrites`](crate::domain::command::UpkeepOp::ReviewWrites) would change an open
/// write. `is_reported` tells whether a DataServer has reported one of the write's blocks.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn needs_review<T: ReadTables>(
    tables: &T,
    write: &OpenWrite,
    is_reported: bool,
) -> Result<bool, T::Error> {
    match &write.reservation {
        // An in-place write of a mount stays valid without its directory: the file may have been moved, and an open
        // file survives its deletion.
        _ if write.for_write => Ok(false),
        Some(_) => Ok(!is_in_tree(tables, write.parent)?),
        None if write.staged || !is_reported || tables.counters()?.format < WITH_QUOTA_RESERVATIONS => {
            Ok(false)
        }
        None => Ok(!quotas_above(tables, write.parent)?.is_empty()),
    }
}

/// Reserves quota for plain writes whose blocks have appeared on DataServers. Abandons writes that do not fit, and
/// writes that still reserve quota although their directory has been deleted.
pub(crate) fn review<T: Tables>(tables: &mut T, now: i64, runs: &[BlockId]) -> Result<Applied, T::Error> {
    let mut writes = 0;
    for &first in runs {
        // The leader includes the remaining writes in a later command.
        if tables.has_done_enough() {
            break;
        }
        let Some((run, mut write)) = open_write(tables, first)? else {
            continue;
        };
        if !needs_review(tables, &write, true)? {
            continue;
        }
        if !is_in_tree(tables, write.parent)? {
            writes += abandon_each(tables, now, &[first])?;
            continue;
        }
        let directory = write.parent;
        let name = write.name.clone();
        let entry = tables.entry(directory, &name)?;
        let quotas = Quotas::at(tables, directory)?;
        if quotas.check_open(tables, write.size)?.is_err() {
            // Abandon all open writes of the file. Otherwise the client's `FinalizeWrite` would pick another
            // allocation, whose blocks may never have been written.
            if let Some(EntryKind::File { open, .. }) = entry.map(|entry| entry.kind) {
                writes += abandon_each(tables, now, &open)?;
            }
            continue;
        }
        let place = Dentry {
            directory,
            name,
            entry,
        };
        let growth = Credit::at(tables, &place, 0)?.growth(write.size);
        quotas.reserve(tables, &mut write, growth)?;
        let write = WriteState::Open(write);
        tables.put_run(&UsedRun { run, write })?;
    }
    Ok(Ok(Outcome::WritesAbandoned { writes }))
}

/// Abandons a staged write at the client's request. If the write has already ended or the client lacks the right,
/// nothing changes, but the answer is still a success.
pub(crate) fn give_up<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    inode: InodeId,
    first: BlockId,
) -> Result<Applied, T::Error> {
    if let Some((_, write)) =
        open_write(tables, first)?.filter(|(_, write)| write.staged && write.inode == inode)
    {
        let file = tables.entry(write.parent, &write.name)?;
        if context
            .to_write()
            .is_met(tables, write.parent, &write.name, file.as_ref())?
        {
            abandon_each(tables, context.now_ms, &[first])?;
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// Frees the blocks of writes that were refused because of a quota. The server must do this, because clients of older
/// releases do not abandon such writes.
pub(crate) fn abandon_refused<T: Tables>(tables: &mut T, now: i64, runs: &[BlockId]) -> Result<(), T::Error> {
    if tables.counters()?.format >= WITH_QUOTA_RESERVATIONS {
        abandon_each(tables, now, runs)?;
    }
    Ok(())
}

/// Frees the blocks of writes that were never finalized. The content of their files does not change. Runs that are
/// already finalized or removed are skipped.
pub(crate) fn abandon<T: Tables>(tables: &mut T, now: i64, runs: &[BlockId]) -> Result<Applied, T::Error> {
    let writes = abandon_each(tables, now, runs)?;
    Ok(Ok(Outcome::WritesAbandoned { writes }))
}

fn abandon_each<T: Tables>(tables: &mut T, now: i64, runs: &[BlockId]) -> Result<u32, T::Error> {
    let mut abandoned = 0;
    for &first in runs {
        let Some((_, open)) = open_write(tables, first)? else {
            continue;
        };
        discard_run(tables, now, first, GarbageReason::Abandoned)?;
        abandoned += 1;
        if open.staged {
            continue;
        }
        let Some(mut entry) = tables.entry(open.parent, &open.name)? else {
            continue; // the directory was deleted and reclaimed
        };
        if let EntryKind::File { open: of_file, .. } = &mut entry.kind
            && of_file.contains(&first)
        {
            of_file.retain(|open| *open != first);
            tables.put_entry(open.parent, &open.name, &entry)?;
        }
    }
    Ok(abandoned)
}
