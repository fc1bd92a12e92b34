//! Verifies the usual signature of version 4 in the `Authorization` header, which saves the request one pass through s3s.
//!
//! This module only accepts. s3s judges every other request, and words each refusal.

use http::Request;
use percent_encoding::percent_decode_str;
use s3s::auth::Credentials;
use s3s_sigv4::{AmzDate, AuthorizationV4, Payload, create_canonical_request};

use crate::handlers::fields::parameters_of;
use crate::handlers::objects::content::SHA256;
use crate::http::caller::Caller;
use crate::http::signature::MAX_SKEW;
use crate::presign::{is_same_signature, signature_of};

/// A signature that is current, and the text that it must have signed.
pub(crate) struct Claim<'r> {
    authorization: AuthorizationV4<'r>,
    time: &'r str,
    signed: String,
}

impl<'r> Claim<'r> {
    /// Returns the claim of `request`, unless it is unusual in any way. `now` is in Unix seconds.
    pub(crate) fn of<B>(request: &'r Request<B>, now: i64) -> Option<Self> {
        let only = |name: &str| {
            let mut values = request.headers().get_all(name).iter();
            values.next().filter(|_| values.next().is_none())?.to_str().ok()
        };
        let authorization = AuthorizationV4::parse(only("authorization")?).ok()?;
        let scope = &authorization.credential;
        let time = only("x-amz-date")?;
        let date = AmzDate::parse(time).ok()?;
        if (authorization.algorithm, scope.aws_service) != ("AWS4-HMAC-SHA256", "s3")
            || scope.date != date.fmt_date().as_str()
            || (date.to_time()?.as_second() - now).abs() >= MAX_SKEW
        {
            return None;
        }
        let payload = match only(SHA256)? {
            "UNSIGNED-PAYLOAD" => Payload::Unsigned,
            hash if hash.len() == 64 && hash.bytes().all(|it| it.is_ascii_hexdigit()) => {
                Payload::SingleChunk(hash)
            }
            _ => return None,
        };
        let names = authorization.signed_headers.iter();
        let headers: Vec<_> = names
            .map(|name| Some((*name, only(name)?)))
            .collect::<Option<_>>()?;
        let path = percent_decode_str(request.uri().path()).decode_utf8().ok()?;
        let query = Vec::from_iter(parameters_of(request.uri()));
        let signed = create_canonical_request(request.method().as_str(), &path, &query, headers, payload);
        Some(Claim {
            authorization,
            time,
            signed,
        })
    }

    /// Returns the credentials that have made the signature, or `None` if it is not right.
    pub(crate) async fn verified(self, caller: &Caller) -> s3s::S3Result<Option<Credentials>> {
        let scope = &self.authorization.credential;
        let secret_key = caller.secret_key(scope.access_key_id).await?;
        let right = signature_of(&self.signed, self.time, scope.aws_region, secret_key.expose());
        Ok(
            is_same_signature(&right, self.authorization.signature).then(|| Credentials {
                access_key: scope.access_key_id.to_owned(),
                secret_key,
            }),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2001-01-01 00:00:00 UTC.
    const NOW: i64 = 978_307_200;

    fn request(scope: &str, more: &[(&str, &str)]) -> Request<()> {
        let signed = "SignedHeaders=host;x-amz-date";
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential=key/{scope}/aws4_request, {signed}, Signature={:064}",
            0
        );
        let mut request = Request::get("/b/a%20b?tagging&a=%2F")
            .header("authorization", authorization)
            .header("host", "h")
            .header("x-amz-date", "20010101T000000Z")
            .header(SHA256, "UNSIGNED-PAYLOAD");
        for (name, value) in more {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn only_a_current_and_unambiguous_signature_is_a_claim() {
        let usual = request("20010101/eu/s3", &[]);
        assert_eq!(
            Claim::of(&usual, NOW + 899).unwrap().signed,
            "GET\n/b/a%20b\na=%2F&tagging=\nhost:h\nx-amz-date:20010101T000000Z\n\nhost;x-amz-date\nUNSIGNED-PAYLOAD"
        );
        assert!(Claim::of(&usual, NOW + 901).is_none() && Claim::of(&usual, NOW - 901).is_none());
        for unusual in [
            request("20010102/eu/s3", &[]),
            request("20010101/eu/sts", &[]),
            request("20010101/eu/s3", &[("host", "other")]),
            request("20010101/eu/s3", &[(SHA256, "UNSIGNED-PAYLOAD")]),
        ] {
            assert!(Claim::of(&unusual, NOW).is_none(), "{unusual:?}");
        }
    }
}
