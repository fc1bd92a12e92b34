//! The protocol of the relay: the one port at which other machines reach all servers of a `minfs server --network`.
//!
//! These servers listen on loopback, and name each other as `localhost:PORT`. There are two for each disk. The relay ends TLS and
//! passes the bytes on, so a firewall needs one port, and the servers need no certificates. `docs/decisions/0050-relay.md` has the
//! reasons.
//!
//! 1. A client that connects to a MetaServer offers the application protocol (ALPN) `minfs-relay` beside `h2`. A MetaServer chooses
//!    `h2`. A relay chooses `minfs-relay`, and connects the client to any of its MetaServers. So the client needs no setting.
//! 2. From then on, the client opens each connection to a loopback address through that relay. It names the address in the
//!    protocol: `minfs-relay localhost:8001`. The relay connects first and then completes the handshake. So a server that is down
//!    is a failed connect, as without a relay, and no further round trip is needed.
//! 3. The relay begins each of its connections with a header that has the client's address.
//!
//! Invariant: a server treats a connection with that header as one from another account. The relay's own account gives no rights.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use minfs_proto::address::HostPort;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::https::{refuse_plain_http, speaking};
use crate::stream::Encrypted;
use crate::tls::{HANDSHAKE, first_byte, refused};
use crate::{OwnCertificate, Stream};

pub(crate) const PROTOCOL: &str = "minfs-relay";

/// The first byte of the header. No other protocol of the servers begins with it. The client's IPv6 or mapped IPv4 address follows.
const HEADER: u8 = 0x01;

/// The relay that has answered a client last. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownRelay(Arc<Mutex<Option<String>>>);

impl KnownRelay {
    pub fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn set(&self, address: &str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(address.to_owned());
    }

    /// The relay through which the server at `address` is reached. `None`: it is reached directly.
    pub fn before(&self, address: &str) -> Option<String> {
        let is_loopback = HostPort::split(address).is_some_and(|it| it.is_loopback());
        self.get().filter(|relay| is_loopback && relay != address)
    }
}

/// What has come on a new connection to a relay.
pub enum Opening {
    /// A client of MinFS.
    Request(Box<Request>),
    /// Perhaps a client of MinFS without TLS. It understands only an answer in gRPC.
    PlainGrpc(TcpStream),
}

/// A client that waits for the relay's part of the handshake.
pub struct Request {
    begun: StartHandshake<TcpStream>,
    protocol: String,
}

/// Reads what a client of the relay wants. The caller limits the time.
///
/// # Errors
/// It is no client of MinFS, or one of a release without relays.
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
    // Without a protocol in common, the handshake ends with the alert that says so.
    let protocol = protocol.unwrap_or_default();
    Ok(Opening::Request(Box::new(Request { begun, protocol })))
}

impl Request {
    /// The address of the server that the client asks for. `None`: any MetaServer.
    pub fn target(&self) -> Option<&str> {
        Some(self.protocol.split_once(' ')?.1)
    }

    /// Whether the client knows relays. Any other one would look for the DataServers on its own machine.
    pub fn knows_relays(&self) -> bool {
        !self.protocol.is_empty()
    }

    /// Completes the handshake.
    ///
    /// # Errors
    /// The client does not accept the certificate, or does not know relays.
    pub async fn accept(self, certificate: &OwnCertificate) -> io::Result<Stream> {
        let knows_relays = self.knows_relays();
        let protocol = if knows_relays { &self.protocol } else { PROTOCOL };
        let config = speaking(&certificate.config(SystemTime::now()), protocol.as_bytes());
        let stream = self.begun.into_stream(config).await?;
        match knows_relays {
            true => Ok(Stream::Tls(Box::new(Encrypted::new(stream, None)))),
            false => Err(refused("this port is for minfs and for mounts")),
        }
    }
}

/// Tells a server that this connection comes from a `client` of the relay.
///
/// # Errors
/// The server has closed it.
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

/// Explains why a relay has closed the connection instead of answering the handshake.
pub(crate) fn unreachable(relay: &str, address: &str, error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => io::Error::new(
            ErrorKind::ConnectionRefused,
            format!("the server at {address} behind {relay} does not run"),
        ),
        _ => error,
    }
}
