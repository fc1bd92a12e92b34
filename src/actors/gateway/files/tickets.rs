//! Renews the ticket for a block, so that a long transfer can continue. The caller's rights are checked again.

use minfs_proto::dfs::BlockLocations;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_proto::objects::object_keys::VERSION_MOMENTS;
use minfs_proto::v1;
use minfs_security::callers::tickets::{Operation, TicketOffice};
use minfs_state::domain::blocks::extents::names_block;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::command::{Handle, Refusal, Target};
use minfs_state::domain::history::resolve::place_at;
use minfs_state::domain::names::inodes::resolve;
use minfs_state::domain::state::{Entry, OpenWrite, Right, Stamp, WriteState};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{Dentry, LastLink, place_of};
use minfs_state::encoding::{moment_from_proto, target_from_proto};
use minfs_state::storage::tables::StateView;

use super::reads;
use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::{Locator, NO_DATA_SERVER};
use crate::gateway::call::Call;
use crate::gateway::rights::Reader;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Returns `block` with a new ticket. The caller must present a ticket that was valid recently, and must still have the
/// right to access the file. Renewal works even if the file has been replaced meanwhile.
pub(super) async fn renew_ticket(
    backend: &Backend,
    call: &Call,
    block: v1::Block,
) -> Result<v1::Block, Failure> {
    backend.neighbours.raft_node.await_read(call).await?;
    let file = block.file.clone();
    let file = file.map(|file| target_from_proto(Some(file))).transpose()?;
    let office = backend.settings.tickets.clone();
    let reader = call.reader(&backend.clock);
    let id = block.id;
    let size = block.size;
    let renewed = backend.scanner.scan(call, move |view| {
        renewed(view, &office, &reader, &block, file.as_ref())
    });
    match renewed.await? {
        Some(renewed) => Ok(reads::block(renewed, size)),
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
    let own = (id.is_patched() || used.run.scheme.is_some()).then_some(NO_DATA_SERVER);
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
            let place = if block.inode != 0 {
                let target = target.clone();
                let inode = InodeId(block.inode);
                resolve(view, look.demand(), &Handle { target, inode }, at)?.map(Dentry::from)
            } else if VERSION_MOMENTS.contains(&at.0) {
                place_at(view, look.demand(), target, at, LastLink::Follow)?
            } else {
                place_of(view, look.demand(), target, at, LastLink::Follow)?.map_err(Refusal::from)
            };
            if !has_had(view, &place?, id)? {
                return Ok(None);
            }
            // Blocks of a finalized write never change, so the new ticket only allows reading.
            None
        }
    };
    let mut locator = match may_write {
        Some(size) => Locator::new(view).with_tickets_to_write(office, size, &reader.subject),
        None => Locator::new(view).with_tickets(office, &[Operation::Read]),
    };
    Ok(Some(locator.block(&used, id)?))
}

/// Returns whether the current or any earlier version of the file at `place` contains `block`.
fn has_had(view: &StateView<'_>, place: &Dentry, block: BlockId) -> Result<bool, ScanError> {
    let has = |entry: &Entry| names_block(view, entry, block);
    if place.entry.as_ref().map_or(Ok(false), has)? {
        return Ok(true);
    }
    // Search the newest versions first, because a transfer usually reads a version that was replaced just now.
    let mut until = Stamp::PRESENT;
    while let Some(past) = view.past_before(place.directory, &place.name, until)? {
        if has(&past.entry)? {
            return Ok(true);
        }
        until = past.until.before();
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use minfs_state::domain::command::{AllocationPlan, Outcome};
    use minfs_state::storage::tables::meter::ReadBudget;

    use super::*;
    use crate::testing::{TestState, allocate, create, delete, finalize, register_data_server};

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
            scheme: None,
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
