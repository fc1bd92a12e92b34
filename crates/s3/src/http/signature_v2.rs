//! Verifies a signature of version 2 in the `Authorization` header. `service` calls this instead of s3s, which refuses
//! the date formats that clients such as s3cmd send with such a signature.
//!
//! `signature` checks the date, and refuses what the signature does not cover.

use http::{Request, header};
use s3s::auth::Credentials;
use s3s::{S3Result, s3_error};
use s3s_sigv2::{AuthorizationV2, Mode, calculate_signature, create_string_to_sign};

use crate::handlers::fields::{parameters_of, text_of};
use crate::http::caller::Caller;
use crate::presign::is_same_signature;

/// Returns the credentials that have signed `request`, and removes the signature from it. `host_bucket` is the bucket
/// that the host name contains, if any.
pub(crate) async fn take_verified<B>(
    request: &mut Request<B>,
    host_bucket: Option<&str>,
    caller: &Caller,
) -> S3Result<Credentials> {
    let authorization = text_of(request.headers(), "authorization").unwrap_or_default();
    let claim = AuthorizationV2::parse(&authorization).map_err(|_| s3_error!(SignatureDoesNotMatch))?;
    let secret_key = caller.secret_key(claim.access_key).await?;
    let right = calculate_signature(secret_key.expose(), &signed_text(request, host_bucket));
    if !is_same_signature(&right, claim.signature) {
        return Err(s3_error!(SignatureDoesNotMatch));
    }
    request.headers_mut().remove(header::AUTHORIZATION);
    Ok(Credentials {
        access_key: claim.access_key.to_owned(),
        secret_key,
    })
}

fn signed_text<B>(request: &Request<B>, host_bucket: Option<&str>) -> String {
    let mut query: Vec<_> = parameters_of(request.uri())
        .map(|(name, value)| (name.into_owned(), value.into_owned()))
        .collect();
    // The library finds a parameter by binary search.
    query.sort();
    let headers: Vec<_> = (request.headers().iter())
        .filter_map(|(name, value)| Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)))
        .collect();
    let method = request.method().as_str();
    let path = request.uri().path();
    create_string_to_sign(
        Mode::HeaderAuth,
        method,
        path,
        Some(&query),
        &headers,
        host_bucket,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_signs_the_sorted_amz_headers_and_the_subresources() {
        let request = Request::put("/a%20b?uploadId=x%2By&prefix=p&acl&partNumber=1")
            .header("content-type", "text/plain")
            .header("date", "not signed beside x-amz-date")
            .header("x-amz-meta-b", "2 ")
            .header("x-amz-date", "today")
            .header("x-amz-meta-b", "1");
        assert_eq!(
            signed_text(&request.body(()).unwrap(), Some("photos")),
            "PUT\n\ntext/plain\n\nx-amz-date:today\nx-amz-meta-b:2,1\n/photos/a%20b?acl&partNumber=1&uploadId=x+y"
        );
    }
}
