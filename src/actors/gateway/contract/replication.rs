//! Handles `GetReplicationInfo`: how many replicas each block should have, and how many DataServers have reported it.
//!
//! The state records where replicas should be. The block reports, which only the leader has, show where they are. A
//! report counts while its DataServer is alive, and a damaged replica never counts. The status of a file counts only
//! replicas that the state records.
//!
//! - A patched block is listed with the DataServers that can assemble it. The status of its file depends on the stored
//!   blocks that its extents refer to.
//! - For an erasure-coded block, the shards are listed as replicas.
//! - The blocks of an unfinished write are left out, because they are not the file's content yet.
//! - A new file counts as healthy until its DataServers have reported, because the old protocol has no status for "not
//!   known yet". `actual_replicas` shows how many replicas are reported so far.
//!
//! Old clients accept responses of up to 4 MiB. So the response describes only as many files as fit, but its totals
//! count all files.

use minfs_daemon::connections::Encoded;
use minfs_proto::dfs::{
    BlockReplicationInfo, GetReplicationInfoRequest, GetReplicationInfoResponse, ReplicationStatus,
};
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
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
use crate::gateway::blocks::locator::{Locator, expect_blocks};
use crate::gateway::call::Call;
use crate::gateway::scanner::{ScanError, entry_at};
use crate::gateway::status::Failure;

/// The maximum size of the file descriptions in a response, in bytes. Old clients accept 4 MiB, and the totals need a
/// few bytes of that.
const FILES_BYTES: usize = (4 << 20) - 64;

/// The protobuf numbers of the fields that this file encodes by hand.
const FILES: u32 = 1;
const BLOCKS: u32 = 6;

/// The maximum size of a protobuf field's tag and length prefix, in bytes.
const FRAME_BYTES: usize = 5;

const HEALTHY: &str = "healthy";
const UNDER: &str = "under_replicated";
const OVER: &str = "over_replicated";

/// Describes the replicas of one file, or of all files if the path is empty. The result is an encoded
/// `GetReplicationInfoResponse`.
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
    let reader = call.reader(&backend.clock);
    let old_port = old_port(backend, call);
    let answer = backend.answer(call);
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
    /// Builds the answer for the single file at `path`.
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
        let mut totals = GetReplicationInfoResponse::default();
        let file = self.file(path, &entry)?;
        count(&mut totals, &file);
        self.describe(&file, &entry, usize::MAX)?;
        self.answer.merge(&totals)?;
        Ok(self.answer)
    }

    /// Builds the answer for all files. It counts every file, and describes as many as fit.
    fn all(mut self) -> Result<Encoded, ScanError> {
        let mut totals = GetReplicationInfoResponse::default();
        let mut described = Ok(());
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

    /// Returns the replication status of a file, without the list of its blocks.
    fn file(&self, path: &CleanPath, entry: &Entry) -> Result<ReplicationStatus, StorageError> {
        let mut worst = Health::Healthy;
        let mut least = None;
        let mut widest = 0;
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
