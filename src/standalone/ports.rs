//! Chooses, binds and reserves the ports of `minfs server`.
//!
//! `localhost` means both 127.0.0.1 and `::1`, but each server listens on only one of them. Invariant: no other program
//! listens on the same port of the other address, so a printed `localhost` address always reaches this process.

use std::convert::Infallible;
use std::fs;
use std::future::ready;
use std::io::{self, ErrorKind};
use std::net::{self, IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use minfs_daemon::host::listener;
use minfs_daemon::settings::addresses::{self, parse_listen};
use minfs_proto::transport::address::HostPort;
use minfs_security::Https;
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::Result;

/// The MetaServer's client port is the first free port from this number on. The Raft port and the DataServer's port are
/// at fixed offsets from it.
const FIRST_PORT: u16 = 9090;
const RAFT_OFFSET: u16 = 1000;
const BLOCKS_OFFSET: u16 = addresses::META_SERVER - addresses::DATA_SERVER;

const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

fn is_taken(address: SocketAddr) -> bool {
    net::TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Returns the first pair of client port and Raft port for which both ports and the matching DataServer port are free.
/// Skips the client ports in `known`.
pub(super) fn first_free(known: &[u16]) -> Result<(u16, u16)> {
    let is_free = |port| !LOCALHOST.iter().any(|ip| is_taken((*ip, port).into()));
    // Search from the first disk's port, so that all disks have neighbouring ports even if an operator has changed the
    // first one.
    let first = known
        .first()
        .copied()
        .filter(|port| (BLOCKS_OFFSET..63_000).contains(port));
    let first = first.unwrap_or(FIRST_PORT);
    let ports = (first..first + 900).filter(|port| !known.contains(port));
    let mut ports = ports.map(|port| (port, port + RAFT_OFFSET));
    let found = ports.find(|(port, raft)| [*port, *raft, port - BLOCKS_OFFSET].into_iter().all(is_free));
    Ok(found.ok_or_else(|| format!("no port from {first} to {} is free", first + 900))?)
}

/// Binds `address` without listening, so that no other account can listen there and receive the clients' requests.
/// Returns `None` if this machine has no such address, or if recently closed connections still occupy it.
fn reserve(address: SocketAddr) -> io::Result<Option<TcpSocket>> {
    if is_taken(address) {
        return Err(io::Error::new(
            ErrorKind::AddrInUse,
            format!("{address} is already in use"),
        ));
    }
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    Ok(socket.ok().filter(|socket| socket.bind(address).is_ok()))
}

/// Checks that the ports of the MetaServer and the DataServer are free on both 127.0.0.1 and `::1`, because clients try
/// both. Reserves them on the address that the servers do not listen on.
pub(super) fn reserve_for_servers(meta_server: &str) -> Result<Vec<TcpSocket>> {
    let Some(address) =
        HostPort::split(meta_server).filter(|address| address.is_loopback() && address.ip().is_none())
    else {
        return Ok(Vec::new());
    };
    let mut reserved = Vec::new();
    for port in [address.port, addresses::data_port_beside(meta_server)] {
        let own = minfs_proto::transport::address::localhost();
        let second = SocketAddr::new(LOCALHOST[usize::from(own.is_ipv4())], port);
        let socket = reserve((own, port).into()).and_then(|_| reserve(second));
        reserved.extend(socket.map_err(|error| {
            format!("cannot listen on localhost:{port}: {error}. For other ports, change raft.peers in config.yaml")
        })?);
    }
    Ok(reserved)
}

/// The port of the S3 gateway or of the console.
pub(super) struct HttpPort {
    pub listener: TcpListener,
    /// The `host:port` at which programs on this machine reach the listener.
    local: String,
    pub reserved: Option<TcpSocket>,
}

impl HttpPort {
    /// Returns the URL of this port. With `--network`, it has that option's `host` if other machines reach the port.
    /// Otherwise it has the local address, unless that would fail the check of the certificate in `https`.
    pub fn url(&self, scheme: &str, host: Option<&str>, https: &Https) -> io::Result<String> {
        let address = self.listener.local_addr()?;
        let host = match host {
            Some(host) => (!address.ip().is_loopback()).then(|| host.to_owned()),
            None => self.certified_host(https),
        };
        Ok(match host {
            Some(host) => format!("{scheme}://{host}:{}", address.port()),
            None => format!("{scheme}://{}", self.local),
        })
    }

    /// Returns a host of the certificate of `--https-cert`, unless that certificate is for the local address, too.
    pub fn certified_host(&self, https: &Https) -> Option<String> {
        let hosts = https.public.as_ref()?.hosts();
        let local = HostPort::split(&self.local)?.host;
        if hosts.iter().any(|host| host == local) {
            return None;
        }
        let own = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let exact = hosts.iter().find(|host| !host.starts_with('*')).cloned();
        // A wildcard stands for any name. This machine's name is the most likely one.
        let own_label = own.trim().split('.').next()?;
        let host = exact.or_else(|| Some(hosts.first()?.replacen('*', own_label, 1)))?;
        Some(if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        })
    }
}

/// Returns the address at which programs on this machine reach `listener`.
pub(super) fn local_address(listener: &TcpListener) -> io::Result<SocketAddr> {
    let mut reached = listener.local_addr()?;
    if reached.ip().is_unspecified() {
        // Use 127.0.0.1: a listener on `::` accepts IPv4 too, and a container may have no `::1`.
        reached.set_ip(LOCALHOST[0]);
    }
    Ok(reached)
}

/// Binds an HTTP port at `address`. `option` is the name of the command-line option, for error messages.
pub(super) async fn listen_for_http(option: &str, address: &str, default_port: u16) -> Result<HttpPort> {
    let parsed = parse_listen(address, default_port).map_err(|why| format!("{why} ({option})"))?;
    let listener = listen(&parsed).await;
    http_port(listener.map_err(|error| format!("cannot listen on {address} ({option}): {error}"))?).await
}

/// Binds the console's port, or returns `None` for `--console off`. If the option is not given and the default port is
/// in use, any free port is taken instead.
pub(super) async fn listen_for_console(option: Option<&str>, s3: SocketAddr) -> Result<Option<HttpPort>> {
    let port = s3.port().checked_add(minfs_console::PORT_OFFSET).unwrap_or(0);
    match option {
        Some(off) if off.trim().eq_ignore_ascii_case("off") => Ok(None),
        Some(address) => listen_for_http("--console", address, port).await.map(Some),
        None => {
            let listener = match listener::bind((s3.ip(), port).into()).await {
                Ok(listener) => listener,
                Err(_) => listener::bind((s3.ip(), 0).into()).await?,
            };
            http_port(listener).await.map(Some)
        }
    }
}

async fn http_port(listener: TcpListener) -> Result<HttpPort> {
    let reached = local_address(&listener)?;
    let mut local = reached.to_string();
    let mut reserved = None;
    let named = lookup_host(("localhost", reached.port())).await;
    if named.is_ok_and(|mut named| named.any(|named| named == reached))
        && let Ok(socket) = reserve((LOCALHOST[usize::from(reached.is_ipv4())], reached.port()).into())
    {
        // Prefer the name to an IP address, so that S3 clients can use virtual-hosted-style URLs such as
        // `bucket.localhost`.
        (local, reserved) = (format!("localhost:{}", reached.port()), socket);
    }
    Ok(HttpPort {
        listener,
        local,
        reserved,
    })
}

async fn listen(address: &str) -> io::Result<TcpListener> {
    if let Ok(address) = address.parse() {
        return listener::bind(address).await;
    }
    let addresses: Vec<_> = lookup_host(address).await?.collect();
    // All addresses of the host name must be free. Otherwise two programs would share the name, and each would get some
    // of the clients.
    match addresses.iter().find(|address| is_taken(**address)) {
        Some(taken) => Err(io::Error::new(
            ErrorKind::AddrInUse,
            format!("{taken} is already in use"),
        )),
        None => TcpListener::bind(&*addresses).await,
    }
}

/// Answers every gRPC call on this connection with the error `status`, for a short time. Simply closing the connection
/// would give the client no explanation.
pub(super) async fn answer_grpc_with(client: TcpStream, status: Status) {
    const LASTS: Duration = Duration::from_secs(2);
    let answer = service_fn(|_| ready(Ok::<_, Infallible>(status.clone().into_http::<Body>())));
    let served = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(client), answer);
    let _ = timeout(LASTS, served).await;
}
