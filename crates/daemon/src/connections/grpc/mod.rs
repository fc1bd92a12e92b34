//! Serves gRPC on a connection, for the ports of MetaServers and DataServers.
//!
//! Begin reading at [`Grpc`], which enforces the [`ConnectionLimits`]: how long each phase of a connection may take
//! (`timeouts`), and how many bytes of responses may wait for the client to read them (`responses`). `admission` limits
//! the individual calls.
//!
//! This module runs tonic's services directly on hyper's HTTP/2 server, because tonic's own server (0.14.9) limits only
//! requests, streams and the age of connections. That server accepts any number of connections, spins when no file
//! descriptor is left, waits forever for a connection's first byte, keeps responses that nobody reads, and cannot close
//! an individual connection. Tower middleware cannot fix this, because it sees requests and not connections. See
//! `docs/decisions/0010-overload.md`.

pub(super) mod admission;
pub(super) mod budget;
pub(super) mod encoded;
pub(super) mod fairness;
pub(super) mod requests;
pub(super) mod responses;
pub(super) mod routes;
mod timeouts;

use std::convert::Infallible;
use std::future::{poll_fn, ready};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use minfs_security::{Caller, Stream, Tls};
use tokio::net::TcpStream;
use tokio::time::sleep_until;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::server::TcpConnectInfo;

use self::responses::{AllConnections, PerConnection, ResponseBody, ResponseLimits, UntilSent};
use self::routes::{Answer, Handler};
use self::timeouts::{Action, Timeouts};
use super::connection::{Connection, Stop};
use super::metrics::Reason;
use super::port::Protocol;
use super::socket::Socket;

/// The longest header block of a request, in bytes, as HTTP/2 counts them.
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// Limits on reset streams per connection. The first constant counts streams that are reset before the server has
/// accepted them, and the second counts resets caused by the client's protocol errors. A connection that exceeds either
/// limit is closed (CVE-2023-44487, RUSTSEC-2024-0003).
const MAX_PENDING_RESETS: usize = 100;
const MAX_ERROR_RESETS: usize = 1024;

/// The resource limits and timeouts that apply to each connection of a port.
#[derive(Clone, Debug)]
pub struct ConnectionLimits {
    /// The maximum number of concurrent requests on one connection.
    pub streams: u32,
    /// The HTTP/2 flow control window of a stream: how many bytes may be in flight to this server.
    pub stream_window: u32,
    /// The HTTP/2 flow control window of a whole connection, in bytes.
    pub connection_window: u32,
    /// The largest frame, in bytes. Each frame takes a system call, and each connection has a buffer for one.
    pub max_frame: u32,
    /// The HTTP/2 keepalive settings: the idle time after which the server sends a ping, and how long the client may
    /// take to answer.
    pub keepalive: (Duration, Duration),
    /// How long a client may take for its TLS handshake, and then to send the HTTP/2 preface.
    pub preface_timeout: Duration,
    /// How long a connection may stay open before a service calls [`Connection::mark_verified`]. With `None` there is
    /// no such deadline, and the first request marks the connection as verified.
    pub verify_timeout: Option<Duration>,
    /// How long a connection over the port's limit, whose requests are refused, may stay open.
    pub excess_timeout: Duration,
    /// How long a response may wait for its client to read it. The connection is closed between this time and twice
    /// this time.
    pub response_timeout: Duration,
    /// Limits on the bytes of responses that clients have not read yet. With `None`, the services must limit the size
    /// and age of their responses themselves, and `response_timeout` applies only when the socket accepts no more
    /// bytes.
    pub responses: Option<ResponseLimits>,
}

/// The gRPC server of one port, shared by all its connections. If a client presents a certificate, its identity is
/// added to the extensions of its requests.
pub struct Grpc {
    handler: Box<dyn Handler>,
    tls: Tls,
    limits: ConnectionLimits,
    builder: Builder<TokioExecutor>,
    responses: Option<AllConnections>,
}

impl Protocol for Grpc {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        if let Some((stream, caller)) = self.accept(socket, &connection, &stop).await {
            self.run((Bytes::new(), stream), caller, connection, stop).await;
        }
    }
}

impl Grpc {
    /// Creates a server that passes every call to `handler`, which is usually [`Routes`](routes::Routes).
    pub fn new(tls: Tls, handler: impl Handler, limits: ConnectionLimits) -> Arc<Grpc> {
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits.streams)
            .max_pending_accept_reset_streams(MAX_PENDING_RESETS)
            .max_local_error_reset_streams(MAX_ERROR_RESETS)
            .max_header_list_size(MAX_HEADER_BYTES)
            .max_frame_size(limits.max_frame)
            .initial_stream_window_size(limits.stream_window)
            .initial_connection_window_size(limits.connection_window)
            .keep_alive_interval(limits.keepalive.0)
            .keep_alive_timeout(limits.keepalive.1);
        Arc::new(Grpc {
            handler: Box::new(handler),
            tls,
            builder,
            responses: limits.responses.map(AllConnections::new),
            limits,
        })
    }

    /// Performs the TLS handshake, if any, and identifies the client. Returns `None` if the handshake does not
    /// complete; the connection is then closed.
    pub fn accept<'a>(
        &'a self,
        socket: TcpStream,
        connection: &'a Connection,
        stop: &'a Stop,
    ) -> BoxFuture<'a, Option<(Stream, Caller)>> {
        Box::pin(connection.handshake(self.limits.preface_timeout, stop, self.tls.accept(socket)))
    }

    /// Serves an accepted connection until it ends. `begun` contains the bytes that were already read from `stream`.
    pub fn run(
        self: Arc<Self>,
        (begun, stream): (Bytes, Stream),
        caller: Caller,
        connection: Arc<Connection>,
        stop: Stop,
    ) -> BoxFuture<'static, ()> {
        connection.caller.get_or_init(|| caller);
        let responses = self.responses.as_ref().map(AllConnections::connection);
        let mut timeouts = Timeouts::new(&self.limits, responses.clone(), Instant::now());
        let mut socket = Socket::new(stream, connection.clone());
        (socket.begun, socket.pauses_reads) = (begun, responses.is_some());
        let grpc = self.clone();
        let of_requests = connection.clone();
        let service = service_fn(move |request| counted(grpc.call(request, &of_requests), responses.clone()));
        Box::pin(async move {
            let mut served = pin!(self.builder.serve_connection(TokioIo::new(socket), service));
            let mut timer = pin!(sleep_until(Instant::now().into()));
            let mut timer_end = None;
            let mut stop = pin!(stop.requested());
            let mut stopping = false;
            let mut sent_goaway = false;
            let disconnected = poll_fn(|cx| {
                if !stopping && stop.as_mut().poll(cx).is_ready() {
                    stopping = true;
                    served.as_mut().graceful_shutdown();
                }
                loop {
                    if served.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(!stopping && !sent_goaway);
                    }
                    let action = timeouts.check(&connection, Instant::now());
                    // A connection over the port's limit was already counted as refused, so do not count it again as
                    // timed out.
                    if matches!(action, Action::Close | Action::GoAway)
                        && !sent_goaway
                        && !connection.is_excess()
                    {
                        connection.closed_for(Reason::Timeout);
                    }
                    let next = match action {
                        Action::Close => return Poll::Ready(false),
                        Action::GoAway => {
                            sent_goaway = true;
                            served.as_mut().graceful_shutdown();
                            continue;
                        }
                        Action::CheckAgain(None) => return Poll::Pending,
                        Action::CheckAgain(Some(next)) => next,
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
        })
    }

    fn call(&self, request: Request<Incoming>, connection: &Arc<Connection>) -> Answer {
        let mut request = request.map(Body::new);
        if let Some(caller) = connection.caller()
            && let Err(refused) = caller.introduce(request.extensions_mut())
        {
            return Box::pin(ready(Ok(refused.into_http())));
        }
        if self.limits.verify_timeout.is_none() {
            connection.mark_verified();
        }
        // Prefer the caller's address. For a relayed connection, the socket's peer is the relay and not the client.
        let address = connection
            .caller()
            .map_or(connection.peer.ip(), |caller| caller.address);
        request.extensions_mut().insert(TcpConnectInfo {
            local_addr: None,
            remote_addr: Some((address, connection.peer.port()).into()),
        });
        request.extensions_mut().insert(connection.clone());
        self.handler.call(request)
    }
}

/// Waits for the response, and wraps its body so that unsent bytes count against the connection's limits.
async fn counted(answer: Answer, limits: Option<PerConnection>) -> Result<Response<Body>, Infallible> {
    let mut response = answer.await?;
    let Some(limits) = limits else {
        return Ok(response);
    };
    let permit = response.extensions_mut().remove::<UntilSent>();
    Ok(response.map(|body| Body::new(ResponseBody::new(body, limits, permit))))
}
