"""What users of a secured cluster can do through S3. anna may write /photos, and bert only /photos/of/bert.

Usage: rights.py ENDPOINT. Their keys are in KEY_OF_anna and KEY_OF_bert, as ID:SECRET.
"""

import http.client
import os
import ssl
import sys

import boto3
from behaviour import ENDPOINT, refused


def client(user, more=""):
    access_key, secret = os.environ[f"KEY_OF_{user}"].split(":")
    return boto3.client("s3", endpoint_url=ENDPOINT, aws_access_key_id=access_key, aws_secret_access_key=secret + more)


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
try:
    plain.request("GET", "/")
    sys.exit(f"a plain request is answered: {plain.getresponse().status}")
except (http.client.HTTPException, ConnectionError):
    pass

# The gateway applies these rules without a user.
rule = {"AllowedOrigins": ["*"], "AllowedMethods": ["PUT"]}
anna.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": [rule]})
browser = http.client.HTTPSConnection(address, context=ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"]))
browser.request("OPTIONS", "/photos/a", headers={"Origin": "https://example.com", "Access-Control-Request-Method": "PUT"})
assert browser.getresponse().status == 200
rule = {"Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
anna.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
