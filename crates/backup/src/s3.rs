//! A backup location in an S3 bucket: the requests to it, and their retries. The `http` module sends the requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, GetOptions, GetRange, GetResult, ObjectStore, ObjectStoreExt, PutPayload,
    RetryConfig,
};
use tokio::sync::RwLock;

use crate::aws::Values;
use crate::credentials::Renewed;
use crate::http::{Connector, LARGE_BODY, with_causes};
use crate::listing::{Object, Objects};

type Result<T, E = object_store::Error> = std::result::Result<T, E>;

/// The retry policy: throttling, server errors and broken connections are retried for up to five minutes.
pub(crate) const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(15),
        base: 3.0,
    },
    max_retries: 2000,
    retry_timeout: Duration::from_mins(5),
};

/// The S3 errors after which a request must be signed again. The library does not retry them, and its own retries reuse
/// the first signature. `SIGNATURES` is the maximum number of attempts.
pub(crate) const SIGN_AGAIN: [&str; 4] = [
    "ExpiredToken",
    "TokenRefreshRequired",
    "RequestTimeTooSkewed",
    "RequestTimeout",
];
const SIGNATURES: u32 = 4;

/// While uploads take longer than this, they run one at a time. Parallel uploads would only compete for a slow link.
const QUICK: Duration = Duration::from_secs(5);

/// A client for the objects below one prefix in an S3 bucket.
pub(crate) struct Bucket {
    store: AmazonS3,
    prefix: Path,
    credentials: Option<Arc<Renewed>>,
    uploads: RwLock<()>,
    is_quick: AtomicBool,
}

impl Bucket {
    /// Creates the client for `address` (`bucket/path`), without sending any request.
    /// [`aws::settings`](crate::aws::settings) derives the settings from `environment`.
    ///
    /// # Errors
    /// Fails if a setting is invalid, if there are no credentials, or if HTTPS is used and no CA certificates are
    /// found.
    pub fn open(address: &str, environment: Values) -> Result<Bucket, String> {
        let (bucket, prefix) = address.split_once('/').unwrap_or((address, ""));
        if bucket.is_empty() {
            return Err("the name of the bucket is missing".to_owned());
        }
        let prefix = Path::parse(prefix).map_err(|error| error.to_string())?;
        let settings = crate::aws::settings(environment.clone())?;
        let credentials = Renewed::new(environment, &settings).map(Arc::new);
        // A bucket with object lock refuses a put without a checksum. SHA-256 costs nothing extra, because the
        // signature needs it anyway.
        let mut builder = AmazonS3Builder::new().with_checksum_algorithm(Checksum::SHA256);
        if let Some(credentials) = &credentials {
            builder = builder.with_credentials(credentials.clone());
        }
        Ok(Bucket {
            store: connect(builder.with_bucket_name(bucket), &settings)?,
            prefix,
            credentials,
            uploads: RwLock::default(),
            is_quick: AtomicBool::new(false),
        })
    }

    fn path(&self, object: &str) -> Path {
        let parts = object.split_terminator('/');
        parts.fold(self.prefix.clone(), |path, part| path.join(part))
    }

    async fn signed<T, F: Future<Output = Result<T>>>(&self, request: impl Fn() -> F) -> Result<T> {
        for _ in 1..SIGNATURES {
            match request().await {
                Err(error) if SIGN_AGAIN.iter().any(|code| with_causes(&error).contains(code)) => {
                    if let Some(credentials) = &self.credentials {
                        credentials.replace().await;
                    }
                }
                answer => return answer,
            }
        }
        request().await
    }

    /// Runs a request that uploads `body`. On a slow link, a large upload first waits until no other large upload is
    /// running.
    async fn upload<T, F: Future<Output = Result<T>>>(
        &self,
        body: PutPayload,
        request: impl Fn(PutPayload) -> F,
    ) -> Result<T> {
        let sent = self.signed(|| request(body.clone()));
        if body.content_length() < LARGE_BODY {
            return sent.await;
        }
        let _turn = if self.is_quick.load(Ordering::Relaxed) {
            (Some(self.uploads.read().await), None)
        } else {
            (None, Some(self.uploads.write().await))
        };
        let began = Instant::now();
        let answer = sent.await;
        self.is_quick.store(began.elapsed() < QUICK, Ordering::Relaxed);
        answer
    }

    /// Lists the objects in `folder`, as [`BackupLocation::objects`](crate::BackupLocation::objects) describes.
    pub async fn list(&self, folder: &str) -> Result<Objects> {
        let path = self.path(folder);
        let root = self.prefix.parts().count();
        let below = Some(&path).filter(|path| !path.is_root());
        let found: Vec<_> = match folder {
            "" => {
                self.signed(|| self.store.list_with_delimiter(below))
                    .await?
                    .objects
            }
            _ => self.signed(|| self.store.list(below).try_collect()).await?,
        };
        let objects = found.into_iter().map(|found| {
            let parts = found.location.parts().skip(root);
            let parts: Vec<_> = parts.map(|part| part.as_ref().to_owned()).collect();
            let size = found.size;
            let modified = found.last_modified;
            (parts.join("/"), Object { size, modified })
        });
        Ok(objects.collect())
    }

    pub async fn begin_get(&self, object: &str, limit: Option<u64>) -> Result<Option<GetResult>> {
        let options = || GetOptions {
            range: limit.map(|limit| GetRange::Bounded(0..limit)),
            ..GetOptions::default()
        };
        let path = self.path(object);
        match self.signed(|| self.store.get_opts(&path, options())).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    pub async fn get(&self, object: &str, limit: Option<u64>) -> Result<Option<(Bytes, u64)>> {
        let Some(found) = self.begin_get(object, limit).await? else {
            return Ok(None);
        };
        let size = found.meta.size;
        Ok(Some((found.bytes().await?, size)))
    }

    pub async fn put(&self, object: &str, chunks: Vec<Bytes>) -> Result<()> {
        let path = self.path(object);
        let put = self.upload(chunks.into_iter().collect(), |body| self.store.put(&path, body));
        put.await.map(drop)
    }

    pub async fn remove(&self, object: &str) -> Result<()> {
        let path = self.path(object);
        match self.signed(|| self.store.delete(&path)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Begins a multipart upload, and returns its id.
    pub async fn begin_upload(&self, object: &str) -> Result<String> {
        let path = self.path(object);
        self.signed(|| self.store.create_multipart(&path)).await
    }

    pub async fn put_part(
        &self,
        (object, id): &(String, String),
        number: usize,
        part: Bytes,
    ) -> Result<PartId> {
        let path = self.path(object);
        self.upload(part.into(), |body| self.store.put_part(&path, id, number, body))
            .await
    }

    pub async fn complete(&self, (object, id): &(String, String), parts: Vec<PartId>) -> Result<()> {
        let path = self.path(object);
        let completed = self.signed(|| self.store.complete_multipart(&path, id, parts.clone()));
        completed.await.map(drop)
    }

    /// Aborts a multipart upload. Errors are ignored, because the upload may already be completed or aborted.
    pub async fn abort(&self, (object, id): &(String, String)) {
        let _ = self.store.abort_multipart(&self.path(object), id).await;
    }
}

pub(crate) fn connect(builder: AmazonS3Builder, settings: &Values) -> Result<AmazonS3, String> {
    // Install `ring` as the cryptography provider for TLS, unless one is installed already. The alternative, aws-lc,
    // takes minutes to build.
    #[expect(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let connector = Connector::new(settings)?;
    let mut builder = builder
        .with_client_options(connector.options())
        .with_http_connector(connector);
    for (name, value) in settings.iter().filter(|(name, _)| name.starts_with("AWS_")) {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = endpoints.iter().find_map(|key| builder.get_config_value(key));
    let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let builder = builder.with_allow_http(is_plain).with_retry(RETRY);
    let error = match builder.clone().build() {
        Ok(store) => return Ok(store),
        Err(error) => with_causes(&error),
    };
    // The library fails if the system has no CA certificates, even for plain HTTP, and its error does not say why.
    // Detect that case by building again without them.
    let without_cas = AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates);
    match builder.with_config(without_cas, "true").build() {
        Ok(store) if is_plain => Ok(store),
        Ok(_) => Err(
            "this machine has no CA certificates to verify the server: install the package ca-certificates, or name a \
             file with them in AWS_CA_BUNDLE or SSL_CERT_FILE"
                .to_owned(),
        ),
        Err(_) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use super::*;

    const KEY: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];

    /// An HTTP server on loopback that sends these statuses and bodies in turn, and pauses before each byte of a body.
    /// With the status 0, it breaks the connection. Returns its URL, and the heads of the requests.
    fn server(answers: Vec<(u16, String)>, pause: Duration) -> (String, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (send, requests) = mpsc::channel();
        std::thread::spawn(move || {
            for (status, body) in answers {
                let (mut socket, _) = listener.accept().unwrap();
                let mut request = BufReader::new(&socket);
                let lines = (&mut request).lines().map(Result::unwrap);
                let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
                if let Some(length) = head.iter().find_map(|line| line.strip_prefix("content-length: ")) {
                    request.read_exact(&mut vec![0; length.parse().unwrap()]).unwrap();
                }
                let _ = send.send(head.concat());
                if status == 0 {
                    continue;
                }
                let headers = format!("ETag: e\r\nConnection: close\r\nContent-Length: {}", body.len());
                let _ = write!(socket, "HTTP/1.1 {status} Mock\r\n{headers}\r\n\r\n");
                for byte in body.bytes() {
                    std::thread::sleep(pause);
                    let _ = socket.write_all(&[byte]);
                }
            }
        });
        (url, requests)
    }

    /// Opens a bucket at `url` with only these environment variables, and without any files in `~/.aws`.
    fn open(url: &str, variables: &[(&str, &str)]) -> Result<Bucket, String> {
        let home = tempfile::tempdir().unwrap();
        let usual = [("HOME", home.path().to_str().unwrap()), ("AWS_ENDPOINT_URL", url)];
        let variables = variables.iter().chain(&usual);
        let variables = variables.map(|(name, value)| (name.to_string(), value.to_string()));
        Bucket::open("quota", variables.collect())
    }

    async fn read(url: &str, variables: &[(&str, &str)]) -> Result<Bytes, String> {
        let found = open(url, variables)?.get("object", None).await;
        Ok(found.map_err(|error| with_causes(&error))?.unwrap().0)
    }

    #[tokio::test]
    async fn a_put_has_a_checksum_and_outlasts_throttling_a_broken_connection_and_its_credentials() {
        let answers = [
            (503, "SlowDown"),
            (500, "InternalError"),
            (0, ""),
            (400, "KMS.ThrottlingException"),
            (503, "SlowDown"),
            (400, "ExpiredToken"),
            (200, "OK"),
        ];
        let answers = answers.map(|(status, code)| (status, format!("<Code>{code}</Code>")));
        let (url, requests) = server(answers.into(), Duration::ZERO);
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config");
        let process = r#"echo "{\"AccessKeyId\": \"K$$\", \"SecretAccessKey\": \"s\"}""#;
        std::fs::write(&config, format!("[default]\ncredential_process = {process}")).unwrap();
        let bucket = open(&url, &[("AWS_CONFIG_FILE", config.to_str().unwrap())]).unwrap();
        bucket
            .put("object", vec![vec![7; LARGE_BODY].into()])
            .await
            .unwrap();
        let heads = Vec::from_iter(requests.try_iter());
        assert!(heads.iter().all(|head| head.contains("x-amz-checksum-sha256")));
        let key = |head: &str| {
            head.split("Credential=")
                .nth(1)
                .unwrap()
                .split('/')
                .next()
                .unwrap()
                .to_owned()
        };
        assert_ne!(key(&heads[0]), key(&heads[6]));
    }

    #[tokio::test]
    async fn a_full_bucket_is_known_by_the_status_or_the_code_of_its_answer() {
        for (status, code, is_full) in [
            (507, "XMinioStorageFull", true),
            (403, "QuotaExceeded", true),
            (400, "XMinioAdminBucketQuotaExceeded", true),
            (403, "AccessDenied", false),
            (400, "InvalidArgument", false),
        ] {
            let body = format!("<Code>{code}</Code><Key>QuotaExceeded by Throttling</Key>");
            let (url, _) = server(vec![(status, body)], Duration::ZERO);
            let bucket = open(&url, &KEY).unwrap();
            let error = bucket.put("object", Vec::new()).await.unwrap_err();
            assert_eq!(crate::http::is_full(&error), is_full, "{error}");
            assert!(with_causes(&error).contains(code), "{error}");
        }
    }

    #[tokio::test]
    async fn an_address_that_has_never_answered_fails_at_once() {
        let said = tokio::time::timeout(Duration::from_secs(20), read("http://127.0.0.1:1", &KEY))
            .await
            .unwrap();
        assert!(said.unwrap_err().contains("Connection refused"));
    }

    #[tokio::test]
    async fn only_silence_ends_a_download() {
        let body = "a slow and steady answer, byte by byte";
        let (url, _) = server(vec![(200, body.to_owned())], Duration::from_millis(40));
        let variables = [KEY[0], KEY[1], ("AWS_READ_TIMEOUT", "1s")];
        assert_eq!(read(&url, &variables).await.unwrap(), body);
    }

    #[tokio::test]
    async fn the_metadata_service_is_asked_only_if_the_operator_allows_it() {
        let role = r#"{"AccessKeyId": "OF-ROLE", "SecretAccessKey": "s", "Token": "t", "Expiration": "2999-01-01T00:00:00Z"}"#;
        let answers = ["token", "role", role].map(|body| (200, body.to_owned()));
        let (service, asked) = server(answers.into(), Duration::ZERO);
        let (s3, requests) = server(vec![(200, "content".to_owned())], Duration::ZERO);
        let mut variables = vec![
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*service),
            // Also set the library's own variable, so that the test contacts only the local mock, whatever this crate
            // does.
            ("AWS_METADATA_ENDPOINT", &*service),
        ];
        assert!(
            read(&s3, &variables)
                .await
                .unwrap_err()
                .contains("no credentials")
        );
        assert!(asked.try_recv().is_err());
        variables.push(("AWS_EC2_METADATA_DISABLED", "false"));
        assert_eq!(read(&s3, &variables).await.unwrap(), "content");
        assert!(requests.recv().unwrap().contains("Credential=OF-ROLE/"));
    }
}
