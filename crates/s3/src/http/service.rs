//! Which function carries out which request.

use std::sync::Arc;

use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::*;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3, S3Request, S3Response, S3Result};

use crate::handlers;
use crate::http::form::Forms;
use crate::http::gateway::Gateway;
use crate::http::host::{BucketNames, Domains};

/// The largest object that a browser can send with a form, in bytes. It is in memory until it is complete.
const MAX_FORM: u64 = 64 << 20;

/// Sets up s3s, which verifies signatures, parses requests and writes answers.
pub(crate) fn service_of(gateway: &Arc<Gateway>) -> S3Service {
    let mut config = S3Config::default();
    config.post_object_max_file_size = MAX_FORM;
    config.form_max_fields_size = 1 << 20;
    config.form_max_field_size = 64 << 10;
    let mut service = S3ServiceBuilder::new(Requests(gateway.clone()));
    service.set_auth(gateway.users.clone());
    service.set_access(Forms);
    service.set_host(Domains(gateway.settings.domains.clone()));
    service.set_validation(BucketNames);
    service.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
    service.build()
}

/// The requests of S3. Those that are not here are answered with `NotImplemented`; `docs/s3.md` has the reasons.
struct Requests(Arc<Gateway>);

macro_rules! requests {
    ($($module:ident::$name:ident: $input:ident => $output:ident,)*) => {
        #[async_trait::async_trait]
        impl S3 for Requests {
            $(
                async fn $name(&self, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                    handlers::$module::$name(&self.0.call(&request)?, request).await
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
