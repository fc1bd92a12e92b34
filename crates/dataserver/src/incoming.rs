//! The connections that this DataServer accepts, encrypted or not.
//!
//! Invariant: a client that never finishes its handshake costs one of [`MAX_HANDSHAKES`] places for [`HANDSHAKE_TIMEOUT`],
//! and no other client waits for it. Afterwards a connection counts against the memory of its client.

use std::collections::VecDeque;
use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use minfs_proto::direct_reads::PREFACE;
use minfs_security::{Caller, Tls};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;
use tonic::{Request, Status};

use super::direct_reads::DirectReads;
use super::shares::{Party, Share};

/// How long a client may take until the server knows who it is.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many clients may be in this phase at once. Then the one that has waited longest is disconnected.
const MAX_HANDSHAKES: usize = 1024;

/// What a connection is charged for its buffers, in bytes.
const CONNECTION: usize = 192 << 10;

/// Pause after a failed accept. The usual reason is that no file descriptor is left.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A connection for gRPC whose client is known.
pub(super) struct Connection {
    /// The first bytes, which were read already.
    begun: Cursor<[u8; PREFACE.len()]>,
    stream: minfs_security::Stream,
    caller: Caller,
    _memory: Share,
}

type Ready = mpsc::Sender<io::Result<Connection>>;

/// The connections to `listener`, except for those that `direct_reads` answers. Accepting ends when the stream is dropped, and
/// so do direct reads.
pub(super) fn incoming(
    listener: TcpListener,
    tls: Tls,
    direct_reads: DirectReads,
) -> impl Stream<Item = io::Result<Connection>> {
    let (ready, accepted) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            () = ready.closed() => {}
            () = accept(&listener, &tls, &direct_reads, &ready) => {}
        }
    });
    ReceiverStream::new(accepted)
}

async fn accept(listener: &TcpListener, tls: &Tls, direct_reads: &DirectReads, ready: &Ready) {
    // Dropping one ends its handshake.
    let mut handshakes = VecDeque::<oneshot::Sender<()>>::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        if socket.set_nodelay(true).is_err() {
            continue;
        }
        handshakes.retain(|handshake| !handshake.is_closed());
        if handshakes.len() >= MAX_HANDSHAKES {
            handshakes.pop_front();
        }
        let (place, displaced) = oneshot::channel();
        handshakes.push_back(place);
        let (tls, direct_reads, ready) = (tls.clone(), direct_reads.clone(), ready.clone());
        tokio::spawn(async move {
            let accepted = tokio::select! {
                biased;
                accepted = timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)) => accepted,
                _ = displaced => return log::debug!("a connection was closed: too many handshakes are under way"),
            };
            match accepted {
                Ok(Ok((stream, caller))) => hand_over(stream, caller, &direct_reads, &ready).await,
                Ok(Err(error)) => log::debug!("a connection was refused: {error}"),
                Err(_) => log::debug!("a connection was closed: its handshake took too long"),
            }
        });
    }
}

/// Finds out what a client wants from the first bytes that it sends.
async fn hand_over(
    mut stream: minfs_security::Stream,
    caller: Caller,
    direct_reads: &DirectReads,
    ready: &Ready,
) {
    let _memory = match direct_reads.memory().take(Party::of(Some(&caller)), CONNECTION) {
        Ok(memory) => memory,
        Err(status) => return log::debug!("a connection was closed: {}", status.message()),
    };
    let mut begun = [0; PREFACE.len()];
    let read = timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut begun)).await;
    if !matches!(read, Ok(Ok(_))) {
        log::debug!("a connection was closed: its client sent no request");
    } else if begun == PREFACE && !caller.is_refused() {
        let served = tokio::select! {
            () = ready.closed() => return,
            served = direct_reads.serve(stream, &caller) => served,
        };
        if let Err(error) = served {
            log::debug!("direct reads ended: {error}");
        }
    } else {
        let begun = Cursor::new(begun);
        // It fails when the server stops.
        drop(
            ready
                .send(Ok(Connection {
                    begun,
                    stream,
                    caller,
                    _memory,
                }))
                .await,
        );
    }
}

/// Refuses requests of connections that should be encrypted. Puts the identity of the others into their extensions.
pub(super) fn identify(mut request: Request<()>) -> Result<Request<()>, Status> {
    if let Some(caller) = request.extensions().get::<Caller>().cloned() {
        caller.introduce(request.extensions_mut())?;
    }
    Ok(request)
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        let begun = Pin::new(&mut self.begun).poll_read(cx, buf);
        match buf.filled().len() > filled {
            true => begun,
            false => Pin::new(&mut self.stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
