//! gRPC connections over [`Tls`]. The first use opens a connection; after a failure the next use opens it again and resolves
//! the host name again.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use minfs_net::dial;
use minfs_net::link::{Link, Watched};
use minfs_proto::transport::address::InvalidAddress;
use minfs_proto::transport::channel::endpoint;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::Service;

use crate::pki::certificates::PROTOCOL;
use crate::transport::relay;
use crate::transport::tls::refused;
use crate::{Expected, Mode, Role, Stream, Tls};

/// The maximum number of connections in a pool, which is more than a cluster needs. At this limit, the pool drops all
/// its connections, and opens them again on demand.
const MAX_CHANNELS: usize = 1024;

type Connecting<'a> = Pin<Box<dyn Future<Output = Result<Channel, tonic::transport::Error>> + Send + 'a>>;

impl Tls {
    /// Returns a channel to a server with this role. The connection is opened at the first request.
    pub fn connect_lazy(&self, endpoint: &Endpoint, role: Role) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector(role))
    }

    /// Connects to a server with this role immediately, and returns the channel.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if its certificate is not the expected one.
    pub async fn connect_now(
        &self,
        endpoint: &Endpoint,
        role: Role,
    ) -> Result<Channel, tonic::transport::Error> {
        self.connecting(endpoint, role).await
    }

    /// Returns the connect future in a box, so that the HTTP/2 and TLS code is not compiled again in each calling
    /// crate.
    fn connecting<'a>(&'a self, endpoint: &'a Endpoint, role: Role) -> Connecting<'a> {
        Box::pin(endpoint.connect_with_connector(self.connector(role)))
    }

    /// Calls [`minfs_net::await_dns`] for `address`, or for the relay through which that address is reached.
    pub async fn await_dns(&self, address: &str, limit: Duration) {
        let relay = self.relay.before(address);
        minfs_net::await_dns(relay.as_deref().unwrap_or(address), limit).await;
    }

    /// Opens a raw connection to the server with this role at `address` (`host:port`). The stream can carry gRPC or
    /// another protocol.
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if its certificate is not the expected one.
    pub async fn connect_to(&self, address: &str, role: Role) -> io::Result<Stream> {
        if let Some(relay) = self.relay.before(address) {
            return self.connect_through(&relay, address).await;
        }
        let protocols = [PROTOCOL, relay::PROTOCOL.as_bytes()];
        let protocols = &protocols[..if role == Role::MetaServer { 2 } else { 1 }];
        let mode = self.mode_for(address, role);
        let expected = Expected::any(role);
        let stream = self
            .connect_in(mode, &expected, host_of(address), protocols, || dial(address))
            .await?;
        if speaks(&stream, relay::PROTOCOL) {
            self.relay.set(address);
        }
        Ok(stream)
    }

    /// Connects to the server at `address` through `relay`. A relay always presents a MetaServer's certificate, even
    /// when the target is a DataServer.
    async fn connect_through(&self, relay: &str, address: &str) -> io::Result<Stream> {
        let protocol = format!("{} {address}", relay::PROTOCOL);
        let expected = Expected::any(Role::MetaServer);
        let stream = self
            .connect_in(
                Mode::Required,
                &expected,
                host_of(relay),
                &[protocol.as_bytes()],
                || dial_relay(relay),
            )
            .await;
        let stream = stream.map_err(|error| relay::unreachable(relay, address, error))?;
        if !speaks(&stream, &protocol) {
            return Err(refused(format!("{relay} is no relay any more")));
        }
        Ok(stream)
    }

    fn connector(
        &self,
        role: Role,
    ) -> impl Service<Uri, Response = TokioIo<Watched<Stream>>, Error = io::Error, Future: Send> + Send + 'static
    {
        let tls = self.clone();
        tower::service_fn(move |uri: Uri| {
            let tls = tls.clone();
            async move {
                let address = uri.authority().map_or("", |authority| authority.as_str());
                Ok(TokioIo::new(
                    Link::to(address).watch(tls.connect_to(address, role).await?),
                ))
            }
        })
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn speaks(stream: &Stream, protocol: &str) -> bool {
    matches!(stream, Stream::Tls(stream) if stream.protocol() == Some(protocol.as_bytes()))
}

/// Opens a TCP connection to a relay, with short keepalive timeouts.
///
/// In a home network, either machine can get a new address, and the old connections then die without being closed. The
/// keepalive makes the kernel close them, even while they are idle. Otherwise a write would wait for each dead
/// connection in turn.
async fn dial_relay(relay: &str) -> io::Result<TcpStream> {
    const PROBE: Duration = Duration::from_secs(3);
    const GIVE_UP_MS: u32 = 9000;
    let socket = dial(relay).await?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, PROBE)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE)?;
    sockopt::set_tcp_user_timeout(&socket, GIVE_UP_MS)?;
    Ok(socket)
}

/// A pool with one gRPC connection per address, for servers with one role. Clones share the pool.
#[derive(Clone, Debug)]
pub struct Channels {
    tls: Tls,
    role: Role,
    tune: fn(Endpoint) -> Endpoint,
    open: Arc<Mutex<HashMap<String, Channel>>>,
}

impl Channels {
    /// Creates an empty pool. `tune` sets the timeouts and flow control windows of each endpoint.
    pub fn new(tls: Tls, role: Role, tune: fn(Endpoint) -> Endpoint) -> Self {
        Self {
            tls,
            role,
            tune,
            open: Arc::default(),
        }
    }

    /// Returns the connection to `addr` (`host:port`) without waiting. The first call opens it. Call this
    /// inside the Tokio runtime that uses the connection.
    ///
    /// # Errors
    /// Fails if `addr` is not a valid address.
    pub fn get(&self, addr: &str) -> Result<Channel, InvalidAddress> {
        // A panic cannot leave the map in an inconsistent state.
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = open.get(addr) {
            return Ok(channel.clone());
        }
        let endpoint = (self.tune)(endpoint(addr)?);
        let channel = self.tls.connect_lazy(&endpoint, self.role);
        if open.len() >= MAX_CHANNELS {
            open.clear();
        }
        open.insert(addr.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// Whether this is the error of a TLS handshake with a server that has no HTTP/2, such as an S3 gateway.
pub fn refuses_http2(error: &(dyn Error + 'static)) -> bool {
    let inside = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    let alert = rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol);
    inside.and_then(|inside| inside.downcast_ref()) == Some(&alert)
}

/// Returns the message of a gRPC status, followed by its root cause, such as "connection refused".
pub fn with_root_cause(status: &Status) -> String {
    let root = std::iter::successors(status.source(), |&error| error.source()).last();
    match root.map(ToString::to_string) {
        Some(root) if !status.message().contains(&root) => format!("{}: {root}", status.message()),
        _ => status.message().to_owned(),
    }
}

/// Returns whether a call failed because of authentication: the server is reachable, but it refuses this program, or it
/// is not the expected server.
pub fn is_refusal(status: &Status) -> bool {
    let by_status = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    let mut source = status.source();
    while let Some(error) = source {
        let io = error.downcast_ref::<io::Error>();
        if error.is::<rustls::Error>() || io.is_some_and(|io| io.kind() == io::ErrorKind::PermissionDenied) {
            return true;
        }
        // `io::Error::source` skips the wrapped error, so get that error with `get_ref`.
        let inside = io
            .and_then(io::Error::get_ref)
            .map(|inside| inside as &(dyn Error + 'static));
        source = inside.or_else(|| error.source());
    }
    by_status
}
