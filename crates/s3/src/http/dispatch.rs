//! Which handler gets which request. s3s parses the input of the operation, and writes its output.

use std::sync::Arc;

use http::header::HOST;
use http::{HeaderMap, Request, Uri};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3, S3Request, S3Response, S3Result, TrailingHeaders, s3_error};

use crate::handlers;
use crate::handlers::call::Call;
use crate::http::gateway::Gateway;
use crate::http::host::is_virtual_host;
use crate::http::operations::{FORM, Operation};
use crate::memory::Reserved;

/// Comes with each request whose signature is verified and which is understood.
#[derive(Clone)]
pub(crate) struct Admitted {
    pub(crate) user: String,
    pub(crate) operation: &'static Operation,
    /// With the parameters that s3s does not get.
    pub(crate) uri: Uri,
    /// The headers that s3s does not get.
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<TrailingHeaders>,
    pub(crate) memory: Reserved,
}

/// Carries out requests that have [`Admitted`] as an extension.
pub(crate) fn dispatcher(gateway: &Arc<Gateway>) -> S3Service {
    gateway
        .set_up(S3ServiceBuilder::new(Handlers(gateway.clone())), None)
        .build()
}

/// What s3s answers.
pub(crate) async fn answer_of(service: &S3Service, request: Request<Body>) -> S3Result<HttpResponse> {
    service.call(request).await.map_err(|failure| {
        log::error!("an answer could not be written: {failure:?}");
        s3_error!(InternalError, "the answer could not be written")
    })
}

/// For an s3s that only verifies signatures.
pub(crate) struct NoHandlers;

impl S3 for NoHandlers {}

struct Handlers(Arc<Gateway>);

impl Handlers {
    /// Gives the request all that the client has sent. `input`: the name of its type.
    fn begin<T>(&self, request: &mut S3Request<T>, input: &str) -> S3Result<Call> {
        let Some(admitted) = request.extensions.remove::<Admitted>() else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        let (name, found) = (admitted.operation.name, input.trim_end_matches("Input"));
        if name != found {
            return Err(s3_error!(
                NotImplemented,
                "the request is both {name} and {found}"
            ));
        }
        request.uri = admitted.uri;
        if std::ptr::eq(admitted.operation, &FORM) {
            // The other headers describe the form, not the object.
            let host = request.headers.remove(HOST);
            request.headers = host.map(|host| (HOST, host)).into_iter().collect();
        }
        request.headers.extend(admitted.headers);
        request.trailing_headers = admitted.trailers;
        Ok(Call {
            session: self.0.store.session(&admitted.user),
            settings: self.0.settings.clone(),
            memory: admitted.memory,
            is_virtual_host: is_virtual_host(&request.headers, &self.0.settings),
        })
    }
}

macro_rules! requests {
    ($($module:ident::$name:ident: $input:ident => $output:ident,)*) => {
        #[async_trait::async_trait]
        impl S3 for Handlers {
            $(
                async fn $name(&self, mut request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                    let call = self.begin(&mut request, stringify!($input))?;
                    handlers::$module::$name(&call, request).await
                }
            )*
        }
    };
}

requests! {
    acl::get_bucket_acl: GetBucketAclInput => GetBucketAclOutput,
    acl::get_object_acl: GetObjectAclInput => GetObjectAclOutput,
    acl::put_bucket_acl: PutBucketAclInput => PutBucketAclOutput,
    acl::put_object_acl: PutObjectAclInput => PutObjectAclOutput,
    buckets::create_bucket: CreateBucketInput => CreateBucketOutput,
    buckets::delete_bucket: DeleteBucketInput => DeleteBucketOutput,
    buckets::get_bucket_location: GetBucketLocationInput => GetBucketLocationOutput,
    buckets::get_bucket_versioning: GetBucketVersioningInput => GetBucketVersioningOutput,
    buckets::head_bucket: HeadBucketInput => HeadBucketOutput,
    buckets::list_buckets: ListBucketsInput => ListBucketsOutput,
    buckets::put_bucket_versioning: PutBucketVersioningInput => PutBucketVersioningOutput,
    configuration::delete_bucket_cors: DeleteBucketCorsInput => DeleteBucketCorsOutput,
    configuration::delete_bucket_lifecycle: DeleteBucketLifecycleInput => DeleteBucketLifecycleOutput,
    configuration::get_bucket_cors: GetBucketCorsInput => GetBucketCorsOutput,
    configuration::get_bucket_encryption: GetBucketEncryptionInput => GetBucketEncryptionOutput,
    configuration::get_bucket_lifecycle_configuration: GetBucketLifecycleConfigurationInput => GetBucketLifecycleConfigurationOutput,
    configuration::get_bucket_ownership_controls: GetBucketOwnershipControlsInput => GetBucketOwnershipControlsOutput,
    configuration::get_bucket_policy: GetBucketPolicyInput => GetBucketPolicyOutput,
    configuration::get_bucket_replication: GetBucketReplicationInput => GetBucketReplicationOutput,
    configuration::get_bucket_website: GetBucketWebsiteInput => GetBucketWebsiteOutput,
    configuration::get_object_lock_configuration: GetObjectLockConfigurationInput => GetObjectLockConfigurationOutput,
    configuration::get_public_access_block: GetPublicAccessBlockInput => GetPublicAccessBlockOutput,
    configuration::put_bucket_cors: PutBucketCorsInput => PutBucketCorsOutput,
    configuration::put_bucket_lifecycle_configuration: PutBucketLifecycleConfigurationInput => PutBucketLifecycleConfigurationOutput,
    copy::copy_object: CopyObjectInput => CopyObjectOutput,
    copy::upload_part_copy: UploadPartCopyInput => UploadPartCopyOutput,
    delete::delete_object: DeleteObjectInput => DeleteObjectOutput,
    delete::delete_objects: DeleteObjectsInput => DeleteObjectsOutput,
    list::list_objects: ListObjectsInput => ListObjectsOutput,
    list::list_objects_v2: ListObjectsV2Input => ListObjectsV2Output,
    multipart::abort_multipart_upload: AbortMultipartUploadInput => AbortMultipartUploadOutput,
    multipart::complete_multipart_upload: CompleteMultipartUploadInput => CompleteMultipartUploadOutput,
    multipart::create_multipart_upload: CreateMultipartUploadInput => CreateMultipartUploadOutput,
    multipart::list_multipart_uploads: ListMultipartUploadsInput => ListMultipartUploadsOutput,
    multipart::list_parts: ListPartsInput => ListPartsOutput,
    multipart::upload_part: UploadPartInput => UploadPartOutput,
    read::get_object: GetObjectInput => GetObjectOutput,
    read::get_object_attributes: GetObjectAttributesInput => GetObjectAttributesOutput,
    read::head_object: HeadObjectInput => HeadObjectOutput,
    tags::delete_bucket_tagging: DeleteBucketTaggingInput => DeleteBucketTaggingOutput,
    tags::delete_object_tagging: DeleteObjectTaggingInput => DeleteObjectTaggingOutput,
    tags::get_bucket_tagging: GetBucketTaggingInput => GetBucketTaggingOutput,
    tags::get_object_tagging: GetObjectTaggingInput => GetObjectTaggingOutput,
    tags::put_bucket_tagging: PutBucketTaggingInput => PutBucketTaggingOutput,
    tags::put_object_tagging: PutObjectTaggingInput => PutObjectTaggingOutput,
    versions::list_object_versions: ListObjectVersionsInput => ListObjectVersionsOutput,
    write::put_object: PutObjectInput => PutObjectOutput,
}
