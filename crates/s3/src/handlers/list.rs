//! The handlers for `ListObjects` and `ListObjectsV2`. `store::list` explains how a listing works.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use minfs_client::proto::v1::{FoundObject, Position};
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::Call;
use crate::handlers::extensions::{ListedMetadata, response_with};
use crate::handlers::fields::{Encoding, for_xml, key_of_marker, last_modified, limit, owner, parameters_of};
use crate::policy::actions::Action;
use crate::store::attributes::{Attributes, etag_of};
use crate::store::list::{self, ListParameters};
use crate::store::objects::size_of_object;

fn token_of(position: &Position) -> String {
    let mark = if position.whole_prefix { 'p' } else { 'k' };
    BASE64_URL_SAFE_NO_PAD.encode(format!("{mark}{}", position.key))
}

fn position_of(token: &str) -> S3Result<Position> {
    let decoded = BASE64_URL_SAFE_NO_PAD.decode(token).ok();
    let decoded = decoded.and_then(|token| String::from_utf8(token).ok());
    let parts = decoded.as_ref().and_then(|token| token.split_at_checked(1));
    match parts {
        Some((mark @ ("k" | "p"), key)) => Ok(Position {
            key: key.to_owned(),
            whole_prefix: mark == "p",
            version: 0,
        }),
        _ => Err(s3_error!(
            InvalidArgument,
            "the continuation token is not one of this gateway"
        )),
    }
}

/// Returns the parameters for the first page of a listing of objects or versions.
pub(super) fn page_of(
    prefix: Option<String>,
    delimiter: Option<String>,
    max_keys: Option<i32>,
) -> S3Result<ListParameters> {
    Ok(ListParameters {
        prefix: prefix.unwrap_or_default(),
        delimiter: delimiter.unwrap_or_default(),
        limit: limit(max_keys)?,
        time_limit: Some(list::TIME_LIMIT),
        ..ListParameters::default()
    })
}

/// One page of a listing: its objects, its common prefixes, and the position of the next page.
struct ListedPage {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    next: Option<Position>,
}

async fn listed(
    call: &Call,
    bucket: &str,
    wanted: &ListParameters,
    encoding: Encoding,
    with_owner: bool,
    mut metadata: Option<&mut ListedMetadata<'_>>,
) -> S3Result<ListedPage> {
    let (found, next) = list::list(&call.session, bucket, wanted).await?;
    let owners = if with_owner {
        Some(
            call.owners(
                bucket,
                found
                    .iter()
                    .flat_map(|it| &it.node)
                    .map(|node| node.uid)
                    .collect(),
            )
            .await?,
        )
    } else {
        None
    };
    let mut objects = Vec::new();
    let mut prefixes = Vec::new();
    for FoundObject { key, node, .. } in found {
        if let Some((metadata, node)) = metadata.as_mut().zip(node.as_ref()) {
            metadata.add(&key, None, &Attributes::of(node));
        }
        let key = Some(encoding.of(key));
        let Some(node) = node else {
            prefixes.push(CommonPrefix { prefix: key });
            continue;
        };
        let attributes = Attributes::of(&node);
        let size = size_of_object(&node, &attributes);
        let class = attributes.header("x-amz-storage-class");
        objects.push(Object {
            e_tag: Some(ETag::Strong(etag_of(&node, &attributes))),
            key,
            last_modified: Some(last_modified(&node)),
            owner: owners
                .as_ref()
                .map(|owners| owner(&owners.of_object(node.uid, &attributes))),
            size: i64::try_from(size).ok(),
            storage_class: Some(class.map_or_else(
                || ObjectStorageClass::from_static(ObjectStorageClass::STANDARD),
                ObjectStorageClass::from,
            )),
            ..Object::default()
        });
    }
    Ok(ListedPage {
        objects,
        prefixes,
        next,
    })
}

pub(crate) async fn list_objects(
    call: &Call,
    request: S3Request<ListObjectsInput>,
) -> S3Result<S3Response<ListObjectsOutput>> {
    let input = request.input;
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let mut wanted = page_of(input.prefix, input.delimiter.clone(), input.max_keys)?;
    wanted.begin_behind(key_of_marker(input.marker.as_ref()).as_ref());
    let listed = listed(call, &input.bucket, &wanted, encoding, true, None).await?;
    Ok(S3Response::new(ListObjectsOutput {
        name: Some(input.bucket),
        prefix: Some(encoding.of(wanted.prefix)),
        marker: Some(encoding.of(input.marker.unwrap_or_default())),
        max_keys: Some(wanted.limit),
        is_truncated: Some(listed.next.is_some()),
        contents: Some(listed.objects),
        common_prefixes: Some(listed.prefixes),
        delimiter: encoding.delimiter(input.delimiter),
        next_marker: listed.next.map(|next| encoding.marker(next.key)),
        encoding_type: input.encoding_type,
        request_charged: None,
    }))
}

pub(crate) async fn list_objects_v2(
    authorizer: Authorizer,
    request: S3Request<ListObjectsV2Input>,
) -> S3Result<S3Response<ListObjectsV2Output>> {
    let input = request.input;
    let call = &authorizer.allow(Action::ListBucket, &input.bucket, None).await?;
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let mut wanted = page_of(input.prefix, input.delimiter.clone(), input.max_keys)?;
    let token = input.continuation_token.as_ref();
    match token.filter(|token| !token.is_empty()) {
        Some(token) => wanted.after = position_of(token)?,
        None => wanted.begin_behind(input.start_after.as_ref()),
    }
    let with_owner = input.fetch_owner.unwrap_or(false);
    let mut metadata = ListedMetadata::new(&authorizer, call, &input.bucket, &mut wanted).await?;
    let listed = listed(
        call,
        &input.bucket,
        &wanted,
        encoding,
        with_owner,
        metadata.as_mut(),
    )
    .await?;
    let more = metadata.map(|metadata| metadata.elements("</Contents>"));
    let count = listed.objects.len() + listed.prefixes.len();
    let output = ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: Some(encoding.of(wanted.prefix)),
        max_keys: Some(wanted.limit),
        key_count: i32::try_from(count).ok(),
        // Echo the token from the raw query, because s3s treats an empty parameter as missing.
        continuation_token: parameters_of(&request.uri)
            .find_map(|(name, token)| (name == "continuation-token").then(|| for_xml(token.into_owned()))),
        is_truncated: Some(listed.next.is_some()),
        next_continuation_token: listed.next.as_ref().map(token_of),
        contents: Some(listed.objects),
        common_prefixes: Some(listed.prefixes),
        delimiter: encoding.delimiter(input.delimiter),
        encoding_type: input.encoding_type,
        start_after: input.start_after.map(|text| encoding.of(text)),
        request_charged: None,
    };
    Ok(response_with(output, more))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_position() {
        for whole_prefix in [false, true] {
            let position = Position {
                key: "ä/b c".to_owned(),
                whole_prefix,
                version: 0,
            };
            assert_eq!(position_of(&token_of(&position)).unwrap(), position);
        }
        for wrong in ["", "x", "%%", "eHg"] {
            assert!(position_of(wrong).is_err(), "{wrong}");
        }
    }
}
