"""Versions, folder objects and lifecycle rules, tried with boto3 on a cluster whose past expires at once.

Usage: versions.py ENDPOINT STEP. `tests/cluster/s3/s3_versions.rs` calls the steps, and does something else between them.
"""

import concurrent.futures
import datetime
import sys
import zlib

from behaviour import S3, content, keys, put, refused, upload
from wait import repeating


def versioning(bucket, status="Enabled"):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def new_bucket(name, status="Enabled"):
    S3.create_bucket(Bucket=name)
    if status:
        versioning(name, status)
    return name


def versions(bucket, key):
    """The contents of the versions of a key, the newest first, and the number of its delete markers."""
    contents, markers = [], 0
    for page in S3.get_paginator("list_object_versions").paginate(Bucket=bucket, Prefix=key, MaxKeys=2):
        ids = [one["VersionId"] for one in page.get("Versions", []) if one["Key"] == key]
        contents += [content(bucket, key, VersionId=version) for version in ids]
        markers += sum(one["Key"] == key for one in page.get("DeleteMarkers", []))
    return contents, markers


def write():
    bucket = new_bucket("kept")
    for key in ("k", "dir/k", "folder/"):
        put(bucket, key, body=b"one")
        put(bucket, key, body=b"two" * 10_000)
    S3.put_bucket_tagging(Bucket=bucket, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    put(bucket, "k/below", "folder/")
    S3.delete_object(Bucket=bucket, Key="never")
    put(new_bucket("plain", None), "k", "k", body=b"x")


def all_are_there():
    """`minfs` has replaced `k` and deleted `dir`, and the past has expired."""
    both = [b"two" * 10_000, b"one"]
    assert versions("kept", "k") == ([b"minfs", *both], 0)
    assert versions("kept", "dir/k") == (both, 1)
    assert versions("kept", "folder/") == ([b"", *both], 0)
    assert versions("kept", "never") == ([], 1)
    assert versions("plain", "k") == ([b"x"], 0)
    refused("QuotaExceeded", 403, S3.put_object, Bucket="kept", Key="k", Body=b"x" * 10)
    [marker] = S3.list_object_versions(Bucket="kept", Prefix="dir/")["DeleteMarkers"]
    S3.delete_object(Bucket="kept", Key="dir/k", VersionId=marker["VersionId"])
    assert content("kept", "dir/k") == both[0]
    oldest = S3.list_object_versions(Bucket="kept", Prefix="dir/")["Versions"][-1]["VersionId"]
    S3.copy_object(Bucket="plain", Key="copy", CopySource={"Bucket": "kept", "Key": "dir/k", "VersionId": oldest})
    assert content("plain", "copy") == b"one"
    listed = S3.list_object_versions(Bucket="kept")
    named = [{"Key": one["Key"], "VersionId": one["VersionId"]} for one in listed["Versions"] + listed["DeleteMarkers"]]
    assert "Errors" not in S3.delete_objects(Bucket="kept", Delete={"Objects": named})
    S3.delete_bucket(Bucket="kept")


def the_version_null():
    bucket = new_bucket("null", None)
    put(bucket, "k", body=b"secret")
    put(bucket, "k", body=b"clean")
    versioning(bucket)
    put(bucket, "k", body=b"with id")
    assert versions(bucket, "k") == ([b"with id", b"clean"], 0)
    versioning(bucket, "Suspended")
    put(bucket, "k", body=b"first")
    put(bucket, "k", body=b"second")
    assert versions(bucket, "k") == ([b"second", b"with id"], 0)
    assert S3.delete_object(Bucket=bucket, Key="k")["VersionId"] == "null"
    assert versions(bucket, "k") == ([b"with id"], 1)
    S3.delete_object(Bucket=bucket, Key="k", VersionId="null")
    assert content(bucket, "k") == b"with id"


def folders():
    for bucket in (new_bucket("folders", None), new_bucket("folder-versions")):
        refused("BadDigest", 400, S3.put_object, Bucket=bucket, Key="a/", ContentMD5="A" * 22 + "==")
        S3.put_object(Bucket=bucket, Key="a/", Metadata={"n": "1"})
        S3.copy_object(Bucket=bucket, Key="file", CopySource=f"{bucket}/a/")
        S3.copy_object(Bucket=bucket, Key="b/", CopySource=f"{bucket}/file")
        assert keys(bucket) == (["a/", "b/", "file"], [])
        assert S3.head_object(Bucket=bucket, Key="b/")["Metadata"] == {"n": "1"}
        refused("PreconditionFailed", 412, S3.put_object, Bucket=bucket, Key="a/", Body=b"x", IfNoneMatch="*")
        refused("PreconditionFailed", 412, S3.put_object, Bucket=bucket, Key="a/", IfMatch='"other"')
        S3.put_object(Bucket=bucket, Key="a/", Body=b"x", IfMatch=S3.head_object(Bucket=bucket, Key="a/")["ETag"])
        assert content(bucket, "a/") == b"x"
        S3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a/"}, {"Key": "b/"}]})
        assert keys(bucket) == (["file"], [])
    assert versions("folder-versions", "a/") == ([b"x", b""], 1)


def reads_while_others_write():
    bucket = new_bucket("busy")
    with repeating(*[lambda: put(bucket, "k", body=b"other")] * 2):
        for number in range(15):
            body = f"{number}".encode()
            version = S3.put_object(Bucket=bucket, Key="k", Body=body)["VersionId"]
            source = {"Bucket": bucket, "Key": "k", "VersionId": version}
            answers = [
                S3.get_object(**source),
                S3.copy_object(Bucket=bucket, Key="copy", CopySource=source),
            ]
            assert [answer["ResponseMetadata"]["RetryAttempts"] for answer in answers] == [0, 0]
            assert (answers[0]["Body"].read(), content(bucket, "copy")) == (body, body)


def writes_at_once():
    """Each write that is acknowledged has a version id of its own, whoever else puts or deletes that key."""
    bucket = new_bucket("at-once", None)
    put(bucket, "old/")
    versioning(bucket)

    def write_or_delete(number):
        key = ("old/", "new/", "new/below/")[number // 4 % 3]
        operation = S3.delete_object if number % 5 == 4 else S3.put_object
        return key, operation(Bucket=bucket, Key=key)["VersionId"]

    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        acknowledged = list(pool.map(write_or_delete, range(180)))
    listed = S3.list_object_versions(Bucket=bucket)
    found = [(one["Key"], one["VersionId"]) for one in listed["Versions"] + listed["DeleteMarkers"]]
    assert sorted(found) == sorted([("old/", "null"), *acknowledged]), set(found) ^ set(acknowledged)


def former_writes():
    """Through a gateway of the former release. Each key is put twice, so each has a noncurrent version."""
    bucket = new_bucket("upgraded")
    for key in ("tagged", "deleted", "both", "dir/k"):
        put(bucket, key, body=b"one")
        put(bucket, key, body=b"two" * 10_000)
    S3.put_object_tagging(Bucket=bucket, Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    put(bucket, "both/below", "folder/")
    for key in ("deleted", "never"):
        S3.delete_object(Bucket=bucket, Key=key)
    begun, parts = upload(bucket, "parts", [(1, b"a" * 100), (2, b"b" * 200)])
    S3.complete_multipart_upload(Bucket=bucket, Key="parts", UploadId=begun, MultipartUpload={"Parts": parts})
    put(bucket, "parts", body=b"replaced")


def former_goes_on():
    """Checks that a gateway of the former release still works with MetaServers of this release."""
    first = S3.put_object(Bucket="upgraded", Key="later", Body=b"first")["VersionId"]
    put("upgraded", "later", body=b"second")
    third = S3.put_object(Bucket="upgraded", Key="later", Body=b"third")["VersionId"]
    S3.delete_object(Bucket="upgraded", Key="later", VersionId=third)
    assert (content("upgraded", "later"), content("upgraded", "later", VersionId=first)) == (b"second", b"first")


def show():
    """Prints each version with its content, and each delete marker."""
    listed = S3.list_object_versions(Bucket="upgraded")
    for one in listed["Versions"]:
        digest = zlib.crc32(content("upgraded", one["Key"], VersionId=one["VersionId"]))
        print(one["Key"], one["VersionId"], one["IsLatest"], one["ETag"], digest)
    for one in listed["DeleteMarkers"]:
        print(one["Key"], one["VersionId"], one["IsLatest"])


def set_rules():
    """`minfs` has put `old-mtime`, with an mtime of long ago."""
    modified = S3.head_object(Bucket="rules", Key="old-mtime")["LastModified"]
    assert datetime.datetime.now(datetime.timezone.utc) - modified < datetime.timedelta(hours=1), modified
    listed = S3.list_objects_v2(Bucket="rules")["Contents"]
    S3.put_object_tagging(Bucket="rules", Key="old-mtime", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert S3.list_objects_v2(Bucket="rules")["Contents"] == listed, "tags do not make it younger"
    versioning("rules")
    for key in ("all/k", "spared/k", "young/k", "marker/k"):
        for body in (b"1", b"2", b"3"):
            put("rules", key, body=body)
    put("rules", "current/", "current/k")
    S3.delete_object(Bucket="rules", Key="marker/k")
    rules = {
        "old-mtime": {"Expiration": {"Days": 30}},
        "current/": {"Expiration": {"Days": 5}},
        "all/": {"NoncurrentVersionExpiration": {"NoncurrentDays": 5}},
        "spared/": {"NoncurrentVersionExpiration": {"NoncurrentDays": 5, "NewerNoncurrentVersions": 1}},
        "young/": {"NoncurrentVersionExpiration": {"NoncurrentDays": 30}},
        "marker/": {
            "NoncurrentVersionExpiration": {"NoncurrentDays": 5},
            "Expiration": {"ExpiredObjectDeleteMarker": True},
        },
    }
    rules = [{"Status": "Enabled", "Filter": {"Prefix": prefix}, **rule} for prefix, rule in rules.items()]
    S3.put_bucket_lifecycle_configuration(Bucket="rules", LifecycleConfiguration={"Rules": rules})
    put(new_bucket("then", None), "old")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Date": "2020-01-01T00:00:00Z"}}
    S3.put_bucket_lifecycle_configuration(Bucket="then", LifecycleConfiguration={"Rules": [rule]})


def nothing_has_expired():
    """A gateway whose clock alone is ten days ahead has applied the rules."""
    assert content("rules", "current/k") == b""
    assert versions("rules", "all/k") == ([b"3", b"2", b"1"], 0)


def a_date_in_the_future_proves_nothing():
    """The MetaServer's clock is ten days ahead."""
    put("rules", "new", body=b"new")
    modified = S3.head_object(Bucket="rules", Key="new")["LastModified"]
    assert content("rules", "new", IfModifiedSince=modified) == b"new"


def rules_were_applied():
    """A gateway has applied them ten days later."""
    assert keys("rules") == (["all/k", "old-mtime", "spared/k", "young/k"], [])
    assert versions("rules", "all/k") == ([b"3"], 0)
    assert versions("rules", "spared/k") == ([b"3", b"2"], 0)
    assert versions("rules", "young/k") == ([b"3", b"2", b"1"], 0)
    assert versions("rules", "marker/k") == ([], 0)
    assert versions("rules", "current/") == versions("rules", "current/k") == ([b""], 1)


if __name__ == "__main__":
    for step in sys.argv[2:]:
        globals()[step]()
