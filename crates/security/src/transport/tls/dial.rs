//! Opens connections to servers, and checks that the expected server has answered.

use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{Tls, refused};
use crate::pki::certificates::PROTOCOL;
use crate::transport::stream::Encrypted;
use crate::{Identity, Mode, Role, Stream};

/// The identity that the server at the other end of a connection must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected {
    /// The server's role.
    pub role: Role,
    /// The server's id, or `None` if the caller knows only its address.
    pub name: Option<String>,
}

impl Expected {
    /// Expects any server with this role.
    pub fn any(role: Role) -> Expected {
        Expected { role, name: None }
    }
}

impl Tls {
    /// Opens a connection to the `expected` server at `host`. `dial` opens the TCP connection. It is called a second
    /// time if the server does not speak TLS and the mode is [`Mode::Optional`].
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if its certificate is not the expected one.
    pub async fn connect<F>(
        &self,
        expected: &Expected,
        host: &str,
        dial: impl Fn() -> F,
    ) -> io::Result<Stream>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        self.connect_in(self.mode(), expected, host, &[PROTOCOL], dial)
            .await
    }

    /// Connects like `connect`, but in the given `mode`, and offers the server these application `protocols` (ALPN).
    pub(crate) async fn connect_in<F>(
        &self,
        mode: Mode,
        expected: &Expected,
        host: &str,
        protocols: &[&[u8]],
        dial: impl Fn() -> F,
    ) -> io::Result<Stream>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        let Some(shared) = &self.shared else {
            return dial().await.map(Stream::Plain);
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        // The server name is only an SNI hint. `check_server` verifies the server's identity.
        let hint =
            ServerName::try_from(host.clone()).unwrap_or(ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()));
        let certificates = shared.current();
        let connector = TlsConnector::from(certificates.client.clone());
        let connector = connector.with_alpn(protocols.iter().map(|it| it.to_vec()).collect());
        match connector.connect(hint, dial().await?).await {
            Ok(stream) => {
                let stream = Encrypted::new(stream, Some((shared.clone(), certificates)));
                check_server(expected, &host, stream.peer())?;
                Ok(Stream::Tls(Box::new(stream)))
            }
            Err(error) if mode == Mode::Optional && is_plaintext(&error) => dial().await.map(Stream::Plain),
            Err(error) => Err(wrong_time(&error, &host).map_or(error, refused)),
        }
    }
}

/// Checks that the server's certificate has the expected role and name. If no name is expected and the certificate
/// lists hosts, `host` must be among them.
fn check_server(expected: &Expected, host: &str, certificate: Option<&CertificateDer<'_>>) -> io::Result<()> {
    let identity = certificate.and_then(Identity::of);
    let (Some(certificate), Some(identity)) = (certificate, identity) else {
        return Err(refused(format!(
            "the server at {host} shows no certificate with a name"
        )));
    };
    let is_expected = |name: &String| *name == identity.name;
    if identity.role != expected.role || !expected.name.as_ref().is_none_or(is_expected) {
        let name = expected.name.as_deref().unwrap_or_default();
        let wanted = format!("{} {name}", expected.role);
        return Err(refused(format!(
            "{identity} answers at {host}, and not {}",
            wanted.trim_end()
        )));
    }
    if expected.name.is_none() && !crate::pki::hosts::allows(certificate, host) {
        return Err(refused(format!(
            "the certificate of {identity} is for other hosts than {host}"
        )));
    }
    Ok(())
}

/// Returns a clearer message for a certificate that has expired or is not valid yet. The message of rustls shows Unix
/// timestamps, and does not mention that a clock may be wrong.
fn wrong_time(error: &io::Error, host: &str) -> Option<String> {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    let what = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(ExpiredContext { .. }) => "has expired",
        rustls::Error::InvalidCertificate(NotValidYetContext { .. }) => "is not valid yet",
        _ => return None,
    };
    Some(format!(
        "the certificate of the server at {host} {what}, or the clock of one of the two machines is wrong"
    ))
}

/// Whether a handshake failed because the server does not know TLS: it closed the connection, or sent something else.
fn is_plaintext(error: &io::Error) -> bool {
    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match cause {
        Some(cause) => matches!(cause, rustls::Error::InvalidMessage(_)),
        None => matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
    }
}
