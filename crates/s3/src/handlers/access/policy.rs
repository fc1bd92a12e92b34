//! The policy of a bucket, its public access block and its ownership controls.

use http::StatusCode;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::acl::acl_in_the_way;
use crate::handlers::call::Call;
use crate::handlers::errors::custom_error;
use crate::policy::access::{AccessDocument, Block, Ownership};
use crate::policy::document;
use crate::store::{access, buckets};

async fn stored(call: &Call, bucket: &str) -> S3Result<AccessDocument> {
    Ok(buckets::settings_of(&call.session, bucket).await?.access.stored)
}

async fn change<T: Default>(
    call: &Call,
    bucket: &str,
    change: impl Fn(&mut AccessDocument) -> S3Result<()>,
) -> S3Result<S3Response<T>> {
    access::change(&call.session, bucket, change).await?;
    Ok(S3Response::new(T::default()))
}

macro_rules! deletions {
    ($($name:ident: $input:ident => $output:ident, $field:ident;)*) => {
        $(
            pub(crate) async fn $name(call: &Call, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                let remove = |stored: &mut AccessDocument| {
                    stored.$field = None;
                    Ok(())
                };
                change(call, &request.input.bucket, remove).await
            }
        )*
    };
}

deletions! {
    delete_bucket_ownership_controls: DeleteBucketOwnershipControlsInput => DeleteBucketOwnershipControlsOutput, ownership;
    delete_bucket_policy: DeleteBucketPolicyInput => DeleteBucketPolicyOutput, policy;
}

pub(crate) async fn delete_public_access_block(
    call: &Call,
    request: S3Request<DeletePublicAccessBlockInput>,
) -> S3Result<S3Response<DeletePublicAccessBlockOutput>> {
    let remove = |stored: &mut AccessDocument| {
        stored.block = None;
        stored.is_unblocked = stored.guards_acls;
        Ok(())
    };
    change(call, &request.input.bucket, remove).await
}

pub(crate) async fn get_bucket_policy(
    call: &Call,
    request: S3Request<GetBucketPolicyInput>,
) -> S3Result<S3Response<GetBucketPolicyOutput>> {
    match stored(call, &request.input.bucket).await?.policy {
        None => Err(s3_error!(NoSuchBucketPolicy, "the bucket has no policy")),
        policy => Ok(S3Response::new(GetBucketPolicyOutput { policy })),
    }
}

pub(crate) async fn put_bucket_policy(
    call: &Call,
    request: S3Request<PutBucketPolicyInput>,
) -> S3Result<S3Response<PutBucketPolicyOutput>> {
    let PutBucketPolicyInput { bucket, policy, .. } = &request.input;
    call.session.bucket_node(bucket).await?;
    // Check the right first. Otherwise the error about an unknown principal would tell anybody which users exist.
    call.session.check_administers(bucket).await?;
    // Windows editors begin a file with a byte order mark.
    let text = policy.trim_start_matches('\u{feff}');
    let policy =
        document::Policy::new(text, Some(bucket)).map_err(|why| s3_error!(MalformedPolicy, "{why}"))?;
    if let Some(name) = call.unknown_user(policy.users().cloned().collect()).await? {
        return Err(s3_error!(
            MalformedPolicy,
            "the principal {name} is no user of this cluster"
        ));
    }
    let set = |stored: &mut AccessDocument| {
        if stored.block().block_public_policy && policy.is_public() {
            return Err(s3_error!(
                AccessDenied,
                "the public access block of the bucket has BlockPublicPolicy"
            ));
        }
        stored.policy = Some(text.to_owned());
        Ok(())
    };
    change(call, bucket, set).await
}

pub(crate) async fn get_bucket_policy_status(
    call: &Call,
    request: S3Request<GetBucketPolicyStatusInput>,
) -> S3Result<S3Response<GetBucketPolicyStatusOutput>> {
    let settings = buckets::settings_of(&call.session, &request.input.bucket).await?;
    let is_public = Some(settings.access.is_public());
    Ok(S3Response::new(GetBucketPolicyStatusOutput {
        policy_status: Some(PolicyStatus { is_public }),
    }))
}

pub(crate) async fn get_public_access_block(
    call: &Call,
    request: S3Request<GetPublicAccessBlockInput>,
) -> S3Result<S3Response<GetPublicAccessBlockOutput>> {
    let Some(block) = stored(call, &request.input.bucket).await?.block else {
        let why = "the bucket has no public access block";
        return Err(custom_error(
            "NoSuchPublicAccessBlockConfiguration",
            StatusCode::NOT_FOUND,
            why,
        ));
    };
    Ok(S3Response::new(GetPublicAccessBlockOutput {
        public_access_block_configuration: Some(PublicAccessBlockConfiguration {
            block_public_acls: Some(block.block_public_acls),
            block_public_policy: Some(block.block_public_policy),
            ignore_public_acls: Some(block.ignore_public_acls),
            restrict_public_buckets: Some(block.restrict_public_buckets),
        }),
    }))
}

pub(crate) async fn put_public_access_block(
    call: &Call,
    request: S3Request<PutPublicAccessBlockInput>,
) -> S3Result<S3Response<PutPublicAccessBlockOutput>> {
    let sent = request.input.public_access_block_configuration;
    let set = |stored: &mut AccessDocument| {
        stored.block = Some(Block {
            block_public_acls: sent.block_public_acls == Some(true),
            ignore_public_acls: sent.ignore_public_acls == Some(true),
            block_public_policy: sent.block_public_policy == Some(true),
            restrict_public_buckets: sent.restrict_public_buckets == Some(true),
        });
        Ok(())
    };
    change(call, &request.input.bucket, set).await
}

pub(crate) fn ownership_named(name: &str) -> Option<Ownership> {
    serde_json::from_value(name.into()).ok()
}

pub(crate) async fn get_bucket_ownership_controls(
    call: &Call,
    request: S3Request<GetBucketOwnershipControlsInput>,
) -> S3Result<S3Response<GetBucketOwnershipControlsOutput>> {
    let Some(ownership) = stored(call, &request.input.bucket).await?.ownership else {
        let why = "the bucket has no ownership controls";
        return Err(custom_error(
            "OwnershipControlsNotFoundError",
            StatusCode::NOT_FOUND,
            why,
        ));
    };
    let object_ownership = format!("{ownership:?}").into();
    Ok(S3Response::new(GetBucketOwnershipControlsOutput {
        ownership_controls: Some(OwnershipControls {
            rules: vec![OwnershipControlsRule { object_ownership }],
        }),
    }))
}

pub(crate) async fn put_bucket_ownership_controls(
    call: &Call,
    request: S3Request<PutBucketOwnershipControlsInput>,
) -> S3Result<S3Response<PutBucketOwnershipControlsOutput>> {
    let ownership = match &request.input.ownership_controls.rules[..] {
        [rule] => ownership_named(rule.object_ownership.as_str()),
        _ => None,
    };
    let malformed = || {
        s3_error!(
            MalformedXML,
            "one rule must name BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter"
        )
    };
    let ownership = ownership.ok_or_else(malformed)?;
    let set = |stored: &mut AccessDocument| {
        stored.ownership = Some(ownership);
        if !stored.has_acls() && stored.acl.names_others() {
            Err(acl_in_the_way())
        } else {
            Ok(())
        }
    };
    change(call, &request.input.bucket, set).await
}
