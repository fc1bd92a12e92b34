//! The headers and the metadata that are stored with an object.

use std::collections::BTreeMap;

use s3s::dto::*;
use s3s::{S3Result, s3_error};

use crate::store::attributes::MAX_METADATA;

/// The headers that are stored with an object, from an input with the usual fields.
macro_rules! headers {
    ($input:expr) => {{
        let input = &$input;
        let expires = input
            .expires
            .as_ref()
            .map($crate::handlers::properties::http_date);
        let all = [
            ("cache-control", input.cache_control.clone()),
            ("content-disposition", input.content_disposition.clone()),
            (
                "content-encoding",
                input
                    .content_encoding
                    .as_deref()
                    .and_then($crate::handlers::properties::without_chunks),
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
