//! Accepts signatures for regions such as `EU` or `home_lab`. MinIO takes any name, but s3s takes only lower-case
//! letters, digits and dashes. `service` therefore has such a request verified here, and signed again for another region.
//!
//! Invariant: only a request whose own signature is right gets a new one, and the new one covers the same parts. s3s then
//! checks that signature and its time, as for any request.

use http::request::Parts;
use http::{HeaderValue, header};
use percent_encoding::{percent_decode_str, utf8_percent_encode};
use s3s::{S3Error, S3Result, s3_error};

use crate::handlers::fields::{parameters_of, text_of, url_encoded};
use crate::http::caller::Caller;
use crate::http::signature::field_in;
use crate::presign::{IN_QUERY, is_same_signature, signature_of};

const CREDENTIAL: &str = "X-Amz-Credential";
const SIGNATURE: &str = "X-Amz-Signature";

/// A signature of version 4 for a region that s3s refuses.
pub(crate) struct Claim {
    key: String,
    region: String,
    time: String,
    signed_headers: String,
    content_hash: String,
    signature: String,
    is_in_query: bool,
}

/// Splits `KEY/DATE/REGION/s3/aws4_request`. Returns the key and the region if s3s refuses that region.
fn unusual_region(credential: &str) -> Option<(&str, &str)> {
    let mut parts = credential.split('/');
    let key = parts.next()?;
    let region = parts.nth(1)?;
    let is_usual = region
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    (!is_usual).then_some((key, region))
}

impl Claim {
    /// Returns the claim of a request, or `None` if it has no complete signature for an unusual region.
    pub(crate) fn of(request: &Parts) -> Option<Claim> {
        let authorization = request
            .headers
            .get(header::AUTHORIZATION)
            .and_then(|value| value.to_str().ok());
        let parameter = |name: &str| {
            parameters_of(&request.uri).find_map(|(found, value)| (found == name).then_some(value))
        };
        let field = |name: &str| match authorization {
            Some(text) => field_in(text, name).map(Into::into),
            None => parameter(&format!("X-Amz-{name}")),
        };
        let credential = field("Credential")?;
        let (key, region) = unusual_region(&credential)?;
        let (time, content_hash) = match authorization {
            Some(_) => (
                text_of(&request.headers, "x-amz-date")?,
                text_of(&request.headers, "x-amz-content-sha256")?,
            ),
            None => (field("Date")?.into_owned(), "UNSIGNED-PAYLOAD".to_owned()),
        };
        Some(Claim {
            key: key.to_owned(),
            region: region.to_owned(),
            time,
            signed_headers: field("SignedHeaders")?.into_owned(),
            content_hash,
            signature: field("Signature")?.into_owned(),
            is_in_query: authorization.is_none(),
        })
    }

    /// Verifies the claim, and replaces it in `request` with a signature for a region that s3s accepts.
    pub(crate) async fn sign_again(mut self, request: &mut Parts, caller: &Caller) -> S3Result<()> {
        let secret = caller.secret_key(&self.key).await?;
        let right = self.sign(request, &canonical_query(request, None), secret.expose());
        if !is_same_signature(&right, &self.signature) {
            return Err(s3_error!(SignatureDoesNotMatch));
        }
        self.region = "any".to_owned();
        let credential = format!("{}/{:.8}/{}/s3/aws4_request", self.key, self.time, self.region);
        let query = canonical_query(request, self.is_in_query.then_some(&*credential));
        let signature = self.sign(request, &query, secret.expose());
        if self.is_in_query {
            let uri = format!("{}?{query}&{SIGNATURE}={signature}", request.uri.path());
            request.uri = uri.parse().map_err(S3Error::internal_error)?;
            return Ok(());
        }
        let names = self.signed_headers;
        let value =
            format!("AWS4-HMAC-SHA256 Credential={credential}, SignedHeaders={names}, Signature={signature}");
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(S3Error::internal_error)?;
        request.headers.insert(header::AUTHORIZATION, value);
        Ok(())
    }

    fn sign(&self, request: &Parts, query: &str, secret: &str) -> String {
        let path = url_encoded(&percent_decode_str(request.uri.path()).decode_utf8_lossy());
        let mut canonical = format!("{}\n{path}\n{query}\n", request.method);
        for name in self.signed_headers.split(';') {
            let value = text_of(&request.headers, name).unwrap_or_default();
            canonical += &format!(
                "{name}:{}\n",
                Vec::from_iter(value.split_ascii_whitespace()).join(" ")
            );
        }
        canonical += &format!("\n{}\n{}", self.signed_headers, self.content_hash);
        signature_of(&canonical, &self.time, &self.region, secret)
    }
}

/// Returns the query in the form that is signed. `credential` replaces the one in the query.
fn canonical_query(request: &Parts, credential: Option<&str>) -> String {
    let mut pairs = Vec::new();
    for (name, value) in parameters_of(&request.uri).filter(|(name, _)| name != SIGNATURE) {
        let value = credential.filter(|_| name == CREDENTIAL).unwrap_or(&value);
        pairs.push([&*name, value].map(|text| utf8_percent_encode(text, IN_QUERY).to_string()));
    }
    pairs.sort();
    Vec::from_iter(pairs.iter().map(|pair| pair.join("="))).join("&")
}
