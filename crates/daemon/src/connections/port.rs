//! Accepts the connections of a listening port, enforces the port's limits, and passes each connection to a `Protocol`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, Abortable, BoxFuture, select};
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::capacity::{Reserve, capacity_for};
use super::connection::{Connection, Stop};
use super::metrics::{ConnectionMetrics, Counts, Reason};
use super::table::{GRACE, Table, WhenFull};
use super::threads::Threads;
use crate::host::listener::BACKLOG;

/// The pause after a failed accept, and while file descriptors are short.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Wakes all ports when file descriptors are running out. All ports share the process's descriptors, so the port that
/// notices the shortage may not be the port that can free some.
static SHORT_OF_FILES: Notify = Notify::const_new();

/// The protocol with which a port serves its connections.
pub trait Protocol: Send + Sync + 'static {
    /// Serves one connection until it ends. The future is dropped if the connection is evicted.
    fn serve(
        self: Arc<Self>,
        socket: TcpStream,
        connection: Arc<Connection>,
        stop: Stop,
    ) -> impl Future<Output = ()> + Send;
}

/// A listener, and the limits on the number of its connections.
pub struct Port {
    listener: TcpListener,
    connections: usize,
    counts: Arc<Counts>,
    /// How many more connections are accepted only to refuse their requests with a status. Default: none.
    pub excess: usize,
    /// The maximum number of connections that are not yet marked with [`Connection::mark_verified`]. Unlimited by
    /// default.
    pub max_unverified: usize,
    /// What happens to a new connection when the port is full. The default is [`WhenFull::Refuse`].
    pub when_full: WhenFull,
    /// The threads that serve the connections. By default they are served on the runtime of the accept loop.
    pub threads: Threads,
    /// Whether the port's few connections may use the [`Reserve`] of file descriptors, because the server needs them.
    pub is_vital: bool,
}

impl Port {
    /// A port that serves this many `connections`, or as many as the limit of open files allows. `name` is its label in
    /// `metrics`.
    pub fn new(
        name: &'static str,
        listener: TcpListener,
        connections: usize,
        metrics: &ConnectionMetrics,
    ) -> Port {
        // Enlarge the listen backlog. If it overflows in a burst, each further client waits a second before it retries.
        // If this call fails, the old backlog stays.
        let _ = rustix::net::listen(&listener, BACKLOG.into());
        let connections = capacity_for(connections, &format!("port {name}")).served;
        Port {
            listener,
            connections,
            counts: metrics.add(name, connections),
            excess: 0,
            max_unverified: usize::MAX,
            when_full: WhenFull::Refuse,
            threads: Threads::none(),
            is_vital: false,
        }
    }

    /// Serves until `stop` completes, and then until every connection has ended. If the future is dropped, connections end
    /// after the requests that are under way.
    pub fn serve<'s>(self, protocol: Arc<impl Protocol>, stop: BoxFuture<'s, ()>) -> BoxFuture<'s, ()> {
        let (stopping, stopped) = watch::channel(());
        let table = Table::new(
            self.connections,
            self.excess,
            self.max_unverified,
            self.when_full,
            self.counts,
        );
        Box::pin(async move {
            // Keep the threads alive longer than the listener, so that during shutdown new clients are refused at once
            // while requests in progress are still answered.
            let threads = self.threads;
            let acceptor = Acceptor {
                listener: self.listener,
                table: Arc::new(table),
                protocol,
                threads: &threads,
                stop: Stop(stopped),
                is_vital: self.is_vital,
            };
            drop(select(stop, Box::pin(acceptor.run())).await);
            // Sending fails only if no connection is left to notify.
            let _ = stopping.send(());
            stopping.closed().await;
        })
    }
}

struct Acceptor<'t, P> {
    listener: TcpListener,
    table: Arc<Table>,
    protocol: Arc<P>,
    threads: &'t Threads,
    is_vital: bool,
    stop: Stop,
}

impl<P: Protocol> Acceptor<'_, P> {
    async fn run(self) {
        let reserve = Reserve::of_process();
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                () = SHORT_OF_FILES.notified() => {
                    self.table.shed();
                    continue;
                }
            };
            let is_short = match accepted {
                Ok((socket, _)) if !self.is_vital && reserve.is_taken_by(&socket) => {
                    self.table.counts.closed(Reason::Refused);
                    self.table.warn(format_args!("refusing connections: too few open files are left; raise that limit (ulimit -n, LimitNOFILE)"));
                    true
                }
                Ok((socket, peer)) => {
                    let is_short = reserve.is_near(&socket);
                    self.admit(socket, peer).await;
                    if !is_short {
                        continue;
                    }
                    true
                }
                Err(error) => {
                    self.table.counts.accept_failed();
                    self.table
                        .warn(format_args!("cannot accept connections: {error}"));
                    matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE))
                }
            };
            if is_short {
                SHORT_OF_FILES.notify_waiters();
                self.table.shed();
            }
            sleep(ACCEPT_RETRY).await;
        }
    }

    /// Starts serving a new connection. If the port is full and no connection can be evicted, either waits for a free
    /// slot or closes the new connection, depending on `WhenFull`.
    async fn admit(&self, socket: TcpStream, peer: SocketAddr) {
        // Without TCP_NODELAY, a small response would wait until the client has acknowledged the previous response.
        if socket.set_nodelay(true).is_err() {
            return; // the client has disconnected
        }
        let (abort, aborted) = AbortHandle::new_pair();
        let connection = Arc::new(Connection::new(peer, self.table.clone(), abort));
        let place = loop {
            match (self.table.admit(&connection), self.table.when_full) {
                (Some(place), _) => break place,
                (None, WhenFull::Wait) => sleep(GRACE).await,
                (None, WhenFull::Refuse | WhenFull::Evict) => return self.table.refused(),
            }
        };
        let protocol = self.protocol.clone();
        let stop = self.stop.clone();
        self.threads.spawn(socket, async move |socket| {
            let _held = (place, stop.clone());
            let _ = Abortable::new(Box::pin(protocol.serve(socket, connection, stop)), aborted).await;
        });
    }
}
