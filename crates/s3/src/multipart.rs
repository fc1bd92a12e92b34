//! Uploads in parts. Each part is a file in a directory of the bucket that no listing shows. At the end the object gets the
//! blocks of all parts, and no content is moved.
//!
//! The directory has the key and the attributes of the future object. So every gateway can go on with an upload.
//!
//! Uploads are in the highest directory on the way to their key in which the user may write: usually the bucket. Else the id of
//! the upload ends with the depth of that directory, as in `…-2`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use http::HeaderMap;
use minfs_client::proto::admin::Right;
use minfs_client::proto::object_keys::UPLOADS;
use minfs_client::proto::v1::{Delete, DeleteForever, Target};
use minfs_client::{AttributeChange, Error, Kind, Moment, Node, Operation};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use serde::{Deserialize, Serialize};

use crate::attributes::{Attributes, OfContent, etag_of};
use crate::checksums::StoredChecksum;
use crate::configuration::check_promises;
use crate::content::{announced, length_of};
use crate::errors::of_client;
use crate::gateway::Session;
use crate::list::owner;
use crate::place::{create_directory, delete, implicit};
use crate::read::last_modified;
use crate::tags::tags_of_header;
use crate::versions::new_id;
use crate::write::{MAX_PUT, Place, check_class, headers, metadata_of};

/// The most parts of an upload, as in AWS.
const MAX_PARTS: i32 = 10_000;

/// The extended attribute of an upload's directory, as JSON.
const UPLOAD: &str = "s3.upload";

/// What an upload is for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Upload {
    pub(crate) key: String,
    /// `CRC32`, for example, if the client said so at the beginning.
    pub(crate) algorithm: Option<String>,
    /// `FULL_OBJECT` or `COMPOSITE`.
    pub(crate) checksum_type: Option<String>,
    pub(crate) attributes: Attributes,
}

impl Upload {
    pub(crate) fn of(node: &Node) -> Option<Self> {
        serde_json::from_slice(node.extended.get(UPLOAD)?).ok()
    }
}

fn is_below_any(path: &str, tops: &[String]) -> bool {
    tops.iter().any(|top| Path::new(path).starts_with(top))
}

fn no_such_upload(id: &str) -> s3s::S3Error {
    s3_error!(NoSuchUpload, "the upload does not exist, or has ended: {id}")
}

pub(crate) fn part_number(part: PartNumber) -> S3Result<String> {
    match (1..=MAX_PARTS).contains(&part) {
        true => Ok(format!("{part:05}")),
        false => Err(s3_error!(
            InvalidArgument,
            "a part has a number from 1 to {MAX_PARTS}, not {part}"
        )),
    }
}

impl Session {
    /// The paths at which the user has a right. `None`: the cluster does not know the user, so it is open or refuses everything.
    async fn granted(&self, right: Right) -> S3Result<Option<Vec<String>>> {
        let users = self.client().users().await.map_err(of_client)?;
        let user = users.into_iter().find(|user| user.name == self.user);
        Ok(user.map(|user| {
            let grants = user.grants.into_iter().filter(|grant| grant.right() >= right);
            grants.map(|grant| grant.path).collect()
        }))
    }

    /// The id of a new upload.
    async fn new_upload_id(&self, bucket: &str, key: &str) -> S3Result<String> {
        let granted = self.granted(Right::Write).await?.unwrap_or_default();
        let (top, path) = (self.gateway.bucket_path(bucket), self.path(bucket, key));
        let mut way = std::iter::once(top.as_str()).chain(self.directories(bucket, &path));
        Ok(
            match way.position(|directory| is_below_any(directory, &granted)) {
                None | Some(0) => new_id(),
                Some(depth) => format!("{}-{depth}", new_id()),
            },
        )
    }

    /// The directory of an upload. Ids of other forms do not exist.
    fn upload_path(&self, bucket: &str, key: &str, id: &str) -> S3Result<String> {
        let path = self.path(bucket, key);
        let at_depth = |depth: &str| {
            let index = depth.parse::<usize>().ok()?.checked_sub(1)?;
            self.directories(bucket, &path)
                .get(index)
                .map(ToString::to_string)
        };
        let (number, above) = match id.split_once('-') {
            None => (id, Some(self.gateway.bucket_path(bucket))),
            Some((number, depth)) => (number, at_depth(depth)),
        };
        let is_valid = (1..=64).contains(&id.len()) && number.bytes().all(|byte| byte.is_ascii_hexdigit());
        let above = above.filter(|_| is_valid).ok_or_else(|| no_such_upload(id))?;
        Ok(format!("{above}/{UPLOADS}/{id}"))
    }

    /// Removes uploads. Their parts stay in the past, unless the user may delete for ever.
    pub(crate) async fn removal_of(&self, path: &str) -> S3Result<Operation> {
        Ok(match self.granted(Right::Administer).await? {
            Some(granted) if !is_below_any(path, &granted) => delete(path, true),
            Some(_) | None => Operation::DeleteForever(DeleteForever {
                target: Some(path.into()),
                recursive: true,
            }),
        })
    }

    pub(crate) async fn upload(&self, bucket: &str, key: &str, id: &str) -> S3Result<(String, Node, Upload)> {
        let path = self.upload_path(bucket, key, id)?;
        let node = match self.client().stat(&path).await {
            Ok(node) => node,
            Err(Error::NotFound(_)) => {
                self.bucket_node(bucket).await?;
                return Err(no_such_upload(id));
            }
            Err(failure) => return Err(of_client(failure)),
        };
        let upload = Upload::of(&node).filter(|upload| upload.key == key);
        let upload = upload.ok_or_else(|| no_such_upload(id))?;
        Ok((path, node, upload))
    }

    pub(crate) async fn create_multipart_upload(
        &self,
        request: S3Request<CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<CreateMultipartUploadOutput>> {
        let input = request.input;
        check_promises!(input);
        self.bucket(&input.bucket).await?;
        let upload = Upload {
            key: input.key.clone(),
            algorithm: input
                .checksum_algorithm
                .as_ref()
                .map(|name| name.as_str().to_owned()),
            checksum_type: input.checksum_type.as_ref().map(|name| name.as_str().to_owned()),
            attributes: Attributes {
                headers: headers!(input),
                metadata: metadata_of(input.metadata)?,
                tags: tags_of_header(input.tagging.as_deref())?,
                version: None,
                content: None,
            },
        };
        check_class(&upload.attributes.headers)?;
        let id = self.new_upload_id(&input.bucket, &input.key).await?;
        let path = self.upload_path(&input.bucket, &input.key, &id)?;
        let stored = serde_json::to_vec(&upload).map_err(s3s::S3Error::internal_error)?;
        let create = create_directory(
            &path,
            AttributeChange {
                set_extended: [(UPLOAD.to_owned(), stored)].into(),
                ..AttributeChange::default()
            },
        );
        // In one request, because the end of another upload removes these directories while they are empty.
        let way = self
            .directories(&input.bucket, &path)
            .into_iter()
            .rev()
            .take(2)
            .rev();
        let steps = way
            .map(|path| create_directory(path, implicit()))
            .chain([create])
            .collect();
        let mut results = self.client().change_each(steps).await.map_err(of_client)?;
        if let Some(Err(failure)) = results.pop() {
            self.bucket_node(&input.bucket).await?;
            return Err(of_client(failure));
        }
        Ok(S3Response::new(CreateMultipartUploadOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(id),
            checksum_algorithm: input.checksum_algorithm,
            checksum_type: input.checksum_type,
            ..CreateMultipartUploadOutput::default()
        }))
    }

    pub(crate) async fn upload_part(
        &self,
        request: S3Request<UploadPartInput>,
    ) -> S3Result<S3Response<UploadPartOutput>> {
        let announced = announced!(request);
        let input = request.input;
        let directory = self.upload_path(&input.bucket, &input.key, &input.upload_id)?;
        let path = format!("{directory}/{}", part_number(input.part_number)?);
        let size = length_of(input.content_length, input.body.as_ref())?;
        if size > MAX_PUT {
            return Err(s3_error!(
                EntityTooLarge,
                "a part can have {MAX_PUT} bytes at most"
            ));
        }
        let place = match self.files.begin(&path, size).await {
            Ok(begun) => Place { path, begun },
            Err(Error::NotFound(_)) => {
                self.bucket_node(&input.bucket).await?;
                return Err(no_such_upload(&input.upload_id));
            }
            Err(failure) => return Err(of_client(failure)),
        };
        let (path, written, checksum) = self.receive(place, input.body, announced).await?;
        let attributes = Attributes {
            content: checksum.clone().map(|checksum| OfContent {
                size,
                crc32c: Some(written.crc32c()),
                checksum: Some(checksum),
                ..OfContent::default()
            }),
            ..Attributes::default()
        };
        match self
            .files
            .finish(&path, &written, attributes.change(), None)
            .await
        {
            Ok(_) => (),
            Err(Error::NotFound(_)) => return Err(no_such_upload(&input.upload_id)),
            Err(failure) => return Err(of_client(failure)),
        }
        let output = UploadPartOutput {
            e_tag: Some(ETag::Strong(written.md5().to_owned())),
            ..UploadPartOutput::default()
        };
        let headers = checksum.map_or_else(HeaderMap::new, |checksum| checksum.headers());
        Ok(S3Response::with_headers(output, headers))
    }

    /// The parts of an upload by their numbers.
    pub(crate) async fn parts(&self, path: &str) -> S3Result<BTreeMap<i32, Node>> {
        let nodes = self.client().list(path).await.map_err(of_client)?;
        let numbered = nodes
            .into_iter()
            .filter_map(|node| Some((node.name.parse().ok()?, node)));
        Ok(numbered.collect())
    }

    pub(crate) async fn list_parts(
        &self,
        request: S3Request<ListPartsInput>,
    ) -> S3Result<S3Response<ListPartsOutput>> {
        let input = request.input;
        let (path, _, upload) = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        let after = input.part_number_marker.unwrap_or(0);
        let most = crate::list::limit(input.max_parts)?;
        let parts = self.parts(&path).await?;
        let mut behind = parts.range(after.saturating_add(1)..);
        let mut listed = Vec::new();
        for (number, node) in behind.by_ref().take(usize::try_from(most).unwrap_or(0)) {
            let attributes = Attributes::of(node);
            let etag = etag_of(node, &attributes);
            let checksum = attributes.content.and_then(|content| content.checksum);
            let sums = checksum.map(StoredChecksum::into_dto).unwrap_or_default();
            listed.push(Part {
                e_tag: Some(ETag::Strong(etag)),
                last_modified: Some(last_modified(node)),
                part_number: Some(*number),
                size: i64::try_from(node.size).ok(),
                checksum_crc32: sums.checksum_crc32,
                checksum_crc32c: sums.checksum_crc32c,
                checksum_crc64nvme: sums.checksum_crc64nvme,
                checksum_sha1: sums.checksum_sha1,
                checksum_sha256: sums.checksum_sha256,
            });
        }
        let has_more = behind.next().is_some();
        let last = listed.last().and_then(|last| last.part_number);
        Ok(S3Response::new(ListPartsOutput {
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(input.upload_id),
            part_number_marker: Some(after),
            next_part_number_marker: last.filter(|_| has_more),
            max_parts: Some(most),
            is_truncated: Some(has_more),
            parts: Some(listed),
            owner: Some(owner()),
            initiator: Some(initiator()),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            checksum_algorithm: upload.algorithm.map(ChecksumAlgorithm::from),
            checksum_type: upload.checksum_type.map(ChecksumType::from),
            ..ListPartsOutput::default()
        }))
    }

    /// All uploads of a bucket that the user may see, by key and then by id.
    pub(crate) async fn uploads(&self, bucket: &str) -> S3Result<Vec<(Upload, Node)>> {
        let top = self.gateway.bucket_path(bucket);
        let users = self.client().users().await.map_err(of_client)?;
        let granted = users
            .into_iter()
            .flat_map(|user| user.grants)
            .map(|grant| grant.path);
        let mut places: BTreeSet<String> = granted.filter(|path| Path::new(path).starts_with(&top)).collect();
        places.insert(top);
        let mut uploads = Vec::new();
        for place in &places {
            match self.client().list(&format!("{place}/{UPLOADS}")).await {
                Ok(nodes) => uploads.extend(
                    nodes
                        .into_iter()
                        .filter_map(|node| Some((Upload::of(&node)?, node))),
                ),
                Err(Error::NotFound(_) | Error::FailedPrecondition(_)) => (),
                Err(Error::Denied(_)) if places.len() > 1 => (),
                Err(failure) => return Err(of_client(failure)),
            }
        }
        uploads.sort_by(|(a, x), (b, y)| (&a.key, &x.name).cmp(&(&b.key, &y.name)));
        Ok(uploads)
    }

    pub(crate) async fn list_multipart_uploads(
        &self,
        request: S3Request<ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<ListMultipartUploadsOutput>> {
        let input = request.input;
        self.bucket_node(&input.bucket).await?;
        let encoding = crate::list::Encoding::new(input.encoding_type.as_ref())?;
        let most = usize::try_from(crate::list::limit(input.max_uploads)?).unwrap_or(0);
        let prefix = input.prefix.clone().unwrap_or_default();
        let delimiter = input.delimiter.clone().unwrap_or_default();
        let (after, after_id) = (input.key_marker.clone(), input.upload_id_marker.clone());
        let (mut uploads, mut prefixes) = (Vec::new(), Vec::<String>::new());
        let mut truncated = false;
        for (upload, node) in self.uploads(&input.bucket).await? {
            let is_behind = after.as_ref().is_none_or(|after| match upload.key.cmp(after) {
                std::cmp::Ordering::Greater => true,
                std::cmp::Ordering::Equal => after_id.as_ref().is_some_and(|id| node.name > *id),
                std::cmp::Ordering::Less => false,
            });
            let Some(rest) = upload.key.strip_prefix(prefix.as_str()).filter(|_| is_behind) else {
                continue;
            };
            let ends = rest.find(delimiter.as_str()).filter(|_| !delimiter.is_empty());
            let common = ends.map(|at| upload.key[..prefix.len() + at + delimiter.len()].to_owned());
            // The page before may have ended with it.
            if common.is_some() && (common.as_ref() == prefixes.last() || common == after) {
                continue;
            }
            if uploads.len() + prefixes.len() >= most {
                truncated = true;
                break;
            }
            match common {
                Some(common) => prefixes.push(common),
                None => uploads.push((upload, node)),
            }
        }
        let last_upload = uploads
            .last()
            .map(|(upload, node)| (upload.key.clone(), node.name.clone()));
        let last_prefix = prefixes.last().map(|prefix| (prefix.clone(), String::new()));
        let next = last_upload.max(last_prefix).filter(|_| truncated);
        let (next_key_marker, next_upload_id_marker) = next.unzip();
        let uploads = uploads.into_iter().map(|(upload, node)| MultipartUpload {
            checksum_algorithm: upload.algorithm.map(ChecksumAlgorithm::from),
            checksum_type: upload.checksum_type.map(ChecksumType::from),
            initiated: Some(begun(&node)),
            initiator: Some(initiator()),
            key: Some(encoding.of(upload.key)),
            owner: Some(owner()),
            storage_class: Some(StorageClass::from_static(StorageClass::STANDARD)),
            upload_id: Some(node.name),
        });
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
            upload_id_marker: Some(input.upload_id_marker.unwrap_or_default()),
            max_uploads: i32::try_from(most).ok(),
            next_key_marker: next_key_marker.map(|key| encoding.of(key)),
            next_upload_id_marker,
            prefix: input.prefix.map(|text| encoding.of(text)),
            uploads: Some(uploads.collect()),
            request_charged: None,
        }))
    }

    pub(crate) async fn abort_multipart_upload(
        &self,
        request: S3Request<AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<AbortMultipartUploadOutput>> {
        let input = request.input;
        let (path, ..) = self.upload(&input.bucket, &input.key, &input.upload_id).await?;
        self.abort(&input.bucket, &path, self.removal_of(&path).await?)
            .await?;
        Ok(S3Response::with_status(
            AbortMultipartUploadOutput::default(),
            http::StatusCode::NO_CONTENT,
        ))
    }

    /// Removes an upload that nobody completes. The gateway does that with its own rights. So it follows no link, and the past
    /// keeps the parts: a user can make anything look like an upload.
    pub(crate) async fn abort_upload(&self, bucket: &str, key: &str, id: &str) -> S3Result<()> {
        let path = self.upload_path(bucket, key, id)?;
        let mut directory = self.bucket_node(bucket).await?.inode;
        for above in self.directories(bucket, &path) {
            let path = above.rsplit('/').next().unwrap_or_default().to_owned();
            match self
                .client()
                .stat_link(Target { directory, path })
                .await
                .map_err(of_client)?
            {
                node if node.kind() == Kind::Directory => directory = node.inode,
                _ => return Ok(()),
            }
        }
        log::info!("the upload {id} of the bucket {bucket} was never completed");
        let target = Some(Target {
            directory,
            path: id.to_owned(),
        });
        self.abort(
            bucket,
            &path,
            Operation::Delete(Delete {
                target,
                recursive: true,
            }),
        )
        .await
    }

    async fn abort(&self, bucket: &str, path: &str, removal: Operation) -> S3Result<()> {
        match self.client().change(removal).await {
            Ok(_) | Err(Error::NotFound(_)) => (),
            Err(failure) => return Err(of_client(failure)),
        }
        self.remove_empty_directories(bucket, &[path.to_owned()]).await;
        Ok(())
    }
}

fn initiator() -> Initiator {
    let Owner { display_name, id } = owner();
    Initiator { display_name, id }
}

/// When an upload began.
pub(crate) fn begun(directory: &Node) -> Timestamp {
    last_modified(&Node {
        mtime_ms: Moment::of_change(directory.version).unix_ms(),
        ..Node::default()
    })
}
