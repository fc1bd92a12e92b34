//! Access control lists (ACLs) of buckets and objects.

use http::{HeaderMap, StatusCode};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::call::{ANY_OWNER, Call};
use crate::handlers::errors::{custom_error, not_implemented};
use crate::handlers::fields::{for_xml, owner, text_of};
use crate::policy::access::AccessDocument;
use crate::policy::acl::{self, Acl, ObjectAcl};
use crate::policy::actions::Action;
use crate::policy::quirks::Quirk;
use crate::store::changes::fields;
use crate::store::error::StoreError;
use crate::store::{access, buckets};

/// The maximum number of grants in an ACL, as in AWS.
const MAX_GRANTS: usize = 100;

const GROUPS: [(acl::Grantee, &str); 3] = [
    (
        acl::Grantee::Everybody,
        "http://acs.amazonaws.com/groups/global/AllUsers",
    ),
    (
        acl::Grantee::Users,
        "http://acs.amazonaws.com/groups/global/AuthenticatedUsers",
    ),
    (
        acl::Grantee::LogDelivery,
        "http://acs.amazonaws.com/groups/s3/LogDelivery",
    ),
];

/// Each permission, with its name in XML and the request header that grants it.
const PERMISSIONS: [(acl::Permission, &str, &str); 5] = [
    (acl::Permission::Read, Permission::READ, "x-amz-grant-read"),
    (acl::Permission::Write, Permission::WRITE, "x-amz-grant-write"),
    (
        acl::Permission::ReadAcp,
        Permission::READ_ACP,
        "x-amz-grant-read-acp",
    ),
    (
        acl::Permission::WriteAcp,
        Permission::WRITE_ACP,
        "x-amz-grant-write-acp",
    ),
    (
        acl::Permission::FullControl,
        Permission::FULL_CONTROL,
        "x-amz-grant-full-control",
    ),
];

/// Parses a grantee. `kind` says how `value` identifies the grantee: `id`, `uri` or `emailAddress`.
fn grantee(kind: &str, value: &str) -> S3Result<acl::Grantee> {
    match kind.to_ascii_lowercase().as_str() {
        "id" => Ok(acl::Grantee::User(value.to_owned())),
        "uri" => {
            let group = GROUPS.into_iter().find(|(_, uri)| *uri == value);
            group
                .map(|(group, _)| group)
                .ok_or_else(|| s3_error!(InvalidArgument, "there is no group {value}"))
        }
        "emailaddress" => Err(s3_error!(
            UnresolvableGrantByEmailAddress,
            "users have no e-mail address: give the name of one as id"
        )),
        _ => Err(s3_error!(InvalidArgument, "a grantee is id=USER or uri=GROUP")),
    }
}

/// Parses the ACL in the headers of a request. Returns `None` if the headers specify no ACL.
pub(crate) fn acl_in(headers: &HeaderMap) -> S3Result<Option<Acl>> {
    let mut grants = Vec::new();
    for (permission, _, header) in PERMISSIONS {
        for named in text_of(headers, header).iter().flat_map(|list| list.split(',')) {
            let (kind, value) = named.split_once('=').unwrap_or_default();
            grants.push((grantee(kind.trim(), value.trim().trim_matches('"'))?, permission));
        }
    }
    match text_of(headers, "x-amz-acl") {
        None => Ok(Some(Acl(grants)).filter(|acl| !acl.0.is_empty())),
        Some(_) if !grants.is_empty() => Err(s3_error!(
            InvalidRequest,
            "a request has a canned ACL or grants, not both"
        )),
        Some(name) => match Acl::canned(&name) {
            None => Err(s3_error!(InvalidArgument, "there is no canned ACL {name}")),
            canned => Ok(canned),
        },
    }
}

/// Parses the ACL that a request sets, from either its headers or its body. `owner` is the owner of the bucket or
/// object.
fn acl_of(headers: &HeaderMap, body: Option<AccessControlPolicy>, owner: &str) -> S3Result<Acl> {
    let body = match (acl_in(headers)?, body) {
        (Some(acl), None) => return Ok(acl),
        (None, Some(body)) => body,
        (Some(_), Some(_)) => {
            return Err(s3_error!(
                UnexpectedContent,
                "an ACL is in the headers or in the body"
            ));
        }
        (None, None) => return Err(s3_error!(MissingSecurityHeader, "the request has no ACL")),
    };
    if body
        .owner
        .and_then(|named| named.id)
        .is_some_and(|id| id != owner && id != ANY_OWNER)
    {
        return Err(s3_error!(
            AccessDenied,
            "an ACL cannot change the owner, who is {owner}"
        ));
    }
    let grants = body.grants.into_iter().flatten().map(|grant| {
        let malformed = || {
            s3_error!(
                MalformedACLError,
                "a grant has one grantee and one of the five permissions"
            )
        };
        let named = grant.permission.as_ref().map(Permission::as_str);
        let permission = PERMISSIONS.into_iter().find(|(_, name, _)| Some(*name) == named);
        let Grantee {
            id,
            uri,
            email_address,
            ..
        } = grant.grantee.ok_or_else(malformed)?;
        let grantee = match (id, uri, email_address) {
            (Some(id), None, _) => grantee("id", &id),
            (None, Some(uri), None) => grantee("uri", &uri),
            (None, None, Some(address)) => grantee("emailAddress", &address),
            _ => Err(malformed()),
        };
        Ok((grantee?, permission.ok_or_else(malformed)?.0))
    });
    grants.collect::<S3Result<_>>().map(Acl)
}

/// Converts an ACL to its stored form, in which the owner is not named. Fails if the ACL names a user who does not
/// exist.
pub(crate) async fn resolved(call: &Call, mut acl: Acl, owner: &str) -> S3Result<Acl> {
    if acl.0.len() > MAX_GRANTS {
        return Err(s3_error!(
            MalformedACLError,
            "an ACL has {MAX_GRANTS} grants at most"
        ));
    }
    let mut names = Vec::new();
    for (grantee, _) in &mut acl.0 {
        match grantee {
            acl::Grantee::User(name) if name == owner || name == ANY_OWNER => *grantee = acl::Grantee::Owner,
            acl::Grantee::User(name) => names.push(name.clone()),
            _ => (),
        }
    }
    match call.unknown_user(names).await? {
        Some(name) => Err(s3_error!(InvalidArgument, "there is no user {name}")),
        None => Ok(acl),
    }
}

/// Fails if the bucket's object ownership setting disables ACLs.
fn check_has_acls(bucket: &AccessDocument) -> S3Result<()> {
    if bucket.has(Quirk::IgnoreAcls) {
        return Err(not_implemented(
            "ACLs in a bucket with the setting like_minio: use a policy",
        ));
    }
    if !bucket.has_acls() {
        return Err(s3_error!(
            AccessControlListNotSupported,
            "the bucket has the object ownership BucketOwnerEnforced: send no ACL, and use a policy"
        ));
    }
    Ok(())
}

/// Fails if a request cannot even set the ACL `private`. MinIO accepts that request.
fn check_accepts_private(bucket: &AccessDocument) -> S3Result<()> {
    if bucket.has(Quirk::IgnoreAcls) {
        return Ok(());
    }
    check_has_acls(bucket)
}

/// Checks that the settings of a bucket permit `acl` on the bucket or on one of its objects.
fn check_allowed(bucket: &AccessDocument, acl: &Acl) -> S3Result<()> {
    if acl.names_others() {
        check_has_acls(bucket)?;
    }
    if acl.is_public() && bucket.block().block_public_acls {
        return Err(s3_error!(
            AccessDenied,
            "the public access block of the bucket has BlockPublicAcls"
        ));
    }
    Ok(())
}

/// Checks that an object may have `acl`, and returns the value to store in the object's attributes.
pub(crate) async fn for_object(
    authorizer: &Authorizer,
    call: &Call,
    bucket: &AccessDocument,
    object: (&str, &str),
    acl: Acl,
) -> S3Result<Option<ObjectAcl>> {
    check_allowed(bucket, &acl)?;
    let lets_change = |(grantee, permission): &(acl::Grantee, _)| {
        *grantee == acl::Grantee::Everybody
            && [acl::Permission::WriteAcp, acl::Permission::FullControl].contains(permission)
    };
    if acl.0.iter().any(lets_change) {
        return Err(not_implemented(
            "WRITE_ACP or FULL_CONTROL of an object for AllUsers",
        ));
    }
    let mut is_approved = false;
    if acl.is_public()
        && bucket.guards_acls
        && let (Ok(own), Some(inode)) = (authorizer.as_user(), bucket.inode)
    {
        is_approved = own.session.administers(inode).await?;
    }
    if acl.is_public() && bucket.needs_approval() && !is_approved {
        return Err(s3_error!(
            AccessDenied,
            "only the bucket's administrator may make an object public, unless she allows it with DeletePublicAccessBlock"
        ));
    }
    let mut stored = bucket.for_object(object.0, object.1, acl);
    if let Some(stored) = &mut stored {
        stored.is_approved = is_approved;
        let own = call.session.store.own_session();
        let last = own.client().lagging().last_change(own.store.root.as_str()).await;
        stored.since = Some(last.map_err(StoreError::from)?.number());
    }
    Ok(stored)
}

/// Adapts an ACL for use on a bucket. Grants to "the bucket's owner", which some canned ACLs contain, only make sense
/// on objects, so they are removed.
pub(crate) fn for_bucket(mut acl: Acl) -> Acl {
    acl.0.retain(|(grantee, _)| *grantee != acl::Grantee::BucketOwner);
    acl
}

pub(crate) fn acl_in_the_way() -> S3Error {
    let why = "with the object ownership BucketOwnerEnforced, the ACL of a bucket must be private";
    custom_error(
        "InvalidBucketAclWithObjectOwnership",
        StatusCode::BAD_REQUEST,
        why,
    )
}

fn grants_of(acl: Acl, owner: &str, bucket_owner: &str) -> Grants {
    let grants = acl.0.into_iter();
    let grants = grants.filter(|(grantee, _)| *grantee != acl::Grantee::BucketOwner || owner != bucket_owner);
    let grant = |(grantee, permission)| {
        let uri = GROUPS.into_iter().find(|(group, _)| *group == grantee);
        let id = match grantee {
            acl::Grantee::Owner => Some(owner.to_owned()),
            acl::Grantee::BucketOwner => Some(bucket_owner.to_owned()),
            acl::Grantee::User(name) => Some(name),
            acl::Grantee::Everybody | acl::Grantee::Users | acl::Grantee::LogDelivery => None,
        };
        let id = id.map(for_xml);
        let name = PERMISSIONS.into_iter().find(|(known, ..)| *known == permission);
        Grant {
            grantee: Some(Grantee {
                type_: Type::from_static(if id.is_some() {
                    Type::CANONICAL_USER
                } else {
                    Type::GROUP
                }),
                display_name: id.clone(),
                email_address: None,
                id,
                uri: uri.map(|(_, uri)| uri.to_owned()),
            }),
            permission: name.map(|(_, name, _)| Permission::from_static(name)),
        }
    };
    grants.map(grant).collect()
}

pub(crate) async fn get_bucket_acl(
    call: &Call,
    request: S3Request<GetBucketAclInput>,
) -> S3Result<S3Response<GetBucketAclOutput>> {
    let bucket = &request.input.bucket;
    let acl = buckets::settings_of(&call.session, bucket)
        .await?
        .access
        .stored
        .acl;
    let name = call.bucket_owner(bucket).await?;
    Ok(S3Response::new(GetBucketAclOutput {
        grants: Some(grants_of(acl, &name, &name)),
        owner: Some(owner(&name)),
    }))
}

pub(crate) async fn put_bucket_acl(
    call: &Call,
    request: S3Request<PutBucketAclInput>,
) -> S3Result<S3Response<PutBucketAclOutput>> {
    let input = request.input.access_control_policy;
    let bucket = &request.input.bucket;
    let present = buckets::settings_of(&call.session, bucket).await?.access.stored;
    check_accepts_private(&present)?;
    let owner = call.bucket_owner(bucket).await?;
    let acl = for_bucket(resolved(call, acl_of(&request.headers, input, &owner)?, &owner).await?);
    // Skip the write if the ACL stays private. Many clients routinely set `private`, even for users who do not
    // administer the bucket, and that must not fail.
    if !(acl.is_private() && present.acl.is_private()) {
        let set =
            |stored: &mut AccessDocument| check_allowed(stored, &acl).map(|()| stored.acl = acl.clone());
        access::change(&call.session, bucket, set).await?;
    }
    Ok(S3Response::new(PutBucketAclOutput {}))
}

pub(crate) async fn get_object_acl(
    authorizer: Authorizer,
    request: S3Request<GetObjectAclInput>,
) -> S3Result<S3Response<GetObjectAclOutput>> {
    let GetObjectAclInput {
        bucket,
        key,
        version_id,
        ..
    } = &request.input;
    let (call, object) = authorizer
        .object(Action::GetObjectAcl, (bucket, key), version_id.as_deref())
        .await?;
    let owners = call.owners(bucket, [object.node.uid].into()).await?;
    let settings = call.session.bucket(bucket).await?;
    let acl = settings
        .access
        .stored
        .of_object(bucket, key, object.attributes.acl.as_ref());
    let name = owners.of_object(object.node.uid, &object.attributes);
    Ok(S3Response::new(GetObjectAclOutput {
        grants: Some(grants_of(acl, &name, &owners.of_bucket())),
        owner: Some(owner(&name)),
        request_charged: None,
    }))
}

pub(crate) async fn put_object_acl(
    authorizer: Authorizer,
    request: S3Request<PutObjectAclInput>,
) -> S3Result<S3Response<PutObjectAclOutput>> {
    let input = request.input;
    let at = (input.bucket.as_str(), input.key.as_str());
    let (call, object) = authorizer
        .object(Action::PutObjectAcl, at, input.version_id.as_deref())
        .await?;
    let owner = call
        .owners(at.0, [object.node.uid].into())
        .await?
        .of_object(object.node.uid, &object.attributes);
    let acl = resolved(
        &call,
        acl_of(&request.headers, input.access_control_policy, &owner)?,
        &owner,
    )
    .await?;
    let settings = call.session.bucket(at.0).await?;
    check_accepts_private(&settings.access.stored)?;
    let acl = for_object(&authorizer, &call, &settings.access.stored, at, acl).await?;
    if acl != object.attributes.acl {
        fields::set_field(&call.session, at, &object, "acl", fields::json_of(acl)).await?;
    }
    Ok(S3Response::new(PutObjectAclOutput::default()))
}
