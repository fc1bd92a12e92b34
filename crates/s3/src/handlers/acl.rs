//! Access control lists. There is only the private one.

use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::call::Call;
use crate::handlers::errors::not_implemented;
use crate::handlers::fields::owner;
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
pub(crate) fn check_acl(canned: Option<&str>, has_others: bool) -> S3Result<()> {
    match canned {
        None | Some("private" | "bucket-owner-full-control" | "bucket-owner-read") if !has_others => Ok(()),
        _ => Err(s3_error!(
            AccessControlListNotSupported,
            "MinFS has no access control lists but private: give users grants instead"
        )),
    }
}

/// Whether a list names somebody beside the owner.
fn gives_access(policy: Option<&AccessControlPolicy>) -> bool {
    let grants = policy.and_then(|policy| policy.grants.as_ref());
    grants.is_some_and(|grants| {
        grants.iter().any(|grant| {
            let id = grant.grantee.as_ref().and_then(|grantee| grantee.id.clone());
            id != owner().id
        })
    })
}

/// Refuses what the gateway cannot promise: encryption with keys of the client or of a key server, and object lock.
macro_rules! check_promises {
    ($input:expr) => {{
        let input = &$input;
        let encrypted = input.sse_customer_algorithm.is_some()
            || input.sse_customer_key.is_some()
            || input.server_side_encryption.is_some();
        let locked = input.object_lock_mode.is_some() || input.object_lock_legal_hold_status.is_some();
        $crate::handlers::acl::check_features(encrypted, locked)?;
        let grants = input.grant_full_control.is_some()
            || input.grant_read.is_some()
            || input.grant_read_acp.is_some()
            || input.grant_write_acp.is_some();
        $crate::handlers::acl::check_acl(input.acl.as_ref().map(|acl| acl.as_str()), grants)?;
    }};
}
pub(crate) use check_promises;

pub(crate) fn check_features(encrypted: bool, locked: bool) -> S3Result<()> {
    match (encrypted, locked) {
        (true, _) => Err(not_implemented("encryption of single objects")),
        (_, true) => Err(not_implemented("object lock")),
        (false, false) => Ok(()),
    }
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
    let others = gives_access(input.access_control_policy.as_ref())
        || input.grant_read.is_some()
        || input.grant_write.is_some()
        || input.grant_full_control.is_some();
    check_acl(input.acl.as_ref().map(|acl| acl.as_str()), others)?;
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
    let others = gives_access(input.access_control_policy.as_ref())
        || input.grant_read.is_some()
        || input.grant_write.is_some()
        || input.grant_full_control.is_some();
    check_acl(input.acl.as_ref().map(|acl| acl.as_str()), others)?;
    Ok(S3Response::new(PutObjectAclOutput::default()))
}
