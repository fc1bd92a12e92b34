//! How a write begins, what it reserves of quotas, and how it is given up. `finalize` ends it.
//!
//! An allocation does not change the content of a file. There are two kinds:
//!
//! - A *plain* allocation belongs to the file at the path. The file is created if it is missing, and keeps its inode. Old
//!   clients that only read make such allocations by accident. So one counts for quotas only when a DataServer reports a block.
//! - A *staged* allocation has a new inode, which is not in the tree until the write is finalized. It counts at once.
//!
//! Invariants: a run is [`WriteState::Open`] from its allocation until it is finalized. An open run names its entry, so
//! the blocks of an abandoned write are freed without a search of the tree.

use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, STREAM_PART, STREAM_START};
use minfs_proto::refusals;
use minfs_proto::shards::{CODED_BELOW, MAX_CODED_BYTES};

use crate::domain::blocks::epoch::{is_earlier, stored_limit};
use crate::domain::blocks::placement::blocks_in;
use crate::domain::blocks::replicas::discard_run;
use crate::domain::blocks::replication;
use crate::domain::command::{AllocationPlan, Applied, AttributeChange, Outcome, Refusal, Target};
use crate::domain::formats::{
    WITH_LIMITS, WITH_NO_REUSE_ACROSS_EPOCHS, WITH_QUOTA_RESERVATIONS, WITH_SOFT_RECALLS,
};
use crate::domain::history::change_versions::what_stays;
use crate::domain::history::past::Cause;
use crate::domain::names::namespace::new_entry;
use crate::domain::state::{
    BlockRun, Entry, EntryKind, GarbageReason, OpenWrite, Totals, UsedRun, WriteState,
};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::quotas::{Quotas, quotas_above};
use crate::domain::tree::totals::Growth;
use crate::domain::tree::walk::{Dentry, LastLink, allowed, assign_inode, is_in_tree};

/// The most plain allocations of one file that are open at once. More are refused. The server must not drop an old one
/// instead, because a client may still write it.
pub const OPEN_MAX: usize = 8;

/// What a client asks for when it begins a write.
pub(crate) struct Request<'a> {
    pub(crate) size: u64,
    /// Bytes in its earlier allocations for the same version.
    pub(crate) before: u64,
    pub(crate) plan: Option<&'a AllocationPlan>,
    pub(crate) staged: bool,
    /// Another allocation has reserved its room. If that is not true, the quota refuses the file at the end.
    pub(crate) is_reserved: bool,
    /// The blocks will change a part of the file, and do not replace it.
    pub(crate) edits: bool,
}

/// The place of a file that shall get new content. The file may be missing.
pub(crate) fn place_to_write<T: ReadTables>(
    tables: &T,
    cause: Cause<'_>,
    target: &Target,
) -> Result<Result<Dentry, Refusal>, T::Error> {
    let place = allowed!(cause.place_to_write(tables, target, LastLink::Follow)?);
    Ok(match place.entry.as_ref().is_some_and(Entry::is_directory) {
        true => Err(refusals::is_a_directory(target).into()),
        false => Ok(place),
    })
}

impl Request<'_> {
    /// The fewest bytes that help the client. It is less than `size` for a stream, whose size is a guess.
    fn least(&self) -> u64 {
        match (self.before, self.size) {
            (0, STREAM_PART) => STREAM_START,
            (1.., STREAM_PART..) => 2,
            (_, size) => size,
        }
    }
}

/// Allocates blocks for new content of a file. If a plain allocation of the same size is open, the answer is that
/// allocation.
pub(crate) fn allocate<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    target: &Target,
    request: Request<'_>,
) -> Result<Applied, T::Error> {
    let Request { mut size, staged, .. } = request;
    let Some(plan) = request.plan.filter(|plan| plan.is_sound() && size > 0) else {
        return Ok(Err(Refusal::invalid_argument(format!(
            "allocation of {size} bytes without a sound plan: {target}"
        ))));
    };
    let place = allowed!(place_to_write(tables, cause, target)?);
    let mut plan = plan.clone();
    if let Some(file) = place.entry.as_ref().filter(|_| request.edits) {
        replication::fit_plan(tables, &mut plan, file)?;
    }
    if let Some(file) = place.entry.as_ref().filter(|_| !staged) {
        let open = open_runs(tables, file)?;
        // A lost epoch may have finalized an earlier allocation, and a newer backup may have that file.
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
    // A rewrite adds nothing, and must not take the room of the user's own writes.
    if !quotas.is_empty() && !cause.access.only_rewrites() {
        match staged {
            true if request.is_reserved => {
                allowed!(quotas.check_replacing(tables, size)?);
                growth = Some(None);
            }
            true => {
                let credit = Credit::at(tables, &place, request.before)?;
                size = allowed!(granted(tables, &quotas, credit, &request, plan.block_size)?);
                growth = Some(Some(credit));
            }
            false => allowed!(quotas.check_possible(tables, size)?),
        }
    }
    if staged && tables.counters()?.format >= WITH_LIMITS {
        size = size.min(MAX_ALLOCATED_BLOCKS.saturating_mul(plan.block_size));
    }
    let (run, mut write) = allowed!(begin(tables, cause, place, (size, staged), &plan)?);
    if let Some(credit) = growth {
        let mut growth = credit.map(|credit| credit.growth(size)).unwrap_or_default();
        // A guess at a size is no reason to take booked room from a mount. The end of the write checks the exact size.
        if request.least() < request.size && tables.counters()?.format >= WITH_SOFT_RECALLS {
            growth.bytes = growth.bytes.min(quotas.room_beside_bookings(tables)?);
        }
        quotas.reserve(tables, &mut write, growth)?;
    }
    let (inode, blocks, write) = (write.inode, run.clone(), WriteState::Open(write));
    tables.put_run(&UsedRun { run, write })?;
    Ok(Ok(Outcome::Allocated { inode, blocks }))
}

/// Draws the numbers of a write. The caller stores it.
fn begin<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    place: Dentry,
    (size, staged): (u64, bool),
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
        allowed!(file_to_write(tables, cause, directory, &name, entry, run.first)?)
    };
    take_numbers(tables, &run)?;
    let write = OpenWrite {
        inode,
        since_ms: cause.now_ms,
        size,
        parent: directory,
        name,
        staged,
        for_write: false,
        reservation: None,
    };
    Ok(Ok((run, write)))
}

/// The next stored blocks for `size` bytes. [`take_numbers`] follows when nothing can be refused any more.
pub(crate) fn next_run<T: ReadTables>(
    tables: &T,
    size: u64,
    plan: &AllocationPlan,
) -> Result<Result<BlockRun, Refusal>, T::Error> {
    let (count, counters) = (blocks_in(size, plan.block_size), tables.counters()?);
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

/// Records that the numbers of a [`next_run`] are used.
pub(crate) fn take_numbers<T: Tables>(tables: &mut T, run: &BlockRun) -> Result<(), T::Error> {
    let mut counters = tables.counters()?;
    counters.next_block = run.first.0 + run.count;
    if run.scheme.is_some() {
        counters.coded_below = counters.next_block;
    }
    tables.put_counters(counters)
}

/// What a write frees when it is finalized.
#[derive(Clone, Copy)]
struct Credit(Totals);

impl Credit {
    /// That of a write whose earlier allocations have taken `before` bytes of it.
    fn at<T: ReadTables>(tables: &T, place: &Dentry, before: u64) -> Result<Credit, T::Error> {
        let old = place.entry.as_ref();
        let goes = what_stays(tables, place.directory, &place.name, old)? == Growth::default();
        let freed = old.filter(|_| goes);
        Ok(Credit(Totals {
            bytes: freed.map_or(0, |old| old.size).saturating_sub(before),
            files: u64::from(freed.is_some() || before > 0),
        }))
    }

    /// What a write of `bytes` adds in the end.
    fn growth(self, bytes: u64) -> Totals {
        // An empty file needs an allocation of one byte, and must fit into a full quota.
        let bytes = if bytes == 1 { 0 } else { bytes };
        Totals { bytes, files: 1 }.minus(self.0)
    }
}

/// The bytes that the quotas allow a staged write. Clients ask for much if they do not know the size of their content, and go
/// on with another allocation. They get half of the room if there is not enough, which leaves some for other writers.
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
    // A refusal recalls write leases, and a size that is only tried must not. Older formats have done so.
    let only_tries = tables.counters()?.format >= WITH_SOFT_RECALLS;
    let fits = |size| match only_tries {
        true => Ok(quotas.allow(size, credit.growth(size))),
        false => Ok(quotas.check(tables, size, credit.growth(size))?.is_ok()),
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
    cause: Cause<'_>,
    directory: InodeId,
    name: &str,
    found: Option<Entry>,
    first: BlockId,
) -> Result<Result<InodeId, Refusal>, T::Error> {
    let mut entry = match found {
        Some(entry) => entry,
        None => {
            let (kind, attributes) = (EntryKind::empty_file(), AttributeChange::default());
            allowed!(new_entry(
                tables,
                cause,
                directory,
                name,
                (kind, None),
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

/// The open plain allocations of a file, oldest first.
pub(crate) fn open_runs<T: ReadTables>(tables: &T, file: &Entry) -> Result<Vec<UsedRun>, T::Error> {
    let EntryKind::File { open, .. } = &file.kind else {
        return Ok(Vec::new());
    };
    let runs = open.iter().map(|&first| tables.run(first));
    runs.filter_map(Result::transpose).collect()
}

/// The bytes that the client asked for when it allocated the run. 0 if the run is written.
pub(crate) fn requested_size(used: &UsedRun) -> u64 {
    match &used.write {
        WriteState::Open(open) => open.size,
        WriteState::Written { .. } => 0,
    }
}

/// The open write that begins with a block.
fn open_write<T: ReadTables>(tables: &T, first: BlockId) -> Result<Option<(BlockRun, OpenWrite)>, T::Error> {
    Ok(tables.run(first)?.and_then(|used| match used.write {
        WriteState::Open(open) => Some((used.run, open)),
        WriteState::Written { .. } => None,
    }))
}

/// Whether [`UpkeepOp::ReviewWrites`](crate::domain::command::UpkeepOp::ReviewWrites) would change something about an open write.
/// `is_reported`: a DataServer has one of its blocks.
///
/// # Errors
/// Those of the tables.
pub fn needs_review<T: ReadTables>(
    tables: &T,
    write: &OpenWrite,
    is_reported: bool,
) -> Result<bool, T::Error> {
    match &write.reservation {
        // Its file may have left the directory, and lives on when it is deleted.
        _ if write.for_write => Ok(false),
        Some(_) => Ok(!is_in_tree(tables, write.parent)?),
        None if write.staged || !is_reported || tables.counters()?.format < WITH_QUOTA_RESERVATIONS => {
            Ok(false)
        }
        None => Ok(!quotas_above(tables, write.parent)?.is_empty()),
    }
}

/// Lets plain writes count for their quotas, because DataServers have reported blocks of them. Abandons writes that hold a quota
/// although their directory is deleted.
pub(crate) fn review<T: Tables>(tables: &mut T, now: i64, runs: &[BlockId]) -> Result<Applied, T::Error> {
    let mut writes = 0;
    for &first in runs {
        // The leader names the others again.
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
        let (directory, name) = (write.parent, write.name.clone());
        let entry = tables.entry(directory, &name)?;
        let quotas = Quotas::at(tables, directory)?;
        if quotas.check_open(tables, write.size)?.is_err() {
            // All of the file: else its FinalizeWrite would end another allocation, which nobody may have written.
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

/// A client gives up a staged write. A write that has ended, and one that the client may not end, get the same answer.
pub(crate) fn give_up<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    inode: InodeId,
    first: BlockId,
) -> Result<Applied, T::Error> {
    if let Some((_, write)) =
        open_write(tables, first)?.filter(|(_, write)| write.staged && write.inode == inode)
    {
        let file = tables.entry(write.parent, &write.name)?;
        if cause
            .to_write()
            .is_met(tables, write.parent, &write.name, file.as_ref())?
        {
            abandon_each(tables, cause.now_ms, &[first])?;
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// Frees the blocks of writes that a quota has refused. Clients of older releases do not give them up.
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
