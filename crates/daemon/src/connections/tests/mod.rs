//! Clients that misbehave, over real sockets. A test waits until the server closes a bad connection, and then checks
//! that a good one is still served.

mod eviction;
mod large_answers;
mod limits;
mod responses;
mod shutdown;
mod tls;

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::SendRequest;
use http_body::Frame;
use http_body_util::StreamBody;
use minfs_security::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;

use super::*;

/// How long a test waits for what the server must do. It fails after that.
const EVENTUALLY: Duration = Duration::from_secs(20);

/// Responds to `/test/BYTES` with that many bytes, and never to `/test/never`. `/test/verify` marks its connection as
/// verified.
#[derive(Clone)]
struct TestService {
    permits: Arc<Semaphore>,
}

impl NamedService for TestService {
    const NAME: &'static str = "test";
}

impl Service<Request<Body>> for TestService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let connection = request.extensions().get::<Arc<Connection>>().unwrap().clone();
        let permit = self.permits.clone().try_acquire_owned().unwrap();
        Box::pin(async move {
            let bytes = match request.uri().path().rsplit('/').next().unwrap() {
                "never" => std::future::pending().await,
                "verify" => {
                    connection.mark_verified();
                    0
                }
                bytes => bytes.parse().unwrap(),
            };
            let frame = (bytes > 0).then(|| Ok::<_, Status>(Frame::data(Bytes::from(vec![7; bytes]))));
            let once = StreamBody::new(futures::stream::iter(frame));
            let mut answer = Response::new(Body::new(once));
            answer
                .headers_mut()
                .insert("excess", connection.is_excess().to_string().parse().unwrap());
            if let Some(thread) = std::thread::current().name() {
                answer.headers_mut().insert("thread", thread.parse().unwrap());
            }
            answer
                .extensions_mut()
                .insert(UntilSent::new(permit, Tenant::default()));
            Ok(answer)
        })
    }
}

/// Limits that no test reaches. Each test sets those that it needs.
fn no_limits() -> ConnectionLimits {
    let long = Duration::from_mins(10);
    ConnectionLimits {
        streams: 10_000,
        stream_window: 64 << 10,
        connection_window: 64 << 10,
        max_frame: 16 << 10,
        keepalive: (long, long),
        preface_timeout: long,
        verify_timeout: None,
        excess_timeout: long,
        response_timeout: long,
        responses: Some(ResponseLimits {
            per_connection: 64 << 20,
            total: 64 << 20,
        }),
    }
}

const SHORT: Duration = Duration::from_millis(200);

struct TestServer {
    address: SocketAddr,
    permits: Arc<Semaphore>,
    metrics: ConnectionMetrics,
    stop: Option<oneshot::Sender<()>>,
    done: tokio::task::JoinHandle<()>,
}

const PERMITS: usize = 100_000;

impl TestServer {
    async fn start(limits: ConnectionLimits) -> TestServer {
        TestServer::start_with(Tls::off(), 100, limits, |_| ()).await
    }

    async fn start_with(
        tls: Tls,
        connections: usize,
        limits: ConnectionLimits,
        set_up: impl FnOnce(&mut Port),
    ) -> TestServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let permits = Arc::new(Semaphore::new(PERMITS));
        let routes = Routes::default().with(TestService {
            permits: permits.clone(),
        });
        let (stop, stopped) = oneshot::channel::<()>();
        let stopped = async {
            let _ = stopped.await;
        };
        let metrics = ConnectionMetrics::default();
        let mut port = Port::new("test", listener, connections, &metrics);
        set_up(&mut port);
        TestServer {
            address,
            metrics,
            permits,
            stop: Some(stop),
            done: tokio::spawn(port.serve(Grpc::new(tls, routes, limits), Box::pin(stopped))),
        }
    }

    async fn tcp(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    async fn h2(&self) -> Client {
        self.h2_with(&h2::client::Builder::new()).await
    }

    async fn h2_with(&self, builder: &h2::client::Builder) -> Client {
        Client::on(self.tcp().await, builder).await
    }

    async fn wait_for_permits(&self, free: usize) {
        let begun = Instant::now();
        while self.permits.available_permits() != free {
            assert!(begun.elapsed() < EVENTUALLY, "{:?}", self.permits);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

struct Client {
    send: SendRequest<Bytes>,
    ended: tokio::task::JoinHandle<Result<(), h2::Error>>,
}

fn request(what: &str) -> Request<()> {
    Request::builder()
        .method("POST")
        .uri(format!("http://localhost/test/{what}"))
        .body(())
        .unwrap()
}

impl Client {
    async fn on(socket: TcpStream, builder: &h2::client::Builder) -> Client {
        let (send, connection) = builder.handshake(socket).await.unwrap();
        Client {
            send,
            ended: tokio::spawn(connection),
        }
    }

    /// Calls the service and reads the whole response: headers, number of bytes, trailers.
    async fn call(
        &mut self,
        what: &str,
    ) -> Result<(http::HeaderMap, usize, Option<http::HeaderMap>), h2::Error> {
        poll_fn(|cx| self.send.poll_ready(cx)).await?;
        let (answer, _) = self.send.send_request(request(what), true)?;
        let (head, mut body) = answer.await?.into_parts();
        let mut bytes = 0;
        while let Some(piece) = body.data().await {
            let piece = piece?;
            bytes += piece.len();
            body.flow_control().release_capacity(piece.len())?;
        }
        Ok((head.headers, bytes, body.trailers().await?))
    }

    /// Waits until the server has closed the connection.
    async fn closed(self) {
        let ended = timeout(EVENTUALLY, self.ended).await;
        // The connection may end inside a frame: that is an error, and an end.
        let _ = ended.expect("the connection stays open");
    }
}

/// Waits until the server closes a connection.
async fn closed(socket: &mut TcpStream) {
    let mut rest = Vec::new();
    let read = timeout(EVENTUALLY, socket.read_to_end(&mut rest)).await;
    // A reset is an error, and an end.
    let _ = read.expect("the connection stays open");
}
