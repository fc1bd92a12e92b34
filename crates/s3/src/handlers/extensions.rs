//! Adds XML to responses where s3s cannot write it, such as the elements that MinIO adds.

use http::Uri;
use quick_xml::escape::escape;
use s3s::{S3Response, S3Result};

use crate::handlers::access::authorizer::{Authorizer, InBucket};
use crate::handlers::call::Call;
use crate::handlers::fields::parameters_of;
use crate::store::attributes::Attributes;
use crate::store::list::ListParameters;

/// The maximum number of entries in a page with metadata. Each can have 64 KiB of attributes.
const MAX_DESCRIBED: i32 = 100;

/// XML that a handler attaches to its response, and that `http::service` inserts.
#[derive(Clone)]
pub(crate) struct MoreElements {
    /// An end tag. The first of `texts` goes before its first occurrence, and so on.
    pub(crate) before: &'static str,
    pub(crate) texts: Vec<String>,
}

impl MoreElements {
    pub(crate) fn added_to(&self, mut xml: &str) -> String {
        let mut whole = String::new();
        for text in &self.texts {
            let Some((element, rest)) = xml.split_once(self.before) else {
                break;
            };
            whole.extend([element, text, self.before]);
            xml = rest;
        }
        whole + xml
    }
}

/// Returns the response for `output`, with `more` attached.
pub(crate) fn response_with<T>(output: T, more: Option<MoreElements>) -> S3Response<T> {
    let mut response = S3Response::new(output);
    if let Some(more) = more {
        response.extensions.insert(more);
    }
    response
}

/// Collects the metadata and the tags for a listing with `metadata=true`, which `mc find` and `mc mirror` send.
pub(crate) struct ListedMetadata<'a> {
    bucket: InBucket<'a>,
    /// Whether the user's own rights allow reading the listed objects.
    has_right: bool,
    texts: Vec<String>,
}

impl<'a> ListedMetadata<'a> {
    /// Returns `None` unless the request asks for metadata. Otherwise adapts `wanted`.
    pub(crate) async fn new(
        authorizer: &'a Authorizer,
        call: &Call,
        bucket: &'a str,
        wanted: &mut ListParameters,
    ) -> S3Result<Option<Self>> {
        if !asks_for_metadata(&authorizer.facts.uri) {
            return Ok(None);
        }
        wanted.with_all_attributes = true;
        wanted.limit = wanted.limit.min(MAX_DESCRIBED);
        let bucket = authorizer.in_bucket(bucket).await?;
        let has_right = call.session.by_policy.is_empty() || bucket.is_administered().await?;
        Ok(Some(ListedMetadata {
            bucket,
            has_right,
            texts: Vec::new(),
        }))
    }

    /// Adds the next listed object or version.
    pub(crate) fn add(&mut self, key: &str, version: Option<&str>, attributes: &Attributes) {
        if self.bucket.hides(key, version, self.has_right) {
            return self.texts.push(String::new());
        }
        let mut text = "<UserMetadata>".to_owned();
        let metadata = attributes
            .metadata
            .iter()
            .map(|(name, value)| (format!("X-Amz-Meta-{}", capitalized(name)), value));
        for (name, value) in attributes
            .headers
            .iter()
            .map(|(name, value)| (name.clone(), value))
            .chain(metadata)
        {
            if is_xml_name(&name) {
                text += &format!("<{name}>{}</{name}>", escape(value));
            }
        }
        let tags = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&attributes.tags)
            .finish();
        self.texts.push(format!(
            "{text}</UserMetadata><UserTags>{}</UserTags>",
            escape(tags)
        ));
    }

    /// Returns the elements for a response whose entries end with the tag `before`.
    pub(crate) fn elements(self, before: &'static str) -> MoreElements {
        MoreElements {
            before,
            texts: self.texts,
        }
    }
}

fn asks_for_metadata(uri: &Uri) -> bool {
    parameters_of(uri).any(|(name, value)| name == "metadata" && value == "true")
}

fn is_xml_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Spells the name of a header as Go does, because MinIO's clients compare it in that form.
fn capitalized(name: &str) -> String {
    let with_previous = name.chars().zip(['-'].into_iter().chain(name.chars()));
    with_previous
        .map(|(c, previous)| {
            if previous == '-' {
                c.to_ascii_uppercase()
            } else {
                c
            }
        })
        .collect()
}
