//! Handles `OfferBlocks`, with which a refused data directory hands over the blocks that its accepted clone lacks.
//!
//! Invariant: the caller gets tickets only for the DataServer with its own id, and only for blocks that files use and
//! that no running DataServers can deliver.

use minfs_proto::admin::{MAX_LOCATED, OfferBlocksRequest, OfferBlocksResponse};
use minfs_proto::cluster::cluster_id::is_later_epoch;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::Block;
use minfs_security::callers::tickets::{Operation, ticket};
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::judge::judge;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, Views};
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;

use super::copies::check_position;
use super::heartbeats::check_name;
use crate::gateway::backend::{Backend, check_complete};
use crate::gateway::call::Call;

use crate::gateway::status::Failure;

pub(crate) async fn offer_blocks(
    backend: &Backend,
    call: &Call,
    request: OfferBlocksRequest,
) -> Result<OfferBlocksResponse, Failure> {
    let OfferBlocksRequest {
        data_server: id,
        cluster_id,
        block_ids,
    } = request;
    check_name(call, &id)?;
    if call.is_from_old_client || block_ids.len() > MAX_LOCATED {
        let why = format!("a current DataServer can offer {MAX_LOCATED} blocks at once");
        return Err(Refusal::invalid_argument(why).into());
    }
    backend.confirm_leadership(call).await?;
    check_position(backend, call).await?;
    let own = backend.cluster_id(call).await;
    let is_of_this_epoch = own == cluster_id;
    if !is_of_this_epoch && !is_later_epoch(&own, &cluster_id) {
        return Err(Refusal::about_servers(format!(
            "the blocks belong to cluster {cluster_id}, and this is cluster {own}"
        ))
        .into());
    }
    let reports = backend.neighbours.registry.reports(call).await?;
    check_complete(&reports)?;
    let Some(receiver) = reports.named(&id).filter(|receiver| receiver.runs()) else {
        return Err(Refusal::about_servers(format!("no DataServer runs with the id {id}")).into());
    };
    let addr = receiver.addr.clone();
    let own_from = receiver.own_from;
    let replica_map = ReplicaMap::from(&reports);
    let office = backend.settings.tickets.clone();
    let select = move |view: &StateView<'_>| {
        let mut wanted = Vec::new();
        let mut checksums = ChecksumReader::default();
        for number in block_ids
            .into_iter()
            .map(BlockId)
            .filter(|number| number.is_valid())
        {
            let block = number.whole();
            let crc32c = checksums.of(view, block)?;
            // Without a checksum, only the epoch shows that the number means the same content.
            let is_same =
                own_from.is_some_and(|from| from <= block) && (crc32c.is_some() || is_of_this_epoch);
            if is_same && is_lost(view, &replica_map, block)? {
                let ticket = office
                    .period()
                    .map(|period| ticket(&[Operation::Write], number.0, period, &office.key(&id, period)));
                wanted.push(Block {
                    id: number.0,
                    locations: vec![addr.clone()],
                    ticket: ticket.unwrap_or_default().into(),
                    crc32c,
                    ..Block::default()
                });
            }
        }
        Ok(OfferBlocksResponse { wanted })
    };
    backend.scanner.scan_large(call, select).await
}

/// Returns whether a file uses `block`, and running DataServers cannot deliver it.
fn is_lost(view: &StateView<'_>, replica_map: &ReplicaMap, block: BlockId) -> Result<bool, StorageError> {
    let Some(used) = view.run_of(block)?.filter(|used| used.storage().is_stored()) else {
        return Ok(false);
    };
    let moved = view.moved_in(block, 1)?;
    let blocks = block.0..block.0 + 1;
    let mut views = Views::new(replica_map.sweep(blocks.clone()), &used.run, blocks, &moved);
    Ok(views.next().is_some_and(|found| {
        judge(replica_map, found, used.storage())
            .readable_form()
            .is_none()
    }))
}
