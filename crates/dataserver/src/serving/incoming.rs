//! Accepts connections on this DataServer's ports, and limits their number. The first bytes of a connection select the
//! protocol: gRPC, direct reads or direct writes.
//!
//! Invariant: after its handshake, a connection counts towards its client's memory budget. Connections alone can never
//! use up all memory.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, pending};
use minfs_daemon::connections::{
    Connection, ConnectionLimits, ConnectionMetrics, Grpc, Port, Protocol, Routes, Stop, WhenFull, reflection,
};
use minfs_daemon::observability::calls::{Calls, Measured};
use minfs_proto::DESCRIPTORS;
use minfs_proto::blocks::blocks_server::BlocksServer;
use minfs_proto::data::direct_reads::PREFACE;
use minfs_proto::dfs::data_server_service_server::DataServerServiceServer;
use minfs_proto::transport::channel::MAX_FRAME;
use minfs_security::Tls;
use minfs_security::transport::old_clients::{address_for_old_clients, port_for_old_clients};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tonic::server::NamedService;
use tonic_health::pb::health_server::HealthServer;

use super::direct_reads::DirectReads;
use super::direct_writes;
use super::service::{CLIENT_TIMEOUT_FACTOR, Service};
use super::small_blocks::SmallBlocks;
use crate::StartError;
use crate::access::admission::Admission;
use crate::access::shares::Party;
use crate::directory::copies::CopyCheck;
use crate::transfers::liveness::HealthChecks;
use crate::transfers::peers::{CONNECTION_WINDOW, OwnAddress, PING_TIMEOUT, Peers, STREAM_WINDOW};

/// The timeout for the TLS handshake, and again for the first bytes that select the protocol.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of connections that have not sent their first request yet.
const MAX_HANDSHAKES: usize = 1024;

/// The memory that is reserved for each connection's buffers, in bytes.
const CONNECTION: usize = 192 << 10;

/// The interval of keep-alive pings. They find clients that disappeared without closing the connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

const LIMITS: ConnectionLimits = ConnectionLimits {
    // The client queues calls beyond this number.
    streams: 1024,
    stream_window: STREAM_WINDOW,
    connection_window: CONNECTION_WINDOW,
    max_frame: MAX_FRAME,
    keepalive: (KEEP_ALIVE, PING_TIMEOUT),
    preface_timeout: HANDSHAKE_TIMEOUT,
    verify_timeout: None,
    excess_timeout: Duration::ZERO,
    response_timeout: Duration::from_secs(30),
    // Responses need no limit here, because `admission` accounts for their memory. So a stalled reader loses only its
    // own call, and not the shared connection.
    responses: None,
};

/// Serves the ports of one DataServer, and counts their calls and connections.
pub(crate) struct Ports {
    pub calls: Calls,
    pub connections: ConnectionMetrics,
    pub copies: Option<Arc<CopyCheck>>,
}

impl Ports {
    pub fn new() -> Ports {
        let services = [
            DataServerServiceServer::<Service>::NAME,
            BlocksServer::<SmallBlocks>::NAME,
        ];
        Ports {
            calls: Calls::of(&DESCRIPTORS, &services),
            connections: ConnectionMetrics::default(),
            copies: None,
        }
    }

    /// Serves until `stop` completes, and then waits for running calls. Direct reads are aborted immediately.
    pub fn serve(
        &self,
        name: &'static str,
        listener: TcpListener,
        service: Service,
        tls: Tls,
        stop: BoxFuture<'static, ()>,
    ) -> Result<BoxFuture<'static, ()>, StartError> {
        let grpc_error = |e: tonic_reflection::server::Error| StartError::Grpc(e.to_string());
        let shared = Arc::new(service.clone());
        let routes = Routes::default()
            .with(Measured::new(
                DataServerServiceServer::from_arc(shared.clone()),
                &self.calls,
            ))
            .with(Measured::new(BlocksServer::new(SmallBlocks(shared)), &self.calls))
            .with(HealthServer::new(HealthChecks::new(
                service.store.disk().clone(),
                self.copies.clone(),
            )))
            .with(reflection().build_v1().map_err(grpc_error)?)
            .with(reflection().build_v1alpha().map_err(grpc_error)?);
        let admission = Admission {
            routes,
            memory: service.memory.clone(),
            timeout: service.stall_timeout * CLIENT_TIMEOUT_FACTOR,
        };
        // Connections may use at most three quarters of the memory budget, so that a quarter remains for calls.
        let connections = service.memory.total() / 4 * 3 / CONNECTION;
        let mut port = Port::new(name, listener, connections, &self.connections);
        (port.max_unverified, port.when_full) = (MAX_HANDSHAKES, WhenFull::Evict);
        let protocols = Protocols {
            grpc: Grpc::new(tls, admission, LIMITS),
            direct_reads: DirectReads::new(service.clone(), self.calls.clone()),
            service,
            calls: self.calls.clone(),
        };
        Ok(port.serve(Arc::new(protocols), stop))
    }

    /// Serves the old clients of a secured cluster on a separate port. Their writes are forwarded to the corresponding
    /// ports of the other DataServers.
    pub async fn serve_old_clients(
        &self,
        service: &Service,
        tls: Tls,
        advertised: &str,
        addr: SocketAddr,
    ) -> Result<BoxFuture<'static, ()>, StartError> {
        let listen_error = |source| StartError::Listen { addr, source };
        let port = port_for_old_clients(addr.port()).map_err(|why| listen_error(io::Error::other(why)))?;
        let mut listening = addr;
        listening.set_port(port);
        let listener = minfs_daemon::host::listener::bind(listening)
            .await
            .map_err(listen_error)?;
        let own_address = OwnAddress {
            advertised: address_for_old_clients(advertised),
            listening,
        };
        let members = service.peers.members.for_old_clients();
        let service = service.for_old_clients(Peers::new(own_address, Tls::off(), members));
        self.serve("old_clients", listener, service, tls, Box::pin(pending()))
    }
}

/// The handlers for the protocols that share one port.
struct Protocols {
    grpc: Arc<Grpc>,
    direct_reads: DirectReads,
    service: Service,
    calls: Calls,
}

impl Protocol for Protocols {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        let Some((mut stream, caller)) = self.grpc.accept(socket, &connection, &stop).await else {
            return;
        };
        let _memory = match self.service.memory.take(Party::of(Some(&caller)), CONNECTION) {
            Ok(memory) => memory,
            Err(status) => return log::debug!("a connection was closed: {}", status.message()),
        };
        let mut begun = [0; PREFACE.len()];
        let read = stream.read_exact(&mut begun);
        if connection
            .handshake(HANDSHAKE_TIMEOUT, &stop, read)
            .await
            .is_none()
        {
            return;
        }
        if begun == minfs_proto::data::direct_writes::PREFACE && !caller.is_refused() {
            let served =
                direct_writes::serve(&self.service, &self.calls, stream, &caller, &connection, &stop);
            return served
                .await
                .unwrap_or_else(|error| log::debug!("direct writes ended: {error}"));
        }
        if begun != PREFACE || caller.is_refused() {
            let stream = (Bytes::copy_from_slice(&begun), stream);
            return self.grpc.clone().run(stream, caller, connection, stop).await;
        }
        tokio::select! {
            () = stop.requested() => {}
            served = self.direct_reads.serve(stream, &caller, &connection) => if let Err(error) = served {
                log::debug!("direct reads ended: {error}");
            },
        }
    }
}
