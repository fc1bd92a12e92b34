//! Tells a slow link from a silent server.
//!
//! A call sees its bytes only when they enter a buffer, or when a whole message has come. On a slow link that takes long although
//! bytes move all the time. So the sockets note when they move bulk data, and time limits look at that.
//!
//! A link belongs to the process, not to one client: all connections to one address share its [`Link`].

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

use crate::Stream;

/// A shorter read may be a ping or a small answer. A full packet has more.
const BULK: usize = 1 << 10;

/// With more links, those that nobody uses are forgotten.
const MAX_LINKS: usize = 1024;

/// When bytes have moved last. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Movement(Arc<Mutex<Option<Instant>>>);

impl Movement {
    /// Bytes have moved now.
    pub fn note(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// For how long none have moved.
    pub fn silence(&self) -> Duration {
        let last = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last.map_or(Duration::MAX, |last| last.elapsed())
    }
}

/// The result of `work`, or `None` when it has waited for `limit`, and none of the `signs` has moved in that time.
pub async fn unless_silent<T>(
    limit: Duration,
    signs: &[&Movement],
    work: impl Future<Output = T>,
) -> Option<T> {
    let (mut work, mut left) = (std::pin::pin!(work), limit);
    loop {
        if let Ok(done) = timeout(left, &mut work).await {
            return Some(done);
        }
        let silence = signs.iter().map(|sign| sign.silence()).min();
        left = limit.checked_sub(silence?).filter(|left| !left.is_zero())?;
    }
}

/// The way to one server.
#[derive(Clone, Debug, Default)]
pub struct Link {
    /// A socket that was full has taken more. So the link is what a sender waits for.
    pub sent: Movement,
    /// A socket has received more than small messages.
    pub received: Movement,
}

impl Link {
    /// That to `address` (`host:port`).
    pub fn to(address: &str) -> Link {
        static LINKS: Mutex<BTreeMap<String, Link>> = Mutex::new(BTreeMap::new());
        let mut links = LINKS.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(link) = links.get(address) {
            return link.clone();
        }
        if links.len() >= MAX_LINKS {
            links.retain(|_, link| Arc::strong_count(&link.sent.0) > 1);
        }
        links.entry(address.to_owned()).or_default().clone()
    }

    /// Lets a connection to its server note when it moves bulk data.
    pub fn watch(self, stream: Stream) -> Watched {
        Watched {
            stream,
            link: self,
            is_full: false,
        }
    }
}

/// A socket that keeps its [`Link`] up to date.
#[derive(Debug)]
pub struct Watched {
    stream: Stream,
    link: Link,
    is_full: bool,
}

impl Watched {
    fn wrote(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if std::mem::replace(&mut self.is_full, written.is_pending()) && matches!(written, Poll::Ready(Ok(_)))
        {
            self.link.sent.note();
        }
        written
    }
}

impl AsyncRead for Watched {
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

impl AsyncWrite for Watched {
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
        let (second, moved, began) = (Duration::from_secs(1), Movement::default(), Instant::now());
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
