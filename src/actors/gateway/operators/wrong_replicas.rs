//! Handles `DiscardReplica`, which removes a replica or shard whose bytes are wrong although its own checksums match.
//!
//! Only a client that reads all replicas of a file, such as `minfs fsck --deep`, can detect this. The leader orders the
//! deletion in its answer to the DataServer's next heartbeat. The scheduler then repairs the block as after any other
//! loss.
//!
//! Invariant: a readable block stays readable without the discarded replicas.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_proto::admin::{DiscardReplicaRequest, DiscardReplicaResponse};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::command::Refusal;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::judge::{ReplicaState, judge};
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, Views};

use crate::data_servers::messages::DataServerCommand;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

/// How long a discarded replica is remembered. A deletion that was not sent within this time is dropped, because the
/// other replicas may be gone by then. During this time the replica also does not count as good, although block reports
/// may still list it.
const LASTS: Duration = Duration::from_secs(30);

/// The maximum number of discarded replicas that are remembered at once.
const MAX_DISCARDED: usize = 4096;

struct Discarded {
    server: ServerId,
    /// The id of the DataServer `server`.
    id: String,
    /// The block, or the shard.
    block: BlockId,
    at: Instant,
    is_ordered: bool,
}

/// The replicas that this leader has discarded lately.
#[derive(Default)]
pub(in crate::gateway) struct WrongReplicas(Mutex<Vec<Discarded>>);

impl WrongReplicas {
    fn recent(&self) -> MutexGuard<'_, Vec<Discarded>> {
        // No code panics while it holds this lock, so poisoning can be ignored.
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|it| it.at.elapsed() < LASTS);
        all
    }

    /// Returns the orders to delete discarded replicas that have not been sent to the DataServer `id` yet, and marks
    /// them as sent.
    pub fn orders_for(&self, id: &str) -> Vec<DataServerCommand> {
        let mut orders = Vec::new();
        for discarded in self
            .recent()
            .iter_mut()
            .filter(|it| it.id == id && !it.is_ordered)
        {
            discarded.is_ordered = true;
            orders.push(DataServerCommand::Delete(discarded.block));
        }
        orders
    }
}

pub(super) async fn discard_replica(
    backend: &Backend,
    call: &Call,
    DiscardReplicaRequest {
        block_id,
        data_server,
    }: DiscardReplicaRequest,
) -> Result<DiscardReplicaResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    super::check_complete(&reports)?;
    let (block, whole) = (BlockId(block_id), BlockId(block_id).whole());
    let (used, moved) =
        (backend.scanner.state).read(|view| Ok((view.run_of(whole)?, view.moved_in(whole, 1)?)))?;
    let Some((used, holder)) = used.zip(reports.named(&data_server)) else {
        return Err(Refusal::not_found(format!("no block {block} on a DataServer {data_server}")).into());
    };
    let (replica_map, blocks) = (ReplicaMap::from(&reports), whole.0..whole.0 + 1);
    let mut views = Views::new(replica_map.sweep(blocks.clone()), &used.run, blocks, &moved);
    let mut discarded = backend.wrong_replicas.recent();
    let is_gone = |server| {
        server == holder.server
            || discarded
                .iter()
                .any(|it| it.server == server && it.block.whole() == whole)
    };
    let stays_readable = views.next().is_some_and(|view| {
        let good = judge(&replica_map, view, used.storage()).with(ReplicaState::Good);
        good.filter(|server| !is_gone(*server)).count() >= view.needed()
    });
    if !stays_readable {
        let why =
            format!("block {whole} has too few good replicas or shards beside the one on {data_server}");
        return Err(Refusal::about_servers(why).into());
    }
    if discarded.len() >= MAX_DISCARDED {
        return Err(Failure::TooManyRequests);
    }
    log::warn!(
        "block {block} has wrong bytes on DataServer {}: it is deleted there, and repaired",
        holder.id
    );
    discarded.push(Discarded {
        server: holder.server,
        id: holder.id.clone(),
        block,
        at: Instant::now(),
        is_ordered: false,
    });
    Ok(DiscardReplicaResponse {})
}
