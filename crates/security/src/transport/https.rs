//! The TLS handshake on the ports of S3 and the console.
//!
//! Such a port can have two certificates. The first comes from a public CA, and a client gets it when it asks (through
//! SNI) for a host that this certificate lists. All other clients get the certificate from the site's own CA, so
//! internal names and IP addresses keep working with `ca.pem`.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

use crate::transport::stream::Encrypted;
use crate::transport::tls::{MUST_ENCRYPT, Shared, begins_with_handshake, refused};
use crate::{Mode, OwnCertificate, PublicCertificate, Stream};

/// How long to keep reading a refused request before closing the socket. Closing a socket with unread bytes resets the
/// connection, and the client would lose the response.
const LINGER: Duration = Duration::from_secs(2);

const USE_HTTPS: &str = "This port speaks only HTTPS: begin its address with https://";

/// The certificates that a program has for HTTPS, in addition to those in its `security.dir`.
#[derive(Debug, Clone, Default)]
pub struct Https {
    /// The certificate that `minfs server --network` issues for itself.
    pub own: Option<Arc<OwnCertificate>>,
    /// The certificate from a public CA, given with `--https-cert`.
    pub public: Option<Arc<PublicCertificate>>,
}

impl Https {
    /// Returns whether either certificate is configured. If so, requests without TLS are refused.
    pub fn is_on(&self) -> bool {
        self.own.is_some() || self.public.is_some()
    }

    /// Whether a client that asks for `host` gets the certificate of the public CA.
    pub fn is_public(&self, host: &str) -> bool {
        // Clients send no SNI for an IP address, so an address never selects the public certificate.
        let is_name = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_err();
        is_name && self.public.iter().any(|it| it.config(Some(host)).is_some())
    }

    /// Returns the problems with the public certificate that an operator must fix.
    pub fn problems(&self) -> Vec<String> {
        Vec::from_iter(self.public.as_ref().and_then(|it| it.problem(SystemTime::now())))
    }

    /// Accepts an HTTP connection, and performs the TLS handshake if one is needed. `cluster` holds the certificates
    /// from `security.dir`.
    pub(crate) async fn accept(
        &self,
        socket: TcpStream,
        cluster: Option<&Arc<Shared>>,
    ) -> io::Result<Stream> {
        if !self.is_on() && cluster.is_none() {
            return Ok(Stream::Plain(socket));
        }
        let is_encrypted = begins_with_handshake(&socket).await?;
        let cluster = cluster.map(|shared| (shared.clone(), shared.current()));
        let of_cluster = cluster.as_ref().and_then(|(_, it)| it.server.clone());
        if !is_encrypted || !self.is_on() && of_cluster.is_none() {
            if self.is_on() || cluster.is_some_and(|(shared, _)| shared.mode == Mode::Required) {
                return Err(refuse_plain_http(socket, USE_HTTPS).await);
            }
            return Ok(Stream::Plain(socket));
        }
        let begun = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        let public = |host: Option<&str>| self.public.as_ref()?.config(host);
        let config = (begun.client_hello().server_name())
            .and_then(|host| public(Some(host)))
            .or_else(|| Some(self.own.as_ref()?.config(SystemTime::now())))
            .or(of_cluster)
            .or_else(|| public(None));
        let config = config.ok_or_else(|| refused("there is no certificate"))?;
        let stream = begun.into_stream(speaking(&config, b"http/1.1")).await?;
        Ok(Stream::Tls(Box::new(Encrypted::new(stream, cluster))))
    }
}

/// Returns a copy of `config` that offers only the application `protocol` (ALPN).
pub(crate) fn speaking(config: &ServerConfig, protocol: &[u8]) -> Arc<ServerConfig> {
    let mut config = config.clone();
    config.alpn_protocols = vec![protocol.to_vec()];
    Arc::new(config)
}

/// Responds to an unencrypted HTTP request with the text `advice`. Returns the error for the audit log.
pub(crate) async fn refuse_plain_http(mut socket: TcpStream, advice: &str) -> io::Error {
    let answer = async {
        let mut head = [0; 2048];
        let length = socket.read(&mut head).await?;
        // S3 clients display an error message only if it is XML.
        let is_s3 = String::from_utf8_lossy(&head[..length])
            .to_ascii_lowercase()
            .contains("x-amz-");
        let (kind, body) = if is_s3 {
            (
                "application/xml",
                format!("<Error><Code>InvalidRequest</Code><Message>{advice}</Message></Error>\n"),
            )
        } else {
            ("text/plain", format!("{advice}\n"))
        };
        let length = body.len();
        let answer = format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: {kind}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        socket.write_all(answer.as_bytes()).await?;
        socket.shutdown().await?;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    // Ignore any error while responding, because the client is refused anyway.
    let _ = timeout(LINGER, answer).await;
    refused(MUST_ENCRYPT)
}
