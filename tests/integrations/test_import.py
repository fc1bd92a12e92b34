"""`minfs import`, with another MinFS as the source. leaving_minio.py runs the same tests with a real MinIO."""

import json
import subprocess
import unittest

import imports
from sites import Server, own_host, servers


class FromMinfs(imports.ImportCases, unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        source = Server()
        cls.old, cls.url = source.s3, source.endpoint

    def test_mistakes_are_named(self):
        for arguments, code, said in [
            ([f"{self.url}/bucket"], 2, "Name its buckets after it"),
            ([f"http://{own_host()}:1"], 6, "Connection refused"),
            ([self.url, "missing"], 1, "NoSuchBucket"),
            ([self.url, "--iam", __file__], 2, "mc admin cluster iam export"),
        ]:
            done = subprocess.run(**imports.command(self.site, *arguments), timeout=60)
            self.assertEqual(done.returncode, code, done)
            self.assertIn(said, done.stdout + done.stderr)

    def test_a_self_signed_certificate_is_trusted_only_if_it_is_named(self):
        host, top = own_host(), servers.local_tree({})
        for name in ("own", "other"):
            new = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={host} -keyout {name}.key -out {name}"
            subprocess.run(new.split(), cwd=top, check=True, capture_output=True)
        source = Server("--bucket", "vault", "--https-cert", top / "own", "--https-key", top / "own.key", host=host)
        self.site.put("/to-back-up", b"x" * (1 << 20))
        importing = imports.command(self.site, f"https://{host}:9000", "vault", "--dry-run")
        backing_up = importing | {"args": [*importing["args"][:-4], "backup", "create", "--with-content", "s3://vault/site"]}
        for name in ("own", "other"):
            importing["env"] |= {"AWS_CA_BUNDLE": str(top / name), "AWS_ENDPOINT_URL": f"https://{host}:9000"}
            for command in (importing, backing_up):
                done = subprocess.run(**command, timeout=60)
                self.assertEqual(done.returncode == 0, name == "own", done)
        del importing["env"]["AWS_CA_BUNDLE"]
        self.assertIn("AWS_CA_BUNDLE", subprocess.run(**importing, timeout=60).stdout)
        self.assertIn("only HTTPS", subprocess.run(**imports.command(self.site, f"http://{host}:9000"), timeout=60).stdout)
        source.put("/vault/shared", "text")
        (top / "key").write_text("id secret")
        self.assertRegex(source.minfs("share", "--key-file", top / "key", "--endpoint", host, "/vault/shared"), b"^https://")

    def test_a_certificate_without_extensions_and_host_is_served_and_needs_insecure(self):
        host, top = own_host(), servers.local_tree({})
        for step in ("req -new -newkey rsa:2048 -nodes -subj /O=Shop -keyout key -out csr", "x509 -req -in csr -signkey key -out own"):
            subprocess.run(["openssl", *step.split()], cwd=top, check=True, capture_output=True)
        Server("--bucket", "unverified", "--https-cert", top / "own", "--https-key", top / "key", host=host)
        self.assertIn("--insecure", subprocess.run(**imports.command(self.site, f"https://{host}:9000"), timeout=60).stdout)
        self.imported("--insecure", url=f"https://{host}:9000")
        self.site.s3.head_bucket(Bucket="unverified")

    def test_a_deleted_object_goes_although_its_name_has_become_a_folder(self):
        source = Server(MINFS_BUCKETS="turned")
        for number in range(20):
            source.s3.put_object(Bucket="turned", Key=f"{number}", Body=b"old")
        self.imported(url=source.endpoint)
        for number in range(20):
            source.s3.delete_object(Bucket="turned", Key=f"{number}")
            source.s3.put_object(Bucket="turned", Key=f"{number}/sub", Body=b"new")
        self.imported("--delete", url=source.endpoint)
        self.assertEqual(imports.described(self.site.s3, "turned"), imports.described(source.s3, "turned"))

    def test_a_deleted_bucket_is_reported(self):
        source = Server(MINFS_BUCKETS="gone")
        self.imported(url=source.endpoint)
        source.s3.delete_bucket(Bucket="gone")
        self.assertEqual(self.imported(url=source.endpoint, failures=1)["failed"][0]["what"], "the deletion of gone")

    def test_the_policy_of_the_source_opens_no_object_that_was_here_before(self):
        for comes_later in (False, True):
            bucket = self.bucket()
            self.new.create_bucket(Bucket=bucket)
            self.new.put_object(Bucket=bucket, Key="own")
            if comes_later:
                self.imported(bucket)
            statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/*"}
            self.old.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
            self.imported(bucket, failures=1)
            self.assertIn(b"is private", self.site.minfs("public", f"/{bucket}"))

    def test_an_import_from_the_cluster_itself_copies_nothing(self):
        bucket = self.bucket(versioning=True)
        self.old.put_object(Bucket=bucket, Key="a")
        self.old.delete_object(Bucket=bucket, Key="a")
        self.imported(bucket)
        self.assertEqual(self.imported(bucket, "--delete", url=self.site.endpoint)["unchanged"], 2)
        self.assert_same(bucket)

    def test_a_key_is_not_mistaken_for_another(self):
        bucket = self.bucket()
        for key in ("a", "a/b", "a//c", "/d", "x/../a"):
            self.old.put_object(Bucket=bucket, Key=key, Body=key)
        self.assertEqual(self.imported(bucket, failures=1)["failed"][0]["what"], f"{bucket}/x/../a")
        self.assertEqual(imports.described(self.new, bucket), imports.described(self.old, bucket)[:-1])
