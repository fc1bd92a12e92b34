//! Makes an object of the parts of an upload, without moving them.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest, Md5};
use minfs_client::proto::v1::{Compose, FilePart, Part as PartOfFile, Target, part};
use minfs_client::{AttributeChange, Error, Node, Operation};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::attributes::{Attributes, Copied, OfContent, etag_of};
use crate::checksums::{StoredChecksum, checksum_of};
use crate::copy::now_ms;
use crate::errors::{of_client, of_transfer};
use crate::gateway::{Session, Versioning};
use crate::host::url_of;
use crate::multipart::{Upload, part_number};
use crate::place::{TRIES, Way};
use crate::read::{Conditions, Find, Object};
use crate::versions::new_id;
use crate::write::condition_of;

/// The parts that are joined in one step. More parts are joined to a few files first.
const JOINED_AT_ONCE: usize = 1000;

/// The most bytes of the parts' checksums that are kept with an object: about 700 of CRC32. They are read with each HEAD.
const MAX_PART_CHECKSUMS: usize = 8 << 10;

/// A part that the client wants in the object.
struct Chosen {
    name: String,
    size: u64,
    crc32c: Option<u32>,
    etag: String,
    content: Option<OfContent>,
}

/// The parts that the client names, in order.
fn chosen(wanted: CompletedMultipartUpload, parts: &BTreeMap<i32, Node>) -> S3Result<Vec<Chosen>> {
    let (mut chosen, mut last) = (Vec::new(), 0);
    for part in wanted.parts.unwrap_or_default() {
        let number = part.part_number.unwrap_or(0);
        if number <= last {
            return Err(s3_error!(
                InvalidPartOrder,
                "the parts are not in ascending order"
            ));
        }
        last = number;
        let missing = || s3_error!(InvalidPart, "part {number} does not exist, or has another ETag");
        let node = parts.get(&number).ok_or_else(missing)?;
        let attributes = Attributes::of(node);
        let etag = etag_of(node, &attributes);
        if part.e_tag.as_ref().is_some_and(|wanted| wanted.value() != etag) {
            return Err(missing());
        }
        let stored = attributes
            .content
            .as_ref()
            .and_then(|content| content.checksum.as_ref());
        let sent = [
            ("CRC32", part.checksum_crc32),
            ("CRC32C", part.checksum_crc32c),
            ("CRC64NVME", part.checksum_crc64nvme),
            ("SHA1", part.checksum_sha1),
            ("SHA256", part.checksum_sha256),
        ];
        for (algorithm, sent) in sent {
            let differs = stored.is_some_and(|stored| {
                stored.algorithm == algorithm && sent.as_ref().is_some_and(|sent| *sent != stored.value)
            });
            if differs {
                return Err(s3_error!(InvalidPart, "part {number} has another {algorithm}"));
            }
        }
        chosen.push(Chosen {
            name: part_number(number)?,
            size: node.size,
            crc32c: node.crc32c,
            etag,
            content: attributes.content,
        });
    }
    match chosen.is_empty() {
        true => Err(s3_error!(MalformedXML, "the request names no parts")),
        false => Ok(chosen),
    }
}

fn bytes_of_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2);
    let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    digits.map(byte).collect()
}

/// The MD5 of the MD5s of all parts, and their number.
fn etag_of_parts(parts: &[Chosen]) -> String {
    let mut md5 = Md5::new();
    for part in parts {
        match bytes_of_hex(&part.etag) {
            Some(digest) => md5.update(digest),
            None => md5.update(part.etag.as_bytes()),
        }
    }
    let digest: String = md5.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{digest}-{}", parts.len())
}

/// The CRC-32C of the whole object, if those of the parts tell it.
fn crc32c_of_parts(parts: &[Chosen]) -> Option<u32> {
    let mut parts = parts.iter().filter(|part| part.size > 0).peekable();
    if let Some(copied) = parts
        .peek()?
        .content
        .as_ref()
        .and_then(|content| content.copied.clone())
    {
        return whole_copy(&copied, parts);
    }
    let mut whole = 0;
    for part in parts {
        let length = usize::try_from(part.size).ok()?;
        whole = crc32c::crc32c_combine(whole, part.crc32c?, length);
    }
    Some(whole)
}

/// All pieces of one object in their order have its checksum.
fn whole_copy<'p>(first: &Copied, parts: impl Iterator<Item = &'p Chosen>) -> Option<u32> {
    let mut end = 0;
    for part in parts {
        let copied = part.content.as_ref()?.copied.as_ref()?;
        let follows = (copied.inode, copied.size, copied.offset) == (first.inode, first.size, end);
        end = follows.then_some(end + part.size)?;
    }
    first.crc32c.filter(|_| end == first.size)
}

/// The checksums of the parts. Empty if a part has none of this algorithm, or if they have more than [`MAX_PART_CHECKSUMS`]
/// bytes together.
fn part_checksums(parts: &[Chosen], algorithm: &str) -> Vec<String> {
    let stored = parts.iter().map(|part| {
        let checksum = part.content.as_ref()?.checksum.as_ref()?;
        (checksum.algorithm == algorithm).then(|| checksum.value.clone())
    });
    let all: Option<Vec<String>> = stored.collect();
    all.filter(|all| all.iter().map(String::len).sum::<usize>() <= MAX_PART_CHECKSUMS)
        .unwrap_or_default()
}

/// The checksum of the object from those of its parts.
fn checksum_of_parts(upload: &Upload, parts: &[Chosen]) -> Option<StoredChecksum> {
    let stored = |part: &Chosen| part.content.as_ref()?.checksum.clone();
    let algorithm = match &upload.algorithm {
        Some(algorithm) => algorithm.clone(),
        None => stored(parts.first()?)?.algorithm,
    };
    let values: Option<Vec<Vec<u8>>> = parts
        .iter()
        .map(|part| {
            let checksum = stored(part).filter(|checksum| checksum.algorithm == algorithm)?;
            BASE64_STANDARD.decode(checksum.value).ok()
        })
        .collect();
    let values = values?;
    let is_whole = match upload.checksum_type.as_deref() {
        Some(wanted) => wanted == ChecksumType::FULL_OBJECT,
        None => algorithm == "CRC64NVME",
    };
    let value = match is_whole {
        true => {
            let (kind, length) = match algorithm.as_str() {
                "CRC32" => (crc_fast::CrcAlgorithm::Crc32IsoHdlc, 4),
                "CRC32C" => (crc_fast::CrcAlgorithm::Crc32Iscsi, 4),
                "CRC64NVME" => (crc_fast::CrcAlgorithm::Crc64Nvme, 8),
                _ => return None,
            };
            let number = |bytes: &[u8]| {
                bytes
                    .iter()
                    .fold(0, |number, byte| number << 8 | u64::from(*byte))
            };
            let mut whole = number(&values[0]);
            for (value, part) in values.iter().zip(parts).skip(1) {
                whole = crc_fast::checksum_combine(kind, whole, number(value), part.size);
            }
            BASE64_STANDARD.encode(&whole.to_be_bytes()[8 - length..])
        }
        false => {
            let whole = checksum_of(&algorithm, &values.concat())?;
            format!("{}-{}", whole.value, parts.len())
        }
    };
    Some(StoredChecksum { algorithm, value })
}

/// Parts that follow each other and have the same size, as one entry.
fn sizes_of(parts: &[Chosen]) -> Vec<(u32, u64)> {
    let mut sizes: Vec<(u32, u64)> = Vec::new();
    for part in parts {
        match sizes.last_mut() {
            Some((count, size)) if *size == part.size => *count += 1,
            _ => sizes.push((1, part.size)),
        }
    }
    sizes
}

/// A whole file as a part of another one.
fn whole_file(directory: u64, name: &str) -> PartOfFile {
    let file = FilePart {
        file: Some(Target {
            directory,
            path: name.to_owned(),
        }),
        ..FilePart::default()
    };
    PartOfFile {
        part: Some(part::Part::File(file)),
    }
}

impl Session {
    /// The parts as parts of one file. Many are joined to a few files first, because a request can have only so many.
    async fn joined(&self, directory: u64, parts: &[Chosen]) -> S3Result<Vec<PartOfFile>> {
        let whole = |part: &Chosen| whole_file(directory, &part.name);
        if parts.len() <= JOINED_AT_ONCE {
            return Ok(parts.iter().map(whole).collect());
        }
        let mut joined = Vec::new();
        for (index, some) in parts.chunks(JOINED_AT_ONCE).enumerate() {
            let name = format!("joined-{index}");
            let target = Target {
                directory,
                path: name.clone(),
            };
            let compose = Compose {
                parts: some.iter().map(whole).collect(),
                ..Compose::default()
            };
            self.client().compose(target, compose).await.map_err(of_client)?;
            joined.push(whole_file(directory, &name));
        }
        Ok(joined)
    }

    pub(crate) async fn complete_multipart_upload(
        &self,
        request: S3Request<CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
        let input = request.input;
        let (bucket, key, id) = (
            input.bucket.as_str(),
            input.key.as_str(),
            input.upload_id.as_str(),
        );
        let answer = |object: &Object, versioning| CompleteMultipartUploadOutput {
            bucket: Some(bucket.to_owned()),
            key: Some(key.to_owned()),
            location: url_of(&request.headers, &self.gateway, bucket, key),
            ..completed(object, versioning)
        };
        let versioning = self.bucket(bucket).await?.versioning;
        let (path, node, upload) = match self.upload(bucket, key, id).await {
            Ok(found) => found,
            Err(failure) => match self.find(bucket, key, Find::Attributes).await? {
                // The answer to the first request may have been lost.
                Some(object) if object.attributes.upload() == Some(id) => {
                    return Ok(S3Response::new(answer(&object, versioning)));
                }
                _ => return Err(failure),
            },
        };
        let condition = condition_of(
            self,
            (bucket, key),
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
        )
        .await?;
        let parts = chosen(
            input.multipart_upload.unwrap_or_default(),
            &self.parts(&path).await?,
        )?;
        let size = parts.iter().map(|part| part.size).sum();
        if input
            .mpu_object_size
            .is_some_and(|wanted| u64::try_from(wanted) != Ok(size))
        {
            return Err(s3_error!(InvalidRequest, "the parts have {size} bytes together"));
        }
        let checksum = checksum_of_parts(&upload, &parts);
        let sent = [
            ("CRC32", input.checksum_crc32),
            ("CRC32C", input.checksum_crc32c),
            ("CRC64NVME", input.checksum_crc64nvme),
            ("SHA1", input.checksum_sha1),
            ("SHA256", input.checksum_sha256),
        ];
        for (algorithm, sent) in sent {
            let stored = checksum.as_ref().filter(|stored| stored.algorithm == algorithm);
            if let (Some(sent), Some(stored)) = (sent, stored)
                && sent.split('-').next() != stored.value.split('-').next()
            {
                return Err(s3_error!(
                    BadDigest,
                    "the object has the {algorithm} {}, not {sent}",
                    stored.value
                ));
            }
        }
        let (crc32c, mtime_ms) = (crc32c_of_parts(&parts), now_ms());
        let attributes = Attributes {
            version: (versioning == Versioning::Enabled).then(new_id),
            content: Some(OfContent {
                size,
                crc32c,
                mtime_ms: Some(mtime_ms),
                etag: Some(etag_of_parts(&parts)),
                part_checksums: checksum
                    .as_ref()
                    .map_or_else(Vec::new, |checksum| part_checksums(&parts, &checksum.algorithm)),
                checksum,
                parts: sizes_of(&parts),
                upload: Some(id.to_owned()),
                copied: None,
            }),
            ..upload.attributes
        };
        let whole = Compose {
            parts: self.joined(node.inode, &parts).await?,
            crc32c,
            attributes: Some(AttributeChange {
                mtime_ms: Some(mtime_ms),
                ..attributes.change()
            }),
            condition,
            ..Compose::default()
        };
        self.join(bucket, key, &path, whole).await?;
        let object = Object {
            node: Node {
                size,
                crc32c,
                mtime_ms,
                ..Node::default()
            },
            attributes,
            path,
            opened: None,
            files: self.files.as_ref().clone(),
        };
        Ok(S3Response::new(answer(&object, versioning)))
    }

    /// Makes the object, and removes the upload, in one step.
    async fn join(&self, bucket: &str, key: &str, upload: &str, whole: Compose) -> S3Result<()> {
        let (condition, removal) = (whole.condition, self.removal_of(upload).await?);
        let mut path = self.path(bucket, key);
        for _ in 0..TRIES {
            let compose = Operation::Compose(Compose {
                target: Some(path.as_str().into()),
                ..whole.clone()
            });
            let steps = vec![compose, removal.clone()];
            let failure = match self.client().change_all(steps).await {
                Ok(_) => {
                    self.remove_empty_directories(bucket, &[upload.to_owned()]).await;
                    return Ok(());
                }
                Err(failure) => failure,
            };
            if !matches!(failure, Error::NotFound(_) | Error::FailedPrecondition(_)) {
                return Err(self.unfinished(&path, failure, condition).await);
            }
            match self.make_way(bucket, &path).await? {
                Way::Made => (),
                Way::Path(other) => path = other,
                // Somebody else has made the directory that was missing.
                Way::Clear
                    if matches!(failure, Error::NotFound(_)) && self.client().stat(upload).await.is_ok() => {}
                Way::Clear => return Err(self.unfinished(&path, failure, condition).await),
            }
        }
        Err(s3_error!(
            ServiceUnavailable,
            "others change the same directories: {key}"
        ))
    }

    pub(crate) async fn upload_part_copy(
        &self,
        request: S3Request<UploadPartCopyInput>,
    ) -> S3Result<S3Response<UploadPartCopyOutput>> {
        let input = request.input;
        let (target, ..) = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let target = format!("{target}/{}", part_number(input.part_number)?);
        let conditions = Conditions {
            if_match: input.copy_source_if_match,
            if_none_match: input.copy_source_if_none_match,
            if_modified_since: input.copy_source_if_modified_since,
            if_unmodified_since: input.copy_source_if_unmodified_since,
        };
        let source = self.source(&input.copy_source, conditions, Find::Content).await?;
        let size = source.size();
        let range = match &input.copy_source_range {
            None => 0..size,
            Some(range) => {
                let invalid = || {
                    s3_error!(
                        InvalidArgument,
                        "not a range of the source, which has {size} bytes: {range}"
                    )
                };
                let parsed = Range::parse(range).map_err(|_| invalid())?;
                match parsed {
                    Range::Int {
                        first,
                        last: Some(last),
                    } if last < size => first..last + 1,
                    _ => return Err(invalid()),
                }
            }
        };
        let etag = match self.copy_blocks(&source, &range, &target).await? {
            Some(etag) => etag,
            None => self.copy_bytes(&source, range, &target).await?,
        };
        let (_, _, version) = crate::copy::source_of(&input.copy_source)?;
        Ok(S3Response::new(UploadPartCopyOutput {
            copy_part_result: Some(CopyPartResult {
                e_tag: Some(ETag::Strong(etag)),
                last_modified: Some(SystemTime::now().into()),
                ..CopyPartResult::default()
            }),
            copy_source_version_id: version.map(str::to_owned),
            ..UploadPartCopyOutput::default()
        }))
    }

    /// Gives a part whole blocks of another object. `None`: the range does not begin and end with blocks.
    async fn copy_blocks(
        &self,
        source: &Object,
        range: &std::ops::Range<u64>,
        target: &str,
    ) -> S3Result<Option<String>> {
        let blocks = source.opened.as_ref().map_or(&[][..], |opened| opened.blocks());
        let mut ends = blocks.iter().scan(0, |end, block| {
            *end += block.size;
            Some(*end)
        });
        let before = match range.start {
            0 => Some(0),
            start => ends.position(|end| end == start).map(|index| index + 1),
        };
        let count = ends.position(|end| end == range.end).map(|index| index + 1);
        let (Some(first), Some(count)) = (before, count) else {
            return Ok(None);
        };
        let node = &source.node;
        let about = format!("{}:{}:{range:?}", node.inode, node.version);
        let etag: String = Md5::digest(about)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let mtime_ms = now_ms();
        let attributes = Attributes {
            content: Some(OfContent {
                size: range.end - range.start,
                mtime_ms: Some(mtime_ms),
                etag: Some(etag.clone()),
                copied: Some(Copied {
                    inode: node.inode,
                    size: node.size,
                    crc32c: node.crc32c,
                    offset: range.start,
                }),
                ..OfContent::default()
            }),
            ..Attributes::default()
        };
        let piece = FilePart {
            file: Some(source.path.as_str().into()),
            at: source.files.client().moment().number(),
            first: first as u64,
            count: Some(count as u64),
        };
        let compose = Compose {
            parts: vec![PartOfFile {
                part: Some(part::Part::File(piece)),
            }],
            attributes: Some(AttributeChange {
                mtime_ms: Some(mtime_ms),
                ..attributes.change()
            }),
            ..Compose::default()
        };
        self.compose_of(source, target, compose)
            .await?
            .map_err(of_client)?;
        Ok(Some(etag))
    }

    /// Writes a part anew.
    async fn copy_bytes(
        &self,
        source: &Object,
        range: std::ops::Range<u64>,
        target: &str,
    ) -> S3Result<String> {
        // Blocks that were read wait for others that are written. So they have limits of their own.
        let _turn = self.gateway.copies.acquire().await;
        let size = range.end - range.start;
        let content = match &source.opened {
            Some(opened) => source.files.with_own_permits().stream(opened, range),
            None => futures::StreamExt::boxed(futures::stream::empty()),
        };
        let begun = self.files.begin(target, size).await.map_err(of_client)?;
        let written = self
            .files
            .write_stream(begun, content)
            .await
            .map_err(of_transfer)?;
        let attributes = Attributes::default().change();
        let finished = self.files.finish(target, &written, attributes, None).await;
        finished.map_err(of_client)?;
        Ok(written.md5().to_owned())
    }
}

fn completed(object: &Object, versioning: Versioning) -> CompleteMultipartUploadOutput {
    let checksum = object
        .attributes
        .content
        .as_ref()
        .and_then(|content| content.checksum.clone());
    let sums = checksum.map(StoredChecksum::into_dto).unwrap_or_default();
    CompleteMultipartUploadOutput {
        e_tag: Some(object.etag()),
        version_id: object.version_id(versioning),
        checksum_crc32: sums.checksum_crc32,
        checksum_crc32c: sums.checksum_crc32c,
        checksum_crc64nvme: sums.checksum_crc64nvme,
        checksum_sha1: sums.checksum_sha1,
        checksum_sha256: sums.checksum_sha256,
        checksum_type: sums.checksum_type,
        ..CompleteMultipartUploadOutput::default()
    }
}
