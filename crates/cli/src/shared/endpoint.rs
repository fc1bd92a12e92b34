//! Parses the URL of an S3 gateway, and provides a minimal HTTP GET for `minfs share` and `minfs ready`.

use std::io;
use std::time::Duration;

use minfs_daemon::addresses::{self, Typed, parse_server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::environment::variable;
use super::failure::Failure;

/// The scheme and address of an S3 gateway.
pub(crate) struct Endpoint {
    pub(crate) is_https: bool,
    /// The gateway's address, as `host:port`.
    pub(crate) address: String,
}

impl Endpoint {
    /// Parses a URL or a bare host. The default port is 80 or 443 for a URL, and the gateway's usual port 9000 for a
    /// bare host.
    pub(crate) fn parse(text: &str) -> Result<Self, Failure> {
        let is_https = Typed::parse(text).map_err(Failure::Usage)?.is_https;
        let port = match (is_https, text.contains("://")) {
            (true, _) => 443,
            (false, true) => 80,
            (false, false) => addresses::S3,
        };
        // The host is part of a presigned URL's signature, and browsers send it in lower case.
        let address = parse_server(text, port)
            .map_err(Failure::Usage)?
            .to_ascii_lowercase();
        Ok(Self { is_https, address })
    }

    /// Returns the normalized S3 URL from `--endpoint`, or else from `MINFS_ENDPOINT`.
    pub(crate) fn public_url(option: Option<String>) -> Result<Option<String>, Failure> {
        let named = option.or(variable("MINFS_ENDPOINT"));
        let endpoint = named.as_deref().map(Self::parse).transpose()?;
        Ok(endpoint
            .as_ref()
            .map(Self::parts)
            .map(|(scheme, host)| format!("{scheme}://{host}")))
    }

    /// Returns the URL scheme, and the host as a browser sends it in the `Host` header, without the scheme's default
    /// port.
    pub(crate) fn parts(&self) -> (&str, &str) {
        let (scheme, usual) = if self.is_https {
            ("https", ":443")
        } else {
            ("http", ":80")
        };
        (scheme, self.address.strip_suffix(usual).unwrap_or(&self.address))
    }
}

/// The default time limit for an HTTP request of `minfs share` or `minfs ready`.
pub(crate) const WITHIN: Duration = Duration::from_secs(5);

/// Sends an HTTP GET without TLS, and returns the status code and the first part of the body. Each line in `headers`
/// must end with CRLF.
pub(crate) async fn get(
    address: &str,
    host: &str,
    target: &str,
    headers: &str,
    limit: Duration,
) -> io::Result<(u16, String)> {
    let asked = async {
        let mut socket = TcpStream::connect(address).await?;
        // HTTP/1.0 keeps parsing simple: the server uses no chunked encoding, and closes the connection after the
        // response.
        let request = format!("GET {target} HTTP/1.0\r\nHost: {host}\r\n{headers}\r\n");
        socket.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        socket.take(4 << 10).read_to_end(&mut answer).await?;
        let answer = String::from_utf8_lossy(&answer);
        let status = answer
            .strip_prefix("HTTP/1.")
            .and_then(|rest| rest.get(2..5)?.parse().ok());
        let status = status.ok_or_else(|| io::Error::other("it does not answer in HTTP"))?;
        Ok((
            status,
            answer.split_once("\r\n\r\n").unwrap_or_default().1.to_owned(),
        ))
    };
    tokio::time::timeout(limit, asked).await?
}
