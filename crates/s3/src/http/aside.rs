//! Handles request bodies that are kept away from s3s ("taken aside") while it verifies the signature.
//!
//! This is necessary because s3s decodes chunks only if the headers contain a Version 4 signature, and refuses content
//! of unknown length.
//!
//! Invariant: a body that is taken aside is still checked against `x-amz-content-sha256`.

use std::sync::Arc;

use futures::{TryStreamExt, stream};
use http::{HeaderMap, header};
use minfs_security::hex;
use s3s::dto::StreamingBlob;
use s3s::stream::ByteStream;
use s3s::{Body, S3Result, s3_error};
use sha2::{Digest, Sha256};

use crate::handlers::call::Trailers;
use crate::handlers::content::{of_body, other_sha256};
use crate::handlers::fields::text_of;
use crate::http::caller::Caller;
use crate::http::chunks;
use crate::memory::Memory;

pub(crate) const SHA256: &str = "x-amz-content-sha256";
pub(crate) const SHA256_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
const DECODED_LENGTH: &str = "x-amz-decoded-content-length";

/// Returns whether the `x-amz-content-sha256` header announces content in the `aws-chunked` encoding.
pub(crate) fn is_streaming(headers: &HeaderMap) -> bool {
    let mut hashes = headers.get_all(SHA256).iter();
    hashes.any(|hash| hash.as_bytes().starts_with(b"STREAMING-"))
}

pub(crate) fn has_unknown_length(body: &Body) -> bool {
    body.remaining_length().exact().is_none()
}

/// Returns the content of a body that was kept away from s3s. Chunked content is decoded, and its decoded length is put
/// into `headers`. Other content is checked against its declared SHA-256 as it is read.
pub(crate) fn content_of(
    body: Body,
    headers: &mut HeaderMap,
    caller: &Caller,
    memory: &Arc<Memory>,
) -> S3Result<(Body, Option<Trailers>)> {
    let says_chunked =
        text_of(headers, "content-encoding").is_some_and(|names| names.contains("aws-chunked"));
    let has_more = headers.contains_key(DECODED_LENGTH) || headers.contains_key("x-amz-trailer");
    if is_streaming(headers) || says_chunked && has_more {
        headers.remove(header::CONTENT_LENGTH);
        if let Some(length) = headers.get(DECODED_LENGTH).cloned() {
            headers.insert(header::CONTENT_LENGTH, length);
        }
        let (body, trailers) = chunks::decoded(body, caller, memory);
        return Ok((body, Some(trailers)));
    }
    let expected = match text_of(headers, SHA256) {
        Some(hash) if hash.len() == 64 => hash.to_ascii_lowercase(),
        Some(hash) if hash != "UNSIGNED-PAYLOAD" => {
            return Err(s3_error!(InvalidArgument, "{SHA256} is not valid: {hash}"));
        }
        Some(_) | None => return Ok((body, None)),
    };
    let state = (StreamingBlob::from(body), Sha256::new(), expected, caller.clone());
    let checked = stream::try_unfold(state, |(mut body, hash, expected, caller)| async move {
        match body.try_next().await {
            Ok(Some(piece)) => Ok(Some((
                piece.clone(),
                (body, hash.chain_update(piece), expected, caller),
            ))),
            Ok(None) if hex(&hash.finalize()) == expected => Ok(None),
            Ok(None) => Err(caller.refuse_body(other_sha256())),
            Err(failure) => Err(caller.refuse_body(of_body(&failure))),
        }
    });
    Ok((StreamingBlob::wrap::<_, std::io::Error>(checked).into(), None))
}
