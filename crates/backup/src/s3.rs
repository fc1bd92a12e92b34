//! The client for a bucket of S3: its settings, its timeouts and the CAs that it trusts.

use std::error::Error;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{Certificate, ClientConfigKey, ClientOptions, RetryConfig};

use crate::aws::Values;

/// How long a request to S3 is repeated.
const RETRY: (usize, Duration) = (3, Duration::from_secs(30));

/// How long S3 may be silent. An answer may take any time while its bytes arrive.
const SILENCE: Duration = Duration::from_secs(30);

/// A client for `bucket`. `settings` are those of [`aws::settings`](crate::aws::settings).
///
/// # Errors
/// A setting is invalid, or there are no CA certificates.
pub(crate) fn connect(bucket: &str, settings: &Values) -> Result<AmazonS3, String> {
    // TLS needs a provider of cryptography. If there is one already, this call changes nothing. The other provider,
    // aws-lc, takes minutes to build.
    #[expect(deprecated)]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = AmazonS3Builder::new().with_client_options(options(settings)?);
    for (name, value) in settings.iter().filter(|(name, _)| name.starts_with("AWS_")) {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    let endpoint = endpoints.iter().find_map(|key| builder.get_config_value(key));
    let is_plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
    let retry = RetryConfig {
        max_retries: RETRY.0,
        retry_timeout: RETRY.1,
        ..RetryConfig::default()
    };
    let builder = builder
        .with_bucket_name(bucket)
        .with_allow_http(is_plain)
        .with_retry(retry);
    let error = match builder.clone().build() {
        Ok(store) => return Ok(store),
        Err(error) => with_causes(&error),
    };
    // The library does not say so, but it fails without the system's CAs, also for plain HTTP.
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

fn options(settings: &Values) -> Result<ClientOptions, String> {
    let options = ClientOptions::new()
        .with_timeout_disabled()
        .with_read_timeout(SILENCE);
    let Some(path) = settings.get("AWS_CA_BUNDLE") else {
        return Ok(options);
    };
    let problem = |what: &dyn std::fmt::Display| format!("{path} (AWS_CA_BUNDLE): {what}");
    let text = std::fs::read(path).map_err(|error| problem(&error))?;
    let certificates = Certificate::from_pem_bundle(&text).map_err(|error| problem(&with_causes(&error)))?;
    if certificates.is_empty() {
        return Err(problem(&"it has no CA certificate"));
    }
    let options = options.with_no_system_certificates(true);
    Ok(certificates
        .into_iter()
        .fold(options, ClientOptions::with_root_certificate))
}

/// The message of an error with those of its causes, which the HTTP client leaves out.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| {
        let cause = cause.to_string();
        match text.contains(&cause) {
            true => text,
            false => format!("{text}: {cause}"),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::mpsc;

    use object_store::ObjectStoreExt;

    use super::*;
    use crate::aws;

    /// An HTTP server on loopback that answers with `body`, and pauses before each byte. Returns its URL, and the heads of
    /// the requests.
    fn server(body: &'static str, pause: Duration) -> (String, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (send, requests) = mpsc::channel();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().take(8).flatten() {
                let lines = BufReader::new(&socket).lines().map(Result::unwrap);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                let body = if head.contains("/role ") || !body.starts_with('{') {
                    body
                } else {
                    "role"
                };
                let _ = send.send(head);
                let length = body.len();
                let _ = write!(
                    socket,
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
                );
                for byte in body.bytes() {
                    std::thread::sleep(pause);
                    let _ = socket.write_all(&[byte]);
                }
            }
        });
        (url, requests)
    }

    async fn read(variables: &[(&str, &str)]) -> Result<String, String> {
        let home = tempfile::tempdir().unwrap();
        let home = [("HOME", home.path().to_str().unwrap())];
        let variables = variables.iter().chain(&home);
        let variables = variables.map(|(name, value)| (name.to_string(), value.to_string()));
        let store = connect("bucket", &aws::settings(variables.collect())?)?;
        let bytes = async { store.get(&"object".into()).await?.bytes().await };
        let bytes = bytes.await.map_err(|error| with_causes(&error))?;
        Ok(String::from_utf8(bytes.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn only_silence_ends_a_download() {
        let timeout = options(&Values::new())
            .unwrap()
            .get_config_value(&ClientConfigKey::Timeout);
        assert_eq!(timeout, None);
        let (url, _) = server(
            "a slow and steady answer, byte by byte",
            Duration::from_millis(40),
        );
        let variables = [
            ("AWS_ENDPOINT_URL", &*url),
            ("AWS_ACCESS_KEY_ID", "a"),
            ("AWS_SECRET_ACCESS_KEY", "b"),
            ("AWS_READ_TIMEOUT", "1s"),
        ];
        assert!(read(&variables).await.unwrap().ends_with("byte by byte"));
    }

    #[tokio::test]
    async fn the_metadata_service_is_asked_only_if_the_operator_allows_it() {
        let role = r#"{"AccessKeyId": "OF-ROLE", "SecretAccessKey": "s", "Token": "t", "Expiration": "2999-01-01T00:00:00Z"}"#;
        let (service, asked) = server(role, Duration::ZERO);
        let (s3, requests) = server("content", Duration::ZERO);
        let mut variables = vec![
            ("AWS_ENDPOINT_URL", &*s3),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &*service),
            // The library's own name: whatever this crate does, no other address is asked.
            ("AWS_METADATA_ENDPOINT", &*service),
        ];
        assert!(read(&variables).await.unwrap_err().contains("no credentials"));
        assert!(asked.try_recv().is_err());
        variables.push(("AWS_EC2_METADATA_DISABLED", "false"));
        assert_eq!(read(&variables).await.as_deref(), Ok("content"));
        assert!(requests.recv().unwrap().contains("Credential=OF-ROLE/"));
    }
}
