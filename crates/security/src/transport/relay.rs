//! The protocol of the relay: the single port through which other machines reach all servers of a
//! `minfs server --network`.
//!
//! These servers listen on loopback, and refer to each other as `localhost:PORT`. There are two servers for each disk.
//! The relay terminates TLS and forwards the bytes, so a firewall needs only one open port, and the servers need no
//! certificates. `docs/decisions/0050-relay.md` gives the reasons.
//!
//! 1. A client that connects to a MetaServer offers the application protocols (ALPN) `h2` and `minfs-relay`. A
//!    MetaServer chooses `h2`. A relay chooses `minfs-relay`, and connects the client to any of its MetaServers. So the
//!    client detects a relay without any setting.
//! 2. From then on, the client opens each connection to a loopback address through that relay. It puts the address into
//!    the protocol name: `minfs-relay localhost:8001`. The relay first connects to the server, and then completes the
//!    handshake. So a server that is down shows up as a failed connect, just as without a relay, and no extra round
//!    trip is needed.
//! 3. The relay begins each connection to a server with a header that contains the client's address.
//!
//! Invariant: a server treats a connection with that header as coming from another Unix account. So clients gain no
//! rights from the account that runs the relay.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use minfs_proto::transport::address::HostPort;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::transport::https::{refuse_plain_http, speaking};
use crate::transport::stream::Encrypted;
use crate::transport::tls::{HANDSHAKE, first_byte, refused};
use crate::{OwnCertificate, Stream};

pub(crate) const PROTOCOL: &str = "minfs-relay";

/// The first byte of the header that the relay sends to a server. No other protocol of the servers begins with this
/// byte. The client's address follows, as IPv6 or IPv4-mapped IPv6.
const HEADER: u8 = 0x01;

/// The address of the relay that a client has most recently detected. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownRelay(Arc<Mutex<Option<String>>>);

impl KnownRelay {
    pub fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn set(&self, address: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(address.to_owned());
    }

    /// Returns the relay through which the server at `address` must be reached, or `None` for a direct connection.
    pub fn before(&self, address: &str) -> Option<String> {
        let is_loopback = HostPort::split(address).is_some_and(|it| it.is_loopback());
        self.get().filter(|relay| is_loopback && relay != address)
    }
}

/// The kind of client on a new connection to a relay.
pub enum Opening {
    /// A client that has begun a TLS handshake.
    Request(Box<Request>),
    /// An unencrypted HTTP/2 connection, probably from a MinFS client without TLS. Such a client understands a refusal
    /// only in gRPC.
    PlainGrpc(TcpStream),
}

/// A client that waits for the relay's part of the handshake.
pub struct Request {
    begun: StartHandshake<TcpStream>,
    protocol: String,
}

/// Reads the start of a new connection to the relay, to find out which server the client wants. The caller must apply a
/// timeout.
///
/// # Errors
/// Fails if the client disconnects, or begins with neither a valid TLS handshake nor HTTP/2.
pub async fn open(socket: TcpStream) -> io::Result<Opening> {
    if first_byte(&socket).await? != HANDSHAKE {
        let mut begun = [0; 3];
        socket.peek(&mut begun).await?;
        let advice =
            "This port is for minfs and for mounts. S3 and the console have other ports, with https://";
        return match &begun {
            b"PRI" => Ok(Opening::PlainGrpc(socket)),
            _ => Err(refuse_plain_http(socket, advice).await),
        };
    }
    let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let protocol = (begun.client_hello().alpn().into_iter().flatten())
        .filter_map(|offered| str::from_utf8(offered).ok())
        .find(|offered| offered.split(' ').next() == Some(PROTOCOL))
        .map(str::to_owned);
    // If the client does not offer the relay protocol, the handshake later fails with the TLS alert for "no common
    // protocol".
    let protocol = protocol.unwrap_or_default();
    Ok(Opening::Request(Box::new(Request { begun, protocol })))
}

impl Request {
    /// Returns the address of the server that the client asks for, or `None` if any MetaServer will do.
    pub fn target(&self) -> Option<&str> {
        Some(self.protocol.split_once(' ')?.1)
    }

    /// Returns whether the client supports relays. A client without that support would look for the DataServers on its
    /// own machine.
    pub fn knows_relays(&self) -> bool {
        !self.protocol.is_empty()
    }

    /// Completes the handshake.
    ///
    /// # Errors
    /// Fails if the client rejects the certificate, or does not support the relay protocol.
    pub async fn accept(self, certificate: &OwnCertificate) -> io::Result<Stream> {
        let knows_relays = self.knows_relays();
        let protocol = if knows_relays { &self.protocol } else { PROTOCOL };
        let config = speaking(&certificate.config(SystemTime::now()), protocol.as_bytes());
        let stream = self.begun.into_stream(config).await?;
        if !knows_relays {
            return Err(refused("this port is for minfs and for mounts"));
        }
        Ok(Stream::Tls(Box::new(Encrypted::new(stream, None))))
    }
}

/// Tells a server that this connection comes from a `client` of the relay.
///
/// # Errors
/// Fails if the server has closed the connection.
pub async fn introduce(server: &mut TcpStream, client: IpAddr) -> io::Result<()> {
    let address = match client {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };
    server
        .write_all(&[&[HEADER], &address.octets()[..]].concat())
        .await
}

/// Reads the header of a relay, if the connection begins with one. Returns the address of the relay's client.
pub(crate) async fn read_header(socket: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    if first_byte(socket).await? != HEADER {
        return Ok(None);
    }
    let mut header = [0; 17];
    socket.read_exact(&mut header).await?;
    let [_, address @ ..] = header;
    Ok(Some(Ipv6Addr::from(address).to_canonical()))
}

/// Translates the error when a relay closes the connection during the handshake, which means that the server behind it
/// is not running.
pub(crate) fn unreachable(relay: &str, address: &str, error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => io::Error::new(
            ErrorKind::ConnectionRefused,
            format!("the server at {address} behind {relay} does not run"),
        ),
        _ => error,
    }
}
