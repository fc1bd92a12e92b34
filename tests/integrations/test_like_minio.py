"""What applications and Compose files that were written for MinIO rely on."""

import json
import re
import subprocess
import unittest

from botocore import auth
from imports import listed, send, send_signed, signed
from sites import NUMBERS, Server, client, code_of, saved, servers


class LikeMinio(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = Server(MINIO_DOMAIN="example.com")
        cls.s3, cls.url = cls.site.s3, cls.site.endpoint

    def bucket(self, **settings):
        name = f"bucket-{next(NUMBERS)}"
        self.site.minfs("apply", saved({"buckets": {name: settings}}))
        self.s3.put_object(Bucket=name, Key="a b", Body=b"x", ACL="public-read", Tagging="k=v", Metadata={"colour": "red"})
        return name, f"{self.url}/{name}"

    def test_only_a_bucket_with_the_setting_behaves_as_in_minio(self):
        for like_minio, statuses in [(True, [403, 200, 200]), (False, [200, 403, 404])]:
            bucket, url = self.bucket(like_minio=like_minio)
            preflight = {"Origin": "http://localhost:3000", "Access-Control-Request-Method": "PUT"}
            answers = [send("GET", f"{url}/a%20b"), send("OPTIONS", f"{url}/a", preflight), send_signed("GET", f"{url}//a%20b")]
            self.assertEqual([answer[0] for answer in answers], statuses)
            self.assertEqual(b"is private" in self.site.minfs("public", f"/{bucket}"), like_minio)
            self.assertEqual(b"ignore_acls" in self.site.minfs("stat", f"/{bucket}"), like_minio)
            self.s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "/a b"}]})
            self.assertEqual(listed(self.s3, bucket) == [], like_minio)

    def test_a_slash_does_not_get_around_a_policy_that_applies_only_to_strangers(self):
        bucket, url = self.bucket(like_minio=True)
        statements = [{"Effect": effect, "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/{key}"}
                      for effect, key in [("Allow", "*"), ("Deny", "a*")]]
        self.s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))
        self.assertEqual([ask("GET", f"{url}//a%20b")[0] for ask in (send, send_signed)], [403, 200])

    def test_any_region_works_but_only_with_the_right_signature(self):
        _, url = self.bucket()
        for signer in (auth.S3SigV4Auth, auth.S3SigV4QueryAuth, auth.SigV4Auth):
            for region in ("EU", "home_lab"):
                how = {"region": region, "signer": signer}
                self.assertEqual(send_signed("PUT", f"{url}/new", **how)[0], 200)
                self.assertEqual(send_signed("PUT", f"{url}/new", key=(servers.KEY[0], "wrong"), **how)[0], 403)
        request = signed("PUT", f"{url}/new", region="EU")
        self.assertEqual(send("PUT", f"{url}/other", request.headers)[0], 403)
        del request.headers["X-Amz-Content-SHA256"]
        self.assertEqual(send("PUT", request.url, request.headers, b"forged")[0], 400)

    def test_spellings_of_other_clients(self):
        bucket, url = self.bucket()
        self.assertEqual(send_signed("PUT", f"{url}/copy", {"x-amz-copy-source": f"{bucket}/a+b"})[0], 200)
        self.assertEqual(send_signed("GET", f"{url}/copy", {"If-Unmodified-Since": "Mon, 2 Jan 2023 10:00:00 GMT"})[0], 412)
        self.assertEqual(send_signed("PUT", f"{url}/c?response-content-type=a", signer=auth.S3SigV4QueryAuth)[0], 200)
        metadata = {"subject": "=?iso-8859-1?Q?Gr=FC=DFe?="}
        self.s3.put_object(Bucket=bucket, Key="mail", Metadata=metadata)
        self.assertEqual(self.s3.head_object(Bucket=bucket, Key="mail")["Metadata"], metadata)

    def test_an_extension_works_or_is_refused_by_name(self):
        bucket, url = self.bucket()
        for method, name in [("DELETE", "x-minio-force-delete"), ("PUT", "x-amz-meta-snowball-auto-extract"), ("GET", "x-minio-extract")]:
            status, _, body = send_signed(method, f"{url}/a%20b", {name: "true"})
            self.assertTrue(status == 501 and name.encode() in body, body)
        self.s3.put_bucket_acl(Bucket=bucket, ACL="public-read")
        for listing in (f"{url}?list-type=2&metadata=true", f"{url}?metadata=true&versions="):
            self.assertIn(b"red</X-Amz-Meta-Colour></UserMetadata><UserTags>k=v<", send_signed("GET", listing)[2])
            status, _, body = send("GET", listing)
            self.assertTrue(status == 200 and b"k=v" not in body, body)
        self.assertIn(b"minfs user", send_signed("PUT", f"{self.url}/minio/admin/v3/add-user")[2])
        self.assertEqual({send("GET", f"{self.url}/minio/health/{name}")[0] for name in ("live", "ready", "cluster")}, {200})

    def test_versions_and_delete_markers_are_listed_in_one_order(self):
        bucket, url = self.bucket()
        self.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        steps = [self.s3.put_object, self.s3.delete_object, self.s3.put_object, self.s3.delete_object]
        made = [step(Bucket=bucket, Key=key)["VersionId"] for key in ("k2", "k1") for step in steps]
        for query in ("prefix=k&versions=", "metadata=true&prefix=k&versions="):
            self.assertEqual(re.findall("<VersionId>(.*?)<", send_signed("GET", f"{url}?{query}")[2].decode()), made[::-1])

    def test_a_folder_with_a_public_file_is_public_in_part(self):
        s3 = self.site.s3
        s3.create_bucket(Bucket="partly", ObjectOwnership="ObjectWriter")
        s3.put_object(Bucket="partly", Key="d/a.jpg", ACL="public-read")
        self.assertEqual(self.site.json("public", "/partly/d")["in_part"], "the ACL of d/a.jpg")
        statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::partly/*.jpg"}
        self.site.minfs("apply", saved({"buckets": {"partly": {"policy": {"Version": "2012-10-17", "Statement": [statement]}}}}))
        self.assertIn("partly/*.jpg", self.site.json("public", "/partly/d")["in_part"])

    def test_keys_that_minio_accepts_work(self):
        key = ("Shop-user@x.y+1", "a wéak 1")
        users = {"shop": {"grants": {"/": "read"}, "keys": {key[0]: {"secret_file": "secret"}}}}
        file = saved({"users": users}, secret=key[1])
        self.assertIn(b"weak", self.site.minfs("apply", file))
        self.assertIn(b"nothing to change", self.site.minfs("apply", file))
        self.assertIsNone(code_of(client("s3", self.url, key).list_buckets))

    def test_a_user_can_be_limited_to_actions_and_sees_no_history(self):
        bucket, url = self.bucket(like_minio=True)
        other, other_url = self.bucket()
        key = self.site.add_user("limited", f"write /{bucket}", f"read /{other}")
        reader = self.site.add_user("unlimited", "read /")
        self.site.minfs("ln", "-s", f"/{bucket}/a b", f"/{other}/link")
        for actions, status, behind_link in [(["PutObject", "s3:ListBucketVersions"], 403, 403), (["*"], 204, 200)]:
            self.site.minfs("apply", saved({"users": {"limited": {"s3_actions": {bucket: actions}}}}))
            servers.until("the list applies", lambda status=status: send_signed("DELETE", f"{url}/a%20b?tagging=", key=key)[0] == status)
            self.assertEqual(send_signed("PUT", f"{url}/a%20b", {"x-amz-tagging": "a=b"}, b"new", key=key)[0], 200)
            self.assertEqual(send_signed("GET", f"{url}?versions=", key=key)[2].count(b"<Version>"), 1)
            self.assertEqual(send_signed("GET", f"{other_url}/link", key=key)[0], behind_link)
            self.assertEqual(send_signed("GET", f"{other_url}/link", key=reader)[0], 200)
            self.assertEqual(b"s3_actions" in send_signed("DELETE", url, key=key)[2], status == 403)

    def test_a_limit_is_in_force_before_a_wider_grant_and_binds_an_administrator(self):
        bucket, url = self.bucket()
        key = self.site.add_user("rising", f"read /{bucket}")
        self.site.s3.put_object(Bucket=bucket, Key="k", Tagging="a=b")
        self.assertEqual(send_signed("GET", f"{url}/k", key=key)[0], 200)
        user = {"grants": {f"/{bucket}": "administer"}, "s3_actions": {bucket: ["GetObject", "PutObject"]}}
        self.site.minfs("apply", saved({"users": {"rising": user}}))
        self.assertEqual([send_signed("DELETE", url + rest, key=key)[0] for rest in ("/k", "?policy=")], [403, 403])
        self.assertEqual(send_signed("PUT", f"{url}/copy", {"x-amz-copy-source": f"{bucket}/k"}, key=key)[0], 200)
        user = {"grants": {f"/{bucket}": "read"}, "s3_actions": {bucket: ["GetObject", "ListBucket"]}}
        policy = {"Statement": [{"Effect": "Deny", "Principal": "*", "Action": "s3:ListBucket", "Resource": f"arn:aws:s3:::{bucket}"}]}
        said = self.site.minfs("apply", saved({"users": {"rising": user}, "buckets": {bucket: {"policy": policy}}}))
        self.assertEqual(send_signed("GET", url, key=key)[0], 403)
        self.assertRegex(said, b"(?s)grant read.*narrow.*policy.*widen")

    def test_tags_that_s3_refuses_stay_hidden_in_other_doors(self):
        for name in ("by-list", "by-policy"):
            key = self.site.add_user(name, f"write /{name}", f"write /{name}-own")
            deny = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObjectTagging", "Resource": f"arn:aws:s3:::{name}/*"}
            setup = {"buckets": {name: {}, f"{name}-own": {}}}
            if name == "by-policy":
                setup["buckets"][name]["policy"] = {"Statement": [deny]}
            else:
                setup["users"] = {name: {"s3_actions": {name: ["GetObject", "ListBucket", "PutObject", "DeleteObject"]}}}
            self.site.minfs("apply", saved(setup))
            self.s3.put_object(Bucket=name, Key="d/k", Body=b"x", Tagging="salary=high", Metadata={"colour": "red"})
            environment = servers.ENVIRONMENT | {"MINFS_TOKEN": self.site.minfs("user", "token", name).decode().strip()}

            def run(*arguments, environment=environment):
                command = [servers.PROGRAMS / "minfs", *self.site.options, *arguments]
                return subprocess.run(command, env=environment, capture_output=True, check=False)

            path = f"/{name}/d/k"
            self.assertIn(b"salary", self.site.minfs("stat", path))
            self.assertIn(b"colour", run("stat", path).stdout)
            for command in (("stat", path), ("ls", "-l", f"/{name}/d"), ("log", path), ("find", f"/{name}")):
                done = run("--json", *command)
                self.assertTrue(done.returncode == 0 and b"salary" not in done.stdout, done)
            for command in (("cp", f"minfs:{path}", f"minfs:/{name}-own/k"), ("mv", path, f"/{name}-own/k"), ("mv", f"/{name}/d", f"/{name}-own/d")):
                self.assertIn(b"GetObjectTagging", run(*command).stderr, command)
            own = client("s3", self.url, key)
            refusal = code_of(own.copy_object, Bucket=f"{name}-own", Key="k", CopySource=f"{name}/d/k")
            self.assertEqual(refusal, "AccessDenied" if name == "by-policy" else None)
            self.assertNotIn(b"salary", self.site.attempt("stat", f"/{name}-own/k").stdout)
            self.assertEqual([run("mv", path, f"{path}2").returncode, run("cat", f"{path}2").stdout], [0, b"x"])
            self.assertIn(b"salary", self.site.minfs("stat", f"{path}2"))

    def test_a_rename_obeys_the_policy_about_tags_at_both_keys(self):
        bucket, _ = self.bucket()
        own = client("s3", self.url, self.site.add_user("renamer", f"write /{bucket}"))
        deny = {"Effect": "Deny", "Principal": {"AWS": "renamer"}}
        statements = [
            deny | {"Action": "s3:GetObjectTagging", "Resource": f"arn:aws:s3:::{bucket}/hidden"},
            deny | {"Action": "s3:PutObject", "Resource": f"arn:aws:s3:::{bucket}/untagged",
                    "Condition": {"StringEquals": {"s3:RequestObjectTag/k": "v"}}},
        ]
        self.s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": statements}))
        for key in ("hidden", "open"):
            self.s3.put_object(Bucket=bucket, Key=key, Tagging="k=v")
        renames = [("hidden", "other"), ("open", "untagged"), ("open", "other")]
        codes = [code_of(own.rename_object, Bucket=bucket, Key=new, RenameSource=old) for old, new in renames]
        self.assertEqual(codes, ["AccessDenied", "AccessDenied", None])

    def test_a_limit_of_actions_outlasts_its_bucket_but_not_its_user(self):
        key = self.site.add_user("uploader", "write /later")
        limit = {"users": {"uploader": {"s3_actions": {"later": ["PutObject"]}}}}
        warning = b"name the bucket later, which does not exist"
        self.assertEqual(self.site.json("apply", "-n", saved(limit | {"buckets": {"later": {}}}))["warnings"], [])
        self.assertIn(warning, self.site.attempt("apply", saved(limit)).stderr)
        self.assertIn(b"s3_actions in later: [PutObject]", self.site.minfs("user", "show", "uploader"))
        for old_name in ["/first", "/second"]:
            self.site.minfs("mkdir", "/later")
            servers.until("the bucket exists", lambda: send_signed("PUT", f"{self.url}/later/k", {}, b"1", key=key)[0] == 200)
            self.assertEqual(send_signed("GET", f"{self.url}/later/k", key=key)[0], 403)
            self.site.minfs("mv", "/later", old_name)
        self.site.minfs("user", "delete", "uploader")
        self.site.add_user("uploader")
        self.assertNotIn(b"s3_actions", self.site.minfs("user", "show", "uploader"))

    def test_variables_and_data_of_minio_are_named(self):
        self.assertIn("MINIO_DOMAIN has no effect: use --domain", (servers.WORK / "servers.log").read_text())
        data = servers.local_tree({".minio.sys/": ""})
        done = subprocess.run([servers.PROGRAMS / "minfs", "minio", "server", data], capture_output=True, text=True, timeout=60)
        self.assertIn("minfs import", done.stderr)
        self.assertEqual(list(servers.read_tree(data)), [".minio.sys"])
        # Release 0.6.0 has made sites in such directories.
        site = Server()
        self.addCleanup(site.kill)
        site.kill()
        (site.data / ".minio.sys").mkdir()
        site.start()

    def test_lifecycle_rules_keep_the_newest_versions_or_expire_all(self):
        site = Server()
        self.addCleanup(site.kill)
        site.minfs("apply", saved({"buckets": {"rules": {"versioning": True}}}))
        for key in ["all", "all-young", "newest"] * 4:
            site.s3.put_object(Bucket="rules", Key=key, Body=key)
        expire_all = "<Expiration><Days>{}</Days><ExpiredObjectAllVersions>true</ExpiredObjectAllVersions></Expiration>"
        rules = [
            "<Filter><ObjectSizeLessThan>4</ObjectSizeLessThan></Filter>" + expire_all.format(5),
            "<Prefix>all-</Prefix>" + expire_all.format(50),
            "<Prefix>n</Prefix><NoncurrentVersionExpiration><NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration>",
        ]
        url, writer = f"{site.endpoint}/rules?lifecycle=", site.add_user("writer", "write /rules")
        for some, key, status in [(rules[:1], writer, 403), (rules[2:], writer, 403), (rules, site.key, 200)]:
            body = "".join(f"<Rule><Status>Enabled</Status>{rule}</Rule>" for rule in some)
            body = f"<LifecycleConfiguration>{body}</LifecycleConfiguration>".encode()
            self.assertEqual(send_signed("PUT", url, body=body, key=key)[0], status)
        self.assertIn(expire_all.format(50).encode(), send_signed("GET", url)[2])
        # Ten days later, only an unsigned request is on time.
        site.s3.put_bucket_acl(Bucket="rules", ACL="public-read")
        site.environment = {"LD_PRELOAD": "/usr/$LIB/faketime/libfaketimeMT.so.1", "FAKETIME": "+10d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        for name in ("/a", "/b"):
            site.kill()
            site.start()
            site.minfs("touch", name)

        def keys():
            found = client("s3", site.endpoint).list_object_versions(Bucket="rules")
            return [one["Key"] for one in found["Versions"] + found.get("DeleteMarkers", [])]

        servers.until("the rules are applied", lambda: keys() == ["all-young"] * 4 + ["newest"] * 3)
