"""Walks botocore's model of S3: each operation, and each member of its input, is implemented or changes nothing.

Usage: model.py ENDPOINT [NAME...], like behaviour.py. When a newer botocore has a new member, this test fails until the member
is in one of the lists below. `crates/s3/src/http/operations.rs` has what the gateway understands.
"""

# ruff: noqa: SIM905
# Long lists of names are easier to read without quotes.

import datetime

from behaviour import ENDPOINT, S3, client, content, main
from botocore.exceptions import ClientError

IMPLEMENTED = """
    AbortMultipartUpload CompleteMultipartUpload CopyObject CreateBucket CreateMultipartUpload DeleteBucket DeleteBucketCors
    DeleteBucketEncryption PutBucketEncryption
    GetBucketNotification GetBucketNotificationConfiguration PutBucketNotification PutBucketNotificationConfiguration
    DeleteBucketLifecycle DeleteBucketOwnershipControls DeleteBucketPolicy DeleteBucketTagging DeleteObject DeleteObjectTagging
    DeleteObjects DeletePublicAccessBlock GetBucketAcl GetBucketCors GetBucketEncryption GetBucketLifecycle
    GetBucketLifecycleConfiguration GetBucketLocation GetBucketOwnershipControls GetBucketPolicy GetBucketPolicyStatus
    GetBucketReplication GetBucketTagging GetBucketVersioning GetBucketWebsite GetObject GetObjectAcl GetObjectAttributes
    GetObjectLegalHold GetObjectLockConfiguration GetObjectRetention GetObjectTagging GetPublicAccessBlock HeadBucket HeadObject
    ListBuckets ListMultipartUploads ListObjectVersions ListObjects ListObjectsV2 ListParts PutBucketAcl PutBucketCors
    PutBucketLifecycle PutBucketLifecycleConfiguration PutBucketOwnershipControls PutBucketPolicy PutBucketTagging
    PutBucketVersioning PutObject PutObjectAcl PutObjectLegalHold PutObjectLockConfiguration PutObjectRetention PutObjectTagging
    PutPublicAccessBlock RenameObject UploadPart UploadPartCopy
""".split()

# A member is `Name`, or `Parent.Name` inside a body. `Operation:` before it counts only for that operation. A refused
# part of a body stands for all its members.

# They are carried out, or they have no meaning where nothing is archived, annotated or paid for.
ACCEPTED = """
    ACL AnnotationDirective Body Bucket BucketRegion BypassGovernanceRetention CacheControl ChecksumAlgorithm ChecksumCRC32
    ChecksumCRC32C ChecksumCRC64NVME ChecksumMD5 ChecksumMode ChecksumSHA1 ChecksumSHA256 ChecksumSHA512 ChecksumType
    ChecksumXXHASH128 ChecksumXXHASH3 ChecksumXXHASH64 ClientToken ConfirmRemoveSelfBucketAccess ContentDisposition
    ContentEncoding ContentLanguage ContentLength ContentMD5 ContentType ContinuationToken CopySource CopySourceIfMatch
    CopySourceIfModifiedSince CopySourceIfNoneMatch CopySourceIfUnmodifiedSince CopySourceRange Delimiter DestinationIfMatch
    DestinationIfModifiedSince DestinationIfNoneMatch DestinationIfUnmodifiedSince EncodingType ExpectedBucketOwner
    ExpectedSourceBucketOwner Expires FetchOwner GrantFullControl GrantRead GrantReadACP GrantWrite GrantWriteACP IfMatch
    IfMatchLastModifiedTime IfMatchSize IfModifiedSince IfNoneMatch IfUnmodifiedSince Key KeyMarker Marker MaxBuckets MaxKeys
    MaxParts MaxUploads Metadata MetadataDirective MpuObjectSize ObjectAttributes ObjectLockEnabledForBucket
    ObjectLockLegalHoldStatus ObjectLockMode ObjectLockRetainUntilDate ObjectOwnership OptionalObjectAttributes PartNumber
    PartNumberMarker Policy Prefix Range RenameSource RequestPayer ResponseCacheControl ResponseContentDisposition
    ResponseContentEncoding ResponseContentLanguage ResponseContentType ResponseExpires SourceIfMatch SourceIfModifiedSince
    SourceIfNoneMatch SourceIfUnmodifiedSince StartAfter StorageClass Tagging TaggingDirective Token
    TransitionDefaultMinimumObjectSize UploadId UploadIdMarker VersionId VersionIdMarker WebsiteRedirectLocation
    WriteOffsetBytes BucketKeyEnabled CopySourceSSECustomerAlgorithm CopySourceSSECustomerKey CopySourceSSECustomerKeyMD5
    SSECustomerAlgorithm SSECustomerKey SSECustomerKeyMD5 SSEKMSEncryptionContext SSEKMSKeyId ServerSideEncryption

    AbortIncompleteMultipartUpload.DaysAfterInitiation And.ObjectSizeGreaterThan And.ObjectSizeLessThan And.Prefix
    CORSRules.AllowedHeaders CORSRules.AllowedMethods CORSRules.AllowedOrigins CORSRules.ExposeHeaders CORSRules.ID
    CORSRules.MaxAgeSeconds CreateBucketConfiguration.LocationConstraint DefaultRetention.Days DefaultRetention.Mode
    DefaultRetention.Years Delete.Quiet Expiration.Date Expiration.Days Expiration.ExpiredObjectDeleteMarker
    Filter.ObjectSizeGreaterThan Filter.ObjectSizeLessThan Filter.Prefix Grantee.DisplayName Grantee.EmailAddress Grantee.ID
    Grantee.Type Grantee.URI Grants.Permission LegalHold.Status NoncurrentVersionExpiration.NewerNoncurrentVersions
    NoncurrentVersionExpiration.NoncurrentDays ObjectLockConfiguration.ObjectLockEnabled Objects.ETag Objects.Key
    Objects.LastModifiedTime Objects.Size Objects.VersionId Owner.DisplayName Owner.ID Parts.ChecksumCRC32 Parts.ChecksumCRC32C
    Parts.ChecksumCRC64NVME Parts.ChecksumSHA1 Parts.ChecksumSHA256 Parts.ETag Parts.PartNumber
    PublicAccessBlockConfiguration.BlockPublicAcls PublicAccessBlockConfiguration.BlockPublicPolicy
    PublicAccessBlockConfiguration.IgnorePublicAcls PublicAccessBlockConfiguration.RestrictPublicBuckets Retention.Mode
    Retention.RetainUntilDate Rules.ID Rules.ObjectOwnership Rules.Prefix Rules.Status Tag.Key Tag.Value TagSet.Key TagSet.Value
    Tags.Key Tags.Value VersioningConfiguration.Status ApplyServerSideEncryptionByDefault.KMSMasterKeyID
    ApplyServerSideEncryptionByDefault.SSEAlgorithm BlockedEncryptionTypes.EncryptionType Rules.BucketKeyEnabled
    FilterRules.Name FilterRules.Value QueueConfiguration.Event QueueConfiguration.Events QueueConfiguration.Id
    QueueConfiguration.Queue QueueConfigurations.Events QueueConfigurations.Id QueueConfigurations.QueueArn SkipDestinationValidation
""".split()

REFUSED = """
    BucketNamespace IfMatchInitiatedTime MFA ObjectLockEventHold ObjectLockEventHoldDurationDays ObjectLockEventHoldDurationYears

    Bucket.DataRedundancy Bucket.Type CreateBucket:Tags.Key CreateBucket:Tags.Value Location.Name Location.Type
    NoncurrentVersionTransition.NewerNoncurrentVersions NoncurrentVersionTransition.NoncurrentDays
    NoncurrentVersionTransition.StorageClass NoncurrentVersionTransitions.NewerNoncurrentVersions
    NoncurrentVersionTransitions.NoncurrentDays NoncurrentVersionTransitions.StorageClass Parts.ChecksumMD5 Parts.ChecksumSHA512
    Parts.ChecksumXXHASH128 Parts.ChecksumXXHASH3 Parts.ChecksumXXHASH64 Transition.Date Transition.Days Transition.StorageClass
    Transitions.Date Transitions.Days Transitions.StorageClass VersioningConfiguration.MFADelete
    DefaultEventHold.Days DefaultEventHold.Years EventHoldDuration.Days EventHoldDuration.Years Retention.EventHold
    CloudFunctionConfiguration LambdaFunctionConfigurations TopicConfiguration TopicConfigurations
""".split()

WALKER = client(retries={"total_max_attempts": 1}, parameter_validation=False, inject_host_prefix=False)
MODEL = WALKER.meta.service_model
METHODS = {operation: method for method, operation in WALKER.meta.method_to_api_mapping.items()}


def stay_here(request, **_):
    assert request.url.startswith(ENDPOINT + "/"), request.url


WALKER.meta.events.register("before-send", stay_here)


def example(shape, name, known, path=()):
    """A value with all that is required, and with the member at `path`."""
    if shape.type_name == "structure":
        wanted = {*shape.required_members, *path[:1], shape.serialization.get("payload")}
        return {member: example(inner, member, known, path[1:] if path[:1] == (member,) else ())
                for member, inner in shape.members.items() if member in wanted}
    if shape.type_name == "list":
        return [example(shape.member, name, known, path)]
    if shape.type_name == "string":
        return known.get(name) or (shape.enum[0] if shape.enum else "text")
    return {"blob": b"x", "boolean": True, "integer": 1, "long": 1, "map": {"a": "b"},
            "timestamp": datetime.datetime(2040, 1, 1)}[shape.type_name]


def members(shape, path=()):
    """The paths of all members that have a value of their own."""
    if shape.type_name == "list":
        return members(shape.member, path)
    if shape.type_name == "structure":
        return [found for name, inner in shape.members.items() for found in members(inner, (*path, name))]
    return [path]


def answer(operation, known, path=()):
    """The code of the error, or `None`."""
    shape = MODEL.operation_model(operation).input_shape
    try:
        getattr(WALKER, METHODS[operation])(**example(shape, "", known, path))
        return None
    except ClientError as error:
        code, status = error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert status < 500 or status == 501, (operation, path, error)
        return "NotImplemented" if status == 501 else code


def prepared(bucket):
    """Puts something of each kind into the bucket. Returns the values that name it."""
    S3.put_object(Bucket=bucket, Key="source", Body=b"source")
    S3.put_object(Bucket=bucket, Key="key", Body=b"precious", Tagging="a=b", Metadata={"c": "d"})
    S3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    S3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]})
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 9}}
    S3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    upload = S3.create_multipart_upload(Bucket=bucket, Key="key")["UploadId"]
    return {"Bucket": bucket, "Key": "key", "UploadId": upload, "CopySource": f"{bucket}/source",
            "RenameSource": f"{bucket}/source", "IfNoneMatch": "*", "DestinationIfNoneMatch": "*"}


def state(known):
    bucket, key = {"Bucket": known["Bucket"]}, {"Bucket": known["Bucket"], "Key": "key"}
    answers = [read(**bucket) for read in (S3.list_object_versions, S3.list_multipart_uploads, S3.get_bucket_tagging,
                                           S3.get_bucket_cors, S3.get_bucket_lifecycle_configuration, S3.get_bucket_versioning)]
    answers += [S3.head_object(**key), S3.get_object_tagging(**key), S3.list_parts(**key, UploadId=known["UploadId"])]
    return [answer | {"ResponseMetadata": None} for answer in answers], content(known["Bucket"], "key")


def test_an_operation_that_is_not_implemented_changes_nothing(bucket):
    known, empty, missing = prepared(bucket), bucket + "-empty", bucket + "-missing"
    S3.create_bucket(Bucket=empty)
    before = state(known)
    assert set(IMPLEMENTED) <= set(MODEL.operation_names)
    others = sorted(set(MODEL.operation_names) - set(IMPLEMENTED))
    assert "RenameObject" in MODEL.operation_names, "botocore is older than the one that scripts/setup.sh installs"
    for operation in others:
        for name in (bucket, empty, missing):
            assert answer(operation, known | {"Bucket": name}) == "NotImplemented", operation
    assert state(known) == before
    assert [one["Name"] for one in S3.list_buckets(Prefix=bucket)["Buckets"]] == [bucket, empty]


def test_each_member_of_an_input_is_accepted_or_refused(bucket):
    known = prepared(bucket) | {"BucketNamespace": "account-regional"}
    before, wrong = state(known), []
    for operation in IMPLEMENTED:
        for path in members(MODEL.operation_model(operation).input_shape):
            name = ".".join(path[-2:])
            if name in REFUSED or set(path[1:2]) & set(REFUSED) or f"{operation}:{name}" in REFUSED:
                if (code := answer(operation, known, path)) != "NotImplemented":
                    wrong.append(f"{operation}:{name} is not refused: {code}")
            elif name not in ACCEPTED:
                wrong.append(f"{operation}:{name} is in no list")
            # No such bucket exists or can be created, so nothing changes.
            elif answer(operation, known | {"Bucket": "No_Bucket", "ChecksumAlgorithm": "CRC32"}, path) == "NotImplemented":
                wrong.append(f"{operation}:{name} is refused")
    assert not wrong, "\n".join(wrong)
    assert state(known) == before


if __name__ == "__main__":
    main(globals())
