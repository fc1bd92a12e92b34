//! Lists the versions of objects.

use minfs_client::proto::objects::object_keys::version_id;
use s3s::dto::*;
use s3s::xml::Serializer;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::extensions::{ListedMetadata, MoreElements, response_with};
use crate::handlers::fields::{Encoding, for_xml, key_of_marker, last_modified, owner, time_of_marker};
use crate::handlers::list::page_of;
use crate::policy::actions::Action;
use crate::store::attributes::{Attributes, etag_of};
use crate::store::objects::size_of_object;
use crate::store::versions;

pub(crate) async fn list_object_versions(
    authorizer: Authorizer,
    request: S3Request<ListObjectVersionsInput>,
) -> S3Result<S3Response<ListObjectVersionsOutput>> {
    let input = request.input;
    let call = &authorizer
        .allow(Action::ListBucketVersions, &input.bucket, None)
        .await?;
    let encoding = Encoding::new(input.encoding_type.as_ref())?;
    let mut wanted = page_of(input.prefix, input.delimiter.clone(), input.max_keys)?;
    wanted.begin_behind(key_of_marker(input.key_marker.as_ref()).as_ref());
    let behind = input.version_id_marker.as_deref().filter(|id| !id.is_empty());
    if behind.is_some() && wanted.after.key.is_empty() {
        return Err(s3_error!(
            InvalidArgument,
            "a version-id marker needs a key marker"
        ));
    }
    let mut metadata = ListedMetadata::new(&authorizer, call, &input.bucket, &mut wanted).await?;
    let (page, next) =
        versions::page_of_versions(&call.session, &input.bucket, wanted.clone(), behind).await?;
    let uids = page.iter().flat_map(|it| &it.node).map(|node| node.uid).collect();
    let owners = call.owners(&input.bucket, uids).await?;
    // After a full page, the next page starts after the last entry. After a page that hit the time limit, it starts
    // after the last key that was scanned, even if that key was not listed.
    let last = page.last().filter(|last| {
        next.as_ref()
            .is_some_and(|next| page.len() == wanted.limit as usize || next.key == last.key)
    });
    let marker = last.map(|last| (last.key.clone(), if last.id.is_empty() { 0 } else { last.stored }));
    let marker = marker.or(next.map(|next| (next.key, next.version)));
    let mut output = ListObjectVersionsOutput {
        name: Some(input.bucket.clone()),
        is_truncated: Some(marker.is_some()),
        max_keys: Some(wanted.limit),
        prefix: Some(encoding.of(wanted.prefix)),
        key_marker: Some(encoding.of(input.key_marker.unwrap_or_default())),
        version_id_marker: input.version_id_marker.map(for_xml),
        next_key_marker: marker.as_ref().map(|(key, _)| encoding.marker(key.clone())),
        // Always use the stamp-based id as the marker. The id `null` could refer to a different version once the
        // present `null` version is deleted.
        next_version_id_marker: marker
            .filter(|(_, stored)| *stored > 0)
            .map(|(_, stored)| version_id(stored)),
        delimiter: encoding.delimiter(input.delimiter),
        encoding_type: input.encoding_type,
        ..ListObjectVersionsOutput::default()
    };
    // s3s would write all delete markers before all versions. But clients such as `mc` rely on S3's order, in which the
    // entries of a key stand together, newest first.
    let mut entries = Vec::new();
    let mut xml = Serializer::new(&mut entries);
    let mut prefixes = Vec::new();
    for version in page {
        if let Some((metadata, node)) = metadata.as_mut().zip(version.node.as_ref()) {
            metadata.add(&version.key, Some(&version.id), &Attributes::of(node));
        }
        let marked_at = time_of_marker(&version);
        let key = encoding.of(version.key);
        let id = version.id;
        if id.is_empty() {
            prefixes.push(CommonPrefix { prefix: Some(key) });
            continue;
        }
        let written = if let Some(node) = version.node {
            let attributes = Attributes::of(&node);
            let object = ObjectVersion {
                e_tag: Some(ETag::Strong(etag_of(&node, &attributes))),
                is_latest: Some(version.is_latest),
                key: Some(key.clone()),
                last_modified: Some(last_modified(&node)),
                owner: Some(owner(&owners.of_object(node.uid, &attributes))),
                size: i64::try_from(size_of_object(&node, &attributes)).ok(),
                storage_class: Some(ObjectVersionStorageClass::from(
                    attributes
                        .header("x-amz-storage-class")
                        .unwrap_or_else(|| ObjectVersionStorageClass::STANDARD.to_owned()),
                )),
                version_id: Some(id),
                ..ObjectVersion::default()
            };
            xml.content("Version", &object)
        } else {
            let marker = DeleteMarkerEntry {
                is_latest: Some(version.is_latest),
                key: Some(key.clone()),
                last_modified: Some(marked_at),
                owner: Some(owner(&owners.of_bucket())),
                version_id: Some(id),
            };
            xml.content("DeleteMarker", &marker)
        };
        written.map_err(S3Error::internal_error)?;
    }
    output.common_prefixes = Some(prefixes);
    let mut entries = String::from_utf8_lossy(&entries).into_owned();
    if let Some(metadata) = metadata {
        entries = metadata.elements("</Version>").added_to(&entries);
    }
    let entries = MoreElements {
        before: "</ListVersionsResult>",
        texts: vec![entries],
    };
    Ok(response_with(output, Some(entries)))
}
