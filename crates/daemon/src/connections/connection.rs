//! One connection, as the layer, its protocol and the services see it.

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
use super::socket::Progress;
use super::table::Table;

/// Called when the client has disconnected.
type OnDisconnect = Box<dyn Fn() + Send + Sync>;

/// A connection. gRPC services find it among the extensions of every request.
pub struct Connection {
    id: u64,
    pub(super) peer: SocketAddr,
    pub(super) table: Arc<Table>,
    /// Ends the task that serves it.
    pub(super) abort: AbortHandle,
    /// Only the table changes these two.
    pub(super) verified: AtomicBool,
    pub(super) excess: AtomicBool,
    pub(super) progress: Progress,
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
            progress: Progress::new(),
            caller: OnceLock::new(),
            on_disconnect: OnceLock::new(),
        }
    }

    /// A random number, never 0. Two connections of a cluster share one with a probability of 1 to 2^64.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The address of the client.
    pub fn address(&self) -> IpAddr {
        self.peer.ip().to_canonical()
    }

    /// Whether a relay has opened it for a client at another address.
    pub fn is_relayed(&self) -> bool {
        self.caller()
            .is_some_and(|caller| caller.address.to_canonical() != self.peer.ip().to_canonical())
    }

    /// Who opened it. `None`: it is no connection for gRPC.
    pub fn caller(&self) -> Option<&Caller> {
        self.caller.get()
    }

    /// Whether it is one of [`Port::excess`](super::Port::excess), so that its requests are refused.
    pub fn is_excess(&self) -> bool {
        self.excess.load(Ordering::Relaxed)
    }

    /// Whether [`Self::mark_verified`] holds.
    pub fn is_verified(&self) -> bool {
        self.verified.load(Ordering::Relaxed)
    }

    /// The client has shown that it has business here. Connections without this mark give way first when the port is full.
    pub fn mark_verified(&self) {
        if !self.is_verified() {
            self.table.classify(self, true);
        }
    }

    /// Takes [`Self::mark_verified`] back.
    pub fn mark_unverified(&self) {
        if self.is_verified() {
            self.table.classify(self, false);
        }
    }

    /// A request has come. For a protocol that uses the socket itself: the layer does not see its bytes.
    pub fn mark_used(&self) {
        self.progress.moved();
        self.mark_verified();
    }

    /// Calls what `make` returns when the client closes the connection or stops answering pings. It is not called
    /// when this server closes the connection. Only the first use on a connection counts.
    pub fn on_disconnect(&self, make: impl FnOnce() -> OnDisconnect) {
        self.on_disconnect.get_or_init(make);
    }

    /// Runs a step of the handshake. `None`: it failed or took longer than `limit`, or the server stops.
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
            // Load balancers connect and leave.
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Ok(Err(error)) => {
                log::debug!("the handshake with {} failed: {error}", self.peer);
                self.closed_for(Reason::Handshake);
            }
            Err(_) => self.closed_for(Reason::Timeout),
        }
        None
    }

    /// Counts that this server closes it.
    pub(super) fn closed_for(&self, reason: Reason) {
        log::debug!("the connection of {} is closed: {}", self.peer, reason.name());
        self.table.counts.closed(reason);
    }
}

/// Tells a connection that its server stops. The server waits until every clone is dropped.
#[derive(Clone, Debug)]
pub struct Stop(pub(super) watch::Receiver<()>);

impl Stop {
    /// Completes when the connection must take no further request.
    pub async fn requested(&self) {
        // An error means that the server was dropped.
        let _ = self.0.clone().changed().await;
    }
}
