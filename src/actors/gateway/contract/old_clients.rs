//! Translates the answers for old clients of a secured cluster. Each server address in an answer is replaced with that
//! server's port for old clients. Old DataServers have only one port, so their addresses stay unchanged.

use minfs_daemon::connections::Encoded;
use minfs_proto::admin::ReportBlocksResponse;
use minfs_proto::dfs::{
    GetBlockLocationsResponse, GetClusterInfoResponse, GetLeaderResponse, GetReplicationInfoResponse,
    HeartbeatResponse, MetaServerMsg,
};
use minfs_proto::transport::address::HostPort;
use minfs_security::transport::old_clients::{address_for_old_clients, port_for_old_clients};
use prost::Message;
use tonic::{Response, Status};

use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::reports::heartbeats::old_locations;
use crate::gateway::status::Failure;

/// An answer that contains server addresses.
pub(super) trait Addresses {
    /// Replaces each address with the server's address for old clients, except for the addresses of old DataServers,
    /// which are listed in `old`.
    fn translate(&mut self, old: &[String]);
}

/// Builds the response, and translates the addresses in it if the call arrived on the port for old clients.
pub(super) fn respond<T: Addresses>(
    backend: &Backend,
    call: &Call,
    answer: Result<T, Failure>,
) -> Result<Response<T>, Status> {
    let translated = answer.and_then(|answer| translated(backend, call, answer));
    backend.respond(call, translated)
}

fn translated<T: Addresses>(backend: &Backend, call: &Call, mut answer: T) -> Result<T, Failure> {
    if call.is_from_old_client {
        answer.translate(&old_locations(backend)?);
    }
    Ok(answer)
}

/// Encodes the leader's answer to a forwarded request. Translates the addresses in it first if the call arrived on the
/// port for old clients.
pub(super) fn encode(
    backend: &Backend,
    call: &Call,
    answer: impl Addresses + Message,
) -> Result<Encoded, Failure> {
    let answer = translated(backend, call, answer)?;
    let mut encoded = backend.answer(call);
    encoded.merge(&answer)?;
    Ok(encoded)
}

/// The ids of the old DataServers, if the call came over the port for old clients.
pub(super) fn old_port(backend: &Backend, call: &Call) -> Option<Vec<String>> {
    let ids = || backend.settings.security.old_data_servers().to_vec();
    call.is_from_old_client.then(ids)
}

fn translate_port(port: &mut i32) {
    let translated = u16::try_from(*port).map(port_for_old_clients);
    if let Ok(Ok(translated)) = translated {
        *port = translated.into();
    }
}

fn translate_all(addresses: &mut [String], old: &[String]) {
    for address in addresses.iter_mut().filter(|address| !old.contains(address)) {
        *address = address_for_old_clients(address);
    }
}

fn translate_meta_servers<'m>(servers: impl IntoIterator<Item = &'m mut MetaServerMsg>) {
    servers
        .into_iter()
        .for_each(|server| translate_port(&mut server.port));
}

impl Addresses for GetLeaderResponse {
    fn translate(&mut self, _: &[String]) {
        translate_meta_servers(self.leader.iter_mut().chain(&mut self.followers));
    }
}

impl Addresses for GetClusterInfoResponse {
    fn translate(&mut self, old: &[String]) {
        let Some(info) = &mut self.cluster_info else {
            return;
        };
        translate_meta_servers(
            info.master_meta_server
                .iter_mut()
                .chain(&mut info.slave_meta_server),
        );
        for server in &mut info.data_server {
            let mut old = old.iter().filter_map(|address| HostPort::split(address));
            if !old.any(|old| old.host == server.host && i32::from(old.port) == server.port) {
                translate_port(&mut server.port);
            }
        }
    }
}

impl Addresses for GetBlockLocationsResponse {
    fn translate(&mut self, old: &[String]) {
        for block in &mut self.block_locations {
            translate_all(&mut block.locations, old);
            block.ticket.clear();
        }
    }
}

impl Addresses for GetReplicationInfoResponse {
    fn translate(&mut self, old: &[String]) {
        for block in self.files.iter_mut().flat_map(|file| &mut file.blocks) {
            translate_all(&mut block.locations, old);
            translate_all(&mut block.expected_locations, old);
        }
    }
}

impl Addresses for HeartbeatResponse {
    fn translate(&mut self, old: &[String]) {
        // A sender on this port is not authenticated, so it gets no ticket keys, tickets or file paths.
        self.ticket_keys.clear();
        self.rewrite_path.clear();
        for order in &mut self.commands {
            translate_all(&mut order.targets, old);
            order.ticket.clear();
        }
    }
}

impl Addresses for ReportBlocksResponse {
    fn translate(&mut self, old: &[String]) {
        let mut answer = self.heartbeat().unwrap_or_default();
        answer.translate(old);
        self.answer = answer.encode_to_vec();
    }
}
