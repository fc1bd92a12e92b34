//! Handles `GetUpkeep`, `GetFaultTolerance`, `AllowMassDelete`, `AdmitDataServer`, `DiscardReplica` and `SealBlock`.
//! They show the leader's background work, and let operators make the decisions that it waits for.
//!
//! The figures come from three sources: block reports and orders from the DataServer registry, the results of the
//! latest passes from the scheduler, and the garbage records from the state.

use std::time::{Duration, Instant};

use minfs_proto::admin::{
    AdmitDataServerResponse, AllowMassDeleteResponse, DataServerUpkeep, GetFaultToleranceResponse,
    GetUpkeepResponse,
};
use minfs_proto::admin::{
    DiscardReplicaRequest, DiscardReplicaResponse, SealBlockRequest, SealBlockResponse,
};
use minfs_proto::ids::BlockId;
use minfs_proto::transport::address::HostPort;
use minfs_state::domain::blocks::checksums::ChecksumReader;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{ServerMode, ServerStatus};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::balance::ServerUse;
use minfs_state::domain::upkeep::gc::UnrecordedBlocks;

use crate::data_servers::messages::DataServerReport;
use crate::data_servers::messages::DiscardReplica;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::scheduler::messages::GcSummary;
use crate::sealer::seal_op;
use crate::sealer::search::may_be_sealed;
use crate::surveyor::messages::GetTolerance;

/// Returns the repairs and deletions in progress, and the results of the scheduler's latest passes.
pub(super) async fn get_upkeep(backend: &Backend, call: &Call) -> Result<GetUpkeepResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    let orders = backend.neighbours.registry.orders(call).await?;
    let status = backend.neighbours.scheduler.status(call).await?;
    let garbage_runs = backend.scanner.state.read(|view| view.garbage_len())?;

    let now = Instant::now();
    let now_ms = backend.clock.unix_ms();
    let ms_since = |then: Instant| now.saturating_duration_since(then).as_millis() as u64;
    let unrecorded = |report: &DataServerReport| {
        let seen = status
            .gc
            .as_ref()
            .and_then(|gc| gc.unrecorded.get(&report.server));
        seen.copied().unwrap_or_default()
    };
    let found = |report: &DataServerReport| status.servers.get(&report.server).copied();
    let servers = reports.listed();
    let fsck = status.fsck.map(|fsck| fsck.counts).unwrap_or_default();
    let gc = status.gc.as_ref().map(|gc| gc.counts).unwrap_or_default();
    Ok(GetUpkeepResponse {
        waiting_for_reports: !reports.complete,
        data_servers: servers
            .map(|report| {
                let found = found(report).unwrap_or_default();
                let mut server = data_server(report, unrecorded(report), found, now_ms);
                server.drained &= !has_meta_server(backend, &server.addr);
                server
            })
            .collect(),
        garbage_runs,
        garbage_blocks: gc.garbage_blocks,
        garbage_replicas: gc.garbage_replicas,
        repairs_running: orders.repairs_running as u64,
        repairs_waiting: orders.repairs_waiting as u64,
        unrepairable: fsck.unrepairable,
        open_writes: fsck.open_writes,
        reclaiming: status.reclaiming,
        fsck_ms_ago: status.fsck.map(|fsck| ms_since(fsck.finished)),
        gc_ms_ago: status.gc.as_ref().map(|gc: &GcSummary| ms_since(gc.finished)),
        conflicts: reports.conflicts,
        stored_bytes: status.fsck.map(|fsck| fsck.bytes),
        relocations: status.relocations as u64,
        encryption_required: backend
            .scanner
            .state
            .read(|view| view.counters())?
            .encryption_required,
    })
}

/// Returns whether, in a `minfs server`, a MetaServer shares the disk of this DataServer. That MetaServer must move
/// before the disk can be removed.
fn has_meta_server(backend: &Backend, data_addr: &str) -> bool {
    let port = HostPort::split(data_addr).map(|address| address.port);
    let beside = |port_of: fn(&str) -> u16| {
        backend
            .members()
            .iter()
            .any(|(_, addr)| Some(port_of(addr)) == port)
    };
    backend.settings.port_beside.is_some_and(beside)
}

/// Returns how many zones, hosts, disks and MetaServers the cluster can lose.
pub(super) async fn fault_tolerance(
    backend: &Backend,
    call: &Call,
) -> Result<GetFaultToleranceResponse, Failure> {
    const PATIENCE: Duration = Duration::from_secs(2);
    backend.confirm_leadership(call).await?;
    let within = PATIENCE.min(call.deadline.halfway().saturating_duration_since(Instant::now()));
    let question = GetTolerance { afresh: true, within };
    Ok(
        match backend.neighbours.surveyor.tolerance(call, question).await? {
            Some((found, age)) => GetFaultToleranceResponse {
                known: true,
                zones: found.zones as u32,
                hosts: found.hosts as u32,
                disks: found.disks as u32,
                meta_servers: found.meta_servers as u32,
                at_risk: found.at_risk,
                summary: found.summary,
                age_ms: age.as_millis() as u64,
            },
            None => GetFaultToleranceResponse {
                summary: "The fault tolerance is not known yet: the leader is checking the files.".to_owned(),
                ..GetFaultToleranceResponse::default()
            },
        },
    )
}

/// Allows the deletions that garbage collection has held back as suspiciously many. A repeated call allows no
/// additional blocks.
pub(super) async fn allow_mass_delete(
    backend: &Backend,
    call: &Call,
) -> Result<AllowMassDeleteResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let blocks = backend.neighbours.scheduler.allow_mass_delete(call).await?;
    Ok(AllowMassDeleteResponse { blocks })
}

/// Admits a DataServer that was kept out because it has blocks of another cluster, or an empty data directory.
pub(super) async fn admit_data_server(
    backend: &Backend,
    call: &Call,
    name: String,
) -> Result<AdmitDataServerResponse, Failure> {
    backend.confirm_leadership(call).await?;
    backend.neighbours.registry.admit(call, name).await?;
    Ok(AdmitDataServerResponse {})
}

/// Has a replica or shard deleted whose bytes are wrong although its own checksums match.
pub(super) async fn discard_replica(
    backend: &Backend,
    call: &Call,
    request: DiscardReplicaRequest,
) -> Result<DiscardReplicaResponse, Failure> {
    backend.confirm_leadership(call).await?;
    super::check_complete(&backend.neighbours.registry.reports(call).await?)?;
    let discard = DiscardReplica {
        block: BlockId(request.block_id),
        holder: request.data_server,
    };
    backend.neighbours.registry.discard(call, discard).await?;
    Ok(DiscardReplicaResponse {})
}

/// Records the checksum that `minfs fsck --deep` has chosen for a block whose replicas differ.
pub(super) async fn seal_block(
    backend: &Backend,
    call: &Call,
    request: SealBlockRequest,
) -> Result<SealBlockResponse, Failure> {
    let SealBlockRequest {
        block_id,
        crc32c,
        guard,
    } = request;
    if guard != block_id ^ u64::from(crc32c) {
        return Err(Refusal::invalid_argument("the request was damaged on its way".to_owned()).into());
    }
    backend.confirm_leadership(call).await?;
    let state = &backend.scanner.state;
    let block = BlockId(block_id);
    if state.read(|view| may_be_sealed(view, block))? {
        backend.propose(call, seal_op(&[(block_id, crc32c)])).await?;
    }
    let sealed = state.read(|view| ChecksumReader::default().of(view, block))?;
    if sealed.is_some_and(|sealed| sealed != crc32c) {
        return Err(Refusal::about_servers(format!("block {block} has another checksum already")).into());
    }
    Ok(SealBlockResponse {})
}

fn data_server(
    report: &DataServerReport,
    unrecorded: UnrecordedBlocks,
    found: ServerUse,
    now_ms: i64,
) -> DataServerUpkeep {
    let draining = report.mode == ServerMode::Draining;
    let status = match report.status {
        ServerStatus::Healthy => "healthy",
        ServerStatus::Unhealthy => "unhealthy",
        ServerStatus::Down => "down",
    };
    DataServerUpkeep {
        id: report.id.clone(),
        addr: report.addr.clone(),
        status: status.to_owned(),
        alive: report.alive,
        // The clock may have been set back.
        silent_ms: report
            .reported_ms
            .map(|then| u64::try_from(now_ms.saturating_sub(then)).unwrap_or(0)),
        blocks: report.blocks.len() as u64 + report.foreign_blocks,
        corrupt_blocks: report.corrupt.len() as u64,
        free_space: report.free_space,
        total_capacity: report.total_capacity,
        unknown_blocks: unrecorded.orphans + unrecorded.foreign + report.foreign_blocks,
        held_back: unrecorded.held_back,
        foreign_blocks: unrecorded.foreign + report.foreign_blocks,
        not_admitted: report.own_from.is_none(),
        zone: report.zone.clone(),
        draining,
        drained: draining && found.draining && found.placed_blocks + found.open_blocks + found.missing == 0,
        maintenance_ms: match report.mode {
            ServerMode::Maintenance { until_ms } => u64::try_from(until_ms - now_ms).unwrap_or(0),
            ServerMode::Normal | ServerMode::Draining | ServerMode::Forgotten => 0,
        },
        placed_blocks: found.placed_blocks,
        open_blocks: found.open_blocks,
        block_bytes: found.held_bytes,
        disk_failure: report.disk_failure.clone().unwrap_or_default(),
        blank: report.blank,
        encryption: report.encryption.clone(),
    }
}
