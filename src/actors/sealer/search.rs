//! Finds the sealer's work in the replicated state.

use std::ops::Range;

use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::callers::tickets::{Operation, TicketOffice, ticket};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::state::UsedRun;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::is_away;
use crate::data_servers::messages::{DataServerReport, DataServerReports, Removal};
use crate::gateway::Locator;

/// The work of one search, counted in sealed blocks that it passes. A search takes well under a millisecond, because it
/// runs on Raft's thread.
const WORK: usize = 1 << 14;

/// The work of looking at a block that is not sealed. It limits a search to 128 such blocks.
const UNSEALED_WORK: usize = WORK / 128;

/// A written block, with its inline content or the running DataServers that have it.
#[derive(Debug)]
pub(crate) struct Reachable {
    pub block: Block,
    /// Whether `block` lists every DataServer that may have a replica or a shard.
    pub is_complete: bool,
}

/// What one search has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The written blocks without a checksum.
    pub unsealed: Vec<Reachable>,
    /// The blocks whose writes are open.
    pub open: Vec<Range<u64>>,
    /// The written blocks without a checksum that only old DataServers have.
    pub overwritable: Vec<u64>,
}

/// Looks at the first of `blocks`, and removes them from that range.
pub(super) fn search(
    view: &StateView<'_>,
    tickets: &TicketOffice,
    reports: &DataServerReports,
    blocks: &mut Range<u64>,
) -> Result<Found, StorageError> {
    let mut locator = Locator::new(view).with_tickets(tickets, &[Operation::Read]);
    let mut found = Found::default();
    let mut checksums = ChecksumReader::default();
    let mut work = 0;
    while !blocks.is_empty() && work < WORK {
        let block = BlockId(blocks.start);
        if checksums.of(view, block)?.is_some() {
            (blocks.start, work) = (block.0 + 1, work + 1);
            continue;
        }
        work += UNSEALED_WORK;
        let Some(used) = view.run_of(block)? else {
            let next = view.runs_within(blocks.clone(), 1)?.pop();
            blocks.start = next.map_or(blocks.end, |next| next.run.first.0);
            continue;
        };
        if !used.storage().is_stored() {
            blocks.start = blocks.end.min(used.run.first.0 + used.run.count);
            found.open.push(block.0..blocks.start);
            continue;
        }
        blocks.start += 1;
        if may_be_sealed(view, block)? {
            found
                .unsealed
                .push(reachable(view, &mut locator, reports, &used, block)?);
        } else {
            found.overwritable.push(block.0);
        }
    }
    Ok(found)
}

/// Returns whether `block` is written, and its content cannot change any more. An old client can overwrite a block in
/// place if only old DataServers have it.
pub(crate) fn may_be_sealed(view: &StateView<'_>, block: BlockId) -> Result<bool, StorageError> {
    let Some(used) = view.run_of(block)?.filter(|used| used.storage().is_stored()) else {
        return Ok(false);
    };
    for holder in replicas_of(view, &used.run, block)? {
        if view.server(holder)?.is_some_and(|server| server.assembles) {
            return Ok(true);
        }
    }
    Ok(view.content(block)?.is_some())
}

/// Locates `block` on the running DataServers. That includes replicas which its record does not list, because a repair
/// may have replaced the right ones while their DataServers were away.
pub(crate) fn reachable(
    view: &StateView<'_>,
    locator: &mut Locator<'_, '_>,
    reports: &DataServerReports,
    used: &UsedRun,
    block: BlockId,
) -> Result<Reachable, StorageError> {
    let recorded = replicas_of(view, &used.run, block)?;
    let may_have_replica =
        |it: &DataServerReport| it.blocks.contains(block.0) || it.just_gone.contains(block.0);
    let is_holder = |it: &&DataServerReport| recorded.contains(&it.server) || may_have_replica(it);
    let holders = Vec::from_iter(reports.listed().filter(|it| it.runs()).filter(is_holder));
    let servers = Vec::from_iter(holders.iter().map(|report| report.server));
    let content = view.content(block)?;
    // A repair or the coding may have spread a wrong replica, while the right ones are on DataServers that are away.
    // The state does not record the earlier places of a block that has moved.
    let is_coded = used.run.scheme.is_some();
    let has_moved = is_coded || used.run.placed(block).any(|it| !recorded.contains(&it));
    let is_missed = |it: &DataServerReport| {
        let may_have_had = has_moved || used.run.servers.contains(&it.server);
        // Only the shards of a coded block are asked. A leftover replica is deleted if it agrees with them.
        let is_not_asked = is_coded || !it.runs();
        is_away(it) && may_have_had || may_have_replica(it) && is_not_asked && !it.addr.is_empty()
    };
    let has_all_recorded = recorded.iter().all(|server| servers.contains(server));
    let is_complete = content.is_some() || has_all_recorded && !reports.listed().any(is_missed);
    let mut block = locator.at_servers(used, block, servers)?;
    block.content = content.unwrap_or_default().into();
    for addr in block.shards.iter_mut().flat_map(|shards| &mut shards.locations) {
        if !holders.iter().any(|report| report.addr == *addr) {
            addr.clear();
        }
    }
    Ok(Reachable { block, is_complete })
}

/// Returns the address of the DataServer that has made a copy, and what the copy must be. Returns `None` if no file
/// uses the block any more.
pub(super) fn copy_to_check(
    view: &StateView<'_>,
    tickets: &TicketOffice,
    Removal { server, block }: Removal,
) -> Result<Option<(String, Block)>, StorageError> {
    let crc32c = ChecksumReader::default().of(view, block)?;
    let (Some(used), Some(server), Some(_)) = (view.run_of(block)?, view.server(server)?, crc32c) else {
        return Ok(None);
    };
    let ticket = tickets.period().map(|period| {
        ticket(
            &[Operation::Read],
            block.0,
            period,
            &tickets.key(&server.id, period),
        )
    });
    let is_old = tickets.old_data_servers().contains(&server.id);
    let copy = Block {
        id: block.0,
        size: used.bytes_of(block),
        crc32c,
        ticket: ticket.unwrap_or_default().into(),
        old_locations: Vec::from_iter(is_old.then(|| server.addr.clone())),
        ..Block::default()
    };
    Ok(Some((server.addr, copy)))
}
