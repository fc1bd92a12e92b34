//! Accepts the connections to a server, identifies each client, and reports the refused ones.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tonic::Status;
use tonic::codegen::http::Extensions;

use super::{Tls, refused};
use crate::callers::accounts::{Account, OWNER_ONLY};
use crate::callers::trusted;
use crate::transport::old_clients::FromOldClient;
use crate::transport::stream::Encrypted;
use crate::{Identity, Mode, Stream};

/// The first byte of a TLS connection: the type of a handshake record. HTTP/2 begins with a letter.
pub(crate) const HANDSHAKE: u8 = 0x16;

pub(crate) const MUST_ENCRYPT: &str = "only encrypted connections are served here";

/// A callback that receives the client's address and the reason whenever this server refuses a connection.
pub(super) trait OnRefusal: Fn(IpAddr, &str) + Send + Sync {}

impl<F: Fn(IpAddr, &str) + Send + Sync> OnRefusal for F {}

impl std::fmt::Debug for dyn OnRefusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OnRefusal")
    }
}

/// The client that has opened a connection to this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The client's identity, or `None` if it has presented no certificate.
    pub identity: Option<Identity>,
    /// The client's IP address.
    pub address: IpAddr,
    /// Whether the connection has arrived on the port for old clients.
    pub is_old: bool,
    /// Whether the connection is unencrypted although TLS is required. The connection is kept open, so that the client
    /// gets an explanatory status for each call instead of a broken connection.
    pub must_encrypt: bool,
    /// Whether the client has no certificate and is not [trusted](trusted::Trusted). This connection is kept open, too.
    pub is_stranger: bool,
    /// The Unix account on this machine that has opened the connection.
    pub account: Account,
}

impl Caller {
    /// Returns whether all requests on this connection must be refused.
    pub fn is_refused(&self) -> bool {
        self.must_encrypt || self.is_stranger || self.is_old && self.account == Account::Other
    }

    /// Puts the identity and the account into the extensions of a request.
    ///
    /// # Errors
    /// Fails with `UNAUTHENTICATED` if the connection must be encrypted but is not, if the client is a stranger, or if
    /// another Unix account uses the port for old clients.
    pub fn introduce(&self, extensions: &mut Extensions) -> Result<(), Status> {
        if self.must_encrypt {
            return Err(Status::unauthenticated(
                "only encrypted connections are served here: name the directory with your certificate \
                 (--security-dir or MINFS_SECURITY_DIR)",
            ));
        }
        if self.is_stranger {
            return Err(Status::unauthenticated(trusted::refusal(self.address)));
        }
        if self.is_refused() {
            return Err(Status::unauthenticated(OWNER_ONLY));
        }
        if self.account == Account::Other {
            extensions.insert(self.account);
        }
        if let Some(identity) = &self.identity {
            extensions.insert(identity.clone());
        }
        if self.is_old {
            extensions.insert(FromOldClient);
        }
        Ok(())
    }
}

impl Tls {
    /// Calls `report` with the client's address and the reason for each connection that this server refuses.
    #[must_use]
    pub fn on_refusal(self, report: impl Fn(IpAddr, &str) + Send + Sync + 'static) -> Tls {
        Tls {
            on_refusal: Some(Arc::new(report)),
            ..self
        }
    }

    /// Accepts a connection to this server, and identifies the client. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client disconnects, violates the TLS protocol, or presents a certificate that this server does not
    /// accept. On the port for old clients, also fails if the client's address is not allowed.
    pub async fn accept(&self, socket: TcpStream) -> io::Result<(Stream, Caller)> {
        let address = socket.peer_addr()?.ip().to_canonical();
        let accepted = self.identify(socket, address).await;
        match &accepted {
            Ok((_, caller)) if caller.must_encrypt => self.report(address, &refused(MUST_ENCRYPT)),
            Ok((_, caller)) if caller.is_stranger => {
                self.report(address, &refused(trusted::refusal(address)))
            }
            Ok((_, caller)) if caller.is_refused() => self.report(address, &refused(OWNER_ONLY)),
            Ok(_) => {}
            Err(error) => self.report(address, error),
        }
        accepted
    }

    /// Reports why a connection has failed, unless the client has simply disconnected.
    fn report(&self, address: IpAddr, error: &io::Error) {
        if let Some(report) = &self.on_refusal
            && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData)
        {
            report(address, &error.to_string());
        }
    }

    async fn identify(&self, mut socket: TcpStream, peer: IpAddr) -> io::Result<(Stream, Caller)> {
        let (account, address) = self.origin_of(&mut socket, peer).await?;
        let needs_certificate = self.needs_certificate(&socket, address);
        let plain = |socket, must_encrypt| {
            let caller = Caller {
                address,
                identity: None,
                is_old: false,
                must_encrypt,
                is_stranger: needs_certificate,
                account,
            };
            (Stream::Plain(socket), caller)
        };
        if let Some(old_clients) = &self.old_clients {
            let caller = Caller::old_client(old_clients, address, account)?;
            return Ok((Stream::Plain(socket), caller));
        }
        let Some(shared) = &self.shared else {
            return Ok(plain(socket, false));
        };
        let begins_with_handshake = begins_with_handshake(&socket).await?;
        let certificates = shared.current();
        let Some(server) = certificates.server.clone().filter(|_| begins_with_handshake) else {
            return Ok(plain(socket, shared.mode == Mode::Required));
        };
        let stream = TlsAcceptor::from(server).accept(socket).await?;
        let stream = Encrypted::new(stream, Some((shared.clone(), certificates)));
        let identity = match stream.peer() {
            None => None,
            Some(certificate) => {
                Some(Identity::of(certificate).ok_or_else(|| refused("the certificate names no owner"))?)
            }
        };
        let caller = Caller {
            address,
            is_stranger: needs_certificate && identity.is_none(),
            identity,
            is_old: false,
            must_encrypt: false,
            account,
        };
        Ok((Stream::Tls(Box::new(stream)), caller))
    }

    /// Accepts a connection from an HTTP/1.1 client, such as an S3 client. The client needs no certificate. The caller
    /// must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client disconnects, violates the TLS protocol, or uses plain HTTP although TLS is required.
    pub async fn accept_http(&self, socket: TcpStream) -> io::Result<Stream> {
        let address = socket.peer_addr()?.ip().to_canonical();
        let accepted = self.https.accept(socket, self.shared.as_ref()).await;
        accepted.inspect_err(|error| self.report(address, error))
    }
}

/// Waits for the first byte from the client, and returns whether it begins a TLS handshake.
pub(crate) async fn begins_with_handshake(socket: &TcpStream) -> io::Result<bool> {
    Ok(first_byte(socket).await? == HANDSHAKE)
}

/// Waits for the first byte from the client, and leaves it in the socket.
pub(crate) async fn first_byte(socket: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}
