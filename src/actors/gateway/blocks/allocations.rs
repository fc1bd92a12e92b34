//! Helpers for allocating blocks, shared by the services for old and for current clients. They check the requested
//! size, and look up the DataServers that must receive the new blocks.

use std::fmt::Display;

use minfs_proto::dfs::BlockLocations;
use minfs_proto::errors::refusals;
use minfs_proto::v1::Shards;
use minfs_security::callers::tickets::Operation;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{BlockRun, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;

use super::locator::Locator;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;
use crate::raft_node::messages::ProposeError;

/// Refuses a file size above `max`. `file` is the name to use in the error message.
pub(crate) fn check_size(size: u64, max: u64, file: &impl Display) -> Result<(), Refusal> {
    if size > max {
        return Err(refusals::beyond_largest_file(size, max, file).into());
    }
    Ok(())
}

/// Returns the DataServers to which the client must write each new block, or its shards, for an allocation of `size`
/// bytes.
pub(crate) async fn locate_allocated(
    backend: &Backend,
    call: &Call,
    run: BlockRun,
    size: u64,
) -> Result<Vec<(BlockLocations, Option<Shards>)>, Failure> {
    let list = |view: &StateView<'_>, mut locator: Locator<'_, '_>, run: &BlockRun| {
        view.spend(run.count)?;
        run.blocks()
            .map(|block| {
                Ok((
                    locator.allocated(run, block)?,
                    locator.shards_to_write(run, block)?,
                ))
            })
            .collect()
    };
    list_allocated(backend, call, run, size, list).await
}

/// Calls `list` with a `Locator` to look up the new blocks of an allocation. A follower may not know the newest
/// DataServers yet. In that case this function first waits until the follower's state has caught up.
pub(crate) async fn list_allocated<T: Send + 'static>(
    backend: &Backend,
    call: &Call,
    run: BlockRun,
    size: u64,
    list: impl Fn(&StateView<'_>, Locator<'_, '_>, &BlockRun) -> Result<T, ScanError> + Send + Sync + 'static,
) -> Result<T, Failure> {
    // The allocation is already applied. So report any later failure as an unknown outcome, and not as a request that
    // changed nothing.
    let unknown = |failure: Failure| {
        let why = format!("the blocks are allocated, but their DataServers cannot be read: {failure}");
        Failure::Propose(ProposeError::Unknown(why))
    };
    let servers_known = backend.scanner.state.read(|view| {
        let mut locator = Locator::new(view);
        let mut servers = run.servers.iter();
        servers.try_fold(true, |all, &server| Ok(all && locator.server(server)?.is_some()))
    });
    if !servers_known.map_err(|error| unknown(error.into()))? {
        let raft_node = &backend.neighbours.raft_node;
        raft_node.await_read(call).await.map_err(unknown)?;
    }
    let office = backend.settings.tickets.clone();
    let writer = call.requester.subject.clone();
    let located = backend.scanner.scan(call, move |view| {
        // A retried request gets its original allocation, even if that write has ended since. In that case the tickets
        // must not allow writing.
        let open = match view.run(run.first)?.map(|used| used.write) {
            Some(WriteState::Open(open)) => Some(open.size),
            Some(WriteState::Written { .. }) => None,
            // A follower may not have applied the allocation yet.
            None => (run.first.0 >= view.counters()?.next_block).then_some(size),
        };
        let locator = match open {
            Some(size) => Locator::new(view).with_tickets_to_write(&office, size, &writer),
            None => Locator::new(view).with_tickets(&office, &[Operation::Read]),
        };
        list(view, locator, &run)
    });
    located.await.map_err(unknown)
}
