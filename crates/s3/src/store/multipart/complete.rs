//! Completes a multipart upload. The new object takes over the blocks of the parts, so no content is copied.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::FutureExt;
use md5::{Digest, Md5};
use minfs_client::proto::v1::{Compose, FilePart, Part as PartOfFile, Target, part};
use minfs_client::{AttributeChange, Error, Operation, Reason};
use minfs_security::{from_hex, hex};

use crate::store::attributes::{Copied, OfContent, key_hash, stored_at};
use crate::store::changes::write::{StoredObject, commit_as_expected, compose_with, condition_for_file};
use crate::store::checksums::{StoredChecksum, checksum_of};
use crate::store::clock::now_ms;
use crate::store::conditions::WritePrecondition;
use crate::store::directories;
use crate::store::error::{Result, StoreError};
use crate::store::lock::Lock;
use crate::store::multipart::uploads::{self, Part, Upload};
use crate::store::objects::{self, Find};
use crate::store::sealed::{self, CustomerKey};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// The maximum number of parts that the MetaServers join in one operation.
const JOINED_AT_ONCE: usize = 1000;

/// The maximum total size in bytes of the part checksums that are kept with an object: about 700 CRC32 values. The
/// limit is low because each HEAD request reads them.
const MAX_PART_CHECKSUMS: usize = 8 << 10;

/// The parameters of a `CompleteMultipartUpload` request.
pub(crate) struct Completion {
    pub(crate) parts: Vec<NamedPart>,
    /// The object size that the client expects, in bytes.
    pub(crate) size: Option<i64>,
    /// The checksum type that the client expects: `FULL_OBJECT` or `COMPOSITE`.
    pub(crate) checksum_type: Option<String>,
    pub(crate) checksums: Vec<StoredChecksum>,
    pub(crate) expected: WritePrecondition,
    pub(crate) customer_key: Option<CustomerKey>,
}

/// One part as the client lists it in `CompleteMultipartUpload`.
pub(crate) struct NamedPart {
    pub(crate) number: i32,
    pub(crate) etag: Option<String>,
    pub(crate) checksums: Vec<StoredChecksum>,
}

/// Returns the uploaded parts that the client lists, after checking their order, ETags and checksums.
fn chosen(wanted: &[NamedPart], parts: &BTreeMap<i32, Part>) -> Result<Vec<Part>> {
    let mut chosen = Vec::new();
    let mut last = 0;
    for part in wanted {
        let number = part.number;
        if number <= last {
            return Err(StoreError::InvalidPartOrder);
        }
        last = number;
        let missing =
            || StoreError::InvalidPart(format!("part {number} does not exist, or has another ETag"));
        let found = parts.get(&number).ok_or_else(missing)?;
        if part.etag.as_ref().is_some_and(|wanted| *wanted != found.etag) {
            return Err(missing());
        }
        let stored = found.checksum.as_ref();
        for StoredChecksum { algorithm, value } in &part.checksums {
            if stored.is_none_or(|stored| stored.algorithm != *algorithm || stored.value != *value) {
                return Err(StoreError::InvalidPart(format!(
                    "part {number} has no {algorithm}, or another one"
                )));
            }
        }
        chosen.push(found.clone());
    }
    if chosen.is_empty() {
        return Err(StoreError::Malformed("the request names no parts".to_owned()));
    }
    Ok(chosen)
}

/// Computes the ETag of a multipart object: the MD5 of the MD5s of all parts, followed by `-` and the number of parts.
fn etag_of_parts(parts: &[Part]) -> String {
    let mut md5 = Md5::new();
    for part in parts {
        match from_hex(&part.etag) {
            Some(digest) => md5.update(digest),
            None => md5.update(part.etag.as_bytes()),
        }
    }
    format!("{}-{}", hex(&md5.finalize()), parts.len())
}

/// Returns the CRC-32C of the whole object, if it can be derived from the parts.
fn crc32c_of_parts(parts: &[Part]) -> Option<u32> {
    let mut parts = parts.iter().filter(|part| part.stored_size > 0).peekable();
    if let Some(copied) = parts.peek()?.copied.clone() {
        return whole_copy(&copied, parts);
    }
    let mut whole = 0;
    for part in parts {
        let length = usize::try_from(part.stored_size).ok()?;
        whole = crc32c::crc32c_combine(whole, part.crc32c?, length);
    }
    Some(whole)
}

/// Returns the CRC-32C of the source object if the parts are consecutive ranges that together copy all of that object.
fn whole_copy<'p>(first: &Copied, parts: impl Iterator<Item = &'p Part>) -> Option<u32> {
    let mut end = 0u64;
    for part in parts {
        let copied = part.copied.as_ref()?;
        // Compare the source's checksum as well as its inode, because a file keeps its inode when a mount changes it.
        let follows = *copied
            == Copied {
                offset: end,
                ..*first
            };
        end = follows.then_some(end.checked_add(part.size)?)?;
    }
    first.crc32c.filter(|_| end == first.size)
}

/// Returns the checksums of the parts. The list is empty if any part lacks a checksum of `algorithm`, or if the
/// checksums together exceed [`MAX_PART_CHECKSUMS`] bytes.
fn part_checksums(parts: &[Part], algorithm: &str) -> Vec<String> {
    let stored = parts.iter().map(|part| {
        let checksum = part.checksum.as_ref()?;
        (checksum.algorithm == algorithm).then(|| checksum.value.clone())
    });
    let all: Option<Vec<String>> = stored.collect();
    all.filter(|all| all.iter().map(String::len).sum::<usize>() <= MAX_PART_CHECKSUMS)
        .unwrap_or_default()
}

/// Computes the checksum of the object from the checksums of its parts.
fn checksum_of_parts(upload: &Upload, checksum_type: Option<&str>, parts: &[Part]) -> Option<StoredChecksum> {
    let stored = |part: &Part| part.checksum.clone();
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
    let is_whole = match checksum_type {
        Some(wanted) => wanted == "FULL_OBJECT",
        None => algorithm == "CRC64NVME",
    };
    let value = if is_whole {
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
    } else {
        let whole = checksum_of(&algorithm, &values.concat())?;
        format!("{}-{}", whole.value, parts.len())
    };
    Some(StoredChecksum { algorithm, value })
}

/// Run-length encodes the part sizes: consecutive parts of equal size become one (count, size) entry.
fn sizes_of(parts: &[Part]) -> Vec<(u32, u64)> {
    let mut sizes: Vec<(u32, u64)> = Vec::new();
    for part in parts {
        match sizes.last_mut() {
            Some((count, size)) if *size == part.stored_size => *count += 1,
            _ => sizes.push((1, part.stored_size)),
        }
    }
    sizes
}

/// Returns a reference to a whole file, for use as one part of a `Compose` operation.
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

/// Joins the parts into a few intermediate files, and returns those files. They count against quotas in addition to the
/// parts.
async fn joined(session: &Session, directory: u64, parts: &[Part]) -> Result<Vec<PartOfFile>> {
    let whole = |part: &Part| whole_file(directory, &part.name);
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
        session.client().compose(target, compose).await?;
        joined.push(whole_file(directory, &name));
    }
    Ok(joined)
}

/// Completes the multipart upload `id`: validates the parts, and creates the object from them.
pub(crate) async fn complete(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    wanted: Completion,
) -> Result<StoredObject> {
    let versioning = session.bucket(bucket).await?.versioning;
    let (path, node, upload) = match uploads::upload(session, bucket, key, id).await {
        Ok(found) => found,
        Err(failure) => match objects::find(session, bucket, key, Find::Attributes).await? {
            // This upload has already created the object. So the request is a retry, whose first response may have been
            // lost.
            Some(object) if object.attributes.upload() == Some(id) => {
                let stored = stored_at(&object.node);
                return Ok(StoredObject {
                    version: object
                        .version_id(versioning)
                        .filter(|_| versioning == Versioning::Enabled),
                    ..completed(object.attributes.content.unwrap_or_default(), versioning, stored)
                });
            }
            _ => return Err(failure),
        },
    };
    let unlocked = upload.unlock(wanted.customer_key.as_ref())?;
    let names_checksums =
        !wanted.checksums.is_empty() || wanted.parts.iter().any(|part| !part.checksums.is_empty());
    if names_checksums {
        sealed::unlock(upload.sealed.as_ref(), wanted.customer_key.as_ref())?;
    }
    let parts = chosen(
        &wanted.parts,
        &uploads::parts(session, &path, unlocked.as_ref()).await?,
    )?;
    // Reject a part that is not encrypted like its upload. An older gateway or another program may have stored such a
    // part.
    let is_foreign = |part: &&Part| match (&upload.sealed, &part.sealed) {
        (Some(upload), Some(part)) => !upload.goes_with(part),
        (upload, part) => upload.is_some() != part.is_some(),
    };
    if let Some(part) = parts.iter().find(is_foreign) {
        let why = format!(
            "part {} is not encrypted like its upload (SSE-C)",
            part.name.trim_start_matches('0')
        );
        return Err(StoreError::InvalidPart(why));
    }
    // Use a blocking thread, because combining the checksums of thousands of parts is slow.
    let id_of_upload = id.to_owned();
    let described = move || {
        (
            content_of(&id_of_upload, &upload, &parts, &wanted),
            upload,
            parts,
            wanted,
        )
    };
    let died = |died: tokio::task::JoinError| StoreError::Contended(died.to_string());
    let (content, upload, parts, wanted) = tokio::task::spawn_blocking(described).await.map_err(died)?;
    let mut content = content?;
    let answer = content.clone();
    if let Some((unlocked, sealed)) = unlocked.as_ref().zip(answer.sealed.as_ref()) {
        content.seal(unlocked, sealed.size);
    }
    let condition = condition_for_file(session, (bucket, key), &wanted.expected).await?;
    let crc32c = content.crc32c;
    let mtime_ms = content.mtime_ms;
    let mut attributes = upload.attributes;
    attributes.set_content(Some(content));
    let whole = Compose {
        parts: parts
            .iter()
            .map(|part| whole_file(node.inode, &part.name))
            .collect(),
        crc32c,
        attributes: Some(AttributeChange {
            mtime_ms,
            ..attributes.change()
        }),
        ..Compose::default()
    };
    let mut lock = upload.lock;
    // Drop a retention that has already expired while the parts were being uploaded.
    lock.retention.take_if(|(_, until_ms)| *until_ms <= now_ms());
    let whole = &whole;
    let parts = &parts;
    let path = &path;
    let directory = node.inode;
    let commit = move |condition| {
        async move {
            let mut whole = Compose {
                condition,
                ..whole.clone()
            };
            match join(session, bucket, key, id, path, &whole, lock).await {
                Err(StoreError::Cluster(failure))
                    if parts.len() > JOINED_AT_ONCE && failure.reason() == Some(Reason::InvalidArgument) =>
                {
                    whole.parts = joined(session, directory, parts).await?;
                    join(session, bucket, key, id, path, &whole, lock).await
                }
                stored => stored,
            }
        }
        .boxed()
    };
    let stored = commit_as_expected(session, (bucket, key), &wanted.expected, condition, &commit).await?;
    Ok(completed(answer, versioning, stored))
}

/// Computes the size, ETag and checksums of the object that `parts` form. Fails if they differ from the values that the
/// client has sent.
fn content_of(id: &str, upload: &Upload, parts: &[Part], wanted: &Completion) -> Result<OfContent> {
    let size = parts.iter().map(|part| part.size).fold(0, u64::saturating_add);
    if wanted
        .size
        .is_some_and(|wanted| u64::try_from(wanted) != Ok(size))
    {
        return Err(StoreError::InvalidRequest(format!(
            "the parts have {size} bytes together"
        )));
    }
    let checksum_type = wanted
        .checksum_type
        .as_deref()
        .or(upload.checksum_type.as_deref());
    if let Some(begun) = upload
        .checksum_type
        .as_deref()
        .filter(|begun| Some(*begun) != checksum_type)
    {
        return Err(StoreError::BadDigest(format!(
            "the upload began with the checksum type {begun}"
        )));
    }
    let checksum = checksum_of_parts(upload, checksum_type, parts);
    let crc32c = crc32c_of_parts(parts);
    let known = [
        checksum.clone(),
        crc32c
            .filter(|_| upload.sealed.is_none())
            .map(StoredChecksum::of_crc32c),
    ];
    for StoredChecksum {
        algorithm,
        value: sent,
    } in &wanted.checksums
    {
        let Some(StoredChecksum { value, .. }) =
            known.iter().flatten().find(|known| known.algorithm == *algorithm)
        else {
            let why =
                format!("the {algorithm} of the object does not follow from the checksums of its parts");
            return Err(StoreError::InvalidRequest(why));
        };
        if sent.split('-').next() != value.split('-').next() {
            return Err(StoreError::BadDigest(format!(
                "the object has the {algorithm} {value}, not {sent}"
            )));
        }
    }
    Ok(OfContent {
        size: parts
            .iter()
            .map(|part| part.stored_size)
            .fold(0, u64::saturating_add),
        sealed: upload.sealed.as_ref().map(|sealed| sealed.with_size(size)),
        crc32c,
        mtime_ms: Some(now_ms()),
        etag: Some(etag_of_parts(parts)),
        completed_at: Some(key_hash(&upload.key)),
        part_checksums: checksum
            .as_ref()
            .map_or_else(Vec::new, |checksum| part_checksums(parts, &checksum.algorithm)),
        checksum,
        parts: sizes_of(parts),
        has_packed_parts: false,
        upload: Some(id.to_owned()),
        copied: None,
    })
}

fn completed(content: OfContent, versioning: Versioning, stored: u64) -> StoredObject {
    let etag = content.etag.unwrap_or_default();
    StoredObject {
        is_sealed: content.sealed.is_some(),
        ..StoredObject::new(etag, content.size, content.checksum, versioning, stored)
    }
}

/// Atomically creates the object and removes the upload, whose directory is `upload`. Returns the stamp of the object.
async fn join(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
    upload: &str,
    whole: &Compose,
    lock: Lock,
) -> Result<u64> {
    let removal = &uploads::removal_of(session, upload).await?;
    let compose = |path: String| async move {
        let compose = Operation::Compose(Compose {
            target: Some(path.as_str().into()),
            ..whole.clone()
        });
        let then = lock.operation(session, bucket, key);
        compose_with(session, vec![compose, removal.clone()], then).await
    };
    let stored = match directories::write_at(session, bucket, session.path(bucket, key), compose).await {
        // Another request has completed or aborted the upload.
        Err(StoreError::Cluster(Error::NotFound(_))) => return Err(StoreError::NoSuchUpload(id.to_owned())),
        written => written?.1,
    };
    directories::remove_empty_directories(session, bucket, &[upload.to_owned()]).await;
    Ok(stored)
}
