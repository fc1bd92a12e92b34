//! Accepts connections on the console's port, and passes their requests to `routes`.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_daemon::connections::{Connection, ConnectionMetrics, Port, Protocol, Stop, WhenFull, http1};
use minfs_security::{Stream, Tls};
use tokio::net::{TcpListener, TcpStream};

use crate::console::Console;
use crate::params::Params;
use crate::routes;
use crate::visit::{Peer, Request};

const CONNECTIONS: usize = 512;

const LIMITS: http1::Limits = http1::Limits {
    headers: Duration::from_mins(1),
    // This limit is long because the restore of a large folder sends no response until it is done.
    silence: Duration::from_mins(15),
    linger: Some(Duration::from_secs(10)),
    keep_alive: true,
};

/// How long a stopping console waits for its running requests.
const STOP_WITHIN: Duration = Duration::from_secs(30);

struct Server {
    console: Arc<Console>,
    tls: Tls,
}

impl Console {
    /// Serves on `listener` until `stop` completes, and then lets running requests finish. The console uses TLS if its
    /// cluster client does.
    pub fn serve(self, listener: TcpListener, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut port = Port::new("console", listener, CONNECTIONS, &ConnectionMetrics::default());
        port.when_full = WhenFull::Evict;
        let tls = self.client().options().tls.clone();
        let server = Server {
            tls: tls.on_refusal(self.settings.record.of_connections()),
            console: Arc::new(self),
        };
        let stop = stop.shared();
        let late = stop.clone().then(|()| tokio::time::sleep(STOP_WITHIN));
        Box::pin(async move {
            tokio::select! {
                () = port.serve(Arc::new(server), stop.boxed()) => {}
                () = late => log::warn!("some requests to the console did not end within {STOP_WITHIN:?}"),
            }
        })
    }
}

impl Protocol for Server {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        let accepted = self.tls.accept_http(socket);
        let Some(stream) = connection.handshake(LIMITS.headers, &stop, accepted).await else {
            return;
        };
        let peer = Arc::new(Peer {
            connection: connection.clone(),
            is_encrypted: matches!(stream, Stream::Tls(_)),
            has_guessed: AtomicBool::new(false),
        });
        let handler: http1::Handler = Box::new(move |request| {
            let (head, body) = request.into_parts();
            let query = head.uri.query().unwrap_or_default().to_owned();
            let mut params = Params::default();
            params.add(query.as_bytes());
            let request = Request {
                console: self.console.clone(),
                peer: peer.clone(),
                // Use only the last path segment, because a proxy may leave its own prefix in the path.
                view: head.uri.path().rsplit('/').next().unwrap_or_default().to_owned(),
                query,
                headers: head.headers,
                params,
            };
            Box::pin(routes::answer(head.method, request, body))
        });
        http1::serve(stream, connection, stop, LIMITS, handler).await;
    }
}
