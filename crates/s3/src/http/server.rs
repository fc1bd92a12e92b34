//! HTTP connections within limits.
//!
//! A client may be slow, silent or hostile. It must send the headers of a request in [`HEADERS_WITHIN`], and a connection on
//! which nothing moves for [`SILENT_FOR`] ends. When there are too many connections, the one ends that has been silent for
//! longest; first those that have not proved who they are.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use http::{HeaderValue, Method, Request};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::{Body, HttpResponse};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::http::answers;
use crate::http::caller::Caller;
use crate::http::cors::{CrossOrigin, preflight};
use crate::http::gateway::Gateway;
use crate::http::host::other_region;
use crate::http::service::Service;
use crate::http::unread::close_if_unread;

/// The time for the headers of a request, and for the pause between two requests.
const HEADERS_WITHIN: Duration = Duration::from_secs(60);

/// The longest time without a byte in any direction. An answer may take 30 s.
const SILENT_FOR: Duration = Duration::from_secs(120);

/// How long content that was refused is read at the end of a connection, altogether and without anything new.
const LINGER: Duration = Duration::from_secs(30);
const SILENT_AT_END: Duration = Duration::from_secs(2);

/// The most bytes of a request's headers.
const MAX_HEADERS: usize = 64 << 10;

/// How long requests may take when the gateway stops.
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// The pause after a connection that could not be accepted. The usual reason is that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// What is known about a connection.
#[derive(Default)]
struct Connection {
    /// When something moved last, in milliseconds since the start.
    moved: AtomicU64,
    /// It has sent a request that was answered without an error.
    is_trusted: AtomicBool,
    /// It has sent a wrong key or signature, and is never trusted again.
    has_guessed: AtomicBool,
    end: Notify,
}

/// All connections by their numbers.
#[derive(Default)]
struct Connections {
    all: Mutex<BTreeMap<u64, Arc<Connection>>>,
}

impl Connections {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Connection>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ends the connection that is needed least.
    fn end_one(&self) {
        let mut all = self.lock();
        let rank = |connection: &Connection| {
            (
                connection.is_trusted.load(Ordering::Relaxed),
                connection.moved.load(Ordering::Relaxed),
            )
        };
        let least = all.iter().min_by_key(|(_, connection)| rank(connection));
        if let Some(number) = least.map(|(number, _)| *number)
            && let Some(connection) = all.remove(&number)
        {
            connection.end.notify_one();
        }
    }
}

/// Serves connections until `stop` completes. Then lets running requests finish.
pub(crate) async fn serve(
    listener: TcpListener,
    gateway: Arc<Gateway>,
    mut stop: Pin<&mut (dyn Future<Output = ()> + Send)>,
) {
    let service = Service::new(&gateway);
    let (connections, started) = (Arc::new(Connections::default()), Instant::now());
    let tls = gateway
        .tls
        .clone()
        .on_refusal(gateway.settings.record.of_connections());
    let (stopping, stopped) = watch::channel(false);
    let (mut tasks, mut number) = (JoinSet::new(), 0);
    loop {
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = tasks.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok((stream, from)) => (stream, from.ip().to_canonical()),
            Err(failure) => {
                log::warn!("a connection could not be accepted: {failure}");
                connections.end_one();
                sleep(ACCEPT_RETRY).await;
                continue;
            }
        };
        // Small answers must not wait for more.
        let _ = stream.set_nodelay(true);
        if connections.lock().len() >= gateway.settings.connections {
            connections.end_one();
        }
        number += 1;
        let connection = Arc::new(Connection::default());
        connections.lock().insert(number, connection.clone());
        let (tls, of_socket) = (tls.clone(), connection.clone());
        let (connections, stopped) = (connections.clone(), stopped.clone());
        let handler = Handler {
            address,
            service: service.clone(),
            gateway: gateway.clone(),
            connection,
        };
        tasks.spawn(async move {
            let accepted = tokio::select! {
                accepted = timeout(HEADERS_WITHIN, tls.accept_http(stream)) => accepted,
                () = of_socket.end.notified() => return,
            };
            match accepted {
                Ok(Ok(stream)) => {
                    let socket = Socket::new(stream, of_socket, started);
                    handler.serve(socket, stopped).await;
                }
                Ok(Err(failure)) => log::debug!("a connection was refused: {failure}"),
                Err(_) => log::debug!("a connection was silent for {HEADERS_WITHIN:?}"),
            }
            connections.lock().remove(&number);
        });
    }
    drop(listener);
    stopping.send_replace(true);
    let finish = async { while tasks.join_next().await.is_some() {} };
    if timeout(STOP_WITHIN, finish).await.is_err() {
        log::warn!("some requests did not end within {STOP_WITHIN:?}");
    }
}

/// Answers the requests of a connection.
#[derive(Clone)]
struct Handler {
    address: IpAddr,
    service: Service,
    gateway: Arc<Gateway>,
    connection: Arc<Connection>,
}

impl Handler {
    async fn serve<S>(self, socket: Socket<S>, mut stopped: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let answer = |request| {
            let handler = self.clone();
            async move { Ok::<_, Infallible>(close_if_unread(request, |request| handler.answer(request)).await) }.boxed()
        };
        let mut serving = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADERS_WITHIN)
            .max_buf_size(MAX_HEADERS)
            .serve_connection(TokioIo::new(socket), service_fn(answer));
        let mut is_stopping = false;
        loop {
            tokio::select! {
                ended = poll_fn(|context| serving.poll_without_shutdown(context)) => match ended {
                    Ok(()) => break,
                    Err(failure) => {
                        log::debug!("a connection ended early: {failure}");
                        return;
                    }
                },
                () = self.connection.end.notified() => return,
                _ = stopped.wait_for(|stopped| *stopped), if !is_stopping => {
                    is_stopping = true;
                    Pin::new(&mut serving).graceful_shutdown();
                }
            }
        }
        let socket = serving.into_parts().io.into_inner();
        tokio::select! {
            () = linger(socket) => (),
            () = self.connection.end.notified() => (),
        }
    }

    async fn answer(&self, request: Request<Body>) -> HttpResponse {
        let (guard, connection) = (&self.gateway.guard, &self.connection);
        if !connection.is_trusted.load(Ordering::Relaxed)
            && let Err(failure) = guard.admit(self.address).await
        {
            return refused(failure);
        }
        let began = Instant::now();
        let (method, path) = (request.method().clone(), request.uri().path().to_owned());
        let host = request.headers().get(http::header::HOST).cloned();
        let caller = Caller::new(self.gateway.keys.clone());
        let mut answer = if method == Method::OPTIONS {
            preflight(&request, &self.gateway).await.unwrap_or_else(refused)
        } else if let Some(corrected) = other_region(&request, &self.gateway.settings) {
            corrected
        } else {
            let origin = CrossOrigin::of(&request, &self.gateway);
            let mut answer = self
                .service
                .answer(request, &caller)
                .await
                .unwrap_or_else(refused);
            if let Some(origin) = origin {
                origin.allow(&self.gateway, answer.headers_mut()).await;
            }
            answer
        };
        let id = format!("{:016X}", rand::random::<u64>());
        answers::complete(&mut answer, &id, host.as_ref());
        log::debug!("{method} {path}: {}", answer.status());
        if answer.status() == http::StatusCode::FORBIDDEN {
            let code = answers::code_of(&answer).unwrap_or_default();
            if guard
                .forbidden((self.address, &caller), (method.as_str(), &path), &code, began)
                .await
            {
                connection.has_guessed.store(true, Ordering::Relaxed);
                connection.is_trusted.store(false, Ordering::Relaxed);
            }
        } else if answer.status().is_success() && method != Method::OPTIONS {
            connection
                .is_trusted
                .store(!connection.has_guessed.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        if let Ok(id) = HeaderValue::from_str(&id) {
            answer.headers_mut().insert("x-amz-request-id", id);
        }
        answer
    }
}

/// Ends a connection so that the client gets the last answer. A client may still be sending content that was refused. If that
/// were not read, it would lose the answer.
async fn linger<S: AsyncRead + AsyncWrite + Unpin>(mut socket: S) {
    let mut nothing = vec![0; 16 << 10];
    let read = async {
        socket.shutdown().await?;
        while timeout(SILENT_AT_END, socket.read(&mut nothing)).await?? > 0 {}
        io::Result::Ok(())
    };
    let _ = timeout(LINGER, read).await;
}

fn refused(failure: s3s::S3Error) -> HttpResponse {
    failure.to_http_response().unwrap_or_else(|_| {
        let mut answer = HttpResponse::new(Body::empty());
        *answer.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
        answer
    })
}

/// A connection that ends when nothing moves for [`SILENT_FOR`].
struct Socket<S> {
    stream: S,
    connection: Arc<Connection>,
    started: Instant,
    until: Pin<Box<Sleep>>,
}

impl<S> Socket<S> {
    fn new(stream: S, connection: Arc<Connection>, started: Instant) -> Self {
        let until = Box::pin(sleep(SILENT_FOR));
        let mut socket = Self {
            stream,
            connection,
            started,
            until,
        };
        socket.moved();
        socket
    }

    fn moved(&mut self) {
        let now = Instant::now();
        let since = (now - self.started).as_millis();
        let since = u64::try_from(since).unwrap_or(u64::MAX);
        // A timer that is set anew for each packet would cost more than the packet.
        if self.connection.moved.swap(since, Ordering::Relaxed) / 1000 != since / 1000 {
            self.until.as_mut().reset(now + SILENT_FOR);
        }
    }

    /// Notes whether something moved. Fails if nothing has for too long.
    fn watch<T>(&mut self, context: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match result {
            Poll::Ready(result) => {
                self.moved();
                Poll::Ready(result)
            }
            Poll::Pending => {
                std::task::ready!(self.until.as_mut().poll(context));
                Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.watch(context, read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, data);
        self.watch(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, data);
        self.watch(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
