//! Sends signed `GET` and `HEAD` requests to any S3 server, with the credentials and the certificates that backups use.
//! `minfs import` reads its source through this module, because `object_store` knows neither versions nor settings.
//!
//! Invariant: no other method can be sent, so the server is never changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use minfs_net::{Backoff, with_jitter};
use object_store::aws::{AmazonS3Builder, AwsAuthorizer, AwsCredentialProvider};
pub use object_store::client::HttpResponse as Response;
use object_store::client::{HttpClient, HttpRequest, HttpRequestBody};
use reqwest::header::{ACCEPT_ENCODING, HeaderMap};
use reqwest::{Method, Url};
use tokio::sync::Mutex;

use crate::aws;
use crate::credentials::Renewed;
use crate::http::{Connector, PASSING, first_element, with_causes};
use crate::s3::{RETRY, SIGN_AGAIN, connect};

/// How long a request is retried after errors. It is short, because one damaged object can cause them. Throttling is
/// retried for as long as in a backup.
const RETRY_ERRORS: Duration = Duration::from_secs(20);

/// The first and the longest pause between two attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(3));

/// Why a request has failed.
#[derive(Debug, Clone, Default, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The HTTP status, or `None` if the server has not answered.
    pub status: Option<u16>,
    /// The S3 error code, if the answer has one.
    pub code: String,
    message: String,
    /// The region for which the server wants the request to be signed.
    region: Option<String>,
}

impl Failure {
    fn unanswered(error: impl std::error::Error + 'static) -> Self {
        let mut message = format!("the source does not answer: {}", with_causes(&error));
        if message.contains("invalid peer certificate") || message.contains("HandshakeFailure") {
            message.push_str(
                ". AWS_CA_BUNDLE can name the file with its certificate or its CA, and --insecure skips the check",
            );
        }
        Failure {
            message,
            ..Failure::default()
        }
    }

    async fn of(response: Response) -> Self {
        let (head, body) = response.into_parts();
        let body = body.bytes().await.unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        let code = first_element(&text, "Code")
            .or(head.status.canonical_reason())
            .unwrap_or_default();
        // A server with TLS answers a request without TLS in plain text.
        let detail = first_element(&text, "Message")
            .or(Some(text.trim()).filter(|it| it.contains("HTTPS")))
            .map(|it| format!(": {it:.300}"))
            .unwrap_or_default();
        let in_header = head
            .headers
            .get("x-amz-bucket-region")
            .and_then(|region| region.to_str().ok());
        Failure {
            status: Some(head.status.as_u16()),
            code: code.to_owned(),
            message: format!("the source answers {} {code:.60}{detail}", head.status.as_u16()),
            region: first_element(&text, "Region")
                .or(in_header)
                .filter(|it| is_header_text(it))
                .map(str::to_owned),
        }
    }

    /// Returns how long a request that fails like this is retried.
    fn patience(&self) -> Duration {
        // With this code, MinIO says that too few disks have the object.
        let is_throttled = self.code != "SlowDownRead" && PASSING.iter().any(|part| self.code.contains(part));
        match self.status {
            _ if is_throttled => RETRY.retry_timeout,
            Some(429) => RETRY.retry_timeout,
            None | Some(408 | 500 | 502..) => RETRY_ERRORS,
            Some(_) if SIGN_AGAIN.contains(&&*self.code) => RETRY_ERRORS,
            Some(_) => Duration::ZERO,
        }
    }
}

fn is_header_text(text: &str) -> bool {
    !text.is_empty() && !text.contains(char::is_control)
}

/// Where a request is sent, and for which region it is signed.
#[derive(Debug, Clone, PartialEq)]
struct Route {
    /// The URL of the server, without a slash at its end.
    url: String,
    region: String,
}

impl Route {
    /// Returns the route that `failure` asks for, if it is another one. The host changes only among the public
    /// endpoints of AWS, so that no server can send the credentials to a host of its choice.
    fn corrected_by(&self, failure: &Failure) -> Option<Route> {
        let region = failure.region.clone()?;
        let is_moved = region != self.region || failure.status == Some(301);
        let url = aws_endpoint_in(&self.url, &region).filter(|_| is_moved);
        let url = url.unwrap_or_else(|| self.url.clone());
        Some(Route { url, region }).filter(|route| route != self)
    }
}

/// Returns the same kind of endpoint in `region`, if `url` is a public endpoint of AWS.
fn aws_endpoint_in(url: &str, region: &str) -> Option<String> {
    let is_region = |name: &str| {
        name.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let (scheme, host) = url.split_once("://")?;
    let (labels, domain) = ["amazonaws.com", "amazonaws.com.cn"]
        .into_iter()
        .find_map(|domain| Some((host.strip_suffix(domain)?.strip_suffix('.')?, domain)))?;
    let service = match labels.rsplit_once('.') {
        Some((service @ ("s3" | "s3.dualstack" | "s3-fips" | "s3-fips.dualstack"), _)) => service,
        // These are the global endpoint, and the old form `s3-REGION`.
        None if labels == "s3" || labels.starts_with("s3-") => "s3",
        _ => return None,
    };
    is_region(region).then(|| format!("{scheme}://{service}.{region}.{domain}"))
}

/// A read-only client of one S3 server.
#[derive(Debug)]
pub struct Remote {
    /// The route that the user has named.
    route: Route,
    /// The buckets for which the server has asked for another route.
    bucket_routes: Mutex<BTreeMap<String, Route>>,
    credentials: AwsCredentialProvider,
    renewed: Option<Arc<Renewed>>,
    client: HttpClient,
    /// Whether the user accepts the charges of requester-pays buckets.
    pays: bool,
    has_answered: AtomicBool,
}

impl Remote {
    /// Creates the client of the server at `url`, without sending any request. If `is_insecure` is set, the client
    /// accepts any certificate of that server.
    ///
    /// # Errors
    /// Fails if `url` is not that of a server, or if the environment has no usable credentials.
    pub fn open(url: &str, is_insecure: bool) -> Result<Remote, String> {
        let is_server = |url: &Url| {
            ["http", "https"].contains(&url.scheme())
                && url.path() == "/"
                && url.query().is_none()
                && url.username().is_empty()
        };
        let url = Url::parse(url).ok().filter(is_server).ok_or(
            "the source is a URL such as http://minio:9000. Name its buckets after it, and put its key into \
             AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        )?;
        let url = url.origin().ascii_serialization();
        let mut environment = aws::environment();
        environment.insert("AWS_ENDPOINT_URL_S3".to_owned(), url.clone());
        let settings = aws::settings(environment.clone())?;
        // The library panics if it cannot put one of these into a header.
        for name in [aws::KEY, aws::TOKEN, "AWS_REGION", "AWS_DEFAULT_REGION"] {
            if settings.get(name).is_some_and(|value| !is_header_text(value)) {
                return Err(format!("{name} has a control character"));
            }
        }
        let renewed = Renewed::new(environment, &settings).map(Arc::new);
        // The library offers its sources of credentials only through the client of a bucket.
        let mut builder = AmazonS3Builder::new().with_bucket_name("unused");
        if let Some(renewed) = &renewed {
            builder = builder.with_credentials(renewed.clone());
        }
        let credentials = connect(builder, &settings)?.credentials().clone();
        let connector = Connector::new(&settings)?;
        let mut options = connector.options().with_allow_invalid_certificates(is_insecure);
        if url.starts_with("http://") {
            options = options.with_allow_http(true).with_no_system_certificates(true);
        }
        let region = settings.get("AWS_REGION").or(settings.get("AWS_DEFAULT_REGION"));
        Ok(Remote {
            route: Route {
                url,
                region: region.map_or("us-east-1", String::as_str).to_owned(),
            },
            bucket_routes: Mutex::default(),
            credentials,
            renewed,
            client: connector
                .for_requests(&options)
                .map_err(|error| with_causes(&error))?,
            pays: settings
                .get("AWS_REQUEST_PAYER")
                .is_some_and(|value| ["requester", "true"].contains(&value.to_ascii_lowercase().as_str())),
            has_answered: AtomicBool::new(false),
        })
    }

    /// Returns the URL of the server.
    pub fn url(&self) -> &str {
        &self.route.url
    }

    /// Returns whether the requests accept the charges of requester-pays buckets.
    pub fn pays(&self) -> bool {
        self.pays
    }

    /// Returns the id of the access key that signs the requests.
    pub async fn key_id(&self) -> Option<String> {
        Some(self.credentials.get_credential().await.ok()?.key_id.clone())
    }

    /// Sends a `GET` request for `target`, which is an encoded path with its query.
    ///
    /// # Errors
    /// Fails unless the server answers with success, at once or after retries.
    pub async fn get(&self, target: &str, headers: &HeaderMap) -> Result<Response, Failure> {
        self.send(&Method::GET, target, headers).await
    }

    /// Sends a `HEAD` request.
    ///
    /// # Errors
    /// Fails as [`Self::get`] does.
    pub async fn head(&self, target: &str) -> Result<Response, Failure> {
        self.send(&Method::HEAD, target, &HeaderMap::new()).await
    }

    async fn send(&self, method: &Method, target: &str, headers: &HeaderMap) -> Result<Response, Failure> {
        let mut first_failure = None;
        let mut backoff = BACKOFF;
        let bucket = target.split(['/', '?']).nth(1).unwrap_or_default();
        let known = self.bucket_routes.lock().await.get(bucket).cloned();
        let mut route = known.unwrap_or_else(|| self.route.clone());
        let mut is_corrected = false;
        loop {
            let mut failure = match self.send_once(method, target, headers, &route).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            if let Some(corrected) = route.corrected_by(&failure).filter(|_| !is_corrected) {
                is_corrected = true;
                route = corrected;
                self.bucket_routes
                    .lock()
                    .await
                    .insert(bucket.to_owned(), route.clone());
                continue;
            }
            if let (Some(301), Some(region)) = (failure.status, &failure.region) {
                failure.message +=
                    &format!(" (import this bucket from the endpoint of the region {region:.60})");
            }
            let waited = first_failure.get_or_insert_with(Instant::now).elapsed();
            // If the server has never answered, its address or its certificate is probably wrong.
            let patience = if self.has_answered.load(Relaxed) {
                failure.patience()
            } else {
                BACKOFF.longest / 4
            };
            if waited >= patience {
                return Err(failure);
            }
            if let Some(renewed) = &self.renewed
                && SIGN_AGAIN.contains(&&*failure.code)
            {
                renewed.replace().await;
            }
            tokio::time::sleep(with_jitter(backoff.pause())).await;
        }
    }

    async fn send_once(
        &self,
        method: &Method,
        target: &str,
        headers: &HeaderMap,
        route: &Route,
    ) -> Result<Response, Failure> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.clone();
        *request.uri_mut() = format!("{}{target}", route.url)
            .parse()
            .map_err(Failure::unanswered)?;
        *request.headers_mut() = headers.clone();
        // Proxies rewrite this header, so it must not be signed.
        let encoding = request.headers_mut().remove(ACCEPT_ENCODING);
        let credential = self
            .credentials
            .get_credential()
            .await
            .map_err(Failure::unanswered)?;
        AwsAuthorizer::new(&credential, "s3", &route.region)
            .with_request_payer(self.pays)
            .try_authorize(&mut request, None)
            .map_err(Failure::unanswered)?;
        request
            .headers_mut()
            .extend(encoding.map(|value| (ACCEPT_ENCODING, value)));
        let response = self.client.execute(request).await.map_err(Failure::unanswered)?;
        self.has_answered.store(true, Relaxed);
        if !response.status().is_success() {
            return Err(Failure::of(response).await);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_public_endpoint_of_aws_changes_with_the_region() {
        for (host, region, expected) in [
            ("s3.amazonaws.com", "eu-west-1", "s3.eu-west-1.amazonaws.com"),
            (
                "s3.us-east-2.amazonaws.com",
                "us-east-1",
                "s3.us-east-1.amazonaws.com",
            ),
            (
                "s3-us-west-2.amazonaws.com",
                "eu-west-1",
                "s3.eu-west-1.amazonaws.com",
            ),
            (
                "s3.dualstack.us-east-1.amazonaws.com",
                "eu-west-1",
                "s3.dualstack.eu-west-1.amazonaws.com",
            ),
            (
                "s3.cn-north-1.amazonaws.com.cn",
                "cn-northwest-1",
                "s3.cn-northwest-1.amazonaws.com.cn",
            ),
            ("s3.amazonaws.com", "example.com/", "s3.amazonaws.com"),
            ("s3.not-amazonaws.com", "eu-west-1", "s3.not-amazonaws.com"),
            ("minio.elb.amazonaws.com", "eu-west-1", "minio.elb.amazonaws.com"),
            ("minio:9000", "eu-west-1", "minio:9000"),
        ] {
            let route = Route {
                url: format!("https://{host}"),
                region: "us-east-1".to_owned(),
            };
            let moved = Failure {
                status: Some(301),
                region: Some(region.to_owned()),
                ..Failure::default()
            };
            let corrected = route.corrected_by(&moved).unwrap();
            assert_eq!(corrected.url, format!("https://{expected}"));
            assert_eq!(corrected.region, region);
            assert_eq!(corrected.corrected_by(&moved), None);
        }
    }
}
