//! Creates, lists and deletes buckets, and switches their versioning.

pub(crate) mod configuration;
pub(crate) mod notifications;

use minfs_client::files::time_of;
use minfs_client::proto::objects::object_keys::is_bucket_name;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::acl::{acl_in, acl_in_the_way, for_bucket, resolved};
use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::access::policy::ownership_named;
use crate::handlers::call::Call;
use crate::handlers::fields::{for_xml, no_content, owner, time_of_change};
use crate::policy::access::AccessDocument;
use crate::settings::DEFAULT_REGION;
use crate::store::buckets;
use crate::store::error::StoreError;
use crate::store::settings::Versioning;

/// The maximum number of buckets in one response, as in AWS.
const MAX_BUCKETS: i32 = 10_000;

pub(crate) async fn list_buckets(
    authorizer: Authorizer,
    request: S3Request<ListBucketsInput>,
) -> S3Result<S3Response<ListBucketsOutput>> {
    let call = authorizer.as_user()?;
    let input = request.input;
    let most = match input.max_buckets.unwrap_or(MAX_BUCKETS) {
        most @ 1.. => most.min(MAX_BUCKETS).unsigned_abs() as usize,
        _ => return Err(s3_error!(InvalidArgument, "max-buckets must be more than 0")),
    };
    let is_here = input
        .bucket_region
        .is_none_or(|region| region == call.settings.region);
    let prefix = input.prefix.clone().unwrap_or_default();
    let after = input.continuation_token;
    let is_wanted = |name: &str| {
        is_here
            && is_bucket_name(name)
            && name.starts_with(&prefix)
            && after.as_deref().is_none_or(|after| name > after)
    };
    let found = buckets::buckets(&call.session, is_wanted, most + 1).await?;
    let buckets = found.into_iter().map(|node| Bucket {
        creation_date: Some(match node.created {
            Some(created) => time_of(created.ms).into(),
            None => time_of_change(node.version),
        }),
        name: Some(node.name),
        ..Bucket::default()
    });
    let mut buckets: Vec<Bucket> = buckets.collect();
    let has_more = buckets.len() > most;
    buckets.truncate(most);
    let last = buckets.last().and_then(|last| last.name.clone());
    Ok(S3Response::new(ListBucketsOutput {
        buckets: Some(buckets),
        continuation_token: last.filter(|_| has_more),
        owner: Some(owner(&call.session.user)),
        prefix: input.prefix.map(for_xml),
    }))
}

/// Returns whether a request to create an existing bucket should succeed. AWS lets it succeed for the bucket's owner in
/// the default region. MinFS also requires that the bucket already has the requested settings, because the request
/// never changes them.
async fn is_as_wanted(call: &Call, bucket: &str, wanted: &AccessDocument, has_lock: bool) -> S3Result<bool> {
    let present = match buckets::settings_of(&call.session, bucket).await {
        // The name is taken by a file, not by a bucket.
        Err(StoreError::NoSuchBucket(_)) => return Ok(false),
        present => present?,
    };
    let stored = &present.access.stored;
    Ok(call.settings.region == DEFAULT_REGION
        && stored.acl == wanted.acl
        && (wanted.ownership.is_none() || stored.ownership == wanted.ownership)
        && (present.has_object_lock || !has_lock)
        && call.bucket_owner(bucket).await? == call.session.user)
}

pub(crate) async fn create_bucket(
    authorizer: Authorizer,
    request: S3Request<CreateBucketInput>,
) -> S3Result<S3Response<CreateBucketOutput>> {
    let call = authorizer.as_user()?;
    let input = request.input;
    let bucket = input.bucket.as_str();
    // Each dot-separated part of the name must be a valid label in a host name.
    if !s3s::path::check_bucket_name(bucket) || bucket.contains(".-") || bucket.contains("-.") {
        return Err(s3_error!(
            InvalidBucketName,
            "not a valid name for a new bucket: {bucket}"
        ));
    }
    let named = |name: ObjectOwnership| {
        let unknown = || s3_error!(InvalidArgument, "there is no object ownership {}", name.as_str());
        ownership_named(name.as_str()).ok_or_else(unknown)
    };
    let acl = acl_in(&request.headers)?.unwrap_or_default();
    let access = AccessDocument {
        acl: for_bucket(resolved(&call, acl, &call.session.user).await?),
        ownership: input.object_ownership.map(named).transpose()?,
        ..AccessDocument::default()
    };
    if !access.has_acls() && access.acl.names_others() {
        return Err(acl_in_the_way());
    }
    let has_lock = input.object_lock_enabled_for_bucket == Some(true);
    match buckets::create_bucket(&call.session, bucket, &access, has_lock).await {
        Err(StoreError::BucketExists(_)) if is_as_wanted(&call, bucket, &access, has_lock).await? => (),
        created => created?,
    }
    Ok(S3Response::new(CreateBucketOutput {
        location: Some(format!("/{bucket}")),
        bucket_arn: None,
    }))
}

pub(crate) async fn head_bucket(
    call: &Call,
    request: S3Request<HeadBucketInput>,
) -> S3Result<S3Response<HeadBucketOutput>> {
    call.session.bucket_node(&request.input.bucket).await?;
    Ok(S3Response::new(HeadBucketOutput {
        bucket_region: Some(call.settings.region.clone()),
        ..HeadBucketOutput::default()
    }))
}

pub(crate) async fn delete_bucket(
    call: &Call,
    request: S3Request<DeleteBucketInput>,
) -> S3Result<S3Response<DeleteBucketOutput>> {
    let bucket = &request.input.bucket;
    if call.actions_in(bucket).await?.is_some() {
        return Err(s3_error!(
            AccessDenied,
            "a user with s3_actions in a bucket may not delete it"
        ));
    }
    buckets::delete_bucket(&call.session, bucket).await?;
    Ok(no_content(DeleteBucketOutput {}))
}

pub(crate) async fn get_bucket_versioning(
    call: &Call,
    request: S3Request<GetBucketVersioningInput>,
) -> S3Result<S3Response<GetBucketVersioningOutput>> {
    let status = match buckets::settings_of(&call.session, &request.input.bucket)
        .await?
        .versioning
    {
        Versioning::Never => None,
        Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
        Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
    };
    Ok(S3Response::new(GetBucketVersioningOutput {
        status: status.map(BucketVersioningStatus::from_static),
        mfa_delete: None,
    }))
}

pub(crate) async fn put_bucket_versioning(
    call: &Call,
    request: S3Request<PutBucketVersioningInput>,
) -> S3Result<S3Response<PutBucketVersioningOutput>> {
    let PutBucketVersioningInput {
        bucket,
        versioning_configuration: wanted,
        ..
    } = request.input;

    let status = wanted.status.as_ref().map(|status| status.as_str());
    let status = match status {
        Some(status @ (BucketVersioningStatus::ENABLED | BucketVersioningStatus::SUSPENDED)) => status,
        Some(_) | None => {
            return Err(s3_error!(
                IllegalVersioningConfigurationException,
                "the status must be Enabled or Suspended"
            ));
        }
    };
    buckets::set_versioning(&call.session, &bucket, status == BucketVersioningStatus::ENABLED).await?;
    Ok(S3Response::new(PutBucketVersioningOutput {}))
}

pub(crate) async fn get_bucket_location(
    call: &Call,
    request: S3Request<GetBucketLocationInput>,
) -> S3Result<S3Response<GetBucketLocationOutput>> {
    call.session.bucket_node(&request.input.bucket).await?;
    let region = call.settings.region.clone();
    // AWS reports an empty location for the default region.
    let region = Some(region).filter(|region| region != DEFAULT_REGION);
    Ok(S3Response::new(GetBucketLocationOutput {
        location_constraint: region.map(BucketLocationConstraint::from),
    }))
}
