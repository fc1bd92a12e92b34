//! How many replicas every block should have, and how many DataServers reported it.
//!
//! The records say where replicas should be. The reports, which only the leader has, say where they are. A report counts
//! while its DataServer is alive; a damaged replica never counts. The status counts only recorded replicas.
//!
//! A patched block is described with the DataServers that assemble it. The status of its file follows the extents. For a coded
//! block, shards stand for replicas.
//!
//! Blocks of a write that is not finalized are left out: they are not the file's content yet.
//!
//! Old clients accept 4 MiB. So the response describes as many files as fit, and its totals count all files.
//! A new file is healthy until its DataServers have reported: the contract has no word for "not known yet", and a replica
//! is missing only when a report shows it. `actual_replicas` says how many are reported so far.

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::{
    BlockReplicationInfo, GetReplicationInfoRequest, GetReplicationInfoResponse, ReplicationStatus,
};
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::refusals;
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::blocks::pieces::runs_of;
use minfs_state::domain::state::{Entry, Right};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::judge::{Health, judge_file};
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::storage::StorageError;
use minfs_state::storage::tables::StateView;
use prost::Message;

use super::old_clients::{self, old_port};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::locator::{Locator, expect_blocks};
use crate::gateway::scanner::{ScanError, entry_at};
use crate::gateway::status::Failure;

/// Bytes that the described files may take. Old clients accept 4 MiB, and the totals need a few of them.
const FILES_BYTES: usize = (4 << 20) - 64;

/// The numbers of the fields that are encoded here.
const FILES: u32 = 1;
const BLOCKS: u32 = 6;

/// The most bytes of a field's number and length.
const FRAME_BYTES: usize = 5;

const HEALTHY: &str = "healthy";
const UNDER: &str = "under_replicated";
const OVER: &str = "over_replicated";

/// The replicas of one file, or of all files when the path is empty: a `GetReplicationInfoResponse`.
pub(super) async fn info(
    backend: &Backend,
    call: &Call,
    request: GetReplicationInfoRequest,
) -> Result<Encoded, Failure> {
    let path = match request.path.as_str() {
        "" => None,
        given => Some(CleanPath::parse(given)?),
    };
    let leadership = &backend.leadership;
    if let Some(leader) = leadership.other_leader(call)? {
        let forwarded = leadership.forward(call, leader, request, |mut client, request| async move {
            client.get_replication_info(request).await
        });
        return old_clients::encode(backend, call, forwarded.await?);
    }
    backend.neighbours.raft_node.await_read(call).await?;
    let replica_map = ReplicaMap::from(&backend.neighbours.registry.reports(call).await?);
    let (reader, old_port, answer) = (call.reader(), old_port(backend, call), backend.answer(call));
    let scan = backend.scanner.scan_large(call, move |view| {
        let look = reader.look(view)?;
        let inspector = Inspector {
            view,
            locator: Locator::new(view).for_old_port(old_port.as_deref()),
            replica_map: &replica_map,
            answer,
        };
        match &path {
            Some(path) => inspector.one(look.demand(), path),
            None => {
                look.access.check_path(Right::Administer, "/")?;
                inspector.all()
            }
        }
    });
    scan.await
}

struct Inspector<'v, 'e> {
    view: &'v StateView<'e>,
    locator: Locator<'v, 'e>,
    replica_map: &'v ReplicaMap,
    answer: Encoded,
}

impl Inspector<'_, '_> {
    /// The file at `path`.
    fn one(mut self, demand: Demand<'_>, path: &CleanPath) -> Result<Encoded, ScanError> {
        let entry = entry_at(self.view, demand, path)?;
        if entry.is_directory() {
            return Err(refusals::not_a_file(path).into());
        }
        expect_blocks(
            self.view,
            &self.answer,
            entry.pieces().iter().map(|piece| piece.blocks()),
            u64::MAX,
        )?;
        let (mut totals, file) = (GetReplicationInfoResponse::default(), self.file(path, &entry)?);
        count(&mut totals, &file);
        self.describe(&file, &entry, usize::MAX)?;
        self.answer.merge(&totals)?;
        Ok(self.answer)
    }

    /// Every file; described are as many as there is room for.
    fn all(mut self) -> Result<Encoded, ScanError> {
        let (mut totals, mut described) = (GetReplicationInfoResponse::default(), Ok(()));
        let view = self.view;
        view.for_each_file(InodeId::ROOT, &CleanPath::root(), &mut |path, entry| {
            let file = self.file(path, entry)?;
            count(&mut totals, &file);
            described = self.describe(
                &file,
                entry,
                FILES_BYTES.saturating_sub(self.answer.bytes() + FRAME_BYTES),
            );
            Ok(described.is_ok())
        })?;
        described?;
        self.answer.merge(&totals)?;
        Ok(self.answer)
    }

    /// The status of a file, without its blocks.
    fn file(&self, path: &CleanPath, entry: &Entry) -> Result<ReplicationStatus, StorageError> {
        let (mut worst, mut least, mut widest) = (Health::Healthy, None, 0);
        let expected_replicas = judge_file(self.view, self.replica_map, entry, |block, _, _| {
            worst = worst.max(block.health);
            least = Some(
                least
                    .unwrap_or(u32::MAX)
                    .min(block.view.servers_with(true).count() as u32),
            );
            widest = widest.max(block.view.scheme.map_or(0, |scheme| scheme.width() as u32));
            self.view.spend(1)
        })?;
        let expected_replicas = expected_replicas.max(widest);
        let status = match worst {
            Health::Healthy | Health::Unreported => HEALTHY,
            Health::OverReplicated => OVER,
            Health::UnderReplicated | Health::Missing => UNDER,
        };
        Ok(ReplicationStatus {
            path: path.to_string(),
            inode: entry.inode.0,
            size: i64::try_from(entry.size).unwrap_or(i64::MAX),
            expected_replicas,
            actual_replicas: least.unwrap_or(expected_replicas), // holes lack nothing
            blocks: Vec::new(),
            status: status.to_owned(),
        })
    }

    /// Adds a file with its blocks to the answer, unless that takes more than `room` bytes.
    fn describe(&mut self, file: &ReplicationStatus, entry: &Entry, room: usize) -> Result<(), ScanError> {
        let mut blocks = entry.pieces().iter().map(|piece| piece.blocks());
        if file.encoded_len() > room || blocks.any(|blocks| blocks.end - blocks.start > room as u64 / 4) {
            return Ok(());
        }
        let mut described = self.answer.sibling();
        described.merge(file)?;
        for used in runs_of(self.view, entry) {
            let run = used?.run;
            let moved = self.view.moved_in(run.first, run.count)?;
            let mut views = self.replica_map.views(&run, &moved);
            while let Some(view) = views.next() {
                self.view.spend(1)?;
                let assemblers = view
                    .block
                    .is_patched()
                    .then(|| self.locator.assemblers(view.block));
                let assemblers = assemblers.transpose()?;
                let good = Vec::from_iter(view.servers_with(true));
                let (good, expected) = assemblers
                    .as_deref()
                    .map_or((&*good, view.expected), |all| (all, all));
                let block = BlockReplicationInfo {
                    block_id: view.block.0,
                    replica_count: good.len() as u32,
                    locations: self.locator.addresses(good)?,
                    expected_locations: self.locator.addresses(expected)?,
                };
                described.push(BLOCKS, &block)?;
                if described.bytes() > room {
                    return Ok(());
                }
            }
        }
        Ok(self.answer.nest(FILES, described)?)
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
