//! The MetaServers that a client knows: their connections, and the server that answered last.
//!
//! Invariant: the list only grows, so an index always names the same server. A server that no longer exists
//! costs one refused connection from time to time.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use minfs_net::link::Link;
use minfs_proto::admin::admin_service_client::AdminServiceClient;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::transport::address::InvalidAddress;
use minfs_proto::transport::channel;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_security::{Role, Tls};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};

use super::transport::{LocalMetaServer, Transport};
use crate::Options;
use crate::error::Error;

/// The maximum size of a response in bytes. It is enough for the block list of a file of about 8 TiB.
const MAX_ANSWER: usize = 256 << 20;
/// The time limit for opening a connection to a MetaServer. It is five times as long for a client with a short attempt
/// timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After this time without a connection to one server, the next server is tried in parallel.
const CONNECT_DELAY: Duration = Duration::from_millis(50);
/// Interval and timeout of keep-alive pings while requests wait. They detect a host that disappeared without
/// closing its connections.
const KEEP_ALIVE: Duration = Duration::from_secs(2);
const SHORT_ATTEMPT: Duration = Duration::from_secs(3);
/// HTTP/2 flow control windows in bytes, large enough for big listings.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;
/// The maximum number of servers. It limits what a faulty server can add by naming leaders.
const MAX_SERVERS: usize = 64;

/// One MetaServer. The first use opens the connection; after a failure the next use opens it again.
#[derive(Debug, Clone)]
pub(crate) struct Server(Arc<Connections>);

/// The ways to one MetaServer.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) addr: String,
    pub(crate) link: Link,
    endpoint: Endpoint,
    tls: Tls,
    /// A gRPC channel that opens its connection at the first request.
    lazy: Channel,
    /// The channel that [`Server::connect`] has opened. Once it is set, requests use it instead of `lazy`.
    connected: OnceCell<Channel>,
    /// The further channels of a gateway, which take turns with the first one.
    further: OnceLock<Vec<Channel>>,
    turn: AtomicUsize,
    local: OnceLock<LocalMetaServer>,
}

impl Deref for Server {
    type Target = Connections;

    fn deref(&self) -> &Connections {
        &self.0
    }
}

impl Server {
    pub(crate) fn new(addr: &str, options: &Options) -> Result<Self, InvalidAddress> {
        let tls = &options.tls;
        let keep_alive = !options.legacy_server;
        // A client with a short attempt timeout, such as a DataServer, detects a dead server through that timeout. Its
        // connection can therefore have longer timeouts, and survive the delays of a congested link.
        let patience = if options.attempt_timeout <= SHORT_ATTEMPT {
            5
        } else {
            1
        };
        let mut endpoint = channel::endpoint(addr)?
            .connect_timeout(CONNECT_TIMEOUT * patience)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        if keep_alive {
            endpoint = endpoint
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE * patience);
        }
        Ok(Self(Arc::new(Connections {
            addr: addr.to_owned(),
            link: Link::to(addr),
            lazy: tls.connect_lazy(&endpoint, Role::MetaServer),
            endpoint,
            tls: tls.clone(),
            connected: OnceCell::new(),
            further: OnceLock::new(),
            turn: AtomicUsize::new(0),
            local: OnceLock::new(),
        })))
    }

    /// Opens the connection without sending a request. Returns whether it succeeded. Concurrent callers share
    /// one attempt.
    pub(crate) async fn connect(&self) -> bool {
        let connect = || self.tls.connect_now(&self.endpoint, Role::MetaServer);
        let connected = self.connected.get_or_try_init(connect);
        connected.await.is_ok()
    }

    /// Lets the calls take turns on this many connections.
    fn spread_over(&self, connections: usize) {
        let lazy = |_| self.tls.connect_lazy(&self.endpoint, Role::MetaServer);
        self.further.get_or_init(|| (1..connections).map(lazy).collect());
    }

    fn channel(&self) -> Transport {
        if let Some(local) = self.local.get() {
            return Transport::Local(local.clone());
        }
        let further = self.further.get().map_or(&[][..], Vec::as_slice);
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) % (further.len() + 1);
        let first = self.connected.get().unwrap_or(&self.lazy);
        Transport::Remote(further.get(turn).unwrap_or(first).clone())
    }

    pub(crate) fn files(&self) -> FileSystemClient<Transport> {
        FileSystemClient::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    pub(crate) fn meta(&self) -> MetaServerServiceClient<Transport> {
        MetaServerServiceClient::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    /// Returns a client for a call of any service.
    pub(crate) fn grpc(&self) -> Grpc<Transport> {
        Grpc::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<Transport> {
        AdminServiceClient::new(self.channel())
    }
}

/// The MetaServers that a client knows, and the index of the server to try first.
#[derive(Debug)]
pub(crate) struct Servers {
    known: Mutex<Vec<Server>>,
    preferred: AtomicUsize,
    /// The number of connections to each server.
    connections: AtomicUsize,
    has_local: AtomicBool,
    options: Options,
}

impl Servers {
    pub(crate) fn new(addresses: &[String], options: &Options) -> Result<Self, Error> {
        let known = addresses
            .iter()
            .map(|addr| Server::new(addr, options))
            .collect::<Result<Vec<_>, _>>()?;
        if known.is_empty() {
            return Err(InvalidAddress(String::new()).into());
        }
        Ok(Self {
            known: Mutex::new(known),
            preferred: AtomicUsize::new(0),
            connections: AtomicUsize::new(1),
            has_local: AtomicBool::new(false),
            options: options.clone(),
        })
    }

    fn known(&self) -> MutexGuard<'_, Vec<Server>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn spread_over(&self, connections: usize) {
        let known = self.known();
        self.connections.store(connections, Ordering::Relaxed);
        known.iter().for_each(|server| server.spread_over(connections));
    }

    /// Sends the calls for the first server to `local`.
    pub(crate) fn set_local(&self, local: LocalMetaServer) {
        self.get(0).local.get_or_init(|| local);
        self.has_local.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_local(&self) -> bool {
        self.has_local.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self) -> usize {
        self.known().len()
    }

    /// The server at `index`.
    pub(crate) fn get(&self, index: usize) -> Server {
        let known = self.known();
        known[index % known.len()].clone()
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.known().iter().map(|server| server.addr.clone()).collect()
    }

    pub(crate) fn find(&self, addr: &str) -> Option<usize> {
        self.known().iter().position(|server| server.addr == addr)
    }

    /// Returns the index of the server at `addr`, and adds the server if it is new. Returns `None` if the address is
    /// invalid or the list is full.
    pub(crate) fn learn(&self, addr: &str) -> Option<usize> {
        let mut known = self.known();
        if let Some(index) = known.iter().position(|server| server.addr == addr) {
            return Some(index);
        }
        if known.len() >= MAX_SERVERS {
            return None;
        }
        let server = Server::new(addr, &self.options).ok()?;
        if let connections @ 2.. = self.connections.load(Ordering::Relaxed) {
            server.spread_over(connections);
        }
        known.push(server);
        Some(known.len() - 1)
    }

    /// Returns the index of the server to try first: the server that answered last, or the known leader.
    pub(crate) fn preferred(&self) -> usize {
        self.preferred.load(Ordering::Relaxed)
    }

    /// The server for the first attempt: the preferred one if it has been connected before, else the first
    /// one that accepts a connection. The servers are tried [`CONNECT_DELAY`] apart, or as soon as one has
    /// refused, like the addresses of one host in "happy eyeballs" (RFC 8305). If none accepts, returns the
    /// preferred one.
    pub(crate) async fn first_to_connect(&self) -> usize {
        let preferred = self.preferred();
        let count = self.count();
        if count == 1 || self.get(preferred).connected.initialized() {
            return preferred;
        }
        let mut connecting = FuturesUnordered::new();
        for step in 0..count {
            let index = (preferred + step) % count;
            let server = self.get(index);
            connecting.push(async move { server.connect().await.then_some(index) });
            if let Ok(Some(Some(index))) = timeout(CONNECT_DELAY, connecting.next()).await {
                return index;
            }
        }
        let mut accepted = connecting.filter_map(std::future::ready);
        accepted.next().await.unwrap_or(preferred)
    }

    pub(crate) fn prefer(&self, index: usize) {
        self.preferred.store(index, Ordering::Relaxed);
    }

    /// Makes the server at `index`, which has just answered, the preferred server. Does nothing if that server was
    /// already preferred when the request started (`before`), because the client may have switched to the leader in the
    /// meantime.
    pub(crate) fn prefer_instead(&self, before: usize, index: usize) {
        if index != before {
            self.prefer(index);
        }
    }
}
