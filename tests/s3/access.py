"""Anonymous access, bucket policies and ACLs in a secured cluster.

Usage: access.py ENDPOINT [NAME...], like behaviour.py. anna administers everything, carl may write everything, and bert has no
right in any bucket. Their keys are in KEY_OF_anna and so on, as ID:SECRET. MINFS is the command, set up for an administrator.
"""

import http.client
import json
import os
import ssl
import tempfile
import time

from behaviour import ENDPOINT, S3, client, content, keys, main, put, refused
from botocore.exceptions import ClientError
from doors import STRANGER, denied, in_days, minfs, set_policy, statement
from wait import until

EVERYBODY = "http://acs.amazonaws.com/groups/global/AllUsers"


def user(name):
    return client(os.environ[f"KEY_OF_{name}"].split(":"), signature_version="s3v4")


BERT, CARL = user("bert"), user("carl")


def browse(method, path, headers=(), body=None):
    context = ssl.create_default_context(cafile=os.environ["AWS_CA_BUNDLE"])
    connection = http.client.HTTPSConnection(ENDPOINT.removeprefix("https://"), context=context, timeout=60)
    connection.request(method, path, body, dict(headers))
    answer = connection.getresponse()
    answer.body = answer.read()
    connection.close()
    return answer


def reads(who, bucket, key, **more):
    try:
        return who.get_object(Bucket=bucket, Key=key, **more)["Body"].read() == b"content"
    except ClientError as error:
        assert error.response["Error"]["Code"] == "AccessDenied", error
        return False


def grants(answer):
    return {(one["Grantee"].get("ID") or one["Grantee"]["URI"], one["Permission"]) for one in answer["Grants"]}


def test_a_stranger_gets_what_a_policy_names_and_nothing_else(bucket):
    put(bucket, "public/a", "private/a", body=b"content")
    large = os.urandom(600_000)
    put(bucket, "public/large", body=large)
    assert not reads(STRANGER, bucket, "public/a")
    set_policy(bucket, statement(bucket, "GetObject", "public/*"))
    assert reads(STRANGER, bucket, "public/a") and reads(BERT, bucket, "public/a")
    assert browse("GET", f"/{bucket}/public/large").body == large
    for key in ("private/a", "public/missing", "public/../private/a", "public"):
        assert not reads(STRANGER, bucket, key), key
    assert not reads(STRANGER, bucket, "public/a", VersionId="null")
    at = {"Bucket": bucket, "Key": "public/a"}
    for call in (STRANGER.put_object, STRANGER.delete_object, STRANGER.get_object_tagging, BERT.put_object, BERT.get_object_acl):
        denied(call, **at)
    for call in (STRANGER.list_objects, STRANGER.get_bucket_policy, STRANGER.head_bucket, BERT.delete_bucket_policy):
        denied(call, Bucket=bucket)
    denied(STRANGER.list_buckets)
    refused("InvalidRequest", 400, STRANGER.get_object, **at, ResponseContentType="text/html")
    set_policy(bucket, statement(bucket, "GetObject"), statement(bucket, "ListBucket", None, StringLike={"s3:prefix": "public/*"}))
    assert STRANGER.list_objects_v2(Bucket=bucket, Prefix="public/")["KeyCount"] == 2
    denied(STRANGER.list_objects_v2, Bucket=bucket)
    assert browse("HEAD", f"/{bucket}/public/missing").status == 404
    assert browse("GET", f"/{bucket}/missing?prefix=public/").status == 403
    assert b"private" not in browse("GET", f"/{bucket}?prefix=private/&prefix=public/").body
    set_policy(bucket, statement(bucket, "GetObject"), statement(bucket, "ListBucket", None))
    refused("NoSuchKey", 404, STRANGER.get_object, Bucket=bucket, Key="missing")
    S3.delete_bucket_policy(Bucket=bucket)
    assert not reads(STRANGER, bucket, "public/a")
    hidden, missing = (denied(STRANGER.get_object, Bucket=name, Key="a")["Error"] for name in (bucket, "missing"))
    assert hidden == missing


def test_a_link_or_a_copy_makes_nothing_else_public(bucket):
    S3.create_bucket(Bucket=f"{bucket}-secret")
    put(f"{bucket}-secret", "a", body=b"content")
    S3.put_object(Bucket=bucket, Key="open", Body=b"content", ACL="public-read")
    minfs("cp", f"minfs:/{bucket}/open", f"minfs:/{bucket}/copy")
    S3.copy_object(Bucket=bucket, Key="copied", CopySource=f"{bucket}/open")
    assert [reads(STRANGER, bucket, key) for key in ("open", "copy", "copied")] == [True, False, False]
    set_policy(bucket, statement(bucket, "*"))
    minfs("ln", "-s", f"/{bucket}-secret", f"/{bucket}/link")
    assert reads(S3, bucket, "link/a") and not reads(STRANGER, bucket, "link/a") and not reads(BERT, bucket, "link/a")
    denied(STRANGER.put_object, Bucket=bucket, Key="link/b")
    denied(BERT.copy_object, Bucket=bucket, Key="stolen", CopySource=f"{bucket}-secret/a")
    assert keys(f"{bucket}-secret")[0] == ["a"]


def show_history(bucket):
    with tempfile.NamedTemporaryFile("w") as file:
        print(json.dumps({"buckets": {bucket: {"history_as_versions": True}}}), file=file, flush=True)
        minfs("apply", file.name)
    until("the gateway knows the setting", lambda: is_history_shown(bucket))


def is_history_shown(bucket):
    put(bucket, "probe", "probe")
    count = len(S3.list_object_versions(Bucket=bucket, Prefix="probe")["Versions"])
    minfs("rm", "--forever", f"/{bucket}/probe")
    return count > 1


def test_a_bucket_can_show_its_history_as_versions(bucket):
    show_history(bucket)
    put(bucket, "k", body=b"1")
    put(bucket, "k", body=b"2")
    listed = S3.list_object_versions(Bucket=bucket)["Versions"]
    assert [content(bucket, "k", VersionId=one["VersionId"]) for one in listed] == [b"2", b"1"]
    assert listed[0]["VersionId"] == "null"
    S3.delete_object(Bucket=bucket, Key="k")
    marker = S3.list_object_versions(Bucket=bucket)["DeleteMarkers"][0]
    S3.delete_object(Bucket=bucket, Key="k", VersionId=marker["VersionId"])
    assert content(bucket, "k") == b"2"


def test_a_deletion_is_taken_back_after_its_directory_has_gone(bucket):
    show_history(bucket)
    for top, others in (("gone", []), ("made-again", ["made-again/d/other"])):
        put(bucket, f"{top}/d/k", body=b"1")
        S3.delete_object(Bucket=bucket, Key=f"{top}/d/k")
        put(bucket, *others)
        [marker] = S3.list_object_versions(Bucket=bucket, Prefix=top)["DeleteMarkers"]
        S3.delete_object(Bucket=bucket, Key=marker["Key"], VersionId=marker["VersionId"])
        assert content(bucket, f"{top}/d/k") == b"1"


def test_what_is_deleted_without_versioning_does_not_stay_public(bucket):
    show_history(bucket)
    for key in ("deleted", "kept", "kept", "later"):
        S3.put_object(Bucket=bucket, Key=key, Body=b"content", ACL="public-read")
    S3.delete_object(Bucket=bucket, Key="deleted")
    set_policy(bucket, statement(bucket, "*"), statement(bucket, "*", None))
    past = [one for one in S3.list_object_versions(Bucket=bucket)["Versions"] if not one["IsLatest"]]
    assert [one["Key"] for one in past] == ["deleted", "kept"]
    for who in (STRANGER, BERT):
        for one in past:
            assert [reads(it, bucket, one["Key"], VersionId=one["VersionId"]) for it in (S3, who)] == [True, False]
            denied(who.delete_object, Bucket=bucket, Key=one["Key"], VersionId=one["VersionId"])
        pages = list(who.get_paginator("list_object_versions").paginate(Bucket=bucket, PaginationConfig={"PageSize": 1}))
        assert [(one["Key"], one["VersionId"]) for page in pages for one in page["Versions"]] == [("kept", "null"), ("later", "null")]
        assert not any("DeleteMarkers" in page for page in pages)


def test_a_deny_binds_all_but_an_administrator_can_mend_it(bucket):
    put(bucket, "kept/a", "b", body=b"content")
    set_policy(bucket, statement(bucket, "DeleteObject GetObject", "kept/*", "Deny"), statement(bucket, "*", None, "Deny"))
    denied(S3.delete_object, Bucket=bucket, Key="kept/a")
    denied(S3.copy_object, Bucket=bucket, Key="c", CopySource=f"{bucket}/kept/a")
    denied(S3.rename_object, Bucket=bucket, Key="c", RenameSource="kept/a")
    answer = CARL.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "kept/a"}, {"Key": "b"}]})
    assert ([one["Key"] for one in answer["Errors"]], [one["Key"] for one in answer["Deleted"]]) == (["kept/a"], ["b"])
    denied(S3.list_objects, Bucket=bucket)
    denied(CARL.delete_bucket_policy, Bucket=bucket)
    assert minfs("cat", f"/{bucket}/kept/a") == "content", "outside S3, no policy binds an administrator"
    S3.delete_bucket_policy(Bucket=bucket)
    assert keys(bucket)[0] == ["kept/a"]
    denied(CARL.put_bucket_policy, Bucket=bucket, Policy=json.dumps({"Statement": statement(bucket, "GetObject")}))


def test_a_policy_is_kept_as_it_was_sent_or_refused_whole(bucket):
    text = json.dumps({"Statement": statement(bucket, "GetObject", who="arn:aws:iam::1:user/bert")}, indent=1)
    S3.put_bucket_policy(Bucket=bucket, Policy="\ufeff" + text.replace("\n", "\r\n"))
    for wrong, named in [("{", "JSON"), (text.replace("bert", "nobody"), "nobody"), (text.replace(bucket, "other"), "other")]:
        assert named in refused("MalformedPolicy", 400, S3.put_bucket_policy, Bucket=bucket, Policy=wrong)["Error"]["Message"]
    assert S3.get_bucket_policy(Bucket=bucket)["Policy"] == text.replace("\n", "\r\n")
    assert S3.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"] == {"IsPublic": False}


def test_conditions_see_the_address_the_transport_the_referer_and_tags(bucket):
    put(bucket, "a", body=b"content")
    proxied = {"X-Forwarded-For": "192.0.2.7", "X-Forwarded-Proto": "http", "Referer": "https://example.com/page"}
    for condition, expected in [
        ({"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}, [403, 200]),
        ({"IpAddress": {"aws:SourceIp": ["127.0.0.0/8", "::1"]}}, [200, 403]),
        ({"Bool": {"aws:SecureTransport": "true"}}, [200, 403]),
        ({"StringLike": {"aws:Referer": "https://example.com/*"}}, [403, 200]),
        ({"DateGreaterThan": {"aws:CurrentTime": "2020-01-01T00:00:00Z"}}, [200, 200]),
    ]:
        set_policy(bucket, statement(bucket, "GetObject", **condition))
        assert [browse("GET", f"/{bucket}/a", headers).status for headers in ({}, proxied)] == expected, condition
    for key in ("public", "secret"):
        S3.put_object(Bucket=bucket, Key=key, Body=b"content", Tagging=f"class={key}")
    set_policy(bucket, statement(bucket, "GetObject", StringEquals={"s3:ExistingObjectTag/class": "public"}),
               statement(bucket, "GetObject", effect="Deny", StringEquals={"s3:ExistingObjectTag/class": "secret"}))
    assert [reads(STRANGER, bucket, key) for key in ("public", "secret", "a", "missing")] == [True, False, False, False]
    assert [reads(S3, bucket, key) for key in ("public", "secret", "a")] == [True, False, True]


def test_who_may_only_put_can_upload_in_every_way(bucket):
    set_policy(bucket, statement(bucket, "PutObject", "in/*", StringEquals={"s3:x-amz-storage-class": "STANDARD"}))
    body = os.urandom(300_000)
    for name, who in (("bert", BERT), ("stranger", STRANGER)):
        at, plain = {"Bucket": bucket, "Key": f"in/{name}/a"}, {"StorageClass": "STANDARD"}
        denied(who.put_object, **at)
        for more in ({"ACL": "public-read"}, {"Tagging": "a=b"}, {"Key": "out"}):
            denied(who.put_object, **at | plain | more)
        who.put_object(**at, **plain, Body=body, ChecksumAlgorithm="CRC32")
        assert content(bucket, at["Key"]) == body
        upload = at | {"UploadId": who.create_multipart_upload(**at, **plain)["UploadId"]}
        part = {"PartNumber": 1, "ETag": who.upload_part(**upload, PartNumber=1, Body=b"content")["ETag"]}
        who.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        assert reads(S3, bucket, at["Key"]) and not reads(who, bucket, at["Key"])
        other = S3.create_multipart_upload(Bucket=bucket, Key="out")["UploadId"]
        refused("NoSuchUpload", 404, who.upload_part, **at, UploadId=other, PartNumber=1, Body=b"x")
    fields = {"key": "in/form", "x-amz-storage-class": "STANDARD", "file": "content"}
    form = "".join(f'--x\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n' for name, value in fields.items())
    for key, status in (("in/form", 204), ("form", 403)):
        sent = form.replace("in/form", key) + "--x--\r\n"
        assert browse("POST", f"/{bucket}", {"Content-Type": "multipart/form-data; boundary=x"}, sent).status == status
    assert keys(bucket)[0] == ["in/bert/a", "in/form", "in/stranger/a"]


def test_a_writer_makes_nothing_public_in_a_new_bucket_until_its_administrator_allows_it(bucket):
    minfs("mkdir", f"/{bucket}-made")
    for name in (bucket, f"{bucket}-made"):
        his = {"Bucket": name, "Key": "his"}
        CARL.put_object(**his, Body=b"content")
        for acl in ({"ACL": "public-read"}, {"ACL": "authenticated-read"}, {"GrantRead": f"uri={EVERYBODY}"}):
            for call in (CARL.put_object, CARL.put_object_acl, CARL.create_multipart_upload):
                denied(call, **his, **acl)
            denied(CARL.copy_object, Bucket=name, Key="copy", CopySource=f"{name}/his", **acl)
        denied(CARL.delete_public_access_block, Bucket=name)
        assert not reads(STRANGER, name, "his") and not reads(BERT, name, "his")

        S3.put_object_acl(**his, ACL="public-read")
        CARL.put_object_tagging(**his, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        hers = {"Bucket": name, "Key": "hers"}
        hers["UploadId"] = S3.create_multipart_upload(**hers, ACL="public-read")["UploadId"]
        part = {"PartNumber": 1, "ETag": S3.upload_part(**hers, PartNumber=1, Body=b"content")["ETag"]}
        S3.complete_multipart_upload(**hers, MultipartUpload={"Parts": [part]})
        assert reads(STRANGER, name, "his") and reads(STRANGER, name, "hers")

        S3.delete_public_access_block(Bucket=name)
        CARL.put_object(**his, Body=b"content", ACL="public-read")
        assert reads(STRANGER, name, "his")
        S3.put_public_access_block(Bucket=name, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
        assert not reads(STRANGER, name, "his") and reads(STRANGER, name, "hers")
        assert grants(S3.get_object_acl(**his)) == {("carl", "FULL_CONTROL")}


def test_only_who_may_list_learns_that_a_key_is_missing(bucket):
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    put(bucket, "there", "deleted", body=b"content")
    S3.delete_object(Bucket=bucket, Key="deleted")
    set_policy(bucket, statement(bucket, "GetObject"))
    assert reads(BERT, bucket, "there")
    for key in ("missing", "deleted", "no/folder"):
        denied(BERT.get_object, Bucket=bucket, Key=key)
        refused("NoSuchKey", 404, CARL.get_object, Bucket=bucket, Key=key)
    set_policy(bucket, statement(bucket, "GetObject"), statement(bucket, "ListBucket", None))
    refused("NoSuchKey", 404, BERT.get_object, Bucket=bucket, Key="missing")


def test_acls_of_buckets_and_objects(bucket):
    S3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={"BlockPublicAcls": False})
    put(bucket, "private", body=b"content")
    CARL.put_object(Bucket=bucket, Key="public", Body=b"content", ACL="public-read", Metadata={"a": "b"})
    S3.put_object(Bucket=bucket, Key="users", Body=b"content", ACL="authenticated-read")
    S3.put_object(Bucket=bucket, Key="his", Body=b"content", GrantRead='id="bert"')
    names = ("private", "public", "users", "his")
    assert [[reads(who, bucket, key) for key in names] for who in (STRANGER, BERT)] == [[0, 1, 0, 0], [0, 1, 1, 1]]
    assert grants(S3.get_object_acl(Bucket=bucket, Key="public")) == {(EVERYBODY, "READ"), ("carl", "FULL_CONTROL")}
    assert [one["Owner"]["ID"] for one in S3.list_objects(Bucket=bucket)["Contents"]] == ["anna", "anna", "carl", "anna"]
    S3.put_object_acl(Bucket=bucket, Key="public", ACL="private")
    assert not reads(STRANGER, bucket, "public") and S3.head_object(Bucket=bucket, Key="public")["Metadata"] == {"a": "b"}
    refused("InvalidArgument", 400, S3.put_object_acl, Bucket=bucket, Key="his", GrantRead="id=nobody")

    denied(CARL.put_bucket_acl, Bucket=bucket, ACL="public-read")
    CARL.put_bucket_acl(Bucket=bucket, ACL="private")
    S3.create_bucket(Bucket=f"{bucket}-open", ACL="public-read")
    put(f"{bucket}-open", "a", body=b"content")
    assert STRANGER.list_objects_v2(Bucket=f"{bucket}-open")["KeyCount"] == 1 and not reads(STRANGER, f"{bucket}-open", "a")
    answer = S3.get_bucket_acl(Bucket=f"{bucket}-open")
    assert (answer["Owner"]["ID"], grants(answer)) == ("anna", {(EVERYBODY, "READ"), ("anna", "FULL_CONTROL")})
    S3.put_bucket_acl(Bucket=bucket, ACL="public-read-write")
    STRANGER.delete_object(Bucket=bucket, Key="private")
    S3.head_bucket(Bucket=bucket, ExpectedBucketOwner="anna")
    denied(S3.delete_object, Bucket=bucket, Key="his", ExpectedBucketOwner="carl")
    assert keys(bucket)[0] == ["his", "public", "users"]


def test_the_public_access_block_and_ownership_controls(bucket):
    def block(name):
        S3.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration={name: True})

    def own(name):
        S3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls={"Rules": [{"ObjectOwnership": name}]})

    S3.put_object(Bucket=bucket, Key="acl", Body=b"content", ACL="public-read")
    put(bucket, "policy", body=b"content")
    set_policy(bucket, statement(bucket, "GetObject", "policy"))
    for name, expected in [("IgnorePublicAcls", [0, 1]), ("RestrictPublicBuckets", [1, 0]), ("BlockPublicPolicy", [1, 1])]:
        block(name)
        assert [reads(STRANGER, bucket, key) for key in ("acl", "policy")] == expected, name
    refused("AccessDenied", 403, lambda: set_policy(bucket, statement(bucket, "GetObject")))
    block("BlockPublicAcls")
    denied(S3.put_object, Bucket=bucket, Key="b", ACL="public-read")
    denied(S3.put_bucket_acl, Bucket=bucket, ACL="authenticated-read")
    S3.delete_public_access_block(Bucket=bucket)
    for name, owner in [("ObjectWriter", "carl"), ("BucketOwnerPreferred", "anna"), ("BucketOwnerEnforced", "anna")]:
        own(name)
        CARL.put_object(Bucket=bucket, Key="b", ACL="bucket-owner-full-control")
        assert S3.get_object_acl(Bucket=bucket, Key="b")["Owner"]["ID"] == owner, name
    assert not reads(STRANGER, bucket, "acl")
    refused("AccessControlListNotSupported", 400, S3.put_object, Bucket=bucket, Key="b", ACL="public-read")
    # rclone sends this with each upload.
    S3.put_object(Bucket=bucket, Key="b", ACL="private")
    for call, at in [(S3.put_object_acl, {"Key": "b"}), (S3.put_bucket_acl, {})]:
        refused("AccessControlListNotSupported", 400, call, Bucket=bucket, ACL="private", **at)
    CARL.create_bucket(Bucket=f"{bucket}-his", ObjectOwnership="BucketOwnerEnforced")
    assert S3.get_bucket_acl(Bucket=f"{bucket}-his")["Owner"]["ID"] == "carl"


def test_pages_of_other_sites_read_public_objects(bucket):
    S3.put_object(Bucket=bucket, Key="font", Body=b"content", ACL="public-read")
    S3.put_bucket_cors(Bucket=bucket, CORSConfiguration={"CORSRules": [{"AllowedOrigins": ["https://a"], "AllowedMethods": ["GET"]}]})
    for origin, allowed in (("https://a", "https://a"), ("https://b", None)):
        answer = browse("GET", f"/{bucket}/font", {"Origin": origin})
        assert (answer.body, answer.headers["Access-Control-Allow-Origin"]) == (b"content", allowed)
        assert "Origin" in answer.headers["Vary"]


def test_only_who_may_bypass_a_retention_does(bucket):
    bucket += "-lock"
    denied(CARL.create_bucket, Bucket=bucket, ObjectLockEnabledForBucket=True)
    S3.create_bucket(Bucket=bucket, ObjectLockEnabledForBucket=True)
    at = {"Bucket": bucket, "Key": "a"}
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": in_days(1), "ObjectLockLegalHoldStatus": "ON"}
    at["VersionId"] = CARL.put_object(**at, Body=b"content", **lock)["VersionId"]
    denied(CARL.put_object_legal_hold, **at, LegalHold={"Status": "OFF"})
    S3.put_object_legal_hold(**at, LegalHold={"Status": "OFF"})
    set_policy(bucket, statement(bucket, "DeleteObjectVersion PutObjectRetention", who="bert"))
    for who in (CARL, BERT):
        denied(who.delete_object, **at, BypassGovernanceRetention=True)
        denied(who.put_object_retention, **at, Retention={}, BypassGovernanceRetention=True)
    set_policy(bucket, statement(bucket, "DeleteObjectVersion BypassGovernanceRetention", who="bert"))
    BERT.delete_object(**at, BypassGovernanceRetention=True)
    assert "Versions" not in S3.list_object_versions(Bucket=bucket)


def test_a_file_of_another_door_has_the_type_of_its_name(bucket):
    types = {"a.html": "text/html", "b.CSS": "text/css", "c.svg": "image/svg+xml", "html": "binary/octet-stream"}
    for name, wanted in types.items():
        minfs("put", "-", f"/{bucket}/{name}", stdin=b"content")
        for read in (S3.get_object, S3.head_object):
            assert read(Bucket=bucket, Key=name)["ContentType"] == wanted, name
    minfs("mkdir", f"/{bucket}/folder.html")
    assert S3.head_object(Bucket=bucket, Key="folder.html/")["ContentType"] == "binary/octet-stream"


def test_minfs_shows_and_switches_what_is_public(bucket):
    def becomes(expected):
        deadline = time.monotonic() + 30
        while [reads(STRANGER, bucket, key) for key in ("a*/1", "a*/acl", "ab/1")] != expected:
            assert time.monotonic() < deadline, expected
            time.sleep(0.1)

    put(bucket, "a*/1", "ab/1", body=b"content")
    S3.put_object(Bucket=bucket, Key="a*/acl", Body=b"content", ACL="public-read")
    set_policy(bucket, statement(bucket, "PutObject", who="bert"))
    assert [json.loads(minfs("--json", "public", f"/{bucket}/a*/{name}"))["read"] for name in ("1", "acl")] == [False, True]
    assert minfs("public", "--on", f"/{bucket}/a*") == f"/{bucket}/a* is public: read\n"
    becomes([True, True, False])
    assert f"{bucket}/a${{*}}/* is public: read\n" in minfs("public")
    minfs("public", "--off", f"/{bucket}/a*/1", fails="as a part of more")
    minfs("public", "--off", f"/{bucket}/a*")
    assert not any(reads(STRANGER, bucket, key) for key in ("a*/1", "a*/acl"))
    assert json.loads(S3.get_bucket_policy(Bucket=bucket)["Policy"])["Statement"] == [statement(bucket, "PutObject", who="bert")]
    set_policy(bucket, statement(bucket, "GetObject", "*.jpg"))
    minfs("public", "--off", f"/{bucket}/ab", fails="as a part of more")


def test_public_off_closes_the_object_and_the_folder_of_a_name(bucket):
    for key in ("file", "folder", "folder/acl", "filed"):
        S3.put_object(Bucket=bucket, Key=key, Body=b"content", ACL="public-read")
    set_policy(bucket, *(statement(bucket, "GetObject", keys) for keys in ("file/*", "missing", "missing/*")))
    for name in ("file", "folder", "missing"):
        assert reads(STRANGER, bucket, "filed")
        assert minfs("public", "--off", f"/{bucket}/{name}") == f"/{bucket}/{name} is private\n"
        assert not reads(STRANGER, bucket, name)
    put(bucket, "file/later", "missing/later", body=b"content")
    assert not any(reads(STRANGER, bucket, key) for key in ("file/later", "missing/later", "folder/acl"))


def test_public_off_fails_if_something_stays_public(bucket):
    def lists(action="ListBucket", **conditions):
        return statement(bucket, action, None, **conditions)

    others = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "NotResource": f"arn:aws:s3:::{bucket}/a/b$/x"}
    for left, cause in [(lists(), "listing"), (lists("ListBucketVersions"), "listing"), (others, "*"),
                        (lists(StringEquals={"s3:prefix": "a/"}), "listing"), (lists(StringLike={"s3:prefix": "*/x"}), "listing"),
                        *((statement(bucket, action, part), f"arn:aws:s3:::{bucket}/{part}") for action, part in
                          [("GetObjectVersion", "*"), ("GetObject", "a/b$/x"), ("DeleteObject", "a/??")])]:
        set_policy(bucket, left)
        minfs("public", "--off", f"/{bucket}/a/b$", fails=f"by the policy's statement for {cause}:")
    kept = [lists("GetBucketLocation"), lists(StringEquals={"s3:prefix": ["a/c"]}), statement(bucket, "*", "a/c*")]
    set_policy(bucket, *kept, lists(StringEquals={"s3:prefix": "a/b"}))
    minfs("public", "--off", f"/{bucket}/a/b")
    assert len(json.loads(S3.get_bucket_policy(Bucket=bucket)["Policy"])["Statement"]) == len(kept)
    S3.put_bucket_acl(Bucket=bucket, ACL="public-read")
    minfs("public", "--off", f"/{bucket}/a/b", fails="by the ACL of the bucket")
    minfs("public", "--off", f"/{bucket}")
    denied(STRANGER.list_objects_v2, Bucket=bucket)


if __name__ == "__main__":
    main(globals())
