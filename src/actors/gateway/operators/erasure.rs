//! Handles `GetErasureCoding` and `SetErasureCoding`, which show and change the cluster's erasure coding scheme.

use minfs_proto::admin::{
    CodingProgress, GetErasureCodingRequest, GetErasureCodingResponse, Redundancy, SetErasureCodingRequest,
    SetErasureCodingResponse,
};
use minfs_proto::data::shards::{CODED_BELOW, Scheme};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::blocks::failure_domains::{DISK_ZONE, FailureDomains, bearable, counts_of};
use minfs_state::domain::command::{MAX_REPLICAS, Refusal, UpkeepOp};
use minfs_state::domain::state::Erasure;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;

use crate::data_servers::messages::{DataServerReport, DataServerReports};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;

pub(super) async fn get(
    backend: &Backend,
    call: &Call,
    _: GetErasureCodingRequest,
) -> Result<GetErasureCodingResponse, Failure> {
    backend
        .await_data_servers(call, backend.settings.min_write_replicas as usize)
        .await;
    let reports = reports(backend, call).await?;
    let status = backend.neighbours.scheduler.status(call).await?;
    let counters = backend.scanner.state.read(|view| view.counters())?;
    let replication = counters
        .erasure
        .map_or(backend.settings.replication, |it| it.replication);
    let pass = status.fsck.filter(|_| {
        status.erasure.map(|it| it.scheme) == counters.erasure.map(|it| it.scheme)
            && !status.servers.is_empty()
    });
    let of = |scheme| {
        redundancy(
            &reports,
            scheme,
            backend.settings.replication,
            counters.next_block,
        )
    };
    let is_coded = |factor: &u32| {
        counters
            .erasure
            .is_some_and(|it| it.covers(*factor, backend.settings.replication))
    };
    let capacity: f64 = takers(&reports).map(|report| report.total_capacity as f64).sum();
    Ok(GetErasureCodingResponse {
        reserved_bytes: (capacity * backend.settings.min_free) as u64,
        scheme: counters
            .erasure
            .map(|it| it.scheme.to_string())
            .unwrap_or_default(),
        replication,
        default_replication: backend.settings.replication,
        coded_replications: (1..=MAX_REPLICAS).filter(is_coded).collect(),
        progress: pass.map(|pass| CodingProgress {
            stored_bytes: pass.bytes,
            coded_bytes: pass.counts.coding.coded,
            shard_bytes: pass.counts.coding.shards,
            replaced_bytes: pass.counts.coding.replaced,
            waiting_bytes: pass.counts.coding.waiting,
            blocked_bytes: pass.counts.coding.blocked,
            surplus_blocks: pass.counts.over_replicated,
        }),
        replicas: of(None),
        schemes: Scheme::all().filter_map(|scheme| of(Some(scheme))).collect(),
        free_bytes: takers(&reports)
            .map(|report| report.free_space)
            .fold(0, u64::saturating_add),
    })
}

pub(super) async fn set(
    backend: &Backend,
    call: &Call,
    request: SetErasureCodingRequest,
) -> Result<SetErasureCodingResponse, Failure> {
    let scheme = (!request.scheme.is_empty()).then(|| request.scheme.parse::<Scheme>());
    let scheme = scheme.transpose().map_err(Refusal::invalid_argument)?;
    backend
        .await_data_servers(call, scheme.map_or(0, Scheme::width))
        .await;
    let reports = reports(backend, call).await?;
    let counters = backend.scanner.state.read(|view| view.counters())?;
    // Keep the recorded replication factor, so that files written under an earlier default factor stay erasure-coded.
    // Files with the current default are coded in any case.
    let replication = counters
        .erasure
        .map_or(backend.settings.replication, |it| it.replication);
    let erasure = scheme.map(|scheme| Erasure::new(scheme, replication));
    if scheme == counters.erasure.map(|it| it.scheme) {
        return Ok(SetErasureCodingResponse {});
    }
    if let Some(scheme) =
        scheme.filter(|_| redundancy(&reports, scheme, replication, counters.next_block).is_none())
    {
        let count = takers(&reports).count();
        let width = scheme.width();
        let closed = reports
            .listed()
            .filter(|it| it.runs() && !it.takes_blocks && !it.is_full())
            .count();
        let why = if counters.next_block >= CODED_BELOW {
            "the block numbers of this cluster are too high for erasure coding".to_owned()
        } else if count >= width {
            format!(
                "{scheme} would put more than {} shards of a block on one host, disk or zone, and the block would be lost with it",
                scheme.parity()
            )
        } else if count + closed >= width {
            format!("{scheme} needs {width} DataServers, and {closed} take no blocks: see `minfs cluster`")
        } else {
            format!(
                "{scheme} needs {width} DataServers of this release that take blocks, and there are {count}"
            )
        };
        return Err(Refusal::about_servers(why).into());
    }
    backend.propose(call, UpkeepOp::SetErasure(erasure)).await?;
    Ok(SetErasureCodingResponse {})
}

async fn reports(backend: &Backend, call: &Call) -> Result<DataServerReports, Failure> {
    backend.confirm_leadership(call).await?;
    let reports = backend.neighbours.registry.reports(call).await?;
    super::check_complete(&reports)?;
    Ok(reports)
}

fn takers(reports: &DataServerReports) -> impl Iterator<Item = &DataServerReport> {
    reports
        .listed()
        .filter(|it| it.runs() && (it.takes_blocks || it.is_full()) && it.takes_shards)
}

/// Returns how many zones, hosts and disks a block could lose with `scheme`, or with plain replicas if `scheme` is
/// `None`. Returns `None` if the cluster has too few suitable DataServers.
fn redundancy(
    reports: &DataServerReports,
    scheme: Option<Scheme>,
    replication: u32,
    next_block: u64,
) -> Option<Redundancy> {
    let replica_map = ReplicaMap::from(reports);
    let servers = replica_map.choose(scheme, replication, BlockId(next_block));
    let servers: Vec<ServerId> = servers.filter(|_| scheme.is_none() || next_block < CODED_BELOW)?;
    let needed = scheme.map_or(1, Scheme::data);
    let bears = |key: fn(FailureDomains) -> u32| {
        bearable(
            &counts_of(replica_map.places(servers.iter().copied()).map(key)),
            needed,
        ) as u32
    };
    let (zones, disks) = if takers(reports).all(|it| it.zone.starts_with(DISK_ZONE)) {
        (0, bears(|place| place.zone))
    } else {
        (bears(|place| place.zone), (servers.len() - needed) as u32)
    };
    Some(Redundancy {
        scheme: scheme.map(|scheme| scheme.to_string()).unwrap_or_default(),
        zones,
        hosts: bears(|place| place.host),
        disks,
        spare_disks: (takers(reports).count() - servers.len()) as u32,
    })
}
