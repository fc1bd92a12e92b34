//! The HTTP server for monitoring: `/metrics` for Prometheus, `/live` and `/ready` for supervisors and load balancers.
//!
//! Both servers run one beside their gRPC server, on a port of its own. [`Monitored`] is what it asks.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Without a configured port, the HTTP server takes the port that is so far above the gRPC port.
pub const PORT_OFFSET: u16 = 3000;

/// Connections at once. Further ones wait.
const MAX_CONNECTIONS: usize = 64;

/// How long a connection may take. Each one serves one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a failed accept. The usual reason is that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// What a server says about itself.
pub trait Monitored: Send + Sync + 'static {
    /// Whether the server can serve now; otherwise why not.
    fn check_ready(&self) -> impl Future<Output = Result<(), String>> + Send;

    /// All metrics now.
    fn metrics(&self) -> impl Future<Output = Registry> + Send;
}

/// The configured port cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {addr}: {source}")]
pub struct ListenError {
    /// Where.
    pub addr: SocketAddr,
    /// Why.
    pub source: io::Error,
}

/// Opens the port for monitoring, on the IP address of the gRPC server at `grpc`. With port 0 there is none. `None` is
/// [`PORT_OFFSET`] above the gRPC port; if that port is taken, the server runs without monitoring, and a log line says so.
///
/// # Errors
/// The configured port cannot be used.
pub async fn listen(port: Option<u16>, grpc: SocketAddr) -> Result<Option<TcpListener>, ListenError> {
    match port {
        Some(0) => Ok(None),
        Some(port) => {
            let addr = SocketAddr::new(grpc.ip(), port);
            let listener = crate::listener::bind(addr).await;
            listener.map(Some).map_err(|source| ListenError { addr, source })
        }
        None => {
            let Some(port) = grpc.port().checked_add(PORT_OFFSET) else {
                log::warn!(
                    "no /metrics: there is no port {PORT_OFFSET} above {}",
                    grpc.port()
                );
                return Ok(None);
            };
            let addr = SocketAddr::new(grpc.ip(), port);
            match crate::listener::bind(addr).await {
                Ok(listener) => Ok(Some(listener)),
                Err(error) => {
                    log::warn!("no /metrics: cannot listen on {addr}: {error}");
                    Ok(None)
                }
            }
        }
    }
}

/// Answers requests on `listener`. Never ends.
pub async fn serve(listener: TcpListener, server: impl Monitored) {
    let server = Arc::new(server);
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((socket, _)) => {
                connections.spawn(timeout(CONNECTION_TIMEOUT, serve_one(socket, server.clone())));
            }
            Err(_) => tokio::time::sleep(ACCEPT_RETRY).await,
        }
    }
}

async fn serve_one(socket: TcpStream, server: Arc<impl Monitored>) {
    let service = service_fn(|request: Request<Incoming>| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(answer(&*server, request.uri().path()).await) }
    });
    let served = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(socket), service);
    if let Err(error) = served.await {
        log::debug!("a connection for monitoring failed: {error}");
    }
}

async fn answer(server: &impl Monitored, path: &str) -> Response<String> {
    let (status, content_type, body) = match path {
        "/live" => (StatusCode::OK, PLAIN_TEXT, "live\n".to_owned()),
        "/ready" => match server.check_ready().await {
            Ok(()) => (StatusCode::OK, PLAIN_TEXT, "ready\n".to_owned()),
            Err(why) => (
                StatusCode::SERVICE_UNAVAILABLE,
                PLAIN_TEXT,
                format!("not ready: {why}\n"),
            ),
        },
        "/metrics" => {
            let mut text = String::new();
            match encode(&mut text, &server.metrics().await) {
                Ok(()) => (StatusCode::OK, OPEN_METRICS, text),
                Err(error) => (
                    StatusCode::INTERNAL_SERVER_ERROR,
                    PLAIN_TEXT,
                    format!("{error}\n"),
                ),
            }
        }
        _ => (
            StatusCode::NOT_FOUND,
            PLAIN_TEXT,
            "there are /metrics, /live and /ready\n".to_owned(),
        ),
    };
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let content_type = hyper::header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
