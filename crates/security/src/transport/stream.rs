//! A TCP connection, encrypted or not.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use crate::Identity;
use crate::pki::certificates::Certificates;
use crate::transport::tls::{LOOK_INTERVAL, Shared, refused};

/// A TCP connection, with or without TLS. Callers always read and write plaintext.
#[derive(Debug)]
pub enum Stream {
    /// A connection without TLS.
    Plain(TcpStream),
    /// A connection with TLS.
    Tls(Box<Encrypted>),
}

impl Stream {
    /// Returns when the certificate of the other end expires, or `None` if it has presented no certificate.
    pub fn peer_expires(&self) -> Option<std::time::SystemTime> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(encrypted) => crate::pki::certificates::expiry(encrypted.peer()?),
        }
    }
}

/// Runs `$call` on the inner stream of either variant. For TLS, it first checks that the peer's certificate is still
/// accepted.
macro_rules! either {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream.get_mut() {
            Stream::Plain($inner) => $call,
            Stream::Tls(encrypted) => {
                encrypted.verify()?;
                let $inner = &mut encrypted.stream;
                $call
            }
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self, inner => Pin::new(inner).poll_read(cx, buf))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self, inner => Pin::new(inner).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, inner => Pin::new(inner).poll_write_vectored(cx, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(inner) => inner.is_write_vectored(),
            Stream::Tls(inner) => inner.stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, inner => Pin::new(inner).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, inner => Pin::new(inner).poll_shutdown(cx))
    }
}

/// A TLS connection. Reads and writes fail once the peer's certificate is revoked, or its CA is removed from `ca.pem`.
#[derive(Debug)]
pub struct Encrypted {
    stream: TlsStream<TcpStream>,
    opened: UnixTime,
    /// The source of the current certificates, and the certificates with which the peer was last verified. `None` if
    /// this end does not use `security.dir`.
    verified_with: Option<(Arc<Shared>, Arc<Certificates>)>,
    looked: Instant,
    is_refused: bool,
}

impl Encrypted {
    /// Wraps a connection after its handshake. `verified_with` contains the certificates that the handshake used.
    pub(crate) fn new(
        stream: impl Into<TlsStream<TcpStream>>,
        verified_with: Option<(Arc<Shared>, Arc<Certificates>)>,
    ) -> Encrypted {
        Encrypted {
            stream: stream.into(),
            opened: UnixTime::now(),
            verified_with,
            looked: Instant::now(),
            is_refused: false,
        }
    }

    pub(crate) fn peer(&self) -> Option<&CertificateDer<'static>> {
        self.stream.get_ref().1.peer_certificates()?.first()
    }

    /// The application protocol (ALPN) that both ends have agreed on.
    pub(crate) fn protocol(&self) -> Option<&[u8]> {
        self.stream.get_ref().1.alpn_protocol()
    }

    /// Verifies the peer's certificate again if the files in `security.dir` have changed. Fails if that certificate is
    /// not accepted any more.
    fn verify(&mut self) -> io::Result<()> {
        if let Some((shared, certificates)) = &mut self.verified_with
            && !self.is_refused
            && self.looked.elapsed() >= LOOK_INTERVAL
        {
            self.looked = Instant::now();
            let current = shared.current();
            if !Arc::ptr_eq(&current, certificates) {
                let verified = current.trust.verify(&self.stream, self.opened);
                self.is_refused = verified.is_err();
                *certificates = current;
                if let Err(error) = verified {
                    let peer = self.peer().and_then(Identity::of);
                    let peer = peer.map_or("somebody".to_owned(), |peer| peer.to_string());
                    log::info!("the connection with {peer} is closed: {error}");
                }
            }
        }
        if self.is_refused {
            return Err(refused("the certificate of the other end is no longer accepted"));
        }
        Ok(())
    }
}
