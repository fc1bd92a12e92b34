"""Objects with a customer's key (SSE-C), and what a cluster without encryption at rest answers. It is run like access.py."""

import base64
import hashlib
import os
import subprocess
import tempfile
import zlib

from access import CARL, browse
from behaviour import ENDPOINT, MIB, S3, client, content, main, refused
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from doors import denied, minfs

ONE, OTHER = ({"SSECustomerAlgorithm": "AES256", "SSECustomerKey": os.urandom(32)} for _ in range(2))
SEGMENT = 64 << 10


def configure(bucket, who=S3, **rule):
    return who.put_bucket_encryption(Bucket=bucket, ServerSideEncryptionConfiguration={"Rules": [rule]})


def allow(bucket, who=S3, blocked="NONE"):
    configure(bucket, who, BlockedEncryptionTypes={"EncryptionType": [blocked]})


def of_source(key):
    return {f"CopySource{name}": value for name, value in key.items()}


def stored(bucket, key):
    """What the other doors show."""
    return subprocess.run([os.environ["MINFS"], "cat", f"/{bucket}/{key}"], capture_output=True, check=True).stdout


def decrypted(sealed, key):
    """By docs/formats.md, with the cipher of OpenSSL."""
    plain = b""
    while sealed:
        prefix, length = sealed[:40], int.from_bytes(sealed[32:40], "big")
        count = -(-(length + 40) // (SEGMENT - 16))
        message, sealed = sealed[40:80 + length + 16 * count], sealed[80 + length + 16 * count:]
        cipher = AESGCM(HKDF(SHA256(), 32, message[1:33], prefix).derive(key["SSECustomerKey"]))
        for index in range(count):
            nonce = message[33:40] + index.to_bytes(4, "big") + bytes([index + 1 == count])
            plain += cipher.decrypt(nonce, message[max(40, index * SEGMENT):(index + 1) * SEGMENT], None)
    return plain


def in_parts(bucket, key, parts, **more):
    at = {"Bucket": bucket, "Key": key, **ONE}
    at["UploadId"] = S3.create_multipart_upload(**at, **more)["UploadId"]
    done = []
    for number, part in parts:
        answer = S3.upload_part(**at, PartNumber=number, Body=part, **more)
        done.append({"PartNumber": number, "ETag": answer["ETag"]} | ({"ChecksumSHA256": answer["ChecksumSHA256"]} if more else {}))
    return at, {"Parts": done}


def test_a_bucket_must_allow_it(bucket):
    at = {"Bucket": bucket, "Key": "k"}
    assert "blocks SSE-C" in denied(S3.put_object, **at, **ONE)["Error"]["Message"]
    denied(lambda: allow(bucket, CARL))
    allow(bucket)
    rules = S3.get_bucket_encryption(Bucket=bucket)["ServerSideEncryptionConfiguration"]["Rules"]
    assert rules == [{"BlockedEncryptionTypes": {"EncryptionType": ["NONE"]}}]
    CARL.put_object(**at, Body=b"content", **ONE)
    allow(bucket, blocked="SSE-C")
    denied(S3.create_multipart_upload, **at, **ONE)
    denied(S3.copy_object, **at, CopySource=f"{bucket}/k", **of_source(ONE), **OTHER)
    assert content(bucket, "k", **ONE) == b"content"
    S3.delete_bucket_encryption(Bucket=bucket)
    refused("ServerSideEncryptionConfigurationNotFoundError", 404, S3.get_bucket_encryption, Bucket=bucket)


def test_nothing_is_claimed_without_encryption_at_rest(bucket):
    at = {"Bucket": bucket, "Key": "k"}
    for algorithm, named in [("AES256", "minfs encryption require"), ("aws:kms", "SSE-KMS")]:
        default = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": algorithm}}
        for call, arguments in [(S3.put_object, at | {"ServerSideEncryption": algorithm}), (configure, {"bucket": bucket} | default)]:
            assert named in refused("NotImplemented", 501, call, **arguments)["Error"]["Message"]
    refused("InvalidArgument", 400, S3.put_object, **at, SSEKMSKeyId="a")
    assert "ServerSideEncryption" not in S3.put_object(**at) | S3.head_object(**at)


def test_only_the_key_reads_and_only_ciphertext_is_stored(bucket):
    allow(bucket)
    at = {"Bucket": bucket, "Key": "k"}
    for size in (0, 1, SEGMENT - 56, SEGMENT - 55, 700_000):
        body = os.urandom(size)
        md5 = hashlib.md5(body).digest()
        answer = S3.put_object(**at, Body=body, ContentMD5=base64.b64encode(md5).decode(), **ONE)
        assert answer["SSECustomerAlgorithm"] == "AES256" and md5.hex() not in answer["ETag"]
        got = S3.get_object(**at, **ONE)
        assert got["Body"].read() == body == decrypted(stored(bucket, "k"), ONE)
        assert got["ChecksumCRC32"] == base64.b64encode(zlib.crc32(body).to_bytes(4, "big")).decode()
        listed = S3.list_objects_v2(Bucket=bucket)["Contents"] + S3.list_object_versions(Bucket=bucket)["Versions"][:1]
        assert [(one["Size"], one["ETag"]) for one in listed] == [(size, answer["ETag"])] * 2
    for first, last in [(0, 0), (SEGMENT - 57, SEGMENT - 56), (100_000, 600_000), (699_999, 800_000)]:
        assert content(bucket, "k", Range=f"bytes={first}-{last}", **ONE) == body[first:last + 1]
    refused("InvalidRange", 416, S3.get_object, **at, Range="bytes=700000-", **ONE)
    refused("InvalidRequest", 400, S3.get_object, **at)
    refused("400", 400, S3.head_object, **at)
    refused("InvalidArgument", 400, S3.get_object, **at, **OTHER)
    refused("InvalidArgument", 400, S3.put_object, **at, **ONE, ServerSideEncryption="AES256")
    refused("BadDigest", 400, S3.put_object, **at, **ONE, Body=b"other", ContentMD5=base64.b64encode(md5).decode())
    for more in (ONE, {}):
        refused("InvalidRequest", 400, S3.put_object, **at, Body=b"more", WriteOffsetBytes=size, **more)
    S3.put_object_tagging(**at, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    minfs("mv", f"/{bucket}/k", f"/{bucket}/moved")
    assert content(bucket, "moved", **ONE) == body
    S3.put_object(**at, Body=b"plain")
    refused("InvalidRequest", 400, S3.get_object, **at, **ONE)


def test_a_key_needs_tls(bucket):
    key = ONE["SSECustomerKey"]
    values = {"algorithm": "AES256", "key": base64.b64encode(key), "key-md5": base64.b64encode(hashlib.md5(key).digest())}
    headers = {f"x-amz-server-side-encryption-customer-{name}": value for name, value in values.items()}
    allow(bucket)
    S3.put_object(Bucket=bucket, Key="k", Body=b"content", ACL="public-read", **ONE)
    assert browse("GET", f"/{bucket}/k", headers).body == b"content"
    signer = client(signature_version="s3v4")
    url = signer.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k", "SSECustomerAlgorithm": "AES256"})
    assert browse("GET", url.removeprefix(ENDPOINT), headers).body == b"content"
    assert b"needs TLS" in browse("GET", f"/{bucket}/k", headers | {"x-forwarded-proto": "http"}).body


def test_parts_ranges_and_lost_attributes(bucket):
    allow(bucket)
    parts = [(2, os.urandom(MIB + 1)), (5, os.urandom(70_000)), (9, b"end")]
    body = b"".join(part for _, part in parts)
    at, done = in_parts(bucket, "k", parts, ChecksumAlgorithm="SHA256")
    bare = {name: value for name, value in at.items() if name not in ONE}
    refused("InvalidRequest", 400, S3.upload_part, **bare, PartNumber=1, Body=b"plain")
    refused("InvalidArgument", 400, S3.upload_part, **at | OTHER, PartNumber=1, Body=b"other")
    assert [(one["Size"], "ChecksumSHA256" in one) for one in S3.list_parts(**bare)["Parts"]] == [(len(part), False) for _, part in parts]
    refused("InvalidRequest", 400, S3.complete_multipart_upload, **bare, MultipartUpload=done)
    whole = base64.b64encode(hashlib.sha256(b"".join(hashlib.sha256(part).digest() for _, part in parts)).digest()).decode()
    assert S3.complete_multipart_upload(**at, MultipartUpload=done, MpuObjectSize=len(body))["ChecksumSHA256"] == f"{whole}-3"
    second = S3.get_object(Bucket=bucket, Key="k", PartNumber=2, **ONE)
    assert (second["Body"].read(), second["ChecksumType"]) == (parts[1][1], "COMPOSITE")
    sealed = stored(bucket, "k")
    assert decrypted(sealed, ONE) == body
    for name, data in [("bare", sealed), ("changed", sealed[:-1] + bytes([sealed[-1] ^ 1]))]:
        with tempfile.NamedTemporaryFile() as file:
            file.write(data)
            file.flush()
            minfs("put", file.name, f"/{bucket}/{name}")
    for key in ("k", "bare"):
        assert content(bucket, key, **ONE) == body
        assert content(bucket, key, Range=f"bytes={MIB}-{len(body) - 2}", **ONE) == body[MIB:-1]
        refused("InvalidArgument", 400, S3.get_object, Bucket=bucket, Key=key, **OTHER)
    refused("IncompleteBody", 400, S3.get_object, Bucket=bucket, Key="changed", Range="bytes=-2", **ONE)
    at, done = in_parts(bucket, "k", parts[1:])
    S3.complete_multipart_upload(Bucket=bucket, Key="k", UploadId=at["UploadId"], MultipartUpload=done)
    assert content(bucket, "k", **ONE) == body[MIB + 1:]
    minfs("truncate", "-s", str(80 + 70_000 + 2 * 16), f"/{bucket}/k")
    assert "edited" in refused("InvalidRequest", 400, S3.get_object, Bucket=bucket, Key="k", **ONE)["Error"]["Message"]


def test_copies_in_every_direction_and_versions(bucket):
    allow(bucket)
    S3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    body, versions = os.urandom(300_000), []
    for old in ({}, ONE):
        for new in ({}, ONE, OTHER):
            versions.append((S3.put_object(Bucket=bucket, Key="a", Body=body, Metadata={"m": "1"}, **old)["VersionId"], old))
            source = {"CopySource": f"{bucket}/a", **of_source(old)}
            at = {"Bucket": bucket, "Key": "parts", **new}
            at["UploadId"] = S3.create_multipart_upload(**at)["UploadId"]
            etag = S3.upload_part_copy(**at, **source, PartNumber=1, CopySourceRange="bytes=70000-199999")["CopyPartResult"]["ETag"]
            S3.complete_multipart_upload(**at, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]})
            assert content(bucket, "parts", **new) == body[70_000:200_000]
            for key in ["b", "a"] if old or new else ["b"]:
                S3.copy_object(Bucket=bucket, Key=key, **source, **new)
                got = S3.get_object(Bucket=bucket, Key=key, **new)
                assert (got["Body"].read(), got["Metadata"]) == (body, {"m": "1"})
                assert body == (decrypted(stored(bucket, key), new) if new else stored(bucket, key))
    refused("InvalidRequest", 400, S3.copy_object, Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
    refused("InvalidArgument", 400, S3.copy_object, Bucket=bucket, Key="b", CopySource=f"{bucket}/a", **of_source(ONE))
    for version, key in versions:
        assert content(bucket, "a", VersionId=version, **key) == body


def test_an_overwrite_by_another_door_is_plain(bucket):
    allow(bucket)
    S3.put_object(Bucket=bucket, Key="k", Body=b"secret", **ONE)
    minfs("put", __file__, f"/{bucket}/k")
    assert content(bucket, "k") == stored(bucket, "k") and b"SSE-C" in content(bucket, "k")


if __name__ == "__main__":
    main(globals())
