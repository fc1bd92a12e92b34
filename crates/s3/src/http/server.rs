//! Accepts connections on the ports of a gateway, and wraps each request with metrics, CORS and the protection against
//! guessed secrets.
//!
//! A connection counts as verified after its first successful signed request, unless it has ever sent a wrong key or
//! signature. When there are too many connections, unverified ones are closed first. Requests on an unverified
//! connection are also delayed while their address keeps sending wrong signatures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use http::{HeaderValue, Method, Request};
use minfs_daemon::connections::{Connection, ConnectionMetrics, Port, Protocol, Stop, WhenFull, http1};
use minfs_security::{Stream, Tls};
use s3s::{Body, HttpResponse};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use crate::handlers::access::facts::Peer;
use crate::handlers::errors::writable;
use crate::http::admission::operation_of;
use crate::http::answers;
use crate::http::caller::Caller;
use crate::http::cors::{CrossOrigin, preflight};
use crate::http::form::is_form;
use crate::http::gateway::Gateway;
use crate::http::host::level_of;
use crate::http::minio;
use crate::http::monitoring::{Monitor, PORT, Requests};
use crate::http::peer::peer_of;
use crate::http::service::Service;
use crate::http::sts;
use crate::http::unread::close_if_unread;

const LIMITS: http1::Limits = http1::Limits {
    headers: Duration::from_mins(1),
    // This limit must leave room for a response that takes 30 s to begin.
    silence: Duration::from_mins(2),
    linger: Some(Duration::from_secs(30)),
    keep_alive: true,
};

/// How long a stopping gateway waits for its running requests.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// Serves connections until `stop` completes. Then lets running requests finish.
pub(crate) async fn serve(
    listener: TcpListener,
    monitoring: Option<TcpListener>,
    gateway: Arc<Gateway>,
    stop: BoxFuture<'_, ()>,
) {
    let connections = ConnectionMetrics::default();
    let requests = Arc::<Requests>::default();
    let mut port = Port::new(PORT, listener, gateway.settings.connections, &connections);
    port.when_full = WhenFull::Evict;
    let monitor = Box::new(Monitor {
        gateway: gateway.clone(),
        requests: requests.clone(),
        connections: connections.clone(),
    });
    let monitoring =
        monitoring.map(|listener| minfs_daemon::monitoring::serve(listener, monitor, connections));
    let server = Server {
        tls: gateway
            .tls
            .clone()
            .on_refusal(gateway.settings.record.of_connections()),
        service: Service::new(&gateway),
        gateway,
        requests,
    };
    let stop = stop.shared();
    let stopping = async {
        // Monitoring ends first, so that load balancers send no more requests.
        tokio::select! {
            () = stop.clone() => {}
            Some(()) = OptionFuture::from(monitoring) => {}
        }
        sleep(STOP_WITHIN).await;
    };
    tokio::select! {
        () = port.serve(Arc::new(server), stop.clone().boxed()) => {}
        () = stopping => log::warn!("some requests did not end within {STOP_WITHIN:?}"),
    }
}

/// The state that all connections to the S3 port share.
struct Server {
    gateway: Arc<Gateway>,
    service: Service,
    tls: Tls,
    requests: Arc<Requests>,
}

impl Protocol for Server {
    async fn serve(self: Arc<Self>, socket: TcpStream, connection: Arc<Connection>, stop: Stop) {
        let accepted = self.tls.accept_http(socket);
        let Some(stream) = connection.handshake(LIMITS.headers, &stop, accepted).await else {
            return;
        };
        let handler = Arc::new(Handler {
            peer: Peer {
                address: Some(connection.address().to_canonical()),
                is_encrypted: matches!(stream, Stream::Tls(_)),
            },
            server: self,
            connection: connection.clone(),
            has_guessed: AtomicBool::new(false),
        });
        let answer: http1::Handler = Box::new(move |request| {
            let handler = handler.clone();
            Box::pin(async move {
                let answer = close_if_unread(request, |request| handler.count(request)).await;
                answer.map(http1::boxed)
            })
        });
        http1::serve(stream, connection, stop, LIMITS, answer).await;
    }
}

/// Answers the requests of a connection.
struct Handler {
    server: Arc<Server>,
    connection: Arc<Connection>,
    peer: Peer,
    has_guessed: AtomicBool,
}

impl Handler {
    async fn count(&self, request: Request<Body>) -> HttpResponse {
        let method = request.method();
        let uri = request.uri();
        let headers = request.headers();
        let level = level_of(uri, headers, &self.server.gateway.settings);
        let operation = match operation_of(method, level, uri, headers) {
            _ if method == Method::OPTIONS => "Preflight",
            _ if sts::is_for_sts(&request, &self.server.gateway) => sts::ACTION,
            _ if is_form(&request) => "PostObject",
            Some(operation) => operation.name,
            None => "Unknown",
        };
        let counted = self.server.requests.begin(operation);
        let answer = self.answer(request).await;
        counted.answered(answer.status());
        answer
    }

    async fn answer(&self, request: Request<Body>) -> HttpResponse {
        let Server { gateway, service, .. } = &*self.server;
        let guard = &gateway.guard;
        let connection = &self.connection;
        let address = self.connection.address();
        if let Some(answer) = minio::answer(request.method(), request.uri(), request.headers(), gateway).await
        {
            return answer;
        }
        if !connection.is_verified()
            && let Err(failure) = guard.admit(address).await
        {
            return refused(failure);
        }
        let began = Instant::now();
        let id = format!("{:016X}", rand::random::<u64>());
        if sts::is_for_sts(&request, gateway) {
            return Box::pin(sts::answer(request, gateway, address, &id)).await;
        }
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let host = request.headers().get(http::header::HOST).cloned();
        let caller = Caller::new(
            gateway.keys.clone(),
            peer_of(self.peer, request.headers(), &gateway.trusted_proxies),
        );
        let mut answer = if method == Method::OPTIONS {
            preflight(&request, gateway).await.unwrap_or_else(refused)
        } else {
            let origin = CrossOrigin::of(&request, gateway);
            let mut answer = service.answer(request, &caller).await.unwrap_or_else(refused);
            if let Some(origin) = origin {
                origin.allow(gateway, answer.headers_mut()).await;
            }
            answer
        };
        answers::complete(&mut answer, &id, host.as_ref());
        log::debug!("{method} {path}: {}", answer.status());
        if answer.status() == http::StatusCode::FORBIDDEN {
            let code = answers::code_of(&answer).unwrap_or_default();
            if guard
                .forbidden(address, &caller, method.as_str(), &path, &code, began)
                .await
            {
                self.has_guessed.store(true, Ordering::Relaxed);
                connection.mark_unverified();
            }
        } else if answer.status().is_success()
            && caller.is_proven()
            && !self.has_guessed.load(Ordering::Relaxed)
        {
            connection.mark_verified();
        }
        if let Ok(id) = HeaderValue::from_bytes(id.as_bytes()) {
            answer.headers_mut().insert("x-amz-request-id", id);
        }
        answer
    }
}

fn refused(failure: s3s::S3Error) -> HttpResponse {
    writable(failure).to_http_response().unwrap_or_else(|_| {
        let mut answer = HttpResponse::new(Body::empty());
        *answer.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
        answer
    })
}
