//! Handles the requests of old clients to create, delete, stat and list files and directories.
//!
//! Each change is one Raft proposal. A request that is invalid regardless of the state is refused here, so that it
//! costs no log entry. All other checks happen when the command is applied. By default, reads are linearizable: they
//! wait for a permit from the Raft node, and then use this node's own state.

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::{
    CreateNodeRequest, DeleteNodeRequest, FileType, GetNodeInfoRequest, ListDirectoryRequest, ReplicaData,
    SimpleResponse, StatInfo,
};
use minfs_proto::errors::refusals;
use minfs_proto::path::CleanPath;
use minfs_state::domain::access::rights::Visibility;
use minfs_state::domain::command::{AttributeChange, ClientOp, NewKind, Outcome, Refusal};
use minfs_state::domain::state::{Entry, EntryKind, Stamp};
use minfs_state::domain::tree::walk::{LastLink, find, with_totals};
use minfs_state::storage::tables::StateView;
use minfs_state::storage::tables::view::{FileSummary, Listed};

use super::old_clients::old_port;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::Locator;
use crate::gateway::call::Call;
use crate::gateway::rights::ReadAccess;
use crate::gateway::scanner::{ScanError, entry_at};
use crate::gateway::status::{Failure, success};

/// The protobuf numbers of the fields that this file encodes by hand.
const STAT_INFO: u32 = 1;
const NODES: u32 = 1;
const REPLICA_DATA: u32 = 5;

/// Creates a file or a directory.
pub(super) async fn create(
    backend: &Backend,
    call: &Call,
    request: CreateNodeRequest,
) -> Result<SimpleResponse, Failure> {
    let path = CleanPath::parse(&request.path)?;
    let op = ClientOp::Create {
        kind: new_kind(request.r#type, &path)?,
        target: path.into(),
        attributes: AttributeChange::default(),
    };
    match backend.propose(call, op).await? {
        Outcome::Created { .. } => Ok(success()),
        other => Err(Failure::reused_request_id(&other)),
    }
}

/// Deletes a file or a directory.
pub(super) async fn delete(
    backend: &Backend,
    call: &Call,
    request: DeleteNodeRequest,
) -> Result<SimpleResponse, Failure> {
    let path = CleanPath::parse(&request.path)?;
    if path.is_root() {
        return Err(Refusal::invalid_argument("the root cannot be deleted: /").into());
    }
    let recursive = request.recursive;
    let target = path.into();
    let op = ClientOp::Delete { target, recursive };
    match backend.propose(call, op).await? {
        Outcome::Deleted => Ok(success()),
        other => Err(Failure::reused_request_id(&other)),
    }
}

/// Returns the attributes of a file or directory, and the locations of a file's replicas, as an encoded
/// `GetNodeInfoResponse`.
pub(super) async fn stat(
    backend: &Backend,
    call: &Call,
    request: GetNodeInfoRequest,
) -> Result<Encoded, Failure> {
    let path = CleanPath::parse(&request.path)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let old_port = old_port(backend, call);
    let empty = backend.answer(call);
    let scan = backend.scanner.scan(call, move |view| {
        let locator = Locator::new(view).for_old_port(old_port.as_deref());
        stat_with_replicas(view, &reader.look(view)?, &path, locator, empty.sibling())
    });
    scan.await
}

/// Returns the attributes of a directory's children, in byte order of their names, as an encoded
/// `ListDirectoryResponse`.
pub(super) async fn list(
    backend: &Backend,
    call: &Call,
    request: ListDirectoryRequest,
) -> Result<Encoded, Failure> {
    let path = CleanPath::parse(&request.path)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let empty = backend.answer(call);
    let scan = backend.scanner.scan(call, move |view| {
        children(view, &reader.look(view)?, &path, empty.sibling())
    });
    scan.await
}

/// Returns the kind of entry that a `CreateNode` request asks for. `Unknown` means a file, as it did in the earlier Go
/// server.
fn new_kind(kind: i32, path: &CleanPath) -> Result<NewKind, Refusal> {
    match FileType::try_from(kind) {
        Ok(FileType::Directory) => Ok(NewKind::Directory),
        Ok(FileType::File | FileType::Unknown) => Ok(NewKind::File),
        Ok(FileType::Volume) => Err(Refusal::invalid_argument(format!(
            "a volume cannot be created: {path}"
        ))),
        Err(_) => Err(Refusal::invalid_argument(format!(
            "no file type has number {kind}: {path}"
        ))),
    }
}

fn stat_with_replicas(
    view: &StateView<'_>,
    look: &ReadAccess,
    path: &CleanPath,
    mut locator: Locator<'_, '_>,
    mut info: Encoded,
) -> Result<Encoded, ScanError> {
    let entry = entry_at(view, look.demand(), path)?;
    let visibility = look.access.visibility_of(view, &entry)?;
    info.merge(&stat_info(
        path.to_string(),
        &entry,
        visibility.unwrap_or(Visibility::Way),
    ))?;
    locator.each_block(&entry, &mut info, |info, _, block| {
        for ds_node in block.locations {
            let id = block.block_id.to_string();
            let path = format!("{}.dat", block.block_id);
            info.push(REPLICA_DATA, &ReplicaData { id, ds_node, path })?;
        }
        Ok(())
    })?;
    Ok(info.nested(STAT_INFO)?)
}

/// An entry's attributes, without its replicas.
fn stat_info(path: String, entry: &Entry, visibility: Visibility) -> StatInfo {
    let (kind, md5) = match &entry.kind {
        EntryKind::Directory => (FileType::Directory, String::new()),
        EntryKind::File { checksums, .. } => (FileType::File, checksums.md5.clone()),
        EntryKind::Symlink { .. } => (FileType::Unknown, String::new()),
    };
    StatInfo {
        path,
        size: match visibility {
            Visibility::Whole => i64::try_from(entry.size).unwrap_or(i64::MAX),
            Visibility::Way => 0,
        },
        mtime: entry.mtime_ms,
        r#type: kind.into(),
        replica_data: Vec::new(),
        md5,
    }
}

fn children(
    view: &StateView<'_>,
    look: &ReadAccess,
    path: &CleanPath,
    mut nodes: Encoded,
) -> Result<Encoded, ScanError> {
    let directory = entry_at(view, look.demand(), path)?;
    if !directory.is_directory() {
        return Err(refusals::not_a_directory(path).into());
    }

    let visible = look.access.visible_in(view, directory.inode, path)??;
    for child in view.short_list(directory.inode)? {
        // Each child in the answer contains the directory's path, so a long path counts as more work.
        view.spend(2 + path.as_str().len() as u64 / 128)?;
        let (name, child) = child?;
        let is_directory = matches!(&child, Listed::Other(entry) if entry.is_directory());
        let Some(visibility) = visible.visibility(name, is_directory) else {
            continue;
        };
        let info = |entry: Entry| stat_info(path.child_text(name), &entry, visibility);
        let node = match child {
            Listed::File(FileSummary { size, mtime_ms, md5 }) => Some(StatInfo {
                path: path.child_text(name),
                size: i64::try_from(size).unwrap_or(i64::MAX),
                mtime: mtime_ms,
                r#type: FileType::File.into(),
                replica_data: Vec::new(),
                md5,
            }),
            Listed::Other(entry) if is_directory => Some(info(with_totals(view, *entry)?)),
            // Old clients do not support symbolic links, so list a link with the attributes of its target. Leave out a
            // dangling link, which they could not read.
            Listed::Other(_) => {
                let target = path.child(name).into();
                let found = find(view, look.demand(), &target, Stamp::PRESENT, LastLink::Follow)?;
                found.unwrap_or(None).map(info)
            }
        };
        node.map_or(Ok(()), |node| nodes.push(NODES, &node))?;
    }
    Ok(nodes)
}
