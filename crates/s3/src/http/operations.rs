//! The table of the supported S3 operations, with the query parameters, headers and XML elements that each one accepts.
//! `admission` refuses everything else.
//!
//! A list entry is a name, `name=value` if only this value is supported, or `prefix-*`. Add a name here only if a
//! handler implements it, or if it has no meaning for MinFS.

use http::Method;

use self::Level::{Bucket, Object, Root};

/// The resource that a request addresses: the list of all buckets, a bucket, or an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Level {
    Root,
    Bucket,
    Object,
}

/// One S3 operation: how to recognize its requests, and which parameters, headers and XML elements it accepts.
pub(crate) struct Operation {
    /// The name of the operation in the S3 API reference.
    pub(crate) name: &'static str,
    pub(crate) method: Method,
    pub(crate) level: Level,
    /// The query parameters and `x-amz-*` headers that identify a request as this operation.
    pub(crate) selectors: &'static [&'static str],
    /// The accepted query parameters, in addition to the selectors.
    pub(crate) parameters: &'static [&'static str],
    /// The accepted `if-*` and `x-amz-*` headers, as a list of groups.
    pub(crate) headers: &'static [&'static [&'static str]],
    /// The accepted XML elements that contain text, as paths below the root element. The path of an integer element
    /// ends with `#`. The list is empty if the body is not XML.
    pub(crate) elements: &'static [&'static str],
}

impl Operation {
    /// Returns whether the request body of this operation is a bucket policy.
    pub(crate) fn is_policy(&self) -> bool {
        self.name == "PutBucketPolicy"
    }
}

/// The headers that every operation accepts.
pub(crate) const HARMLESS_HEADERS: &[&str] = &[
    // These headers belong to signatures and to chunked content.
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-decoded-content-length",
    "x-amz-security-token",
    // SDKs and proxies use these headers for information about themselves.
    "x-amz-api-version",
    "x-amz-cf-*",
    "x-amz-id-2",
    "x-amz-request-id",
    "x-amz-sdk-*",
    "x-amz-te",
    "x-amz-trace-id",
    "x-amz-user-agent",
    // These values match what MinFS does anyway. Clients that are configured with them send them with every request.
    "x-amz-acl=private",
    "x-amz-acl=bucket-owner-full-control",
    "x-amz-acl=bucket-owner-read",
    "x-amz-request-payer",
    "x-amz-server-side-encryption-bucket-key-enabled=false",
    "x-amz-storage-class=STANDARD",
    "x-minio-extract=false",
    "x-minio-force-create=false",
    "x-minio-force-delete=false",
    // These headers matter only to the operations that implement them. Other operations can safely ignore them.
    "x-amz-checksum-mode",
    "x-amz-expected-bucket-owner",
    "x-amz-meta-*",
    "x-amz-source-expected-bucket-owner",
];

/// The conditional headers that every read accepts. Caches add them, and ignoring them is safe, because the full
/// response is always correct.
pub(crate) const CACHE_CONDITIONS: &[&str] = &["if-modified-since", "if-none-match", "if-range"];

/// The query parameters that change which resource a request addresses. A read that does not support one of them must
/// refuse it, instead of ignoring it as a cache buster. The first two are extensions of MinIO.
pub(crate) const ADDRESSING: &[&str] = &[
    "events",
    "lambdaArn",
    "list-type",
    "partNumber",
    "uploadId",
    "versionId",
];

const READ_CONDITIONS: &[&str] = &["if-match", "if-unmodified-since"];
const WRITE_CONDITIONS: &[&str] = &["if-match", "if-none-match"];
const SOURCE_CONDITIONS: &[&str] = &[
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-unmodified-since",
];

/// The headers with checksums of the request body, or of the object that the request creates.
const CHECKSUMS: &[&str] = &[
    "x-amz-checksum-algorithm",
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-md5",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
    "x-amz-checksum-sha512",
    "x-amz-checksum-type=COMPOSITE",
    "x-amz-checksum-type=FULL_OBJECT",
    "x-amz-checksum-xxhash128",
    "x-amz-checksum-xxhash3",
    "x-amz-checksum-xxhash64",
    "x-amz-trailer",
];

const ACL: &[&str] = &[
    "x-amz-acl",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
];

const LOCK: &[&str] = &[
    "x-amz-object-lock-legal-hold",
    "x-amz-object-lock-mode",
    "x-amz-object-lock-retain-until-date",
];

const OF_RENAMES: &[&str] = &[
    "if-modified-since",
    "if-unmodified-since",
    "x-amz-client-token",
    "x-amz-rename-source",
    "x-amz-rename-source-if-match",
    "x-amz-rename-source-if-modified-since",
    "x-amz-rename-source-if-none-match",
    "x-amz-rename-source-if-unmodified-since",
];

/// The headers with properties of a new object. Clients repeat them in each request of a multipart upload, but only the
/// values in the first request take effect.
const PROPERTIES: &[&str] = &[
    "x-amz-metadata-directive",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-tagging-directive",
    "x-amz-website-redirect-location",
];

/// MinFS objects have no annotations, so every copy satisfies both directives.
const ANNOTATIONS: &[&str] = &[
    "x-amz-object-annotation-directive=COPY",
    "x-amz-object-annotation-directive=EXCLUDE",
];

/// The server-side encryption headers of a write. The SSE-KMS headers are admitted only so that the handler can refuse
/// them with a message that names SSE-KMS.
const SSE: &[&str] = &[
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
    "x-amz-server-side-encryption-context",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-server-side-encryption-customer-key-md5",
];
const SSE_OF_READS: &[&str] = &[
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-server-side-encryption-customer-key",
    "x-amz-server-side-encryption-customer-key-md5",
];
const SSE_OF_SOURCE: &[&str] = &[
    "x-amz-copy-source-server-side-encryption-customer-algorithm",
    "x-amz-copy-source-server-side-encryption-customer-key",
    "x-amz-copy-source-server-side-encryption-customer-key-md5",
];

const BYPASS: &[&str] = &["x-amz-bypass-governance-retention"];

/// A listing may ask for the restore status. There is nothing to report, because no object is ever restored from an
/// archive.
const RESTORE_STATUS: &[&str] = &["x-amz-optional-object-attributes=RestoreStatus"];

const NEW_BUCKET: &[&str] = &[
    "x-amz-bucket-namespace=global",
    "x-amz-bucket-object-lock-enabled",
    "x-amz-object-ownership",
];

const OF_READS: &[&str] = &[
    "partNumber",
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
    "versionId",
];
const VERSION: &[&str] = &["versionId"];

const ACL_ELEMENTS: &[&str] = &[
    "AccessControlList/Grant/Grantee/DisplayName",
    "AccessControlList/Grant/Grantee/EmailAddress",
    "AccessControlList/Grant/Grantee/ID",
    "AccessControlList/Grant/Grantee/URI",
    "AccessControlList/Grant/Permission",
    "Owner/DisplayName",
    "Owner/ID",
];

pub(crate) const CORS_ELEMENTS: &[&str] = &[
    "CORSRule/AllowedHeader",
    "CORSRule/AllowedMethod",
    "CORSRule/AllowedOrigin",
    "CORSRule/ExposeHeader",
    "CORSRule/ID",
    "CORSRule/MaxAgeSeconds#",
];

pub(crate) const LIFECYCLE_ELEMENTS: &[&str] = &[
    "Rule/AbortIncompleteMultipartUpload/DaysAfterInitiation#",
    "Rule/Expiration/Date",
    "Rule/Expiration/Days#",
    "Rule/Expiration/ExpiredObjectAllVersions",
    "Rule/Expiration/ExpiredObjectDeleteMarker",
    "Rule/Filter/And/ObjectSizeGreaterThan#",
    "Rule/Filter/And/ObjectSizeLessThan#",
    "Rule/Filter/And/Prefix",
    "Rule/Filter/And/Tag/Key",
    "Rule/Filter/And/Tag/Value",
    "Rule/Filter/ObjectSizeGreaterThan#",
    "Rule/Filter/ObjectSizeLessThan#",
    "Rule/Filter/Prefix",
    "Rule/Filter/Tag/Key",
    "Rule/Filter/Tag/Value",
    "Rule/ID",
    "Rule/NoncurrentVersionExpiration/NewerNoncurrentVersions#",
    "Rule/NoncurrentVersionExpiration/NoncurrentDays#",
    "Rule/Prefix",
    "Rule/Status",
];

const PART_ELEMENTS: &[&str] = &[
    "Part/ChecksumCRC32",
    "Part/ChecksumCRC32C",
    "Part/ChecksumCRC64NVME",
    "Part/ChecksumSHA1",
    "Part/ChecksumSHA256",
    "Part/ETag",
    "Part/PartNumber#",
];

pub(crate) const TAG_ELEMENTS: &[&str] = &["TagSet/Tag/Key", "TagSet/Tag/Value"];

macro_rules! operations {
    ($($name:ident: $method:ident $level:ident [$($selector:literal),*] $(.$list:ident($value:expr))*;)*) => {
        &[$({
            #[allow(unused_mut)]
            let mut operation = Operation {
                name: stringify!($name),
                method: Method::$method,
                level: $level,
                selectors: &[$($selector),*],
                parameters: &[],
                headers: &[],
                elements: &[],
            };
            $(operation.$list = $value;)*
            operation
        }),*]
    };
}

/// All supported operations. The order matters: a request matches the first operation whose method, level and selectors
/// it has.
pub(crate) static OPERATIONS: &[Operation] = operations! {
    GetObjectAcl: GET Object ["acl"] .parameters(VERSION);
    GetObjectAttributes: GET Object ["attributes"] .parameters(VERSION)
        .headers(&[READ_CONDITIONS, SSE_OF_READS, &["x-amz-max-parts", "x-amz-object-attributes", "x-amz-part-number-marker"]]);
    GetObjectLegalHold: GET Object ["legal-hold"] .parameters(VERSION);
    GetObjectRetention: GET Object ["retention"] .parameters(VERSION);
    GetObjectTagging: GET Object ["tagging"] .parameters(VERSION);
    ListParts: GET Object ["uploadId"] .parameters(&["max-parts", "part-number-marker"]) .headers(&[SSE_OF_READS]);
    GetObject: GET Object [] .parameters(OF_READS) .headers(&[READ_CONDITIONS, SSE_OF_READS]);
    HeadObject: HEAD Object [] .parameters(OF_READS) .headers(&[READ_CONDITIONS, SSE_OF_READS]);

    PutObjectAcl: PUT Object ["acl"] .parameters(VERSION) .headers(&[ACL, CHECKSUMS]) .elements(ACL_ELEMENTS);
    PutObjectLegalHold: PUT Object ["legal-hold"] .parameters(VERSION) .headers(&[CHECKSUMS]) .elements(&["Status"]);
    PutObjectRetention: PUT Object ["retention"] .parameters(VERSION) .headers(&[BYPASS, CHECKSUMS])
        .elements(&["Mode", "RetainUntilDate"]);
    RenameObject: PUT Object ["renameObject"] .headers(&[OF_RENAMES, WRITE_CONDITIONS]);
    PutObjectTagging: PUT Object ["tagging"] .parameters(VERSION) .headers(&[CHECKSUMS]) .elements(TAG_ELEMENTS);
    UploadPartCopy: PUT Object ["partNumber", "uploadId", "x-amz-copy-source"]
        .headers(&[PROPERTIES, SOURCE_CONDITIONS, SSE, SSE_OF_SOURCE, &["x-amz-copy-source-range"]]);
    UploadPart: PUT Object ["partNumber", "uploadId"] .headers(&[ACL, CHECKSUMS, LOCK, PROPERTIES, SSE]);
    CopyObject: PUT Object ["x-amz-copy-source"]
        .headers(&[ACL, ANNOTATIONS, LOCK, PROPERTIES, SOURCE_CONDITIONS, SSE, SSE_OF_SOURCE, WRITE_CONDITIONS, &["x-amz-checksum-algorithm"]]);
    PutObject: PUT Object [] .headers(&[ACL, CHECKSUMS, LOCK, PROPERTIES, SSE, WRITE_CONDITIONS, &["x-amz-write-offset-bytes"]]);

    CreateMultipartUpload: POST Object ["uploads"] .headers(&[ACL, LOCK, PROPERTIES, SSE, &[
        "x-amz-checksum-algorithm", "x-amz-checksum-type=COMPOSITE", "x-amz-checksum-type=FULL_OBJECT",
    ]]);
    CompleteMultipartUpload: POST Object ["uploadId"]
        .headers(&[ACL, CHECKSUMS, LOCK, PROPERTIES, SSE, WRITE_CONDITIONS, &["x-amz-mp-object-size"]])
        .elements(PART_ELEMENTS);

    DeleteObjectTagging: DELETE Object ["tagging"] .parameters(VERSION);
    AbortMultipartUpload: DELETE Object ["uploadId"];
    DeleteObject: DELETE Object [] .parameters(VERSION)
        .headers(&[BYPASS, &["if-match", "x-amz-if-match-last-modified-time", "x-amz-if-match-size"]]);
    DeleteObjects: POST Bucket ["delete"] .headers(&[BYPASS, CHECKSUMS])
        .elements(&["Object/ETag", "Object/Key", "Object/LastModifiedTime", "Object/Size#", "Object/VersionId", "Quiet"]);

    GetBucketAcl: GET Bucket ["acl"];
    GetBucketCors: GET Bucket ["cors"];
    GetBucketEncryption: GET Bucket ["encryption"];
    GetBucketLifecycleConfiguration: GET Bucket ["lifecycle"];
    GetBucketLocation: GET Bucket ["location"];
    GetBucketNotificationConfiguration: GET Bucket ["notification"];
    GetBucketOwnershipControls: GET Bucket ["ownershipControls"];
    GetBucketPolicy: GET Bucket ["policy"];
    GetBucketPolicyStatus: GET Bucket ["policyStatus"];
    GetBucketReplication: GET Bucket ["replication"];
    GetBucketTagging: GET Bucket ["tagging"];
    GetBucketVersioning: GET Bucket ["versioning"];
    GetBucketWebsite: GET Bucket ["website"];
    GetObjectLockConfiguration: GET Bucket ["object-lock"];
    GetPublicAccessBlock: GET Bucket ["publicAccessBlock"];
    ListMultipartUploads: GET Bucket ["uploads"]
        .parameters(&["delimiter", "encoding-type", "key-marker", "max-uploads", "prefix", "upload-id-marker"]);
    ListObjectVersions: GET Bucket ["versions"] .headers(&[RESTORE_STATUS])
        .parameters(&["delimiter", "encoding-type", "key-marker", "max-keys", "prefix", "version-id-marker"]);
    ListObjectsV2: GET Bucket ["list-type=2"] .headers(&[RESTORE_STATUS]) .parameters(&[
        "continuation-token", "delimiter", "encoding-type", "fetch-owner", "max-keys", "prefix", "start-after",
    ]);
    ListObjects: GET Bucket [] .headers(&[RESTORE_STATUS])
        .parameters(&["delimiter", "encoding-type", "list-type=1", "marker", "max-keys", "prefix"]);
    HeadBucket: HEAD Bucket [];

    PutBucketAcl: PUT Bucket ["acl"] .headers(&[ACL, CHECKSUMS]) .elements(ACL_ELEMENTS);
    PutBucketCors: PUT Bucket ["cors"] .headers(&[CHECKSUMS]) .elements(CORS_ELEMENTS);
    PutBucketEncryption: PUT Bucket ["encryption"] .headers(&[CHECKSUMS]) .elements(&[
        "Rule/ApplyServerSideEncryptionByDefault/KMSMasterKeyID", "Rule/ApplyServerSideEncryptionByDefault/SSEAlgorithm",
        "Rule/BlockedEncryptionTypes/EncryptionType", "Rule/BucketKeyEnabled",
    ]);
    PutBucketLifecycleConfiguration: PUT Bucket ["lifecycle"] .elements(LIFECYCLE_ELEMENTS).headers(&[CHECKSUMS, &[
        "x-amz-transition-default-minimum-object-size=all_storage_classes_128K",
        "x-amz-transition-default-minimum-object-size=varies_by_storage_class",
    ]]);
    // `x-amz-skip-destination-validation` can be ignored, because MinFS never sends a test event.
    PutBucketNotificationConfiguration: PUT Bucket ["notification"] .headers(&[CHECKSUMS, &["x-amz-skip-destination-validation"]]) .elements(&[
        "QueueConfiguration/Event", "QueueConfiguration/Filter/S3Key/FilterRule/Name", "QueueConfiguration/Filter/S3Key/FilterRule/Value",
        "QueueConfiguration/Id", "QueueConfiguration/Queue",
    ]);
    PutBucketOwnershipControls: PUT Bucket ["ownershipControls"] .headers(&[CHECKSUMS]) .elements(&["Rule/ObjectOwnership"]);
    // The confirmation header can be ignored: an administrator can always change the policy, and so cannot be locked
    // out.
    PutBucketPolicy: PUT Bucket ["policy"] .headers(&[CHECKSUMS, &["x-amz-confirm-remove-self-bucket-access"]]);
    PutObjectLockConfiguration: PUT Bucket ["object-lock"] .headers(&[CHECKSUMS, &["x-amz-bucket-object-lock-token"]]) .elements(&[
        "ObjectLockEnabled", "Rule/DefaultRetention/Days#", "Rule/DefaultRetention/Mode", "Rule/DefaultRetention/Years#",
    ]);
    PutPublicAccessBlock: PUT Bucket ["publicAccessBlock"] .headers(&[CHECKSUMS])
        .elements(&["BlockPublicAcls", "BlockPublicPolicy", "IgnorePublicAcls", "RestrictPublicBuckets"]);
    PutBucketTagging: PUT Bucket ["tagging"] .headers(&[CHECKSUMS]) .elements(TAG_ELEMENTS);
    PutBucketVersioning: PUT Bucket ["versioning"] .headers(&[CHECKSUMS]) .elements(&["MfaDelete=Disabled", "Status"]);
    // Any `LocationConstraint` is accepted, because the gateway serves requests for every region.
    CreateBucket: PUT Bucket [] .headers(&[ACL, CHECKSUMS, NEW_BUCKET]) .elements(&["LocationConstraint"]);

    DeleteBucketCors: DELETE Bucket ["cors"];
    DeleteBucketEncryption: DELETE Bucket ["encryption"];
    DeleteBucketLifecycle: DELETE Bucket ["lifecycle"];
    DeleteBucketOwnershipControls: DELETE Bucket ["ownershipControls"];
    DeleteBucketPolicy: DELETE Bucket ["policy"];
    DeletePublicAccessBlock: DELETE Bucket ["publicAccessBlock"];
    DeleteBucketTagging: DELETE Bucket ["tagging"];
    DeleteBucket: DELETE Bucket [];

    ListBuckets: GET Root [] .parameters(&["bucket-region", "continuation-token", "max-buckets", "prefix"]);
};

/// The upload of a browser form. `form` checks its fields as the headers of this operation.
pub(crate) static FORM: Operation = Operation {
    name: "PutObject",
    method: Method::POST,
    level: Bucket,
    selectors: &[],
    parameters: &[],
    headers: &[ACL, CHECKSUMS, LOCK, PROPERTIES, SSE, WRITE_CONDITIONS],
    elements: &[],
};

/// Returns whether `list` accepts this name with this value. An entry of the list is `name`, `name=value` or
/// `prefix-*`.
pub(crate) fn has(list: &[&str], name: &str, value: &[u8]) -> bool {
    list.iter().any(|entry| match entry.strip_prefix(name) {
        Some("") => true,
        Some(rest) if rest.starts_with('=') => rest.as_bytes()[1..].eq_ignore_ascii_case(value),
        _ => entry
            .strip_suffix('*')
            .is_some_and(|prefix| name.starts_with(prefix)),
    })
}
