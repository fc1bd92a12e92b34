//! CheckStop: what would be unavailable or less safe without a MetaServer or a DataServer.
//!
//! For a DataServer, all blocks are compared with the reports, one page at a time.

use std::time::Instant;

use minfs_proto::admin::{CheckStopRequest, CheckStopResponse};
use minfs_proto::ids::{BlockId, ServerId};

use crate::actors::data_servers::messages::DataServerReports;
use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::status::Failure;
use crate::actors::raft_node::membership::requests::MemberRequest;
use crate::actors::raft_node::messages::ProposeError;
use crate::domain::command::{Refusal, RefusalKind};
use crate::domain::replica_map::{ReplicaMap, Views};
use crate::domain::slices::{RunSlice, SliceBounds, read_runs};
use crate::domain::state::WriteState;
use crate::storage::tables::StateView;

/// What is read at once.
const SLICE: SliceBounds = SliceBounds {
    records: 4096,
    blocks: 1 << 16,
};

/// Says what speaks against stopping a server.
pub(super) async fn check_stop(
    backend: &Backend,
    call: &Call,
    request: CheckStopRequest,
) -> Result<CheckStopResponse, Failure> {
    backend.confirm_leadership(call).await?;
    let CheckStopRequest { node, from } = request;
    let mut reports = backend.neighbours.registry.reports(call).await?;
    // A DataServer that has just stopped cannot help out.
    for report in &mut reports.servers {
        report.alive &= !report.has_left;
    }
    if let Some(server) = reports.named(&node) {
        return check_data_server(backend, call, &reports, server.server, from).await;
    }
    let asked = MemberRequest::CheckStop(node.clone());
    match backend.neighbours.membership.ask(call, asked).await {
        Ok(()) => Ok(CheckStopResponse::default()),
        Err(Failure::Propose(ProposeError::Refused(refusal))) => match refusal.kind {
            RefusalKind::FailedPrecondition => Ok(CheckStopResponse {
                problems: vec![refusal.message],
                ..CheckStopResponse::default()
            }),
            _ => Err(Refusal::not_found(format!("{}; and no DataServer {node}", refusal.message)).into()),
        },
        Err(failure) => Err(failure),
    }
}

async fn check_data_server(
    backend: &Backend,
    call: &Call,
    reports: &DataServerReports,
    server: ServerId,
    from: u64,
) -> Result<CheckStopResponse, Failure> {
    if !reports.complete {
        // To a new leader replicas without a report would look missing.
        return Err(Failure::NotReady(
            "the leader is new and waits for the reports of the DataServers",
        ));
    }
    let others = reports.servers.iter().filter(|other| other.server != server);
    let writable = others.filter(|other| other.alive && other.takes_blocks).count();
    let needed = backend.settings.min_write_replicas as usize;
    let mut answer = CheckStopResponse::default();
    if writable < needed && from == 0 {
        answer.problems.push(format!(
            "writes need {needed} DataServers that take blocks, and {writable} would be left"
        ));
    }
    let replica_map = ReplicaMap::from(reports);
    let until = call.deadline.halfway();
    let scan = move |view: &StateView<'_>| {
        let mut next = Some(BlockId(from.max(1)));
        while let Some(from) = next {
            let slice = read_runs(view, from, SLICE)?;
            count(&mut answer, &replica_map, &slice, server);
            next = slice.next;
            if Instant::now() >= until {
                answer.next = next.map_or(0, |next| next.0);
                break;
            }
        }
        Ok(answer)
    };
    backend.scanner.scan_large(call, scan).await
}

/// Counts the blocks of a slice that need this DataServer.
fn count(answer: &mut CheckStopResponse, replica_map: &ReplicaMap, slice: &RunSlice, server: ServerId) {
    for part in &slice.parts {
        if matches!(part.used.write, WriteState::Open(_)) {
            continue;
        }
        let (run, blocks) = (&part.used.run, part.blocks.clone());
        let moved = slice.moved_from(blocks.start);
        let mut blocks = Views::new(replica_map.sweep(blocks.clone()), run, blocks, moved);
        while let Some(block) = blocks.next() {
            match block.good {
                [only] if *only == server => answer.last_replicas += 1,
                [a, b] if block.wanted > 1 && [a, b].contains(&&server) => answer.single_replicas += 1,
                _ => {}
            }
        }
    }
}
