//! Handles `GetBlockSizes`, which tells a DataServer how many bytes of each block belong to a file. The DataServer then
//! removes any further bytes.

use minfs_proto::admin::block_size::State;
use minfs_proto::admin::{BlockSize, GetBlockSizesRequest, GetBlockSizesResponse, MAX_BLOCK_SIZES};
use minfs_proto::ids::BlockId;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::copies::check_position;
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
    check_position(backend, call).await?;
    let mut sizes = read(backend, &request.block_ids).await?;
    if call.is_linearizable() && sizes.iter().any(|size| size.state() == State::Open) {
        backend.neighbours.raft_node.await_read(call).await?;
        sizes = read(backend, &request.block_ids).await?;
    }
    Ok(GetBlockSizesResponse { sizes })
}

async fn read(backend: &Backend, blocks: &[u64]) -> Result<Vec<BlockSize>, StorageError> {
    let mut sizes = Vec::with_capacity(blocks.len());
    for blocks in blocks.chunks(BLOCKS_A_TURN) {
        sizes.extend(backend.scanner.state.read(|view| sizes_of(view, blocks))?);
        tokio::task::yield_now().await;
    }
    Ok(sizes)
}

fn sizes_of(view: &StateView<'_>, blocks: &[u64]) -> Result<Vec<BlockSize>, StorageError> {
    let counters = view.counters()?;
    let size_of = |&block: &u64| {
        let used = view.run_of(BlockId(block))?;
        let is_coded = used.as_ref().is_some_and(|used| used.run.scheme.is_some());
        let (state, bytes) = match used {
            Some(used) if used.storage().is_stored() => (State::Written, used.bytes_of(BlockId(block))),
            None if block < counters.next_block => (State::Unused, 0),
            Some(_) | None => (State::Open, 0),
        };
        Ok(BlockSize {
            state: state.into(),
            bytes,
            is_coded,
            is_immutable: state == State::Written && counters.lock_clock.is_some(),
        })
    };
    blocks.iter().map(size_of).collect()
}
