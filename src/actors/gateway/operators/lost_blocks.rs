//! Handles `PlaceLostBlocks`, a step in restoring content from a backup. It finds the blocks of the backup that the
//! cluster has lost, and assigns them to DataServers to which the caller can write them.
//!
//! An erasure-coded block stays coded if there are enough DataServers for its scheme and the caller can write shards.
//! Otherwise it gets replicas.
//!
//! Invariants: a block that running DataServers can still serve is never reassigned. Neither is a block that the backup
//! lacks, because its record must keep pointing to the DataServers that may come back with it.

use std::ops::Range;

use minfs_proto::admin::{
    MAX_LOCATED, MAX_PLACED, PlaceLostBlocksRequest, PlaceLostBlocksResponse, StoredBlocks,
};
use minfs_proto::cluster::cluster_id::without_epoch;
use minfs_proto::errors::refusals;
use minfs_proto::ids::{BlockId, PATCHED_FROM, ServerId};
use minfs_state::domain::blocks::placement::{Replicas, plan};
use minfs_state::domain::command::{Refusal, UpkeepOp};
use minfs_state::domain::state::{BlockRun, Storage, UsedRun};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::judge::judge;
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, ReportedServer};
use minfs_state::storage::tables::StateView;

use crate::data_servers::messages::DataServerReports;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::Failure;

/// Roughly how many records one command writes. Applying this many takes a few milliseconds.
const RECORDS: u64 = 1024;

pub(super) async fn place_lost_blocks(
    backend: &Backend,
    call: &Call,
    request: PlaceLostBlocksRequest,
) -> Result<PlaceLostBlocksResponse, Failure> {
    let PlaceLostBlocksRequest {
        cluster_id,
        blocks,
        takes_shards,
    } = request;
    let count = blocks
        .iter()
        .map(|range| range.count)
        .fold(0, u64::saturating_add);
    if blocks.len() > MAX_LOCATED
        || count > MAX_PLACED
        || blocks.iter().any(|range| range.first >= PATCHED_FROM)
    {
        let why = format!("a request can have {MAX_LOCATED} ranges with {MAX_PLACED} stored blocks");
        return Err(Refusal::invalid_argument(why).into());
    }
    backend.confirm_leadership(call).await?;
    let own = backend.cluster_id(call).await;
    if without_epoch(&own) != without_epoch(&cluster_id) {
        let why = format!(
            "the backup is of cluster {cluster_id}, and this is cluster {own}: restore its metadata first"
        );
        return Err(Refusal::about_servers(why).into());
    }
    let reports = backend.neighbours.registry.reports(call).await?;
    super::check_complete(&reports)?;
    let mut search = Search::new(&reports, takes_shards);
    let search = backend.scanner.scan_large(call, move |view| {
        blocks.iter().try_for_each(|range| search.examine(view, range))?;
        Ok(search)
    });
    let Search {
        lost,
        commands,
        switches,
        ..
    } = search.await?;
    for runs in switches.chunks(RECORDS as usize / 4).map(<[BlockRun]>::to_vec) {
        backend.propose(call, UpkeepOp::SetStorage { runs }).await?;
    }
    for (runs, _) in commands {
        backend.propose(call, UpkeepOp::PlaceBlocks { runs }).await?;
    }
    Ok(PlaceLostBlocksResponse { block_ids: lost })
}

/// The search for lost blocks, and its result.
struct Search {
    replica_map: ReplicaMap,
    takes_shards: bool,
    lost: Vec<u64>,
    /// The new placements of replicated blocks, grouped into `PlaceBlocks` commands, each with the number of records
    /// that it writes.
    commands: Vec<(Vec<BlockRun>, u64)>,
    /// The new placements of blocks that were erasure-coded. They are proposed with `SetStorage`.
    switches: Vec<BlockRun>,
}

impl Search {
    fn new(reports: &DataServerReports, takes_shards: bool) -> Self {
        Search {
            replica_map: ReplicaMap::from(reports),
            takes_shards,
            lost: Vec::new(),
            commands: Vec::new(),
            switches: Vec::new(),
        }
    }

    fn examine(&mut self, view: &StateView<'_>, range: &StoredBlocks) -> Result<(), ScanError> {
        let mut next = range.first;
        let end = range.first + range.count;
        while next < end {
            let Some(used) = view.run_of(BlockId(next))? else {
                next += 1;
                continue;
            };
            let blocks = next..end.min(used.run.first.0 + used.run.count);
            next = blocks.end;
            // Also compare the time of writing, because a copy of the cluster may have used the same block number for
            // different content.
            let since_ms = range.written_ms;
            let forms = [Storage::Replicated { since_ms }, Storage::Coded { since_ms }];
            let is_same = StoredBlocks::is_inline(since_ms) || forms.contains(&used.storage());
            if is_same && used.storage().is_stored() {
                self.examine_run(view, &used, blocks)?;
            }
        }
        Ok(())
    }

    fn examine_run(
        &mut self,
        view: &StateView<'_>,
        used: &UsedRun,
        blocks: Range<u64>,
    ) -> Result<(), ScanError> {
        let mut part = used.run.clone();
        if blocks.start > part.first.0 {
            part = part.split_off(blocks.start - part.first.0);
        }
        part.count = blocks.end - blocks.start;
        let moved = view.moved_in(part.first, part.count)?;
        let mut homeless: Vec<Range<u64>> = Vec::new();
        let mut views = self.replica_map.views(&part, &moved);
        while let Some(found) = views.next() {
            let judged = judge(&self.replica_map, found, used.storage());
            if judged.readable_form().is_some() {
                continue;
            }
            let block = found.block;
            self.lost.push(block.0);
            let takes_it = |server: &ServerId| {
                let reported = self.replica_map.server(*server);
                reported.is_some_and(|reported| {
                    takes(reported, block) && (found.scheme.is_none() || reported.takes_shards)
                })
            };
            let keeps_form = |scheme| self.takes_shards && self.replica_map.is_spread(scheme, found.expected);
            match homeless.last_mut() {
                _ if found.scheme.is_none_or(keeps_form) && found.expected.iter().all(takes_it) => {}
                Some(last) if last.end == block.0 => last.end += 1,
                Some(_) | None => homeless.push(block.0..block.0 + 1),
            }
        }
        for blocks in homeless {
            let is_whole = blocks.end - blocks.start == used.run.count;
            let step = if is_whole { used.run.count } else { RECORDS };
            for first in blocks.clone().step_by(step as usize) {
                let count = step.min(blocks.end - first);
                self.place(&used.run, BlockId(first), count, if is_whole { 1 } else { count })?;
            }
        }
        Ok(())
    }

    /// Chooses new DataServers for `count` blocks of `run`, starting at `first`. `records` is the number of records
    /// that this change will write.
    fn place(&mut self, run: &BlockRun, first: BlockId, count: u64, records: u64) -> Result<(), Refusal> {
        let scheme = run.scheme.filter(|_| self.takes_shards);
        let servers = scheme.and_then(|_| self.replica_map.choose(scheme, run.replication, first));
        let has_room = |server: &ServerId| {
            self.replica_map
                .server(*server)
                .is_some_and(|it| takes(it, first))
        };
        if let Some(servers) = servers.filter(|servers| servers.iter().all(has_room)) {
            self.switches.push(BlockRun {
                first,
                count,
                servers,
                ..*run
            });
            return Ok(());
        }
        let servers = self.replica_map.servers().iter();
        let eligible = servers.filter(|reported| takes(reported, first));
        let eligible: Vec<_> = eligible
            .map(|reported| (reported.server, reported.place))
            .collect();
        let replicas = Replicas {
            wanted: run.replication,
            at_least: 1,
        };
        let plan = plan(&eligible, count, 1, replicas, first.0).ok_or_else(refusals::nobody_takes_blocks)?;
        let placed = BlockRun {
            first,
            count,
            servers: plan.servers,
            scheme: None,
            ..*run
        };
        if run.scheme.is_some() {
            self.switches.push(placed);
            return Ok(());
        }
        match self.commands.last_mut() {
            Some((runs, written)) if *written < RECORDS => {
                runs.push(placed);
                *written += records;
            }
            Some(_) | None => self.commands.push((vec![placed], records)),
        }
        Ok(())
    }
}

fn takes(server: &ReportedServer, block: BlockId) -> bool {
    server.runs() && server.takes_blocks && server.may_hold(block)
}
