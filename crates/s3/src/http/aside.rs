//! Verifies and decodes the body of a request. `service` keeps each body away from s3s ("takes it aside") while s3s
//! verifies the signature of the headers.
//!
//! s3s hashes at half the speed of `ring` on a CPU without SHA instructions. It also keeps each chunk in memory, decodes
//! chunks only behind a Version 4 signature in the headers, and refuses content of unknown length.
//!
//! Invariant: if a handler finds a hash in `x-amz-content-sha256`, the content ends with an error unless it has that hash.

use futures::{TryStreamExt, stream};
use http::{HeaderMap, header};
use minfs_security::hex;
use ring::digest::{self, Context};
use s3s::dto::StreamingBlob;
use s3s::stream::ByteStream;
use s3s::{Body, S3Result, s3_error};

use crate::handlers::call::Trailers;
use crate::handlers::errors::custom_error;
use crate::handlers::fields::text_of;
use crate::handlers::objects::content::{SHA256, SHA256_OF_NOTHING, of_body};
use crate::http::caller::Caller;
use crate::http::chunks::{self, Chain};

const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// Returns the content of `body`. Chunked content is decoded, and its decoded length is put into `headers`.
///
/// `signed` has the `Authorization` header and the secret key, if that header has a Version 4 signature.
pub(crate) fn content_of(
    body: Body,
    headers: &mut HeaderMap,
    caller: &Caller,
    signed: Option<(&str, &str)>,
) -> S3Result<(Body, Option<Trailers>)> {
    let hash = text_of(headers, SHA256).unwrap_or_default();
    let length = body.remaining_length().exact();
    let is_streaming = hash.starts_with("STREAMING-");
    let body = match hash.as_str() {
        "" | "UNSIGNED-PAYLOAD" => body,
        SHA256_OF_NOTHING if length == Some(0) => body,
        _ if is_streaming => body,
        _ if hash.len() == 64 => checked(body, hash.to_ascii_lowercase(), caller),
        _ => return Err(s3_error!(InvalidArgument, "{SHA256} is not valid: {hash}")),
    };
    let looks_chunked = text_of(headers, "content-encoding")
        .is_some_and(|names| names.contains("aws-chunked"))
        && (headers.contains_key(DECODED_LENGTH) || headers.contains_key("x-amz-trailer"));
    let is_chunked = is_streaming || looks_chunked && (signed.is_none() || length.is_none());
    if !is_chunked {
        return Ok((body, None));
    }
    if !is_streaming && hash.len() == 64 {
        // This is the hash of the encoded body, and not that of the content.
        headers.remove(SHA256);
    }
    headers.remove(header::CONTENT_LENGTH);
    if let Some(length) = headers.get(DECODED_LENGTH).cloned() {
        headers.insert(header::CONTENT_LENGTH, length);
    }
    let chain = signed
        .filter(|_| is_streaming && hash != "STREAMING-UNSIGNED-PAYLOAD-TRAILER")
        .map(|(authorization, secret)| Chain::new(authorization, headers, secret));
    let (content, trailers) = chunks::decoded(body, chain, caller);
    Ok((content, Some(trailers)))
}

/// Returns a body that ends with an error unless its SHA-256 is `expected`.
fn checked(body: Body, expected: String, caller: &Caller) -> Body {
    let state = (
        StreamingBlob::from(body),
        Context::new(&digest::SHA256),
        expected,
        caller.clone(),
    );
    let checked = stream::try_unfold(state, |(mut body, mut hash, expected, caller)| async move {
        let next = body
            .try_next()
            .await
            .map_err(|failure| caller.refuse_body(of_body(&failure)))?;
        if let Some(piece) = next {
            hash.update(&piece);
            return Ok(Some((piece, (body, hash, expected, caller))));
        }
        if hex(hash.finish().as_ref()) == expected {
            return Ok(None);
        }
        let why = "the content has another SHA-256 than x-amz-content-sha256 says";
        Err(caller.refuse_body(custom_error(
            "XAmzContentSHA256Mismatch",
            http::StatusCode::BAD_REQUEST,
            why,
        )))
    });
    StreamingBlob::wrap::<_, std::io::Error>(checked).into()
}
