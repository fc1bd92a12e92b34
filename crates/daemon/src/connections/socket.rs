//! The socket of a connection, encrypted or not. It records what the connection's timeouts need to know.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use minfs_security::Stream;

use super::Connection;

/// The length of the HTTP/2 client preface. h2 checks its content.
const PREFACE_BYTES: u64 = 24;

/// The activity of a connection: how many bytes it has received, when it last transferred a byte, and whether writes
/// are blocked. The socket updates these values, and the timeouts read them.
#[derive(Debug)]
pub(super) struct SocketActivity {
    opened: Instant,
    received: AtomicU64,
    /// The time of the last read or write, in microseconds after `opened`.
    moved: AtomicU64,
    /// The time at which writes became blocked, in milliseconds after `opened`, plus 1. The value 0 means that writes
    /// are not blocked.
    blocked_since: AtomicU64,
}

impl SocketActivity {
    pub(super) fn new() -> Self {
        SocketActivity {
            opened: Instant::now(),
            received: AtomicU64::new(0),
            moved: AtomicU64::new(0),
            blocked_since: AtomicU64::new(0),
        }
    }

    /// Whether the client has sent as many bytes as the HTTP/2 preface has.
    pub(super) fn received_preface(&self) -> bool {
        self.received.load(Ordering::Relaxed) >= PREFACE_BYTES
    }

    pub(super) fn moved(&self) {
        let after = u64::try_from(self.opened.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.moved.store(after, Ordering::Relaxed);
    }

    /// When a byte was last read or written.
    pub(super) fn last_moved(&self) -> Instant {
        self.opened + Duration::from_micros(self.moved.load(Ordering::Relaxed))
    }

    /// Returns since when writes have been blocked because the client is not reading, or `None` if they are not
    /// blocked.
    pub(super) fn blocked_since(&self) -> Option<Instant> {
        let after = self.blocked_since.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.opened + Duration::from_millis(after))
    }

    fn is_blocked(&self) -> bool {
        self.blocked_since.load(Ordering::Relaxed) != 0
    }

    /// Records whether the socket accepted a write or was full.
    fn wrote(&self, taken: bool) {
        match (taken, self.is_blocked()) {
            (true, true) => self.blocked_since.store(0, Ordering::Relaxed),
            (false, false) => {
                let after = u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
                self.blocked_since.store(after + 1, Ordering::Relaxed);
            }
            (true, false) | (false, true) => {}
        }
    }
}

/// The socket of a connection.
pub(super) struct Socket {
    stream: Stream,
    connection: Arc<Connection>,
    /// Bytes that were already read from `stream`. Reads return these bytes first.
    pub(super) begun: Bytes,
    /// Whether the server stops reading from a client that is not reading its responses. Otherwise responses that need
    /// no permit, such as refusals and ping acknowledgements, would pile up in memory. This is off for bulk transfers,
    /// where a full socket is normal.
    pub(super) pauses_reads: bool,
    /// The task whose read was paused. It is woken when the socket accepts writes again.
    reader: Option<Waker>,
}

impl Socket {
    pub(super) fn new(stream: Stream, connection: Arc<Connection>) -> Self {
        Socket {
            stream,
            connection,
            begun: Bytes::new(),
            pauses_reads: false,
            reader: None,
        }
    }

    fn wrote(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let Connection { progress, table, .. } = &*self.connection;
        progress.wrote(written.is_ready());
        if let Poll::Ready(Ok(bytes)) = written {
            progress.moved();
            table.counts.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if written.is_ready()
            && let Some(reader) = self.reader.take()
        {
            reader.wake();
        }
        written
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pauses_reads && self.connection.progress.is_blocked() {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let before = buf.filled().len();
        match self.begun.len() {
            0 => ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?,
            begun => buf.put_slice(&self.begun.split_to(begun.min(buf.remaining()))),
        }
        let read = (buf.filled().len() - before) as u64;
        let Connection { progress, table, .. } = &*self.connection;
        progress.moved();
        progress.received.fetch_add(read, Ordering::Relaxed);
        table.counts.received.fetch_add(read, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.wrote(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        self.wrote(written)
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
