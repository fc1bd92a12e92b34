//! Reads the content of one version from the source, and checks it against the source's ETag or checksum.
//!
//! Invariant: the store commits a version only after [`Checked::verify`] has accepted all its bytes.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderValue, header};
use md5::{Digest, Md5};
use minfs_backup::remote::Response;
use minfs_client::files::Files;
use minfs_security::hex;

use super::report::{EtagMeaning, ImportError, Result};
use super::source::{Address, BREAKS, Source, SourceVersion, etag_in, length_of};
use crate::handlers::checksums::checksums_in;
use crate::handlers::fields::text_of;
use crate::store::attributes::MAX_PARTS;
use crate::store::changes::write::UploadBody;
use crate::store::checksums::{StoredChecksum, Summing};

/// The number of parts whose sizes are asked for at once.
const PARTS_AT_ONCE: usize = 8;

/// The values of `Content-Encoding` that a server may decode, unless the request accepts them.
const ENCODINGS: [&str; 3] = ["gzip", "br", "zstd"];

/// One version at the source, and the way to it.
#[derive(Clone, Copy)]
pub(super) struct Download<'a> {
    pub(super) source: &'a Source,
    pub(super) limiter: &'a Files,
    pub(super) address: &'a Address,
    pub(super) version: &'a SourceVersion,
}

impl<'a> Download<'a> {
    /// Fails unless `headers` are those of the version that was listed.
    pub(super) fn check_same(self, headers: &HeaderMap) -> Result<()> {
        let listed = self.version.etag.as_ref().filter(|etag| !etag.is_empty());
        match (listed, etag_in(headers)) {
            (Some(listed), Some(found)) if *listed != found && self.version.size > 0 => {
                Err(ImportError::Changed)
            }
            _ => Ok(()),
        }
    }

    async fn request(self, offset: u64, encoding: Option<&'static str>) -> Result<Response> {
        let mut headers = HeaderMap::new();
        headers.extend(encoding.map(|name| (header::ACCEPT_ENCODING, HeaderValue::from_static(name))));
        headers.insert("x-amz-checksum-mode", HeaderValue::from_static("ENABLED"));
        if offset > 0 {
            headers.extend(
                format!("bytes={offset}-")
                    .parse()
                    .map(|range| (header::RANGE, range)),
            );
        }
        let response = self.source.remote.get(self.address.as_str(), &headers).await?;
        self.check_same(response.headers())?;
        let range = text_of(response.headers(), "content-range").unwrap_or_default();
        if offset > 0 && !range.starts_with(&format!("bytes {offset}-")) {
            return Err(ImportError::Changed);
        }
        Ok(response)
    }

    /// Asks for the bytes as they are stored. Also returns the encoding that the request had to accept for that.
    ///
    /// R2 and Google Cloud Storage decompress an object unless the request accepts its encoding. But a proxy may
    /// compress any object if the request accepts that. The listed size shows which answer has the stored bytes.
    async fn request_stored(self) -> Result<(Response, Option<&'static str>)> {
        let has_size = |response: &Response| length_of(response.headers()) == Some(self.version.size);
        let plain = self.request(0, None).await?;
        if has_size(&plain) {
            return Ok((plain, None));
        }
        for encoding in ENCODINGS {
            let encoded = self.request(0, Some(encoding)).await?;
            if has_size(&encoded) {
                return Ok((encoded, Some(encoding)));
            }
        }
        Ok((plain, None))
    }

    /// Returns the headers and the content. If the connection breaks, the stream asks for the rest.
    pub(super) async fn open(self) -> Result<(HeaderMap, BoxStream<'a, Result<Bytes>>)> {
        let (response, encoding) = self.request_stored().await?;
        let (head, body) = response.into_parts();
        let content = stream::try_unfold((body.bytes_stream(), 0), move |(mut body, offset)| async move {
            for _ in 0..BREAKS {
                match body.next().await {
                    Some(Ok(piece)) => {
                        let length = piece.len() as u64;
                        self.limiter.wait_for_rate(length).await;
                        return Ok(Some((piece, (body, offset + length))));
                    }
                    _ if offset >= self.version.size => return Ok(None),
                    _ => body = self.request(offset, encoding).await?.into_body().bytes_stream(),
                }
            }
            Err(ImportError::Refused(format!(
                "the source stops sending it after {offset} bytes"
            )))
        });
        Ok((head.headers, content.boxed()))
    }

    /// Reads the content, and returns its MD5.
    pub(super) async fn md5(self) -> Result<String> {
        let (_, mut content) = self.open().await?;
        let mut md5 = Md5::new();
        while let Some(piece) = content.try_next().await? {
            md5.update(&piece);
        }
        Ok(hex(&md5.finalize()))
    }

    /// Returns the sizes of the parts of a multipart upload. The list is empty if the source does not tell them.
    pub(super) async fn part_sizes(self) -> Result<Vec<u64>> {
        let count = self
            .version
            .etag
            .as_ref()
            .and_then(|etag| etag.split_once('-')?.1.parse().ok());
        let Some(count @ 1..=MAX_PARTS) = count else {
            return Ok(Vec::new());
        };
        let sizes = stream::iter(1..=count).map(move |number| async move {
            let headers = self
                .source
                .head(&self.address.with("partNumber", &number.to_string()))
                .await?;
            self.check_same(&headers)?;
            Ok::<_, ImportError>(length_of(&headers).unwrap_or(0))
        });
        match sizes.buffered(PARTS_AT_ONCE).try_collect::<Vec<_>>().await {
            Ok(sizes) if sizes.iter().copied().try_fold(0, u64::checked_add) == Some(self.version.size) => {
                Ok(sizes)
            }
            Err(error) if !matches!(error.status(), Some(400 | 404 | 405 | 416 | 501)) => Err(error),
            Ok(_) | Err(_) => Ok(Vec::new()),
        }
    }
}

/// Computes the ETag of a multipart upload: the MD5 of the parts' MD5s.
struct PartsHash {
    /// The bytes that each part still lacks, with the last part first.
    left: Vec<u64>,
    part: Md5,
    all: Md5,
}

impl PartsHash {
    fn add(&mut self, mut data: &[u8]) {
        while let Some(left) = self.left.last_mut() {
            let (taken, rest) = data.split_at(data.len().min(usize::try_from(*left).unwrap_or(usize::MAX)));
            self.part.update(taken);
            *left -= taken.len() as u64;
            if *left > 0 {
                return;
            }
            self.all.update(std::mem::take(&mut self.part).finalize());
            self.left.pop();
            data = rest;
        }
    }

    fn end(mut self) -> String {
        self.add(&[]);
        hex(&self.all.finalize())
    }
}

/// Returns whether `text` has the form of an MD5.
pub(super) fn looks_like_md5(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns what the `headers` of a version say about its ETag.
pub(super) fn etag_meaning(source: &Source, version: &SourceVersion, headers: &HeaderMap) -> EtagMeaning {
    let has = |name: &str, value: &str| headers.get(name).is_some_and(|found| found == value);
    let is_sse_s3 = has("x-amz-server-side-encryption", "AES256");
    let is_kms = headers.contains_key("x-amz-server-side-encryption") && !is_sse_s3;
    let is_directory_bucket = has("x-amz-storage-class", "EXPRESS_ONEZONE");
    let is_multipart = version.etag.as_ref().is_some_and(|etag| etag.contains('-'));
    if is_kms || is_directory_bucket || is_sse_s3 && source.is_minio() {
        // MinIO can derive the ETag from the encrypted bytes.
        EtagMeaning::Opaque
    } else if has("server", "AmazonS3") || is_sse_s3 && !is_multipart {
        EtagMeaning::Digest
    } else if is_multipart {
        // Servers, MinFS among them, give this form to the objects whose MD5 they do not know.
        EtagMeaning::Unknown
    } else {
        EtagMeaning::AsInBucket
    }
}

/// What the content is compared with.
enum Proof {
    Checksum(Summing, StoredChecksum),
    Parts(Box<PartsHash>),
    Md5,
    Nothing,
}

/// The content of a version, as the store takes it.
pub(super) struct Checked<'a> {
    content: BoxStream<'a, Result<Bytes>>,
    size: u64,
    /// The ETag without the number of parts.
    digest: &'a str,
    proof: Proof,
    meaning: EtagMeaning,
    /// The MD5 of an earlier read. Content that has it again is accepted, although it does not match its ETag.
    pub(super) earlier_md5: Option<&'a str>,
    is_proven: &'a AtomicBool,
}

impl<'a> Checked<'a> {
    /// `is_proven` is set once the content has matched.
    pub(super) fn new(
        version: &'a SourceVersion,
        headers: &HeaderMap,
        parts: &[u64],
        meaning: EtagMeaning,
        content: BoxStream<'a, Result<Bytes>>,
        is_proven: &'a AtomicBool,
    ) -> Self {
        let etag = version.etag.as_deref().unwrap_or_default();
        let digest = etag.split('-').next().unwrap_or_default();
        let is_md5 = looks_like_md5(digest);
        let is_composite = text_of(headers, "x-amz-checksum-type").is_some_and(|kind| kind == "COMPOSITE");
        let checksum = checksums_in(headers)
            .pop()
            .filter(|checksum| !is_composite && !checksum.is_composite());
        let proof = match checksum.and_then(|checksum| Some((Summing::new(&checksum.algorithm)?, checksum))) {
            Some((summing, checksum)) => Proof::Checksum(summing, checksum),
            None if is_md5 && digest == etag => Proof::Md5,
            None if is_md5 && !parts.is_empty() => {
                let left = parts.iter().rev().copied().collect();
                Proof::Parts(Box::new(PartsHash {
                    left,
                    part: Md5::new(),
                    all: Md5::new(),
                }))
            }
            None => Proof::Nothing,
        };
        Checked {
            content,
            size: version.size,
            digest,
            proof,
            meaning,
            earlier_md5: None,
            is_proven,
        }
    }
}

impl Stream for Checked<'_> {
    type Item = Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = std::task::ready!(self.content.poll_next_unpin(context));
        match (&next, &mut self.proof) {
            (Some(Ok(piece)), Proof::Checksum(summing, _)) => summing.add(piece),
            (Some(Ok(piece)), Proof::Parts(hash)) => hash.add(piece),
            _ => (),
        }
        Poll::Ready(next)
    }
}

impl UploadBody for Checked<'_> {
    type Error = ImportError;

    fn size(&self) -> Option<u64> {
        Some(self.size)
    }

    fn needs_md5(&self) -> bool {
        true
    }

    fn verify(self, md5: &str) -> Result<Option<StoredChecksum>> {
        let matches = match self.proof {
            _ if self.size == 0 => true,
            Proof::Nothing => return Ok(None),
            Proof::Md5 => self.digest.eq_ignore_ascii_case(md5),
            Proof::Parts(hash) => self.digest.eq_ignore_ascii_case(&hash.end()),
            Proof::Checksum(summing, expected) => {
                if summing.end() != expected {
                    return Err(ImportError::OtherChecksum);
                }
                true
            }
        };
        let is_accepted = matches || self.meaning == EtagMeaning::Opaque || self.earlier_md5 == Some(md5);
        if !is_accepted {
            return Err(ImportError::OtherEtag {
                md5: md5.to_owned(),
                meaning: self.meaning,
            });
        }
        self.is_proven.store(matches, Ordering::Relaxed);
        Ok(None)
    }
}
