//! Makes presigned URLs, with Signature Version 4.

use std::time::Duration;

use minfs_security::hex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use ring::hmac;

use minfs_client::keys::AccessKey;

/// The longest lifetime that S3 accepts for a presigned URL.
pub const MAX_LIFETIME: Duration = Duration::from_hours(7 * 24);

pub(crate) const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

/// The parameters of a presigned URL that downloads one object.
#[derive(Debug)]
pub struct Link<'a> {
    /// The `Host` header that the download request will have.
    pub host: &'a str,
    /// The object to download, as `bucket/key`.
    pub object: &'a str,
    /// The region of the gateway.
    pub region: &'a str,
    /// The creation time of the URL in UTC, in the format `20261224T180000Z`.
    pub made: &'a str,
    /// How long the URL stays valid after its creation time.
    pub lifetime: Duration,
}

impl Link<'_> {
    /// Signs the link with `key`, and returns the path and the query of the URL.
    pub fn sign(&self, key: &AccessKey) -> String {
        let Link {
            host, region, made, ..
        } = self;
        let day = made.split('T').next().unwrap_or_default();
        let scope = [day, region, "s3", "aws4_request"];
        let seconds = self.lifetime.as_secs();
        let credential = format!("{}/{}", key.id, scope.join("/"));
        let credential = utf8_percent_encode(&credential, IN_QUERY);
        let path = format!("/{}", utf8_percent_encode(self.object, IN_PATH));
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={credential}&X-Amz-Date={made}&X-Amz-Expires={seconds}\
             &X-Amz-SignedHeaders=host"
        );
        let request = format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD");
        format!(
            "{path}?{query}&X-Amz-Signature={}",
            signature_of(&request, made, region, &key.secret)
        )
    }
}

/// The key with which Signature Version 4 signs one request and its chunks.
#[derive(Clone)]
pub(crate) struct SigningKey {
    key: hmac::Key,
    /// The lines with the time and the scope, which each signed text has.
    context: String,
}

impl SigningKey {
    /// `time` has the format of [`Link::made`].
    pub(crate) fn new(time: &str, region: &str, secret: &str) -> Self {
        let scope = [
            time.split('T').next().unwrap_or_default(),
            region,
            "s3",
            "aws4_request",
        ];
        let mut key = hmac::Key::new(hmac::HMAC_SHA256, format!("AWS4{secret}").as_bytes());
        for part in scope {
            key = hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }
        SigningKey {
            key,
            context: format!("{time}\n{}", scope.join("/")),
        }
    }

    pub(crate) fn sign(&self, algorithm: &str, hashes: &str) -> String {
        let text = format!("{algorithm}\n{}\n{hashes}", self.context);
        hex(hmac::sign(&self.key, text.as_bytes()).as_ref())
    }
}

/// Returns the SHA-256 of `text` in hexadecimal digits.
pub(crate) fn sha256_of(text: &str) -> String {
    hex(digest(&SHA256, text.as_bytes()).as_ref())
}

/// Compares two signatures. The time that a comparison of their hashes takes says nothing about the right signature.
pub(crate) fn is_same_signature(right: &str, sent: &str) -> bool {
    digest(&SHA256, right.as_bytes()).as_ref() == digest(&SHA256, sent.as_bytes()).as_ref()
}

/// Returns the signature of a canonical request. `time` has the format of [`Link::made`].
pub(crate) fn signature_of(request: &str, time: &str, region: &str, secret: &str) -> String {
    SigningKey::new(time, region, secret).sign("AWS4-HMAC-SHA256", &sha256_of(request))
}
