//! Limits the size of the chunks in `aws-chunked` content, before s3s decodes it.
//!
//! s3s keeps each chunk in memory until it is complete, and a chunk may announce 4 GiB. Some SDKs send a whole object
//! as one unsigned chunk, so unsigned chunks are split into small ones. A signed chunk cannot be split. Instead its
//! size is limited, and memory is reserved for it.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, TryStreamExt, stream};
use minfs_client::proto::metadata::ANONYMOUS;
use s3s::dto::StreamingBlob;
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::handlers::call::Trailers;
use crate::handlers::content::of_body;
use crate::http::caller::Caller;
use crate::memory::Memory;

/// The maximum size of a signed chunk in bytes, as in MinIO. SDKs send chunks of 64 KiB to 1 MiB.
const MAX_SIGNED: usize = 16 << 20;

/// A signed chunk of up to this many bytes needs no memory reservation.
const SMALL: usize = 64 << 10;

/// The maximum length of a chunk's header line in bytes, as in s3s.
const MAX_LINE: usize = 1024;

const LINE_END: Bytes = Bytes::from_static(b"\r\n");

/// Re-encodes a chunked body so that each chunk is small enough for s3s to keep in memory.
pub(crate) fn bounded(body: Body, caller: &Caller, memory: &Arc<Memory>) -> Body {
    let groups = stream::try_unfold(Chunks::new(body, caller, memory), |mut chunks| async move {
        match chunks.next().await {
            Ok(pieces) => Ok(pieces.map(|pieces| (stream::iter(pieces).map(Ok), chunks))),
            Err(failure) => Err(chunks.caller.refuse_body(failure)),
        }
    });
    StreamingBlob::wrap::<_, std::io::Error>(groups.try_flatten()).into()
}

/// Decodes a chunked body into its content and its trailing headers. This is for requests whose chunks s3s does not
/// decode. The signatures of such chunks cannot be verified.
pub(crate) fn decoded(body: Body, caller: &Caller, memory: &Arc<Memory>) -> (Body, Trailers) {
    let trailer = Arc::new(OnceLock::<String>::new());
    let state = (Chunks::new(body, caller, memory), trailer.clone());
    let content = stream::try_unfold(state, |(mut chunks, trailer)| async move {
        match chunks.next_content(&trailer).await {
            Ok(piece) => Ok(piece.map(|piece| (piece, (chunks, trailer)))),
            Err(failure) => Err(chunks.caller.refuse_body(failure)),
        }
    });
    let value_of = move |wanted: &str| {
        let mut lines = trailer.get()?.lines().filter_map(|line| line.split_once(':'));
        let (_, value) = lines.find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
        Some(value.trim().to_owned())
    };
    (
        StreamingBlob::wrap::<_, std::io::Error>(content).into(),
        Arc::new(value_of),
    )
}

enum DecoderState {
    BeforeChunk,
    /// Inside an unsigned chunk, with this many bytes left to read.
    InChunk(usize),
    /// After the last chunk. s3s limits the size of the trailing headers that follow.
    InTrailer,
}

struct Chunks {
    source: StreamingBlob,
    /// The bytes that have been received but not yet passed on.
    rest: Bytes,
    place: DecoderState,
    caller: Caller,
    memory: Arc<Memory>,
}

fn not_valid(why: &str) -> S3Error {
    s3_error!(IncompleteBody, "the chunks of the content are not valid: {why}")
}

impl Chunks {
    fn new(body: Body, caller: &Caller, memory: &Arc<Memory>) -> Self {
        Self {
            source: body.into(),
            rest: Bytes::new(),
            place: DecoderState::BeforeChunk,
            caller: caller.clone(),
            memory: memory.clone(),
        }
    }

    /// Returns the next bytes of the decoded content. At the end, stores the trailing headers in `trailer` and returns
    /// `None`.
    async fn next_content(&mut self, trailer: &OnceLock<String>) -> S3Result<Option<Bytes>> {
        let mut behind = Vec::new();
        while let Some(pieces) = self.next().await? {
            match &pieces[..] {
                [_line, content, _end] => return Ok(Some(content.clone())),
                _ if behind.len() > MAX_LINE => return Err(not_valid("the trailer is too long")),
                pieces => behind.extend(pieces.concat()),
            }
        }
        match self.place {
            DecoderState::InTrailer => {
                trailer.get_or_init(|| String::from_utf8_lossy(&behind).into_owned());
                Ok(None)
            }
            DecoderState::BeforeChunk | DecoderState::InChunk(_) => Err(not_valid("they end too early")),
        }
    }

    /// Returns the next chunk as its header line, content and line end, or the next bytes of the trailer. Returns
    /// `None` at the end of the body.
    async fn next(&mut self) -> S3Result<Option<Vec<Bytes>>> {
        if !matches!(self.place, DecoderState::InChunk(_)) && !self.has_more().await? {
            return Ok(None);
        }
        let left = match self.place {
            DecoderState::InChunk(left) => left,
            DecoderState::InTrailer => return Ok(Some(vec![std::mem::take(&mut self.rest)])),
            DecoderState::BeforeChunk => {
                let line = self.line().await?;
                let (size, signature) = line.split_at(line.find(';').unwrap_or(line.len()));
                let size =
                    usize::from_str_radix(size, 16).map_err(|_| not_valid("a size is not a number"))?;
                let line = Bytes::from(format!("{size:x}{signature}\r\n"));
                if size == 0 {
                    self.place = DecoderState::InTrailer;
                    return Ok(Some(vec![line]));
                } else if !signature.is_empty() {
                    return Ok(Some(vec![line, self.signed(size).await?, LINE_END]));
                }
                size
            }
        };
        let piece = self.piece(left).await?;
        self.place = DecoderState::InChunk(left - piece.len());
        if piece.len() == left {
            self.end_chunk().await?;
        }
        Ok(Some(vec![
            format!("{:x}\r\n", piece.len()).into(),
            piece,
            LINE_END,
        ]))
    }

    /// Reads the whole content of a signed chunk.
    async fn signed(&mut self, size: usize) -> S3Result<Bytes> {
        if size > MAX_SIGNED {
            return Err(s3_error!(
                EntityTooLarge,
                "a signed chunk has {MAX_SIGNED} bytes at most, not {size}"
            ));
        }
        let reserved = match size > SMALL {
            true => Some(
                self.memory
                    .bodies
                    .reserve(self.caller.claimed().unwrap_or(ANONYMOUS), size)
                    .await?,
            ),
            false => None,
        };
        // Copy into one buffer, because a list of tiny pieces could take many times the memory of their content.
        let mut chunk = BytesMut::with_capacity(size);
        while chunk.len() < size {
            chunk.extend_from_slice(&self.piece(size - chunk.len()).await?);
        }
        self.end_chunk().await?;
        Ok(match reserved {
            Some(reserved) => reserved.held_by(chunk.freeze()),
            None => chunk.freeze(),
        })
    }

    async fn end_chunk(&mut self) -> S3Result<()> {
        self.place = DecoderState::BeforeChunk;
        match self.line().await?.is_empty() {
            true => Ok(()),
            false => Err(not_valid("a chunk is longer than its size")),
        }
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
        match self.has_more().await? {
            true => Ok(self.rest.split_to(most.min(self.rest.len()))),
            false => Err(not_valid("they end too early")),
        }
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
    use super::*;
    use minfs_client::keys::OneKey;

    /// Returns the bytes that s3s receives for a body that arrives in these `pieces`, and the error code if the body is
    /// refused.
    async fn passed(pieces: &[&str]) -> (String, String) {
        let pieces: Vec<_> = pieces
            .iter()
            .map(|piece| Bytes::from((*piece).to_owned()))
            .collect();
        let body = StreamingBlob::wrap(stream::iter(pieces).map(std::io::Result::Ok));
        let caller = Caller::new(Arc::new(OneKey::new("key", "secret", "anna")), Default::default());
        caller.secret_key("key").await.unwrap();
        let (mut body, mut text) = (bounded(body.into(), &caller, &Arc::default()), String::new());
        while let Some(Ok(bytes)) = body.next().await {
            text.push_str(str::from_utf8(&bytes).unwrap());
        }
        let code = caller
            .body_failure()
            .map(|failure| failure.code().as_str().to_owned());
        (text, code.unwrap_or_default())
    }

    #[tokio::test]
    async fn an_unsigned_chunk_is_passed_on_as_it_arrives() {
        let (text, code) = passed(&["5\r", "\nab", "cde\r", "\n0\r\nsum:", "1\r\n\r\n"]).await;
        assert_eq!(
            (&*text, &*code),
            ("2\r\nab\r\n3\r\ncde\r\n0\r\nsum:1\r\n\r\n", "")
        );
        let (text, code) = passed(&["fffffffff\r\nab"]).await;
        assert_eq!((&*text, &*code), ("2\r\nab\r\n", "IncompleteBody"));
    }

    #[tokio::test]
    async fn a_signed_chunk_stays_whole_up_to_its_limit() {
        let content = "x".repeat(MAX_SIGNED - 1);
        let pieces = ["1000000;s\r\nx", &content, "\r\n0;s\r\n\r\n"];
        assert!(passed(&pieces).await == (pieces.concat(), String::new()));
        assert_eq!(passed(&["1000001;s\r\n"]).await.1, "EntityTooLarge");
    }

    #[tokio::test]
    async fn wrong_chunks_are_refused() {
        for body in [
            "x\r\n",
            "1\r\nab\r\n",
            "2;s\r\na",
            &format!("{}\r\n", "0".repeat(MAX_LINE - 1)),
        ] {
            assert_eq!(passed(&[body]).await.1, "IncompleteBody", "{body}");
        }
    }
}
