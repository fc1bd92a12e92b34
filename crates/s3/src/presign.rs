//! Makes presigned URLs, with Signature Version 4.

use std::time::Duration;

use minfs_security::hex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest::{SHA256, digest};
use ring::hmac;

use minfs_client::keys::AccessKey;

/// The longest lifetime that S3 accepts for a presigned URL.
pub const MAX_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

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
        let (scope, seconds) = ([day, region, "s3", "aws4_request"], self.lifetime.as_secs());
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

/// Returns the signature of a canonical request. `time` has the format of [`Link::made`].
pub(crate) fn signature_of(request: &str, time: &str, region: &str, secret: &str) -> String {
    let scope = [
        time.split('T').next().unwrap_or_default(),
        region,
        "s3",
        "aws4_request",
    ];
    let request = hex(digest(&SHA256, request.as_bytes()).as_ref());
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{}\n{request}", scope.join("/"));
    let sign = |key: Vec<u8>, text: &str| {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes());
        tag.as_ref().to_vec()
    };
    let key = scope.into_iter().fold(format!("AWS4{secret}").into_bytes(), sign);
    hex(&sign(key, &signed))
}
