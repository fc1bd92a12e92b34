//! Handles `GetBlockSizes`, which tells a DataServer what the metadata say about its blocks: how many bytes of each
//! belong to a file, and the writer's checksum.

use minfs_proto::admin::block_size::State;
use minfs_proto::admin::{BlockSize, GetBlockSizesRequest, GetBlockSizesResponse, MAX_BLOCK_SIZES};
use minfs_proto::ids::BlockId;
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{ALL_OWN, Seal};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::reports::copies::check_epoch;
use crate::gateway::status::Failure;

/// How many blocks are looked up before the handler yields to the other tasks on its thread.
const BLOCKS_A_TURN: usize = 256;

/// Returns the size and the write status of each requested block.
///
/// The answer comes from this node's state, which may lag. A block may then be reported as still being written, and the
/// DataServer asks again later. A linearizable call instead waits for a read permit in that case. Finalized blocks need
/// no permit, because they never become open again.
pub(super) async fn block_sizes(
    backend: &Backend,
    call: &Call,
    request: GetBlockSizesRequest,
) -> Result<GetBlockSizesResponse, Failure> {
    let count = request.block_ids.len();
    if count > MAX_BLOCK_SIZES {
        let why = format!("a request can have {MAX_BLOCK_SIZES} blocks, has {count}");
        return Err(Refusal::invalid_argument(why).into());
    }
    check_epoch(backend, call).await?;
    let mut sizes = read(backend, &request).await?;
    if call.is_linearizable() && sizes.iter().any(|size| size.state() == State::Open) {
        backend.neighbours.raft_node.await_read(call).await?;
        sizes = read(backend, &request).await?;
    }
    Ok(GetBlockSizesResponse { sizes })
}

async fn read(backend: &Backend, request: &GetBlockSizesRequest) -> Result<Vec<BlockSize>, StorageError> {
    let mut own_from = ALL_OWN;
    if !request.data_server.is_empty() {
        let servers = backend.scanner.state.read(|view| view.servers())?;
        // A DataServer that is not registered yet may have any cluster's blocks.
        own_from = servers
            .iter()
            .find(|known| known.id == request.data_server)
            .and_then(|known| known.own_from);
    }
    let mut sizes = Vec::with_capacity(request.block_ids.len());
    for blocks in request.block_ids.chunks(BLOCKS_A_TURN) {
        sizes.extend(
            backend
                .scanner
                .state
                .read(|view| sizes_of(view, blocks, own_from))?,
        );
        tokio::task::yield_now().await;
    }
    Ok(sizes)
}

fn sizes_of(
    view: &StateView<'_>,
    blocks: &[u64],
    own_from: Option<BlockId>,
) -> Result<Vec<BlockSize>, StorageError> {
    let counters = view.counters()?;
    let mut checksums = ChecksumReader::default();
    let size_of = |&block: &u64| {
        let used = view.run_of(BlockId(block))?;
        let is_coded = used.as_ref().is_some_and(|used| used.run.scheme.is_some());
        let (state, bytes) = match used {
            Some(used) if used.storage().is_stored() => (State::Written, used.bytes_of(BlockId(block))),
            None if block < counters.next_block => (State::Unused, 0),
            Some(_) | None => (State::Open, 0),
        };
        let is_written = state == State::Written;
        let is_foreign = is_written && own_from.is_none_or(|from| block < from.0);
        let seal = checksums.seal_of(view, BlockId(block))?;
        let crc32c = seal.crc32c().filter(|_| is_written && !is_foreign);
        Ok(BlockSize {
            is_foreign,
            is_disputed: seal == Seal::Disputed,
            crc32c,
            inverted_crc32c: crc32c.map(|crc32c| !crc32c),
            state: state.into(),
            bytes,
            is_coded,
            is_immutable: is_written && counters.lock_clock.is_some(),
        })
    };
    blocks.iter().map(size_of).collect()
}
