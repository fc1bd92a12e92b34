//! Handles `GetLeader` and `GetClusterInfo`, which tell old clients the leader and the servers of the cluster.

use std::time::Instant;

use minfs_proto::dfs::{
    ClusterInfo, DataServerMsg, GetClusterInfoRequest, GetClusterInfoResponse, GetLeaderResponse,
    MetaServerMsg,
};
use minfs_proto::transport::address::HostPort;
use minfs_proto::transport::metadata;

use crate::data_servers::messages::{DataServerReport, DataServerReports};
use crate::gateway::backend::{Backend, POLL_INTERVAL};
use crate::gateway::call::Call;
use crate::gateway::slow::Wait;
use crate::gateway::status::Failure;

/// The number of bytes in the unit that the old protocol calls MB.
const MB: u64 = 1 << 20;

/// Returns the leader and the followers. This call never fails.
///
/// The leader that this node knows may have just died. Old clients give up if they are sent to a dead leader, or get no
/// leader. So this function first has the leader confirm its leadership, and during an election it waits for the
/// winner. If the cluster has no majority, it stops waiting after a few seconds.
pub(super) async fn get_leader(backend: &Backend, call: &Call) -> GetLeaderResponse {
    let now = Instant::now();
    let deadline = (now + backend.outage.wait(now)).min(call.deadline.for_actors());
    let waiting = call.waits.begin(Wait::Leader);
    let confirmed = backend.neighbours.raft_node.await_leader(deadline).await;
    drop(waiting);
    backend.outage.record(now, confirmed, Instant::now());
    let (leader, followers) = meta_servers(backend);
    GetLeaderResponse { leader, followers }
}

/// Returns every MetaServer and every live DataServer. A follower forwards the request, because only the leader knows
/// which DataServers are alive.
pub(super) async fn info(
    backend: &Backend,
    call: &Call,
    request: GetClusterInfoRequest,
) -> Result<GetClusterInfoResponse, Failure> {
    let leadership = &backend.leadership;
    if let Some(leader) = leadership.other_leader(call)? {
        let forwarded = leadership.forward(call, leader, request, |mut client, mut request| async move {
            if call.may_lag() {
                request.metadata_mut().insert(metadata::MAY_LAG, 1.into());
            }
            client.get_cluster_info(request).await
        });
        return forwarded.await;
    }
    // This fails if this node still believes that it leads, but is cut off from the majority.
    backend.neighbours.raft_node.await_read(call).await?;
    let reports = sized_reports(backend, call).await?;
    let (master_meta_server, slave_meta_server) = meta_servers(backend);
    let live = reports.servers.iter().filter(|report| report.alive);
    Ok(GetClusterInfoResponse {
        cluster_info: Some(ClusterInfo {
            master_meta_server,
            slave_meta_server,
            data_server: live.filter_map(data_server).collect(),
        }),
    })
}

/// Returns the reports once every running DataServer has told this leader its size. Programs would take the zeros of a
/// new leader for a small or a full disk.
async fn sized_reports(backend: &Backend, call: &Call) -> Result<DataServerReports, Failure> {
    let is_unheard = |it: &DataServerReport| it.runs() && it.reported_ms.is_none() && it.total_capacity == 0;
    loop {
        let reports = backend.neighbours.registry.reports(call).await?;
        if call.may_lag() || reports.complete || !reports.servers.iter().any(is_unheard) {
            return Ok(reports);
        }
        if Instant::now() >= call.deadline.for_leases() {
            return Err(Failure::NotReady(
                "the leader is new and waits for the sizes of the DataServers",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The leader, and the other MetaServers.
fn meta_servers(backend: &Backend) -> (Option<MetaServerMsg>, Vec<MetaServerMsg>) {
    let leader = backend.leadership.current().leader;
    let is_leader = |name: &str| leader.as_ref().is_some_and(|leader| leader.node.name == name);
    let members = backend.members();
    let others = members.iter().filter(|(name, _)| !is_leader(name));
    let others = others.filter_map(|(_, address)| meta_server(address)).collect();
    let leader = leader
        .as_ref()
        .and_then(|leader| meta_server(&leader.node.grpc_addr));
    (leader, others)
}

fn meta_server(address: &str) -> Option<MetaServerMsg> {
    let HostPort { host, port } = HostPort::split(address)?;
    Some(MetaServerMsg {
        host: host.to_owned(),
        port: port.into(),
    })
}

fn data_server(report: &DataServerReport) -> Option<DataServerMsg> {
    let clamped = |count: u64| i32::try_from(count).unwrap_or(i32::MAX);
    let HostPort { host, port } = HostPort::split(&report.addr)?;
    let used = report.total_capacity.saturating_sub(report.free_space);
    Some(DataServerMsg {
        host: host.to_owned(),
        port: port.into(),
        zone: report.zone.clone(),
        file_total: clamped(report.blocks.len() as u64 + report.foreign_blocks),
        capacity: clamped(report.total_capacity / MB),
        use_capacity: clamped(used / MB),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_server_is_shown_in_megabytes_without_overflow() {
        let report = |free, total| DataServerReport {
            blocks: [1, 2, 3].into(),
            free_space: free,
            total_capacity: total,
            ..crate::testing::report(1)
        };
        let shown = data_server(&report(3 * MB, 10 * MB)).unwrap();
        assert_eq!((shown.file_total, shown.capacity, shown.use_capacity), (3, 10, 7));
        let shown = data_server(&report(5, u64::MAX)).unwrap();
        assert_eq!((shown.capacity, shown.use_capacity), (i32::MAX, i32::MAX));
        assert_eq!(data_server(&report(9, 8)).unwrap().use_capacity, 0);
    }
}
