//! Parses the URL of an S3 gateway, and sends the HTTP requests of `minfs share` and `minfs ready`.

use std::time::Duration;

use minfs_daemon::outbound;
use minfs_daemon::settings::addresses::{self, Typed, parse_server};
use reqwest::header::HeaderMap;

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

/// The rest of a response is not read once this many bytes of its body have arrived.
const ENOUGH: usize = 4 << 10;

/// Sends an HTTP GET without TLS and without a proxy, and returns the status code and the first part of the body.
pub(crate) async fn get(url: &str, headers: HeaderMap, limit: Duration) -> Result<(u16, String), String> {
    // Load no CA certificates, because a container may have none.
    let builder = outbound::builder(limit).no_proxy().tls_certs_only([]);
    let client = builder.build().map_err(outbound::cause)?;
    let mut response = client
        .get(url)
        .headers(headers)
        .send()
        .await
        .map_err(outbound::cause)?;
    let mut body = Vec::new();
    while body.len() < ENOUGH
        && let Some(chunk) = response.chunk().await.map_err(outbound::cause)?
    {
        body.extend_from_slice(&chunk);
    }
    Ok((
        response.status().as_u16(),
        String::from_utf8_lossy(&body).into_owned(),
    ))
}
