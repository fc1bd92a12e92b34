//! The HTTP transport for requests to S3. The `object_store` library signs and retries the requests, and sends them
//! through this module.
//!
//! Invariant: a request times out only after no data has moved for [`SILENCE`]. The library's own timeout would also
//! expire during a slow upload that is still making progress.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use futures::{StreamExt, stream};
use http_body_util::BodyExt;
use minfs_security::client_trusting;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::path::Path;
use object_store::{Certificate, ClientConfigKey, ClientOptions};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::aws::{STS, Values};

/// A request fails if no data is transferred for this long.
const SILENCE: Duration = Duration::from_secs(30);

/// The time limit for a connection, as in the library's own client.
const CONNECT: Duration = Duration::from_secs(5);

/// Substrings of the S3 error codes that are temporary, but come with status 400 or 409. The library decides about
/// retries only by the status, so these responses are changed to 429.
pub(crate) const PASSING: [&str; 4] = ["Throttl", "RequestLimitExceeded", "SlowDown", "OperationAborted"];

/// The error codes with which Ceph, MinIO and others say that a bucket has no room.
const FULL: [&str; 4] = [
    "QuotaExceeded",
    "XMinioAdminBucketQuotaExceeded",
    "XMinioStorageFull",
    "InsufficientStorage",
];

/// The error for a full bucket. This type is needed because the library does not expose the status or the error code of
/// a response.
#[derive(Debug, thiserror::Error)]
#[error("the bucket has no room ({0}): {1}")]
struct Full(reqwest::StatusCode, String);

/// Whether a request has failed because the bucket has no room.
pub(crate) fn is_full(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&error| error.source()).any(|error| error.is::<Full>())
}

/// A request body of at least this many bytes is sent in pieces of this size, so that its progress can be observed.
pub(crate) const LARGE_BODY: usize = 32 << 10;

/// Creates the HTTP clients for one backup location.
#[derive(Debug)]
pub(crate) struct Connector {
    /// The content of the file that `AWS_CA_BUNDLE` names.
    bundle: Option<Vec<u8>>,
    /// Whether the operator has named an STS endpoint without TLS. The library would refuse it, unlike AWS's SDKs.
    has_plain_sts: bool,
}

impl Connector {
    /// # Errors
    /// Fails if the CA file cannot be read, or contains no certificate.
    pub fn new(settings: &Values) -> Result<Connector, String> {
        let has_plain_sts = settings.get(STS).is_some_and(|url| url.starts_with("http://"));
        let Some(path) = settings.get("AWS_CA_BUNDLE") else {
            return Ok(Connector {
                bundle: None,
                has_plain_sts,
            });
        };
        let problem = |what: &dyn std::fmt::Display| format!("{path} (AWS_CA_BUNDLE): {what}");
        let text = minfs_input::small_file::read(path).map_err(|error| problem(&error))?;
        let certificates =
            Certificate::from_pem_bundle(&text).map_err(|error| problem(&with_causes(&error)))?;
        if certificates.is_empty() {
            return Err(problem(&"it has no CA certificate"));
        }
        Ok(Connector {
            bundle: Some(text),
            has_plain_sts,
        })
    }

    pub fn options(&self) -> ClientOptions {
        ClientOptions::new()
            .with_timeout_disabled()
            .with_read_timeout(SILENCE)
            .with_no_system_certificates(self.bundle.is_some())
    }

    /// Prepares an HTTP client with the library's settings, but without its timeouts.
    fn builder(
        &self,
        options: &ClientOptions,
    ) -> Result<reqwest::ClientBuilder, Box<dyn Error + Send + Sync>> {
        let value = |key| options.get_config_value(&key);
        let is_on = |key| value(key).is_some_and(|value| value == "true");
        let mut builder = reqwest::Client::builder().http1_only();
        builder = builder
            .user_agent("minfs")
            .https_only(!is_on(ClientConfigKey::AllowHttp));
        if is_on(ClientConfigKey::AllowInvalidCertificates) {
            builder = builder.danger_accept_invalid_certs(true);
        } else if let Some(pem) = &self.bundle {
            builder = builder.tls_backend_preconfigured(client_trusting(&String::from_utf8_lossy(pem))?);
        } else if is_on(ClientConfigKey::NoSystemCertificates) {
            builder = builder.tls_certs_only([]);
        }
        if let Some(proxy) = value(ClientConfigKey::ProxyUrl) {
            let excluded = value(ClientConfigKey::ProxyExcludes).unwrap_or_default();
            builder =
                builder.proxy(reqwest::Proxy::all(proxy)?.no_proxy(reqwest::NoProxy::from_string(&excluded)));
        }
        Ok(builder)
    }

    /// Builds the HTTP client for all requests but large uploads.
    pub fn for_requests(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        if self.bundle.is_none() {
            return ReqwestConnector::default().connect(options);
        }
        // The library's client would refuse a server whose certificate is itself the trusted one.
        let builder = self.builder(options).map_err(of_s3)?;
        let client = builder.connect_timeout(CONNECT).read_timeout(SILENCE).build();
        Ok(HttpClient::new(client.map_err(of_s3)?))
    }
}

fn of_s3(error: impl Into<Box<dyn Error + Send + Sync>>) -> object_store::Error {
    object_store::Error::Generic {
        store: "S3",
        source: error.into(),
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let with_http = options.clone().with_allow_http(true);
        let options = if self.has_plain_sts { &with_http } else { options };
        Ok(HttpClient::new(Service {
            library: self.for_requests(options)?,
            uploads: self.builder(options).map_err(of_s3)?.build().map_err(of_s3)?,
            has_answered: AtomicBool::new(false),
            timeouts: AtomicU32::new(0),
        }))
    }
}

#[derive(Debug)]
struct Service {
    library: HttpClient,
    uploads: reqwest::Client,
    has_answered: AtomicBool,
    /// The number of uploads that have timed out. Each of the first three doubles the timeout, because a proxy can
    /// buffer megabytes that it is still forwarding.
    timeouts: AtomicU32,
}

#[tonic::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request
            .uri()
            .query()
            .is_some_and(|query| query.contains("list-type=2"));
        let is_upload = request.method() == "PUT" && request.body().content_length() >= LARGE_BODY;
        let answered = async {
            let response = if is_upload {
                self.upload(request).await?
            } else {
                self.library.execute(request).await?
            };
            if !is_listing && !matches!(response.status().as_u16(), 400 | 403 | 409 | 507) {
                return Ok(response);
            }
            let (mut head, body) = response.into_parts();
            let text = without_foreign_keys(&String::from_utf8_lossy(&body.bytes().await?));
            // Match only the `Code` element, because the rest of an error response may quote an object key.
            let code = first_element(&text, "Code")
                .filter(|_| !head.status.is_success())
                .unwrap_or_default();
            if head.status == 507 || FULL.contains(&code) {
                return Err(HttpError::new(HttpErrorKind::Unknown, Full(head.status, text)));
            }
            if matches!(head.status.as_u16(), 400 | 409) && PASSING.iter().any(|part| code.contains(part)) {
                head.status = reqwest::StatusCode::TOO_MANY_REQUESTS;
            }
            Ok::<_, HttpError>(HttpResponse::from_parts(head, text.into()))
        };
        // The error kind tells the library whether to retry. All of these requests are safe to retry. But if the server
        // has never answered, its address or certificate is probably wrong, and retrying would not help.
        let answer = answered.await;
        let kind = if self.has_answered.fetch_or(answer.is_ok(), Relaxed) {
            HttpErrorKind::Request
        } else {
            HttpErrorKind::Unknown
        };
        answer.map_err(|error| match (error.kind(), kind) {
            _ if is_full(&error) => error,
            (HttpErrorKind::Request | HttpErrorKind::Interrupted, HttpErrorKind::Unknown) => error,
            _ => HttpError::new(
                kind,
                io::Error::other(with_causes(&error).replace("HTTP error: ", "")),
            ),
        })
    }
}

impl Service {
    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |error: reqwest::Error| HttpError::new(HttpErrorKind::Request, error.without_url());
        let (head, mut body) = request.into_parts();
        let length = body.content_length();
        let mut pieces = Vec::new();
        while let Some(frame) = body.frame().await {
            let mut data = frame?.into_data().unwrap_or_default();
            while !data.is_empty() {
                pieces.push(data.split_to(data.len().min(LARGE_BODY)));
            }
        }
        let (moved, mut movement) = watch::channel(());
        let moved = Arc::new(moved);
        let mover = moved.clone();
        let pieces = stream::iter(pieces).map(move |piece| {
            mover.send_replace(());
            Ok::<_, Infallible>(piece)
        });
        let mut headers = head.headers;
        headers.insert("content-length", length.into());
        let request = self
            .uploads
            .request(head.method, head.uri.to_string())
            .headers(headers);
        let sent = async {
            let response = request.body(reqwest::Body::wrap_stream(pieces)).send().await?;
            let mut head = HttpResponse::new(String::new().into());
            (*head.status_mut(), *head.headers_mut()) = (response.status(), response.headers().clone());
            *head.body_mut() = response.bytes().await?.into();
            Ok(head)
        };
        let limit = SILENCE * (1 << self.timeouts.load(Relaxed).min(3));
        let silence = async { while timeout(limit, movement.changed()).await.is_ok() {} };
        tokio::select! {
            answer = sent => answer.map_err(failed),
            () = silence => {
                self.timeouts.fetch_add(1, Relaxed);
                Err(HttpError::new(HttpErrorKind::Timeout, io::Error::other(format!("no data was transferred for {limit:?}"))))
            }
        }
    }
}

/// Returns the message of an error followed by the messages of its causes, which the HTTP client omits.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| {
        let cause = cause.to_string();
        if text.contains(&cause) {
            text
        } else {
            format!("{text}: {cause}")
        }
    })
}

/// The text of the first element with this name.
pub(crate) fn first_element<'x>(xml: &'x str, name: &str) -> Option<&'x str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

/// Removes from a listing the keys that the library cannot represent, such as `Icon\r` or `a//b`. A single such key
/// would make the whole listing fail.
fn without_foreign_keys(listing: &str) -> String {
    let without = |text: &str, element: &str, field: &str| {
        let open = format!("<{element}>");
        let close = format!("</{element}>");
        let kept = text.split_inclusive(&close).map(|part| {
            let Some((before, entry)) = part.split_once(&open) else {
                return part;
            };
            let key = first_element(entry, field);
            // XML may encode a control character as a numeric reference. The keys of backups never contain control
            // characters.
            let is_control = |rest: &str| {
                let number = rest.split(';').next().unwrap_or_default();
                let number = number
                    .strip_prefix('x')
                    .map_or_else(|| number.parse(), |hex| u32::from_str_radix(hex, 16));
                number.is_ok_and(|number| number < 0x20 || number == 0x7f)
            };
            if key.is_some_and(|key| Path::parse(key).is_err() || key.split("&#").skip(1).any(is_control)) {
                before
            } else {
                part
            }
        });
        kept.collect::<String>()
    };
    without(&without(listing, "Contents", "Key"), "CommonPrefixes", "Prefix")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_keeps_every_key_that_a_backup_can_have() {
        let listing = |keys: &[&str]| {
            let entries = keys
                .iter()
                .map(|key| format!("<Contents><Key>{key}</Key><Size>1</Size></Contents>"));
            format!(
                "<List><Prefix>b/</Prefix>{}<End/></List>",
                entries.collect::<String>()
            )
        };
        let all = [
            "b/Icon&#13;",
            "b/o&#39;s/1",
            "b//x",
            "b/Icon&#x0D;",
            "b/../x",
            "b/\r",
            "b/é",
        ];
        assert_eq!(
            without_foreign_keys(&listing(&all)),
            listing(&["b/o&#39;s/1", "b/é"])
        );
    }
}
