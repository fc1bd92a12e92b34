//! The requests to the server from which buckets are imported.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::StreamExt;
use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, ORIGIN, VARY};
use http::{HeaderMap, HeaderValue};
use minfs_backup::remote::Remote;
use minfs_client::proto::objects::object_keys::NULL;
use percent_encoding::utf8_percent_encode;
use s3s::dto::Tagging;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::OnceCell;

use super::report::{ImportError, Result};
use crate::handlers::buckets::configuration::from_xml;
use crate::handlers::fields::{text_of, url_encoded};
use crate::presign::IN_QUERY;

/// How often in a row the body of an answer may break off.
pub(super) const BREAKS: usize = 6;

/// A version or a delete marker at the source.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct SourceVersion {
    pub(super) id: String,
    pub(super) modified_ms: i64,
    pub(super) size: u64,
    /// The ETag without its quotes, or `None` for a delete marker.
    pub(super) etag: Option<String>,
}

/// The path and the query of a request.
#[derive(Debug, Clone)]
pub(super) struct Address(String);

impl Address {
    pub(super) fn of_bucket(bucket: &str) -> Self {
        Address(format!("/{bucket}"))
    }

    pub(super) fn of_object(bucket: &str, key: &str, version: Option<&str>) -> Result<Self> {
        // The HTTP library resolves such parts, and would ask for another object.
        if key.split('/').any(|part| part == "." || part == "..") {
            return Err(ImportError::refused(
                "the import cannot ask for a key with the part . or ..",
            ));
        }
        let object = Address(format!("/{bucket}/{}", url_encoded(key)));
        Ok(version.map_or_else(|| object.clone(), |id| object.with("versionId", id)))
    }

    /// Returns this address with one more query parameter.
    pub(super) fn with(&self, name: &str, value: &str) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        Address(format!(
            "{}{separator}{name}={}",
            self.0,
            utf8_percent_encode(value, IN_QUERY)
        ))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }
}

/// The other server, and what its answers have shown about it.
pub(super) struct Source {
    pub(super) remote: Remote,
    is_minio: AtomicBool,
    lacks_tags: AtomicBool,
    buckets: OnceCell<BTreeMap<String, Option<i64>>>,
}

impl Source {
    pub(super) fn open(url: &str, is_insecure: bool) -> Result<Self, String> {
        Ok(Source {
            remote: Remote::open(url, is_insecure)?,
            is_minio: AtomicBool::new(false),
            lacks_tags: AtomicBool::new(false),
            buckets: OnceCell::new(),
        })
    }

    pub(super) fn is_minio(&self) -> bool {
        self.is_minio.load(Relaxed)
    }

    /// Returns the body of the answer to a `GET`.
    pub(super) async fn text(&self, address: &Address) -> Result<String> {
        String::from_utf8(self.body(address, usize::MAX).await?)
            .map_err(|_| ImportError::refused("the source's answer is not UTF-8"))
    }

    /// Returns the body of the answer to a `GET`, or only its beginning if it has more than `limit` bytes.
    pub(super) async fn body(&self, address: &Address, limit: usize) -> Result<Vec<u8>> {
        for _ in 0..BREAKS {
            let (head, body) = self
                .remote
                .get(address.as_str(), &HeaderMap::new())
                .await?
                .into_parts();
            // A reverse proxy replaces `Server`, but passes the other two on. AWS sends no `X-Xss-Protection`.
            let is_minio = text_of(&head.headers, "server").is_some_and(|name| name.starts_with("MinIO"))
                || head.headers.contains_key("x-amz-id-2") && head.headers.contains_key("x-xss-protection");
            self.is_minio.fetch_or(is_minio, Relaxed);
            let mut pieces = body.bytes_stream();
            let mut bytes = Vec::new();
            loop {
                match pieces.next().await {
                    Some(Ok(piece)) if bytes.len() < limit => bytes.extend_from_slice(&piece),
                    Some(Ok(_)) | None => return Ok(bytes),
                    Some(Err(_)) => break,
                }
            }
        }
        Err(ImportError::refused("the source's answer keeps breaking off"))
    }

    /// Returns whether the source handles CORS, but does not let pages of every origin read `address`.
    pub(super) async fn limits_origins(&self, address: &Address) -> Result<bool> {
        // This origin has no scheme and no dot, so that a pattern such as `https://*` does not match it.
        let origin = HeaderMap::from_iter([(ORIGIN, HeaderValue::from_static("stranger"))]);
        let answer = self.remote.get(address.as_str(), &origin).await;
        let head = match answer.map_err(ImportError::from) {
            Ok(answer) => answer.into_parts().0,
            Err(error) if error.is_unanswered() => return Err(error),
            // A proxy has refused the origin, or has removed that signed header.
            Err(_) => return Ok(true),
        };
        let has_cors = head.headers.get_all(VARY).iter().any(|name| name == "Origin");
        Ok(has_cors && !head.headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN))
    }

    /// Returns a subresource such as `policy`, or `None` if it is not set, or the server does not have the feature.
    pub(super) async fn setting(&self, of: &Address, name: &str) -> Result<Option<String>> {
        match self.text(&of.with(name, "")).await {
            Err(ImportError::Source(failure))
                if matches!(failure.status, Some(404 | 405 | 501)) && failure.code != "NoSuchBucket" =>
            {
                Ok(None)
            }
            // Some servers ignore a subresource that they do not know, and list the bucket.
            text => {
                Ok(Some(text?).filter(|text| !text.trim().is_empty() && !text.contains("<ListBucketResult")))
            }
        }
    }

    /// Returns the names of the buckets, each with the time of its creation in Unix milliseconds.
    pub(super) async fn buckets(&self) -> Result<&BTreeMap<String, Option<i64>>> {
        self.buckets.get_or_try_init(|| self.list_buckets()).await
    }

    /// Returns when `bucket` was created, or `None` if the source does not say.
    pub(super) async fn creation_time(&self, bucket: &str) -> Result<Option<i64>> {
        let listed = self.buckets.get_or_try_init(|| async {
            match self.list_buckets().await {
                // A key that may read some buckets need not be allowed to list all.
                Err(error) if !error.is_unanswered() => Ok(BTreeMap::new()),
                listed => listed,
            }
        });
        Ok(listed.await?.get(bucket).copied().flatten())
    }

    async fn list_buckets(&self) -> Result<BTreeMap<String, Option<i64>>> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Page {
            buckets: Buckets,
            continuation_token: Option<String>,
        }
        #[derive(Deserialize)]
        struct Buckets {
            #[serde(rename = "Bucket", default)]
            all: Vec<Bucket>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Bucket {
            name: String,
            creation_date: Option<String>,
        }
        let first = Address::of_bucket("");
        let mut address = first.clone();
        let mut all = BTreeMap::new();
        loop {
            let page: Page = parse(&self.text(&address).await?)?;
            for bucket in page.buckets.all {
                let created = bucket.creation_date.and_then(|date| milliseconds(&date).ok());
                all.insert(bucket.name, created.filter(|ms| *ms > 0));
            }
            match page.continuation_token.filter(|token| !token.is_empty()) {
                Some(token) => address = first.with("continuation-token", &token),
                None => return Ok(all),
            }
        }
    }

    pub(super) async fn head(&self, address: &Address) -> Result<HeaderMap> {
        Ok(self.remote.head(address.as_str()).await?.into_parts().0.headers)
    }

    /// Returns the current version of an object without a listing, or `None` if there is none.
    pub(super) async fn current(&self, bucket: &str, key: &str) -> Result<Option<SourceVersion>> {
        let headers = match self.head(&Address::of_object(bucket, key, None)?).await {
            Err(error) if error.status() == Some(404) => return Ok(None),
            headers => headers?,
        };
        let modified =
            text_of(&headers, "last-modified").and_then(|date| httpdate::parse_http_date(&date).ok());
        let (Some(modified), Some(size)) = (modified, length_of(&headers)) else {
            return Err(ImportError::refused("the source names no time or no size"));
        };
        Ok(Some(SourceVersion {
            id: text_of(&headers, "x-amz-version-id").unwrap_or_else(|| NULL.to_owned()),
            modified_ms: 1000 * OffsetDateTime::from(modified).unix_timestamp(),
            size,
            etag: Some(etag_in(&headers).unwrap_or_default()),
        }))
    }

    /// Returns the tags of the version that has answered with these `headers`.
    pub(super) async fn tags(
        &self,
        address: &Address,
        headers: &HeaderMap,
    ) -> Result<BTreeMap<String, String>> {
        // Other servers leave the count out, at least in answers to `HEAD`.
        let has_none = self.is_minio() && !headers.contains_key("x-amz-tagging-count");
        if has_none || self.lacks_tags.load(Relaxed) {
            return Ok(BTreeMap::new());
        }
        match self.text(&address.with("tagging", "")).await {
            Err(error) if matches!(error.status(), Some(405 | 501)) => self.lacks_tags.store(true, Relaxed),
            Err(error) if error.status() == Some(404) && !headers.contains_key("x-amz-tagging-count") => (),
            text => return tags_in(&text?),
        }
        Ok(BTreeMap::new())
    }
}

/// Parses a document whose unknown elements do not matter.
pub(super) fn parse<T: DeserializeOwned>(xml: &str) -> Result<T> {
    quick_xml::de::from_str(xml).map_err(|why| {
        ImportError::Refused(format!(
            "the source's answer is not that of an S3 server ({:.200})",
            why.to_string()
        ))
    })
}

pub(super) fn tags_in(xml: &str) -> Result<BTreeMap<String, String>> {
    let tags = from_xml::<Tagging>(xml)?.tag_set.into_iter();
    Ok(tags
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()))
        .collect())
}

/// Parses a time in the format of RFC 3339 into Unix milliseconds.
pub(super) fn milliseconds(text: &str) -> Result<i64> {
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .map_err(|_| ImportError::Refused(format!("{text:?} is not a time")))?;
    Ok(1000 * time.unix_timestamp() + i64::from(time.millisecond()))
}

pub(super) fn etag_in(headers: &HeaderMap) -> Option<String> {
    Some(
        text_of(headers, "etag")?
            .trim_start_matches("W/")
            .trim_matches('"')
            .to_owned(),
    )
}

pub(super) fn length_of(headers: &HeaderMap) -> Option<u64> {
    text_of(headers, "content-length")?.parse().ok()
}
