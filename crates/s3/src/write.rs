//! Puts and deletes objects.

use std::collections::BTreeMap;

use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, Method};
use minfs_client::files::{Begun, Written};
use minfs_client::proto::object_keys::IMPLICIT;
use minfs_client::proto::v1::{Condition, SetAttributes};
use minfs_client::{AttributeChange, Error, Kind, Operation};
use s3s::dto::*;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result, s3_error};

use crate::attributes::{Attributes, EMPTY_MD5, MAX_METADATA, OfContent};
use crate::checksums::StoredChecksum;
use crate::configuration::check_promises;
use crate::content::{Announced, Arriving, announced, length_of};
use crate::errors::{error, of_client};
use crate::form::Redirects;
use crate::gateway::{Gateway, Session, Versioning};
use crate::host::url_of;
use crate::place::{TRIES, Way, create_directory, delete};
use crate::read::{Find, matches};
use crate::tags::tags_of_header;
use crate::versions::new_id;

/// The largest object that can be put at once, as in AWS. Larger ones come in parts.
pub(crate) const MAX_PUT: u64 = 5 << 30;

/// The headers that are stored with an object, from an input with the usual fields.
macro_rules! headers {
    ($input:expr) => {{
        let input = &$input;
        let expires = input.expires.as_ref().map($crate::write::http_date);
        let all = [
            ("cache-control", input.cache_control.clone()),
            ("content-disposition", input.content_disposition.clone()),
            (
                "content-encoding",
                input
                    .content_encoding
                    .as_deref()
                    .and_then($crate::write::without_chunks),
            ),
            ("content-language", input.content_language.clone()),
            ("content-type", input.content_type.clone()),
            ("expires", expires),
            (
                "x-amz-storage-class",
                input
                    .storage_class
                    .as_ref()
                    .map(|class| class.as_str().to_owned()),
            ),
            (
                "x-amz-website-redirect-location",
                input.website_redirect_location.clone(),
            ),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((name.to_owned(), value.filter(|value| !value.is_empty())?)))
            .collect::<std::collections::BTreeMap<String, String>>()
    }};
}
pub(crate) use headers;

pub(crate) fn http_date(time: &Timestamp) -> String {
    let mut text = Vec::new();
    let _ = time.format(TimestampFormat::HttpDate, &mut text);
    String::from_utf8(text).unwrap_or_default()
}

/// `aws-chunked` says how the content was sent, not what it is.
pub(crate) fn without_chunks(encoding: &str) -> Option<String> {
    let others = encoding
        .split(',')
        .map(str::trim)
        .filter(|name| *name != "aws-chunked");
    Some(others.collect::<Vec<_>>().join(",")).filter(|others| !others.is_empty())
}

/// The user's metadata, if there is not too much.
pub(crate) fn metadata_of(metadata: Option<Metadata>) -> S3Result<BTreeMap<String, String>> {
    let metadata: BTreeMap<_, _> = metadata.unwrap_or_default().into_iter().collect();
    let bytes: usize = metadata
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    match bytes <= MAX_METADATA {
        true => Ok(metadata),
        false => Err(s3_error!(
            MetadataTooLarge,
            "the metadata have {bytes} bytes, more than {MAX_METADATA}"
        )),
    }
}

/// Where the object will be, for the answer to a form that names no other page.
fn location_of(request: &S3Request<PutObjectInput>, gateway: &Gateway) -> Option<HeaderValue> {
    if request.method != Method::POST || request.extensions.get::<Redirects>().is_some() {
        return None;
    }
    let PutObjectInput { bucket, key, .. } = &request.input;
    url_of(&request.headers, gateway, bucket, key)?.parse().ok()
}

/// Everything is stored in the same way. But a program that puts something into an archive expects that it must be restored.
pub(crate) fn check_class(headers: &BTreeMap<String, String>) -> S3Result<()> {
    const KNOWN: [&str; 6] = [
        "STANDARD",
        "REDUCED_REDUNDANCY",
        "STANDARD_IA",
        "ONEZONE_IA",
        "INTELLIGENT_TIERING",
        "GLACIER_IR",
    ];
    match headers.get("x-amz-storage-class") {
        Some(class) if !KNOWN.contains(&class.as_str()) => Err(s3_error!(
            InvalidStorageClass,
            "there is no storage class {class}"
        )),
        _ => Ok(()),
    }
}

/// A write that has begun, with the path for which it is.
pub(crate) struct Place {
    pub(crate) path: String,
    pub(crate) begun: Begun,
}

/// The condition of a write, from its headers.
///
/// # Errors
/// `PreconditionFailed`, or `NoSuchKey` if there must be a certain object and there is none.
pub(crate) async fn condition_of(
    session: &Session,
    (bucket, key): (&str, &str),
    if_match: Option<&ETagCondition>,
    if_none_match: Option<&ETagCondition>,
) -> S3Result<Option<Condition>> {
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (None, Some(ETagCondition::Any)) => Ok(Some(Condition::MISSING)),
        (Some(_), Some(_)) | (None, Some(ETagCondition::ETag(_))) => Err(s3_error!(
            NotImplemented,
            "a write can have the condition If-Match, or If-None-Match with *"
        )),
        (Some(wanted), None) => {
            let Some(object) = session.find(bucket, key, Find::Attributes).await? else {
                return Err(session.missing(bucket, key).await);
            };
            match matches(wanted, &object.etag()) {
                true => Ok(Some(Condition {
                    version: object.node.version,
                })),
                false => Err(precondition_failed()),
            }
        }
    }
}

pub(crate) fn precondition_failed() -> S3Error {
    let why = "a condition of the request is not fulfilled";
    error(S3ErrorCode::PreconditionFailed, why)
}

impl Session {
    /// Begins to write an object.
    async fn begin(&self, bucket: &str, mut path: String, size: u64) -> S3Result<Place> {
        if let Some(begun) = self.files.begin_small(size) {
            return Ok(Place { path, begun });
        }
        let mut tries = 0;
        loop {
            let failure = match self.files.begin(&path, size).await {
                Ok(begun) => return Ok(Place { path, begun }),
                Err(failure) => failure,
            };
            let cleared = self.make_way_after(bucket, &mut path, tries, failure).await?;
            cleared.map_err(of_client)?;
            tries += 1;
        }
    }

    /// Makes the directories that were missing when something could not be written at `path`, or changes the path.
    ///
    /// # Errors
    /// Inside: `failure`, if there is no reason to try again.
    async fn make_way_after(
        &self,
        bucket: &str,
        path: &mut String,
        tries: usize,
        failure: Error,
    ) -> S3Result<minfs_client::Result<()>> {
        let may_be_missing = matches!(failure, Error::NotFound(_) | Error::FailedPrecondition(_));
        if !may_be_missing || tries >= TRIES {
            return Ok(Err(failure));
        }
        match self.make_way(bucket, path).await? {
            Way::Made => (),
            Way::Path(other) => *path = other,
            Way::Clear => {
                self.gateway.forget_bucket(bucket);
                self.bucket_node(bucket).await?;
                // Somebody else may have made the way a moment ago. If not, the same refusal comes again.
                if !matches!(failure, Error::NotFound(_)) && tries >= TRIES / 2 {
                    return Ok(Err(failure));
                }
            }
        }
        Ok(Ok(()))
    }

    /// Writes the content of a request. It is not part of an object yet.
    pub(crate) async fn receive(
        &self,
        place: Place,
        body: Option<StreamingBlob>,
        announced: Announced,
    ) -> S3Result<(String, Written, Option<StoredChecksum>)> {
        let mut arriving = Arriving::new(body, announced, self.gateway.settings.stall, self.files.clone());
        let written = self.files.write_stream(place.begun, &mut arriving).await;
        let written = written.map_err(|failed| failed.0)?;
        let checksum = arriving.verify(&written)?;
        Ok((place.path, written, checksum))
    }

    /// The object gets its new content.
    pub(crate) async fn finish(
        &self,
        bucket: &str,
        path: &str,
        written: &Written,
        attributes: &Attributes,
        condition: Option<Condition>,
    ) -> S3Result<()> {
        let mut path = path.to_owned();
        let mut tries = 0;
        loop {
            let finished = self.files.finish(&path, written, attributes.change(), condition);
            let failure = match finished.await {
                Ok(_) => return Ok(()),
                Err(failure) => failure,
            };
            // The directories of a small object may be missing, because no request has needed them yet.
            let failure = match written.is_small() {
                true => self
                    .make_way_after(bucket, &mut path, tries, failure)
                    .await?
                    .err(),
                false => Some(failure),
            };
            tries += 1;
            let Some(failure) = failure else { continue };
            let is_gone = matches!(failure, Error::NotFound(_)) && tries <= TRIES;
            if !is_gone || self.bring_back_directories(bucket, &path).await.is_none() {
                return Err(self.unfinished(&path, failure, condition).await);
            }
        }
    }

    /// Why an object did not get new content.
    pub(crate) async fn unfinished(
        &self,
        path: &str,
        failure: Error,
        condition: Option<Condition>,
    ) -> S3Error {
        match (&failure, condition) {
            (Error::AlreadyExists(_), Some(_)) => precondition_failed(),
            (Error::FailedPrecondition(_), Some(wanted)) => match self.client().stat(path).await {
                Ok(now) if now.version == wanted.version => of_client(failure),
                _ => precondition_failed(),
            },
            // The directory was deleted, or became another one. The client sends everything again.
            (Error::NotFound(why), _) => error(S3ErrorCode::ServiceUnavailable, why),
            _ => of_client(failure),
        }
    }

    pub(crate) async fn put_object(
        &self,
        request: S3Request<PutObjectInput>,
    ) -> S3Result<S3Response<PutObjectOutput>> {
        let announced = announced!(request);
        let location = location_of(&request, &self.gateway);
        let input = request.input;
        check_promises!(input);
        let (bucket, key) = (input.bucket.as_str(), input.key.as_str());
        let versioning = self.bucket(bucket).await?.versioning;
        let mut attributes = Attributes {
            headers: headers!(input),
            metadata: metadata_of(input.metadata)?,
            tags: tags_of_header(input.tagging.as_deref())?,
            version: (versioning == Versioning::Enabled).then(new_id),
            content: None,
        };
        check_class(&attributes.headers)?;
        let size = length_of(input.content_length, input.body.as_ref())?;
        if size > MAX_PUT {
            return Err(s3_error!(
                EntityTooLarge,
                "an object of more than {MAX_PUT} bytes comes in parts"
            ));
        }
        let condition = condition_of(
            self,
            (bucket, key),
            input.if_match.as_ref(),
            input.if_none_match.as_ref(),
        )
        .await?;
        if key.ends_with('/') && size == 0 {
            self.put_folder(bucket, key, &attributes, condition).await?;
            return Ok(S3Response::new(PutObjectOutput {
                e_tag: Some(ETag::Strong(EMPTY_MD5.to_owned())),
                version_id: attributes.version,
                ..PutObjectOutput::default()
            }));
        }
        let place = self.begin(bucket, self.path(bucket, key), size).await?;
        let (path, written, checksum) = self.receive(place, input.body, announced).await?;
        attributes.content = checksum.clone().map(|checksum| OfContent {
            size,
            crc32c: Some(written.crc32c()),
            checksum: Some(checksum),
            ..OfContent::default()
        });
        self.finish(bucket, &path, &written, &attributes, condition)
            .await?;
        let output = PutObjectOutput {
            e_tag: Some(ETag::Strong(written.md5().to_owned())),
            version_id: attributes.version,
            ..PutObjectOutput::default()
        };
        let mut headers = checksum.map_or_else(HeaderMap::new, |checksum| checksum.headers());
        headers.extend(location.map(|location| (LOCATION, location)));
        Ok(S3Response::with_headers(output, headers))
    }

    /// An empty object whose key ends with a slash is a directory.
    pub(crate) async fn put_folder(
        &self,
        bucket: &str,
        key: &str,
        attributes: &Attributes,
        condition: Option<Condition>,
    ) -> S3Result<()> {
        let content = self.path(bucket, key);
        let path = content.strip_suffix("/%").unwrap_or(&content).to_owned();
        for _ in 0..TRIES {
            let created = self
                .client()
                .change(create_directory(&path, attributes.change()))
                .await;
            match created {
                Ok(_) => return Ok(()),
                Err(Error::AlreadyExists(_)) => (),
                Err(Error::NotFound(_) | Error::FailedPrecondition(_)) => {
                    self.make_way(bucket, &path).await?;
                    continue;
                }
                Err(failure) => return Err(of_client(failure)),
            }
            let node = self.client().stat(&path).await.map_err(of_client)?;
            if node.kind() != Kind::Directory {
                // An object has this key without the slash.
                self.make_way(bucket, &content).await?;
                continue;
            }
            if condition == Some(Condition::MISSING) && !node.extended.contains_key(IMPLICIT) {
                return Err(precondition_failed());
            }
            let mut change = attributes.change();
            change.remove_extended.push(IMPLICIT.to_owned());
            let set = Operation::SetAttributes(SetAttributes {
                target: Some(path.as_str().into()),
                attributes: Some(change),
            });
            // It may have had content before.
            let results = self
                .client()
                .change_each(vec![set, delete(&content, false)])
                .await;
            return match results.map_err(of_client)?.into_iter().next() {
                Some(Err(Error::NotFound(_))) => continue,
                Some(Err(failure)) => Err(of_client(failure)),
                Some(Ok(_)) | None => Ok(()),
            };
        }
        Err(s3_error!(
            ServiceUnavailable,
            "others change the same directories: {key}"
        ))
    }
}

/// Changes attributes of a file or directory.
pub(crate) fn set_attributes(path: &str, attributes: AttributeChange) -> Operation {
    Operation::SetAttributes(SetAttributes {
        target: Some(path.into()),
        attributes: Some(attributes),
    })
}
