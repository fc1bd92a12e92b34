//! The relay: a single TLS port through which `minfs`, mounts and the CSI driver on other machines reach the
//! MetaServers and DataServers of `minfs server`. [`minfs_security::transport::relay`] defines the protocol.
//!
//! Invariant: the relay connects only to this server's own client ports. It marks each connection as remote, so that
//! the connection does not get the rights of the server's owner.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_daemon::connections::{
    Connection, ConnectionMetrics, Port, Protocol, Reserve, Stop, WhenFull, allow_open_files,
};
use minfs_proto::transport::address::HostPort;
use minfs_security::transport::relay::{self, Opening};
use minfs_security::{OwnCertificate, Stream};
use tokio::io::{AsyncWriteExt, BufReader, copy_buf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::Status;

use super::ports::answer_grpc_with;

/// The maximum number of relayed connections. The servers accept many more, so remote clients cannot use up the
/// connections that S3 and the console need.
const CONNECTIONS: usize = 2048;

/// The time limit for a TLS handshake, and for flushing a connection when it closes.
const HANDSHAKE: Duration = Duration::from_secs(20);

/// The size of the copy buffers, from which the socket buffers toward a server are derived too. It is small on purpose:
/// with large buffers, a server would see a slow client as long pauses, and mistake it for a dead one.
const BUFFER: usize = 64 << 10;

const NEEDS_TLS: &str = "this port needs TLS: take an invitation with `minfs connect`, and then leave out --server. \
                         An administrator makes one with `minfs user invite`";

/// The addresses at which the servers of a `minfs server` serve clients.
#[derive(Clone, Default)]
pub(super) struct Targets {
    /// The addresses of the MetaServers, with the running ones first.
    pub meta_servers: Vec<String>,
    pub data_servers: Vec<String>,
}

pub(super) struct Relay {
    pub certificate: OwnCertificate,
    /// Returns the current addresses. It is a function because disks can fail and return while the server runs.
    pub targets: Box<dyn Fn() -> Targets + Send + Sync>,
}

impl Relay {
    /// Serves until `stop` completes, and then closes all connections immediately. That is safe, because clients retry
    /// their requests.
    pub fn serve(self, listener: TcpListener, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        // A relayed connection takes three file descriptors. The relay may use half of the limit of open files.
        let connections = CONNECTIONS.min(usize::try_from(allow_open_files() / 6).unwrap_or(usize::MAX));
        if connections < CONNECTIONS {
            log::warn!(
                "relaying at most {connections} connections instead of {CONNECTIONS}: raise the limit of open files (ulimit -n, LimitNOFILE)"
            );
        }
        let mut port = Port::new("relay", listener, connections, &ConnectionMetrics::default());
        port.when_full = WhenFull::Evict;
        port.serve(Arc::new(self), stop)
    }

    /// Connects to the server that the client asks for, and completes the TLS handshake. Returns the client's stream
    /// and the server's stream.
    async fn open(&self, socket: TcpStream, client: IpAddr) -> io::Result<(Stream, TcpStream)> {
        let request = match relay::open(socket).await? {
            Opening::Request(request) => request,
            Opening::PlainGrpc(socket) => {
                answer_grpc_with(socket, Status::unauthenticated(NEEDS_TLS)).await;
                return Err(ErrorKind::PermissionDenied.into());
            }
        };
        let Targets {
            meta_servers,
            data_servers,
        } = (self.targets)();
        let mut known = meta_servers.iter().chain(&data_servers);
        let target = match request.target() {
            None => meta_servers.first(),
            Some(target) => known.find(|address| *address == target),
        };
        let mut server = connect(target.ok_or(ErrorKind::NotFound)?).await?;
        let stream = request.accept(&self.certificate).await?;
        relay::introduce(&mut server, client).await?;
        Ok((stream, server))
    }
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let address = HostPort::split(address).ok_or(ErrorKind::InvalidInput)?;
    let socket = match address.listen_ip() {
        IpAddr::V4(_) => TcpSocket::new_v4()?,
        IpAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if Reserve::of_process().is_taken_by(&socket) {
        return Err(rustix::io::Errno::MFILE.into());
    }
    socket.set_recv_buffer_size(2 * BUFFER as u32)?;
    socket.set_send_buffer_size(2 * BUFFER as u32)?;
    socket.set_nodelay(true)?;
    socket.connect((address.listen_ip(), address.port).into()).await
}

/// Copies data in both directions until the server closes the connection. The relay needs no idle timeout, because the
/// server's timeouts also detect a vanished client.
async fn pass_on(client: Stream, mut server: TcpStream) -> io::Result<()> {
    let (from_client, mut to_client) = tokio::io::split(client);
    let (from_server, mut to_server) = server.split();
    let requests = async {
        // Ignore an error in this direction, and keep forwarding responses: the server may have sent an explanation.
        let _ = copy_buf(&mut BufReader::with_capacity(BUFFER, from_client), &mut to_server).await;
        let _ = to_server.shutdown().await;
        std::future::pending().await
    };
    let answers = async {
        copy_buf(&mut BufReader::with_capacity(BUFFER, from_server), &mut to_client).await?;
        timeout(HANDSHAKE, to_client.shutdown()).await?
    };
    tokio::select! {
        ended = requests => ended,
        ended = answers => ended,
    }
}

impl Protocol for Relay {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        let opened = self.open(socket, connection.address());
        let Some((client, server)) = connection.handshake(HANDSHAKE, &stop, opened).await else {
            return;
        };
        connection.mark_used();
        tokio::select! {
            () = stop.requested() => {}
            _ = pass_on(client, server) => {}
        }
    }
}
