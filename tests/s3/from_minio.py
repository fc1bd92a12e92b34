"""Fills a MinIO, or compares it with the gateway after the commands of docs/guides/from-minio.md have run.

Usage: from_minio.py fill|compare MINIO GATEWAY. Both have the key in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

import json
import os
import sys
import urllib.error
import urllib.parse
import urllib.request

import boto3

OLD, NEW = (boto3.client("s3", endpoint_url=url) for url in sys.argv[2:])
KEYS = ["public/a b+ü.txt", "public/secret.key", "linked/a", "private/large", "empty"]
REQUESTS = [f"/{urllib.parse.quote(key)}" for key in KEYS] + ["", "?prefix=public/", "?prefix=private/", "?policy", "?versions"]


def statement(effect, action, resource, **conditions):
    made = {"Effect": effect, "Principal": {"AWS": ["*"]}, "Action": [action], "Resource": [f"arn:aws:s3:::photos{resource}"]}
    return made | ({"Condition": conditions} if conditions else {})


def put(bucket, key, size):
    described = {"ContentType": "text/x-test", "CacheControl": "max-age=5", "Metadata": {"size": str(size)}, "Tagging": f"size={size}"}
    OLD.put_object(Bucket=bucket, Key=key, Body=os.urandom(size), **described)


def fill():
    for bucket in ("photos", "documents"):
        OLD.create_bucket(Bucket=bucket)
    for key, size in zip(KEYS, (5, 6, 7, 70_000_000, 0), strict=True):
        put("photos", key, size)
    OLD.put_bucket_policy(Bucket="photos", Policy=json.dumps({"Version": "2012-10-17", "Statement": [
        statement("Allow", "s3:GetObject", "/public/*"),
        statement("Deny", "s3:GetObject", "/*.key", StringLike={"aws:Referer": ["https://*"]}),
        statement("Allow", "s3:GetObject", "/linked/*", StringLike={"aws:Referer": ["https://example.com/*"]}),
        statement("Allow", "s3:ListBucket", "", StringEquals={"s3:prefix": ["public/"]}),
    ]}))
    rule = {"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 3}}
    OLD.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration={"Rules": [rule]})
    put("documents", "a", 1)
    OLD.put_bucket_versioning(Bucket="documents", VersioningConfiguration={"Status": "Enabled"})
    for size in range(2, 14):
        for key in ("a", "d/b c"):
            put("documents", key, size)
            if size in (5, 13) and key != "a":
                OLD.delete_object(Bucket="documents", Key=key)


def described(s3, **version):
    answer = s3.get_object(**version)
    tags = s3.get_object_tagging(**version)["TagSet"]
    return hash(answer["Body"].read()), answer["ContentType"], answer["CacheControl"], answer["Metadata"], tags


def status(s3, path, headers):
    try:
        return urllib.request.urlopen(urllib.request.Request(f"{s3.meta.endpoint_url}/photos{path}", headers=headers)).status
    except urllib.error.HTTPError as error:
        return error.code


def seen(s3):
    listed = s3.list_object_versions(Bucket="documents")
    return {
        "objects": [described(s3, Bucket="photos", Key=key) for key in KEYS],
        "versions": [(one["Key"], one["IsLatest"], described(s3, Bucket="documents", Key=one["Key"], VersionId=one["VersionId"]))
                     for one in listed["Versions"]],
        "markers": [(one["Key"], one["IsLatest"]) for one in listed["DeleteMarkers"]],
        "rules": s3.get_bucket_lifecycle_configuration(Bucket="photos")["Rules"],
        "strangers": [(path, status(s3, path, headers)) for path in REQUESTS for headers in ({}, {"Referer": "https://example.com/"})],
    }


def compare():
    old, new = seen(OLD), seen(NEW)
    for name in old:
        assert old[name] == new[name], (name, old[name], new[name])


{"fill": fill, "compare": compare}[sys.argv[1]]()
