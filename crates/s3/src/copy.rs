//! Copies objects. No content is moved: both have the same blocks.

use std::time::{SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use http::HeaderMap;
use http::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use minfs_client::proto::v1::{Compose, Condition, FilePart, Part, part};
use minfs_client::{Error, Kind, Operation};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::attributes::{Attributes, OfContent};
use crate::checksums::{StoredChecksum, Summing};
use crate::configuration::check_promises;
use crate::errors::{of_client, of_transfer};
use crate::gateway::{Session, Versioning};
use crate::place::{TRIES, Way, require};
use crate::read::{Conditions, Find, Object, checksum_of};
use crate::tags::tags_of_header;
use crate::versions::new_id;
use crate::write::{MAX_PUT, check_class, condition_of, headers, metadata_of};

/// The bucket, the key and the version that a copy is made from.
pub(crate) fn source_of(source: &CopySource) -> S3Result<(&str, &str, Option<&str>)> {
    match source {
        CopySource::Bucket {
            bucket,
            key,
            version_id,
        } => Ok((bucket, key, version_id.as_deref())),
        _ => Err(crate::errors::not_implemented("access points")),
    }
}

/// A condition for what the copy replaces. s3s reads only those for the source.
fn condition_in(headers: &HeaderMap, name: HeaderName) -> S3Result<Option<ETagCondition>> {
    let Some(value) = headers.get(&name) else {
        return Ok(None);
    };
    let condition = ETagCondition::parse_http_header(value.as_bytes());
    condition
        .map(Some)
        .map_err(|_| s3_error!(InvalidArgument, "{name} must have an ETag or *"))
}

pub(crate) fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |since_1970| {
        i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
    })
}

impl Session {
    /// Finds the source of a copy, and checks the conditions for it.
    pub(crate) async fn source(
        &self,
        source: &CopySource,
        conditions: Conditions,
        what: Find,
    ) -> S3Result<Object> {
        let (bucket, key, version) = source_of(source)?;
        self.bucket(bucket).await?;
        let object = self.existing(bucket, key, version, what).await?;
        match conditions.check(&object) {
            // For a copy, this is an error as well.
            Err(failure) if *failure.code() == s3s::S3ErrorCode::NotModified => {
                Err(crate::write::precondition_failed())
            }
            checked => checked.map(|()| object),
        }
    }

    pub(crate) async fn copy_object(
        &self,
        request: S3Request<CopyObjectInput>,
    ) -> S3Result<S3Response<CopyObjectOutput>> {
        let if_match = condition_in(&request.headers, IF_MATCH)?;
        let if_none_match = condition_in(&request.headers, IF_NONE_MATCH)?;
        let input = request.input;
        check_promises!(input);
        let (bucket, key) = (input.bucket.as_str(), input.key.as_str());
        let versioning = self.bucket(bucket).await?.versioning;
        let new_headers = headers!(input);
        let conditions = Conditions {
            if_match: input.copy_source_if_match,
            if_none_match: input.copy_source_if_none_match,
            if_modified_since: input.copy_source_if_modified_since,
            if_unmodified_since: input.copy_source_if_unmodified_since,
        };
        let source = self
            .source(&input.copy_source, conditions, Find::Attributes)
            .await?;
        let condition = condition_of(self, (bucket, key), if_match.as_ref(), if_none_match.as_ref()).await?;
        let (from_bucket, from_key, from_version) = source_of(&input.copy_source)?;
        let has_new_metadata = match input.metadata_directive.as_ref().map(MetadataDirective::as_str) {
            None | Some(MetadataDirective::COPY) => false,
            Some(MetadataDirective::REPLACE) => true,
            Some(other) => return Err(s3_error!(InvalidArgument, "unknown metadata directive: {other}")),
        };
        let has_new_tags = match input.tagging_directive.as_ref().map(TaggingDirective::as_str) {
            None | Some(TaggingDirective::COPY) => false,
            Some(TaggingDirective::REPLACE) => true,
            Some(other) => return Err(s3_error!(InvalidArgument, "unknown tagging directive: {other}")),
        };
        let is_same = (from_bucket, from_key, from_version) == (bucket, key, None);
        if is_same && !has_new_metadata && !has_new_tags && input.storage_class.is_none() {
            return Err(s3_error!(
                InvalidRequest,
                "an object can only be copied to itself with new metadata, tags or another storage class"
            ));
        }
        if source.size() > MAX_PUT {
            return Err(s3_error!(
                InvalidRequest,
                "an object of more than {MAX_PUT} bytes is copied in parts"
            ));
        }
        let mut attributes = Attributes {
            version: (versioning == Versioning::Enabled).then(new_id),
            content: source.attributes.content.clone().map(|content| OfContent {
                upload: None,
                ..content
            }),
            ..source.attributes.clone()
        };
        if has_new_metadata {
            attributes.headers = new_headers;
            attributes.metadata = metadata_of(input.metadata)?;
        } else if let Some(class) = &input.storage_class {
            let class = class.as_str().to_owned();
            attributes.headers.insert("x-amz-storage-class".to_owned(), class);
        }
        if has_new_tags {
            attributes.tags = tags_of_header(input.tagging.as_deref())?;
        }
        check_class(&attributes.headers)?;
        let algorithm = input.checksum_algorithm.as_ref().map(|wanted| wanted.as_str());
        let checksum = self.other_checksum(&source, algorithm).await?;
        if let Some(checksum) = &checksum {
            let content = attributes.content.get_or_insert_default();
            (content.size, content.crc32c) = (source.size(), source.node.crc32c);
            content.checksum = Some(checksum.clone());
        }
        if source.node.kind() == Kind::Directory {
            self.put_folder(bucket, key, &attributes, condition).await?;
        } else {
            self.copy_file(&source, (bucket, key), &attributes, condition)
                .await?;
        }
        let checksum = checksum.or_else(|| checksum_of(&source));
        let sums = checksum.map(StoredChecksum::into_dto).unwrap_or_default();
        let copied = CopyObjectResult {
            checksum_crc32: sums.checksum_crc32,
            checksum_crc32c: sums.checksum_crc32c,
            checksum_crc64nvme: sums.checksum_crc64nvme,
            checksum_sha1: sums.checksum_sha1,
            checksum_sha256: sums.checksum_sha256,
            checksum_type: sums.checksum_type,
            e_tag: Some(source.etag()),
            last_modified: Some(SystemTime::now().into()),
        };
        Ok(S3Response::new(CopyObjectOutput {
            copy_object_result: Some(copied),
            copy_source_version_id: from_version.map(str::to_owned),
            version_id: attributes.version,
            ..CopyObjectOutput::default()
        }))
    }

    /// The checksum that the client wants the copy to have, if the object has another one. The content must be read for it.
    async fn other_checksum(
        &self,
        source: &Object,
        algorithm: Option<&str>,
    ) -> S3Result<Option<StoredChecksum>> {
        let Some(mut summing) = algorithm.and_then(Summing::new) else {
            return Ok(None);
        };
        if checksum_of(source).is_some_and(|known| known.algorithm == summing.algorithm()) {
            return Ok(None);
        }
        let _turn = self.gateway.copies.acquire().await;
        let opened = source.files.open(&source.path).await.map_err(of_transfer)?;
        let mut content = source.files.stream(&opened, 0..source.size());
        while let Some(chunk) = content.next().await {
            summing.add(&chunk.map_err(of_transfer)?);
        }
        Ok(Some(summing.end()))
    }

    /// Gives the file at `path` blocks of `source`, unless somebody has replaced that since it was found. The copy would have the
    /// checksums of one version and the content of another.
    ///
    /// # Errors
    /// `ServiceUnavailable`: the source was replaced, and the client tries again. Inside: any other refusal.
    pub(crate) async fn compose_of(
        &self,
        source: &Object,
        path: &str,
        content: Compose,
    ) -> S3Result<minfs_client::Result<()>> {
        let mut steps = vec![Operation::Compose(Compose {
            target: Some(path.into()),
            ..content
        })];
        if source.files.client().moment() == self.client().moment() {
            steps.insert(0, require(&source.path, source.node.version));
        }
        let composed = self.client().change_all(steps).await.map(drop);
        if let Err(Error::FailedPrecondition(_)) = composed
            && source
                .files
                .client()
                .stat(&source.path)
                .await
                .map_err(of_client)?
                .version
                != source.node.version
        {
            return Err(s3_error!(
                ServiceUnavailable,
                "the source was changed while it was copied"
            ));
        }
        Ok(composed)
    }

    /// Copies a file in one step with its new attributes.
    async fn copy_file(
        &self,
        source: &Object,
        (bucket, key): (&str, &str),
        attributes: &Attributes,
        condition: Option<Condition>,
    ) -> S3Result<()> {
        let mut path = self.path(bucket, key);
        let moment = source.files.client().moment();
        let (mut attributes, mtime_ms) = (attributes.clone(), Some(now_ms()));
        if let Some(content) = &mut attributes.content {
            content.mtime_ms = mtime_ms;
        }
        let mut change = attributes.change();
        change.mtime_ms = mtime_ms;
        for _ in 0..TRIES {
            let file = FilePart {
                file: Some(source.path.as_str().into()),
                at: moment.number(),
                ..FilePart::default()
            };
            let content = Compose {
                parts: vec![Part {
                    part: Some(part::Part::File(file)),
                }],
                md5: source.node.md5.clone(),
                crc32c: source.node.crc32c,
                attributes: Some(change.clone()),
                condition,
                ..Compose::default()
            };
            // One change, so that there is one new version.
            match self.compose_of(source, &path, content).await? {
                Ok(()) => return Ok(()),
                Err(
                    failure @ (Error::NotFound(_) | Error::FailedPrecondition(_) | Error::AlreadyExists(_)),
                ) => match self.make_way(bucket, &path).await? {
                    Way::Made => (),
                    Way::Path(other) => path = other,
                    Way::Clear if matches!(failure, Error::NotFound(_)) => {
                        // A directory was missing, and somebody else has made it. Or the source has gone.
                        let found = source.files.client().stat(&source.path).await;
                        found.map_err(of_client)?;
                    }
                    Way::Clear => return Err(self.unfinished(&path, failure, condition).await),
                },
                Err(failure) => return Err(of_client(failure)),
            }
        }
        Err(s3_error!(
            ServiceUnavailable,
            "others change the same directories: {key}"
        ))
    }
}
