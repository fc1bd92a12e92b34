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
use crate::certificates::Certificates;
use crate::tls::{LOOK_INTERVAL, Shared, refused};

/// A TCP connection, encrypted or not. Reads and writes are those of the content.
#[derive(Debug)]
pub enum Stream {
    /// Not encrypted.
    Plain(TcpStream),
    /// Encrypted.
    Tls(Box<Encrypted>),
}

impl Stream {
    /// When the certificate of the other end expires. `None`: it has shown none.
    pub fn peer_expires(&self) -> Option<std::time::SystemTime> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(encrypted) => crate::certificates::expiry(encrypted.peer()?),
        }
    }
}

/// Does the same with both kinds, if the other end may still be there.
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

/// An encrypted connection. It breaks when the certificate of the other end is revoked, or when its CA is trusted no longer.
#[derive(Debug)]
pub struct Encrypted {
    stream: TlsStream<TcpStream>,
    opened: UnixTime,
    /// The files of `security.dir`, and their version with which the other end was verified. `None`: this end has no such files.
    verified_with: Option<(Arc<Shared>, Arc<Certificates>)>,
    looked: Instant,
    is_refused: bool,
}

impl Encrypted {
    /// A connection whose handshake used these certificates.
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

    /// Verifies the other end again if there are new files in `security.dir`.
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
        match self.is_refused {
            true => Err(refused("the certificate of the other end is no longer accepted")),
            false => Ok(()),
        }
    }
}
