//! Serves HTTP/1.1 on a connection, with timeouts and a graceful close.

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use minfs_security::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep_until, timeout};

use super::connection::{Connection, Stop};
use super::metrics::Reason;
use super::socket::Socket;

/// The size up to which a request's headers are accepted, in bytes. hyper's buffer may grow to twice this size.
const MAX_HEADERS: usize = 64 << 10;

/// The maximum number of a request's headers. The 2 KiB of an S3 object's metadata can be about 1,000 of them.
const MAX_HEADER_FIELDS: usize = 1200;

/// How long a closing connection waits for more bytes while it discards the rest of a request's body.
const SILENT_AT_END: Duration = Duration::from_secs(2);

/// The body of a response.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Erases the type of a body, so that hyper's server is compiled once.
pub fn boxed(
    body: impl http_body::Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
) -> Body {
    body.map_err(io::Error::other).boxed_unsync()
}

/// Answers the requests of one connection.
pub type Handler = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// The timeouts and the keep-alive setting of an HTTP/1.1 connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How long a client may take to send a request's headers. This also limits the idle time between two requests.
    pub headers: Duration,
    /// The connection is closed if no byte is sent or received for this long.
    pub silence: Duration,
    /// How long the server keeps reading and discarding the body of a refused request before it closes the connection.
    /// Use `None` if requests have no body.
    pub linger: Option<Duration>,
    /// Whether a connection serves more than one request.
    pub keep_alive: bool,
}

/// Serves one connection until it ends.
pub fn serve(
    stream: Stream,
    connection: Arc<Connection>,
    stop: Stop,
    limits: Limits,
    handler: Handler,
) -> BoxFuture<'static, ()> {
    let socket = TokioIo::new(Socket::new(stream, connection.clone()));
    let service = service_fn(move |request| handler(request).map(Ok::<_, Infallible>));
    let mut serving = Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.headers)
        .max_buf_size(MAX_HEADERS)
        .max_headers(MAX_HEADER_FIELDS)
        .keep_alive(limits.keep_alive)
        .serve_connection(socket, service);
    Box::pin(async move {
        let mut stopped = pin!(stop.requested().fuse());
        let mut silent = pin!(silence(&connection, limits.silence));
        let ended = loop {
            tokio::select! {
                biased;
                () = &mut stopped => {}
                ended = poll_fn(|cx| serving.poll_without_shutdown(cx)) => break ended,
                () = &mut silent => return connection.closed_for(Reason::Timeout),
            }
            Pin::new(&mut serving).graceful_shutdown();
        };
        match (ended, limits.linger) {
            (Ok(()), Some(limit)) => drop(timeout(limit, linger(serving.into_parts().io.into_inner())).await),
            (Ok(()), None) => {}
            (Err(error), _) if error.is_parse_version_h2() => {
                drop(timeout(SILENT_AT_END, refuse_http2(serving.into_parts().io.into_inner())).await);
            }
            (Err(error), _) if error.is_timeout() => connection.closed_for(Reason::Timeout),
            (Err(error), _) => log::debug!("a connection ended early: {error}"),
        }
    })
}

/// Tells a gRPC client that it has the wrong port: empty `SETTINGS`, then `GOAWAY` with `HTTP_1_1_REQUIRED` (RFC 9113).
async fn refuse_http2(mut socket: Socket) -> io::Result<()> {
    const WHY: &[u8] = b"this port is for S3 or monitoring, not for gRPC";
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let go_away = [0, 0, 8 + WHY.len() as u8, 7, 0, 0, 0, 0, 0];
    let last_stream = [0; 4];
    let code = 0xd_u32.to_be_bytes();
    socket
        .write_all(&[&settings[..], &go_away, &last_stream, &code, WHY].concat())
        .await?;
    linger(socket).await
}

/// Completes when no byte has been sent or received for `limit`. The timer is re-armed only when it fires, because
/// resetting it for each packet would cost more than handling the packet.
async fn silence(connection: &Connection, limit: Duration) {
    while connection.progress.last_moved().elapsed() < limit {
        sleep_until((connection.progress.last_moved() + limit).into()).await;
    }
}

/// Closes a connection so that the client still receives the last response. The client may still be sending the body of
/// a refused request. That body is read and discarded, because closing a socket with unread data resets the connection
/// and the response would be lost.
async fn linger(mut socket: Socket) -> io::Result<()> {
    let mut nothing = vec![0; 16 << 10];
    socket.shutdown().await?;
    while timeout(SILENT_AT_END, socket.read(&mut nothing)).await?? > 0 {}
    Ok(())
}
