//! Verifies signatures of version 2 in constant time.
//!
//! s3s compares such a signature byte by byte, so its response time could reveal how much of a forged signature is
//! right. `service` and `form` therefore give s3s a [`Verifier`] as its source of secret keys.
//!
//! Invariant: s3s gets the secret key for a version 2 signature only after that signature has been found right here.
//! s3s verifies the signature again, so a mistake in this module can refuse a request, but cannot admit one.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, Request};
use percent_encoding::percent_decode_str;
use ring::hmac;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, s3_error};

use crate::handlers::fields::parameters_of;
use crate::http::caller::Caller;

/// The query parameters that a signature covers, in the order in which it covers them.
#[rustfmt::skip]
const SUBRESOURCES: [&str; 35] = [
    "accelerate", "acl", "analytics", "cors", "defaultObjectAcl", "delete", "inventory", "lifecycle", "location",
    "logging", "metrics", "notification", "object-lock", "partNumber", "policy", "replication", "requestPayment",
    "response-cache-control", "response-content-disposition", "response-content-encoding", "response-content-language",
    "response-content-type", "response-expires", "restore", "select", "select-type", "storageClass", "tagging", "torrent",
    "uploadId", "uploads", "versionId", "versioning", "versions", "website",
];

/// A version 2 signature in base64, and the text that it claims to sign.
pub(crate) struct Claim {
    pub(crate) signature: String,
    pub(crate) text: String,
}

impl Claim {
    /// Returns the claim in the query or in the `Authorization` header of a request. `host_bucket` is the bucket that
    /// the host name contains, if any.
    pub(crate) fn of<B>(request: &Request<B>, host_bucket: Option<&str>) -> Option<Self> {
        let headers = request.headers();
        let parameter = |name: &str| {
            let values = parameters_of(request.uri()).filter(|(found, _)| found == name);
            only(values).map(|(_, value)| value)
        };
        let header = |name: &str| only(texts_of(headers, name));
        let (signature, time) = if let Some(signature) = parameter("Signature") {
            // Some clients encode the signature twice.
            let signature = percent_decode_str(&signature).decode_utf8_lossy().into_owned();
            (signature, parameter("Expires").unwrap_or_default())
        } else {
            let (_, signature) = header("authorization")?.strip_prefix("AWS ")?.split_once(':')?;
            let date = header("date").filter(|_| header("x-amz-date").is_none());
            (signature.to_owned(), date.unwrap_or_default().into())
        };

        let md5 = header("content-md5").unwrap_or_default();
        let content_type = header("content-type").unwrap_or_default();
        let mut text = format!("{}\n{md5}\n{content_type}\n{time}\n", request.method());
        for (name, values) in amz_headers(headers) {
            text += &format!("{name}:{}\n", values.join(","));
        }
        if let Some(bucket) = host_bucket {
            text += &format!("/{bucket}");
        }
        text += request.uri().path();
        let mut separator = '?';
        for name in SUBRESOURCES {
            match parameter(name) {
                None => continue,
                Some(value) if value.is_empty() => text += &format!("{separator}{name}"),
                Some(value) => text += &format!("{separator}{name}={value}"),
            }
            separator = '&';
        }
        Some(Claim { signature, text })
    }

    fn is_signed_with(&self, secret: &str) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
        let signature = BASE64_STANDARD.decode(&self.signature).unwrap_or_default();
        hmac::verify(&key, self.text.as_bytes(), &signature).is_ok()
    }
}

/// Returns the item if there is exactly one. Like s3s, this treats a repeated header or parameter as absent.
/// `signature` refuses such a request afterwards.
fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    let first = items.next()?;
    items.next().is_none().then_some(first)
}

/// Returns the values of a header that are UTF-8.
fn texts_of<'h>(headers: &'h HeaderMap, name: &str) -> impl Iterator<Item = &'h str> + use<'h> {
    let values = headers.get_all(name).into_iter();
    values.filter_map(|value| str::from_utf8(value.as_bytes()).ok())
}

/// Returns the values of each `x-amz-*` header, sorted by the name of the header.
fn amz_headers(headers: &HeaderMap) -> BTreeMap<&str, Vec<&str>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for name in headers.keys().filter(|name| name.as_str().starts_with("x-amz-")) {
        for value in texts_of(headers, name.as_str()) {
            found.entry(name.as_str()).or_default().push(value.trim());
        }
    }
    found
}

/// Looks up the secret key of a request for s3s, but withholds it if the request has a wrong version 2 signature.
pub(crate) struct Verifier {
    pub(crate) caller: Caller,
    /// `None` if the request has no version 2 signature.
    pub(crate) claim: Option<Claim>,
}

#[async_trait::async_trait]
impl S3Auth for Verifier {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let secret = self.caller.secret_key(access_key).await?;
        match &self.claim {
            Some(claim) if !claim.is_signed_with(secret.expose()) => Err(s3_error!(SignatureDoesNotMatch)),
            Some(_) | None => Ok(secret),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::BoxFuture;
    use minfs_client::keys::{Key, Keys};
    use s3s::S3ErrorCode;

    use super::*;
    use crate::handlers::facts::Peer;

    const SECRET: &str = "a-secret-of-anna";

    struct Anna;

    impl Keys for Anna {
        fn find<'k>(&'k self, _: &'k str) -> BoxFuture<'k, minfs_client::Result<Option<Key>>> {
            let key = Key {
                secret: SECRET.to_owned(),
                user: "anna".to_owned(),
            };
            async { Ok(Some(key)) }.boxed()
        }
    }

    #[test]
    fn a_header_signs_the_sorted_amz_headers_and_the_subresources() {
        let request = Request::put("/a%20b?uploadId=x%2By&prefix=p&acl&partNumber=1")
            .header("authorization", "AWS anna:c2ln")
            .header("content-type", "text/plain")
            .header("date", "not signed beside x-amz-date")
            .header("x-amz-meta-b", "2 ")
            .header("x-amz-date", "today")
            .header("x-amz-meta-b", "1");
        let claim = Claim::of(&request.body(()).unwrap(), Some("photos")).unwrap();
        assert_eq!(claim.signature, "c2ln");
        assert_eq!(
            claim.text,
            "PUT\n\ntext/plain\n\nx-amz-date:today\nx-amz-meta-b:2,1\n/photos/a%20b?acl&partNumber=1&uploadId=x+y"
        );
    }

    #[test]
    fn a_url_signs_its_expiry_and_other_requests_have_no_claim() {
        let claim = |uri| Claim::of(&Request::get(uri).body(()).unwrap(), None);
        let signed = claim("/b/k?AWSAccessKeyId=anna&Expires=17&Signature=a%2Bb%253D").unwrap();
        assert_eq!(signed.signature, "a+b=");
        assert_eq!(signed.text, "GET\n\n\n17\n/b/k");
        assert!(claim("/b/k?X-Amz-Signature=s").is_none());
    }

    #[tokio::test]
    async fn s3s_gets_no_secret_with_which_to_compare_a_wrong_signature() {
        let secret_for = async |signature: &str| {
            let claim = Claim {
                signature: signature.to_owned(),
                text: "GET\n\n\n17\n/b/k".to_owned(),
            };
            let verifier = Verifier {
                caller: Caller::new(Arc::new(Anna), Peer::default()),
                claim: Some(claim),
            };
            verifier.get_secret_key("anna").await
        };
        assert_eq!(
            secret_for("4STbjFZs2o8bx/lOzk1FCpQTxE8=").await.unwrap().expose(),
            SECRET
        );
        for wrong in [
            "4STbjFZs2o8bx/lOzk1FCpQTxE4=",
            "4STbjFZs2o8bx/lOzk1FCpQT",
            "not base64",
            "",
        ] {
            let refusal = secret_for(wrong).await.unwrap_err();
            assert_eq!(*refusal.code(), S3ErrorCode::SignatureDoesNotMatch, "{wrong}");
        }
    }
}
