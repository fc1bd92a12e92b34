"""A bucket policy and an ACL give no more through `minfs`, a mount or a restore than through S3."""

import contextlib
import json
import os
import unittest
from unittest import mock

import sites
from sites import servers


def denial(action, keys, **more):
    return {"Effect": "Deny", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::files{keys}"} | more


class Doors(unittest.TestCase):
    def start(self, *options):
        site = sites.Server(*options)
        self.addCleanup(site.kill)
        return site

    def setUp(self):
        self.site = self.start("--bucket", "files")
        self.s3 = self.site.s3
        self.site.add_user("anna", "write /files")
        self.token = self.site.minfs("user", "token", "anna").decode().strip()

    def as_anna(self):
        return mock.patch.dict(servers.ENVIRONMENT, MINFS_TOKEN=self.token)

    def set_policy(self, *statements):
        self.s3.put_bucket_policy(Bucket="files", Policy=json.dumps({"Version": "2012-10-17", "Statement": statements}))

    def is_public(self, key, bucket="files", site=None):
        stranger = sites.client("s3", (site or self.site).endpoint)
        return sites.code_of(stranger.get_object, Bucket=bucket, Key=key) is None

    def test_a_deny_binds_the_command_and_a_running_mount(self):
        self.site.fill("/files", {"secret/a": "secret", "kept/a": "kept", "open/a": "open"})
        self.s3.put_object(Bucket="files", Key="secret/tagged", Body=b"secret", Metadata={"word": "hidden"})
        with self.as_anna():
            top = sites.mount(self, self.site) / "files"
        self.assertEqual((top / "secret/a").read_text(), "secret")
        (top / "kept/queued").write_text("queued")
        self.set_policy(denial("s3:GetObject", "/secret/*"), denial("s3:DeleteObject", "/kept/*"))

        with self.as_anna():
            for command in (["cat", "/files/secret/a"], ["rm", "-r", "/files/kept"], ["mv", "/files/secret", "/files/other"]):
                self.assertIn(b"the policy of the bucket /files denies", self.site.attempt(*command).stderr, command)
            self.assertNotIn(b"hidden", self.site.minfs("--json", "ls", "/files/secret"))
        self.assertRaises(PermissionError, (top / "secret/a").read_text)
        self.assertRaises(PermissionError, (top / "kept/queued").unlink)
        (top / "kept/new").write_text("new")
        (top / "open/a").unlink()
        self.assertEqual(sorted(os.listdir(top / "kept")), ["a", "new", "queued"])
        self.assertEqual(self.site.minfs("cat", "/files/secret/a"), b"secret")

    def test_a_personal_mount_refuses_to_overwrite_what_it_may_not_read(self):
        self.site.fill("/files", {"secret/a": "secret"})
        self.set_policy(denial("s3:GetObject", "/secret/*"))
        with self.as_anna():
            top = sites.mount(self, self.site, "-o", "personal") / "files"
        self.assertRaises(PermissionError, (top / "secret/a").write_text, "other")

    def test_the_common_policies_leave_mounts_alone(self):
        self.site.add_user("bert")
        self.set_policy(
            denial("s3:*", "*", Condition={"Bool": {"aws:SecureTransport": "false"}}),
            denial("s3:PutObject", "/*", Condition={"Null": {"s3:x-amz-server-side-encryption": "true"}}),
            denial(["s3:PutBucketPolicy", "s3:PutObjectAcl"], "*"),
            denial("s3:*", "*", Principal={"AWS": "bert"}),
        )
        with self.as_anna():
            top = sites.mount(self, self.site) / "files"
        (top / "a").write_text("text")
        (top / "a").rename(top / "b")
        self.assertEqual((top / "b").read_text(), "text")
        (top / "b").unlink()

    def test_a_folder_that_a_writer_restores_is_private(self):
        for restorer, expected in ((contextlib.nullcontext, True), (self.as_anna, False)):
            self.s3.put_object(Bucket="files", Key="a/b/c", Body=b"text", ACL="public-read")
            self.site.minfs("rm", "-r", "/files/a")
            with restorer():
                self.site.minfs("restore", "/files/a")
            self.assertEqual(self.is_public("a/b/c"), expected)
        self.s3.put_object_acl(Bucket="files", Key="a/b/c", ACL="public-read")
        self.assertTrue(self.is_public("a/b/c"))

    def test_a_new_bucket_is_private_at_a_path_that_was_public(self):
        for ending in (["rm", "-r", "/site"], ["mv", "/site", "/former"]):
            self.site.fill("/site", {"a": "old"})
            self.site.minfs("public", "--on", "/site")
            self.site.fill("/staging", {"a": "new"})
            servers.until("the gateway knows the policy", lambda: self.is_public("a", "site"))
            self.site.minfs(*ending)
            self.site.minfs("mv", "/staging", "/site")
            self.assertFalse(self.is_public("a", "site"), ending)

    def test_an_older_backup_does_not_open_what_was_closed_or_deleted(self):
        place = servers.local_tree({})
        self.s3.put_object(Bucket="files", Key="a", Body=b"text", ACL="public-read")
        for bucket in ("gone", "renamed"):
            self.s3.create_bucket(Bucket=bucket)
            self.s3.put_object(Bucket=bucket, Key="a", Body=b"text")
            self.site.minfs("public", "--on", f"/{bucket}")
        self.site.add_user("bert")
        key = self.site.add_key("bert")
        self.s3.create_bucket(Bucket="his")
        self.s3.put_object(Bucket="his", Key="a", Body=b"text", GrantRead='id="bert"')
        sites.client("s3", self.site.endpoint, key).get_object(Bucket="his", Key="a")
        self.s3.put_bucket_acl(Bucket="gone", GrantRead='id="bert"')
        self.s3.create_bucket(Bucket="tagged")
        self.s3.put_object(Bucket="tagged", Key="a", Body=b"text", Tagging="public=yes")
        by_tag = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::tagged/*",
                  "Condition": {"StringEquals": {"s3:ExistingObjectTag/public": "yes"}}}
        self.s3.put_bucket_policy(Bucket="tagged", Policy=json.dumps({"Statement": [by_tag]}))
        self.assertTrue(self.is_public("a", "tagged"))
        older = self.site.json("backup", "create", place)["name"]
        self.s3.delete_object_tagging(Bucket="tagged", Key="a")
        self.s3.put_object_acl(Bucket="his", Key="a", ACL="private")
        self.s3.put_object_acl(Bucket="files", Key="a", ACL="private")
        self.site.minfs("rm", "-r", "/gone")
        self.site.minfs("mv", "/renamed", "/other")
        self.site.minfs("backup", "create", place)

        restored = self.start("--restore", place / older)
        self.assertEqual([self.is_public("a", bucket, restored) for bucket in ("files", "gone", "renamed", "tagged")], [False] * 4)
        bert = sites.client("s3", restored.endpoint, restored.add_key("bert"))
        self.assertEqual(sites.code_of(bert.get_object, Bucket="his", Key="a"), "AccessDenied")
        self.assertEqual(sites.code_of(bert.list_objects_v2, Bucket="gone"), "AccessDenied")
        restored.s3.put_public_access_block(Bucket="files", PublicAccessBlockConfiguration={"BlockPublicAcls": True})
        self.assertTrue(self.is_public("a", site=restored))

    def test_an_unencrypted_backup_does_not_pass_for_an_encrypted_one(self):
        place, key = servers.local_tree({}), servers.local_tree({"key": "correct horse"}) / "key"
        self.site.put("/files/a", "text")
        self.site.minfs("backup", "create", place)
        done = self.site.attempt("backup", "extract", "--key-file", key, place, "/files", servers.local_tree({}) / "a")
        self.assertEqual((done.returncode, b"is not encrypted" in done.stderr), (0, True), done)
