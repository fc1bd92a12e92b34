//! Connections to other MetaServers, by the name of the peer.
//!
//! The clients of both peer services take their channels here. Addresses can change while the node runs, so each connect
//! looks the address up, and nothing else stores one. That is why `minfs_proto::transport::channel`, which has one connection for
//! each address, is not used here.
//!
//! Invariants: an urgent message never queues behind a large one, because each [`ConnectionClass`] has its own
//! connection. No connection stays open to an address that the peer has left.

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::channel::oneshot;
use hyper_util::rt::TokioIo;
use minfs_net::dial;
use minfs_proto::transport::address::HostPort;
use minfs_security::{Expected, Role, Stream, Tls};
use tokio::io::{AsyncRead, Join, ReadBuf, ReadHalf, WriteHalf};
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use super::types::Node;

/// The largest message between peers, in bytes. Append requests are far smaller, but one entry must fit, whatever a client
/// sent.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// How long one address may take to accept a connection. Then the next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Each connection sends a ping this often. It is closed when a ping is not answered within the same time.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// The ping timeout on connections for entries and snapshots, where a ping may queue behind much data. A dead peer is
/// still noticed quickly, because these connections are closed when the heartbeat connection breaks.
pub(super) const BULK_PING: Duration = Duration::from_secs(30);

/// The HTTP/2 flow-control window of one stream, in bytes. `CONNECTION_WINDOW` is the window of a whole connection.
pub(super) const STREAM_WINDOW: u32 = 4 << 20;
pub(super) const CONNECTION_WINDOW: u32 = 8 << 20;

/// What a connection is for. Each peer has one connection of each class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionClass {
    /// Heartbeats, votes, leadership transfer.
    Control,
    /// Log entries.
    Replication,
    /// Snapshots.
    Snapshot,
    /// The peer service: forwarded requests and reads.
    Peer,
}

/// One connection for each peer and class. It connects at its first use, and again after it broke. Clones share the
/// connections.
#[derive(Clone, Default)]
pub struct Channels {
    tls: Tls,
    channels: Arc<Mutex<HashMap<(String, ConnectionClass), Channel>>>,
    addresses: Arc<Mutex<Addresses>>,
}

/// The known addresses of the peers, keyed by their names.
#[derive(Default)]
struct Addresses {
    /// The addresses in this node's `raft.peers`.
    configured: HashMap<String, String>,
    /// The addresses in the cluster's membership.
    members: HashMap<String, String>,
    /// The addresses that peers have announced after a move, and that the membership does not contain yet.
    announced: HashMap<String, String>,
    /// For each peer, an address at which a different node answered. That address is tried last.
    taken: HashMap<String, String>,
    /// Open connections: their address, and the sender whose drop closes them.
    open: HashMap<(String, ConnectionClass), (String, oneshot::Sender<()>)>,
}

impl Addresses {
    /// Returns the addresses to try for a peer, best first. The configured address is the fallback after the
    /// membership's address. It is needed when all nodes have moved, because then there is no leader that could update
    /// the membership.
    fn of(&self, peer: &str) -> Vec<String> {
        let mut addresses = Vec::new();
        for source in [&self.announced, &self.members, &self.configured] {
            if let Some(address) = source.get(peer)
                && !addresses.contains(address)
            {
                addresses.push(address.clone());
            }
        }
        let taken = self.taken.get(peer);
        addresses.sort_by_key(|address| Some(address) == taken);
        addresses
    }

    /// Closes the connections for whose peer and address `outdated` is true.
    fn close(&mut self, outdated: impl Fn(&str, &String) -> bool) {
        self.open
            .retain(|(peer, _), (address, _)| !outdated(peer, address));
    }

    /// Closes the connections to addresses that are no longer those of their peer.
    fn close_outdated(&mut self) {
        let open = self.open.iter();
        let outdated: HashSet<_> = open
            .filter(|((peer, _), (address, _))| !self.of(peer).contains(address))
            .map(|(key, _)| key.clone())
            .collect();
        self.open.retain(|key, _| !outdated.contains(key));
    }
}

impl Channels {
    /// Creates the channels from the configured peers, given as pairs of name and `raft_addr`.
    pub fn with_configured(configured: impl IntoIterator<Item = (String, String)>) -> Self {
        let channels = Channels::default();
        channels.addresses().configured = configured.into_iter().collect();
        channels
    }

    /// Secures the connections with `tls`. Each peer must then present a certificate with its name.
    pub fn secured(self, tls: Tls) -> Self {
        Channels { tls, ..self }
    }

    /// How the connections are secured.
    pub fn tls(&self) -> &Tls {
        &self.tls
    }

    /// Updates the addresses of these members. Connections to their old addresses close at once.
    pub fn update_members<'n>(&self, members: impl IntoIterator<Item = &'n Node>) {
        let mut addresses = self.addresses();
        for node in members {
            let name = node.name.clone();
            let address = node.raft_addr.clone();
            let before = addresses.members.insert(name, address);
            if before.is_some_and(|before| before != node.raft_addr) {
                addresses.announced.remove(&node.name);
                addresses.taken.remove(&node.name);
            }
        }
        addresses.close_outdated();
    }

    /// Records the address that a peer has announced. Connections to its other addresses close at once.
    pub fn announce(&self, peer: &str, address: &str) {
        let mut addresses = self.addresses();
        addresses.announced.insert(peer.to_owned(), address.to_owned());
        addresses.taken.remove(peer);
        addresses.close(|name, open| name == peer && open != address);
    }

    /// Notes that a different node answered at the peer's current address. If another address is known for the peer,
    /// the next connection tries that first.
    pub fn answered_by_another(&self, peer: &str) {
        let mut addresses = self.addresses();
        let key = (peer.to_owned(), ConnectionClass::Peer);
        let Some((taken, _)) = addresses.open.get(&key) else {
            return;
        };
        if addresses.of(peer).len() > 1 {
            let taken = taken.clone();
            addresses.close(|name, open| name == peer && *open == taken);
            addresses.taken.insert(peer.to_owned(), taken);
        }
    }

    /// Returns the connection of `class` to a peer. This does not wait, because the connection is established by the
    /// first call on it. Call this on the runtime that uses the connection.
    pub fn get(&self, peer: &str, class: ConnectionClass) -> Channel {
        // Poisoning can be ignored: each change is a single insertion, so a panic cannot leave the map inconsistent.
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (peer.to_owned(), class);
        channels
            .entry(key)
            .or_insert_with_key(|(peer, class)| self.connect_lazy(peer, *class))
            .clone()
    }

    fn connect_lazy(&self, peer: &str, class: ConnectionClass) -> Channel {
        let addresses = self.addresses.clone();
        let tls = self.tls.clone();
        let peer = peer.to_owned();
        let ping = match class {
            ConnectionClass::Control | ConnectionClass::Peer => KEEP_ALIVE,
            ConnectionClass::Replication | ConnectionClass::Snapshot => BULK_PING,
        };
        // This placeholder URI appears only in request headers. The connector looks up the real address.
        Endpoint::from_static("http://metaserver")
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(ping)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
                let connected = connect(addresses.clone(), tls.clone(), peer.clone(), class);
                async move { connected.await.map(TokioIo::new) }
            }))
    }

    fn addresses(&self) -> MutexGuard<'_, Addresses> {
        lock(&self.addresses)
    }
}

/// Locks the addresses, ignoring poisoning. Each change is a single insertion or removal, so a panic cannot leave them
/// inconsistent.
fn lock(addresses: &Mutex<Addresses>) -> MutexGuard<'_, Addresses> {
    addresses.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Connects to a peer at the first of its addresses that accepts.
async fn connect(
    addresses: Arc<Mutex<Addresses>>,
    tls: Tls,
    peer: String,
    class: ConnectionClass,
) -> io::Result<Join<PeerReader, WriteHalf<Stream>>> {
    if class == ConnectionClass::Control {
        // If there was an earlier control connection, it has broken, so the peer may be dead. Close the bulk
        // connections too, instead of waiting for their long ping timeout.
        let mut addresses = lock(&addresses);
        if addresses.open.remove(&(peer.clone(), class)).is_some() {
            for bulk in [ConnectionClass::Replication, ConnectionClass::Snapshot] {
                addresses.open.remove(&(peer.clone(), bulk));
            }
        }
    }
    let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("no address of {peer} is known"));
    let candidates = lock(&addresses).of(&peer);
    let expected = Expected {
        role: Role::MetaServer,
        name: Some(peer.clone()),
    };
    for address in candidates {
        let host = HostPort::split(&address).map_or("", |address| address.host);
        let connecting = tls.connect(&expected, host, || dial(&address));
        let (kind, why) = match timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(stream)) => {
                let (open, closed) = oneshot::channel();
                let mut addresses = lock(&addresses);
                addresses.open.insert((peer, class), (address, open));
                // The address may have changed since it was looked up.
                addresses.close_outdated();
                let (stream, writer) = tokio::io::split(stream);
                return Ok(tokio::io::join(PeerReader { stream, closed }, writer));
            }
            Ok(Err(error)) => (error.kind(), error.to_string()),
            Err(_) => (io::ErrorKind::TimedOut, "no answer".to_owned()),
        };
        failure = io::Error::new(kind, format!("cannot connect to {peer} at {address}: {why}"));
    }
    Err(failure)
}

/// The receiving half of a connection. Reading fails as soon as the peer has another address.
struct PeerReader {
    stream: ReadHalf<Stream>,
    /// Completes when [`Addresses::open`] drops the connection.
    closed: oneshot::Receiver<()>,
}

impl AsyncRead for PeerReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if Pin::new(&mut self.closed).poll(cx).is_ready() {
            let why = "the peer is gone, or has another address now";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, why)));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}
