//! The handlers that create, list, complete and abort multipart uploads, and that upload and list their parts.

use std::collections::BTreeMap;

use minfs_client::Node;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::checksums::{checksum_fields, checksum_headers, checksums_in, checksums_of_part};
use crate::handlers::conditions::expected_by;
use crate::handlers::encryption::{encryption_headers, key_to_read, key_to_write};
use crate::handlers::fields::{Encoding, for_xml, key_of_marker, limit, no_content, owner, time_of_change};
use crate::handlers::objects::content::Arriving;
use crate::handlers::objects::properties::new_object;
use crate::store::multipart::complete::{self, Completion, NamedPart};
use crate::store::multipart::uploads::{self, Upload};
use crate::store::sealed::Unlocked;

pub(crate) async fn create_multipart_upload(
    authorizer: Authorizer,
    request: S3Request<CreateMultipartUploadInput>,
) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
    let input = request.input;
    let (call, attributes, lock) = new_object(
        &authorizer,
        &input.bucket,
        &input.key,
        &request.headers,
        input.metadata,
    )
    .await?;
    let key = key_to_write(&call, &input.bucket, &request.headers).await?;
    let upload = Upload {
        key: input.key.clone(),
        algorithm: input
            .checksum_algorithm
            .as_ref()
            .map(|name| name.as_str().to_ascii_uppercase()),
        checksum_type: input
            .checksum_type
            .as_ref()
            .map(|name| name.as_str().to_ascii_uppercase()),
        attributes,
        lock,
        sealed: key.as_ref().map(|key| Unlocked::new(key).sealed(0, None::<()>)),
    };
    let id = uploads::create_upload(&call.session, &input.bucket, &upload).await?;
    let headers = encryption_headers(&call, &input.bucket, key.as_ref()).await;
    let output = CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        key: Some(for_xml(input.key)),
        upload_id: Some(id),
        checksum_algorithm: input.checksum_algorithm,
        checksum_type: input.checksum_type,
        ..CreateMultipartUploadOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

pub(crate) async fn upload_part(
    call: &Call,
    request: S3Request<UploadPartInput>,
) -> S3Result<S3Response<UploadPartOutput>> {
    let input = request.input;
    let key = key_to_write(call, &input.bucket, &request.headers).await?;
    let content = Arriving::new(call, input.body, input.content_length, &request.headers)?;
    let part = uploads::NewPart {
        bucket: &input.bucket,
        key: &input.key,
        upload_id: &input.upload_id,
        number: input.part_number,
        customer_key: key.as_ref(),
    };
    let stored = uploads::put_part(&call.session, part, content).await;
    let stored = stored.map_err(|failed| failed.0)?;
    let output = UploadPartOutput {
        e_tag: Some(ETag::Strong(stored.etag)),
        ..UploadPartOutput::default()
    };
    let mut headers = checksum_headers(stored.checksum);
    headers.extend(encryption_headers(call, &input.bucket, key.as_ref()).await);
    Ok(S3Response::with_headers(output, headers))
}

pub(crate) async fn complete_multipart_upload(
    call: &Call,
    request: S3Request<CompleteMultipartUploadInput>,
) -> S3Result<S3Response<CompleteMultipartUploadOutput>> {
    let input = request.input;
    let parts = input.multipart_upload.and_then(|upload| upload.parts);
    let parts = parts.into_iter().flatten().map(|part| NamedPart {
        number: part.part_number.unwrap_or(0),
        checksums: checksums_of_part(&part),
        etag: part.e_tag.map(ETag::into_value),
    });
    let key = key_to_write(call, &input.bucket, &request.headers).await?;
    let wanted = Completion {
        customer_key: key.clone(),
        parts: parts.collect(),
        size: input.mpu_object_size,
        checksum_type: input.checksum_type.map(|name| name.as_str().to_ascii_uppercase()),
        checksums: checksums_in(&request.headers),
        expected: expected_by(&request.headers),
    };
    let stored =
        complete::complete(&call.session, &input.bucket, &input.key, &input.upload_id, wanted).await?;
    let sums = checksum_fields(stored.checksum);
    let headers = if stored.is_sealed && key.is_none() {
        http::HeaderMap::new()
    } else {
        encryption_headers(call, &input.bucket, key.as_ref()).await
    };
    let output = CompleteMultipartUploadOutput {
        location: call.url_of(&request.headers, &input.bucket, &input.key),
        bucket: Some(input.bucket),
        key: Some(for_xml(input.key)),
        e_tag: Some(ETag::Strong(stored.etag)),
        version_id: stored.version,
        checksum_crc32: sums.checksum_crc32,
        checksum_crc32c: sums.checksum_crc32c,
        checksum_crc64nvme: sums.checksum_crc64nvme,
        checksum_sha1: sums.checksum_sha1,
        checksum_sha256: sums.checksum_sha256,
        checksum_type: sums.checksum_type,
        ..CompleteMultipartUploadOutput::default()
    };
    Ok(S3Response::with_headers(output, headers))
}

pub(crate) async fn list_parts(
    call: &Call,
    request: S3Request<ListPartsInput>,
) -> S3Result<S3Response<ListPartsOutput>> {
    let input = request.input;
    let (path, node, upload) =
        uploads::upload(&call.session, &input.bucket, &input.key, &input.upload_id).await?;
    let name = call
        .owners(&input.bucket, [node.uid].into())
        .await?
        .of_object(node.uid, &upload.attributes);
    let after = input.part_number_marker.unwrap_or(0);
    let most = limit(input.max_parts)?;
    let unlocked = upload.unlock(key_to_read(&request.headers, call.is_tls)?.as_ref())?;
    let parts = uploads::parts(&call.session, &path, unlocked.as_ref()).await?;
    let mut behind = parts.range(after.saturating_add(1)..);
    let mut listed = Vec::new();
    for (number, part) in behind.by_ref().take(usize::try_from(most).unwrap_or(0)) {
        let sums = checksum_fields(part.checksum.clone());
        listed.push(Part {
            e_tag: Some(ETag::Strong(part.etag.clone())),
            last_modified: Some(time_of_change(part.stored)),
            part_number: Some(*number),
            size: i64::try_from(part.size).ok(),
            checksum_crc32: sums.checksum_crc32,
            checksum_crc32c: sums.checksum_crc32c,
            checksum_crc64nvme: sums.checksum_crc64nvme,
            checksum_sha1: sums.checksum_sha1,
            checksum_sha256: sums.checksum_sha256,
            ..Part::default()
        });
    }
    let has_more = behind.next().is_some();
    let last = listed.last().and_then(|last| last.part_number);
    Ok(S3Response::new(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(for_xml(input.key)),
        upload_id: Some(for_xml(input.upload_id)),
        part_number_marker: Some(after),
        next_part_number_marker: last.filter(|_| has_more),
        max_parts: Some(most),
        is_truncated: Some(has_more),
        parts: Some(listed),
        owner: Some(owner(&name)),
        initiator: Some(initiator(&name)),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        checksum_algorithm: upload.algorithm.map(|name| for_xml(name).into()),
        checksum_type: upload.checksum_type.map(|name| for_xml(name).into()),
        ..ListPartsOutput::default()
    }))
}

pub(crate) async fn list_multipart_uploads(
    call: &Call,
    request: S3Request<ListMultipartUploadsInput>,
) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
    let input = request.input;
    call.session.bucket_node(&input.bucket).await?;
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let most = usize::try_from(limit(input.max_uploads)?).unwrap_or(0);
    let prefix = input.prefix.clone().unwrap_or_default();
    let delimiter = input.delimiter.clone().unwrap_or_default();
    let after = key_of_marker(input.key_marker.as_ref());
    let after_id = input.upload_id_marker.clone();
    // Collect the first `most` entries in the order of key and upload id, plus one that shows whether the page is
    // truncated. The entry of a common prefix has an empty id and no upload.
    let mut page = BTreeMap::new();
    call.session.bucket(&input.bucket).await?;
    let add = |upload: Upload, directory: Node| {
        let id = directory.name;
        let began = directory.version;
        let is_behind = after.as_ref().is_none_or(|after| match upload.key.cmp(after) {
            std::cmp::Ordering::Greater => true,
            std::cmp::Ordering::Equal => after_id.as_ref().is_some_and(|after| id > *after),
            std::cmp::Ordering::Less => false,
        });
        let Some(rest) = upload.key.strip_prefix(prefix.as_str()).filter(|_| is_behind) else {
            return;
        };
        let ends = rest.find(delimiter.as_str()).filter(|_| !delimiter.is_empty());
        match ends.map(|at| upload.key[..prefix.len() + at + delimiter.len()].to_owned()) {
            // The previous page ended with this common prefix, so do not repeat it.
            Some(common) if Some(&common) == after.as_ref() => None,
            Some(common) => page.insert((common, String::new()), None),
            None => page.insert(
                (upload.key, id),
                Some((
                    upload.algorithm,
                    upload.checksum_type,
                    began,
                    directory.uid,
                    upload.attributes.owner,
                )),
            ),
        };
        if page.len() > most + 1 {
            page.pop_last();
        }
    };
    uploads::for_each_upload(&call.session, &input.bucket, &prefix, add).await?;
    let truncated = page.len() > most && page.pop_last().is_some();
    let (next_key_marker, next_upload_id_marker) =
        page.keys().next_back().filter(|_| truncated).cloned().unzip();
    let mut uploads = Vec::new();
    let mut prefixes = Vec::new();
    let uids = page.values().flatten().map(|(.., uid, _)| *uid).collect();
    let owners = call.owners(&input.bucket, uids).await?;
    for ((key, id), upload) in page {
        match upload {
            Some((algorithm, checksum_type, began, uid, owner)) => {
                let upload = (algorithm, checksum_type, began, owners.of(uid, owner.as_ref()));
                uploads.push(listed_upload(encoding.of(key), id, upload));
            }
            None => prefixes.push(key),
        }
    }
    let prefixes = prefixes.into_iter().map(|prefix| CommonPrefix {
        prefix: Some(encoding.of(prefix)),
    });
    Ok(S3Response::new(ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        common_prefixes: Some(prefixes.collect()),
        delimiter: input.delimiter.map(|text| encoding.of(text)),
        encoding_type: input.encoding_type,
        is_truncated: Some(truncated),
        key_marker: Some(encoding.of(input.key_marker.unwrap_or_default())),
        upload_id_marker: Some(for_xml(input.upload_id_marker.unwrap_or_default())),
        max_uploads: i32::try_from(most).ok(),
        next_key_marker: next_key_marker.map(|key| encoding.marker(key)),
        next_upload_id_marker: next_upload_id_marker.map(for_xml),
        prefix: input.prefix.map(|text| encoding.of(text)),
        uploads: Some(uploads),
        request_charged: None,
    }))
}

pub(crate) async fn abort_multipart_upload(
    call: &Call,
    request: S3Request<AbortMultipartUploadInput>,
) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
    let input = request.input;
    uploads::abort_upload(&call.session, &input.bucket, &input.key, &input.upload_id).await?;
    Ok(no_content(AbortMultipartUploadOutput::default()))
}

/// Builds the entry for one upload in a listing. `began` is the stamp at which the upload was created, and `name` is
/// the name of its owner.
fn listed_upload(
    key: String,
    id: String,
    (algorithm, checksum_type, began, name): (Option<String>, Option<String>, u64, String),
) -> MultipartUpload {
    MultipartUpload {
        checksum_algorithm: algorithm.map(|name| for_xml(name).into()),
        checksum_type: checksum_type.map(|name| for_xml(name).into()),
        initiated: Some(time_of_change(began)),
        initiator: Some(initiator(&name)),
        key: Some(key),
        owner: Some(owner(&name)),
        storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
        upload_id: Some(for_xml(id)),
    }
}

fn initiator(name: &str) -> Initiator {
    let Owner { display_name, id } = owner(name);
    Initiator { display_name, id }
}
