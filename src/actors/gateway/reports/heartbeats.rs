//! Receives the heartbeats of DataServers. The leader passes them to its DataServer registry, and a follower forwards
//! them to the leader.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use minfs_daemon::connections::Connection;
use minfs_proto::admin::reports_client::ReportsClient;
use minfs_proto::admin::{Encryption, ReportBlocksRequest, ReportBlocksResponse};
use minfs_proto::cluster::cluster_id::is_later_epoch;
use minfs_proto::data::reports::BlockChanges;
use minfs_proto::dfs::command::Action;
use minfs_proto::dfs::{Command, HeartbeatRequest, HeartbeatResponse, TicketKey};
use minfs_proto::ids::BlockId;
use minfs_proto::transport::address::HostPort;
use minfs_security::callers::tickets::{Operation, ticket};
use minfs_state::domain::command::Refusal;
use minfs_state::domain::tables::ReadTables;
use prost::Message;

use super::copies;
use crate::data_servers::messages::{DataServerCommand, DataServerLeft, HeartbeatError, HeartbeatReceived};
use crate::gateway::backend::Backend;
use crate::gateway::blocks::locator::NO_DATA_SERVER;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::raft_node::messages::Leader;

/// The maximum length of a DataServer's id or zone name, in bytes. They are limited because the state stores them
/// permanently.
const MAX_SERVER_ID_BYTES: usize = 255;

/// A DataServer's description of a disk failure is truncated to this many characters.
const MAX_DISK_FAILURE_CHARS: usize = 500;

/// Handles a DataServer's heartbeat, and answers it with that DataServer's orders, such as blocks to copy or delete.
pub(crate) async fn receive(
    backend: &Arc<Backend>,
    call: &Call,
    mut request: HeartbeatRequest,
) -> Result<HeartbeatResponse, Failure> {
    admit(backend, call, &mut request).await?;
    if request.leaving {
        return leave(backend, call, request).await;
    }
    let addr = checked_address(&request, call.client_ip())?;
    match backend.leadership.other_leader(call)? {
        Some(leader) => forward(backend, call, leader, request).await,
        None => Ok(take(backend, call, request, addr, None).await?.0),
    }
}

/// Handles a heartbeat that lists only the changed blocks, and answers it with the DataServer's orders, such as blocks
/// to copy or delete.
pub(crate) async fn receive_changes(
    backend: &Arc<Backend>,
    call: &Call,
    mut report: ReportBlocksRequest,
) -> Result<ReportBlocksResponse, Failure> {
    // Truncate these texts, because they are stored in the replicated state.
    let shortened = |text: String, most: usize| String::from_iter(text.chars().take(most));
    let encryption = report.encryption.take().map(|it| Encryption {
        kind: shortened(it.kind, 32),
        key_id: shortened(it.key_id, 32),
        problem: shortened(it.problem, MAX_DISK_FAILURE_CHARS),
    });

    let parts = report.into_parts().filter(|(request, _)| !request.leaving);
    let (mut request, changes) =
        parts.ok_or_else(|| Refusal::invalid_argument("the block report is malformed"))?;
    admit(backend, call, &mut request).await?;
    let addr = checked_address(&request, call.client_ip())?;
    if let Some(leader) = backend.leadership.other_leader(call)? {
        let report = ReportBlocksRequest {
            encryption,
            ..ReportBlocksRequest::new(&request, &changes)
        };
        let send = |channel, report| async move { ReportsClient::new(channel).report_blocks(report).await };
        return backend.leadership.forward_on(call, leader, report, send).await;
    }
    let report = Report { changes, encryption };
    let (answer, mut response) = take(backend, call, request, addr, Some(report)).await?;
    response.answer = answer.encode_to_vec();
    Ok(response)
}

/// Checks that the caller's certificate, if it has one, is that of the DataServer `id`.
pub(crate) fn check_name(call: &Call, id: &str) -> Result<(), Refusal> {
    match &call.requester.data_server {
        Some(name) if name != id => Err(Refusal::permission_denied(format!(
            "the certificate of DataServer {name} does not speak for {id}"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Checks that the caller may send heartbeats for this DataServer id, and starts to watch its connection.
async fn admit(backend: &Arc<Backend>, call: &Call, request: &mut HeartbeatRequest) -> Result<(), Failure> {
    check_name(call, &request.data_server_id)?;
    if call.is_from_old_client
        && !backend
            .settings
            .security
            .old_data_servers()
            .contains(&request.data_server_id)
    {
        let why = format!(
            "DataServer {} has no certificate, and is not in security.legacy_data_servers",
            request.data_server_id
        );
        return Err(Refusal::permission_denied(why).into());
    }
    // The port for old clients refuses `LocatePatched`, without which a DataServer cannot assemble or rebuild a block.
    request.assembles &= !call.is_from_old_client;
    copies::check_position(backend, call).await?;
    if !call.is_forwarded() {
        // Leave the connection number at 0 for a shutdown notice, so that it counts regardless of which connection
        // carried it.
        let connection = call.connection.as_ref().filter(|_| !request.leaving);
        request.connection = connection.map_or(0, |connection| connection.id());
        if let Some(connection) = connection {
            report_disconnect(backend, connection, &request.data_server_id);
        }
    }
    Ok(())
}

/// The parts of a `ReportBlocks` request that a plain heartbeat does not have.
struct Report {
    changes: BlockChanges,
    encryption: Option<Encryption>,
}

/// Passes a heartbeat from `addr` to the registry of this leader.
async fn take(
    backend: &Arc<Backend>,
    call: &Call,
    request: HeartbeatRequest,
    addr: String,
    report: Option<Report>,
) -> Result<(HeartbeatResponse, ReportBlocksResponse), Failure> {
    let cluster_id = backend.cluster_id(call).await;
    let of_this_cluster = is_of_cluster(&request, &cluster_id)?;
    let id = request.data_server_id.clone();
    let (changes, encryption) =
        report.map_or((None, None), |report| (Some(report.changes), report.encryption));
    let heartbeat = HeartbeatReceived {
        id: request.data_server_id,
        blocks: request.block_ids_report,
        changes: changes.map(|changes| (request.process, changes)),
        free_space: request.free_space,
        total_capacity: request.total_capacity,
        zone: request.zone,
        assembles: request.assembles,
        deadline: call.deadline.for_actors(),
        addr_is_derived: addr != request.data_server_addr,
        served: copies::index_of(&cluster_id, call.served()),
        process: if of_this_cluster { request.process } else { 0 },
        is_probed: false,
        of_this_cluster,
        connection: request.connection,
        disk_failure: (!request.disk_failure.is_empty()).then(|| {
            request
                .disk_failure
                .chars()
                .take(MAX_DISK_FAILURE_CHARS)
                .collect()
        }),
        blank: request.blank,
        encryption,
        addr,
    };
    let registry = &backend.neighbours.registry;
    let orders = match registry.heartbeat(call, heartbeat).await {
        Err(Failure::Heartbeat(HeartbeatError::NewProcess(mut heartbeat))) => {
            copies::check_original(backend, call, &cluster_id, &heartbeat).await?;
            heartbeat.is_probed = true;
            registry.heartbeat(call, *heartbeat).await?
        }
        answer => answer?,
    };
    let (mut response, mut for_changes) = response(cluster_id, orders);
    for_changes.coded_below = backend.scanner.state.read(|view| view.counters())?.coded_below;
    response.unregistered = request.blank;
    response.position = copies::position(backend, &response.cluster_id)?;
    add_tickets(backend, &id, &mut response)?;
    Ok((response, for_changes))
}

async fn forward(
    backend: &Backend,
    call: &Call,
    leader: Leader,
    request: HeartbeatRequest,
) -> Result<HeartbeatResponse, Failure> {
    let forwarded = backend
        .leadership
        .forward(call, leader, request, |mut client, request| async move {
            client.heartbeat(request).await
        });
    forwarded.await
}

/// Tells the leader when the connection of a DataServer ends. The connections of a process that dies end at once, long
/// before its heartbeats are overdue.
fn report_disconnect(backend: &Arc<Backend>, connection: &Connection, id: &str) {
    connection.on_disconnect(|| {
        let backend = backend.clone();
        let id = id.to_owned();
        let connection = connection.id();
        Box::new(move || {
            let backend = backend.clone();
            let data_server_id = id.clone();
            tokio::spawn(async move {
                let call = Call::internal(backend.settings.request_timeout);
                let left = HeartbeatRequest {
                    data_server_id,
                    leaving: true,
                    connection,
                    ..HeartbeatRequest::default()
                };
                // Losing this notice is harmless. Without a leader no blocks are allocated, and the next leader notices
                // which DataServers are silent.
                if let Err(failure) = leave(&backend, &call, left).await {
                    log::debug!("the leader does not know that a DataServer's connection ended: {failure:?}");
                }
            });
        })
    });
}

/// Tells the leader that a DataServer stops, or that its connection has ended.
async fn leave(
    backend: &Backend,
    call: &Call,
    request: HeartbeatRequest,
) -> Result<HeartbeatResponse, Failure> {
    if let Some(leader) = backend.leadership.other_leader(call)? {
        return forward(backend, call, leader, request).await;
    }
    let left = DataServerLeft {
        addr: reachable_address(&request.data_server_addr, None).ok(),
        id: request.data_server_id,
        connection: Some(request.connection).filter(|&connection| connection != 0),
    };
    backend.neighbours.registry.left(call, left).await?;
    Ok(HeartbeatResponse::default())
}

/// Returns whether the DataServer's blocks are known to belong to this cluster. Returns false if the DataServer or this
/// node does not know its cluster id.
///
/// # Errors
/// Fails if the blocks belong to a different cluster.
fn is_of_cluster(request: &HeartbeatRequest, cluster_id: &str) -> Result<bool, Refusal> {
    let theirs = &request.cluster_id;
    if theirs.is_empty() || cluster_id.is_empty() {
        Ok(false)
    } else if theirs == cluster_id || is_later_epoch(cluster_id, theirs) {
        Ok(true)
    } else {
        Err(Refusal::about_servers(format!(
            "the blocks of DataServer {} belong to cluster {theirs}, these MetaServers to cluster {cluster_id}: have \
             the MetaServers lost their data, or the wrong data directory?",
            request.data_server_id
        )))
    }
}

/// Adds to the response the keys with which the DataServer verifies tickets, and a ticket for each copy or delete
/// order. Does nothing in an open cluster, which uses no tickets.
fn add_tickets(backend: &Backend, id: &str, response: &mut HeartbeatResponse) -> Result<(), Failure> {
    let office = &backend.settings.tickets;
    let Some(period) = office.period() else {
        return Ok(());
    };
    response.old_locations = old_locations(backend)?;
    let keys = office.keys_for(id).into_iter();
    response.ticket_keys = keys.map(|(period, key)| TicketKey { period, key }).collect();
    let mut orders = response.commands.iter().chain(&response.deliveries);
    let sources: HashMap<_, _> = if orders.any(|order| !order.targets.is_empty()) {
        let servers = backend.scanner.state.read(|view| view.servers())?;
        servers
            .into_iter()
            .map(|server| (server.addr, server.id))
            .collect()
    } else {
        HashMap::new()
    };
    for order in &mut response.deliveries {
        let receiver = order.targets.first().and_then(|addr| sources.get(addr));
        let key = receiver.and_then(|id| office.key(id, period));
        order.ticket = ticket(&[Operation::Write], order.block_id, period, &key).into();
    }
    for order in &mut response.commands {
        let source = order.targets.first().and_then(|addr| sources.get(addr));
        let operations: &[_] = match order.action() {
            Action::DeleteBlock => &[Operation::Read, Operation::Delete],
            Action::CopyBlock => &[Operation::Read, Operation::Write],
        };
        // The DataServer asks a MetaServer for the block's checksum and its other replicas. So the ticket must also be valid
        // at MetaServers (`NO_DATA_SERVER`).
        let data_servers = source.map(String::as_str).into_iter().chain([id, NO_DATA_SERVER]);
        let keys: Vec<_> = data_servers.filter_map(|id| office.key(id, period)).collect();
        order.ticket = ticket(operations, BlockId(order.block_id).whole().0, period, &keys).into();
    }
    Ok(())
}

fn response(cluster_id: String, orders: Vec<DataServerCommand>) -> (HeartbeatResponse, ReportBlocksResponse) {
    let mut response = HeartbeatResponse {
        cluster_id,
        ..HeartbeatResponse::default()
    };
    let mut for_changes = ReportBlocksResponse::default();
    let commands = &mut response.commands;
    let mut command = |action: Action, block: BlockId, targets| {
        commands.push(Command {
            action: action.into(),
            block_id: block.0,
            targets,
            ..Command::default()
        });
    };
    for order in orders {
        match order {
            DataServerCommand::Delete(block) => command(Action::DeleteBlock, block, Vec::new()),
            DataServerCommand::Copy { block, from } => command(Action::CopyBlock, block, vec![from]),
            DataServerCommand::Rebuild(block) => command(Action::CopyBlock, block, Vec::new()),
            DataServerCommand::Deliver { shard, to } => response.deliveries.push(Command {
                action: Action::CopyBlock.into(),
                block_id: shard.0,
                targets: vec![to],
                ..Command::default()
            }),
            DataServerCommand::Rewrite { path } => response.rewrite_path = path,
            DataServerCommand::List(from) => for_changes.list_from = Some(from),
            DataServerCommand::ComeBack => for_changes.has_more = true,
        }
    }
    (response, for_changes)
}

/// Validates the id, address and zone in a heartbeat. Returns the address at which other servers can reach the sender.
fn checked_address(request: &HeartbeatRequest, sender: Option<IpAddr>) -> Result<String, Refusal> {
    let id = &request.data_server_id;
    let addr = &request.data_server_addr;
    if id.is_empty() || addr.is_empty() {
        return Err(Refusal::invalid_argument(
            "a heartbeat needs an id and an address",
        ));
    }
    if id.len() > MAX_SERVER_ID_BYTES {
        return Err(Refusal::invalid_argument(format!(
            "DataServer id has {} bytes",
            id.len()
        )));
    }
    if request.zone.len() > MAX_SERVER_ID_BYTES {
        return Err(Refusal::invalid_argument(format!(
            "the zone of DataServer {id} has {} bytes",
            request.zone.len()
        )));
    }
    reachable_address(addr, sender)
}

/// Whether names and addresses of hosts may contain `c`.
fn is_host_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || ".-_:[]%".contains(c)
}

/// Returns an address at which other servers can reach a DataServer. Old DataServers send their listen address. If its
/// host is unspecified, such as `0.0.0.0`, it is replaced with the IP address that the heartbeat came from.
fn reachable_address(addr: &str, sender: Option<IpAddr>) -> Result<String, Refusal> {
    let invalid =
        |why: &str| Refusal::invalid_argument(format!("DataServer address {why}: {}", addr.escape_debug()));
    let address = HostPort::split(addr).ok_or_else(|| invalid("is not host:port"))?;
    if address.host.len() > 255 || !address.host.chars().all(is_host_char) {
        return Err(invalid("has no usable host"));
    }
    if !address.is_unspecified() {
        return Ok(addr.to_owned());
    }
    sender
        .map(|ip| SocketAddr::new(ip.to_canonical(), address.port).to_string())
        .ok_or_else(|| invalid("has no host, and the sender of the heartbeat is not known"))
}

/// The addresses of the DataServers in `security.legacy_data_servers`.
pub(crate) fn old_locations(backend: &Backend) -> Result<Vec<String>, Failure> {
    let ids = backend.settings.security.old_data_servers();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let servers = backend.scanner.state.read(|view| view.servers())?;
    let old = servers.into_iter().filter(|server| ids.contains(&server.id));
    Ok(old.map(|server| server.addr).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unspecified_host_is_replaced_by_the_sender() {
        let v4: IpAddr = "10.1.2.3".parse().unwrap();
        let v6: IpAddr = "fd00::5".parse().unwrap();
        let mapped: IpAddr = "::ffff:10.1.2.3".parse().unwrap();
        for (addr, sender, expected) in [
            ("0.0.0.0:8001", Some(v4), "10.1.2.3:8001"),
            ("[::]:8001", Some(v4), "10.1.2.3:8001"),
            (":::8001", Some(v4), "10.1.2.3:8001"),
            (":8001", Some(v4), "10.1.2.3:8001"),
            (":8001", Some(mapped), "10.1.2.3:8001"),
            (":8001", Some(v6), "[fd00::5]:8001"),
            ("localhost:8001", Some(v4), "localhost:8001"),
            ("ds-1.example:8001", None, "ds-1.example:8001"),
            ("[fd00::7]:8001", Some(v4), "[fd00::7]:8001"),
        ] {
            assert_eq!(reachable_address(addr, sender).as_deref(), Ok(expected), "{addr}");
        }
    }

    #[test]
    fn an_unusable_address_is_refused() {
        let v4 = "10.1.2.3".parse().ok();
        for addr in [
            "",
            "localhost",
            "localhost:",
            "localhost:0",
            "localhost:70000",
            "a b:1",
            "a\n:1",
        ] {
            assert!(reachable_address(addr, v4).is_err(), "{addr}");
        }
        assert!(reachable_address("0.0.0.0:8001", None).is_err());
    }
}
