"""What S3 programs expect of a gateway, tried with boto3.

Usage: behaviour.py ENDPOINT [NAME...]. The key is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Each function whose name
begins with `test_` gets a bucket of its own.
"""

import base64
import concurrent.futures
import hashlib
import http.client
import io
import os
import sys
import urllib.error
import urllib.request
import uuid
import zlib
from functools import partial
from pathlib import Path

import boto3
from boto3.s3.transfer import TransferConfig
from botocore.config import Config
from botocore.exceptions import ClientError

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
from functions import all_pass  # noqa: E402

ENDPOINT = sys.argv[1]
MIB = 1 << 20


def client(key=(None, None), **config):
    config = {"retries": {"max_attempts": 3}, "s3": {"addressing_style": "path"}} | config
    return boto3.client("s3", endpoint_url=ENDPOINT, region_name="us-east-1", aws_access_key_id=key[0],
                        aws_secret_access_key=key[1], config=Config(**config))


S3 = client()


def refused(code, status, call, **arguments):
    """The call must fail with this code of S3 and this status of HTTP."""
    try:
        answer = call(**arguments)
    except ClientError as error:
        found = error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
        assert found == (code, status), f"{found} instead of {(code, status)}: {error}"
        return error.response
    raise AssertionError(f"no {code}, but {answer}")


def put(bucket, *keys, body=b""):
    for key in keys:
        S3.put_object(Bucket=bucket, Key=key, Body=body)


def content(bucket, key, **more):
    return S3.get_object(Bucket=bucket, Key=key, **more)["Body"].read()


def keys(bucket, **more):
    """All keys, page by page, and the common prefixes."""
    found, prefixes = [], []
    for page in S3.get_paginator("list_objects_v2").paginate(Bucket=bucket, **more):
        found += [one["Key"] for one in page.get("Contents", [])]
        prefixes += [one["Prefix"] for one in page.get("CommonPrefixes", [])]
    return found, prefixes


# --- Objects ---


def test_an_object_comes_back_with_everything_that_belongs_to_it(bucket):
    body = os.urandom(300_000)
    answer = S3.put_object(
        Bucket=bucket, Key="a/b c+ü.txt", Body=body, ContentType="text/x-test", CacheControl="no-store",
        ContentEncoding="gzip", ContentLanguage="de", ContentDisposition="attachment", Metadata={"one": "1", "two": "zwei"},
    )
    assert answer["ETag"] == f'"{hashlib.md5(body).hexdigest()}"'
    got = S3.get_object(Bucket=bucket, Key="a/b c+ü.txt")
    assert got["Body"].read() == body
    head = S3.head_object(Bucket=bucket, Key="a/b c+ü.txt")
    for found in (got, head):
        assert found["ContentLength"] == len(body)
        assert found["ContentType"] == "text/x-test"
        assert found["CacheControl"] == "no-store"
        assert found["ContentEncoding"] == "gzip"
        assert found["ContentLanguage"] == "de"
        assert found["ContentDisposition"] == "attachment"
        assert found["Metadata"] == {"one": "1", "two": "zwei"}
        assert found["ETag"] == answer["ETag"]
    put(bucket, "a/b c+ü.txt", body=b"new")
    again = S3.head_object(Bucket=bucket, Key="a/b c+ü.txt")
    assert again["Metadata"] == {} and again["ContentType"] == "binary/octet-stream", again


def test_ranges(bucket):
    body = os.urandom(9 * MIB + 5)
    put(bucket, "big", body=body)
    for first, last in [(0, 0), (4 * MIB - 1, 4 * MIB), (5, 9 * MIB), (8 * MIB, len(body) - 1), (7, len(body) + 99)]:
        got = S3.get_object(Bucket=bucket, Key="big", Range=f"bytes={first}-{last}")
        assert got["Body"].read() == body[first:last + 1], (first, last)
        assert got["ContentRange"] == f"bytes {first}-{min(last, len(body) - 1)}/{len(body)}"
        assert got["ResponseMetadata"]["HTTPStatusCode"] == 206
    assert content(bucket, "big", Range="bytes=-7") == body[-7:]
    assert content(bucket, "big", Range=f"bytes={len(body) - 3}-") == body[-3:]
    assert content(bucket, "big") == body
    refused("InvalidRange", 416, S3.get_object, Bucket=bucket, Key="big", Range=f"bytes={len(body)}-")
    put(bucket, "empty")
    refused("InvalidRange", 416, S3.get_object, Bucket=bucket, Key="empty", Range="bytes=0-3")
    part = dict(Bucket=bucket, Key="big", PartNumber=2)
    refused("InvalidPart", 400, S3.get_object, **part)
    refused("InvalidRequest", 400, S3.get_object, Range="bytes=0-3", **part)


def test_conditions_of_reads(bucket):
    put(bucket, "k", body=b"x")
    head = S3.head_object(Bucket=bucket, Key="k")
    etag, modified = head["ETag"], head["LastModified"]
    assert content(bucket, "k", IfMatch=etag) == b"x"
    assert content(bucket, "k", IfNoneMatch='"other"') == b"x"
    refused("PreconditionFailed", 412, S3.get_object, Bucket=bucket, Key="k", IfMatch='"other"')
    refused("304", 304, S3.get_object, Bucket=bucket, Key="k", IfNoneMatch=etag)
    refused("304", 304, S3.get_object, Bucket=bucket, Key="k", IfModifiedSince=modified)
    assert content(bucket, "k", IfModifiedSince="Sat, 29 Oct 1994 19:43:31 GMT") == b"x"
    refused("PreconditionFailed", 412, S3.get_object, Bucket=bucket, Key="k",
            IfUnmodifiedSince="Sat, 29 Oct 1994 19:43:31 GMT")


def test_a_conditional_put_excludes_others(bucket):
    for body in (b"", b"x" * 10):
        key = f"lock{len(body)}"
        won = []

        def take(number):
            try:
                S3.put_object(Bucket=bucket, Key=key, Body=body, Metadata={"n": str(number)}, IfNoneMatch="*")
                won.append(number)
            except ClientError as error:
                assert error.response["Error"]["Code"] == "PreconditionFailed", error

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            list(pool.map(take, range(16)))
        assert len(won) == 1, won
        assert S3.head_object(Bucket=bucket, Key=key)["Metadata"] == {"n": str(won[0])}
    etag = S3.head_object(Bucket=bucket, Key="lock10")["ETag"]
    S3.put_object(Bucket=bucket, Key="lock10", Body=b"y", IfMatch=etag)
    refused("PreconditionFailed", 412, S3.put_object, Bucket=bucket, Key="lock10", Body=b"z", IfMatch=etag)
    refused("NoSuchKey", 404, S3.put_object, Bucket=bucket, Key="missing", Body=b"z", IfMatch=etag)
    assert content(bucket, "lock10") == b"y"


def test_content_that_was_not_sent_is_not_taken_from_the_next_request(bucket):
    once = client(retries={"max_attempts": 0})
    stored = once.put_object(Bucket=bucket, Key="k", Body=b"x")
    assert "connection" not in stored["ResponseMetadata"]["HTTPHeaders"]
    # boto3 waits for "100 Continue", and sends no content after a refusal.
    for _ in range(20):
        answer = refused("PreconditionFailed", 412, once.put_object, Bucket=bucket, Key="k", Body=b"z", IfMatch='"0"')
    assert answer["ResponseMetadata"]["HTTPHeaders"].get("connection") == "close"


def test_a_put_after_an_empty_one_is_answered(bucket):
    once = client(retries={"max_attempts": 0}, read_timeout=20)
    for body in (b"", b"x" * 100):
        once.put_object(Bucket=bucket, Key="k", Body=body)
    assert once.head_object(Bucket=bucket, Key="k")["ContentLength"] == 100


def test_checksums_are_verified_and_returned(bucket):
    body = b"some content"
    sums = {
        "CRC32": base64.b64encode(zlib.crc32(body).to_bytes(4, "big")).decode(),
        "SHA1": base64.b64encode(hashlib.sha1(body).digest()).decode(),
        "SHA256": base64.b64encode(hashlib.sha256(body).digest()).decode(),
    }
    for algorithm, value in sums.items():
        name = f"Checksum{algorithm}"
        assert S3.put_object(Bucket=bucket, Key="k", Body=body, ChecksumAlgorithm=algorithm)[name] == value
        head = S3.head_object(Bucket=bucket, Key="k", ChecksumMode="ENABLED")
        assert head[name] == value and head["ChecksumType"] == "FULL_OBJECT", head
        wrong = {name: value[:2] + ("A" if value[2] != "A" else "B") + value[3:]}
        refused("BadDigest", 400, S3.put_object, Bucket=bucket, Key="k", Body=b"other", **wrong)
    assert content(bucket, "k") == body

    def announce(request, **_):
        request.headers["x-amz-checksum-algorithm"] = "MD5"
        request.headers["x-amz-checksum-md5"] = base64.b64encode(hashlib.md5(b"other").digest()).decode()

    newer = client(request_checksum_calculation="when_required")
    newer.meta.events.register("before-sign.s3.PutObject", announce)
    refused("BadDigest", 400, newer.put_object, Bucket=bucket, Key="k", Body=body)
    newer.put_object(Bucket=bucket, Key="k", Body=b"other")
    put(bucket, "k", body=body)
    md5 = base64.b64encode(hashlib.md5(b"other").digest()).decode()
    refused("BadDigest", 400, S3.put_object, Bucket=bucket, Key="k", Body=body, ContentMD5=md5)
    refused("InvalidDigest", 400, S3.put_object, Bucket=bucket, Key="k", Body=body, ContentMD5="x")


def test_what_is_missing_has_its_own_code(bucket):
    refused("NoSuchKey", 404, S3.get_object, Bucket=bucket, Key="x")
    refused("404", 404, S3.head_object, Bucket=bucket, Key="x")
    refused("NoSuchBucket", 404, S3.get_object, Bucket=bucket + "-x", Key="x")
    refused("NoSuchBucket", 404, S3.put_object, Bucket=bucket + "-x", Key="x", Body=b"x")
    refused("NoSuchBucket", 404, S3.put_object, Bucket=bucket + "-x", Key="x/y", Body=b"x")
    refused("NoSuchBucket", 404, S3.list_objects_v2, Bucket=bucket + "-x")
    refused("NoSuchBucket", 404, S3.delete_object, Bucket=bucket + "-x", Key="x")
    refused("404", 404, S3.head_bucket, Bucket=bucket + "-x")
    assert S3.delete_object(Bucket=bucket, Key="x")["ResponseMetadata"]["HTTPStatusCode"] == 204
    url = client(signature_version="s3v4").generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": "x"})
    try:
        urllib.request.urlopen(url)
        raise AssertionError("there is such an object")
    except urllib.error.HTTPError as error:
        assert f"<RequestId>{error.headers['x-amz-request-id']}</RequestId>" in error.read().decode()


# --- Keys and lists ---

KEYS = [
    "a", "a-1", "a-1/b", "a.txt", "a/b", "a/b/c", "a//b", "a/", "/a", "//", ".", "..", "./x", "../x", "a/./b", "a/../b", "%",
    "%self", "%uploads", "%%", "x" * 300, "x" * 300 + "/y", "ü/ö", "a b+c&d=e?f#g", "\u2603", "y/" * 500 + "z", "<&>\"'",
]


def test_any_key_works(bucket):
    for key in KEYS:
        put(bucket, key, body=key.encode())
    for key in KEYS:
        assert content(bucket, key) == key.encode(), key
    expected = sorted(KEYS, key=str.encode)
    assert keys(bucket)[0] == expected
    assert keys(bucket, PaginationConfig={"PageSize": 2})[0] == expected
    for key in KEYS[::2]:
        S3.delete_object(Bucket=bucket, Key=key)
    rest = sorted(KEYS[1::2], key=str.encode)
    assert keys(bucket)[0] == rest
    for key in rest:
        assert content(bucket, key) == key.encode(), key
    refused("KeyTooLongError", 400, S3.put_object, Bucket=bucket, Key="x" * 1025, Body=b"")


def test_lists_have_prefixes_and_delimiters(bucket):
    put(bucket, "asdf", "boo/bar", "boo/baz/xyzzy", "cquux/thud", "cquux/bla", "foo bar", "foo.txt")
    assert keys(bucket, Delimiter="/") == (["asdf", "foo bar", "foo.txt"], ["boo/", "cquux/"])
    assert keys(bucket, Delimiter="/", Prefix="boo/") == (["boo/bar"], ["boo/baz/"])
    assert keys(bucket, Delimiter="a") == (["cquux/thud", "foo.txt"], ["a", "boo/ba", "cquux/bla", "foo ba"])
    assert keys(bucket, Delimiter=" ")[1] == ["foo "]
    assert keys(bucket, StartAfter="boo/bar")[0][0] == "boo/baz/xyzzy"
    assert keys(bucket, Delimiter="/", PaginationConfig={"PageSize": 1}) == (
        ["asdf", "foo bar", "foo.txt"], ["boo/", "cquux/"])
    page = S3.list_objects(Bucket=bucket, Delimiter="/", MaxKeys=2)
    assert page["IsTruncated"] and page["NextMarker"] == "boo/", page
    page = S3.list_objects(Bucket=bucket, Delimiter="/", Marker=page["NextMarker"])
    assert [one["Prefix"] for one in page["CommonPrefixes"]] == ["cquux/"] and not page["IsTruncated"]
    assert "Contents" not in S3.list_objects_v2(Bucket=bucket, MaxKeys=0)
    assert S3.list_objects_v2(Bucket=bucket, MaxKeys=7)["IsTruncated"] is False
    refused("InvalidArgument", 400, S3.list_objects_v2, Bucket=bucket, ContinuationToken="nonsense!")


def test_folders(bucket):
    put(bucket, "made/")
    assert keys(bucket) == (["made/"], [])
    assert S3.head_object(Bucket=bucket, Key="made/")["ContentLength"] == 0
    refused("404", 404, S3.head_object, Bucket=bucket, Key="made")
    put(bucket, "made/x", "implicit/x")
    refused("404", 404, S3.head_object, Bucket=bucket, Key="implicit/")
    S3.delete_object(Bucket=bucket, Key="made/x")
    S3.delete_object(Bucket=bucket, Key="implicit/x")
    assert keys(bucket, Delimiter="/") == ([], ["made/"])
    S3.delete_object(Bucket=bucket, Key="made")
    assert keys(bucket)[0] == ["made/"]
    S3.delete_object(Bucket=bucket, Key="made/")
    assert keys(bucket) == ([], [])


def test_several_are_deleted_at_once(bucket):
    names = [f"{n % 7}/{n:03}" for n in range(150)]
    with concurrent.futures.ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda name: put(bucket, name), names))
    objects = [{"Key": name} for name in names[:-1]] + [{"Key": "missing"}]
    answer = S3.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert len(answer["Deleted"]) == 150 and "Errors" not in answer
    assert keys(bucket)[0] == names[-1:]
    answer = S3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": names[-1]}], "Quiet": True})
    assert "Deleted" not in answer and keys(bucket)[0] == []


def test_only_the_object_that_is_meant_is_deleted(bucket):
    put(bucket, "a", "b", body=b"x")
    etag = S3.head_object(Bucket=bucket, Key="a")["ETag"]
    refused("PreconditionFailed", 412, S3.delete_object, Bucket=bucket, Key="a", IfMatch='"other"')
    objects = [{"Key": "a", "ETag": '"other"'}, {"Key": "b", "ETag": etag}]
    answer = S3.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert [(error["Key"], error["Code"]) for error in answer["Errors"]] == [("a", "PreconditionFailed")]
    assert keys(bucket)[0] == ["a"]
    S3.delete_object(Bucket=bucket, Key="a", IfMatch=etag)
    assert keys(bucket)[0] == []


def racing(*calls):
    """Makes the calls at the same time. Returns the code of each one's error, or None."""
    with concurrent.futures.ThreadPoolExecutor(len(calls)) as pool:
        errors = [call.exception() for call in [pool.submit(call) for call in calls]]
    return [error and error.response["Error"]["Code"] for error in errors]


def test_keys_below_an_object_are_put_at_the_same_time(bucket):
    for top in "abcdefgh":
        put(bucket, top, body=b"x")
        below = [f"{top}/{name}" for name in "123"]
        assert racing(*[lambda key=key: put(bucket, key, body=b"x") for key in below]) == [None] * 3
        assert keys(bucket, Prefix=top)[0] == [top] + below


def test_a_conditional_delete_spares_what_is_put_at_the_same_time(bucket):
    for _ in range(25):
        etag = S3.put_object(Bucket=bucket, Key="k", Body=b"old")["ETag"]
        codes = racing(lambda: S3.delete_object(Bucket=bucket, Key="k", IfMatch=etag), lambda: put(bucket, "k", body=b"new"))
        assert codes in ([None, None], ["PreconditionFailed", None]), codes
        assert content(bucket, "k") == b"new"


# --- Copies and uploads in parts ---


def test_a_copy_is_one_version_of_a_source_that_changes(bucket):
    put(bucket, "a", body=b"first")
    for _ in range(10):
        copy = lambda: S3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
        assert racing(lambda: put(bucket, "a", body=os.urandom(9)), copy) == [None, None]
        assert S3.head_object(Bucket=bucket, Key="b")["ETag"] == f'"{hashlib.md5(content(bucket, "b")).hexdigest()}"'


def test_copies(bucket):
    body = os.urandom(5 * MIB)
    S3.put_object(Bucket=bucket, Key="a", Body=body, Metadata={"m": "1"}, ContentType="text/x", Tagging="t=1")
    source = {"Bucket": bucket, "Key": "a"}
    S3.copy_object(Bucket=bucket, Key="d/b", CopySource=source)
    head = S3.head_object(Bucket=bucket, Key="d/b")
    assert (head["Metadata"], head["ContentType"]) == ({"m": "1"}, "text/x") and content(bucket, "d/b") == body
    assert S3.get_object_tagging(Bucket=bucket, Key="d/b")["TagSet"] == [{"Key": "t", "Value": "1"}]
    S3.copy_object(Bucket=bucket, Key="a", CopySource=source, Metadata={"m": "2"}, MetadataDirective="REPLACE")
    assert S3.head_object(Bucket=bucket, Key="a")["Metadata"] == {"m": "2"} and content(bucket, "a") == body
    refused("InvalidRequest", 400, S3.copy_object, Bucket=bucket, Key="a", CopySource=source)
    etag = S3.head_object(Bucket=bucket, Key="a")["ETag"]
    S3.copy_object(Bucket=bucket, Key="c", CopySource=source, CopySourceIfMatch=etag)
    for condition in ({"CopySourceIfMatch": '"x"'}, {"CopySourceIfNoneMatch": etag}):
        refused("PreconditionFailed", 412, S3.copy_object, Bucket=bucket, Key="c", CopySource=source, **condition)
    for condition in ({"IfMatch": '"x"'}, {"IfNoneMatch": "*"}):
        refused("PreconditionFailed", 412, S3.copy_object, Bucket=bucket, Key="c", CopySource=source, **condition)
    S3.copy_object(Bucket=bucket, Key="c", CopySource=source, IfMatch=etag)
    S3.copy_object(Bucket=bucket, Key="new", CopySource=source, IfNoneMatch="*")
    missing = {"Bucket": bucket, "Key": "missing"}
    refused("NoSuchKey", 404, S3.copy_object, Bucket=bucket, Key="c", CopySource=missing)


def upload(bucket, key, parts, **more):
    begun = S3.create_multipart_upload(Bucket=bucket, Key=key, **more)["UploadId"]
    done = []
    for number, part in parts:
        answer = S3.upload_part(Bucket=bucket, Key=key, UploadId=begun, PartNumber=number, Body=part)
        done.append({"PartNumber": number, "ETag": answer["ETag"]})
    return begun, sorted(done, key=lambda part: part["PartNumber"])


def test_an_upload_in_parts(bucket):
    one, two, three = os.urandom(5 * MIB + 1), os.urandom(6 * MIB), os.urandom(3)
    begun, parts = upload(bucket, "d/big", [(7, three), (1, one), (4, two)], Metadata={"m": "1"}, ContentType="text/x")
    listed = S3.list_parts(Bucket=bucket, Key="d/big", UploadId=begun)["Parts"]
    assert [(part["PartNumber"], part["Size"]) for part in listed] == [(1, len(one)), (4, len(two)), (7, 3)]
    assert [one["Key"] for one in S3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["d/big"]
    assert keys(bucket) == ([], []), "nothing is there before the end"
    complete = dict(Bucket=bucket, Key="d/big", UploadId=begun, MultipartUpload={"Parts": parts})
    answer = S3.complete_multipart_upload(**complete)
    digests = b"".join(hashlib.md5(part).digest() for part in (one, two, three))
    assert answer["ETag"] == f'"{hashlib.md5(digests).hexdigest()}-3"'
    assert answer["Location"] == f"{ENDPOINT}/{bucket}/d/big"
    assert S3.complete_multipart_upload(**complete)["ETag"] == answer["ETag"], "a repeat gets the same answer"
    assert content(bucket, "d/big") == one + two + three
    head = S3.head_object(Bucket=bucket, Key="d/big")
    assert (head["ETag"], head["Metadata"], head["ContentType"]) == (answer["ETag"], {"m": "1"}, "text/x")
    wanted = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"]
    found = S3.get_object_attributes(Bucket=bucket, Key="d/big", ObjectAttributes=wanted)
    assert found["ObjectSize"] == len(one + two + three) and found["Checksum"]["ChecksumCRC32"]
    checksums = [base64.b64encode(zlib.crc32(part).to_bytes(4, "big")).decode() for part in (one, two, three)]
    assert [part["ChecksumCRC32"] for part in found["ObjectParts"]["Parts"]] == checksums
    part = S3.get_object(Bucket=bucket, Key="d/big", PartNumber=2)
    assert part["Body"].read() == two and part["PartsCount"] == 3
    assert content(bucket, "d/big", Range=f"bytes={len(one) - 2}-{len(one) + 1}") == one[-2:] + two[:2]
    assert "Uploads" not in S3.list_multipart_uploads(Bucket=bucket)


def test_parts_have_any_size(bucket):
    bodies = [os.urandom(size) for size in (1, 0, 300_000, 7)]
    begun, parts = upload(bucket, "k", list(enumerate(bodies, 1))[::-1])
    S3.complete_multipart_upload(Bucket=bucket, Key="k", UploadId=begun, MultipartUpload={"Parts": parts})
    assert content(bucket, "k") == b"".join(bodies)


def test_wrong_uploads(bucket):
    begun, parts = upload(bucket, "k", [(1, b"x"), (2, b"y")])
    complete = dict(Bucket=bucket, Key="k", UploadId=begun)

    def fails(code, parts):
        refused(code, 400, S3.complete_multipart_upload, MultipartUpload={"Parts": parts}, **complete)

    fails("InvalidPartOrder", parts[::-1])
    fails("InvalidPart", [parts[0], {"PartNumber": 9, "ETag": parts[1]["ETag"]}])
    fails("InvalidPart", [{"PartNumber": 1, "ETag": '"x"'}])
    S3.abort_multipart_upload(Bucket=bucket, Key="k", UploadId=begun)
    refused("NoSuchUpload", 404, S3.abort_multipart_upload, Bucket=bucket, Key="k", UploadId=begun)
    refused("NoSuchUpload", 404, S3.upload_part, Bucket=bucket, Key="k", UploadId=begun, PartNumber=1, Body=b"x")
    refused("NoSuchUpload", 404, S3.complete_multipart_upload, MultipartUpload={"Parts": parts}, **complete)
    refused("NoSuchUpload", 404, S3.list_parts, Bucket=bucket, Key="k", UploadId="../x")


def test_uploads_are_listed_page_by_page(bucket):
    for key in ("a/1", "a/2", "b", "c/1", "d"):
        S3.create_multipart_upload(Bucket=bucket, Key=key)
    pages = S3.get_paginator("list_multipart_uploads").paginate(
        Bucket=bucket, Delimiter="/", PaginationConfig={"PageSize": 1})
    found = [(page.get("Uploads"), page.get("CommonPrefixes")) for page in pages]
    found = [uploads[0]["Key"] if uploads else prefixes[0]["Prefix"] for uploads, prefixes in found]
    assert found == ["a/", "b", "c/", "d"], found


def test_parts_are_copied(bucket):
    body = os.urandom(21 * MIB + 17)
    config = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=8 * MIB)
    S3.upload_fileobj(io.BytesIO(body), bucket, "a", Config=config)
    S3.copy({"Bucket": bucket, "Key": "a"}, bucket, "b", Config=config)
    assert content(bucket, "b") == body
    odd = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=5 * MIB + 3)
    S3.copy({"Bucket": bucket, "Key": "a"}, bucket, "c", Config=odd)
    got = io.BytesIO()
    S3.download_fileobj(bucket, "c", got, Config=config)
    assert got.getvalue() == body


# --- Versions ---


def test_versions(bucket):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    assert S3.get_bucket_versioning(Bucket=bucket)["Status"] == "Enabled"
    ids = [S3.put_object(Bucket=bucket, Key="d/k", Body=f"{n}".encode())["VersionId"] for n in range(3)]
    assert S3.get_object(Bucket=bucket, Key="d/k")["VersionId"] == ids[2]
    S3.put_object_tagging(Bucket=bucket, Key="d/k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    for n, version in enumerate(ids):
        assert content(bucket, "d/k", VersionId=version) == f"{n}".encode()
    listed = S3.list_object_versions(Bucket=bucket)["Versions"]
    assert [(one["VersionId"], one["IsLatest"]) for one in listed] == [(ids[2], True), (ids[1], False), (ids[0], False)]
    deleted = S3.delete_object(Bucket=bucket, Key="d/k")
    assert deleted["DeleteMarker"]
    gone = refused("NoSuchKey", 404, S3.get_object, Bucket=bucket, Key="d/k")["ResponseMetadata"]["HTTPHeaders"]
    assert (gone["x-amz-delete-marker"], gone["x-amz-version-id"]) == ("true", deleted["VersionId"])
    assert keys(bucket) == ([], [])
    marker = S3.list_object_versions(Bucket=bucket)["DeleteMarkers"]
    assert [(one["VersionId"], one["IsLatest"]) for one in marker] == [(deleted["VersionId"], True)]
    refused("MethodNotAllowed", 405, S3.get_object, Bucket=bucket, Key="d/k", VersionId=deleted["VersionId"])
    marker = {"Bucket": bucket, "Key": "d/k", "VersionId": deleted["VersionId"]}
    refused("InvalidRequest", 400, S3.copy_object, Bucket=bucket, Key="copy", CopySource=marker)
    S3.delete_object(Bucket=bucket, Key="d/k", VersionId=deleted["VersionId"])
    assert S3.get_object(Bucket=bucket, Key="d/k")["VersionId"] == ids[2], "the deletion is taken back"
    S3.delete_object(Bucket=bucket, Key="d/k", VersionId=ids[2])
    assert content(bucket, "d/k") == b"1"
    S3.delete_object(Bucket=bucket, Key="d/k", VersionId=ids[0])
    listed = S3.list_object_versions(Bucket=bucket)["Versions"]
    assert [one["VersionId"] for one in listed] == [ids[1]]
    refused("NoSuchVersion", 404, S3.get_object, Bucket=bucket, Key="d/k", VersionId=ids[0])
    S3.delete_object(Bucket=bucket, Key="d/k", VersionId=ids[1])
    assert "Versions" not in S3.list_object_versions(Bucket=bucket)


def test_versions_are_listed_page_by_page(bucket):
    def pages(size, **more):
        for page in S3.get_paginator("list_object_versions").paginate(Bucket=bucket, MaxKeys=size, **more):
            found = [(one["Key"], one["VersionId"]) for one in page.get("Versions", []) + page.get("DeleteMarkers", [])]
            found += [(one["Prefix"], "") for one in page.get("CommonPrefixes", [])]
            assert len(found) <= size
            yield from found

    put(bucket, "a", body=b"x")
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    put(bucket, "a", "a", "a", "b", "d/k", "d/k", "e", "e", body=b"x")
    S3.delete_object(Bucket=bucket, Key="b")
    for more, count in (({}, 10), ({"Delimiter": "/"}, 9)):
        whole = sorted(pages(1000, **more))
        assert len(whole) == count, whole
        for size in (1, 2, 3):
            assert sorted(pages(size, **more)) == whole
    for key, version in pages(3):
        S3.delete_object(Bucket=bucket, Key=key, VersionId=version)
    S3.delete_bucket(Bucket=bucket)


def test_a_bucket_with_versions_stays(bucket):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    put(bucket, "d/k", "other")
    S3.delete_object(Bucket=bucket, Key="never")
    S3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "d/k"}, {"Key": "other"}]})
    refused("BucketNotEmpty", 409, S3.delete_bucket, Bucket=bucket)
    listed = S3.list_object_versions(Bucket=bucket)
    for version in listed["Versions"] + listed["DeleteMarkers"]:
        S3.delete_object(Bucket=bucket, Key=version["Key"], VersionId=version["VersionId"])
    assert keys(bucket) == ([], []), "a deletion that is taken back brings only what was there"
    S3.delete_bucket(Bucket=bucket)


def test_each_copy_is_one_version(bucket):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    put(bucket, "a", body=b"x")
    copy = lambda _: S3.copy_object(Bucket=bucket, Key="b", CopySource={"Bucket": bucket, "Key": "a"})["VersionId"]
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        copies = set(pool.map(copy, range(8)))
    listed = [one["VersionId"] for one in S3.list_object_versions(Bucket=bucket, Prefix="b")["Versions"]]
    assert len(listed) == 8 and set(listed) == copies, f"{listed} {copies}"


def test_a_bucket_without_versioning_has_one_version_of_each_object(bucket):
    answer = S3.put_object(Bucket=bucket, Key="k", Body=b"1")
    assert "VersionId" not in answer and "Status" not in S3.get_bucket_versioning(Bucket=bucket)
    put(bucket, "k", "gone", body=b"2")
    S3.delete_object(Bucket=bucket, Key="gone")
    listed = S3.list_object_versions(Bucket=bucket)
    assert [(one["Key"], one["VersionId"], one["IsLatest"]) for one in listed["Versions"]] == [("k", "null", True)]
    assert "DeleteMarkers" not in listed and content(bucket, "k", VersionId="null") == b"2"


def test_a_bucket_is_empty_when_all_listed_versions_are_deleted(bucket):
    for versions, order in ((False, 1), (False, -1), (True, 1), (True, -1)):
        if versions:
            S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        put(bucket, "k", "k", "d/k", "d/k", "gone", "e/gone", "both", "both/k", body=b"x")
        put(bucket, "folder/", "gone-folder/")
        for key in ("gone", "e/gone", "gone-folder/"):
            S3.delete_object(Bucket=bucket, Key=key)
        listed = S3.list_object_versions(Bucket=bucket)
        for one in (listed["Versions"] + listed.get("DeleteMarkers", []))[::order]:
            S3.delete_object(Bucket=bucket, Key=one["Key"], VersionId=one["VersionId"])
        assert keys(bucket) == ([], []), (versions, order, keys(bucket))
        S3.delete_bucket(Bucket=bucket)
        S3.create_bucket(Bucket=bucket)


# --- Buckets, tags, rules ---


def test_buckets(bucket):
    [created] = [one for one in S3.list_buckets()["Buckets"] if one["Name"] == bucket]
    refused("BucketAlreadyOwnedByYou", 409, S3.create_bucket, Bucket=bucket, ObjectLockEnabledForBucket=True)
    put(bucket, "d/x")
    assert created in S3.list_buckets()["Buckets"], "a new object has changed the creation date"
    refused("BucketNotEmpty", 409, S3.delete_bucket, Bucket=bucket)
    S3.delete_object(Bucket=bucket, Key="d/x")
    S3.create_multipart_upload(Bucket=bucket, Key="never")
    S3.delete_bucket(Bucket=bucket)
    refused("NoSuchBucket", 404, S3.delete_bucket, Bucket=bucket)
    S3.create_bucket(Bucket=bucket)
    assert keys(bucket) == ([], [])
    assert S3.get_bucket_location(Bucket=bucket)["LocationConstraint"] is None
    grants = S3.get_bucket_acl(Bucket=bucket)["Grants"]
    assert [grant["Permission"] for grant in grants] == ["FULL_CONTROL"]
    S3.put_bucket_acl(Bucket=bucket, ACL="private")
    refused("InvalidArgument", 400, S3.put_bucket_acl, Bucket=bucket, ACL="public-ready")
    for name in ("foo.-bar", "foo-.bar", "foo..bar", "192.168.5.1"):
        refused("InvalidBucketName", 400, S3.create_bucket, Bucket=name)


def test_what_a_bucket_never_has(bucket):
    refused("NoSuchBucketPolicy", 404, S3.get_bucket_policy, Bucket=bucket)
    refused("ObjectLockConfigurationNotFoundError", 404, S3.get_object_lock_configuration, Bucket=bucket)
    refused("NoSuchBucket", 404, S3.get_bucket_policy, Bucket=bucket + "-x")


def test_tags(bucket):
    S3.put_object(Bucket=bucket, Key="k", Body=b"x", Tagging="a=1&b=2%203")
    assert S3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == [
        {"Key": "a", "Value": "1"}, {"Key": "b", "Value": "2 3"}]
    assert S3.get_object(Bucket=bucket, Key="k")["TagCount"] == 2
    S3.delete_object_tagging(Bucket=bucket, Key="k")
    assert S3.get_object_tagging(Bucket=bucket, Key="k")["TagSet"] == []
    many = {"TagSet": [{"Key": str(n), "Value": ""} for n in range(11)]}
    refused("InvalidTag", 400, S3.put_object_tagging, Bucket=bucket, Key="k", Tagging=many)
    refused("NoSuchTagSet", 404, S3.get_bucket_tagging, Bucket=bucket)
    S3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert S3.get_bucket_tagging(Bucket=bucket)["TagSet"] == [{"Key": "a", "Value": "b"}]


def test_browsers_may_be_allowed(bucket):
    refused("NoSuchCORSConfiguration", 404, S3.get_bucket_cors, Bucket=bucket)
    rule = {"AllowedMethods": ["PUT"], "AllowedOrigins": ["https://*.example.com"], "AllowedHeaders": ["*"],
            "MaxAgeSeconds": 60}
    S3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [rule]})
    assert S3.get_bucket_cors(Bucket=bucket)["CORSRules"] == [rule]

    def ask(origin):
        headers = {"Origin": origin, "Access-Control-Request-Method": "PUT", "Access-Control-Request-Headers": "x-a"}
        return urllib.request.urlopen(urllib.request.Request(f"{ENDPOINT}/{bucket}/k", method="OPTIONS", headers=headers))

    assert ask("https://a.example.com").headers["Access-Control-Allow-Origin"] == "https://a.example.com"
    try:
        ask("https://example.org")
        raise AssertionError("another site is allowed")
    except urllib.error.HTTPError as error:
        assert error.code == 403


def test_lifecycle_rules_are_kept(bucket):
    refused("NoSuchLifecycleConfiguration", 404, S3.get_bucket_lifecycle_configuration, Bucket=bucket)
    rules = [{"ID": "old", "Status": "Enabled", "Filter": {"Prefix": "logs/"}, "Expiration": {"Days": 30}}]
    S3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": rules})
    assert S3.get_bucket_lifecycle_configuration(Bucket=bucket)["Rules"] == rules
    size, at = "TransitionDefaultMinimumObjectSize", {"Bucket": bucket, "LifecycleConfiguration": {"Rules": rules}}
    for sent in ({size: "varies_by_storage_class"}, {}, {size: "all_storage_classes_128K"}):
        answers = S3.put_bucket_lifecycle_configuration(**at, **sent), S3.get_bucket_lifecycle_configuration(Bucket=bucket)
        assert [answer[size] for answer in answers] == [sent.get(size, "all_storage_classes_128K")] * 2, sent
    refused("NotImplemented", 501, S3.put_bucket_lifecycle_configuration, **at, **{size: "other"})
    S3.delete_bucket_lifecycle(Bucket=bucket)


# --- Signatures ---


def test_presigned_urls(bucket):
    signer = client(signature_version="s3v4")
    url = signer.generate_presigned_url("put_object", Params={"Bucket": bucket, "Key": "a/ü b"})
    urllib.request.urlopen(urllib.request.Request(url, method="PUT", data=b"signed"))
    url = S3.generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": "a/ü b"})
    assert urllib.request.urlopen(url).read() == b"signed", "signature V2"
    url = signer.generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": "a/ü b"})
    assert urllib.request.urlopen(url).read() == b"signed"
    for wrong in (url[:-1] + ("0" if url[-1] != "0" else "1"), url.split("?")[0]):
        try:
            urllib.request.urlopen(wrong)
            raise AssertionError("a wrong signature is accepted")
        except urllib.error.HTTPError as error:
            assert error.code == 403, error


def test_wrong_keys(bucket):
    access_key = os.environ["AWS_ACCESS_KEY_ID"]
    refused("SignatureDoesNotMatch", 403, client((access_key, "wrong")).list_buckets)
    refused("InvalidAccessKeyId", 403, client(("nobody", "wrong")).list_buckets)


def test_browser_forms(bucket):
    def send(form, **changed):
        """The status and the headers of the answer to a form with a file."""
        boundary, lines = uuid.uuid4().hex, []
        for name, value in (form["fields"] | changed).items():
            lines += [f"--{boundary}", f'Content-Disposition: form-data; name="{name}"', "", value]
        lines += [f"--{boundary}", 'Content-Disposition: form-data; name="file"; filename="f.txt"', "", "hello",
                  f"--{boundary}--", ""]
        connection = http.client.HTTPConnection(ENDPOINT.removeprefix("http://"))
        connection.request("POST", f"/{bucket}", "\r\n".join(lines).encode(),
                           {"Content-Type": f"multipart/form-data; boundary={boundary}"})
        answer = connection.getresponse()
        return answer.status, answer.headers

    form = S3.generate_presigned_post(bucket, "form/${filename}", Conditions=[["content-length-range", 0, 100]])
    assert send(form)[0] == 204
    assert content(bucket, "form/f.txt") == b"hello"
    assert send(form, key="other")[0] == 403, "the policy is for another key"
    for sizes, status in (([5, 5], 204), ([0, 4], 400), ([6, 100], 400)):
        assert send(S3.generate_presigned_post(bucket, "k", Conditions=[["content-length-range", *sizes]]))[0] == status, sizes
    page = {"success_action_redirect": "http://localhost/done"}
    status, headers = send(S3.generate_presigned_post(bucket, "k", Fields=page, Conditions=[page]))
    assert status == 303 and headers["Location"].startswith(f"http://localhost/done?bucket={bucket}&key=k&etag=%22"), headers
    assert send(form, bucket="other")[0] == 403


def test_aws_chunked_is_cut_out_of_the_content_encoding(bucket):
    S3.put_object(Bucket=bucket, Key="k", ContentEncoding="deflate, gzip, aws-chunked")
    assert S3.head_object(Bucket=bucket, Key="k")["ContentEncoding"] == "deflate, gzip"


def test_payloads_are_signed_in_every_way(bucket):
    body = os.urandom(200_000)
    for config in ({"request_checksum_calculation": "when_required"}, {"s3": {"payload_signing_enabled": True}},
                   {"s3": {"payload_signing_enabled": False}}, {"s3": {"addressing_style": "virtual"}}):
        one = client(**config)
        one.put_object(Bucket=bucket, Key="k", Body=body)
        assert one.get_object(Bucket=bucket, Key="k")["Body"].read() == body, config


def in_new_bucket(test):
    bucket = f"test-{uuid.uuid4().hex[:12]}"
    S3.create_bucket(Bucket=bucket)
    test(bucket)


def main(names):
    wanted = sys.argv[2:]
    tests = {name: test for name, test in names.items() if name.startswith("test_")}
    tests = {name: test for name, test in tests.items() if not wanted or any(part in name for part in wanted)}
    sys.exit(not all_pass({name: partial(in_new_bucket, test) for name, test in tests.items()}, at_once=4))


if __name__ == "__main__":
    main(globals())
