//! Receives the content that a client uploads, and enforces its maximum length, its timeout and its checksums.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::HeaderMap;
use md5::{Digest, Md5};
use minfs_security::hex;
use s3s::dto::StreamingBlob;
use s3s::stream::ByteStream;
use s3s::{Body, S3Error, S3ErrorCode, S3Result, StdError, s3_error};
use tokio::time::{Instant, Sleep, sleep, timeout_at};

use crate::handlers::call::{Call, Trailers};
use crate::handlers::checksums::{algorithm_of, checksums_in};
use crate::handlers::errors::{Failed, error};
use crate::handlers::fields::text_of;
use crate::memory::BodyMemory;
use crate::store::changes::write::{MAX_PUT, UploadBody};
use crate::store::checksums::{StoredChecksum, Summing};

/// The header with the hash that a Version 4 signature covers.
pub(crate) const SHA256: &str = "x-amz-content-sha256";
pub(crate) const SHA256_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// The checksums that the client declares for the content, in headers or in trailing headers.
pub(crate) struct Announced {
    /// The value of `Content-MD5`, in Base64.
    md5: Option<String>,
    /// The checksums being computed, each with its expected value if the client sent that before the content.
    checksums: Vec<(Summing, Option<String>)>,
    /// The trailing headers, which can contain the remaining expected values.
    trailer: Option<Trailers>,
    /// The value of `x-amz-trailer`, which names the checksums that must follow the content.
    promised: String,
}

impl Announced {
    pub(crate) fn new(headers: &HeaderMap, trailer: Option<Trailers>) -> Self {
        let mut checksums: Vec<(Summing, Option<String>)> = Vec::new();
        // Some clients name the algorithm in one header and send its value in another. Compute each algorithm only
        // once.
        let mut add = |algorithm: &str, value: Option<String>| {
            let is_known = |(known, _): &&mut (Summing, _)| known.algorithm().eq_ignore_ascii_case(algorithm);
            match checksums.iter_mut().find(is_known) {
                Some((_, known)) => *known = known.take().or(value),
                None => checksums.extend(Summing::new(algorithm).map(|summing| (summing, value))),
            }
        };
        for StoredChecksum { algorithm, value } in checksums_in(headers) {
            add(&algorithm, Some(value));
        }
        for name in ["x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm"] {
            add(&text_of(headers, name).unwrap_or_default(), None);
        }
        let behind = text_of(headers, "x-amz-trailer").unwrap_or_default();
        for algorithm in behind.split(',').filter_map(algorithm_of) {
            add(algorithm, None);
        }
        // The body is already checked against this hash, so do not hash it a second time.
        if let Some((summing, _)) = checksums.iter_mut().find(|(it, _)| it.algorithm() == "SHA256")
            && let Some(known) = text_of(headers, SHA256).and_then(|hash| Summing::of_known_sha256(&hash))
        {
            *summing = known;
        }
        Self {
            md5: text_of(headers, "content-md5")
                .or_else(|| headers.contains_key("content-md5").then(String::new)),
            checksums,
            trailer,
            promised: behind,
        }
    }

    /// Drops all checksums except `Content-MD5`. This is for requests whose other checksums describe the object instead
    /// of the request body.
    pub(crate) fn only_md5(self) -> Self {
        Self {
            checksums: Vec::new(),
            ..self
        }
    }

    /// Verifies the checksums of a body that is completely in memory, such as an XML document.
    pub(crate) fn verify_whole(mut self, body: &[u8]) -> S3Result<()> {
        self.add(body);
        self.verify(&hex(&Md5::digest(body))).map(drop)
    }

    fn add(&mut self, bytes: &[u8]) {
        for (summing, _) in &mut self.checksums {
            summing.add(bytes);
        }
    }

    /// Compares the checksums of the received content with the values that the client sent. Returns the checksum to
    /// store with the object.
    fn verify(self, arrived_md5: &str) -> S3Result<Option<StoredChecksum>> {
        let Announced {
            md5,
            checksums,
            trailer,
            promised,
        } = self;
        if let Some(md5) = md5 {
            let digest = BASE64_STANDARD.decode(&md5).unwrap_or_default();
            if digest.len() != 16 {
                return Err(s3_error!(InvalidDigest, "Content-MD5 is not valid: {md5}"));
            }
            if hex(&digest) != arrived_md5 {
                let why = "the content has another MD5 than Content-MD5 says";
                return Err(error(S3ErrorCode::BadDigest, why));
            }
        }
        let behind = |algorithm: &str| {
            trailer.as_ref()?(&format!("x-amz-checksum-{}", algorithm.to_ascii_lowercase()))
        };
        let mut kept = None;
        for (summing, sent) in checksums {
            let sent = sent.or_else(|| behind(summing.algorithm()));
            let checksum = summing.end();
            let StoredChecksum { algorithm, value } = &checksum;
            let is_promised = promised
                .split(',')
                .filter_map(algorithm_of)
                .any(|it| it.eq_ignore_ascii_case(algorithm));
            if is_promised && sent.is_none() {
                return Err(s3_error!(
                    IncompleteBody,
                    "the {algorithm} that x-amz-trailer announces is missing"
                ));
            }
            if let Some(sent) = sent.filter(|sent| sent != value) {
                return Err(s3_error!(
                    BadDigest,
                    "the content has the {algorithm} {value}, not {sent}"
                ));
            }
            kept = Some(checksum);
        }
        Ok(kept)
    }
}

/// Reads the rest of a body, and appends it to the bytes already in `whole`. Returns `None` if the total exceeds `most`
/// bytes. Only a body that is as small as the buffer of a connection may come without `memory`.
///
/// # Errors
/// Fails with `RequestTimeout` if the client sends less than `PROGRESS` bytes within `stall`, and with `SlowDown` if
/// there is no memory for the body.
pub(crate) async fn whole_body(
    body: &mut StreamingBlob,
    mut whole: Vec<u8>,
    most: usize,
    stall: Duration,
    mut memory: Option<&mut BodyMemory<'_>>,
) -> S3Result<Option<Vec<u8>>> {
    let late = |_| {
        s3_error!(
            RequestTimeout,
            "less than {PROGRESS} bytes of the body arrived in {stall:?}"
        )
    };
    let mut due = whole.len() + PROGRESS;
    let mut until = Instant::now() + stall;
    while let Some(bytes) = timeout_at(until, body.next()).await.map_err(late)? {
        let bytes = bytes.map_err(|failure| of_body(&failure))?;
        if whole.len() + bytes.len() > most {
            return Ok(None);
        }
        if let Some(memory) = &mut memory {
            let began = Instant::now();
            memory.make_room(&mut whole, bytes.len()).await?;
            // The wait for memory is not the client's delay.
            until += began.elapsed();
        }
        whole.extend_from_slice(&bytes);
        if whole.len() >= due {
            (due, until) = (whole.len() + PROGRESS, Instant::now() + stall);
        }
    }
    Ok(Some(whole))
}

/// Returns the length of the content without any transfer encoding. `announced` is the `Content-Length` header, which
/// clients omit when they send the content in chunks.
fn length_of(announced: Option<i64>, content: Option<&StreamingBlob>) -> Option<u64> {
    let of_chunks = || content.map_or(Some(0), |content| content.remaining_length().exact());
    match announced {
        Some(length) => u64::try_from(length).ok(),
        None => of_chunks().map(|length| length as u64),
    }
}

fn too_large() -> S3Error {
    s3_error!(
        EntityTooLarge,
        "one request can have {MAX_PUT} bytes of content: use more parts"
    )
}

/// The number of bytes that a client must send to reset the stall timeout.
const PROGRESS: usize = 64 << 10;

/// The stream of content that a client uploads. The stream fails when the client makes no progress for `stall`.
pub(crate) struct Arriving {
    blob: StreamingBlob,
    /// The length that the client has announced, in bytes. `total` counts the bytes received so far.
    size: Option<u64>,
    total: u64,
    announced: Announced,
    stall: Duration,
    /// The bytes received since the stall timeout was last reset. `waited` is the time spent waiting for those bytes.
    arrived: usize,
    waited: Duration,
    /// The start of the current wait for the client, and the timer for the rest of the stall timeout.
    waiting: Option<(Instant, Pin<Box<Sleep>>)>,
}

impl Arriving {
    /// Wraps the body of an upload. `length` is the value of the `Content-Length` header.
    ///
    /// # Errors
    /// Fails with `EntityTooLarge` if the announced length exceeds `MAX_PUT`.
    pub(crate) fn new(
        call: &Call,
        blob: Option<StreamingBlob>,
        length: Option<i64>,
        headers: &HeaderMap,
    ) -> S3Result<Self> {
        let size = length_of(length, blob.as_ref());
        if size > Some(MAX_PUT) {
            return Err(too_large());
        }
        Ok(Self {
            blob: blob.unwrap_or_else(|| Body::empty().into()),
            size,
            total: 0,
            announced: Announced::new(headers, call.trailers.clone()),
            stall: call.settings.stall,
            arrived: 0,
            waited: Duration::ZERO,
            waiting: None,
        })
    }

    /// Polls the stall timeout while no content arrives. Returns `Ready` when the client has been too slow.
    fn poll_too_slow(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let left = self.stall.saturating_sub(self.waited);
        let (_, timer) = self
            .waiting
            .get_or_insert_with(|| (Instant::now(), Box::pin(sleep(left))));
        std::task::ready!(timer.as_mut().poll(context));
        self.stop_waiting();
        Poll::Ready(())
    }

    fn stop_waiting(&mut self) {
        if let Some((since, _)) = self.waiting.take() {
            self.waited += since.elapsed();
        }
    }
}

impl UploadBody for Arriving {
    type Error = Failed;

    fn size(&self) -> Option<u64> {
        self.size
    }

    fn needs_md5(&self) -> bool {
        self.announced.md5.is_some()
    }

    fn verify(self, actual_md5: &str) -> Result<Option<StoredChecksum>, Failed> {
        self.announced.verify(actual_md5).map_err(Failed)
    }
}

impl Stream for Arriving {
    type Item = Result<Bytes, Failed>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Poll::Ready(next) = Pin::new(&mut self.blob).poll_next(context) else {
            std::task::ready!(self.poll_too_slow(context));
            let why = format!(
                "only {} bytes of content arrived in {:.0?}",
                self.arrived, self.waited
            );
            return Poll::Ready(Some(Err(Failed(error(S3ErrorCode::RequestTimeout, why)))));
        };
        self.stop_waiting();
        if let Some(Ok(bytes)) = &next {
            self.total += bytes.len() as u64;
            if self.total > MAX_PUT {
                return Poll::Ready(Some(Err(Failed(too_large()))));
            }
            self.announced.add(bytes);
            self.arrived += bytes.len();
            if self.arrived >= PROGRESS {
                (self.arrived, self.waited) = (0, Duration::ZERO);
            }
        }
        Poll::Ready(next.map(|bytes| bytes.map_err(|failure| Failed(of_body(&failure)))))
    }
}

/// Converts an error from reading a request body into an S3 error.
pub(crate) fn of_body(failure: &StdError) -> S3Error {
    s3_error!(IncompleteBody, "the content cannot be read: {failure}")
}
