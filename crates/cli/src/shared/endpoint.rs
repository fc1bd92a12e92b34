//! The address of an S3 gateway, and a plain GET to a server.

use std::io;
use std::time::Duration;

use minfs_daemon::addresses::{self, Typed, parse_server};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::environment::variable;
use super::failure::Failure;

/// Where an S3 gateway is.
pub(crate) struct Endpoint {
    pub(crate) is_https: bool,
    /// `host:port`.
    pub(crate) address: String,
}

impl Endpoint {
    /// Without a port, a URL has that of its scheme, and a host that of the gateway.
    pub(crate) fn parse(text: &str) -> Result<Self, Failure> {
        let is_https = Typed::parse(text).map_err(Failure::Usage)?.is_https;
        let port = match (is_https, text.contains("://")) {
            (true, _) => 443,
            (false, true) => 80,
            (false, false) => addresses::S3,
        };
        // Browsers send the host in lower case, and it is signed.
        let address = parse_server(text, port)
            .map_err(Failure::Usage)?
            .to_ascii_lowercase();
        Ok(Self { is_https, address })
    }

    /// The URL that `--endpoint` names, or else the environment.
    pub(crate) fn public_url(option: Option<String>) -> Result<Option<String>, Failure> {
        let named = option.or(variable("MINFS_ENDPOINT"));
        let endpoint = named.as_deref().map(Self::parse).transpose()?;
        Ok(endpoint
            .as_ref()
            .map(Self::parts)
            .map(|(scheme, host)| format!("{scheme}://{host}")))
    }

    /// The scheme, and the header `Host` of a browser.
    pub(crate) fn parts(&self) -> (&str, &str) {
        let (scheme, usual) = if self.is_https {
            ("https", ":443")
        } else {
            ("http", ":80")
        };
        (scheme, self.address.strip_suffix(usual).unwrap_or(&self.address))
    }
}

/// The time limit of a request.
pub(crate) const WITHIN: Duration = Duration::from_secs(5);

/// The status and the beginning of the answer to a GET without TLS. Each of the `headers` ends with CRLF.
pub(crate) async fn get(
    address: &str,
    host: &str,
    target: &str,
    headers: &str,
    limit: Duration,
) -> io::Result<(u16, String)> {
    let asked = async {
        let mut socket = TcpStream::connect(address).await?;
        // HTTP/1.0 has no chunks, and closes the connection.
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
