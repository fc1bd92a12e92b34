//! Tags of objects and buckets.

use std::collections::BTreeMap;

use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::fields::{for_xml, no_content, tags_in};
use crate::policy::actions::Action;
use crate::store::buckets;
use crate::store::changes::fields;
use crate::store::settings::bucket_attributes;

/// These four limits match AWS: the number of tags on an object and on a bucket, and the number of characters in a
/// tag's name and in its value.
const MAX_TAGS: usize = 10;

const MAX_BUCKET_TAGS: usize = 50;
const MAX_NAME: usize = 128;
const MAX_VALUE: usize = 256;

fn checked(
    tags: impl IntoIterator<Item = (String, String)>,
    most: usize,
) -> S3Result<BTreeMap<String, String>> {
    let mut checked = BTreeMap::new();
    for (name, value) in tags {
        let is_valid = (1..=MAX_NAME).contains(&name.chars().count()) && value.chars().count() <= MAX_VALUE;
        if !is_valid {
            return Err(s3_error!(
                InvalidTag,
                "a tag has a name of 1 to {MAX_NAME} characters, and a value of up to {MAX_VALUE}: {name}"
            ));
        }
        if let Some(_twice) = checked.insert(name.clone(), value) {
            return Err(s3_error!(InvalidTag, "two tags have the same name: {name}"));
        }
    }
    if checked.len() > most {
        // AWS uses the error code `InvalidTag` for too many tags on both objects and buckets.
        return Err(s3_error!(InvalidTag, "there can be {most} tags at most"));
    }
    Ok(checked)
}

/// The tags in the header `x-amz-tagging`.
pub(crate) fn tags_of_header(headers: &HeaderMap) -> S3Result<BTreeMap<String, String>> {
    checked(tags_in(headers), MAX_TAGS)
}

fn tags_of(tagging: Tagging, most: usize) -> S3Result<BTreeMap<String, String>> {
    let pairs = tagging.tag_set.into_iter();
    checked(
        pairs.map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default())),
        most,
    )
}

fn tag_set(tags: BTreeMap<String, String>) -> TagSet {
    let tag = |(name, value)| Tag {
        key: Some(for_xml(name)),
        value: Some(for_xml(value)),
    };
    tags.into_iter().map(tag).collect()
}

pub(crate) async fn get_object_tagging(
    authorizer: Authorizer,
    request: S3Request<GetObjectTaggingInput>,
) -> S3Result<S3Response<GetObjectTaggingOutput>> {
    let input = request.input;
    let at = (input.bucket.as_str(), input.key.as_str());
    let (call, object) = authorizer
        .object(Action::GetObjectTagging, at, input.version_id.as_deref())
        .await?;
    Ok(S3Response::new(GetObjectTaggingOutput {
        version_id: object.version_id(call.session.bucket(&input.bucket).await?.versioning),
        tag_set: tag_set(object.attributes.tags),
    }))
}

/// Replaces the tags of a version. Returns the id of that version.
async fn set_tags(
    authorizer: Authorizer,
    action: Action,
    at: (&str, &str),
    version: Option<String>,
    tags: &BTreeMap<String, String>,
) -> S3Result<Option<String>> {
    let (call, object) = authorizer.object(action, at, version.as_deref()).await?;
    let tags = fields::json_of(Some(tags).filter(|tags| !tags.is_empty()));
    fields::set_field(&call.session, at, &object, "tags", tags).await?;
    Ok(object.version_id(call.session.bucket(at.0).await?.versioning))
}

pub(crate) async fn put_object_tagging(
    mut authorizer: Authorizer,
    request: S3Request<PutObjectTaggingInput>,
) -> S3Result<S3Response<PutObjectTaggingOutput>> {
    let input = request.input;
    let at = (input.bucket.as_str(), input.key.as_str());
    let tags = tags_of(input.tagging, MAX_TAGS)?;
    authorizer.facts.set_tags(&tags);
    let version_id = set_tags(authorizer, Action::PutObjectTagging, at, input.version_id, &tags).await?;
    Ok(S3Response::new(PutObjectTaggingOutput { version_id }))
}

pub(crate) async fn delete_object_tagging(
    authorizer: Authorizer,
    request: S3Request<DeleteObjectTaggingInput>,
) -> S3Result<S3Response<DeleteObjectTaggingOutput>> {
    let input = request.input;
    let at = (input.bucket.as_str(), input.key.as_str());
    let none = BTreeMap::new();
    let version_id = set_tags(
        authorizer,
        Action::DeleteObjectTagging,
        at,
        input.version_id,
        &none,
    )
    .await?;
    Ok(no_content(DeleteObjectTaggingOutput { version_id }))
}

pub(crate) async fn get_bucket_tagging(
    call: &Call,
    request: S3Request<GetBucketTaggingInput>,
) -> S3Result<S3Response<GetBucketTaggingOutput>> {
    let tags = buckets::settings_of(&call.session, &request.input.bucket)
        .await?
        .tags;
    let tags = tags.ok_or_else(|| s3_error!(NoSuchTagSet, "the bucket has no tags"))?;
    let tag_set = tag_set(tags);
    Ok(S3Response::new(GetBucketTaggingOutput { tag_set }))
}

pub(crate) async fn put_bucket_tagging(
    call: &Call,
    request: S3Request<PutBucketTaggingInput>,
) -> S3Result<S3Response<PutBucketTaggingOutput>> {
    let tags = tags_of(request.input.tagging, MAX_BUCKET_TAGS)?;
    let bucket = &request.input.bucket;
    buckets::set_bucket(&call.session, bucket, bucket_attributes::TAGS, Some(&tags)).await?;
    Ok(S3Response::new(PutBucketTaggingOutput {}))
}

pub(crate) async fn delete_bucket_tagging(
    call: &Call,
    request: S3Request<DeleteBucketTaggingInput>,
) -> S3Result<S3Response<DeleteBucketTaggingOutput>> {
    let bucket = &request.input.bucket;
    buckets::set_bucket::<()>(&call.session, bucket, bucket_attributes::TAGS, None).await?;
    Ok(no_content(DeleteBucketTaggingOutput {}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_has_encoded_tags() {
        let tags_of_header = |value: Option<&str>| {
            let header = value.map(|value| ("x-amz-tagging".parse().unwrap(), value.parse().unwrap()));
            tags_of_header(&HeaderMap::from_iter(header))
        };
        let tags = tags_of_header(Some("a=b&c%20d=e%26f+g&h")).unwrap();
        let expected = [("a", "b"), ("c d", "e&f g"), ("h", "")];
        assert_eq!(tags, expected.map(|(a, b)| (a.to_owned(), b.to_owned())).into());
        assert!(tags_of_header(Some("a=1&a=2")).is_err());
        assert!(tags_of_header(Some("=1")).is_err());
        let many: Vec<_> = (0..11).map(|n| format!("{n}=x")).collect();
        assert!(tags_of_header(Some(&many.join("&"))).is_err());
    }
}
