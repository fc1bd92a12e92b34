//! Decodes content in the `aws-chunked` encoding, and verifies the signatures of its chunks and its trailer. `aside`
//! calls it.
//!
//! Content is passed on as it arrives, so a chunk of any size takes no memory.
//!
//! Invariant: the stream ends without an error only if every signature is right. Nothing is committed before that end.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::HeaderMap;
use minfs_security::hex;
use ring::digest::{Context, SHA256};
use s3s::dto::StreamingBlob;
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::handlers::call::Trailers;
use crate::handlers::fields::text_of;
use crate::handlers::objects::content::{SHA256_OF_NOTHING, of_body};
use crate::http::caller::Caller;
use crate::http::signature::field_in;
use crate::presign::{SigningKey, is_same_signature, sha256_of};

/// The maximum length of a chunk's header line in bytes.
const MAX_LINE: usize = 1024;

/// The maximum length of all trailing headers in bytes.
const MAX_TRAILER: usize = 16 << 10;

/// Verifies a chain of signatures, which begins with the signature of the request. Each covers the one before it.
pub(crate) struct Chain {
    key: SigningKey,
    previous: String,
}

impl Chain {
    /// `authorization` is the verified header as the client has sent it.
    pub(crate) fn new(authorization: &str, headers: &HeaderMap, secret: &str) -> Chain {
        let region = authorization.split('/').nth(2).unwrap_or_default();
        let time = text_of(headers, "x-amz-date").unwrap_or_default();
        Chain {
            key: SigningKey::new(&time, region, secret),
            previous: field_in(authorization, "Signature")
                .unwrap_or_default()
                .to_owned(),
        }
    }

    fn verify(&mut self, algorithm: &str, hashes: &str, sent: &str) -> S3Result<()> {
        self.previous = self.key.sign(algorithm, &format!("{}\n{hashes}", self.previous));
        if !is_same_signature(&self.previous, sent) {
            return Err(s3_error!(
                SignatureDoesNotMatch,
                "a chunk of the content has a wrong signature"
            ));
        }
        Ok(())
    }
}

/// Decodes a chunked body into its content and its trailing headers. Without a `chain`, the content counts as unsigned.
pub(crate) fn decoded(body: Body, chain: Option<Chain>, caller: &Caller) -> (Body, Trailers) {
    let trailer = Arc::new(OnceLock::new());
    let chunks = Box::new(Chunks {
        source: body.into(),
        rest: Bytes::new(),
        chain,
        open: None,
        trailer: trailer.clone(),
    });
    let content = stream::try_unfold((chunks, caller.clone()), |(mut chunks, caller)| async move {
        match chunks.next().await {
            Ok(piece) => Ok(piece.map(|piece| (piece, (chunks, caller)))),
            Err(failure) => Err(caller.refuse_body(failure)),
        }
    });
    let value_of = move |wanted: &str| {
        let (_, value) = trailer.get()?.iter().find(|(name, _)| name == wanted)?;
        Some(value.clone())
    };
    (
        StreamingBlob::wrap::<_, std::io::Error>(content).into(),
        Arc::new(value_of),
    )
}

/// A chunk whose header line has been read.
struct Chunk {
    /// The bytes of content that are still to be read.
    left: usize,
    hash: Context,
    signature: String,
}

struct Chunks {
    source: StreamingBlob,
    /// The bytes that have been received but not yet passed on.
    rest: Bytes,
    chain: Option<Chain>,
    open: Option<Chunk>,
    /// The trailing headers with their names in lower case, once they are verified.
    trailer: Arc<OnceLock<Vec<(String, String)>>>,
}

fn not_valid(why: &str) -> S3Error {
    s3_error!(IncompleteBody, "the chunks of the content are not valid: {why}")
}

impl Chunks {
    /// Returns the next bytes of the content, or `None` at its end.
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let mut chunk = match self.open.take() {
            Some(chunk) => chunk,
            None => self.begin_chunk().await?,
        };
        if chunk.left == 0 {
            self.verify(chunk)?;
            self.read_trailer().await?;
            return Ok(None);
        }
        let piece = self.piece(chunk.left).await?;
        chunk.left -= piece.len();
        if self.chain.is_some() {
            chunk.hash.update(&piece);
        }
        if chunk.left > 0 {
            self.open = Some(chunk);
        } else if self.line().await?.is_empty() {
            self.verify(chunk)?;
        } else {
            return Err(not_valid("a chunk is longer than its size"));
        }
        Ok(Some(piece))
    }

    async fn begin_chunk(&mut self) -> S3Result<Chunk> {
        let line = self.line().await?;
        let (size, extension) = line.split_once(';').unwrap_or((&line, ""));
        Ok(Chunk {
            left: usize::from_str_radix(size, 16).map_err(|_| not_valid("a size is not a number"))?,
            hash: Context::new(&SHA256),
            signature: extension
                .strip_prefix("chunk-signature=")
                .unwrap_or_default()
                .to_owned(),
        })
    }

    fn verify(&mut self, chunk: Chunk) -> S3Result<()> {
        let Some(chain) = &mut self.chain else {
            return Ok(());
        };
        let hashes = format!("{SHA256_OF_NOTHING}\n{}", hex(chunk.hash.finish().as_ref()));
        chain.verify("AWS4-HMAC-SHA256-PAYLOAD", &hashes, &chunk.signature)
    }

    async fn read_trailer(&mut self) -> S3Result<()> {
        let mut text = Vec::new();
        while self.has_more().await? {
            if text.len() + self.rest.len() > MAX_TRAILER {
                return Err(not_valid("the trailer is too long"));
            }
            text.extend(std::mem::take(&mut self.rest));
        }
        let mut headers = Vec::new();
        let mut signature = String::new();
        for line in String::from_utf8_lossy(&text)
            .lines()
            .filter(|line| !line.trim().is_empty())
        {
            let (name, value) = line
                .split_once(':')
                .ok_or_else(|| not_valid("the trailer has a line that is no header"))?;
            if name.eq_ignore_ascii_case("x-amz-trailer-signature") {
                signature = value.trim().to_owned();
            } else {
                headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
        }
        headers.sort();
        if let Some(chain) = &mut self.chain
            && !(headers.is_empty() && signature.is_empty())
        {
            let lines: String = headers
                .iter()
                .flat_map(|(name, value)| [name, ":", value, "\n"])
                .collect();
            chain.verify("AWS4-HMAC-SHA256-TRAILER", &sha256_of(&lines), &signature)?;
        }
        self.trailer.get_or_init(|| headers);
        Ok(())
    }

    /// Reads the next line, and returns it without the CRLF.
    async fn line(&mut self) -> S3Result<String> {
        let mut line = Vec::new();
        while !line.ends_with(b"\r\n") {
            if line.len() >= MAX_LINE {
                return Err(not_valid("a line is too long"));
            }
            self.has_more().await?;
            let end = memchr::memchr(b'\n', &self.rest).map_or(MAX_LINE, |at| at + 1);
            line.extend_from_slice(&self.piece(end.min(MAX_LINE - line.len())).await?);
        }
        Ok(String::from_utf8_lossy(&line[..line.len() - 2]).into_owned())
    }

    /// Reads at least one byte and at most `most` bytes.
    async fn piece(&mut self, most: usize) -> S3Result<Bytes> {
        if !self.has_more().await? {
            return Err(not_valid("they end too early"));
        }
        Ok(self.rest.split_to(most.min(self.rest.len())))
    }

    /// Waits until `rest` has bytes, or the body ends.
    async fn has_more(&mut self) -> S3Result<bool> {
        while self.rest.is_empty() {
            match self.source.next().await {
                Some(bytes) => self.rest = bytes.map_err(|failure| of_body(&failure))?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use minfs_client::keys::OneKey;

    use super::*;

    /// Returns the content and the trailing CRC of a body that arrives in pieces of `step` bytes, or the error code.
    async fn passed(body: &str, step: usize) -> Result<(String, Option<String>), String> {
        let pieces = Vec::from_iter(body.as_bytes().chunks(step).map(Bytes::copy_from_slice));
        let body = StreamingBlob::wrap(stream::iter(pieces).map(std::io::Result::Ok));
        let caller = Caller::new(Arc::new(OneKey::new("key", "secret", "anna")), Default::default());
        let (content, trailers) = decoded(body.into(), None, &caller);
        match content.try_collect::<Vec<_>>().await {
            Ok(pieces) => Ok((
                String::from_utf8(pieces.concat()).unwrap(),
                trailers("x-amz-checksum-crc32c"),
            )),
            Err(_) => Err(caller.body_failure().unwrap().code().as_str().to_owned()),
        }
    }

    #[tokio::test]
    async fn the_content_does_not_depend_on_how_the_body_arrives() {
        for step in 1..20 {
            let found = passed(
                "5\r\nabcde\r\n1\r\nf\r\n0\r\nX-Amz-Checksum-Crc32c: 1\n\r\n\r\n",
                step,
            )
            .await;
            assert_eq!(found, Ok(("abcdef".to_owned(), Some("1".to_owned()))));
        }
    }

    #[tokio::test]
    async fn wrong_chunks_are_refused() {
        for body in [
            "",
            "x\r\n",
            "1\r\nab\r\n",
            "1\r\na\r\n",
            "2;s\r\na",
            "0\r\nmore",
            &format!("{}\r\n", "0".repeat(MAX_LINE - 1)),
            &format!("0\r\na:{}", "0".repeat(MAX_TRAILER)),
        ] {
            assert_eq!(passed(body, 7).await.unwrap_err(), "IncompleteBody", "{body}");
        }
    }
}
