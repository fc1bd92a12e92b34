//! Handles `CheckStop`, which reports what would become unavailable or less safe if a given set of MetaServers and
//! DataServers stopped at the same time.
//!
//! For DataServers, the check compares all blocks with the block reports, one page at a time.

use std::collections::BTreeSet;
use std::time::Instant;

use minfs_proto::admin::{CheckStopRequest, CheckStopResponse};
use minfs_proto::ids::{BlockId, ServerId};
use minfs_state::domain::blocks::failure_domains::spread;
use minfs_state::domain::command::{Refusal, RefusalKind};
use minfs_state::domain::state::Storage;
use minfs_state::domain::upkeep::judge::{Health, judge};
use minfs_state::domain::upkeep::replica_map::{ReplicaMap, Views};
use minfs_state::domain::upkeep::slices::{RunSlice, SliceBounds, read_runs};
use minfs_state::storage::tables::StateView;

use crate::data_servers::messages::DataServerReports;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::raft_node::membership::requests::MemberRequest;
use crate::raft_node::messages::ProposeError;

/// How many records and blocks are read in one step, between two checks of the deadline.
const SLICE: SliceBounds = SliceBounds {
    records: 4096,
    blocks: 1 << 16,
};

/// Returns the problems that stopping the named servers would cause.
pub(super) async fn check_stop(
    backend: &Backend,
    call: &Call,
    request: CheckStopRequest,
) -> Result<CheckStopResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let CheckStopRequest { node, from } = request;
    let reports = backend.neighbours.registry.reports(call).await?;
    let (members, data_servers) = named(&node, &reports, &backend.members());
    let mut problem = None;
    if !members.is_empty() && from == 0 {
        problem = check_members(backend, call, members).await?;
    }
    let mut answer = if data_servers.is_empty() {
        CheckStopResponse::default()
    } else {
        check_data_servers(backend, call, &reports, data_servers, from).await?
    };
    answer.problems.splice(..0, problem);
    Ok(answer)
}

/// Splits `node`, which is one name or a comma-separated list, into MetaServers and DataServers. Unknown names are
/// returned with the MetaServers.
fn named(
    node: &str,
    reports: &DataServerReports,
    members: &[(String, String)],
) -> (Vec<String>, BTreeSet<ServerId>) {
    let is_member = |name: &str| members.iter().any(|(member, _)| member == name);
    let names: BTreeSet<_> = if is_member(node) || reports.named(node).is_some() {
        [node].into()
    } else {
        node.split(',').collect()
    };
    let data_servers = names
        .iter()
        .filter_map(|name| Some(reports.named(name)?.server))
        .collect();
    // The MetaServer and the DataServer on one host may both be named after the host, so a name can be in both lists.
    let members = names
        .into_iter()
        .filter(|name| is_member(name) || reports.named(name).is_none());
    (members.map(str::to_owned).collect(), data_servers)
}

async fn check_members(
    backend: &Backend,
    call: &Call,
    names: Vec<String>,
) -> Result<Option<String>, Failure> {
    let members = backend.members();
    let unknown = names
        .iter()
        .find(|name| members.iter().all(|(member, _)| member != *name));
    let asked = MemberRequest::CheckStop(names.clone());
    match backend.neighbours.membership.ask(call, asked).await {
        Ok(()) => Ok(None),
        Err(Failure::Propose(ProposeError::Refused(refusal))) => match refusal.kind {
            RefusalKind::FailedPrecondition => Ok(Some(refusal.message)),
            _ => {
                let name = unknown.unwrap_or(&names[0]);
                Err(Refusal::not_found(format!("{}; and no DataServer {name}", refusal.message)).into())
            }
        },
        Err(failure) => Err(failure),
    }
}

async fn check_data_servers(
    backend: &Backend,
    call: &Call,
    reports: &DataServerReports,
    stopped: BTreeSet<ServerId>,
    from: u64,
) -> Result<CheckStopResponse, Failure> {
    super::check_complete(reports)?;
    let others = reports
        .servers
        .iter()
        .filter(|other| !stopped.contains(&other.server));
    let writable = others.filter(|other| other.runs() && other.takes_blocks).count();
    let needed = backend.settings.min_write_replicas as usize;
    let mut answer = CheckStopResponse::default();
    if writable < needed && from == 0 {
        answer.stops_writes =
            format!("writes need {needed} DataServers that take blocks, and {writable} would be left");
        answer.problems.push(answer.stops_writes.clone());
    }
    let replica_map = ReplicaMap::from(reports);
    let until = call.deadline.halfway();
    let scan = move |view: &StateView<'_>| {
        let mut next = Some(BlockId(from.max(1)));
        let mut open = 0;
        while let Some(from) = next {
            let slice = read_runs(view, from.0..u64::MAX, SLICE)?;
            open += count(&mut answer, &replica_map, &slice, &stopped);
            next = slice.next;
            if Instant::now() >= until {
                answer.next = next.map_or(0, |next| next.0);
                break;
            }
        }
        answer.problems.extend((open > 0).then(|| {
            format!("{open} blocks that are being written could not be read: wait until their writes end")
        }));
        Ok(answer)
    };
    backend.scanner.scan_large(call, scan).await
}

/// Counts in `answer` the blocks of a slice that depend on the `stopped` DataServers. Returns how many blocks of
/// unfinished writes would become unreadable.
fn count(
    answer: &mut CheckStopResponse,
    replica_map: &ReplicaMap,
    slice: &RunSlice,
    stopped: &BTreeSet<ServerId>,
) -> u64 {
    let mut open = 0;
    let places = spread(replica_map.places(stopped.iter().copied()));
    let has_zones = spread(replica_map.servers().iter().map(|server| server.place)).zones > 1;
    let has_hosts = spread(replica_map.servers().iter().map(|server| server.place)).hosts > 1;
    // Stopping one DataServer, host or zone is the loss that blocks are placed to survive. A rolling upgrade cannot
    // stop less at a time, so the resulting lack of redundancy is counted separately.
    let is_one_domain =
        stopped.len() == 1 || has_hosts && places.hosts == 1 || has_zones && places.zones == 1;
    for part in &slice.parts {
        let storage = part.used.storage();
        let run = &part.used.run;
        let blocks = part.blocks.clone();
        let moved = slice.moved_from(blocks.start);
        let mut blocks = Views::new(replica_map.sweep(blocks.clone()), run, blocks, moved);
        while let Some(block) = blocks.next() {
            let judged = judge(replica_map, block, storage);
            let lost = block
                .expected
                .iter()
                .filter(|server| stopped.contains(server))
                .count();
            let is_unavoidable = judged.health < Health::UnderReplicated
                && (lost == 1 || block.scheme.is_some() && is_one_domain);
            match judged.left_without(|server| stopped.contains(&server)) {
                // The client may already have sent this block. Its write would then be finalized successfully although
                // these DataServers are stopped.
                left if storage == Storage::Allocated => open += u64::from(left == Some(0)),
                Some(0) => answer.last_replicas += 1,
                Some(1) if is_unavoidable && block.wanted == block.needed() + lost => {
                    answer.without_redundancy += 1
                }
                Some(1) if block.wanted > 1 => answer.single_replicas += 1,
                Some(_) | None => {}
            }
        }
    }
    open
}
