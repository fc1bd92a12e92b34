"""A move, a rename or a lower replication factor neither opens an object nor gets around its lock."""

import errno
import json
import os
import subprocess
import unittest

import sites
from sites import servers


class Moves(unittest.TestCase):
    def setUp(self):
        self.site = sites.Server("--bucket", "files")
        self.addCleanup(self.site.kill)
        self.s3, self.stranger = self.site.s3, sites.client("s3", self.site.endpoint)

    def create_vault(self):
        self.s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
        rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
        self.s3.put_object_lock_configuration(Bucket="vault", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule})

    def is_public(self, key):
        return sites.code_of(self.stranger.get_object, Bucket="files", Key=key) is None

    def test_an_acl_does_not_return_with_its_folder_or_its_bucket(self):
        for folder in ("/files/a/b", "/files/a", "/files"):
            self.s3.put_object(Bucket="files", Key="a/b/c", Body=b"text", ACL="public-read")
            self.assertTrue(self.is_public("a/b/c"), folder)
            self.site.minfs("mv", folder, f"{folder}-away")
            self.site.minfs("mv", f"{folder}-away", folder)
            self.assertFalse(self.is_public("a/b/c"), folder)
            self.assertNotIn("AllUsers", str(self.s3.get_object_acl(Bucket="files", Key="a/b/c")["Grants"]))
        self.s3.put_object_acl(Bucket="files", Key="a/b/c", ACL="public-read")
        self.assertTrue(self.is_public("a/b/c"))

    def test_files_enter_a_bucket_only_with_its_default_retention(self):
        self.create_vault()
        self.site.fill("/files", {"folder/a": "text", "single": "text"})
        refused = self.site.attempt("mv", "/files/folder", "/vault/folder")
        self.assertIn(b"no default retention", refused.stderr)
        top = sites.mount(self, self.site)
        with self.assertRaises(OSError) as caught:
            os.rename(top / "files/folder", top / "vault/folder")
        self.assertEqual(caught.exception.errno, errno.EXDEV)
        # `mv` copies when it gets that error.
        subprocess.run(["mv", top / "files/folder", top / "files/single", top / "vault"], check=True)
        for key in ("folder/a", "single"):
            self.assertEqual(self.s3.head_object(Bucket="vault", Key=key)["ObjectLockMode"], "COMPLIANCE", key)

    def test_a_locked_version_keeps_its_replicas(self):
        servers.end_with(self)
        site = servers.Cluster()
        s3 = sites.Gateway(site).client("s3", site.key)
        s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
        held = s3.put_object(Bucket="vault", Key="a", Body=os.urandom(200_000), ObjectLockLegalHoldStatus="ON")

        def check_refused(path):
            self.assertIn(b"a retention or a legal hold", site.attempt("replicas", "--set", "1", path).stderr, path)

        check_refused("/vault/a")
        # A copy shares the blocks, also when the locked version is noncurrent.
        site.minfs("cp", "minfs:/vault/a", "minfs:/copy")
        s3.delete_object(Bucket="vault", Key="a")
        check_refused("/copy")
        site.minfs("rm", "/copy")
        check_refused("/")
        s3.put_object_legal_hold(Bucket="vault", Key="a", VersionId=held["VersionId"], LegalHold={"Status": "OFF"})
        site.minfs("replicas", "--set", "1", "/")

    def test_a_hard_link_brings_no_acl_back(self):
        top = sites.mount(self, self.site) / "files"
        for key in ("a/linked-later", "linked", "deleted"):
            self.s3.put_object(Bucket="files", Key=key, Body=b"text", ACL="public-read")
        os.link(top / "linked", top / "second")
        os.rename(top / "second", top / "third")
        self.assertTrue(self.is_public("linked"))
        os.link(top / "deleted", top / "kept")
        os.remove(top / "deleted")
        os.link(top / "kept", top / "deleted")
        for source, target in (("linked", "away"), ("away", "linked"), ("a", "b")):
            os.rename(top / source, top / target)
        subprocess.run(["cp", "-al", top / "b", top / "a"], check=True)
        self.assertEqual([self.is_public(key) for key in ("a/linked-later", "linked", "deleted")], [False] * 3)

    def test_the_acl_of_a_bucket_does_not_outlive_the_policy_that_limits_it(self):
        denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::files"}
        self.s3.put_bucket_acl(Bucket="files", ACL="public-read")
        self.s3.put_bucket_policy(Bucket="files", Policy=json.dumps({"Version": "2012-10-17", "Statement": [denial]}))
        self.site.minfs("mv", "/files", "/renamed")
        self.assertEqual(sites.code_of(self.stranger.list_objects_v2, Bucket="renamed"), "AccessDenied")

    def test_a_new_user_inherits_nothing_from_a_deleted_one(self):
        self.site.minfs("user", "add", "carl")
        allowed = {"Effect": "Allow", "Principal": {"AWS": "carl"}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::files/pay"}
        self.s3.put_bucket_policy(Bucket="files", Policy=json.dumps({"Version": "2012-10-17", "Statement": [allowed]}))
        self.s3.put_object(Bucket="files", Key="shared", Body=b"text", GrantRead="id=carl")
        self.site.minfs("user", "delete", "carl")
        for command in (["user", "add", "carl"], ["apply", sites.saved({"users": {"carl": {}}})]):
            self.assertIn(b"the policy of /files, the ACL of /files/shared", self.site.attempt(*command).stderr)
        self.s3.delete_bucket_policy(Bucket="files")
        self.s3.put_object_acl(Bucket="files", Key="shared", ACL="private")
        self.site.minfs("user", "add", "carl")

    def test_versions_and_deleted_folders_do_not_enter_without_the_retention(self):
        self.create_vault()
        self.s3.create_bucket(Bucket="versioned")
        self.s3.put_bucket_versioning(Bucket="versioned", VersioningConfiguration={"Status": "Enabled"})
        for bucket in ("files", "versioned"):
            self.site.fill(f"/{bucket}", {"folder/inner/a": "text"})
        self.site.minfs("rm", "/versioned/folder/inner/a")
        self.assertIn(b"no default retention", self.site.attempt("mv", "/versioned/folder", "/vault/folder").stderr)
        self.site.minfs("rm", "-r", "/files/folder/inner")
        self.site.minfs("mv", "/files/folder", "/vault/folder")
        self.site.minfs("restore", "/vault/folder/inner")
        self.assertEqual(self.s3.head_object(Bucket="vault", Key="folder/inner/a")["ObjectLockMode"], "COMPLIANCE")
        self.site.fill("/vault", {"own/a": "text"})
        self.site.minfs("rm", "-r", "/vault/own")
        self.site.minfs("restore", "/vault/own")
        self.assertEqual(self.s3.head_object(Bucket="vault", Key="own/a")["ObjectLockMode"], "COMPLIANCE")
