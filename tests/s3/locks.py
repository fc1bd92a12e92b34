"""Object lock through S3 and beside it, in an open cluster.

Usage: locks.py ENDPOINT [NAME...], like behaviour.py. MINFS is the command, set up for the cluster.
"""

import datetime
import json
import os
import time

from behaviour import S3, content, main, put, refused
from botocore.exceptions import ClientError
from doors import STRANGER, denied, in_days, minfs, set_policy, statement
from wait import repeating


def enable(bucket, **default):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    wanted = {"ObjectLockEnabled": "Enabled"} | ({"Rule": {"DefaultRetention": default}} if default else {})
    S3.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration=wanted)
    assert S3.get_object_lock_configuration(Bucket=bucket)["ObjectLockConfiguration"] == wanted


def stored(bucket, key, body=b"content", **more):
    return {"Bucket": bucket, "Key": key, "VersionId": S3.put_object(Bucket=bucket, Key=key, Body=body, **more)["VersionId"]}


def test_no_door_removes_or_changes_a_locked_version(bucket):
    enable(bucket, Mode="COMPLIANCE", Days=1)
    body = os.urandom(400_000)
    version, path = stored(bucket, "d/a", body, Metadata={"key": "secret"}), f"/{bucket}/d/a"
    denied(S3.delete_object, **version, BypassGovernanceRetention=True)
    answer = S3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "d/a", "VersionId": version["VersionId"]}]})
    assert [one["Code"] for one in answer["Errors"]] == ["AccessDenied"]
    refused("InvalidBucketState", 409, S3.put_bucket_versioning, Bucket=bucket, VersioningConfiguration={"Status": "Suspended"})
    assert json.loads(minfs("--json", "stat", path))["lock"]["mode"] == "compliance"
    minfs("append", "-", path, stdin=b"more")
    assert S3.head_object(Bucket=bucket, Key="d/a")["ObjectLockMode"] == "COMPLIANCE"
    minfs("rm", path)
    for command in (["rm", "--forever", path], ["rm", "-r", "--forever", f"/{bucket}/d"], ["rm", "-r", f"/{bucket}"],
                    ["mv", f"/{bucket}", f"/{bucket}-moved"], ["mv", f"/{bucket}/d", f"/{bucket}/e"]):
        minfs(*command, fails="a retention or a legal hold")
    S3.put_object_tagging(**version, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    answer = S3.get_object(**version)
    assert (answer["Body"].read(), answer["Metadata"], answer["TagCount"]) == (body, {"key": "secret"}, 1)


def test_a_retention_only_grows_unless_governance_is_bypassed(bucket):
    enable(bucket)
    version = stored(bucket, "a")

    def retain(mode, days, **more):
        S3.put_object_retention(**version, Retention={"Mode": mode, "RetainUntilDate": in_days(days)}, **more)

    refused("NoSuchObjectLockConfiguration", 404, S3.get_object_retention, **version)
    retain("GOVERNANCE", 2)
    denied(retain, mode="GOVERNANCE", days=1)
    denied(retain, mode="COMPLIANCE", days=3)
    retain("COMPLIANCE", 1, BypassGovernanceRetention=True)
    denied(retain, mode="GOVERNANCE", days=3, BypassGovernanceRetention=True)
    denied(S3.put_object_retention, **version, Retention={}, BypassGovernanceRetention=True)
    refused("InvalidArgument", 400, retain, mode="COMPLIANCE", days=-1)
    refused("MalformedXML", 400, retain, mode="compliance", days=5)
    wanted = {"Mode": "COMPLIANCE", "RetainUntilDate": in_days(4)}
    S3.put_object_retention(**version, Retention=wanted)
    assert S3.get_object_retention(**version)["Retention"] == wanted


def test_a_version_can_go_when_its_retention_and_its_hold_have_ended(bucket):
    enable(bucket)
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=5)
    timed = stored(bucket, "timed", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)
    held = stored(bucket, "held", ObjectLockLegalHoldStatus="ON")
    denied(S3.delete_object, **held, BypassGovernanceRetention=True)
    S3.put_object_legal_hold(**held, LegalHold={"Status": "OFF"})
    assert S3.get_object_legal_hold(**held)["LegalHold"] == {"Status": "OFF"}
    S3.delete_object(**held)
    for _ in range(300):
        try:
            S3.delete_object(**timed)
            break
        except ClientError:
            time.sleep(0.2)
    assert datetime.datetime.now(datetime.UTC) >= until.replace(microsecond=0)
    S3.delete_bucket(Bucket=bucket)


def test_each_way_to_write_takes_a_lock_in_place_of_the_default(bucket):
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": in_days(1), "ObjectLockLegalHoldStatus": "OFF"}
    refused("InvalidRequest", 400, S3.put_object, Bucket=bucket, Key="a", **lock)
    refused("InvalidBucketState", 409, S3.put_object_lock_configuration, Bucket=bucket,
            ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    refused("InvalidRetentionPeriod", 400, enable, bucket=bucket, Mode="GOVERNANCE", Days=0)
    enable(bucket, Mode="COMPLIANCE", Years=1)
    for key, body in (("empty", b""), ("folder/", b""), ("small", b"x"), ("large", bytes(300_000))):
        stored(bucket, key, body, **lock)
    S3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/large", **lock)
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = S3.create_multipart_upload(**upload, **lock)["UploadId"]
    part = {"PartNumber": 1, "ETag": S3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    S3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    S3.abort_multipart_upload(Bucket=bucket, Key="x", UploadId=S3.create_multipart_upload(Bucket=bucket, Key="x")["UploadId"])
    versions = S3.list_object_versions(Bucket=bucket)["Versions"]
    assert len(versions) == 6
    for one in versions:
        version = {"Bucket": bucket, "Key": one["Key"], "VersionId": one["VersionId"]}
        assert lock.items() <= S3.head_object(**version).items(), one
        denied(S3.delete_object, **version)
        S3.delete_object(**version, BypassGovernanceRetention=True)
    S3.delete_bucket(Bucket=bucket)


def test_an_open_cluster_shows_strangers_only_what_is_public(bucket):
    put(bucket, "public/a", "private", body=b"content")
    set_policy(bucket, statement(bucket, "GetObject", "public/*"))
    assert STRANGER.get_object(Bucket=bucket, Key="public/a")["Body"].read() == b"content"
    minfs("ln", "-s", "../private", f"/{bucket}/public/link")
    assert content(bucket, "public/link") == b"content"
    for key in ("private", "public/link"):
        denied(STRANGER.get_object, Bucket=bucket, Key=key)


def test_a_reader_sees_locks_and_tags_only_as_the_policy_allows(bucket):
    def seen(client):
        return {"ObjectLockMode", "ObjectLockLegalHoldStatus", "TagCount"} & set(client.get_object(Bucket=bucket, Key="a"))

    enable(bucket, Mode="GOVERNANCE", Days=1)
    stored(bucket, "a", Tagging="a=b", ObjectLockLegalHoldStatus="OFF")
    set_policy(bucket, statement(bucket, "GetObject GetObjectLegalHold"))
    assert (seen(STRANGER), len(seen(S3))) == ({"ObjectLockLegalHoldStatus"}, 3)
    set_policy(bucket, statement(bucket, "GetObjectRetention GetObjectLegalHold", effect="Deny"))
    assert seen(S3) == {"TagCount"}
    for action in ("GetObjectTagging", "PutObjectTagging"):
        set_policy(bucket, statement(bucket, action, effect="Deny"))
        denied(S3.copy_object, Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
        S3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a", TaggingDirective="REPLACE")
    # The decision is about the object that is read, even if the key has a newer one by then.
    shown = statement(bucket, "GetObjectTagging", StringEquals={"s3:ExistingObjectTag/a": "shown"})
    set_policy(bucket, statement(bucket, "GetObject"), shown)
    with repeating(lambda: [stored(bucket, "a", tag, Tagging=f"a={tag}") for tag in ("shown", "secret")]):
        for answer in (STRANGER.get_object(Bucket=bucket, Key="a") for _ in range(100)):
            assert ("TagCount" in answer) == (answer["Body"].read() == b"shown")


if __name__ == "__main__":
    main(globals())
