"""What the tests of `minfs import` share: random histories, a comparison of two servers, and an unreliable source."""

import contextlib
import datetime
import functools
import http.client
import http.server
import json
import random
import subprocess
import threading
import urllib.parse
import zlib

from botocore import auth, awsrequest, credentials
from botocore.exceptions import ClientError
from sites import NUMBERS, Server, servers

KEYS = ["a.txt", "a b+ü%41&<.jpg", "d/", "d/e/f", "d-x", "d/g", "%self", "z" * 200]
HEADERS = ["ContentType", "CacheControl", "ContentEncoding", "Metadata", "ETag", "LastModified", "ObjectLockMode"]


def command(site, url, *arguments):
    """The arguments for `subprocess`."""
    key = {"AWS_ACCESS_KEY_ID": servers.KEY[0], "AWS_SECRET_ACCESS_KEY": servers.KEY[1]}
    words = [servers.PROGRAMS / "minfs", *site.options, "--json", "import", url, *map(str, arguments)]
    return {"args": words, "env": servers.ENVIRONMENT | key, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}


def signed(method, url, headers=None, body=b"", region="us-east-1", signer=auth.S3SigV4Auth, key=servers.KEY):
    request = awsrequest.AWSRequest(method, url, headers or {}, body)
    signer(credentials.Credentials(*key), "s3", region).add_auth(request)
    return request


def send(method, url, headers=None, body=b""):
    """Returns the status, the headers and the body."""
    host = urllib.parse.urlsplit(url).netloc
    with contextlib.closing(http.client.HTTPConnection(host, timeout=60)) as connection:
        connection.request(method, url.partition(host)[2], body or None, dict(headers or {}))
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()


def send_signed(method, url, headers=None, body=b"", **how):
    request = signed(method, url, headers, body, **how)
    return send(method, request.url, request.headers, body)


def later(days):
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(days=days)


def tagging(**tags):
    return {"TagSet": [{"Key": name, "Value": value} for name, value in tags.items()]}


def listed(s3, bucket):
    """All versions and delete markers, ordered by key and time."""
    has_versions = s3.get_bucket_versioning(Bucket=bucket).get("Status")
    pages = s3.get_paginator("list_object_versions" if has_versions else "list_objects_v2").paginate(Bucket=bucket)
    found = [one for page in pages for kind in ("Contents", "Versions", "DeleteMarkers") for one in page.get(kind, [])]
    return sorted(found, key=lambda one: one["Key"])


def address(bucket, one):
    return {"Bucket": bucket} | {name: one[name] for name in ("Key", "VersionId") if name in one}


def described(s3, bucket):
    """What a client can learn about all versions, except for their ids."""
    versions = []
    for one in listed(s3, bucket):
        facts = [one["Key"], one["LastModified"], one.get("IsLatest"), one.get("ETag")]
        if "Size" in one:
            got = s3.get_object(**address(bucket, one))
            facts += [zlib.crc32(got["Body"].read()), *map(got.get, HEADERS), got.get("ObjectLockRetainUntilDate")]
            facts += [got.get("ObjectLockLegalHoldStatus") == "ON", s3.get_object_tagging(**address(bucket, one))["TagSet"]]
        versions.append(facts)
    return versions


def put_in_parts(s3, sizes, **at):
    at["UploadId"] = s3.create_multipart_upload(**at)["UploadId"]
    parts = [{"PartNumber": number, "ETag": s3.upload_part(**at, PartNumber=number, Body=random.randbytes(size))["ETag"]}
             for number, size in enumerate(sizes, 1)]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})


def change(s3, bucket, draw, switches_versioning):
    """Makes one random change."""
    key = draw.choice(KEYS)
    kind = draw.choice(["put"] * 5 + ["delete", "delete", "erase", "tag", "tag", "switch"])
    if kind == "put":
        size = 0 if key.endswith("/") else draw.choice([0, 9, 9, 9, 70_000])
        s3.put_object(Bucket=bucket, Key=key, Body=draw.randbytes(size), ContentType="text/x-test", ContentEncoding="gzip",
                      Metadata={"n": str(draw.random())}, **draw.choice([{}, {"Tagging": "a=b"}]))
    elif kind == "delete":
        s3.delete_object(Bucket=bucket, Key=key)
    elif kind == "switch" and switches_versioning:
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": draw.choice(["Enabled", "Enabled", "Suspended"])})
    elif found := listed(s3, bucket):
        one = draw.choice(found)
        if kind == "erase":
            s3.delete_object(**address(bucket, one))
        elif "Size" in one:
            s3.put_object_tagging(**address(bucket, one), Tagging=tagging(n=str(draw.random())))


class RoughProxy(http.server.ThreadingHTTPServer):
    """Stands before a source. It throttles, shortens pages and breaks bodies off. It damages the bodies in `damaged`."""

    request_queue_size = 256

    def __init__(self, source):
        super().__init__(("127.0.0.1", 0), RoughHandler)
        self.source, self.url = source, f"http://127.0.0.1:{self.server_port}"
        self.damaged, self.seen, self.forbidden = set(), set(), set()
        # What happens at the source just before a HEAD request.
        self.before_head = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """A killed import breaks its connections."""


class RoughHandler(http.server.BaseHTTPRequestHandler):
    """It knows only the methods that read, so any other request fails the import."""

    def do_GET(self):
        is_listing = "prefix=" in self.path
        wanted = {name: value for name, value in self.headers.items() if name in ("range", "origin")}
        if self.path in self.server.forbidden:
            status, headers, body = 403, {}, b"<Error><Code>AccessDenied</Code></Error>"
        elif self.path in self.server.seen:
            status, headers, body = send_signed(self.command, self.server.source + self.path + "&max-keys=3" * is_listing, wanted)
        else:
            status, headers, body = 503, {}, b"<Error><Code>SlowDown</Code></Error>"
        self.server.seen.add(self.path)
        self.send_response_only(status)
        for name, value in headers.items():
            if name.lower() not in ("transfer-encoding", "connection"):
                self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body.upper() if body in self.server.damaged else body[: max(50_000, len(body) // 2)])

    def do_HEAD(self):
        while self.server.before_head:
            self.server.before_head.pop()()
        self.do_GET()


class ImportCases:
    """Tests for any source. A subclass sets `old`, which is a client of the source, and its `url`."""

    seeds, maxDiff = 2, None

    @classmethod
    def setUpClass(cls):
        cls.site = Server()
        cls.new = cls.site.s3

    def bucket(self, versioning=False, **more):
        name = f"bucket-{next(NUMBERS)}"
        self.old.create_bucket(Bucket=name, **more)
        if versioning:
            self.old.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
        return name

    def imported(self, *arguments, url=None, failures=0):
        done = subprocess.run(**command(self.site, url or self.url, *arguments), timeout=600)
        self.assertEqual(done.returncode, min(failures, 1), done.stdout + done.stderr)
        result = json.loads(done.stdout)
        self.assertEqual(len(result["failed"]), failures, result)
        return result

    def assert_same(self, bucket):
        self.assertEqual(described(self.old, bucket), described(self.new, bucket))
        again = self.imported(bucket, "--verify", "--delete")
        self.assertEqual([again[name] for name in ("copied", "updated", "deleted")], [0, 0, 0], again)

    def read(self, bucket, key):
        try:
            return self.new.get_object(Bucket=bucket, Key=key)["Body"].read()
        except ClientError as error:
            return error.response["Error"]["Code"]

    def test_random_histories_with_kills_and_writes_meanwhile(self):
        proxy = RoughProxy(self.url)
        for seed in range(self.seeds):
            with self.subTest(seed=seed):
                draw, bucket = random.Random(seed), self.bucket(versioning=seed % 3 == 1)
                for _ in range(5):
                    with subprocess.Popen(**command(self.site, draw.choice([self.url, proxy.url]), bucket, "--delete")) as running:
                        for _ in range(draw.randrange(5, 25)):
                            change(self.old, bucket, draw, switches_versioning=seed % 3 > 0)
                        if draw.random() < 0.6:
                            running.kill()
                        running.communicate()
                self.imported(bucket, "--delete", url=proxy.url)
                self.assert_same(bucket)

    def test_another_server_with_the_same_bucket_needs_overwrite(self):
        bucket = self.bucket(versioning=True)
        self.old.put_object(Bucket=bucket, Key="k", Body=b"first")
        self.imported(bucket)
        other = Server(MINFS_BUCKETS=bucket)
        other.s3.put_object(Bucket=bucket, Key="k", Body=b"second")
        self.assertIn(self.url, self.imported("--delete", url=other.endpoint, failures=1)["failed"][0]["reason"])
        self.assert_same(bucket)
        proxy = RoughProxy(self.url)
        proxy.forbidden.add("/")
        self.assertEqual(self.imported(bucket, url=proxy.url)["unchanged"], 1)
        self.imported("--overwrite", url=other.endpoint)
        self.assertEqual(self.read(bucket, "k"), b"second")
        self.imported(bucket, failures=1)

    def test_a_bucket_that_is_created_again_is_another_source(self):
        at = {"Bucket": self.bucket(), "Key": "k"}
        self.old.put_object(**at, Body=b"first")
        self.imported(at["Bucket"])
        self.old.delete_object(**at)
        self.old.delete_bucket(Bucket=at["Bucket"])
        self.old.create_bucket(Bucket=at["Bucket"])
        self.imported(at["Bucket"], "--delete", failures=1)
        self.assertEqual(self.read(*at.values()), b"first")

    def test_an_object_that_is_written_just_after_the_listing_keeps_its_time_and_its_versions(self):
        for versioning in (False, True):
            bucket, proxy = self.bucket(versioning), RoughProxy(self.url)
            put = functools.partial(self.old.put_object, Bucket=bucket, Key="k", Body=b"x")
            put()
            self.imported(bucket)
            self.old.delete_object(**address(bucket, listed(self.old, bucket)[0]))
            proxy.before_head += [put, put]
            self.imported(bucket, "--delete", url=proxy.url)
            self.assert_same(bucket)

    def test_a_folder_object_a_lone_marker_and_an_ended_retention(self):
        at = {"Bucket": self.bucket(ObjectLockEnabledForBucket=True)}
        end = later(0) + datetime.timedelta(seconds=6)
        self.old.put_object(**at, Key="ended", Body=b"x", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=end)
        self.old.put_object(**at, Key="folder/")
        version = self.old.put_object(**at, Key="lone")["VersionId"]
        self.old.delete_object(**at, Key="lone")
        self.old.delete_object(**at, Key="lone", VersionId=version)
        servers.until("the retention has ended", lambda: later(0) >= end)
        self.assertEqual([self.imported(at["Bucket"])["copied"] for _ in range(2)], [3, 0])
        self.assertEqual(described(self.new, at["Bucket"])[1:], described(self.old, at["Bucket"])[1:])

    def test_multipart_uploads_keep_their_etags_and_are_checked_by_them(self):
        bucket = self.bucket()
        put_in_parts(self.old, [(5 << 20) + 1, 7], Bucket=bucket, Key="large")
        self.assertEqual(self.imported(bucket, "--dry-run")["copied"], 1)
        self.assertEqual(self.read(bucket, "large"), "NoSuchBucket")
        self.assertEqual(self.imported(bucket, url=RoughProxy(self.url).url)["unproven"], 0)
        self.assertEqual(self.new.head_object(Bucket=bucket, Key="large", PartNumber=2)["ContentLength"], 7)
        self.assert_same(bucket)

    def test_a_damaged_version_stops_no_other_and_gets_its_place_later(self):
        bucket, proxy = self.bucket(versioning=True), RoughProxy(self.url)
        for body in (b"one", b"two", b"three"):
            self.old.put_object(Bucket=bucket, Key="k", Body=body)
        proxy.damaged.add(b"two")
        self.assertIn("does not match", self.imported(bucket, url=proxy.url, failures=1)["failed"][0]["reason"])
        self.assertEqual((len(listed(self.new, bucket)), self.read(bucket, "k")), (2, b"three"))
        self.imported(bucket)
        self.assert_same(bucket)
        self.assertIn("other bytes", self.imported(bucket, "--verify", url=proxy.url, failures=1)["failed"][0]["reason"])

    def test_what_was_done_at_minfs_stays_unless_the_user_says_otherwise(self):
        for versioning in (False, True):
            bucket, names = self.bucket(versioning), ["written", "deleted", "tagged", "gone", "own"]
            for key in names[:4]:
                self.old.put_object(Bucket=bucket, Key=key, Body=b"old")
            self.imported(bucket)
            for key in ("written", "own"):
                self.new.put_object(Bucket=bucket, Key=key, Body=b"own")
            self.new.delete_object(Bucket=bucket, Key="deleted")
            self.new.put_object_tagging(Bucket=bucket, Key="tagged", Tagging=tagging(by="minfs"))
            self.old.delete_object(**address(bucket, listed(self.old, bucket)[1]))
            for key in names[:2]:
                self.old.put_object(Bucket=bucket, Key=key, Body=b"new")
            self.assertEqual(self.imported(bucket, failures=3)["deleted_only_at_source"], 1)
            self.assertEqual([self.read(bucket, key) for key in names], [b"own", "NoSuchKey", b"old", b"old", b"own"])
            self.imported(bucket, "--overwrite", "--delete")
            self.assertEqual([self.read(bucket, key) for key in names], [b"new", b"new", b"old", "NoSuchKey", b"own"])

    def test_a_rehearsal_is_undone_only_on_request_and_a_renamed_folder_stays(self):
        bucket, names = self.bucket(versioning=True), ["a", "b", "kept/c"]
        for key in ("a", "b", "in/c"):
            self.old.put_object(Bucket=bucket, Key=key, Body=b"old")
        self.imported(bucket)
        self.new.put_object(Bucket=bucket, Key="a", Body=b"test")
        self.new.delete_object(Bucket=bucket, Key="b")
        self.site.minfs("mv", f"/{bucket}/in", f"/{bucket}/kept")
        self.imported(bucket, "--delete", failures=3)
        self.assertEqual(self.read(bucket, "in/c"), "NoSuchKey")
        self.assertEqual([self.read(bucket, key) for key in names], [b"test", "NoSuchKey", b"old"])
        self.imported(bucket, "--delete", "--overwrite")
        self.assertEqual([self.read(bucket, key) for key in names], [b"old"] * 3)
        self.assertEqual((self.imported(bucket)["copied"], len(listed(self.new, bucket))), (0, 6))

    def test_private_objects_do_not_go_into_a_public_bucket(self):
        bucket = self.bucket()
        self.old.put_object(Bucket=bucket, Key="a", Body=b"x")
        self.new.create_bucket(Bucket=bucket)
        self.site.minfs("public", "--on", f"/{bucket}")
        self.assertEqual(self.imported(bucket, failures=1)["copied"], 0)
        self.assertEqual(self.imported(bucket, "--overwrite")["copied"], 1)
        self.assertIn(b"is private", self.site.minfs("public", f"/{bucket}"))

    def test_a_copy_of_an_imported_object_has_its_own_time(self):
        bucket = self.bucket()
        self.old.put_object(Bucket=bucket, Key="a", Body=b"x")
        self.imported(bucket)
        self.new.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
        self.site.minfs("cp", f"minfs:/{bucket}/a", f"minfs:/{bucket}/c")
        self.assertEqual(self.imported(bucket, "--delete")["deleted"], 0)
        first, second, third = (one["LastModified"] for one in listed(self.new, bucket))
        self.assertTrue(first < second < third)

    def test_locks_and_settings_come_across_and_the_default_retention_locks_no_old_version(self):
        bucket = self.bucket(ObjectLockEnabledForBucket=True)
        at, old = {"Bucket": bucket}, self.old
        old.put_object(**at, Key="kept", Body=b"x", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=later(2))
        old.put_object(**at, Key="held", Body=b"x", ObjectLockLegalHoldStatus="ON")
        old.put_object(**at, Key="free", Body=b"x")
        rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 9}}
        old.put_object_lock_configuration(**at, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})
        rules = [{"ID": "tmp", "Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 3}}]
        old.put_bucket_lifecycle_configuration(**at, LifecycleConfiguration={"Rules": rules})
        old.put_bucket_tagging(**at, Tagging=tagging(team="shop"))
        statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/free"}
        old.put_bucket_policy(**at, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
        self.imported(bucket)
        self.assert_same(bucket)
        self.assertEqual(self.new.get_object_lock_configuration(**at)["ObjectLockConfiguration"]["Rule"], rule)
        self.assertEqual(self.new.get_bucket_lifecycle_configuration(**at)["Rules"], rules)
        self.assertEqual(self.new.get_bucket_tagging(**at)["TagSet"], tagging(team="shop")["TagSet"])
        servers.until("the object is public", lambda: send("GET", f"{self.site.endpoint}/{bucket}/free")[0] == 200)

        old.put_object_legal_hold(**at, Key="held", LegalHold={"Status": "OFF"})
        old.put_object_retention(**at, Key="kept", Retention={"Mode": "COMPLIANCE", "RetainUntilDate": later(3)})
        old.put_object_tagging(**at, Key="kept", Tagging=tagging(a="b"))
        old.put_object_lock_configuration(**at, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
        old.put_object(**at, Key="late", Body=b"x")
        old.delete_bucket_policy(**at)
        self.imported(bucket)
        self.assert_same(bucket)
        servers.until("the object is private", lambda: send("GET", f"{self.site.endpoint}/{bucket}/free")[0] == 403)
