//! Sends HTTP requests to external servers that the operator has configured: identity providers and webhooks.
//!
//! Invariant: redirects are never followed, so a request reaches only the configured server.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use minfs_input::text_file;
use reqwest::{Client, ClientBuilder, Url, redirect};

/// Parses an HTTP or HTTPS URL.
///
/// # Errors
/// Fails if `text` is not such a URL. The message does not quote the text, because a URL may contain a secret.
pub fn url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text.trim())
        .ok()
        .filter(|url| ["http", "https"].contains(&url.scheme()));
    url.ok_or_else(|| "must be a URL that begins with https:// or http://".to_owned())
}

/// An HTTP client for one remote server. The client is built on first use, so a missing CA file does not keep MinFS
/// from starting.
#[derive(Debug)]
pub struct Http {
    url: Url,
    ca_file: Option<PathBuf>,
    timeout: Duration,
    client: OnceLock<Client>,
}

impl Http {
    /// Configures a client that trusts the CAs in `ca_file`, or this machine's CAs if no file is given. Each request
    /// may take up to `timeout`.
    pub fn new(url: &Url, ca_file: Option<PathBuf>, timeout: Duration) -> Http {
        Http {
            url: url.clone(),
            ca_file,
            timeout,
            client: OnceLock::new(),
        }
    }

    /// Returns the HTTP client, building it on the first call.
    ///
    /// # Errors
    /// Fails if the CA file cannot be read or contains no certificate. The next call reads the file again.
    pub fn client(&self) -> Result<&Client, String> {
        if let Some(client) = self.client.get() {
            return Ok(client);
        }
        let made = client(&self.url, self.ca_file.as_deref(), self.timeout)?;
        Ok(self.client.get_or_init(|| made))
    }
}

/// Prepares an HTTP client that follows no redirects. Each request may take up to `timeout`.
pub fn builder(timeout: Duration) -> ClientBuilder {
    // Use ring as the crypto provider, because the alternative, aws-lc, takes minutes to compile.
    #[expect(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::builder()
        .redirect(redirect::Policy::none())
        .user_agent(concat!("MinFS/", env!("CARGO_PKG_VERSION")))
        .timeout(timeout)
}

fn client(url: &Url, ca_file: Option<&Path>, timeout: Duration) -> Result<Client, String> {
    let mut builder = builder(timeout);
    if let Some(file) = ca_file {
        let failed = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
        let text = text_file::read(file).map_err(|why| failed(&why))?;
        let config = minfs_security::client_trusting(&text).map_err(|why| failed(&why))?;
        builder = builder.tls_backend_preconfigured(config);
    } else if url.scheme() == "http" {
        // Plain HTTP needs no CA certificates. Load none, so that the client also works on a machine without any.
        builder = builder.tls_certs_only([]);
    }
    builder.build().map_err(cause)
}

/// Returns the root cause of a failed request as text. The URL is left out, because it may contain a secret.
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
