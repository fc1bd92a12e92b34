//! The port at which `minfs`, mounts and the CSI driver reach this server from other machines. [`minfs_security::relay`] has its
//! protocol.
//!
//! Invariant: it connects only to the ports that this server has for clients, and tells them that the connection is not the owner's.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_daemon::connections::{Connection, ConnectionMetrics, Port, Protocol, Stop, WhenFull};
use minfs_proto::address::HostPort;
use minfs_security::relay::{self, Opening};
use minfs_security::{OwnCertificate, Stream};
use tokio::io::{AsyncWriteExt, BufReader, copy_buf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::Status;

use super::ports::answer_grpc_with;

/// The servers behind it take many more, so the network cannot use up the connections of S3 and the console.
const CONNECTIONS: usize = 2048;

/// The time limit of a handshake, and of sending the last bytes.
const HANDSHAKE: Duration = Duration::from_secs(20);

/// The bytes that are read at once, and that a socket to a server holds in each direction. With large buffers, a server would
/// not notice the pace of a slow client, and would take the pauses for silence.
const BUFFER: usize = 64 << 10;

const NEEDS_TLS: &str = "this port needs TLS: take an invitation with `minfs connect`, and then leave out --server. \
                         An administrator makes one with `minfs user invite`";

/// The addresses at which the servers of a `minfs server` serve clients.
#[derive(Clone, Default)]
pub(super) struct Targets {
    /// Those that run come first.
    pub meta_servers: Vec<String>,
    pub data_servers: Vec<String>,
}

pub(super) struct Relay {
    pub certificate: OwnCertificate,
    /// Disks come and go while the server runs.
    pub targets: Box<dyn Fn() -> Targets + Send + Sync>,
}

impl Relay {
    /// Serves until `stop` completes. Then it closes all connections: clients repeat their requests.
    pub fn serve(self, listener: TcpListener, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut port = Port::new("relay", listener, CONNECTIONS, &ConnectionMetrics::default());
        port.when_full = WhenFull::Evict;
        port.serve(Arc::new(self), stop)
    }

    /// Returns the connections to the client and to its server.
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
    socket.set_recv_buffer_size(2 * BUFFER as u32)?;
    socket.set_send_buffer_size(2 * BUFFER as u32)?;
    socket.set_nodelay(true)?;
    socket.connect((address.listen_ip(), address.port).into()).await
}

/// Copies in both directions until the server closes the connection. The server has the time limits, also for a client that has
/// vanished.
async fn pass_on(client: Stream, mut server: TcpStream) -> io::Result<()> {
    let ((from_client, mut to_client), (from_server, mut to_server)) =
        (tokio::io::split(client), server.split());
    let requests = async {
        // After an error, the server may still have said why.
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
    fn serve(
        self: Arc<Self>,
        socket: TcpStream,
        connection: Arc<Connection>,
        stop: Stop,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let opened = self.open(socket, connection.address());
            let Some((client, server)) = connection.handshake(HANDSHAKE, &stop, opened).await else {
                return;
            };
            connection.mark_used();
            tokio::select! {
                () = stop.requested() => {}
                _ = pass_on(client, server) => {}
            }
        })
    }
}
