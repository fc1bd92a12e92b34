//! Finds the sealer's work in the replicated state.

use std::ops::Range;

use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::tickets::{Operation, TicketOffice, ticket};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::blocks::replicas::replicas_of;
use minfs_state::domain::state::{ServerStatus, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use crate::data_servers::messages::Removal;
use crate::gateway::Locator;

/// The work of one search, counted in sealed blocks that it passes. A search takes well under a millisecond, because it
/// runs on Raft's thread.
const WORK: usize = 1 << 14;

/// The work of looking at a block that is not sealed. It limits a search to 128 such blocks.
const UNSEALED_WORK: usize = WORK / 128;

/// What one search has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The written blocks without a checksum, with their inline content or their locations.
    pub unsealed: Vec<Block>,
    /// The blocks whose writes are open.
    pub open: Vec<Range<u64>>,
    /// The written blocks without a checksum whose DataServers need not be asked now.
    pub out_of_reach: Vec<u64>,
}

/// Looks at the first of `blocks`, and removes them from that range.
pub(super) fn search(
    view: &StateView<'_>,
    tickets: &TicketOffice,
    blocks: &mut Range<u64>,
) -> Result<Found, StorageError> {
    let mut locator = Locator::new(view).with_tickets(tickets, &[Operation::Read]);
    let (mut found, mut checksums, mut work) = (Found::default(), ChecksumReader::default(), 0);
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
        if let Some(content) = view.content(block)? {
            found.unsealed.push(Block {
                id: block.0,
                content: content.into(),
                ..Block::default()
            });
        } else if reach(view, &mut locator, &used, block)? == Reach::All {
            found.unsealed.push(locator.with_shards(&used, block)?);
        } else {
            found.out_of_reach.push(block.0);
        }
    }
    Ok(found)
}

/// The state of the DataServers of a block that is not sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// All of them can be asked.
    All,
    /// One of them is not healthy.
    NotNow,
    /// All of them are old, and let old clients overwrite the block in place. So it must not be sealed.
    OnlyOld,
}

pub(super) fn reach(
    view: &StateView<'_>,
    locator: &mut Locator<'_, '_>,
    used: &UsedRun,
    block: BlockId,
) -> Result<Reach, StorageError> {
    let (mut is_final, mut are_healthy) = (false, true);
    for holder in replicas_of(view, &used.run, block)? {
        let server = locator.server(holder)?;
        is_final |= server.as_ref().is_some_and(|server| server.assembles);
        are_healthy &= server.is_some_and(|server| server.status == ServerStatus::Healthy);
    }
    Ok(match (is_final, are_healthy) {
        (false, _) => Reach::OnlyOld,
        (true, false) => Reach::NotNow,
        (true, true) => Reach::All,
    })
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
