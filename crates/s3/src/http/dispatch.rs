//! Routes each request to its handler. s3s parses the input of the operation, and serializes its output.

use std::sync::Arc;

use http::{HeaderMap, Request, Uri};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::access::facts::{Facts, Peer};
use crate::handlers::access::{acl, policy};
use crate::handlers::buckets::{self, configuration, notifications};
use crate::handlers::call::{Call, Trailers};
use crate::handlers::errors::writable;
use crate::handlers::objects::{content, copy, delete, multipart, read, write};
use crate::handlers::{encryption, list, lock, tags, versions};
use crate::http::gateway::Gateway;
use crate::http::host::is_virtual_host;
use crate::http::operations::{FORM, Operation};
use crate::memory::Reserved;
use crate::policy::actions::Action;
use crate::store::session::Scope;

/// The extension attached to a request that has passed admission: the gateway supports all of it, and its signature, if
/// any, is verified.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) user: String,
    pub(crate) scope: Scope,
    pub(crate) operation: &'static Operation,
    /// The original URI, including the query parameters that are hidden from s3s.
    pub(crate) uri: Uri,
    /// The headers that are hidden from s3s, because the handlers parse them.
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<Trailers>,
    pub(crate) peer: Peer,
    /// The kind and the version of the signature, for [`Facts::signature`].
    pub(crate) signature: Option<(&'static str, &'static str)>,
    pub(crate) memory: Reserved,
}

/// Builds the s3s service that calls the handlers. Each request to it must have [`Admitted`] as an extension.
pub(crate) fn dispatcher(gateway: &Arc<Gateway>) -> S3Service {
    gateway
        .set_up(S3ServiceBuilder::new(Handlers(gateway.clone())), |_| ())
        .build()
}

/// Passes a request to an s3s service, and returns the response.
pub(crate) async fn answer_of(service: &S3Service, request: Request<Body>) -> S3Result<HttpResponse> {
    // s3s fails only if it cannot write one of its own refusals, because the message quotes the request.
    service.call(request).await.map_err(|failure| {
        log::debug!("a refusal could not be written: {failure:?}");
        s3_error!(
            InvalidArgument,
            "the request is not valid, and has a control character"
        )
    })
}

/// An empty set of handlers, for an s3s service that only verifies signatures.
pub(crate) struct NoHandlers;

impl S3 for NoHandlers {}

struct Handlers(Arc<Gateway>);

impl Handlers {
    /// Restores the headers and query parameters that were hidden from s3s, and returns the caller to authorize.
    /// `input` is the name of the input type that s3s has chosen, which must match the admitted operation.
    fn begin<T>(&self, request: &mut S3Request<T>, input: &str) -> S3Result<Authorizer> {
        let Some(mut admitted) = request.extensions.remove::<Admitted>() else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        let name = admitted.operation.name;
        let found = input.trim_end_matches("Input");
        if name != found && (name, found) != ("RenameObject", "PutObject") {
            return Err(s3_error!(
                NotImplemented,
                "the request is both {name} and {found}"
            ));
        }
        request.uri = admitted.uri;
        if std::ptr::eq(admitted.operation, &FORM) {
            // Keep only the headers that describe the client and its connection. The other headers of the POST request
            // describe the form, not the uploaded object.
            let kept = ["forwarded", "host", "referer", "user-agent", "x-forwarded-proto"];
            let headers = request
                .headers
                .iter()
                .filter(|(name, _)| kept.contains(&name.as_str()));
            request.headers = headers
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            // Nothing checks the file against a field with this name.
            admitted.headers.remove(content::SHA256);
        }
        request.headers.extend(admitted.headers);
        let call = Call {
            session: self.0.store.session(&admitted.user, admitted.scope),
            settings: self.0.settings.clone(),
            memory: admitted.memory,
            is_virtual_host: is_virtual_host(&request.headers, &self.0.settings),
            is_tls: admitted.peer.is_encrypted,
            allows_sse_c: self.0.allows_sse_c,
            webhooks: self.0.webhooks.clone(),
            trailers: admitted.trailers,
        };
        let facts = Facts {
            operation: name,
            peer: admitted.peer,
            signature: admitted.signature,
            uri: request.uri.clone(),
            headers: request.headers.clone(),
        };
        Ok(Authorizer::new(call, facts))
    }
}

/// Generates the routing to the handlers. For an entry with `if ACTION`, the action is authorized before the handler
/// runs: on the bucket, or with `at key` on the object's key. All other handlers authorize their requests themselves.
/// `[key]` marks an input that names an object.
macro_rules! requests {
    ($($module:ident::$name:ident: $input:ident $([$named:ident])? => $output:ident $(if $action:ident $(at $key:ident)?)?,)*) => {
        #[async_trait::async_trait]
        impl S3 for Handlers {
            $(
                async fn $name(&self, mut request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                    let answer = async {
                        let caller = self.begin(&mut request, stringify!($input))?;
                        $(
                            let named = std::mem::take(&mut request.input.$named);
                            request.input.$named = caller.meant_key(&request.input.bucket, named).await?;
                        )?
                        $(
                            let key = None$(.or(Some(request.input.$key.as_str())))?;
                            let caller = &caller.allow(Action::$action, &request.input.bucket, key).await?;
                        )?
                        $module::$name(caller, request).await
                    };
                    answer.await.map_err(writable)
                }
            )*
        }
    };
}

requests! {
    acl::get_bucket_acl: GetBucketAclInput => GetBucketAclOutput if GetBucketAcl,
    acl::get_object_acl: GetObjectAclInput[key] => GetObjectAclOutput,
    acl::put_bucket_acl: PutBucketAclInput => PutBucketAclOutput if PutBucketAcl,
    acl::put_object_acl: PutObjectAclInput[key] => PutObjectAclOutput,
    buckets::create_bucket: CreateBucketInput => CreateBucketOutput,
    buckets::delete_bucket: DeleteBucketInput => DeleteBucketOutput if DeleteBucket,
    buckets::get_bucket_location: GetBucketLocationInput => GetBucketLocationOutput if GetBucketLocation,
    buckets::get_bucket_versioning: GetBucketVersioningInput => GetBucketVersioningOutput if GetBucketVersioning,
    buckets::head_bucket: HeadBucketInput => HeadBucketOutput if ListBucket,
    buckets::list_buckets: ListBucketsInput => ListBucketsOutput,
    buckets::put_bucket_versioning: PutBucketVersioningInput => PutBucketVersioningOutput if PutBucketVersioning,
    configuration::delete_bucket_cors: DeleteBucketCorsInput => DeleteBucketCorsOutput if PutBucketCORS,
    configuration::delete_bucket_lifecycle: DeleteBucketLifecycleInput => DeleteBucketLifecycleOutput if PutLifecycleConfiguration,
    configuration::get_bucket_cors: GetBucketCorsInput => GetBucketCorsOutput if GetBucketCORS,
    configuration::get_bucket_lifecycle_configuration: GetBucketLifecycleConfigurationInput => GetBucketLifecycleConfigurationOutput if GetLifecycleConfiguration,
    configuration::get_bucket_replication: GetBucketReplicationInput => GetBucketReplicationOutput if GetReplicationConfiguration,
    configuration::get_bucket_website: GetBucketWebsiteInput => GetBucketWebsiteOutput if GetBucketWebsite,
    configuration::put_bucket_cors: PutBucketCorsInput => PutBucketCorsOutput if PutBucketCORS,
    configuration::put_bucket_lifecycle_configuration: PutBucketLifecycleConfigurationInput => PutBucketLifecycleConfigurationOutput if PutLifecycleConfiguration,
    copy::copy_object: CopyObjectInput[key] => CopyObjectOutput,
    copy::upload_part_copy: UploadPartCopyInput[key] => UploadPartCopyOutput,
    delete::delete_object: DeleteObjectInput[key] => DeleteObjectOutput,
    delete::delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
    encryption::delete_bucket_encryption: DeleteBucketEncryptionInput => DeleteBucketEncryptionOutput if PutEncryptionConfiguration,
    encryption::get_bucket_encryption: GetBucketEncryptionInput => GetBucketEncryptionOutput if GetEncryptionConfiguration,
    encryption::put_bucket_encryption: PutBucketEncryptionInput => PutBucketEncryptionOutput if PutEncryptionConfiguration,
    list::list_objects: ListObjectsInput => ListObjectsOutput if ListBucket,
    list::list_objects_v2: ListObjectsV2Input => ListObjectsV2Output,
    lock::get_object_legal_hold: GetObjectLegalHoldInput[key] => GetObjectLegalHoldOutput,
    lock::get_object_lock_configuration: GetObjectLockConfigurationInput => GetObjectLockConfigurationOutput if GetBucketObjectLockConfiguration,
    lock::get_object_retention: GetObjectRetentionInput[key] => GetObjectRetentionOutput,
    lock::put_object_legal_hold: PutObjectLegalHoldInput[key] => PutObjectLegalHoldOutput,
    lock::put_object_lock_configuration: PutObjectLockConfigurationInput => PutObjectLockConfigurationOutput if PutBucketObjectLockConfiguration,
    lock::put_object_retention: PutObjectRetentionInput[key] => PutObjectRetentionOutput,
    multipart::abort_multipart_upload: AbortMultipartUploadInput[key] => AbortMultipartUploadOutput if AbortMultipartUpload at key,
    multipart::complete_multipart_upload: CompleteMultipartUploadInput[key] => CompleteMultipartUploadOutput if PutObject at key,
    multipart::create_multipart_upload: CreateMultipartUploadInput[key] => CreateMultipartUploadOutput,
    multipart::list_multipart_uploads: ListMultipartUploadsInput => ListMultipartUploadsOutput if ListBucketMultipartUploads,
    multipart::list_parts: ListPartsInput[key] => ListPartsOutput if ListMultipartUploadParts at key,
    multipart::upload_part: UploadPartInput[key] => UploadPartOutput if PutObject at key,
    notifications::get_bucket_notification_configuration: GetBucketNotificationConfigurationInput => GetBucketNotificationConfigurationOutput if GetBucketNotification,
    notifications::put_bucket_notification_configuration: PutBucketNotificationConfigurationInput => PutBucketNotificationConfigurationOutput if PutBucketNotification,
    policy::delete_bucket_ownership_controls: DeleteBucketOwnershipControlsInput => DeleteBucketOwnershipControlsOutput if PutBucketOwnershipControls,
    policy::delete_bucket_policy: DeleteBucketPolicyInput => DeleteBucketPolicyOutput if DeleteBucketPolicy,
    policy::delete_public_access_block: DeletePublicAccessBlockInput => DeletePublicAccessBlockOutput if PutBucketPublicAccessBlock,
    policy::get_bucket_ownership_controls: GetBucketOwnershipControlsInput => GetBucketOwnershipControlsOutput if GetBucketOwnershipControls,
    policy::get_bucket_policy: GetBucketPolicyInput => GetBucketPolicyOutput if GetBucketPolicy,
    policy::get_bucket_policy_status: GetBucketPolicyStatusInput => GetBucketPolicyStatusOutput if GetBucketPolicyStatus,
    policy::get_public_access_block: GetPublicAccessBlockInput => GetPublicAccessBlockOutput if GetBucketPublicAccessBlock,
    policy::put_bucket_ownership_controls: PutBucketOwnershipControlsInput => PutBucketOwnershipControlsOutput if PutBucketOwnershipControls,
    policy::put_bucket_policy: PutBucketPolicyInput => PutBucketPolicyOutput if PutBucketPolicy,
    policy::put_public_access_block: PutPublicAccessBlockInput => PutPublicAccessBlockOutput if PutBucketPublicAccessBlock,
    read::get_object: GetObjectInput[key] => GetObjectOutput,
    read::get_object_attributes: GetObjectAttributesInput[key] => GetObjectAttributesOutput,
    read::head_object: HeadObjectInput[key] => HeadObjectOutput,
    tags::delete_bucket_tagging: DeleteBucketTaggingInput => DeleteBucketTaggingOutput if PutBucketTagging,
    tags::delete_object_tagging: DeleteObjectTaggingInput[key] => DeleteObjectTaggingOutput,
    tags::get_bucket_tagging: GetBucketTaggingInput => GetBucketTaggingOutput if GetBucketTagging,
    tags::get_object_tagging: GetObjectTaggingInput[key] => GetObjectTaggingOutput,
    tags::put_bucket_tagging: PutBucketTaggingInput => PutBucketTaggingOutput if PutBucketTagging,
    tags::put_object_tagging: PutObjectTaggingInput[key] => PutObjectTaggingOutput,
    versions::list_object_versions: ListObjectVersionsInput => ListObjectVersionsOutput,
    write::put_object: PutObjectInput[key] => PutObjectOutput,
}
