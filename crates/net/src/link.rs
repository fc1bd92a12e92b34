//! Distinguishes a slow network link from a server that has stopped responding.
//!
//! A gRPC call notices progress only when its bytes enter a buffer, or when a whole message has arrived. On a slow link
//! that can take a long time, although bytes are moving constantly. So the sockets record when they transfer bulk data,
//! and timeouts are extended while they do.
//!
//! This information belongs to the process, not to one client: all connections to the same address share one [`Link`].

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

/// The minimum size in bytes of a read that counts as bulk data. A shorter read may be a ping or a small response,
/// whereas a full packet is larger.
const BULK: usize = 1 << 10;

/// When the process knows this many links, the unused ones are dropped.
const MAX_LINKS: usize = 1024;

static LINKS: Mutex<BTreeMap<String, Link>> = Mutex::new(BTreeMap::new());

/// The time at which data was last transferred. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct Movement(Arc<Mutex<Option<Instant>>>);

impl Movement {
    /// Records that data has just been transferred.
    pub fn note(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Returns the time since data was last transferred.
    pub fn silence(&self) -> Duration {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(Duration::MAX, |last| last.elapsed())
    }
}

/// Runs `work` with an inactivity timeout. Returns `None` if `work` is unfinished, and none of the `signs` has recorded
/// a transfer for `limit`.
pub async fn unless_silent<T>(
    limit: Duration,
    signs: &[&Movement],
    work: impl Future<Output = T>,
) -> Option<T> {
    let mut work = std::pin::pin!(work);
    let mut left = limit;
    loop {
        if let Ok(done) = timeout(left, &mut work).await {
            return Some(done);
        }
        let silence = signs.iter().map(|sign| sign.silence()).min();
        left = limit.checked_sub(silence?).filter(|left| !left.is_zero())?;
    }
}

/// The recent transfer activity between this process and one server.
#[derive(Clone, Debug, Default)]
pub struct Link {
    /// The last time that a socket whose send buffer had been full accepted more bytes. This shows that the sender is
    /// limited by the link, and is still making progress.
    pub sent: Movement,
    /// The last time that a socket received bulk data.
    pub received: Movement,
}

impl Link {
    /// Returns the process-wide link to `address` (`host:port`).
    pub fn to(address: &str) -> Link {
        let mut links = LINKS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(address) {
            return link.clone();
        }
        if links.len() >= MAX_LINKS {
            links.retain(|_, link| Arc::strong_count(&link.sent.0) > 1);
        }
        links.entry(address.to_owned()).or_default().clone()
    }

    /// Returns the time since this process last transferred bulk data on any link, except those to the `ignored` addresses.
    pub fn silence_except(ignored: &[String]) -> Duration {
        let links = LINKS.lock().unwrap_or_else(PoisonError::into_inner);
        let others = links.iter().filter(|(address, _)| !ignored.contains(address));
        let silences = others.map(|(_, link)| link.sent.silence().min(link.received.silence()));
        silences.min().unwrap_or(Duration::MAX)
    }

    /// Wraps a connection so that it records its bulk transfers in this link.
    pub fn watch<S>(self, stream: S) -> Watched<S> {
        Watched {
            stream,
            link: self,
            is_full: false,
        }
    }
}

/// A socket that keeps its [`Link`] up to date.
#[derive(Debug)]
pub struct Watched<S> {
    stream: S,
    link: Link,
    is_full: bool,
}

impl<S> Watched<S> {
    fn wrote(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if std::mem::replace(&mut self.is_full, written.is_pending()) && matches!(written, Poll::Ready(Ok(_)))
        {
            self.link.sent.note();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if buf.filled().len() - before >= BULK {
            self.link.received.note();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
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

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_silence_ends_work() {
        let second = Duration::from_secs(1);
        let moved = Movement::default();
        let began = Instant::now();
        let work = async {
            for _ in 0..100 {
                sleep(second).await;
                moved.note();
            }
            std::future::pending::<()>().await;
        };
        assert_eq!(
            unless_silent(3 * second, &[&Movement::default(), &moved], work).await,
            None
        );
        assert_eq!(began.elapsed(), 103 * second);
    }
}
