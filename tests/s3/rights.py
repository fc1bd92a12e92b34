"""What users of a secured cluster can do through S3. anna may write /photos, and bert only /photos/of/bert.

Usage: rights.py ENDPOINT. Their keys are in KEY_OF_anna and KEY_OF_bert, as ID:SECRET.
"""

import http.client
import os
import ssl
import sys

import behaviour
from behaviour import ENDPOINT, refused
from botocore.exceptions import ClientError


def client(user, more=""):
    return behaviour.client((os.environ[f"KEY_OF_{user}"] + more).split(":"))


def denied(call, **arguments):
    refused("AccessDenied", 403, call, **{"Bucket": "photos"} | arguments)


def begin(user, key):
    upload = {"Bucket": "photos", "Key": key}
    return upload | {"UploadId": user.create_multipart_upload(**upload)["UploadId"]}


def uploads(user):
    return [one["Key"] for one in user.list_multipart_uploads(Bucket="photos").get("Uploads", [])]


anna, bert = client("anna"), client("bert")
for key in ("a", "logs/old", "of/bertha/a"):
    anna.put_object(Bucket="photos", Key=key, Body=b"content")
assert [bucket["Name"] for bucket in anna.list_buckets()["Buckets"]] == ["photos"]
for bucket in ("secret", "missing"):
    denied(anna.put_object, Bucket=bucket, Key="a", Body=b"content")
    denied(anna.get_object, Bucket=bucket, Key="a")


def answer(call, bucket, arguments):
    try:
        return getattr(anna, call)(**{"Bucket": bucket} | arguments(bucket)) and "done"
    except ClientError as error:
        return str(error).replace(f"/{bucket}", "")


# A hidden bucket and a missing one cannot be told apart, also by a request that has another mistake.
for call, arguments in [
    ("delete_objects", lambda _: {"Delete": {"Objects": [{"Key": "a"}]}}),
    ("delete_objects", lambda _: {"Delete": {"Objects": [{"Key": "a", "VersionId": ""}]}}),
    ("put_object", lambda _: {"Key": "a", "Body": b"content", "ContentMD5": "wrong"}),
    ("create_multipart_upload", lambda _: {"Key": "a", "ChecksumAlgorithm": "SHA1", "ChecksumType": "FULL_OBJECT"}),
    ("copy_object", lambda _: {"Key": "a", "CopySource": "photos/missing"}),
    ("copy_object", lambda bucket: {"Bucket": "photos", "Key": "b", "CopySource": f"{bucket}/a"}),
    ("complete_multipart_upload", lambda _: {"Key": "a", "UploadId": "00", "MultipartUpload": {"Parts": [{"PartNumber": 1}]}}),
    ("list_parts", lambda _: {"Key": "a", "UploadId": "no id"}),
    *[(call, lambda _: {"Key": "a"}) for call in ("get_object", "delete_object", "get_object_tagging", "get_object_acl")],
    *[(call, lambda _: {}) for call in ("create_bucket", "delete_bucket", "get_bucket_cors", "delete_bucket_lifecycle",
                                        "list_objects", "list_object_versions", "list_multipart_uploads")],
]:
    hidden, missing = (answer(call, bucket, arguments) for bucket in ("secret", "missing"))
    assert hidden == missing != "done", (call, hidden, missing)

# The right to write is enough for uploads in parts, also below a prefix.
for user, key in ((anna, "big"), (bert, "of/bert/2026/big")):
    upload = begin(user, key)
    part = {"PartNumber": 1, "ETag": user.upload_part(**upload, PartNumber=1, Body=b"part")["ETag"]}
    user.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert user.get_object(Bucket="photos", Key=key)["Body"].read() == b"part"
hers, his = begin(anna, "open"), begin(bert, "of/bert/open")
bert.upload_part(**his, PartNumber=1, Body=b"part")
assert uploads(bert) == ["of/bert/open"] and "open" in uploads(anna)
denied(bert.upload_part, **hers, PartNumber=1, Body=b"part")
denied(bert.abort_multipart_upload, **hers)
denied(bert.create_multipart_upload, Key="of/bertha/big")

bert.put_object(Bucket="photos", Key="of/bert/a/b/c", Body=b"content")
listed = bert.list_objects_v2(Bucket="photos", Prefix="of/bert/")["Contents"]
assert [one["Key"] for one in listed] == ["of/bert/2026/big", "of/bert/a/b/c"]
assert "Contents" not in bert.list_objects_v2(Bucket="photos", Prefix="of/bert/../")
for prefix in ("", "of/", "of/bert", "of/bertha/", "/of/bert/"):
    denied(bert.list_objects_v2, Prefix=prefix)
    denied(bert.list_object_versions, Prefix=prefix)
denied(bert.get_object, Key="a")
denied(bert.delete_object, Key="a")
denied(bert.copy_object, Key="of/bert/copy", CopySource="photos/a")
bert.abort_multipart_upload(**his)
assert uploads(bert) == []

refused("SignatureDoesNotMatch", 403, client("anna", "wrong").list_buckets)
address = ENDPOINT.removeprefix("https://")
plain = http.client.HTTPConnection(address, timeout=30)
plain.request("GET", "/")
advice = plain.getresponse()
if advice.status != 400 or b"https://" not in advice.read():
    sys.exit(f"a plain request is answered with {advice.status}, and without the advice to use HTTPS")

# The gateway applies these rules without a user.
rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["PUT"]}
anna.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": [rule]})
browser = http.client.HTTPSConnection(address, context=ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"]))
browser.request("OPTIONS", "/photos/a", headers={"Origin": "https://example.com", "Access-Control-Request-Method": "PUT"})
assert browser.getresponse().status == 200
denied(bert.delete_bucket_cors)
denied(bert.put_bucket_tagging, Tagging={"TagSet": []})
denied(anna.put_bucket_versioning, VersioningConfiguration={"Status": "Enabled"})
rule = {"Status": "Enabled", "Filter": {}, "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
denied(anna.put_bucket_lifecycle_configuration, LifecycleConfiguration={"Rules": [rule]})
rule = {"Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
anna.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
denied(bert.put_bucket_lifecycle_configuration, LifecycleConfiguration={"Rules": [rule]})
denied(bert.delete_bucket_lifecycle)
