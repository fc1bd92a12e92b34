//! What both services for clients do with an allocation of blocks: they check its size, and say where its blocks go.

use std::fmt::Display;

use minfs_proto::dfs::BlockLocations;
use minfs_proto::refusals;
use minfs_proto::v1::Shards;
use minfs_security::tickets::Operation;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{BlockRun, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::StateView;

use super::backend::Backend;
use super::call::Call;
use super::locator::Locator;
use super::scanner::ScanError;
use super::status::Failure;
use crate::raft_node::messages::ProposeError;

/// Checks that a file may have `size` bytes. `file` names it in the message.
pub(super) fn check_size(size: u64, max: u64, file: &impl Display) -> Result<(), Refusal> {
    match size <= max {
        true => Ok(()),
        false => Err(refusals::beyond_largest_file(size, max, file).into()),
    }
}

/// Where the new blocks of an allocation of `size` bytes go.
pub(super) async fn locate_allocated(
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

/// Lets `list` locate the new blocks of an allocation. This node may be a follower whose state does not have the newest DataServers
/// yet; then it waits until it has them.
pub(super) async fn list_allocated<T: Send + 'static>(
    backend: &Backend,
    call: &Call,
    run: BlockRun,
    size: u64,
    list: impl Fn(&StateView<'_>, Locator<'_, '_>, &BlockRun) -> Result<T, ScanError> + Send + Sync + 'static,
) -> Result<T, Failure> {
    // The allocation is applied: a failure from here on must not say that nothing has changed.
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
    let (office, writer) = (backend.settings.tickets.clone(), call.asker.subject.clone());
    let located = backend.scanner.scan(call, move |view| {
        // A repeated request gets its first answer, also when the write has ended. Then nothing may be written any more.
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
