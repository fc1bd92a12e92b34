//! Handles `Stat` and `List`, for the present or for an earlier moment.
//!
//! A listing is streamed in pages. So a directory may contain any number of names, and other clients can write while it
//! is being listed.

use std::sync::Arc;

use minfs_proto::dfs::BlockLocations;
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::v1;
use minfs_state::domain::access::rights::{Demand, Visibility};
use minfs_state::domain::command::{Handle, Refusal, Target};
use minfs_state::domain::content::holes::holes;
use minfs_state::domain::history::inode_names::link_count;
use minfs_state::domain::history::past::{Page, children_at};
use minfs_state::domain::history::resolve::place_at;
use minfs_state::domain::history::timeline::renames::entry_before_rename;
use minfs_state::domain::mounts::claims::met_by_read;
use minfs_state::domain::names::inodes::{ResolvedHandle, resolve};
use minfs_state::domain::state::{Entry, EntryKind, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::buckets::{Arrival, arrival};
use minfs_state::domain::tree::object_lock::now;
use minfs_state::domain::tree::quotas;
use minfs_state::domain::tree::walk::{Dentry, LastLink};
use minfs_state::encoding::{
    bucket_lock_to_proto, moment_from_proto, moment_to_proto, object_lock_to_proto, special_to_proto,
    target_from_proto, time_to_proto,
};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;
use tonic::codegen::BoxStream;
use xxhash_rust::xxh3::xxh3_64;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::files::beginning::check_existed;
use crate::gateway::files::pages::{PAGE_BYTES, pages};
use crate::gateway::rights::{ReadAccess, Reader};
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Returns the attributes of a file, directory or symbolic link.
pub(super) async fn stat(
    backend: &Backend,
    call: &Call,
    request: v1::StatRequest,
) -> Result<v1::Node, Failure> {
    let target = target_from_proto(request.target)?;
    let at = moment_from_proto(request.at);
    let last_link = if request.keep_link {
        LastLink::Keep
    } else {
        LastLink::Follow
    };
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let since_ms = backend.settings.member_since_ms;
    let session = call.session;
    let stat = move |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let (
            ResolvedHandle {
                directory,
                name,
                entry,
            },
            arrival,
        ) = by_name_or_inode(view, look.demand(), &target, request.inode, at, last_link)?;
        check_existed(since_ms, view, entry.inode, at)?;
        let visibility = look.access.visibility_of(view, &entry)?;
        let mut bytes_left = None;
        let mut leased = None;
        if entry.is_directory() && visibility == Some(Visibility::Whole) {
            if let Some(session) = session.filter(|_| at == Stamp::PRESENT) {
                leased = met_by_read(view, session, entry.inode, None)?;
            }
            bytes_left = quotas::bytes_left(view, entry.inode)?.filter(|_| at == Stamp::PRESENT);
        }
        let encryption_required = entry.is_directory() && view.counters()?.encryption_required;
        let has_writer = entry.origin.writer.is_some();
        let is_being_written = match entry.origin.writer {
            _ if !entry.is_file() || at != Stamp::PRESENT => false,
            Some(writer) => view.hold(entry.inode, writer.session)?.is_some(),
            // A rename clears the file's recorded writer, so check whether any session holds the file.
            None => view.is_held(entry.inode)?,
        };
        let node = visible_node(
            view,
            &look,
            visibility.unwrap_or(Visibility::Way),
            (directory, name),
            entry,
            at,
        )?;
        let node = v1::Node {
            arrived: arrival.arrived.0,
            renamed: arrival.renamed.0,
            unapproved: arrival.unapproved.0,
            is_being_written: is_being_written && (has_writer || node.md5.is_empty()),
            encryption_required,
            bytes_left,
            ..node
        };
        Ok((node, leased))
    };
    let (node, leased) = backend.scanner.scan(call, stat.clone()).await?;
    let Some(directory) = leased else {
        return Ok(node);
    };
    // Changes that a mount has queued inside the directory affect only its times and totals. Those are not worth the
    // session of a mount that does not answer, because `find` also reads them for a directory that it skips.
    Box::pin(async {
        backend.scanner.ask_for(call, directory).await?;
        Ok(backend.scanner.scan(call, stat).await?.0)
    })
    .await
}

/// Converts a block from the old protocol's `BlockLocations` into a `v1::Block` of `size` bytes.
pub(in crate::gateway) fn block(located: BlockLocations, size: u64) -> v1::Block {
    v1::Block {
        id: located.block_id,
        locations: located.locations,
        size,
        ticket: located.ticket,
        old_locations: located.old_locations,
        ..v1::Block::default()
    }
}

/// Streams the entries of a directory, page by page.
pub(super) async fn list(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::ListRequest,
) -> Result<BoxStream<v1::ListPage>, Failure> {
    let target = target_from_proto(request.target)?;
    let at = moment_from_proto(request.at);
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let since_ms = backend.settings.member_since_ms;
    let asked = (reader.clone(), target.clone());
    let find = move |view: &StateView<'_>| {
        let directory = directory_at(view, &asked.0, &asked.1, at)?.inode;
        check_existed(since_ms, view, directory, at)?;
        // Check for write leases here, before the first page. If recalling a lease fails, the client can still retry,
        // because the stream has not started.
        view.note_read(directory, None)?;
        Ok(directory)
    };
    let directory = backend.scanner.scan(call, find).await?;
    let v1::ListRequest {
        prefix, after, limit, ..
    } = request;
    let from = if after.is_empty() {
        prefix.clone()
    } else {
        name_behind(&after).max(prefix.clone())
    };
    let left = match limit {
        0 => usize::MAX,
        limit => limit as usize,
    };
    let read = move |view: &StateView<'_>, (from, left): (String, usize), size: usize| {
        // Rights may change between two pages.
        let look = reader.look(view)?;
        let visible = look.access.visible_in(view, directory, &target)??;
        let Page { children, mut next } = children_at(view, directory, &from, at, size.min(left))?;
        let mut nodes = Vec::with_capacity(children.len());
        let mut ended = false;
        let mut bytes = 0;
        for (name, mut entry) in children {
            if !name.starts_with(&prefix) {
                ended = true;
            } else if bytes >= PAGE_BYTES {
                next = Some(name);
                break;
            } else if let Some(visibility) = visible.visibility(&name, entry.is_directory()) {
                visible.redact(view, &name, &mut entry)?;
                let node = visible_node(view, &look, visibility, (directory, name), entry, at)?;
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

/// Returns the smallest name that sorts after `name`. It ends in U+0001, because names cannot contain NUL.
fn name_behind(name: &str) -> String {
    format!("{name}\u{1}")
}

/// Returns the entry at `target` with its directory and name. Fails if there is no such entry.
fn existing(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    at: Stamp,
    last_link: LastLink,
) -> Result<ResolvedHandle, ScanError> {
    let Dentry {
        directory,
        name,
        mut entry,
    } = place_at(view, demand, target, at, last_link)??;
    if entry.is_none() && target.path.names().next().is_none() {
        entry = entry_before_rename(view, demand, target.directory, at)?;
    }
    let entry = entry.ok_or_else(|| Refusal::not_found(format!("not found: {target}")))?;
    Ok(ResolvedHandle {
        directory,
        name,
        entry,
    })
}

/// Looks up an entry by path or, if `inode` is not 0, as a [`Handle`]. Returns the entry with its place, and its `Arrival`,
/// which tells when renames of directories brought the file to its current path.
pub(super) fn by_name_or_inode(
    view: &StateView<'_>,
    demand: Demand<'_>,
    target: &Target,
    inode: u64,
    at: Stamp,
    last_link: LastLink,
) -> Result<(ResolvedHandle, Arrival), ScanError> {
    if inode != 0 {
        let target = target.clone();
        let inode = InodeId(inode);
        return Ok((
            resolve(view, demand, &Handle { target, inode }, at)??,
            Arrival::default(),
        ));
    }
    let found = existing(view, demand, target, at, last_link)?;
    let arrival = if at == Stamp::PRESENT && found.entry.is_file() {
        arrival(view, found.directory)?
    } else {
        Arrival::default()
    };
    Ok((found, arrival))
}

pub(super) fn directory_at(
    view: &StateView<'_>,
    reader: &Reader,
    target: &Target,
    at: Stamp,
) -> Result<Entry, ScanError> {
    let look = reader.look(view)?;
    let entry = existing(view, look.demand(), target, at, LastLink::Follow)?.entry;
    if !entry.is_directory() {
        return Err(refusals::not_a_directory(target).into());
    }
    Ok(entry)
}

/// Converts an entry like `node`, but hides what the caller may not see. If a directory is visible only because it
/// leads to a path that the caller may read, only its name, inode, kind, mode and owner are shown.
pub(super) fn visible_node(
    view: &StateView<'_>,
    look: &ReadAccess,
    visibility: Visibility,
    place: (InodeId, String),
    entry: Entry,
    at: Stamp,
) -> Result<v1::Node, StorageError> {
    let node = node(view, look, place, entry, at)?;
    Ok(match visibility {
        Visibility::Whole => node,
        Visibility::Way => v1::Node {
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

/// Converts an entry into the `Node` that clients receive. A directory's totals and rules, such as its quota, are
/// included only when the present is read.
pub(super) fn node(
    view: &StateView<'_>,
    look: &ReadAccess,
    (directory, name): (InodeId, String),
    mut entry: Entry,
    at: Stamp,
) -> Result<v1::Node, StorageError> {
    look.access.hide_tags(view, (directory, &name), &mut entry)?;
    let (special, device) = special_to_proto(entry.attributes.special);
    let ctime = entry.ctime();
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
            lock if lock.is_default => lock.at(now(view, look.now_ms)?),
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
            let counters = view.counters()?;
            node.guards_acls = counters
                .guards_acls_from
                .is_some_and(|first| entry.inode >= first);
            let record = view.directory(entry.inode)?.filter(|_| at == Stamp::PRESENT);
            if let Some(record) = record {
                node.quotas = counters.uncounted_from.is_none().then_some(record.quotas);
                node.size = record.totals.bytes;
                node.files = record.totals.files;
                node.parent = record.parent.0;
                node.version_bytes = record.versions.bytes;
                node.version_files = record.versions.files;
                (node.mtime_ms, node.mtime_ns) = (record.mtime_ms, record.mtime_ns);
                node.links = record.subdirectories.map(|count| count + 2);
                node.ctime = Some(time_to_proto(if record.mtime_is_set {
                    ctime
                } else {
                    ctime.max(record.mtime())
                }));
                node.quota = Some(v1::Quota {
                    bytes: record.quota.bytes,
                    files: record.quota.files,
                });
                node.keeps_versions = record.keeps_versions;
                node.keep_ms = record.keep_ms;
                node.bucket_lock = record.object_lock.map(bucket_lock_to_proto);
            }
        }
    }
    Ok(node)
}
