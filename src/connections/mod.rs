//! gRPC connections within limits: how both servers, the clients' and the peers', accept and serve them.
//!
//! A client may be slow, silent, broken or hostile. [`serve`] limits what its connections take
//! ([`ConnectionLimits`]): their number, the time of each phase (`timeouts`), and the bytes of responses that
//! wait to be read (`responses`). [`Limited`] limits what each call takes.
//!
//! tonic's own server (0.14.9) limits requests, streams and the age of connections. It does not limit the number of
//! connections. It spins when no file descriptor is left. It waits without end for a connection's first byte. It
//! keeps responses that nobody reads, and cannot close a single connection. Layers of tower see requests, not
//! connections. So this module serves tonic's services on hyper's HTTP/2 (`docs/decisions/0010-overload.md`).
//!
//! Invariants: a connection never makes this process hold more than its limits allow. A connection that breaks them
//! is closed, without a log line for each.

mod admission;
mod budget;
mod capacity;
mod encoded;
mod fairness;
mod requests;
mod responses;
mod socket;
#[cfg(test)]
mod tests;
mod threads;
mod timeouts;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use minfs_proto::channel::MAX_FRAME;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep_until, timeout};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::service::Routes;
use tonic::transport::server::TcpConnectInfo;

pub use admission::{AdmissionPolicy, CallLimits, Limited, MessageLimits};
pub use budget::ByteBudget;
pub use capacity::{Capacity, capacity_for};
pub use encoded::{Encoded, UNCOUNTED};
pub use fairness::{Exhausted, FairBudget, Keyed, Share, Tenant};
use responses::ResponseBody;
pub use responses::{ResponseLimits, UntilSent};
use socket::{Progress, Socket};
pub use threads::Threads;
use timeouts::{Action, Timeouts};

use minfs_daemon::logging::LogThrottle;
use minfs_security::{Caller, Stream, Tls};

/// The longest header block of a request, in bytes, as HTTP/2 counts them.
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// How many streams of one connection may be reset before the server handles them, and how many for protocol
/// errors of the client. More close the connection (CVE-2023-44487, RUSTSEC-2024-0003).
const MAX_PENDING_RESETS: usize = 100;
const MAX_ERROR_RESETS: usize = 1024;

/// Pause after a failed accept. The usual reason is that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// What one server's connections may take.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// How many connections are served.
    pub connections: usize,
    /// How many more are accepted only to refuse their requests with a status. They are marked
    /// [`Connection::is_excess`]. Further ones are closed at once.
    pub excess: usize,
    /// Requests at once on one connection.
    pub streams: u32,
    /// HTTP/2 flow control: bytes on their way to this server on one stream.
    pub stream_window: u32,
    /// HTTP/2 flow control: bytes on their way to this server on one connection.
    pub connection_window: u32,
    /// HTTP/2 keepalive: after which silence the server sends a ping, and how long the client may take to answer.
    pub keepalive: (Duration, Duration),
    /// How long a client may take for its TLS handshake, and then to send the HTTP/2 preface.
    pub preface_timeout: Duration,
    /// How long a connection may stay without a call of [`Connection::mark_verified`]. `None`: without limit.
    pub verify_timeout: Option<Duration>,
    /// How long an excess connection may stay.
    pub excess_timeout: Duration,
    /// How long a response may wait for its client to read it. The connection is closed between this time and twice
    /// this time.
    pub response_timeout: Duration,
    /// Bytes of responses that wait to be read.
    pub responses: ResponseLimits,
}

/// Called when the client has disconnected.
type OnDisconnect = Box<dyn Fn() + Send + Sync>;

/// A connection. Services find it among the extensions of every request.
pub struct Connection {
    id: u64,
    on_disconnect: OnceLock<OnDisconnect>,
    excess: bool,
    verified: AtomicBool,
    progress: Progress,
    responses: responses::PerConnection,
}

impl Connection {
    fn new(excess: bool, responses: responses::PerConnection) -> Self {
        Connection {
            id: rand::random_range(1..=u64::MAX),
            on_disconnect: OnceLock::new(),
            excess,
            verified: AtomicBool::new(false),
            progress: Progress::new(),
            responses,
        }
    }

    /// Whether it is beyond [`ConnectionLimits::connections`], so that its requests are refused.
    pub fn is_excess(&self) -> bool {
        self.excess
    }

    /// A random number, never 0. Two connections of a cluster share one with a probability of 1 to 2^64.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Calls what `make` returns when the client closes the connection or stops answering pings. It is not called
    /// when this server closes the connection. Only the first use on a connection counts.
    pub fn on_disconnect(&self, make: impl FnOnce() -> OnDisconnect) {
        self.on_disconnect.get_or_init(make);
    }

    /// The client has shown that it is a peer: [`ConnectionLimits::verify_timeout`] no longer applies.
    pub fn mark_verified(&self) {
        self.verified.store(true, Ordering::Relaxed);
    }
}

/// Serves `routes` on `listener` until `stop` completes, and then until every request is answered. `threads` serve
/// the connections. The identity of a client that showed a certificate is among the extensions of its requests.
pub async fn serve(
    listener: TcpListener,
    tls: Tls,
    routes: Routes,
    limits: ConnectionLimits,
    threads: Threads,
    stop: impl Future<Output = ()>,
) {
    let server = Arc::new(Server::new(routes.prepare(), tls, limits));
    let (stopping, stopped) = watch::channel(());
    {
        // Dropped before the last requests end: new clients are refused at once.
        let listener = listener;
        let mut stop = pin!(stop);
        let failures = LogThrottle::default();
        loop {
            let accepted = tokio::select! {
                () = &mut stop => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((socket, address)) => server.accept(socket, address, &threads, stopped.clone()),
                Err(error) => {
                    if failures.is_due() {
                        log::warn!("cannot accept connections: {error}");
                    }
                    tokio::select! {
                        () = &mut stop => break,
                        () = tokio::time::sleep(ACCEPT_RETRY) => {}
                    }
                }
            }
        }
    }
    drop(stopped);
    // It fails when no connection is left.
    let _ = stopping.send(());
    stopping.closed().await;
}

/// What all connections of a listener share.
struct Server {
    routes: Routes,
    tls: Tls,
    limits: Arc<ConnectionLimits>,
    builder: Builder<TokioExecutor>,
    served: Arc<Semaphore>,
    excess: Arc<Semaphore>,
    responses: responses::AllConnections,
    full: LogThrottle,
}

impl Server {
    fn new(routes: Routes, tls: Tls, limits: ConnectionLimits) -> Self {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.streams)
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .max_local_error_reset_streams(MAX_ERROR_RESETS)
            .max_header_list_size(MAX_HEADER_BYTES)
            // Each frame takes a system call, and each connection has a buffer for one.
            .max_frame_size((limits.stream_window / 8).clamp(16 << 10, MAX_FRAME))
            .initial_stream_window_size(limits.stream_window)
            .initial_connection_window_size(limits.connection_window)
            .keep_alive_interval(limits.keepalive.0)
            .keep_alive_timeout(limits.keepalive.1);
        Server {
            routes,
            tls,
            builder,
            served: Arc::new(Semaphore::new(limits.connections)),
            excess: Arc::new(Semaphore::new(limits.excess)),
            responses: responses::AllConnections::new(limits.responses),
            full: LogThrottle::default(),
            limits: Arc::new(limits),
        }
    }

    /// Serves a new connection, or drops it when there are too many.
    fn accept(
        self: &Arc<Self>,
        socket: TcpStream,
        address: SocketAddr,
        threads: &Threads,
        stop: watch::Receiver<()>,
    ) {
        let (permit, excess) = match self.served.clone().try_acquire_owned() {
            Ok(permit) => (permit, false),
            Err(_) => {
                if self.full.is_due() {
                    log::warn!(
                        "refusing connections: {} are open, which is the limit",
                        self.limits.connections
                    );
                }
                match self.excess.clone().try_acquire_owned() {
                    Ok(permit) => (permit, true),
                    Err(_) => return,
                }
            }
        };
        // Without it a small response waits until the client has acknowledged the one before.
        if socket.set_nodelay(true).is_err() {
            return; // the client has disconnected
        }
        let connection = Arc::new(Connection::new(excess, self.responses.connection()));
        let info = TcpConnectInfo {
            local_addr: socket.local_addr().ok(),
            remote_addr: Some(address),
        };
        let server = self.clone();
        threads.spawn(socket, async move |socket| {
            let _permit = permit;
            let mut stopped = stop.clone();
            let accepted = tokio::select! {
                accepted = timeout(server.limits.preface_timeout, server.tls.accept(socket)) => accepted,
                _ = stopped.changed() => return,
            };
            if let Ok(Ok((stream, caller))) = accepted {
                server.run(stream, connection, (info, caller), stop).await;
            }
        });
    }

    /// Serves one connection until it ends.
    fn run(
        &self,
        socket: Stream,
        connection: Arc<Connection>,
        (info, caller): (TcpConnectInfo, Caller),
        mut stop: watch::Receiver<()>,
    ) -> impl Future<Output = ()> + Send + 'static {
        let routes = self.routes.clone();
        let of_requests = connection.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(info.clone());
            request.extensions_mut().insert(of_requests.clone());
            let introduced = caller.introduce(request.extensions_mut());
            let response = introduced.map(|()| routes.clone().call(request));
            let connection = of_requests.clone();
            async move {
                let response = match response {
                    Ok(response) => response.await,
                    Err(refused) => Ok(refused.into_http()),
                };
                Ok::<_, std::convert::Infallible>(counted(response, &connection))
            }
        });
        let socket = TokioIo::new(Socket::new(socket, connection.clone()));
        let served = self.builder.serve_connection(socket, service);
        let mut timeouts = Timeouts::new(&self.limits, connection.excess, Instant::now());
        async move {
            let mut served = pin!(served);
            let mut timer = pin!(sleep_until(Instant::now().into()));
            let mut timer_end = None;
            let mut stop = pin!(stop.changed());
            let (mut stopping, mut sent_goaway) = (false, false);
            let disconnected = poll_fn(|cx| {
                if !stopping && stop.as_mut().poll(cx).is_ready() {
                    stopping = true;
                    served.as_mut().graceful_shutdown();
                }
                loop {
                    if served.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(!stopping && !sent_goaway);
                    }
                    let next = match timeouts.check(&connection, Instant::now()) {
                        Action::Close => return Poll::Ready(false),
                        Action::GoAway => {
                            sent_goaway = true;
                            served.as_mut().graceful_shutdown();
                            continue;
                        }
                        Action::CheckAgain(next) => next,
                    };
                    let Some(next) = next else {
                        return Poll::Pending;
                    };
                    if timer_end != Some(next) {
                        timer.as_mut().reset(next.into());
                        timer_end = Some(next);
                    }
                    if timer.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                    timer_end = None;
                }
            })
            .await;
            if disconnected && let Some(call) = connection.on_disconnect.get() {
                call();
            }
        }
    }
}

/// The response with a body that counts against the connection's limits until it is sent.
fn counted(
    response: Result<Response<Body>, std::convert::Infallible>,
    connection: &Arc<Connection>,
) -> Response<ResponseBody> {
    let Ok(response) = response;
    let (mut parts, body) = response.into_parts();
    let permit = parts.extensions.remove::<UntilSent>();
    Response::from_parts(parts, ResponseBody::new(body, &connection.responses, permit))
}
