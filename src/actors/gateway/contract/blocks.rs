//! Handles `GetBlockLocations` and `FinalizeWrite`, with which old clients locate blocks, allocate blocks and finish a
//! write.
//!
//! In the old protocol, `GetBlockLocations` serves both reads and writes. It returns the file's existing blocks if the
//! requested size is 0 or equals the file's size. Otherwise it allocates new blocks.

use std::time::Duration;

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::{
    FinalizeWriteRequest, GetBlockLocationsRequest, GetBlockLocationsResponse, SimpleResponse,
};
use minfs_proto::errors::refusals;
use minfs_proto::ids::BlockId;
use minfs_proto::path::CleanPath;
use minfs_proto::v1;
use minfs_security::callers::tickets::Operation;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::command::{ClientOp, Outcome, Refusal, Target};
use minfs_state::domain::state::{BlockRun, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, find};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::encoding::{digest_by, operation_from_proto};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use tokio::time::timeout;

use super::old_clients::{self, old_port};
use super::overwrites;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::allocations::{check_size, list_allocated};
use crate::gateway::blocks::locator::{Locator, check_served, expect_blocks};
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::{Failure, success};

/// How long a follower waits for the leader's answer, which lists the reported replicas first. After this time the
/// follower answers itself, with the replicas in their recorded order.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// A follower asks the leader only if the answer has at most this many bytes. Old clients reject larger answers anyway.
const ASKED_BYTES: usize = 4 << 20;

/// The protobuf field number of `block_locations`.
const BLOCK_LOCATIONS: u32 = 2;

/// The approximate size of one replica in an answer, in bytes.
const REPLICA_BYTES: u64 = 24;

/// Returns the blocks of a file, or allocates new blocks. The result is an encoded `GetBlockLocationsResponse`.
pub(super) async fn locate_or_allocate(
    backend: &Backend,
    call: &Call,
    request: GetBlockLocationsRequest,
) -> Result<Encoded, Failure> {
    let path = CleanPath::parse(&request.path)?;
    let size = allowed_size(request.size, backend.settings.max_file_size, &path)?;
    if request.staged && size == 0 {
        let why = format!("a staged write needs a size of more than 0 bytes: {path}");
        return Err(Refusal::invalid_argument(why).into());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let allocation = ClientOp::Allocate {
        target: path.clone().into(),
        size,
        before: 0,
        plan: None, // the leader adds it
        staged: request.staged,
        wishes: Default::default(),
        block_checksums: Vec::new(),
    };
    if let Some(id) = call.request_id()? {
        // A retried allocation gets its original answer, even if a new allocation would fail at this point.
        if let Some(first) = backend.scanner.state.read(|view| view.request(&id))? {
            return allocated(
                backend,
                call,
                first.answer(digest_by(&call.requester.subject, &allocation.into()))?,
                size,
            )
            .await;
        }
    }
    if !request.staged
        && let Some(blocks) = even_blocks(backend, call, &path, size).await?
    {
        return Ok(blocks);
    }
    // Check first that the answer will fit in memory, so that no blocks are allocated that the client never learns
    // about.
    let replicas = size
        .div_ceil(backend.settings.block_size)
        .saturating_mul(backend.settings.replication.into());
    backend
        .answer(call)
        .expect(replicas.saturating_mul(REPLICA_BYTES))?;
    let outcome = backend.propose(call, allocation).await?;
    allocated(backend, call, outcome, size).await
}

/// Ends a write: the allocated blocks become the file's content.
pub(super) async fn finalize(
    backend: &Backend,
    call: &Call,
    request: FinalizeWriteRequest,
) -> Result<SimpleResponse, Failure> {
    let op = finalization(request)?;
    overwrites::check(backend, call, &op).await?;
    match backend.propose(call, op).await? {
        Outcome::Finalized { .. } => Ok(success()),
        other => Err(Failure::reused_request_id(&other)),
    }
}

fn allowed_size(size: i64, max: u64, path: &CleanPath) -> Result<u64, Refusal> {
    let size = u64::try_from(size)
        .map_err(|_| Refusal::invalid_argument(format!("size {size} is negative: {path}")))?;
    check_size(size, max, path).map(|()| size)
}

/// Works like [`existing_blocks`], but first aligns a multipart object whose blocks differ in size.
async fn even_blocks(
    backend: &Backend,
    call: &Call,
    path: &CleanPath,
    size: u64,
) -> Result<Option<Encoded>, Failure> {
    let uneven = || Refusal::from(refusals::uneven_blocks(path));
    loop {
        // A caller gets this refusal only if it may read the file.
        match existing_blocks(backend, call, path.clone(), size).await {
            Err(Failure::Refused(refusal)) if refusal == uneven() => (),
            answer => return answer,
        }
        let target = Target::from(path.clone());
        if backend.scanner.state.read(|view| stays_uneven(view, &target))? {
            return Err(uneven().into());
        }
        // The server makes this change, because the reader may lack the right to write. The deadline ends the loop.
        let own = Call::within(call.deadline);
        backend
            .recaller
            .propose(&own, &ClientOp::Align { target }.into())
            .await?;
        backend.neighbours.raft_node.await_confirmed(call, true).await?;
    }
}

/// Returns whether only a rewrite can make the file readable for old clients.
fn stays_uneven(view: &StateView<'_>, target: &Target) -> Result<bool, StorageError> {
    let Ok(Some(entry)) = find(view, Demand::UNCHECKED, target, Stamp::PRESENT, LastLink::Follow)? else {
        return Ok(false);
    };
    let can_align = entry.can_be_aligned() && !Locator::new(view).assemblers(BlockId::default())?.is_empty();
    Ok(entry.is_uneven() && !can_align)
}

/// Returns the file's existing blocks, or `None` if a request for `size` bytes must allocate new blocks.
async fn existing_blocks(
    backend: &Backend,
    call: &Call,
    path: CleanPath,
    size: u64,
) -> Result<Option<Encoded>, Failure> {
    // Only the leader has the DataServers' block reports.
    let reports = backend.neighbours.registry.reports(call).await.ok();
    let is_leader = reports.is_some();
    let replica_map = reports
        .map(|reports| ReplicaMap::from(&reports))
        .unwrap_or_default();
    let wanted = path.clone();
    let reader = call.reader(&backend.clock);
    let office = backend.settings.tickets.clone();
    let old_port = old_port(backend, call);
    let empty = backend.answer(call);
    let found = backend.scanner.scan(call, move |view| {
        let look = reader.look(view)?;
        let locator = Locator::with_reports(view, &replica_map).with_tickets(&office, &[Operation::Read]);
        let locator = locator.for_old_port(old_port.as_deref());
        blocks_of_size(view, look.demand(), locator, &wanted, size, empty.sibling())
    });
    let Some((blocks, has_blocks)) = found.await? else {
        return Ok(None);
    };
    if !is_leader
        && has_blocks
        && blocks.bytes() <= ASKED_BYTES
        && let Some(located) = located_by_leader(backend, call, &path).await
    {
        return old_clients::encode(backend, call, located).map(Some);
    }
    Ok(Some(blocks))
}

/// Asks the leader for the blocks of a file. The leader can list the best replicas first, because only it has the block
/// reports.
async fn located_by_leader(
    backend: &Backend,
    call: &Call,
    path: &CleanPath,
) -> Option<GetBlockLocationsResponse> {
    let leader = backend.leadership.other_leader(call).ok()??;
    // Ask with size 0, which never allocates. The client's size would allocate if the file's size has changed
    // meanwhile.
    let request = GetBlockLocationsRequest {
        path: path.to_string(),
        size: 0,
        staged: false,
    };
    let located = backend
        .leadership
        .forward(call, leader, request, |mut client, request| async move {
            client.get_block_locations(request).await
        });
    timeout(LEADER_TIMEOUT, located).await.ok()?.ok()
}

/// Encodes the blocks of the file at `path`, provided that `size` is 0 or equals the file's size. The returned flag is
/// true if the file has at least one block.
fn blocks_of_size(
    view: &StateView<'_>,
    demand: Demand<'_>,
    mut locator: Locator<'_, '_>,
    path: &CleanPath,
    size: u64,
    mut answer: Encoded,
) -> Result<Option<(Encoded, bool)>, ScanError> {
    let entry = match find(
        view,
        demand,
        &path.clone().into(),
        Stamp::PRESENT,
        LastLink::Follow,
    )?? {
        None if size == 0 => return Err(Refusal::not_found(format!("not found: {path}")).into()),
        None => return Ok(None),
        Some(entry) if entry.is_directory() => {
            return Err(refusals::is_a_directory(path).into());
        }
        Some(entry) if size == 0 || size == entry.size => entry,
        Some(_) => return Ok(None),
    };
    if entry.is_uneven() {
        return Err(refusals::uneven_blocks(path).into());
    }
    let replication = locator.each_block(&entry, &mut answer, |answer, used, block| {
        check_served(used, &block.locations, path)?;
        Ok(answer.push(BLOCK_LOCATIONS, &block)?)
    })?;
    let has_blocks = answer.bytes() > 0;
    answer.merge(&GetBlockLocationsResponse {
        inode: entry.inode.0,
        block_locations: Vec::new(),
        replication,
    })?;
    Ok(Some((answer, has_blocks)))
}

/// Builds the answer that lists the new blocks, after an allocation of `size` bytes has been applied.
async fn allocated(backend: &Backend, call: &Call, outcome: Outcome, size: u64) -> Result<Encoded, Failure> {
    let Outcome::Allocated { inode, blocks } = outcome else {
        return Err(Failure::reused_request_id(&outcome));
    };
    let old_port = old_port(backend, call);
    let empty = backend.answer(call);
    let list = move |view: &StateView<'_>, locator: Locator<'_, '_>, run: &BlockRun| {
        let mut locator = locator.for_old_port(old_port.as_deref());
        let mut answer = empty.sibling();
        expect_blocks(view, &answer, std::iter::once(0..run.count), u64::MAX)?;
        for block in run.blocks() {
            answer.push(BLOCK_LOCATIONS, &locator.allocated(run, block)?)?;
        }
        answer.merge(&GetBlockLocationsResponse {
            inode: inode.0,
            block_locations: Vec::new(),
            replication: run.replication,
        })?;
        Ok(answer)
    };
    list_allocated(backend, call, blocks, size, list).await
}

/// The operation that a `FinalizeWrite` asks for.
fn finalization(request: FinalizeWriteRequest) -> Result<ClientOp, Failure> {
    let path = CleanPath::parse(&request.path)?;
    let size = u64::try_from(request.size)
        .map_err(|_| Refusal::invalid_argument(format!("size {} is negative: {path}", request.size)))?;
    let finalize = v1::Finalize {
        target: Some(path.as_str().into()),
        inode: request.inode,
        size,
        md5: request.md5,
        first_block: request.staged_block,
        ..v1::Finalize::default()
    };
    let operation = Some(v1::operation::Operation::Finalize(finalize));
    Ok(operation_from_proto(v1::Operation { operation })?)
}
