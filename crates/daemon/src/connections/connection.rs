//! The state of one connection, which the connection layer, the protocol and the services share.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::AbortHandle;
use minfs_security::Caller;
use tokio::sync::watch;
use tokio::time::timeout;

use super::metrics::Reason;
use super::socket::SocketActivity;
use super::table::Table;

/// Called when the client has disconnected.
type OnDisconnect = Box<dyn Fn() + Send + Sync>;

/// A connection. gRPC services find it among the extensions of every request.
pub struct Connection {
    id: u64,
    pub(super) peer: SocketAddr,
    pub(super) table: Arc<Table>,
    /// Aborts the task that serves this connection.
    pub(super) abort: AbortHandle,
    /// Only `Table` may change `verified` and `excess`, because it indexes connections by these flags.
    pub(super) verified: AtomicBool,
    pub(super) excess: AtomicBool,
    pub(super) progress: SocketActivity,
    pub(super) caller: OnceLock<Caller>,
    pub(super) on_disconnect: OnceLock<OnDisconnect>,
}

impl Connection {
    pub(super) fn new(peer: SocketAddr, table: Arc<Table>, abort: AbortHandle) -> Self {
        Connection {
            id: rand::random_range(1..=u64::MAX),
            peer,
            table,
            abort,
            verified: AtomicBool::new(false),
            excess: AtomicBool::new(false),
            progress: SocketActivity::new(),
            caller: OnceLock::new(),
            on_disconnect: OnceLock::new(),
        }
    }

    /// Returns the connection's random id, which is never 0. Two connections have the same id with a probability of 1
    /// in 2^64.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The address of the client.
    pub fn address(&self) -> IpAddr {
        self.peer.ip().to_canonical()
    }

    /// Returns whether a relay opened this connection on behalf of a client at another address.
    pub fn is_relayed(&self) -> bool {
        self.caller()
            .is_some_and(|caller| caller.address.to_canonical() != self.peer.ip().to_canonical())
    }

    /// Returns who opened the connection, or `None` if it is not a gRPC connection.
    pub fn caller(&self) -> Option<&Caller> {
        self.caller.get()
    }

    /// Returns whether this connection is over the port's limit, so that its requests are refused. See
    /// [`Port::excess`](super::Port::excess).
    pub fn is_excess(&self) -> bool {
        self.excess.load(Ordering::Relaxed)
    }

    /// Returns whether the connection is currently marked by [`Self::mark_verified`].
    pub fn is_verified(&self) -> bool {
        self.verified.load(Ordering::Relaxed)
    }

    /// Marks the connection as belonging to a legitimate client, for example after a valid request. When the port is
    /// full, connections without this mark are evicted first.
    pub fn mark_verified(&self) {
        if !self.is_verified() {
            self.table.classify(self, true);
        }
    }

    /// Removes the mark that [`Self::mark_verified`] has set.
    pub fn mark_unverified(&self) {
        if self.is_verified() {
            self.table.classify(self, false);
        }
    }

    /// Records that a request has arrived, and marks the connection as verified. A protocol that reads the socket
    /// directly must call this, because the connection layer cannot see its traffic.
    pub fn mark_used(&self) {
        self.progress.moved();
        self.mark_verified();
    }

    /// Registers a callback, built by `make`, that runs when the client closes the connection or stops answering pings.
    /// The callback does not run when this server closes the connection. Only the first registration on a connection
    /// takes effect.
    pub fn on_disconnect(&self, make: impl FnOnce() -> OnDisconnect) {
        self.on_disconnect.get_or_init(make);
    }

    /// Runs one step of the handshake. Returns `None` if the step fails or takes longer than `limit`, or if the server
    /// is stopping.
    pub async fn handshake<T>(
        &self,
        limit: Duration,
        stop: &Stop,
        step: impl Future<Output = io::Result<T>>,
    ) -> Option<T> {
        let ended = tokio::select! {
            ended = timeout(limit, step) => ended,
            () = stop.requested() => return None,
        };
        match ended {
            Ok(Ok(done)) => return Some(done),
            // Do not count this as a failure: load balancers connect and then disconnect without sending anything.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Ok(Err(error)) => {
                log::debug!("the handshake with {} failed: {error}", self.peer);
                self.closed_for(Reason::Handshake);
            }
            Err(_) => self.closed_for(Reason::Timeout),
        }
        None
    }

    /// Records in the metrics that this server is closing the connection for `reason`.
    pub(super) fn closed_for(&self, reason: Reason) {
        log::debug!("the connection of {} is closed: {}", self.peer, reason.name());
        self.table.counts.closed(reason);
    }
}

/// Signals to a connection that its server is shutting down. The server waits until every clone of this value is
/// dropped.
#[derive(Clone, Debug)]
pub struct Stop(pub(super) watch::Receiver<()>);

impl Stop {
    /// Completes when the connection must take no further request.
    pub async fn requested(&self) {
        // An error means that the server was dropped.
        let _ = self.0.clone().changed().await;
    }
}
