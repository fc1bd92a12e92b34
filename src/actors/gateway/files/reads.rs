//! Questions about files and directories, at present or at an earlier moment.
//!
//! A list comes in pages. Each page is read in a transaction of its own, so a directory may have any number of names, and
//! others may write meanwhile.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use minfs_proto::blocks::MAX_INLINE_BYTES;
use minfs_proto::dfs::BlockLocations;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::object_keys::VERSION_MOMENTS;
use minfs_proto::refusals;
use minfs_proto::v1;
use minfs_security::tickets::{Operation, TicketOffice};
use tonic::codegen::BoxStream;

use crate::actors::gateway::about::path_of;
use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::files::beginning::check_existed;
use crate::actors::gateway::files::refused;
use crate::actors::gateway::locator::Locator;
use crate::actors::gateway::rights::Reader;
use crate::actors::gateway::scanner::{ScanError, answer};
use crate::actors::gateway::status::{Failure, status_of};
use crate::domain::access::{Demand, Sight};
use crate::domain::command::{Refusal, Target};
use crate::domain::past::{Page, children_at, last_that_stood};
use crate::domain::pieces::runs_of_file;
use crate::domain::replicas::replicas_of;
use crate::domain::state::{
    Change, Entry, EntryKind, OpenWrite, PastEntry, Right, Stamp, UsedRun, WriteState,
};
use crate::domain::tables::ReadTables;
use crate::domain::tree::{LastLink, Place, place_of};
use crate::domain::versions::place_at;
use crate::encoding::{moment_from_proto, moment_to_proto, target_from_proto};
use crate::storage::StorageError;
use crate::storage::tables::StateView;

/// Names in the first page of a list, and in the others. The first one is read at once, the others wait for a slot.
const PAGE: (usize, usize) = (64, 1000);

/// The most files of one request.
const MAX_FILES: usize = 1000;

/// No more files are located when an answer has so many blocks.
const MAX_LOCATED: usize = 10_000;

/// The most bytes of contents in an answer.
const MAX_CONTENTS: usize = 1 << 20;

/// Files that are located before everything else on this thread gets its turn.
const FILES_A_TURN: usize = 64;

/// The attributes of one thing.
pub(super) async fn stat(
    backend: &Backend,
    call: &Call,
    request: v1::StatRequest,
) -> Result<v1::Node, Failure> {
    let (target, at) = (target_from_proto(request.target)?, moment_from_proto(request.at));
    let last_link = match request.keep_link {
        true => LastLink::Keep,
        false => LastLink::Follow,
    };
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let stat = |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let (name, entry) = existing(view, look.demand(), &target, at, last_link)?;
        check_existed(backend, view, entry.inode, at)?;
        let sight = look.access.sight_of(view, &entry)?;
        Ok(node_in_sight(view, sight.unwrap_or(Sight::Way), name, entry, at)?)
    };
    answer(call, backend.scanner.state.read(|view| Ok(stat(view)))?)
}

/// The blocks of a file.
pub(super) async fn locate(
    backend: &Backend,
    call: &Call,
    request: v1::LocateRequest,
) -> Result<v1::LocateResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    locate_now(backend, call, request).await
}

/// The blocks of several files, of as many as fit into the answer.
pub(super) async fn locate_each(
    backend: &Backend,
    call: &Call,
    request: v1::LocateEachRequest,
) -> Result<v1::LocateEachResponse, Failure> {
    let count = request.files.len();
    if !(1..=MAX_FILES).contains(&count) {
        let why = format!("a request must have 1 to {MAX_FILES} files, has {count}");
        return Err(Refusal::invalid_argument(why).into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let (mut results, mut blocks, mut bytes) = (Vec::with_capacity(count), 0, 0);
    for file in request.files {
        if blocks >= MAX_LOCATED || bytes >= MAX_CONTENTS {
            break;
        }
        if results.len() % FILES_A_TURN == FILES_A_TURN - 1 {
            tokio::task::yield_now().await;
        }
        let about = path_of(file.target.as_ref());
        let result = match locate_now(backend, call, file).await {
            Ok(located) => {
                blocks += located.blocks.len();
                bytes += located
                    .blocks
                    .iter()
                    .map(|block| block.content.len())
                    .sum::<usize>();
                v1::locate_result::Result::Located(located)
            }
            Err(Failure::Refused(refusal)) => {
                let mut trace = call.trace();
                trace.deed.path = about;
                backend.record_denial(&trace, &Failure::Refused(refusal.clone()));
                v1::locate_result::Result::Refusal(refused(refusal))
            }
            Err(failure) => return Err(failure),
        };
        results.push(v1::LocateResult { result: Some(result) });
    }
    Ok(v1::LocateEachResponse { results })
}

/// The blocks of a file. The node may read its state.
async fn locate_now(
    backend: &Backend,
    call: &Call,
    request: v1::LocateRequest,
) -> Result<v1::LocateResponse, Failure> {
    let (target, at) = (target_from_proto(request.target)?, moment_from_proto(request.at));
    let reader = call.reader();
    let office = backend.settings.tickets.clone();
    let room = if request.contents { MAX_CONTENTS } else { 0 };
    let scan = backend.scanner.scan(call, move |view, limit| {
        let look = reader.look(view)?;
        let (name, entry) = existing(view, look.demand(), &target, at, LastLink::Follow)?;
        if entry.is_directory() {
            return Err(refusals::is_a_directory(&target).into());
        }
        let mut located = v1::LocateResponse {
            needs_rewrite: entry.needs_rewrite(),
            ..v1::LocateResponse::default()
        };
        let mut locator = Locator::new(view).with_tickets(&office, &[Operation::Read]);
        let mut room = room;
        for used in runs_of_file(view, &entry)? {
            let blocks = locator.blocks(&used.run, limit.saturating_sub(located.blocks.len()))?;
            let blocks = blocks.into_iter().map(|located| {
                let size = used.bytes_of(BlockId(located.block_id));
                block(located, size)
            });
            let first = located.blocks.len();
            located.blocks.extend(blocks);
            match content_of(view, &used, &mut room)? {
                Some(content) => located.blocks[first].content = content.into(),
                None if used.is_undelivered() => return Err(ScanError::Undelivered),
                None => {}
            }
            located.replication = located.replication.max(used.run.replication);
            located.block_size = used.run.block_size;
        }
        located.node = Some(node(view, name, entry, at)?);
        Ok(located)
    });
    scan.await
}

/// The content of a small run, if the MetaServers have it and it fits into `room`, in bytes.
fn content_of(
    view: &StateView<'_>,
    used: &UsedRun,
    room: &mut usize,
) -> Result<Option<Vec<u8>>, StorageError> {
    let size = usize::try_from(used.bytes_of(used.run.first)).unwrap_or(usize::MAX);
    if used.run.count > 1 || size > MAX_INLINE_BYTES.min(*room) {
        return Ok(None);
    }
    let content = view.content(used.run.first)?;
    *room -= content.as_ref().map_or(0, Vec::len);
    Ok(content)
}

/// The same block for clients of this service. `size` is in bytes.
pub(super) fn block(located: BlockLocations, size: u64) -> v1::Block {
    v1::Block {
        id: located.block_id,
        locations: located.locations,
        size,
        ticket: located.ticket,
        old_locations: located.old_locations,
        ..v1::Block::default()
    }
}

/// The same block with a new ticket, for who has one that was valid not long ago, and still has the right. A transfer goes on
/// like this, also if the file was replaced meanwhile.
pub(super) async fn renew_ticket(
    backend: &Backend,
    call: &Call,
    block: v1::Block,
) -> Result<v1::Block, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let file = block.file.clone();
    let file = file.map(|file| target_from_proto(Some(file))).transpose()?;
    let (office, reader) = (backend.settings.tickets.clone(), call.reader());
    let (id, size) = (block.id, block.size);
    let renewed = backend.scanner.scan(call, move |view, limit| {
        renewed(view, &office, &reader, &block, file.as_ref(), limit)
    });
    match renewed.await? {
        Some(renewed) => Ok(self::block(renewed, size)),
        None => Err(Refusal::permission_denied(format!(
            "the ticket for block {id} cannot be renewed: ask for the file again"
        ))
        .into()),
    }
}

fn renewed(
    view: &StateView<'_>,
    office: &TicketOffice,
    reader: &Reader,
    block: &v1::Block,
    file: Option<&Target>,
    limit: usize,
) -> Result<Option<BlockLocations>, ScanError> {
    let id = BlockId(block.id);
    let Some(used) = view.run_of(id)? else {
        return Ok(None);
    };
    let mut holders = Vec::new();
    for replica in replicas_of(view, &used.run, id)? {
        holders.extend(view.server(replica)?.map(|server| server.id));
    }
    let ids = holders.iter().map(String::as_str);
    let Some(operations) = office.recognize(&block.ticket, block.id, ids) else {
        return Ok(None);
    };
    let look = reader.look(view)?;
    let may_write = match &used.write {
        WriteState::Open(OpenWrite {
            parent, name, size, ..
        }) => {
            let demand = look.access.to(Right::Write);
            if !demand.is_met(view, *parent, name, None)? {
                return Err(demand.refusal(name).into());
            }
            operations.contains(&Operation::Write).then_some(*size)
        }
        WriteState::Written { .. } => {
            let Some(target) = file else {
                return Ok(None);
            };
            let at = moment_from_proto(block.at);
            let place = match VERSION_MOMENTS.contains(&at.0) {
                true => place_at(view, look.demand(), target, at, LastLink::Follow)?,
                false => place_of(view, look.demand(), target, at, LastLink::Follow)?.map_err(Refusal::from),
            };
            if !has_had(view, &place?, id, limit)? {
                return Ok(None);
            }
            // What a file has is never written again.
            None
        }
    };
    let mut locator = match may_write {
        Some(size) => Locator::new(view).with_tickets_to_write(office, size, &reader.subject),
        None => Locator::new(view).with_tickets(office, &[Operation::Read]),
    };
    Ok(Some(locator.block(&used.run, id)?))
}

/// Whether what is or was called so has this block. Looks at up to `limit` versions.
fn has_had(view: &StateView<'_>, place: &Place, block: BlockId, limit: usize) -> Result<bool, ScanError> {
    let has = |entry: &Entry| {
        entry
            .pieces()
            .iter()
            .any(|piece| piece.blocks().contains(&block.0))
    };
    if place.entry.as_ref().is_some_and(has) {
        return Ok(true);
    }
    let mut after = Stamp::default();
    for _ in 0..limit {
        match view.next_past(place.directory, &place.name, after)? {
            Some((name, past)) if name == place.name => {
                if has(&past.entry) {
                    return Ok(true);
                }
                after = past.until;
            }
            _ => return Ok(false),
        }
    }
    Err(ScanError::TooManyRecords)
}

/// All snapshots, and how far back the past is readable.
pub(super) async fn snapshots(backend: &Backend, call: &Call) -> Result<v1::ListSnapshotsResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let read = |view: &StateView<'_>| {
        reader.look(view)?;
        Ok((view.snapshots()?, view.counters()?))
    };
    let (snapshots, counters) = answer(call, backend.scanner.state.read(|view| Ok(read(view)))?)?;
    let snapshots = snapshots.into_iter().map(|snapshot| v1::Snapshot {
        name: snapshot.name,
        at: snapshot.at.0,
    });
    Ok(v1::ListSnapshotsResponse {
        snapshots: snapshots.collect(),
        horizon: counters.horizon.0,
    })
}

/// The children of a directory.
pub(super) async fn list(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::ListRequest,
) -> Result<BoxStream<v1::ListPage>, Failure> {
    let (target, at) = (target_from_proto(request.target)?, moment_from_proto(request.at));
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let find = |view: &StateView<'_>| {
        let directory = directory_at(view, &reader, &target, at)?.inode;
        check_existed(backend, view, directory, at)?;
        Ok(directory)
    };
    let directory = answer(call, backend.scanner.state.read(|view| Ok(find(view)))?)?;
    let v1::ListRequest {
        prefix, after, limit, ..
    } = request;
    let from = match after.is_empty() {
        true => prefix.clone(),
        false => name_behind(&after).max(prefix.clone()),
    };
    let left = match limit {
        0 => usize::MAX,
        limit => limit as usize,
    };
    let read = move |view: &StateView<'_>, (from, left): (String, usize), size: usize| {
        // Rights may change between two pages.
        let look = reader.look(view)?;
        let Some(visible) = look.access.visible_in(view, directory)? else {
            return Err(look.demand().refusal(&target).into());
        };
        let Page { children, next } = children_at(view, directory, &from, at, size.min(left))?;
        let mut nodes = Vec::with_capacity(children.len());
        let mut ended = false;
        for (name, entry) in children {
            if !name.starts_with(&prefix) {
                ended = true;
            } else if let Some(sight) = visible.sight(&name, entry.is_directory()) {
                nodes.push(node_in_sight(view, sight, name, entry, at)?);
            }
        }
        let left = left - nodes.len();
        let next = next.filter(|next| !ended && left > 0 && next.starts_with(&prefix));
        Ok((v1::ListPage { nodes }, next.map(|next| (next, left))))
    };
    Ok(pages(backend.clone(), call, (from, left), read))
}

/// The first name that can come behind `name`: names contain no NUL.
fn name_behind(name: &str) -> String {
    format!("{name}\u{1}")
}

/// Earlier versions of a name, or what was deleted in a directory.
pub(super) async fn history(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::HistoryRequest,
) -> Result<BoxStream<v1::HistoryPage>, Failure> {
    let target = target_from_proto(request.target)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let (state, reader) = (&backend.scanner.state, call.reader());
    if request.deleted {
        let found = state.read(|view| Ok(directory_at(view, &reader, &target, Stamp::PRESENT)))?;
        let directory = answer(call, found)?.inode;
        let read = move |view: &StateView<'_>, from: String, size: usize| {
            reader.check(view, directory, "", &target)?;
            deleted(view, directory, from, size)
        };
        return Ok(pages(backend.clone(), call, String::new(), read));
    }
    let find = |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let place = place_of(view, look.demand(), &target, Stamp::PRESENT, LastLink::Keep)?;
        Ok(place.map_err(Refusal::from)?)
    };
    let place = answer(call, state.read(|view| Ok(find(view)))?)?;
    let first = state.read(|view| view.next_past(place.directory, &place.name, Stamp::default()))?;
    if place.entry.is_none() && first.is_none_or(|(name, _)| name != place.name) {
        return Err(Refusal::not_found(format!("there never was anything: {target}")).into());
    }
    let read = move |view: &StateView<'_>, after: Stamp, size: usize| {
        reader.check(view, place.directory, &place.name, &target)?;
        versions(view, &place, after, size)
    };
    Ok(pages(backend.clone(), call, Stamp::default(), read))
}

/// The versions of a name that ended after `after`, oldest first. The present one comes last.
fn versions(
    view: &StateView<'_>,
    place: &Place,
    mut after: Stamp,
    size: usize,
) -> Result<(v1::HistoryPage, Option<Stamp>), ScanError> {
    let (mut versions, mut seen) = (Vec::new(), 0);
    while let Some((name, past)) = view.next_past(place.directory, &place.name, after)? {
        if name != place.name {
            break;
        }
        after = past.until;
        if past.stood() {
            versions.push(version(view, name, past)?);
        }
        seen += 1;
        if seen >= size {
            return Ok((v1::HistoryPage { versions }, Some(after)));
        }
    }
    if let Some(present) = view.entry(place.directory, &place.name)? {
        versions.push(v1::Version {
            node: Some(node(view, place.name.clone(), present, Stamp::PRESENT)?),
            ..v1::Version::default()
        });
    }
    Ok((v1::HistoryPage { versions }, None))
}

/// The names from `from` on that were deleted, each with its last version. Looks at `size` names.
fn deleted(
    view: &StateView<'_>,
    directory: InodeId,
    from: String,
    size: usize,
) -> Result<(v1::HistoryPage, Option<String>), ScanError> {
    let mut versions = Vec::new();
    let mut found = view.next_past(directory, &from, Stamp::default())?;
    for _ in 0..size {
        let Some((name, _)) = found else {
            return Ok((v1::HistoryPage { versions }, None));
        };
        let last = last_that_stood(view, directory, &name, Stamp::PRESENT)?;
        let last = last.filter(|last| last.ended_by == Change::Deleted);
        if let Some(last) = last
            && view.entry(directory, &name)?.is_none()
        {
            versions.push(version(view, name.clone(), last)?);
        }
        found = view.next_past(directory, &name, Stamp::PRESENT)?;
    }
    Ok((v1::HistoryPage { versions }, found.map(|(name, _)| name)))
}

fn version(view: &StateView<'_>, name: String, past: PastEntry) -> Result<v1::Version, ScanError> {
    let until = past.until;
    Ok(v1::Version {
        node: Some(node(view, name, past.entry, until.before())?),
        until: until.0,
        ended_by: match past.ended_by {
            Change::Deleted => v1::Change::Deleted,
            Change::Replaced => v1::Change::Replaced,
            Change::Renamed => v1::Change::Renamed,
            Change::Modified => v1::Change::Modified,
        }
        .into(),
        caller: past.caller,
    })
}

/// A stream of pages. `read` gets where a page begins and its size, and returns the page and where the next one begins.
fn pages<P, S>(
    backend: Arc<Backend>,
    asked_by: &Call,
    first: S,
    read: impl Fn(&StateView<'_>, S, usize) -> Result<(P, Option<S>), ScanError> + Send + Sync + 'static,
) -> BoxStream<P>
where
    P: Send + 'static,
    S: Clone + Send + Sync + 'static,
{
    let (read, trace) = (Arc::new(read), Arc::new(asked_by.trace()));
    let pages = stream::try_unfold((Some(first), PAGE.0), move |(from, size)| {
        let (backend, read, trace) = (backend.clone(), read.clone(), trace.clone());
        async move {
            let Some(from) = from else {
                return Ok(None);
            };
            // A long list takes longer than one request may. So each page has a time of its own.
            let call = Call::internal(backend.settings.request_timeout);
            let scan = |view: &StateView<'_>, _| read(view, from.clone(), size);
            let page = match size == PAGE.0 {
                true => backend
                    .scanner
                    .state
                    .read(|view| Ok(scan(view, size)))
                    .map_err(Failure::from),
                false => backend.scanner.scan_medium(&call, scan).await,
            };
            match page.and_then(|page| answer(&call, page)) {
                Ok((page, next)) => Ok(Some((page, (next, PAGE.1)))),
                Err(failure) => {
                    backend.record_denial(&trace, &failure);
                    Err(status_of(failure, None))
                }
            }
        }
    });
    pages.boxed()
}

/// What is at `target`, with its name.
fn existing(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<(String, Entry), ScanError> {
    let Place { name, entry, .. } = place_at(view, demand, target, at, last_link)??;
    let entry = entry.ok_or_else(|| Refusal::not_found(format!("not found: {target}")))?;
    Ok((name, entry))
}

pub(super) fn directory_at(
    view: &StateView<'_>,
    reader: &Reader,
    target: &Target,
    at: Stamp,
) -> Result<Entry, ScanError> {
    let look = reader.look(view)?;
    let (_, entry) = existing(view, look.demand(), target, at, LastLink::Follow)?;
    match entry.is_directory() {
        true => Ok(entry),
        false => Err(refusals::not_a_directory(target).into()),
    }
}

/// The same for somebody who may not read everything: of a directory on the way only that it exists.
fn node_in_sight(
    view: &StateView<'_>,
    sight: Sight,
    name: String,
    entry: Entry,
    at: Stamp,
) -> Result<v1::Node, StorageError> {
    let node = node(view, name, entry, at)?;
    Ok(match sight {
        Sight::Whole => node,
        Sight::Way => v1::Node {
            name: node.name,
            inode: node.inode,
            kind: node.kind,
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            ..v1::Node::default()
        },
    })
}

/// An entry as clients see it. Only present directories have totals and rules.
pub(super) fn node(
    view: &StateView<'_>,
    name: String,
    entry: Entry,
    at: Stamp,
) -> Result<v1::Node, StorageError> {
    let mut node = v1::Node {
        name,
        inode: entry.inode.0,
        size: entry.size,
        mtime_ms: entry.mtime_ms,
        mode: entry.attributes.mode,
        uid: entry.attributes.uid,
        gid: entry.attributes.gid,
        extended: entry.attributes.extended,
        version: moment_to_proto(entry.since),
        stored: entry.origin.stored.map_or(0, |stored| stored.0),
        has_version_id: entry.origin.has_id,
        ..v1::Node::default()
    };
    match entry.kind {
        EntryKind::File { checksums, .. } => {
            node.md5 = checksums.md5;
            node.crc32c = checksums.crc32c;
        }
        EntryKind::Symlink { target } => {
            node.set_kind(v1::Kind::Symlink);
            node.link_to = target;
        }
        EntryKind::Directory => {
            node.set_kind(v1::Kind::Directory);
            let record = view.directory(entry.inode)?.filter(|_| at == Stamp::PRESENT);
            if let Some(record) = record {
                node.size = record.totals.bytes;
                node.files = record.totals.files;
                node.version_bytes = record.versions.bytes;
                node.version_files = record.versions.files;
                node.mtime_ms = record.mtime_ms;
                node.quota = Some(v1::Quota {
                    bytes: record.quota.bytes,
                    files: record.quota.files,
                });
                node.keeps_versions = record.keeps_versions;
            }
        }
    }
    Ok(node)
}
