//! The MetaServers that a client knows: one connection each, and the server that answered last.
//!
//! Invariant: the list only grows, so an index always names the same server. A server that no longer exists
//! costs one refused connection from time to time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
pub(crate) struct Server {
    pub(crate) addr: String,
    pub(crate) link: Link,
    endpoint: Endpoint,
    tls: Tls,
    /// A gRPC channel that opens its connection at the first request.
    lazy: Channel,
    /// The channel that [`Self::connect`] has opened. Once it is set, requests use it instead of `lazy`.
    connected: Arc<OnceCell<Channel>>,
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
        Ok(Self {
            addr: addr.to_owned(),
            link: Link::to(addr),
            lazy: tls.connect_lazy(&endpoint, Role::MetaServer),
            endpoint,
            tls: tls.clone(),
            connected: Arc::default(),
        })
    }

    /// Opens the connection without sending a request. Returns whether it succeeded. Concurrent callers share
    /// one attempt.
    pub(crate) async fn connect(&self) -> bool {
        let connect = || self.tls.connect_now(&self.endpoint, Role::MetaServer);
        let connected = self.connected.get_or_try_init(connect);
        connected.await.is_ok()
    }

    fn channel(&self) -> Channel {
        self.connected.get().unwrap_or(&self.lazy).clone()
    }

    pub(crate) fn files(&self) -> FileSystemClient<Channel> {
        FileSystemClient::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    pub(crate) fn meta(&self) -> MetaServerServiceClient<Channel> {
        MetaServerServiceClient::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    /// Returns a client for a call of any service.
    pub(crate) fn grpc(&self) -> Grpc<Channel> {
        Grpc::new(self.channel()).max_decoding_message_size(MAX_ANSWER)
    }

    pub(crate) fn admin(&self) -> AdminServiceClient<Channel> {
        AdminServiceClient::new(self.channel())
    }
}

/// The MetaServers that a client knows, and the index of the server to try first.
#[derive(Debug)]
pub(crate) struct Servers {
    known: Mutex<Vec<Server>>,
    preferred: AtomicUsize,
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
            options: options.clone(),
        })
    }

    fn known(&self) -> MutexGuard<'_, Vec<Server>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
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
        known.push(Server::new(addr, &self.options).ok()?);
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
