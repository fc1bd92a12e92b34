//! Handles `ChangeDataServer`, with which operators drain a DataServer, put it into maintenance, or remove ("forget")
//! it.
//!
//! The leader checks the request, and records the new mode in the state. The scheduler of this leader, or of any later
//! leader, then acts on that mode.

use std::collections::BTreeSet;

use minfs_proto::admin::change_data_server_request::Change;
use minfs_proto::admin::{ChangeDataServerRequest, ChangeDataServerResponse};
use minfs_proto::data::shards::CODED_BELOW;
use minfs_proto::ids::BlockId;
use minfs_state::domain::blocks::failure_domains::DISK_ZONE;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{Erasure, ServerMode, ServerStatus};
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::space::mebibytes;

use crate::data_servers::messages::{DataServerReport, DataServerReports, SetServerMode};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::scheduler::messages::UpkeepStatus;

/// The longest maintenance, in milliseconds: one day. If an operator forgets to end a maintenance, blocks lack replicas
/// for at most this long.
const MAX_MAINTENANCE_MS: u64 = 24 * 3600 * 1000;

/// Starts or ends the draining or maintenance of a DataServer, or forgets the DataServer, as an operator requests.
pub(super) async fn change_data_server(
    backend: &Backend,
    call: &Call,
    request: ChangeDataServerRequest,
) -> Result<ChangeDataServerResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    let change = request
        .change
        .ok_or_else(|| Refusal::invalid_argument("the change is missing"))?;
    let name = &request.data_server;
    let Some(server) = reports.named(name) else {
        let mut forgotten = reports.servers.iter();
        if matches!(change, Change::Forget(_))
            && let Some(server) = forgotten.find(|known| known.id == *name)
        {
            // The DataServer is already forgotten, so treat this as a retry that succeeds.
            let id = server.id.clone();
            return Ok(ChangeDataServerResponse { id });
        }
        let is_member = backend.members().iter().any(|(member, _)| member == name);
        return Err(Refusal::not_found(if is_member {
            format!("{name} is a MetaServer, not a DataServer")
        } else {
            format!("no DataServer has the id or address {name:?}")
        })
        .into());
    };
    let mode = decide(backend, call, server, &reports, change).await?;
    if mode != server.mode {
        let decided = SetServerMode {
            id: server.id.clone(),
            server: server.server,
            mode,
        };
        backend.neighbours.registry.set_mode(call, decided).await?;
    }
    Ok(ChangeDataServerResponse {
        id: server.id.clone(),
    })
}

/// Checks that `change` is allowed, and returns the DataServer's new mode.
async fn decide(
    backend: &Backend,
    call: &Call,
    server: &DataServerReport,
    reports: &DataServerReports,
    change: Change,
) -> Result<ServerMode, Failure> {
    Ok(match change {
        Change::Drain(true) if server.mode != ServerMode::Draining => {
            let upkeep = backend.neighbours.scheduler.status(call).await?;
            check_drain(server, reports, &upkeep, backend.settings.replication)?;
            ServerMode::Draining
        }
        Change::Drain(false) if server.mode == ServerMode::Draining => {
            let counters = backend.scanner.state.read(|view| view.counters())?;
            if counters.encryption_required && server.encryption.is_none() {
                let id = &server.id;
                let why = format!("{id} stays drained: this cluster requires encryption, and it has none");
                return Err(Refusal::about_servers(why).into());
            }
            ServerMode::Normal
        }
        Change::MaintenanceMs(0) if matches!(server.mode, ServerMode::Maintenance { .. }) => {
            ServerMode::Normal
        }
        Change::Drain(_) | Change::MaintenanceMs(0) => server.mode,
        Change::MaintenanceMs(ms) => {
            check_maintenance(server, ms)?;
            let until_ms = backend.clock.unix_ms().saturating_add_unsigned(ms);
            ServerMode::Maintenance { until_ms }
        }
        Change::Forget(with_blocks) => {
            let upkeep = backend.neighbours.scheduler.status(call).await?;
            check_forget(server, &upkeep, with_blocks)?;
            ServerMode::Forgotten
        }
    })
}

/// Refuses to drain a DataServer if the remaining DataServers cannot hold its blocks.
fn check_drain(
    server: &DataServerReport,
    reports: &DataServerReports,
    upkeep: &UpkeepStatus,
    replication: u32,
) -> Result<(), Failure> {
    let refuse = |why: String| {
        let why = format!("{} cannot be drained: {why}", server.id);
        Err(Refusal::about_servers(why).into())
    };
    if !server.alive {
        return refuse(
            "it sends no heartbeats. When it is down, its blocks are copied to others without a command"
                .to_owned(),
        );
    }
    let others = || reports.listed().filter(|other| other.server != server.server);
    let takes_blocks = |other: &&DataServerReport| other.runs() && other.takes_blocks;
    let left = others().filter(takes_blocks).count();
    let all = others().count();
    if left < replication as usize {
        return refuse(format!(
            "blocks have {replication} replicas, and {left} of the {all} other DataServers take blocks"
        ));
    }
    // In a `minfs server`, directories on the same device share a zone, so counting zones counts devices.
    let disks = BTreeSet::from_iter(others().filter(takes_blocks).map(|other| &other.zone));
    if server.zone.starts_with(DISK_ZONE)
        && !disks.contains(&server.zone)
        && disks.len() < replication as usize
    {
        let left = disks.len();
        return refuse(format!(
            "blocks have {replication} replicas, and {left} devices would be left"
        ));
    }
    let has_shards = upkeep.fsck.is_some_and(|fsck| fsck.counts.coding.coded > 0);
    if let Some(Erasure { scheme, .. }) = upkeep.erasure.filter(|_| has_shards) {
        let mut rest = reports.clone();
        rest.servers.retain(|other| other.server != server.server);
        let newest = BlockId(CODED_BELOW - 1);
        if ReplicaMap::from(&rest)
            .choose(Some(scheme), replication, newest)
            .is_none()
        {
            return refuse(format!(
                "{scheme} needs {} other DataServers that take shards, and at most {} of them on a host or in a zone. Add a \
                 DataServer beside it, or choose another scheme with `minfs erasure`",
                scheme.width(),
                scheme.parity()
            ));
        }
    }
    let placed = |report: &DataServerReport| Some(upkeep.servers.get(&report.server)?.placed_bytes);
    let Some(own) = placed(server) else {
        return Err(Failure::NotReady(
            "the leader is new and has not checked all blocks yet",
        ));
    };
    // The blocks of other DataServers that are being drained also need space.
    let draining = others().filter(|other| other.mode == ServerMode::Draining);
    let needed = own + draining.filter_map(placed).sum::<u64>();
    let free: u64 = others().filter(takes_blocks).map(|other| other.free_space).sum();
    // Skip the check if some DataServer does not report its space.
    if needed > free
        && others()
            .filter(takes_blocks)
            .all(|other| other.total_capacity > 0)
    {
        return refuse(format!(
            "{} of blocks must move, and the other DataServers have {} free",
            mebibytes(needed),
            mebibytes(free)
        ));
    }
    Ok(())
}

fn check_maintenance(server: &DataServerReport, ms: u64) -> Result<(), Refusal> {
    let id = &server.id;
    if ms > MAX_MAINTENANCE_MS {
        return Err(Refusal::invalid_argument(
            "a maintenance lasts at most 24 hours; repeat the command to make it longer",
        ));
    }
    if server.mode == ServerMode::Draining {
        return Err(Refusal::about_servers(format!("{id} is being drained")));
    }
    if server.status == ServerStatus::Down {
        return Err(Refusal::about_servers(format!(
            "{id} is down: its blocks are copied to others already"
        )));
    }
    Ok(())
}

/// Refuses to forget a DataServer that may come back, or that has the last replicas of blocks.
fn check_forget(server: &DataServerReport, upkeep: &UpkeepStatus, with_blocks: bool) -> Result<(), Failure> {
    let id = &server.id;
    let refuse = |why: String| Err(Refusal::about_servers(why).into());
    if server.alive {
        return refuse(format!("{id} is alive: drain it and stop it first"));
    }
    if server.status != ServerStatus::Down {
        return refuse(format!(
            "{id} is silent, but not down yet (cluster.permanent_down_threshold, or the end of its maintenance)"
        ));
    }
    match upkeep.servers.get(&server.server).filter(|found| found.down) {
        None => Err(Failure::NotReady(
            "the leader has not checked all blocks since the DataServer is down",
        )),
        Some(found) if found.missing > 0 && !with_blocks => refuse(format!(
            "no other DataServer has a good replica of {} blocks of {id}: start it again. If it is lost, give up these \
             blocks with --lose-blocks",
            found.missing
        )),
        Some(_) => Ok(()),
    }
}
