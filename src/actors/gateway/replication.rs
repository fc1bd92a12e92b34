//! How many replicas every block should have, and how many DataServers reported it.
//!
//! The records say where replicas should be. The reports, which only the leader has, say where they are. A report counts
//! while its DataServer is alive; a damaged replica never counts. An intact replica counts on every DataServer.
//!
//! Blocks of a write that is not finalized are left out: they are not the file's content yet.
//!
//! Old clients accept 4 MiB. So the response describes as many files as fit, and its totals count all files.
//! A new file is healthy until its DataServers have reported: the contract has no word for "not known yet", and a replica
//! is missing only when a report shows it. `actual_replicas` says how many are reported so far.

use std::time::Instant;

use minfs_proto::dfs::{
    BlockReplicationInfo, GetReplicationInfoRequest, GetReplicationInfoResponse, ReplicationStatus,
};
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::refusals;

use super::backend::Backend;
use super::call::Call;
use super::locator::Locator;
use super::scanner::{ScanError, entry_at};
use super::status::Failure;
use crate::domain::access::Demand;
use crate::domain::pieces::runs_of_file;
use crate::domain::replica_map::{Health, ReplicaMap};
use crate::domain::state::{Entry, Right, UsedRun, WriteState};
use crate::domain::tables::ReadTables;
use crate::storage::StorageError;
use crate::storage::tables::StateView;

/// Bytes that the described files may take. Old clients accept 4 MiB, and the totals need a few of them.
const FILES_BYTES: usize = (4 << 20) - 64;

const HEALTHY: &str = "healthy";
const UNDER: &str = "under_replicated";
const OVER: &str = "over_replicated";

/// The replicas of one file, or of all files when the path is empty.
pub(super) async fn info(
    backend: &Backend,
    call: &Call,
    request: GetReplicationInfoRequest,
) -> Result<GetReplicationInfoResponse, Failure> {
    let path = match request.path.as_str() {
        "" => None,
        given => Some(CleanPath::parse(given)?),
    };
    let leadership = &backend.leadership;
    if let Some(leader) = leadership.other_leader(call)? {
        let forwarded = leadership.forward(call, leader, request, |mut client, request| async move {
            client.get_replication_info(request).await
        });
        return forwarded.await;
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let replica_map = ReplicaMap::from(&backend.neighbours.registry.reports(call).await?);
    let until = call.deadline.for_service();
    let reader = call.reader();
    let scan = backend.scanner.scan_large(call, move |view| {
        let look = reader.look(view)?;
        let inspector = Inspector {
            view,
            locator: Locator::new(view),
            replica_map: &replica_map,
        };
        match &path {
            Some(path) => inspector.one(look.demand(), path),
            None => {
                look.access.check_path(Right::Administer, "/")?;
                inspector.all(until)
            }
        }
    });
    scan.await
}

struct Inspector<'v, 'e> {
    view: &'v StateView<'e>,
    locator: Locator<'v, 'e>,
    replica_map: &'v ReplicaMap,
}

impl Inspector<'_, '_> {
    /// The file at `path`.
    fn one(mut self, demand: Demand<'_>, path: &CleanPath) -> Result<GetReplicationInfoResponse, ScanError> {
        let entry = entry_at(self.view, demand, path)?;
        if entry.is_directory() {
            return Err(refusals::not_a_file(path).into());
        }
        let mut answer = GetReplicationInfoResponse::default();
        let file = self.file(path, &entry)?;
        count(&mut answer, &file);
        answer.files.push(file);
        Ok(answer)
    }

    /// Every file; described are as many as there is room for.
    fn all(mut self, until: Instant) -> Result<GetReplicationInfoResponse, ScanError> {
        let mut answer = GetReplicationInfoResponse::default();
        let mut room = FILES_BYTES;
        let view = self.view;
        let all = view.for_each_file(InodeId::ROOT, &CleanPath::root(), &mut |path, file| {
            let file = self.file(path, file)?;
            count(&mut answer, &file);
            if let Some(rest) = room.checked_sub(prost::encoding::message::encoded_len(1, &file)) {
                room = rest;
                answer.files.push(file);
            }
            // After that the client has its answer already.
            Ok(Instant::now() < until)
        })?;
        if all {
            Ok(answer)
        } else {
            Err(ScanError::TooManyRecords)
        }
    }

    fn file(&mut self, path: &CleanPath, entry: &Entry) -> Result<ReplicationStatus, StorageError> {
        let (mut blocks, mut worst, mut expected_replicas) = (Vec::new(), None, 0);
        for used in runs_of_file(self.view, entry)? {
            worst = worst.max(self.add_blocks(&used, &mut blocks)?);
            expected_replicas = expected_replicas.max(used.run.replication);
        }
        let status = match worst.unwrap_or(Health::Healthy) {
            Health::Healthy | Health::Unreported => HEALTHY,
            Health::OverReplicated => OVER,
            Health::UnderReplicated | Health::Missing => UNDER,
        };
        let least = blocks.iter().map(|block| block.replica_count).min();
        Ok(ReplicationStatus {
            path: path.to_string(),
            inode: entry.inode.0,
            size: i64::try_from(entry.size).unwrap_or(i64::MAX),
            expected_replicas,
            actual_replicas: least.unwrap_or(0),
            blocks,
            status: status.to_owned(),
        })
    }

    /// Adds the blocks of a run. Returns the health of the worst one.
    fn add_blocks(
        &mut self,
        UsedRun { run, write }: &UsedRun,
        blocks: &mut Vec<BlockReplicationInfo>,
    ) -> Result<Option<Health>, StorageError> {
        let moved = self.view.moved_in(run.first, run.count)?;
        let mut views = self.replica_map.views(run, &moved);
        let mut worst = None;
        while let Some(view) = views.next() {
            if let WriteState::Written { at_ms, .. } = write {
                worst = worst.max(Some(self.replica_map.health(&view, *at_ms)));
            }
            blocks.push(BlockReplicationInfo {
                block_id: view.block.0,
                replica_count: view.good.len() as u32,
                locations: self.locator.addresses(view.good)?,
                expected_locations: self.locator.addresses(view.expected)?,
            });
        }
        Ok(worst)
    }
}

fn count(answer: &mut GetReplicationInfoResponse, file: &ReplicationStatus) {
    answer.total_files += 1;
    *match file.status.as_str() {
        HEALTHY => &mut answer.healthy_files,
        OVER => &mut answer.over_replicated_files,
        _ => &mut answer.under_replicated_files,
    } += 1;
}
