//! Access control lists. There is only the private one.

use http::HeaderMap;
use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::call::Call;
use crate::handlers::fields::{owner, text_of};
use crate::store::objects::Find;
use crate::store::versions;

/// The only access control list: everything is the owner's. Who may do what is decided by the grants of MinFS.
fn private() -> (Option<Owner>, Option<Grants>) {
    let Owner { display_name, id } = owner();
    let grant = Grant {
        grantee: Some(Grantee {
            display_name,
            email_address: None,
            id,
            type_: Type::from_static(Type::CANONICAL_USER),
            uri: None,
        }),
        permission: Some(Permission::from_static(Permission::FULL_CONTROL)),
    };
    (Some(owner()), Some(vec![grant]))
}

/// Accepts the canned lists that give nobody else access.
pub(crate) fn check_acl(headers: &HeaderMap, has_others: bool) -> S3Result<()> {
    let mut grants = headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("x-amz-grant-"));
    let has_others = has_others || grants.any(|(_, grantees)| !grantees.is_empty());
    match text_of(headers, "x-amz-acl").as_deref() {
        None | Some("private" | "bucket-owner-full-control" | "bucket-owner-read") if !has_others => Ok(()),
        _ => Err(s3_error!(
            AccessControlListNotSupported,
            "MinFS has no access control lists but private: give users grants instead"
        )),
    }
}

/// Whether a list names somebody beside the owner.
fn gives_access(policy: Option<&AccessControlPolicy>) -> bool {
    let grants = policy.iter().flat_map(|policy| policy.grants.iter().flatten());
    let mut ids = grants.map(|grant| grant.grantee.as_ref().and_then(|grantee| grantee.id.as_ref()));
    let new_owner = policy.and_then(|policy| policy.owner.as_ref()?.id.as_ref());
    let ours = owner().id;
    ids.any(|id| id != ours.as_ref()) || new_owner.is_some_and(|id| Some(id) != ours.as_ref())
}

pub(crate) async fn get_bucket_acl(
    call: &Call,
    request: S3Request<GetBucketAclInput>,
) -> S3Result<S3Response<GetBucketAclOutput>> {
    call.session.bucket_node(&request.input.bucket).await?;
    let (owner, grants) = private();
    Ok(S3Response::new(GetBucketAclOutput { owner, grants }))
}

pub(crate) async fn put_bucket_acl(
    call: &Call,
    request: S3Request<PutBucketAclInput>,
) -> S3Result<S3Response<PutBucketAclOutput>> {
    let input = request.input;
    call.session.bucket_node(&input.bucket).await?;
    check_acl(
        &request.headers,
        gives_access(input.access_control_policy.as_ref()),
    )?;
    Ok(S3Response::new(PutBucketAclOutput {}))
}

pub(crate) async fn get_object_acl(
    call: &Call,
    request: S3Request<GetObjectAclInput>,
) -> S3Result<S3Response<GetObjectAclOutput>> {
    let input = request.input;
    let version = input.version_id.as_deref();
    versions::existing(
        &call.session,
        &input.bucket,
        &input.key,
        version,
        Find::Attributes,
    )
    .await?;
    let (owner, grants) = private();
    Ok(S3Response::new(GetObjectAclOutput {
        owner,
        grants,
        request_charged: None,
    }))
}

pub(crate) async fn put_object_acl(
    call: &Call,
    request: S3Request<PutObjectAclInput>,
) -> S3Result<S3Response<PutObjectAclOutput>> {
    let input = request.input;
    let version = input.version_id.as_deref();
    versions::existing(
        &call.session,
        &input.bucket,
        &input.key,
        version,
        Find::Attributes,
    )
    .await?;
    check_acl(
        &request.headers,
        gives_access(input.access_control_policy.as_ref()),
    )?;
    Ok(S3Response::new(PutObjectAclOutput::default()))
}
