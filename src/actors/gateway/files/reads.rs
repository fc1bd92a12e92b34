//! Questions about files and directories, at present or at an earlier moment.
//!
//! A list comes in pages. So a directory may have any number of names, and others may write meanwhile.

use std::sync::Arc;

use minfs_proto::dfs::BlockLocations;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::object_keys::VERSION_MOMENTS;
use minfs_proto::refusals;
use minfs_proto::v1;
use minfs_security::tickets::{Operation, TicketOffice};
use prost::Message;
use tonic::codegen::BoxStream;
use xxhash_rust::xxh3::xxh3_64;

use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::files::beginning::check_existed;
use crate::actors::gateway::files::pages::{PAGE_BYTES, pages};
use crate::actors::gateway::locator::{Locator, NO_DATA_SERVER};
use crate::actors::gateway::rights::Reader;
use crate::actors::gateway::scanner::ScanError;
use crate::actors::gateway::status::Failure;
use crate::actors::unix_ms;
use crate::domain::access::rights::{Demand, Sight};
use crate::domain::blocks::extents::names_block;
use crate::domain::blocks::replicas::replicas_of;
use crate::domain::command::{Handle, Refusal, Target};
use crate::domain::content::holes::holes;
use crate::domain::history::held_space::snapshots_holding_space;
use crate::domain::history::inode_names::link_count;
use crate::domain::history::past::{Page, children_at, last_that_stood};
use crate::domain::history::read_versions::place_at;
use crate::domain::names::inodes::{Found, resolve};
use crate::domain::state::{Change, Entry, EntryKind, OpenWrite, PastEntry, Right, Stamp, WriteState};
use crate::domain::tables::ReadTables;
use crate::domain::tree::buckets::arrival;
use crate::domain::tree::object_lock::now;
use crate::domain::tree::walk::{Dentry, LastLink, entry_before_rename, place_of};
use crate::encoding::{
    bucket_lock_to_proto, moment_from_proto, moment_to_proto, object_lock_to_proto, special_to_proto,
    target_from_proto, time_to_proto,
};
use crate::storage::StorageError;
use crate::storage::tables::StateView;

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
    let (reader, since_ms) = (call.reader(), backend.settings.member_since_ms);
    let stat = move |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let (name, entry, arrived) =
            by_name_or_inode(view, look.demand(), (&target, request.inode), at, last_link)?;
        check_existed(since_ms, view, entry.inode, at)?;
        let sight = look.access.sight_of(view, &entry)?;
        if entry.is_directory() && sight == Some(Sight::Whole) {
            view.note_read(entry.inode, None)?;
        }
        let encryption_required = entry.is_directory() && view.counters()?.encryption_required;
        let writer = entry
            .origin
            .writer
            .filter(|_| entry.is_file() && at == Stamp::PRESENT);
        let hold = writer
            .map(|writer| view.hold(entry.inode, writer.session))
            .transpose()?;
        let node = node_in_sight(view, sight.unwrap_or(Sight::Way), name, entry, at)?;
        Ok(v1::Node {
            arrived,
            is_being_written: hold.flatten().is_some(),
            encryption_required,
            ..node
        })
    };
    backend.scanner.scan(call, stat).await
}

/// The same block for clients of this service. `size` is in bytes.
pub(in crate::actors::gateway) fn block(located: BlockLocations, size: u64) -> v1::Block {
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
    let renewed = backend.scanner.scan(call, move |view| {
        renewed(view, &office, &reader, &block, file.as_ref())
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
) -> Result<Option<BlockLocations>, ScanError> {
    let id = BlockId(block.id).whole();
    let Some(used) = view.run_of(id)? else {
        return Ok(None);
    };
    let mut holders = Vec::new();
    for replica in replicas_of(view, &used.run, id)? {
        holders.extend(view.server(replica)?.map(|server| server.id));
    }
    let own = id.is_patched().then_some(NO_DATA_SERVER);
    let ids = holders.iter().map(String::as_str).chain(own);
    let Some(operations) = office.recognize(&block.ticket, id.0, ids) else {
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
                _ if block.inode != 0 => {
                    let (target, inode) = (target.clone(), InodeId(block.inode));
                    resolve(view, look.demand(), &Handle { target, inode }, at)?.map(Dentry::from)
                }
                true => place_at(view, look.demand(), target, at, LastLink::Follow)?,
                false => place_of(view, look.demand(), target, at, LastLink::Follow)?.map_err(Refusal::from),
            };
            if !has_had(view, &place?, id)? {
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
    Ok(Some(locator.block(&used, id)?))
}

/// Whether what is or was called so has this block.
fn has_had(view: &StateView<'_>, place: &Dentry, block: BlockId) -> Result<bool, ScanError> {
    let has = |entry: &Entry| names_block(view, entry, block);
    if place.entry.as_ref().map_or(Ok(false), has)? {
        return Ok(true);
    }
    // The newest first: a transfer usually reads a version that has just been replaced.
    let mut until = Stamp::PRESENT;
    while let Some(past) = view.past_before(place.directory, &place.name, until)? {
        if has(&past.entry)? {
            return Ok(true);
        }
        until = past.until.before();
    }
    Ok(false)
}

/// All snapshots, and how far back the past is readable.
pub(super) async fn snapshots(backend: &Backend, call: &Call) -> Result<v1::ListSnapshotsResponse, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let read = move |view: &StateView<'_>| {
        reader.look(view)?;
        Ok((
            view.snapshots()?,
            view.counters()?,
            snapshots_holding_space(view)?,
        ))
    };
    let (snapshots, counters, holding_space) = backend.scanner.scan(call, read).await?;
    let snapshots = snapshots.into_iter().map(|snapshot| v1::Snapshot {
        name: snapshot.name,
        at: snapshot.at.0,
    });
    Ok(v1::ListSnapshotsResponse {
        snapshots: snapshots.collect(),
        horizon: counters.horizon.0,
        latest_horizon: counters.latest_horizon.0,
        holding_space,
        keep_ms: backend.settings.history_keep.as_millis().try_into().ok(),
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
    let (reader, since_ms) = (call.reader(), backend.settings.member_since_ms);
    let asked = (reader.clone(), target.clone());
    let find = move |view: &StateView<'_>| {
        let directory = directory_at(view, &asked.0, &asked.1, at)?.inode;
        check_existed(since_ms, view, directory, at)?;
        // Here, and not in a page: the client can repeat a call that has not begun to answer.
        view.note_read(directory, None)?;
        Ok(directory)
    };
    let directory = backend.scanner.scan(call, find).await?;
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
        let Page { children, mut next } = children_at(view, directory, &from, at, size.min(left))?;
        let mut nodes = Vec::with_capacity(children.len());
        let (mut ended, mut bytes) = (false, 0);
        for (name, entry) in children {
            if !name.starts_with(&prefix) {
                ended = true;
            } else if bytes >= PAGE_BYTES {
                next = Some(name);
                break;
            } else if let Some(sight) = visible.sight(&name, entry.is_directory()) {
                let node = node_in_sight(view, sight, name, entry, at)?;
                bytes += node.encoded_len();
                nodes.push(node);
            }
        }
        let left = left - nodes.len();
        let next = next.filter(|next| !ended && left > 0 && next.starts_with(&prefix));
        let told = next
            .clone()
            .filter(|_| visible.is_everything())
            .unwrap_or_default();
        Ok((v1::ListPage { nodes, next: told }, next.map(|next| (next, left))))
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
    let (target, newest) = (target_from_proto(request.target)?, request.newest);
    if request.deleted && newest != 0 {
        return Err(Refusal::invalid_argument("`newest` cannot be combined with `deleted`").into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader();
    let asked = (reader.clone(), target.clone());
    if request.deleted {
        let find = move |view: &StateView<'_>| directory_at(view, &asked.0, &asked.1, Stamp::PRESENT);
        let directory = backend.scanner.scan(call, find).await?.inode;
        let read = move |view: &StateView<'_>, from: String, size: usize| {
            reader.check(view, directory, "", &target)?;
            deleted(view, directory, from, size)
        };
        return Ok(pages(backend.clone(), call, String::new(), read));
    }
    let find = move |view: &StateView<'_>| {
        let (look, target) = (asked.0.look(view)?, &asked.1);
        let place = place_of(view, look.demand(), target, Stamp::PRESENT, LastLink::Keep)?;
        let place = place.map_err(Refusal::from)?;
        let first = view.next_past(place.directory, &place.name, Stamp::default())?;
        if place.entry.is_none() && first.is_none_or(|(name, _)| name != place.name) {
            return Err(Refusal::not_found(format!("there never was anything: {target}")).into());
        }
        let after = end_of_older(view, &place, newest)?;
        // The stream does not keep the entry, which may be large.
        Ok((Dentry { entry: None, ..place }, after))
    };
    let (place, after) = backend.scanner.scan(call, find).await?;
    let read = move |view: &StateView<'_>, after: Stamp, size: usize| {
        reader.check(view, place.directory, &place.name, &target)?;
        versions(view, &place, after, size)
    };
    Ok(pages(backend.clone(), call, after, read))
}

/// When the last past entry before the `newest` versions of a name ended. The first stamp if there is none, or `newest` is 0.
fn end_of_older(view: &StateView<'_>, place: &Dentry, newest: u32) -> Result<Stamp, StorageError> {
    if newest == 0 {
        return Ok(Stamp::default());
    }
    let (mut left, mut until) = (newest - u32::from(place.entry.is_some()), Stamp::PRESENT);
    while let Some(past) = view.past_before(place.directory, &place.name, until)? {
        if left == 0 {
            return Ok(past.until);
        }
        left -= u32::from(past.stood());
        until = past.until.before();
    }
    Ok(Stamp::default())
}

/// The versions of a name that ended after `after`, oldest first. The present one comes last.
fn versions(
    view: &StateView<'_>,
    place: &Dentry,
    mut after: Stamp,
    size: usize,
) -> Result<(v1::HistoryPage, Option<Stamp>), ScanError> {
    let (mut versions, mut seen, mut bytes) = (Vec::new(), 0, 0);
    while let Some((name, past)) = view.next_past(place.directory, &place.name, after)? {
        if name != place.name {
            break;
        }
        after = past.until;
        if past.stood() {
            let version = version(view, name, past)?;
            bytes += version.encoded_len();
            versions.push(version);
        }
        seen += 1;
        if seen >= size || bytes >= PAGE_BYTES {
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
    let (mut versions, mut bytes) = (Vec::new(), 0);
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
            let version = version(view, name.clone(), last)?;
            bytes += version.encoded_len();
            versions.push(version);
        }
        found = view.next_past(directory, &name, Stamp::PRESENT)?;
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    Ok((v1::HistoryPage { versions }, found.map(|(name, _)| name)))
}

fn version(view: &StateView<'_>, name: String, past: PastEntry) -> Result<v1::Version, ScanError> {
    let until = past.until;
    Ok(v1::Version {
        is_interim: past.is_interim(),
        deleted_files: deleted_files(view, &past)?,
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

/// See `Version::deleted_files`.
fn deleted_files(view: &StateView<'_>, past: &PastEntry) -> Result<Option<u64>, StorageError> {
    if !past.entry.is_directory() || past.ended_by != Change::Deleted {
        return Ok(None);
    }
    let horizon = view.counters()?.horizon;
    // Expiry does not update the totals, and those of a retained directory leave out its versions.
    let record = view.directory(past.entry.inode)?.filter(|record| {
        record.deleted == Some(past.until) && past.until > horizon.max(record.horizon) && !record.retained
    });
    Ok(record.map(|record| record.totals.files))
}

/// What is at `target`, and where.
fn existing(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<Found, ScanError> {
    let Dentry {
        directory,
        name,
        mut entry,
    } = place_at(view, demand, target, at, last_link)??;
    if entry.is_none() && target.path.names().next().is_none() {
        entry = entry_before_rename(view, demand, target.directory, at)?;
    }
    let entry = entry.ok_or_else(|| Refusal::not_found(format!("not found: {target}")))?;
    Ok(Found {
        directory,
        name,
        entry,
    })
}

/// The same for a request that may have an inode. Then it names a [`Handle`]. Returns the name, the entry, and `Node::arrived`.
pub(super) fn by_name_or_inode(
    view: &StateView<'_>,
    demand: Demand<'_>,
    (target, inode): (&Target, u64),
    at: Stamp,
    last_link: LastLink,
) -> Result<(String, Entry, u64), ScanError> {
    if inode == 0 {
        let Found {
            directory,
            name,
            entry,
        } = existing(view, demand, target, at, last_link)?;
        let has_key = at == Stamp::PRESENT && entry.is_file();
        return Ok((name, entry, if has_key { arrival(view, directory)?.0 } else { 0 }));
    }
    let (target, inode) = (target.clone(), InodeId(inode));
    let found = resolve(view, demand, &Handle { target, inode }, at)??;
    Ok((found.name, found.entry, 0))
}

pub(super) fn directory_at(
    view: &StateView<'_>,
    reader: &Reader,
    target: &Target,
    at: Stamp,
) -> Result<Entry, ScanError> {
    let look = reader.look(view)?;
    let entry = existing(view, look.demand(), target, at, LastLink::Follow)?.entry;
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
    let ((special, device), ctime) = (special_to_proto(entry.attributes.special), entry.ctime());
    let mut node = v1::Node {
        holes: holes(view, &entry)?,
        created: entry.attributes.created.map(time_to_proto),
        mtime_ns: entry.attributes.mtime_ns,
        atime: entry.attributes.atime.map(time_to_proto),
        ctime: entry.origin.ctime.map(time_to_proto),
        special: special.into(),
        device,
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
        access: entry.attributes.access,
        object_lock: object_lock_to_proto(match entry.origin.lock {
            lock if lock.is_default => lock.at(now(view, unix_ms())?),
            lock => lock,
        }),
        ..v1::Node::default()
    };
    if at == Stamp::PRESENT
        && entry.kind != EntryKind::Directory
        && let Some((links, changed)) = link_count(view, entry.inode)?
    {
        (node.links, node.ctime) = (Some(links), Some(time_to_proto(ctime.max(changed))));
    }
    match entry.kind {
        EntryKind::File {
            checksums, pieces, ..
        } => {
            if checksums.md5.is_empty() {
                let numbers = pieces.iter().flat_map(|piece| [piece.first.0, piece.count]);
                node.content_id = xxh3_64(&Vec::from_iter(numbers.flat_map(u64::to_le_bytes)));
            }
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
                node.parent = record.parent.0;
                node.version_bytes = record.versions.bytes;
                node.version_files = record.versions.files;
                (node.mtime_ms, node.mtime_ns) = (record.mtime_ms, record.mtime_ns);
                node.links = record.subdirectories.map(|count| count + 2);
                node.ctime = Some(time_to_proto(match record.mtime_is_set {
                    true => ctime,
                    false => ctime.max(record.mtime()),
                }));
                node.quota = Some(v1::Quota {
                    bytes: record.quota.bytes,
                    files: record.quota.files,
                });
                node.keeps_versions = record.keeps_versions;
                node.bucket_lock = record.object_lock.map(bucket_lock_to_proto);
            }
        }
    }
    Ok(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::actors::testing::{TestState, allocate, create, delete, finalize, register_data_server};
    use crate::domain::command::{AllocationPlan, Outcome};
    use crate::storage::tables::meter::ReadBudget;

    #[test]
    fn a_block_of_the_last_version_is_found_without_reading_the_older_ones() {
        let state = TestState::empty();
        state.apply(register_data_server(1)).unwrap();
        for _ in 0..50 {
            state.apply(create("/f")).unwrap();
            state.apply(delete("/f")).unwrap();
        }
        let plan = AllocationPlan {
            block_size: 4,
            replication: 1,
            servers: vec![state.servers()[0].server],
        };
        state.apply(create("/f")).unwrap();
        let Ok(Outcome::Allocated { inode, blocks }) = state.apply(allocate("/f", 4, Some(plan))) else {
            panic!("/f is not allocated")
        };
        state.apply(finalize("/f", inode, 4)).unwrap();
        state.apply(delete("/f")).unwrap();
        let place = Dentry {
            directory: InodeId::ROOT,
            name: "f".to_owned(),
            entry: None,
        };
        let found = |block: BlockId, work: u64| {
            let found = state.reader().read(|view| {
                view.set_budget(ReadBudget::of_work(work));
                Ok(has_had(view, &place, block).ok())
            });
            found.unwrap()
        };
        assert_eq!(found(blocks.first, 10), Some(true));
        let other = BlockId(blocks.first.0 + 1);
        assert_eq!((found(other, 10), found(other, 1000)), (None, Some(false)));
    }
}
