//! The HTTP server for monitoring: `/metrics` for Prometheus, `/live` and `/ready` for supervisors and load balancers.
//!
//! Every MinFS server runs this HTTP server on a separate port, and supplies the answers by implementing [`Monitored`].

use std::future::pending;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::header::CONTENT_TYPE;
use hyper::{Response, StatusCode};
use minfs_security::Stream;
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::connections::{Connection, ConnectionMetrics, Port, Protocol, Stop, WhenFull, http1};

/// The default monitoring port is the client port plus this offset.
pub const PORT_OFFSET: u16 = 3000;

/// The maximum number of concurrent connections. A further connection evicts an idle connection or waits.
const MAX_CONNECTIONS: usize = 64;

/// The maximum lifetime of a monitoring connection. Each connection serves a single request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

const LIMITS: http1::Limits = http1::Limits {
    headers: CONNECTION_TIMEOUT,
    silence: CONNECTION_TIMEOUT,
    linger: None,
    keep_alive: false,
};

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The source of a server's readiness and metrics.
pub trait Monitored: Send + Sync + 'static {
    /// Returns `Ok` if the server is ready to serve requests, and otherwise the reason why it is not.
    fn check_ready(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Collects the server's current metrics. The connection metrics are added separately.
    fn metrics(&self) -> BoxFuture<'_, Registry>;

    /// Returns whether clients on other machines may read `/metrics`. They may always read `/live` and `/ready`.
    fn has_public_metrics(&self) -> bool {
        true
    }
}

/// The configured port cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {addr}: {source}")]
pub struct ListenError {
    /// The address that could not be bound.
    pub addr: SocketAddr,
    /// The operating system's error.
    pub source: io::Error,
}

/// Opens the monitoring port on the IP address of `clients`. A `port` of 0 turns monitoring off. If `port` is `None`,
/// the client port plus [`PORT_OFFSET`] is used; if that default port is taken, the server logs a warning and runs
/// without monitoring.
///
/// # Errors
/// The configured port cannot be used.
pub async fn listen(port: Option<u16>, clients: SocketAddr) -> Result<Option<TcpListener>, ListenError> {
    match port {
        Some(0) => Ok(None),
        Some(port) => {
            let addr = SocketAddr::new(clients.ip(), port);
            let listener = crate::host::listener::bind(addr).await;
            listener.map(Some).map_err(|source| ListenError { addr, source })
        }
        None => {
            let Some(port) = clients.port().checked_add(PORT_OFFSET) else {
                log::warn!(
                    "no /metrics: there is no port {PORT_OFFSET} above {}",
                    clients.port()
                );
                return Ok(None);
            };
            let addr = SocketAddr::new(clients.ip(), port);
            match crate::host::listener::bind(addr).await {
                Ok(listener) => Ok(Some(listener)),
                Err(error) => {
                    log::warn!("no /metrics: cannot listen on {addr}: {error}");
                    Ok(None)
                }
            }
        }
    }
}

/// Answers monitoring requests on `listener` forever. `connections` holds the metrics of the server's other ports.
pub fn serve(
    listener: TcpListener,
    server: Box<dyn Monitored>,
    connections: ConnectionMetrics,
) -> BoxFuture<'static, ()> {
    let mut port = Port::new("monitoring", listener, MAX_CONNECTIONS, &connections);
    port.is_vital = true;
    port.when_full = WhenFull::Wait;
    port.serve(Arc::new(Pages { server, connections }), Box::pin(pending()))
}

struct Pages {
    server: Box<dyn Monitored>,
    connections: ConnectionMetrics,
}

impl Protocol for Pages {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        let of_requests = connection.clone();
        let handler: http1::Handler = Box::new(move |request| {
            let pages = self.clone();
            let connection = of_requests.clone();
            Box::pin(async move {
                // Protect the connection from eviction only while the server computes the answer, not while the server
                // waits for the client.
                connection.mark_verified();
                let response = answer(&pages, request.uri().path(), connection.address()).await;
                connection.mark_unverified();
                response
            })
        });
        let served = http1::serve(Stream::Plain(socket), connection, stop, LIMITS, handler);
        drop(timeout(CONNECTION_TIMEOUT, served).await);
    }
}

async fn answer(Pages { server, connections }: &Pages, path: &str, client: IpAddr) -> Response<http1::Body> {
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
        "/metrics" if !server.has_public_metrics() && !client.is_loopback() => (
            StatusCode::FORBIDDEN,
            PLAIN_TEXT,
            "the metrics are served only on the machine of this server\n".to_owned(),
        ),
        "/metrics" => {
            let mut registry = server.metrics().await;
            connections.register(&mut registry);
            (
                StatusCode::OK,
                OPEN_METRICS,
                crate::observability::metrics::text(&registry),
            )
        }
        _ => (
            StatusCode::NOT_FOUND,
            PLAIN_TEXT,
            "there are /metrics, /live and /ready\n".to_owned(),
        ),
    };
    let mut response = Response::new(http1::boxed(body));
    *response.status_mut() = status;
    let content_type = hyper::header::HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}
