//! Prepares blocks for a lower replication factor. `files` and `operators` call this module before they propose the new
//! factor.
//!
//! Applying a lower factor keeps the first replicas in each block's record, and drops the rest. Only the leader knows
//! from the block reports which replicas are readable, so it first moves those to the front of the record.
//! `minfs replicas --set` also reads the replicas before it sends its request.
//!
//! Invariants: a readable block stays readable. A version under object lock never loses a replica, not even when the
//! factor is lowered for a copy that shares its blocks.

use std::collections::BTreeSet;

use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, InodeId};
use minfs_state::domain::blocks::replication::runs_to_set;
use minfs_state::domain::command::{ClientOp, Refusal, UpkeepOp};
use minfs_state::domain::state::{BlockRun, Piece, Right, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::object_lock::{any_locked, now};
use minfs_state::domain::tree::walk::{LastLink, place_of};
use minfs_state::domain::upkeep::judge::judge;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::storage::tables::StateView;

use crate::gateway::backend::{Backend, check_complete};
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// The maximum number of records that one command writes.
const RECORDS: usize = 1024;

/// Prepares the files of each `SetReplicas` in `ops`, so that a lower replication factor keeps their readable replicas.
pub(crate) async fn prepare_files(backend: &Backend, call: &Call, ops: &[ClientOp]) -> Result<(), Failure> {
    let files = Vec::from_iter(ops.iter().filter_map(|op| match op {
        ClientOp::SetReplicas { target, replicas } => Some((target.clone(), *replicas)),
        _ => None,
    }));
    if files.is_empty() {
        return Ok(());
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let find = move |view: &StateView<'_>| {
        let look = reader.look(view)?;
        let mut runs = Vec::new();
        for (target, replicas) in files {
            let demand = look.access.to(Right::Administer);
            // Skip targets that are missing or forbidden. They are refused when the command is applied.
            if let Ok(place) = place_of(view, demand, &target, Stamp::PRESENT, LastLink::Follow)?
                && let Some(file) = place.entry
            {
                let found = runs_to_set(view, &file, replicas, true)?;
                runs.extend(found.into_iter().map(|run| (run, replicas)));
            }
        }
        Ok(runs)
    };
    prepare(backend, call, find).await
}

/// Moves the readable replicas to the front in each block run whose replication factor is about to be lowered. `find`
/// returns the block runs with their new factors. Only the leader can do this.
pub(crate) async fn prepare(
    backend: &Backend,
    call: &Call,
    find: impl FnOnce(&StateView<'_>) -> Result<Vec<(Piece, u32)>, ScanError> + Send + 'static,
) -> Result<(), Failure> {
    let reports = backend.neighbours.registry.reports(call).await?;
    let replica_map = ReplicaMap::from(&reports);
    let clock = backend.clock.clone();
    let scan = move |view: &StateView<'_>| {
        let mut lowered = BTreeSet::new();
        let mut placed = Vec::new();
        for (Piece { first, count }, replicas) in find(view)? {
            let Some(used) = view.run(first)?.filter(|used| used.run.replication > replicas) else {
                continue;
            };
            lowered.insert(first);
            if !used.storage().is_stored() || used.run.scheme.is_some() {
                continue;
            }
            let moved = view.moved_in(first, count)?;
            let mut blocks = replica_map.views(&used.run, &moved);
            while let Some((block, _)) = blocks.next_alike() {
                let order = judge(&replica_map, block, used.storage()).order_to_keep(replicas as usize);
                placed.extend(order.map(|servers| BlockRun {
                    first: block.block,
                    count: 1,
                    servers,
                    ..used.run
                }));
            }
        }
        check_unlocked(view, clock.unix_ms(), &lowered)?;
        Ok((!lowered.is_empty(), placed))
    };
    let (lowers, placed) = backend.scanner.scan_large(call, scan).await?;
    if lowers {
        backend.confirm_leadership(call).await?;
        check_complete(&reports)?;
    }
    for runs in placed.chunks(RECORDS).map(<[BlockRun]>::to_vec) {
        backend.propose(call, UpkeepOp::PlaceBlocks { runs }).await?;
    }
    Ok(())
}

/// Fails if a version under object lock uses one of the block runs in `lowered`, which are given by their first blocks.
/// A block run does not record which files use it, so this reads all locked versions.
fn check_unlocked(view: &StateView<'_>, now_ms: i64, lowered: &BTreeSet<BlockId>) -> Result<(), ScanError> {
    let mut shared = None;
    if !lowered.is_empty() {
        any_locked(view, now(view, now_ms)?, InodeId::ROOT, |version| {
            // `runs_to_set` returns the block runs whose replication factor differs from the given one. With the factor
            // 0, that is every block run of the version.
            let mut firsts = runs_to_set(view, version, 0, true)?
                .into_iter()
                .map(|run| run.first);
            shared = firsts.find(|first| lowered.contains(first));
            Ok(shared.is_some())
        })?;
    }
    shared.map_or(Ok(()), |block| {
        Err(Refusal::from(refusals::locked_blocks(block)).into())
    })
}
