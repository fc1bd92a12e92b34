//! Requests to servers that the operator has named: identity providers and webhooks.
//!
//! Invariant: no redirect is followed, so a request reaches only that server.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use minfs_input::text_file;
use reqwest::{Client, Url, redirect};

/// Reads a URL of HTTP or HTTPS.
///
/// # Errors
/// The message does not repeat the URL, which may have a secret.
pub fn url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text.trim())
        .ok()
        .filter(|url| ["http", "https"].contains(&url.scheme()));
    url.ok_or_else(|| "must be a URL that begins with https:// or http://".to_owned())
}

/// The client for one server. It is made at its first use, so a server starts without the file of its CAs.
#[derive(Debug)]
pub struct Http {
    url: Url,
    ca_file: Option<PathBuf>,
    timeout: Duration,
    client: OnceLock<Client>,
}

impl Http {
    /// It trusts the CAs in `ca_file`, or else those of this machine. A request may take `timeout`.
    pub fn new(url: &Url, ca_file: Option<PathBuf>, timeout: Duration) -> Http {
        Http {
            url: url.clone(),
            ca_file,
            timeout,
            client: OnceLock::new(),
        }
    }

    /// The client.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate. The next call reads it again.
    pub fn client(&self) -> Result<&Client, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let made = client(&self.url, self.ca_file.as_deref(), self.timeout)?;
        Ok(self.client.get_or_init(|| made))
    }
}

fn client(url: &Url, ca_file: Option<&Path>, timeout: Duration) -> Result<Client, String> {
    // The other provider, aws-lc, takes minutes to build.
    #[expect(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = Client::builder()
        .redirect(redirect::Policy::none())
        .user_agent(concat!("MinFS/", env!("CARGO_PKG_VERSION")))
        .timeout(timeout);
    if let Some(file) = ca_file {
        let failed = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
        let text = text_file::read(file).map_err(|why| failed(&why))?;
        let config = minfs_security::client_trusting(&text).map_err(|why| failed(&why))?;
        builder = builder.tls_backend_preconfigured(config);
    } else if url.scheme() == "http" {
        // A machine without CAs can still use it.
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(cause)
}

/// Why a request has failed, without its URL.
pub fn cause(error: reqwest::Error) -> String {
    let error = error.without_url();
    let all = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    match all.last().map(ToString::to_string).unwrap_or_default() {
        why if why.contains("CaUsedAsEndEntity") => {
            "its certificate is that of a CA: name it as `ca_file`".to_owned()
        }
        why => why,
    }
}
