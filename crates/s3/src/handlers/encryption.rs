//! Server-side encryption: the headers of SSE-S3 and SSE-C, and the encryption configuration of a bucket.
//!
//! Invariant: no answer says `AES256` unless the cluster requires encryption at rest, or the customer's key has encrypted the object.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderValue, StatusCode};
use md5::{Digest, Md5};
use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::call::Call;
use crate::handlers::errors::{custom_error, not_implemented};
use crate::handlers::fields::{no_content, text_of};
use crate::policy::access::{AccessDocument, Encryption};
use crate::store::sealed::CustomerKey;
use crate::store::{access, buckets};

const SSE: &str = "x-amz-server-side-encryption";
const AES256: &str = "AES256";

fn no_kms() -> S3Error {
    not_implemented("SSE-KMS: use SSE-S3 (AES256) or SSE-C")
}

/// Fails unless `algorithm` is `AES256`, the algorithm of SSE-S3.
fn check_algorithm(algorithm: &str) -> S3Result<()> {
    match algorithm {
        AES256 => Ok(()),
        "aws:kms" | "aws:kms:dsse" => Err(no_kms()),
        _ => Err(s3_error!(
            InvalidArgument,
            "there is no server-side encryption {algorithm:.40}"
        )),
    }
}

/// Fails unless the cluster requires encryption at rest, which is how MinFS provides SSE-S3.
async fn check_rule(call: &Call, bucket: &str) -> S3Result<()> {
    if !call.session.bucket(bucket).await?.requires_encryption {
        // The requirement may have been switched on after the bucket's settings were cached, so read them again.
        call.session.store.forget_bucket(bucket);
        if !call.session.bucket(bucket).await?.requires_encryption {
            return Err(s3_error!(
                NotImplemented,
                "SSE-S3 needs encryption at rest on all servers: an administrator must run `minfs encryption require`"
            ));
        }
    }
    Ok(())
}

/// Parses and validates the SSE-C key in the headers whose names begin with `prefix`.
fn key_behind(prefix: &str, headers: &HeaderMap, is_tls: bool) -> S3Result<Option<CustomerKey>> {
    let name = |end: &str| format!("{prefix}-server-side-encryption-customer-{end}");
    let (algorithm, key, md5) = match ["algorithm", "key", "key-md5"].map(|end| text_of(headers, &name(end)))
    {
        [None, None, None] => return Ok(None),
        [Some(algorithm), Some(key), Some(md5)] => (algorithm, key, md5),
        _ => {
            let names = name("algorithm, -key and -key-MD5");
            return Err(s3_error!(InvalidArgument, "SSE-C needs all of {names}"));
        }
    };
    if !is_tls {
        return Err(s3_error!(
            InvalidRequest,
            "SSE-C needs TLS, because the request has the key: use https. Behind a proxy, start the gateway with --trusted-proxy"
        ));
    }
    if algorithm != AES256 {
        let why = "the algorithm of SSE-C is AES256";
        return Err(custom_error(
            "InvalidEncryptionAlgorithmError",
            StatusCode::BAD_REQUEST,
            why,
        ));
    }
    let key = BASE64_STANDARD
        .decode(key)
        .ok()
        .and_then(|key| key.try_into().ok());
    let key = CustomerKey(
        key.ok_or_else(|| s3_error!(InvalidArgument, "the key of SSE-C has 32 bytes, in Base64"))?,
    );
    if md5_of(&key) != md5 {
        return Err(s3_error!(
            InvalidArgument,
            "the key of SSE-C has another MD5 than the request says"
        ));
    }
    Ok(Some(key))
}

fn md5_of(key: &CustomerKey) -> String {
    BASE64_STANDARD.encode(Md5::digest(key.0))
}

/// Returns the SSE-C key that a read request supplies, if any.
pub(crate) fn key_to_read(headers: &HeaderMap, is_tls: bool) -> S3Result<Option<CustomerKey>> {
    match text_of(headers, SSE) {
        Some(_) => Err(s3_error!(InvalidArgument, "a read cannot have the header {SSE}")),
        None => key_behind("x-amz", headers, is_tls),
    }
}

/// Returns the SSE-C key that a copy request supplies for its source, if any.
pub(crate) fn key_of_source(call: &Call, headers: &HeaderMap) -> S3Result<Option<CustomerKey>> {
    key_behind("x-amz-copy-source", headers, call.is_tls)
}

/// Checks that the gateway can provide the encryption that a write requests. Returns the SSE-C key, if the request has
/// one.
pub(crate) async fn key_to_write(
    call: &Call,
    bucket: &str,
    headers: &HeaderMap,
) -> S3Result<Option<CustomerKey>> {
    let key = key_behind("x-amz", headers, call.is_tls)?;
    let algorithm = text_of(headers, SSE);
    let names_kms = ["aws-kms-key-id", "context"]
        .iter()
        .any(|end| text_of(headers, &format!("{SSE}-{end}")).is_some());
    match (&key, algorithm.as_deref()) {
        (Some(_), Some(_)) => {
            return Err(s3_error!(
                InvalidArgument,
                "a request has SSE-C or {SSE}, not both"
            ));
        }
        (_, None | Some(AES256)) if names_kms => {
            return Err(s3_error!(
                InvalidArgument,
                "a KMS key or context needs SSE-KMS, and MinFS has no SSE-KMS"
            ));
        }
        (None, Some(algorithm)) => {
            check_algorithm(algorithm)?;
            check_rule(call, bucket).await?;
        }
        (Some(_), None) => {
            let configured = call.session.bucket(bucket).await?.access.stored.encryption;
            if !configured
                .and_then(|it| it.allows_sse_c)
                .unwrap_or(call.allows_sse_c)
            {
                return Err(s3_error!(
                    AccessDenied,
                    "this bucket blocks SSE-C. An administrator allows it with PutBucketEncryption and the BlockedEncryptionTypes \
                     NONE, or for all buckets without that setting with the gateway's --allow-sse-c"
                ));
            }
        }
        (None, None) => {}
    }
    Ok(key)
}

/// Returns the response headers that report how an object is encrypted.
pub(crate) async fn encryption_headers(call: &Call, bucket: &str, key: Option<&CustomerKey>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let algorithm = HeaderValue::from_static(AES256);
    if let Some(Ok(md5)) = key.map(|key| md5_of(key).try_into()) {
        headers.insert("x-amz-server-side-encryption-customer-algorithm", algorithm);
        headers.insert("x-amz-server-side-encryption-customer-key-md5", md5);
    } else if call
        .session
        .bucket(bucket)
        .await
        .is_ok_and(|settings| settings.requires_encryption)
    {
        // An error from reading the bucket's settings is ignored above: a write has already succeeded at this point,
        // and must not fail because of a header.
        headers.insert(SSE, algorithm);
    }
    headers
}

pub(crate) async fn get_bucket_encryption(
    call: &Call,
    request: S3Request<GetBucketEncryptionInput>,
) -> S3Result<S3Response<GetBucketEncryptionOutput>> {
    let settings = buckets::settings_of(&call.session, &request.input.bucket).await?;
    // Report the default encryption only while the cluster still requires encryption at rest.
    let configured = settings.access.stored.encryption.map(|it| Encryption {
        has_default: it.has_default && settings.requires_encryption,
        ..it
    });
    let Some(configured) = configured.filter(|it| it.has_default || it.allows_sse_c.is_some()) else {
        let code = "ServerSideEncryptionConfigurationNotFoundError";
        return Err(custom_error(
            code,
            StatusCode::NOT_FOUND,
            "the bucket has no encryption configuration",
        ));
    };
    let default = ServerSideEncryptionByDefault {
        kms_master_key_id: None,
        sse_algorithm: ServerSideEncryption::from_static(AES256),
    };
    let blocked = configured.allows_sse_c.map(|allows| {
        let name = if allows {
            EncryptionType::NONE
        } else {
            EncryptionType::SSE_C
        };
        BlockedEncryptionTypes {
            encryption_type: Some(vec![EncryptionType::from_static(name)]),
        }
    });
    let rules = vec![ServerSideEncryptionRule {
        apply_server_side_encryption_by_default: configured.has_default.then_some(default),
        blocked_encryption_types: blocked,
        bucket_key_enabled: configured.bucket_key,
    }];
    Ok(S3Response::new(GetBucketEncryptionOutput {
        server_side_encryption_configuration: Some(ServerSideEncryptionConfiguration { rules }),
    }))
}

pub(crate) async fn put_bucket_encryption(
    call: &Call,
    request: S3Request<PutBucketEncryptionInput>,
) -> S3Result<S3Response<PutBucketEncryptionOutput>> {
    let bucket = &request.input.bucket;
    let [rule] = &*request.input.server_side_encryption_configuration.rules else {
        return Err(s3_error!(
            MalformedXML,
            "an encryption configuration has one rule"
        ));
    };
    let blocked = rule.blocked_encryption_types.iter();
    let blocked = blocked.flat_map(|blocked| blocked.encryption_type.iter().flatten());
    let allows_sse_c = match Vec::from_iter(blocked.map(EncryptionType::as_str))[..] {
        [] | [""] => None,
        [EncryptionType::NONE] => Some(true),
        [EncryptionType::SSE_C] => Some(false),
        _ => {
            return Err(s3_error!(
                InvalidArgument,
                "the BlockedEncryptionTypes are SSE-C or NONE"
            ));
        }
    };
    match &rule.apply_server_side_encryption_by_default {
        Some(default) => {
            check_algorithm(default.sse_algorithm.as_str())?;
            if default
                .kms_master_key_id
                .as_ref()
                .is_some_and(|id| !id.is_empty())
            {
                return Err(s3_error!(
                    InvalidArgument,
                    "a KMSMasterKeyID needs SSE-KMS, and MinFS has no SSE-KMS"
                ));
            }
            check_rule(call, bucket).await?;
        }
        None if allows_sse_c.is_none() => return Err(s3_error!(MalformedXML, "the rule sets nothing")),
        None => {}
    }
    let set = |stored: &mut AccessDocument| {
        stored.encryption = Some(Encryption {
            has_default: rule.apply_server_side_encryption_by_default.is_some(),
            bucket_key: rule.bucket_key_enabled,
            // Older clients do not know `BlockedEncryptionTypes`, so keep the stored value if the request omits it.
            allows_sse_c: allows_sse_c.or(stored.encryption.and_then(|it| it.allows_sse_c)),
        });
        Ok::<_, S3Error>(())
    };
    access::change(&call.session, bucket, set).await?;
    Ok(S3Response::new(PutBucketEncryptionOutput {}))
}

pub(crate) async fn delete_bucket_encryption(
    call: &Call,
    request: S3Request<DeleteBucketEncryptionInput>,
) -> S3Result<S3Response<DeleteBucketEncryptionOutput>> {
    let remove = |stored: &mut AccessDocument| {
        stored.encryption = None;
        Ok::<_, S3Error>(())
    };
    access::change(&call.session, &request.input.bucket, remove).await?;
    Ok(no_content(DeleteBucketEncryptionOutput {}))
}
