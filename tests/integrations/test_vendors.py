"""`minfs import` from mocks of AWS, Ceph, R2 and others."""

import gzip
import itertools
import json
import subprocess
import types
import unittest

import imports
import vendors
from sites import NUMBERS, Server, mount, saved, servers
from vendors import Aws, Bucket, Version, element, versioned

SSE = "x-amz-server-side-encryption"


class Vendors(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        cls.site = Server()

    def serve(self, vendor, bucket):
        """Starts a source with one bucket, whose name is new."""
        self.name = f"bucket-{next(NUMBERS)}"
        self.source = vendor({self.name: bucket})
        self.addCleanup(self.source.shutdown)

    def imported(self, *arguments, failed=(), **environment):
        """Runs the import. `failed` is what it must report, without the name of the bucket."""
        command = imports.command(self.site, self.source.url, *arguments)
        command["env"] |= environment
        done = subprocess.run(**command, timeout=120)
        self.assertEqual(done.returncode, 1 if failed else 0, done.stdout + done.stderr)
        result = json.loads(done.stdout)
        self.assertEqual([one["what"].removeprefix(self.name) for one in result["failed"]], sorted(failed), result)
        return result

    def keys(self):
        return [one["Key"] for one in imports.listed(self.site.s3, self.name)]

    def get(self, key):
        return self.site.s3.get_object(Bucket=self.name, Key=key)

    def test_no_spelling_of_a_marker_skips_a_version(self):
        class Minio(Aws):
            def marker(self, last):
                return super().marker(Version(last.key + "[minio_cache:v2,return:]", id=last.id))

            def listing(self, bucket, query):
                key, _, rest = query.get("key-marker", "").partition("[")
                return super().listing(bucket, query | {"key-marker": key}) if rest or not key else vendors.error(400, "InvalidArgument")

        class WithoutVersionMarker(vendors.OldCeph):
            def marker(self, last):
                return element("NextKeyMarker", last.key)

        class WithLaterMarker(Aws):
            def marker(self, last):
                return super().marker(Version(last.key + "~", id=last.id))

        keys = sorted([" a ", "00%3A00/1", "00%3A00/2", "00%3A00/3", "00:00/1", "a b", "a%20b", "a%2Bb", "a+b", "a+c", "ü%FF", "ü&"] * 2)
        for vendor in (Aws, vendors.OldCeph, Minio, WithoutVersionMarker, WithLaterMarker):
            with self.subTest(vendor.__name__):
                self.serve(vendor, versioned([Version(key, id=f"v{number}") for number, key in enumerate(keys)]))
                self.assertEqual(self.imported("--verify")["verified"], len(keys))
                self.assertEqual(self.keys(), keys)

    def test_an_empty_page_skips_nothing(self):
        for vendor in (Aws, vendors.OldCeph):
            class BeginsEmpty(vendor):
                def listing(self, bucket, query):
                    if "versions" not in query or "key-marker" in query:
                        return super().listing(bucket, query)
                    marker = self.marker(Version("a%3A b"))
                    return 200, {}, f"<R><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>{marker}</R>"

            self.serve(BeginsEmpty, versioned([Version("a%3A c", id="v1")]))
            self.assertEqual(self.imported()["copied"], 1)

    def test_a_source_without_the_second_listing_is_read_to_its_end(self):
        keys = [f"00%3A0{number}" for number in range(8)]
        self.serve(vendors.OldCeph, Bucket([Version(key) for key in keys]))
        self.imported("--verify")
        self.assertEqual(self.keys(), keys)

    def test_a_listed_key_that_the_source_does_not_find_is_reported_unless_it_was_deleted(self):
        class OnlyClaimsToEncode(Aws):
            def spell_key(self, key):
                return key

            def answer(self, request):
                if request.key == "deleted":
                    bucket.versions = [one for one in bucket.versions if one.key != "deleted"]
                return super().answer(request)

        bucket = Bucket([Version("a+b"), Version("c"), Version("deleted")])
        self.serve(OnlyClaimsToEncode, bucket)
        self.imported("--verify", failed=["/a b"])
        self.assertEqual(self.keys(), ["c"])

    def test_each_bucket_has_its_own_region(self):
        class Regions(Aws):
            def answer(self, request):
                if request.bucket == "abroad":
                    return vendors.error(301, "PermanentRedirect", headers={"x-amz-bucket-region": "eu-west-1"})
                region = request.bucket if request.bucket.startswith("ap-") else "us-east-1"
                if request.headers["Authorization"].split("/")[2] != region:
                    return vendors.error(400, "AuthorizationHeaderMalformed", element("Region", region))
                return super().answer(request)

        self.serve(Regions, Bucket([Version("a")]))
        self.source.buckets |= {name: Bucket([Version("a")]) for name in ("abroad", "ap-south-1", "ap-south-2")}
        result = self.imported(failed=["abroad"])
        self.assertEqual(result["copied"], 3)
        self.assertIn("endpoint of the region eu-west-1", result["failed"][0]["reason"])

    def test_a_requester_pays_only_by_consent(self):
        class RequesterPays(Aws):
            def answer(self, request):
                pays = request.headers["x-amz-request-payer"] == "requester" and "x-amz-request-payer" in request.headers["Authorization"]
                return super().answer(request) if pays else vendors.error(403, "AccessDenied")

        self.serve(RequesterPays, Bucket([Version("a")]))
        self.assertIn("AWS_REQUEST_PAYER=requester", self.imported(self.name, failed=[""])["failed"][0]["reason"])
        self.assertEqual(self.imported(self.name, "--verify", AWS_REQUEST_PAYER="requester")["verified"], 1)

    def test_compressed_objects_arrive_as_they_are_stored(self):
        class R2(Aws):
            """It also compresses other objects for a request that accepts gzip, as proxies do."""

            def content(self, version, request):
                status, headers, body = super().content(version, request)
                if "accept-encoding" in request.headers["Authorization"]:
                    return vendors.error(403, "SignatureDoesNotMatch")
                accepts = "gzip" in request.headers.get("Accept-Encoding", "")
                if accepts == ("Content-Encoding" in headers):
                    return status, headers, body
                weak = {"ETag": "W/" + headers["ETag"]}
                return (status, weak | {"Content-Encoding": "gzip"}, gzip.compress(body)) if accepts else (status, weak, gzip.decompress(body))

        text = b"text " * 100
        packed = gzip.compress(text)
        self.serve(R2, Bucket([Version("packed", packed, headers={"Content-Encoding": "gzip"}), Version("plain", text)]))
        self.assertEqual(self.imported()["unproven"], 0)
        self.assertEqual(self.imported("--verify")["verified"], 2)
        found = [(got["Body"].read(), got.get("ContentEncoding")) for got in map(self.get, ["packed", "plain"])]
        self.assertEqual(found, [(packed, "gzip"), (text, None)])

    def test_wrong_bytes_are_refused_where_the_etag_is_a_digest(self):
        other = vendors.md5(b"other")
        for versions in ([Version("bad", etag=other, headers={SSE: "AES256"})],
                         [Version("bad", etag=f"{other}-2", parts=(3, 4), headers={"Server": "AmazonS3"})],
                         [Version("bad", etag=other), Version("good")]):
            self.serve(Aws, Bucket(versions))
            for _ in range(2):
                self.assertIn("does not match its ETag", self.imported(failed=["/bad"])["failed"][0]["reason"])
            self.assertNotIn("bad", self.keys())
            self.assertEqual(self.imported("--ignore-etags")["unproven"], 1)

    def test_an_etag_that_only_looks_like_a_digest_neither_refuses_nor_proves(self):
        other = vendors.md5(b"other")
        for versions in ([Version("a", etag=other)],
                         [Version("a", etag=f"{other}-2", parts=(3, 4), headers={SSE: "AES256"}), Version("good")],
                         [Version("a", etag=other, headers={SSE: "AES256", "x-amz-storage-class": "EXPRESS_ONEZONE"}), Version("good")]):
            self.serve(Aws, Bucket(versions))
            result = self.imported()
            self.assertEqual((result["unproven"], result["verified"], self.get("a")["Body"].read()), (1, 0, b"content"))

    def test_bytes_that_match_neither_their_etag_nor_a_second_read_are_refused(self):
        class Flaky(Aws):
            def content(self, version, request):
                return *super().content(version, request)[:2], b"%07d" % next(numbers)

        numbers = itertools.count()
        self.serve(Flaky, Bucket([Version("a")]))
        self.imported(failed=["/a"])
        self.assertEqual(self.keys(), [])

    def test_a_file_from_a_mount_of_another_minfs_comes_across(self):
        source = Server(MINFS_BUCKETS="mounted")
        self.addCleanup(source.kill)
        (mount(self, source) / "mounted/file").write_bytes(b"x" * 100_000)
        self.name, self.source = "mounted", types.SimpleNamespace(url=source.endpoint)
        self.imported()
        self.assertEqual(self.get("file")["Body"].read(), b"x" * 100_000)

    def test_the_default_encryption_of_aws_is_a_note_and_a_kms_key_is_reported(self):
        def setting(algorithm):
            return {"encryption": f"<ServerSideEncryptionConfiguration>{element('SSEAlgorithm', algorithm)}</ServerSideEncryptionConfiguration>"}

        self.serve(Aws, Bucket([Version("a", headers={SSE: "AES256"})], setting("AES256")))
        result = self.imported()
        self.assertEqual(result["unproven"], 0)
        self.assertIn("minfs encrypt", result["notes"][0])
        self.serve(Aws, Bucket([], setting("aws:kms")))
        self.imported(failed=[": encryption"])
        self.serve(Aws, Bucket([Version("a", etag=vendors.md5(b"other"), headers={SSE: "aws:kms"}), Version("b")]))
        self.assertEqual(self.imported(failed=[": encryption"])["unproven"], 1)

    def test_a_key_that_may_only_list_and_get_copies_the_current_objects_and_says_what_it_cannot_see(self):
        self.serve(Aws, versioned([Version("a", b"new", "v2"), Version("a", b"old", "v1"), Version("b", id="v3")]))
        self.source.denied = {"versioning", "versions", "versionId", "object-lock", "tagging", "policy", "publicAccessBlock", "cors",
                              "lifecycle", "notification", "replication", "encryption", "website", "ownershipControls", "acl"}
        unseen = ["older versions and locks", "tags of objects", "policy", "CORS rules", "tags", "lifecycle rules", "notification",
                  "replication", "website", "ACL", "ACLs of objects"]
        self.assertEqual(self.imported("--verify", failed=[f": {name}" for name in unseen])["verified"], 2)
        self.assertEqual(self.get("a")["Body"].read(), b"new")
        self.source.denied = {"versions"}
        self.assertEqual(self.imported(failed=[": older versions and locks"])["unchanged"], 2)
        self.source.denied = set()
        self.imported("--delete")
        self.assertEqual((self.keys(), self.get("a")["Body"].read()), (["a", "a", "b"], b"new"))

    def test_a_weaker_key_undoes_no_versions_tags_or_locks(self):
        held = Version("a", id="v1", headers={"x-amz-object-lock-legal-hold": "ON"},
                       settings={"tagging": "<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>"})
        lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
        self.serve(Aws, versioned([held], **{"object-lock": lock}))
        self.source.denied = {"object-lock"}
        self.assertEqual(self.imported(failed=[": locks"])["copied"], 1)
        self.source.denied = set()
        self.imported()
        for denied, failed in [("versioning", ""), ("object-lock", ""), ("tagging", ": tags of objects")]:
            self.source.denied = {denied}
            self.imported("--delete", "--overwrite", failed=[failed, ": tags"] if failed else [failed])
            got = self.get("a")
            self.assertEqual((self.keys(), got["TagCount"], got["ObjectLockLegalHoldStatus"]), (["a"], 1, "ON"))

    def test_each_acl_that_gives_others_access_is_reported(self):
        def acl(owner, *grantees):
            grants = "".join(
                f'<Grant><Grantee xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:type="Group">{grantee}</Grantee>'
                "<Permission>READ</Permission></Grant>" for grantee in (element("ID", owner), *grantees))
            return {"acl": f"<AccessControlPolicy><Owner><ID>{owner}</ID></Owner><AccessControlList>{grants}</AccessControlList></AccessControlPolicy>"}

        everybody = element("URI", "http://acs.amazonaws.com/groups/global/AllUsers")
        bucket = Bucket([Version("private", settings=acl("shop")), Version("delivered", settings=acl("guest", element("ID", "shop"))),
                         Version("public", settings=acl("shop", everybody)), Version("shared", settings=acl("shop", element("ID", "anna")))],
                        acl("shop", everybody))
        self.serve(Aws, bucket)
        for arguments in (["--dry-run"], [], []):
            result = self.imported(*arguments, failed=["/public: ACL", "/shared: ACL", ": ACL"])
            self.assertIn("READ to AllUsers", result["failed"][0]["reason"])
        self.assertEqual(len(self.keys()), 4)
        self.assertEqual(imports.send("GET", f"{self.site.endpoint}/{self.name}/public")[0], 403)

        bucket.versions = [Version(f"more/{number}", settings=acl("shop", everybody)) for number in range(30)]
        result = json.loads(subprocess.run(**imports.command(self.site, self.source.url), timeout=120).stdout)
        self.assertEqual((result["dropped_acls"], len(result["failed"])), (30, 22))

        bucket.settings["ownershipControls"] = element("ObjectOwnership", "BucketOwnerEnforced")
        self.source.requests.clear()
        self.imported()
        self.assertEqual([one for one in self.source.requests if "acl" in one.query], [])

    def test_a_folder_that_was_renamed_at_minfs_is_not_copied_again(self):
        for bucket in (Bucket([Version("in/a")]), versioned([Version("in/a", id="v1")])):
            self.serve(Aws, bucket)
            self.imported()
            self.site.minfs("mv", f"/{self.name}/in", f"/{self.name}/kept")
            bucket.versions.append(Version("new"))
            self.assertIn("renamed", self.imported("--delete", failed=["/in/a"])["failed"][0]["reason"])
            self.assertEqual(self.keys(), ["kept/a", "new"])
            self.imported("--overwrite")
            self.imported()
            self.assertEqual(self.keys(), ["in/a", "kept/a", "new"])

    def test_a_web_identity_token_goes_only_to_the_endpoint_that_is_named(self):
        class WithSts(Aws):
            def answer(self, request):
                if request.method != "POST":
                    return super().answer(request) if "=OF-STS/" in request.headers["Authorization"] else vendors.error(403, "InvalidAccessKeyId")
                keys = {"AccessKeyId": "OF-STS", "SecretAccessKey": "s", "SessionToken": "t", "Expiration": "2999-01-01T00:00:00Z"}
                text = "".join(element(*one) for one in keys.items())
                return 200, {}, f"<R><AssumeRoleWithWebIdentityResult><Credentials>{text}</Credentials></AssumeRoleWithWebIdentityResult></R>"

        def run(*arguments, **endpoints):
            self.source.requests.clear()
            pod = {"HOME": servers.local_tree({}), "AWS_WEB_IDENTITY_TOKEN_FILE": saved("of-the-pod"), "AWS_ROLE_ARN": "arn:aws:iam::0:role/a"}
            done = subprocess.run([servers.PROGRAMS / "minfs", *self.site.options, *arguments], env=pod | endpoints,
                                  capture_output=True, text=True, timeout=120)
            return done, [one.query["WebIdentityToken"] for one in self.source.requests if one.method == "POST"]

        self.serve(WithSts, Bucket([Version("a")]))
        for arguments in (["import", self.source.url], ["backup", "list", f"s3://{self.name}/site"]):
            done, tokens = run(*arguments, AWS_ENDPOINT_URL=self.source.url)
            self.assertEqual(set(tokens), {"of-the-pod"}, done)
            self.assertIn("=OF-STS/", self.source.requests[-1].headers["Authorization"])
            done, _ = run(*arguments, AWS_ENDPOINT_URL_S3=self.source.url)
            self.assertIn("set AWS_ENDPOINT_URL_STS", done.stderr)
            self.assertEqual(self.source.requests, [])
        self.assertEqual(self.keys(), ["a"])
