//! Handles `Locate`, `LocateEach` and `LocatePage`, which return the blocks of files and the DataServers that store
//! them.
//!
//! Invariant: a client gets all blocks of a file, unless it has asked for pages or for a byte range.

use std::time::Instant;

use minfs_daemon::connections::Encoded;
use minfs_proto::blocks::PAGE_BLOCKS;
use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::v1;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::blocks::pieces::runs_of;
use minfs_state::domain::command::{Handle, Refusal, Target};
use minfs_state::domain::history::resolve::place_at;
use minfs_state::domain::names::inodes::{ResolvedHandle, resolve};
use minfs_state::domain::state::{Entry, Stamp, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, entry_at};
use minfs_state::encoding::{moment_from_proto, target_from_proto};
use minfs_state::storage::tables::StateView;

use super::readable::{Abilities, Readable};
use super::reads::{by_name_or_inode, node};
use super::refused;
use crate::gateway::audit::about::path_of;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::expect_blocks;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The maximum number of files in one `LocateEach` request.
const MAX_FILES: usize = 1000;

/// `LocateEach` adds no further files once its answer has this many blocks, or `MAX_BYTES` bytes.
const MAX_LOCATED: u64 = 10_000;
const MAX_BYTES: usize = 1 << 20;

/// The protobuf numbers of the fields that this file encodes by hand.
const BLOCKS: u32 = 2;
const RESULTS: u32 = 1;
const LOCATED: u32 = 1;

/// Returns the blocks of a file as an encoded `LocateResponse`.
pub(super) async fn locate(
    backend: &Backend,
    call: &Call,
    request: v1::LocateRequest,
) -> Result<Encoded, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    Ok(locate_now(backend, call, request).await?.0)
}

/// Returns the blocks of several files as an encoded `LocateEachResponse`. Stops early when the answer is full, or when
/// half of the request's remaining time is used.
pub(super) async fn locate_each(
    backend: &Backend,
    call: &Call,
    request: v1::LocateEachRequest,
) -> Result<Encoded, Failure> {
    let count = request.files.len();
    if !(1..=MAX_FILES).contains(&count) {
        let why = format!("a request must have 1 to {MAX_FILES} files, has {count}");
        return Err(Refusal::invalid_argument(why).into());
    }
    let _request = backend.reserve(call, count * size_of::<v1::LocateRequest>())?;
    backend.neighbours.raft_node.await_read(call).await?;
    let mut answer = backend.answer(call);
    let mut blocks = 0;
    let until = call.deadline.halfway();
    for file in request.files {
        let about = path_of(file.target.as_ref());
        match locate_now(backend, call, file).await {
            Ok((located, count)) => {
                blocks += count;
                answer.nest(RESULTS, located.nested(LOCATED)?)?;
            }
            Err(Failure::Refused(refusal)) => {
                let mut trace = call.trace();
                trace.event.path = about;
                backend.record_denial(&trace, &Failure::Refused(refusal.clone()));
                let result = Some(v1::locate_result::Result::Refusal(refused(refusal)));
                answer.push(RESULTS, &v1::LocateResult { result })?;
            }
            // Return the files that are already located instead of failing them all. The client will ask for this file
            // again.
            Err(Failure::NoMemory) if answer.bytes() > 0 => break,
            Err(failure) => return Err(failure),
        }
        if blocks >= MAX_LOCATED || answer.bytes() >= MAX_BYTES || Instant::now() >= until {
            break;
        }
    }
    Ok(answer)
}

/// Returns the encoded blocks of a file, and how many there are. The caller must already have waited for a read permit.
async fn locate_now(
    backend: &Backend,
    call: &Call,
    request: v1::LocateRequest,
) -> Result<(Encoded, u64), Failure> {
    let target = target_from_proto(request.target)?;
    let at = moment_from_proto(request.at);
    let reader = call.reader(&backend.clock);
    let office = backend.settings.tickets.clone();
    let empty = backend.answer(call);
    let most = if call.takes_pages() || request.range.is_some() {
        PAGE_BLOCKS as u64
    } else {
        u64::MAX
    };
    let contents = request.contents;
    let extents = request.extents;
    let scan = backend.scanner.scan(call, move |view| {
        let look = reader.look(view)?;
        let (
            ResolvedHandle {
                directory,
                name,
                entry,
            },
            arrival,
        ) = by_name_or_inode(view, look.demand(), &target, request.inode, at, LastLink::Follow)?;
        if entry.is_directory() {
            return Err(refusals::is_a_directory(&target).into());
        }
        let mut answer = empty.sibling();
        let range = request.range.map(|range| range.within(entry.size));
        if range.is_none() {
            let blocks = entry.pieces().iter().map(|piece| piece.blocks());
            expect_blocks(view, &answer, blocks, most)?;
        }
        let mut located = v1::LocateResponse {
            needs_rewrite: entry.is_uneven()
                || entry.needs_rewrite() && entry.awaits_rewrite(view.counters()?.format),
            ..v1::LocateResponse::default()
        };
        let mut blocks = Readable::new(view, &office, Abilities { contents, extents });
        let mut most = most;
        let mut count = 0;
        let mut bytes = 0_u64;
        for used in runs_of(view, &entry) {
            let used = used?;
            let skipped = match &range {
                Some(range) if count == 0 => {
                    skip_to(range.start, &used, &mut located.offset, &mut located.index)
                }
                Some(_) | None => 0,
            };
            let is_complete = |sent: u64| {
                let end = located.offset.saturating_add(sent);
                range.as_ref().is_some_and(|range| end >= range.end)
            };
            let first = used.run.first.0;
            for id in (first + skipped..first + used.run.count).map(BlockId) {
                if count == most || is_complete(bytes) {
                    break;
                }
                answer.push(BLOCKS, &blocks.block(&used, id, &target)?)?;
                (count, bytes) = (count + 1, bytes.saturating_add(used.bytes_of(id)));
                if most < u64::MAX && blocks.is_full() {
                    most = count;
                }
            }
            located.replication = located.replication.max(used.run.replication);
            located.block_size = used.run.block_size;
            if count == most || is_complete(bytes) {
                break;
            }
        }
        located.node = Some(v1::Node {
            arrived: arrival.arrived.0,
            renamed: arrival.renamed.0,
            unapproved: arrival.unapproved.0,
            ..node(view, &look, (directory, name), entry, at)?
        });
        answer.merge(&located)?;
        Ok((answer, count))
    });
    scan.await
}

/// Returns how many blocks of a block run lie entirely before byte `wanted` of the file. On entry, `offset` and `index`
/// are the run's byte offset and block index within the file. Both are advanced past the skipped blocks.
fn skip_to(wanted: u64, used: &UsedRun, offset: &mut u64, index: &mut u64) -> u64 {
    let first = used.run.first.0;
    let count = used.run.count;
    let inside = wanted.saturating_sub(*offset);
    let skipped = if inside < used.bytes_in(first..first + count) {
        inside / used.run.block_size.max(1)
    } else {
        count
    };
    *index = index.saturating_add(skipped);
    *offset = offset.saturating_add(used.bytes_in(first..first + skipped));
    skipped
}

/// Returns one more page of blocks for a file that the client has located before.
pub(super) async fn locate_page(
    backend: &Backend,
    call: &Call,
    mut request: v1::LocatePageRequest,
) -> Result<v1::LocatePageResponse, Failure> {
    let target = target_from_proto(request.target.take())?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let office = backend.settings.tickets.clone();
    let scan = backend.scanner.scan(call, move |view| {
        let entry = located_before(view, reader.look(view)?.demand(), &target, &request)?;
        let contents = true;
        let extents = request.extents;
        let mut blocks = Readable::new(view, &office, Abilities { contents, extents });
        let mut page = v1::LocatePageResponse::default();
        for used in runs_of(view, &entry) {
            let used = used?;
            let first = used.run.first.0;
            let count = used.run.count;
            let skipped = if page.blocks.is_empty() {
                skip_to(request.offset, &used, &mut page.offset, &mut page.index)
            } else {
                0
            };
            for id in first + skipped..first + count {
                if page.blocks.len() == PAGE_BLOCKS || blocks.is_full() {
                    return Ok(page);
                }
                page.blocks.push(blocks.block(&used, BlockId(id), &target)?);
            }
        }
        Ok(page)
    });
    scan.await
}

/// Finds the file that the client located earlier. Returns exactly that version if the state still has it, or else a
/// version with the same content.
fn located_before(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    request: &v1::LocatePageRequest,
) -> Result<Entry, ScanError> {
    let at = moment_from_proto(request.at);
    let version = Stamp(request.version);
    let stored = if request.stored == 0 {
        version
    } else {
        Stamp(request.stored)
    };
    let is_it = |entry: &Entry| entry.is_file() && entry.stored() == stored && entry.size == request.size;
    if request.inode != 0 {
        let seen = target.clone();
        let inode = InodeId(request.inode);
        let entry = resolve(view, demand, &Handle { target: seen, inode }, at)??.entry;
        // A client that reads by inode wants the file's current content, so do not fall back to an older version.
        return if is_it(&entry) {
            Ok(entry)
        } else {
            Err(refusals::other_version_required(target).into())
        };
    }
    // Also try the path at the moment when the version was written. That finds the file if a directory above it has
    // since been renamed or deleted.
    let earlier = (at == Stamp::PRESENT).then_some(version.max(view.counters()?.horizon));
    let mut why = Refusal::from(refusals::other_version_required(target));
    for moment in [Some(at), earlier].into_iter().flatten() {
        let place = match place_at(view, demand, target, moment, LastLink::Follow)? {
            Ok(place) => place,
            Err(refusal) => {
                if moment == at && Failure::Refused(refusal.clone()).is_denial() {
                    why = refusal;
                }
                continue;
            }
        };
        let then = entry_at(view, place.directory, &place.name, version)?;
        for entry in [then, place.entry].into_iter().flatten().filter(is_it) {
            if demand.is_met(view, place.directory, &place.name, Some(&entry))? {
                return Ok(entry);
            }
        }
    }
    Err(why.into())
}
