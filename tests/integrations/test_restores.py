"""What copies, restores and backups keep, and what a restore says beforehand. tests/crossings/ has the random operations."""

import datetime
import json
import os
import struct
import subprocess
import unittest

import sites
from sites import servers

ACL, CAPABILITY = "system.posix_acl_access", "security.capability"
ENTRIES = [(1, 6, -1), (2, 4, 1001), (4, 0, -1), (16, 4, -1), (32, 0, -1)]
ATTRIBUTES = {
    "user.a": b"b",
    ACL: struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ENTRIES),
    CAPABILITY: struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0),
}


def make(path):
    with open(path, "wb", buffering=0) as file:
        file.write(b"content")
        # A write that is stored later would drop the capability.
        os.fsync(file)
        for name, value in ATTRIBUTES.items():
            os.setxattr(path, name, value)
        os.fsync(file)


def attributes(path):
    return {name: os.getxattr(path, name) for name in os.listxattr(path) if name in ATTRIBUTES}


def protect(s3, bucket):
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": f"arn:aws:s3:::{bucket}/secret"}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Version": "2012-10-17", "Statement": [statement]}))


class Restores(unittest.TestCase):
    def start(self, *options):
        site = sites.Server(*options)
        self.addCleanup(site.kill)
        return site

    def test_a_posix_acl_always_stays_and_a_capability_stays_with_its_content(self):
        site = self.start("--bucket", "files")
        top = sites.mount(self, site) / "files"
        for name in ("overwritten", "edited", "original", "restored"):
            make(top / name)
        site.minfs("snapshot", "create", "then")
        for name in ("overwritten", "restored"):
            site.s3.put_object(Bucket="files", Key=name, Body=b"other")
        site.minfs("append", "-", "/files/edited", content=b"more")
        site.minfs("cp", "minfs:/files/original", "minfs:/files/copied")
        site.minfs("mv", "/files/original", "/files/renamed")
        site.minfs("restore", "--at", "then", "/files/restored")
        for name in ("copied", "renamed", "restored"):
            self.assertEqual(attributes(top / name), ATTRIBUTES, name)
        for name in ("overwritten", "edited"):
            self.assertEqual(attributes(top / name), {it: ATTRIBUTES[it] for it in ("user.a", ACL)}, name)

    def test_a_backup_keeps_all_that_files_and_buckets_carry(self):
        site, bucket, place = self.start("--bucket", "files"), {"Bucket": "vault"}, servers.local_tree({})
        make(sites.mount(self, site) / "files/a")
        site.s3.put_object(Bucket="files", Key="owned", Body=b"content")
        site.minfs("chown", "5000:6000", "/files/owned")
        site.minfs("chmod", "604", "/files/owned")
        s3, key = site.s3, bucket | {"Key": "a"}
        s3.create_bucket(**bucket, ObjectLockEnabledForBucket=True)
        s3.put_object(**key, Body=b"content", ContentType="image/png", Metadata={"by": "anna"}, Tagging="a=b", ACL="public-read",
                      ChecksumAlgorithm="SHA256", ObjectLockLegalHoldStatus="ON", ObjectLockMode="GOVERNANCE",
                      ObjectLockRetainUntilDate=datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1))
        s3.put_bucket_acl(**bucket, ACL="public-read")
        s3.put_bucket_ownership_controls(**bucket, OwnershipControls={"Rules": [{"ObjectOwnership": "BucketOwnerPreferred"}]})
        protect(s3, "vault")
        rule = {"Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Days": 7}}
        s3.put_bucket_lifecycle_configuration(**bucket, LifecycleConfiguration={"Rules": [rule]})
        s3.put_bucket_cors(**bucket, CORSConfiguration={"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]})
        s3.put_bucket_tagging(**bucket, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        s3.put_public_access_block(**bucket, PublicAccessBlockConfiguration={"BlockPublicPolicy": True})

        def answers(s3):
            found = [s3.head_object(**key, ChecksumMode="ENABLED"), s3.get_object_acl(**key), s3.get_object_tagging(**key)]
            found += [s3.get_public_access_block(**bucket), s3.get_object_legal_hold(**key)]
            settings = ["policy", "acl", "ownership_controls", "versioning", "lifecycle_configuration", "cors", "tagging"]
            found += [getattr(s3, f"get_bucket_{name}")(**bucket) for name in settings]
            return [answer | {"ResponseMetadata": None} for answer in found]

        site.minfs("backup", "create", "--with-content", place)
        restored = self.start("--restore", place)
        self.assertEqual(answers(restored.s3), answers(s3))
        top = sites.mount(self, restored) / "files"
        self.assertEqual(attributes(top / "a"), ATTRIBUTES)
        owned = (top / "owned").stat()
        self.assertEqual((owned.st_uid, owned.st_gid, owned.st_mode & 0o7777), (5000, 6000, 0o604))

    def test_a_restore_onto_a_nearly_full_disk_keeps_the_history(self):
        site, place, disk = self.start(), servers.local_tree({}), servers.local_tree({})
        site.put("/gone", "text")
        site.minfs("rm", "/gone")
        site.minfs("backup", "create", "--with-content", place)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=800m", "none", disk], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
        subprocess.run(["fallocate", "--length", "660m", disk / "other"], check=True)
        site.kill()
        site.data, site.more = disk / "data", ["--restore", place]
        site.start()
        site.more, config = [], site.data / "config.yaml"
        defaults = config.read_text()

        def restart(settings):
            site.kill()
            config.write_text(defaults + settings)
            site.start()

        for settings in ("", "history: { min_free: 0.149 }\n"):
            restart(settings)
            self.assertIn(b"history may expire early", site.minfs("cluster"))
            site.minfs("fsck", "--deep")
            self.assertIn(b"deleted", site.minfs("log", "/gone"))
        restart("history: { min_free: 1 }\n")
        servers.until("a raised value holds", lambda: b"nor the history" in site.attempt("log", "/gone").stderr)

    def test_the_acl_of_a_bucket_survives_a_rename_and_a_restore_but_no_copy(self):
        site = self.start("--bucket", "first")
        s3 = site.s3

        def is_public(bucket):
            # A gateway keeps the settings of a bucket for a second, unless it changes one itself.
            s3.delete_bucket_tagging(Bucket=bucket)
            return "AllUsers" in str(s3.get_bucket_acl(Bucket=bucket)["Grants"])

        s3.put_bucket_acl(Bucket="first", ACL="public-read")
        site.minfs("cp", "-r", "minfs:/first", "minfs:/copied")
        self.assertFalse(is_public("copied"))
        site.minfs("mv", "/first", "/files")
        self.assertTrue(is_public("files"))
        site.minfs("snapshot", "create", "then")
        site.minfs("restore", "--at", "then", "--to", "/elsewhere", "/files")
        self.assertFalse(is_public("elsewhere"))
        s3.put_bucket_acl(Bucket="files", ACL="private")
        site.minfs("restore", "--at", "then", "--in-place", "/files")
        self.assertFalse(is_public("files"))
        s3.put_bucket_versioning(Bucket="files", VersioningConfiguration={"Status": "Enabled"})
        site.minfs("rm", "-r", "/files")
        site.minfs("restore", "--at", "then", "/files")
        self.assertTrue(is_public("files"))
        self.assertEqual(s3.get_bucket_versioning(Bucket="files").get("Status"), "Enabled")

        # A copy leaves the deleted bucket in the history, with its settings and its versions.
        block = {"BlockPublicPolicy": True}
        s3.put_public_access_block(Bucket="files", PublicAccessBlockConfiguration=block)
        versions = {s3.put_object(Bucket="files", Key="a", Body=body)["VersionId"] for body in (b"1", b"2")}
        site.minfs("rm", "-r", "/files")
        site.minfs("restore", "--to", "/copy", "/files")
        self.assertFalse(is_public("copy"))
        self.assertIn(b"`minfs restore /files`", site.attempt("restore", "/files/a").stderr)
        site.minfs("restore", "/files")
        self.assertTrue(is_public("files"))
        self.assertTrue(s3.get_public_access_block(Bucket="files")["PublicAccessBlockConfiguration"]["BlockPublicPolicy"])
        self.assertLessEqual(versions, {it["VersionId"] for it in s3.list_object_versions(Bucket="files")["Versions"]})

    def test_a_restore_names_the_objects_that_their_acls_make_public_again(self):
        site = self.start("--bucket", "data")
        for key in ("kept", "a/f"):
            site.s3.put_object(Bucket="data", Key=key, Body=b"x", ACL="public-read")
        site.minfs("rm", "-r", "/data/a")
        self.assertEqual([it["path"] for it in site.json("restore", "/data/a")["public"]], ["/data/a/f"])
        # A rename of its folder ends an ACL.
        site.minfs("mv", "/data/a", "/data/b")
        site.minfs("mv", "/data/b", "/data/a")
        site.minfs("rm", "/data/a/f")
        for options in (["--dry-run"], []):
            self.assertEqual(site.json("restore", *options, "/data/a/f")["public"], [])

    def test_a_preview_warns_of_lost_versions_and_of_other_access(self):
        site = self.start("--bucket", "moved,opened")
        site.s3.put_bucket_versioning(Bucket="moved", VersioningConfiguration={"Status": "Enabled"})
        for bucket in ("moved", "opened"):
            protect(site.s3, bucket)
        site.minfs("snapshot", "create", "then")
        site.minfs("mv", "/moved", "/away")
        site.s3.delete_bucket_policy(Bucket="opened")
        site.minfs("rm", "-r", "/opened")
        moved, opened = (site.json("restore", "--dry-run", "--at", "then", path) for path in ("/moved", "/opened"))
        self.assertEqual((moved["without_versions"], moved["with_grants"], opened["with_other_access"]), (["/moved"], 1, ["/opened"]))

    def test_a_folder_that_an_s3_tool_has_deleted_comes_back_with_its_content(self):
        site = self.start("--bucket", "data")
        keys = ["set/", "set/a", "set/empty/", "set/sub/b"]
        for key in ["set/done", *keys]:
            site.s3.put_object(Bucket="data", Key=key, Body=b"" if key.endswith("/") else b"x", Metadata={"mode": "700"})
            site.s3.delete_object(Bucket="data", Key="set/done")
        everything = {"Objects": [{"Key": key} for key in keys]}
        site.s3.delete_objects(Bucket="data", Delete=everything)
        self.assertEqual(site.attempt("restore", "/data/set").stderr, b"")
        self.assertEqual([it["Key"] for it in site.s3.list_objects_v2(Bucket="data")["Contents"]], keys)
        self.assertEqual(site.s3.head_object(Bucket="data", Key="set/empty/")["Metadata"], {"mode": "700"})
        self.assertIn(b"--in-place", site.attempt("restore", "/data/set").stderr)
        self.assertIn(b"itself was not deleted", site.attempt("restore", "/data").stderr)
        site.s3.delete_objects(Bucket="data", Delete=everything)
        for copy in ("/first", "/again"):
            site.minfs("restore", "/data/set", "--to", copy)
            self.assertEqual([site.minfs("cat", f"{copy}/{name}") for name in ("a", "sub/b")], [b"x", b"x"])
        site.s3.delete_bucket(Bucket="data")
        site.minfs("restore", "/data")
        self.assertEqual([it["Key"] for it in site.s3.list_objects_v2(Bucket="data")["Contents"]], keys)

    def test_an_emptied_prefix_comes_back_in_a_bucket_with_versioning(self):
        site = self.start("--bucket", "data")
        site.s3.put_bucket_versioning(Bucket="data", VersioningConfiguration={"Status": "Enabled"})
        keys = ["set/a", "set/sub/b"]
        for key in keys:
            site.s3.put_object(Bucket="data", Key=key, Body=b"x")
        site.s3.delete_objects(Bucket="data", Delete={"Objects": [{"Key": key} for key in keys]})
        site.minfs("restore", "/data/set")
        self.assertEqual([it["Key"] for it in site.s3.list_objects_v2(Bucket="data")["Contents"]], keys)

    def test_erasing_a_restored_copy_leaves_the_original_and_its_snapshot(self):
        site = self.start()
        site.minfs("mkdir", "-p", "/top/sub")
        site.put("/top/sub/a", "good")
        site.minfs("snapshot", "create", "then")
        for deleted in ("/top/sub", "/top"):
            site.minfs("rm", "-r", deleted)
            site.minfs("restore", "/top/sub", "--to", "/look")
            erased = site.attempt("rm", "--forever", "/look/a")
            self.assertEqual((erased.returncode, b"/top/sub/a" in erased.stderr), (5, True), erased)
            site.minfs("rm", "-r", "/look")
            site.minfs("restore", deleted)
            for moment in ([], ["--at", "then"]):
                self.assertEqual(site.minfs("cat", *moment, "/top/sub/a"), b"good")
        site.put("/top/sub/b", "old")
        # No single moment has both files.
        subprocess.run("rm sub/a; echo new >sub/b; sync sub/b; rm -r sub", shell=True, check=True, cwd=sites.mount(self, site) / "top")
        site.minfs("restore", "/top/sub", "--to", "/look")
        self.assertEqual(site.minfs("cat", "/look/b"), b"new\n")

    def test_objects_come_back_although_their_folders_went_with_them(self):
        site = self.start("--bucket", "data")
        site.s3.delete_public_access_block(Bucket="data")
        site.add_user("anna", "write /data")
        token = servers.local_tree({"token": site.minfs("user", "token", "anna")}) / "token"
        as_anna = ["--profile", sites.saved({"token_file": str(token)})]
        keys = ["u/x/1", "u/x/2", "u/y/3"]
        for key in keys:
            site.s3.put_object(Bucket="data", Key=key, Body=key.encode(), ACL="public-read")
        site.minfs("snapshot", "create", "then")
        for options, moment in [([], []), (as_anna, []), (as_anna, ["--at", "then"])]:
            for key in keys:
                site.s3.delete_object(Bucket="data", Key=key)
            self.assertEqual(site.attempt("restore", "/data/u/x/never").returncode, 3)
            self.assertEqual(site.minfs("ls", "/data"), b"")
            site.minfs(*options, "restore", *moment, "/data/u/x/2")
            for path in ("u/x/1", "u/y"):
                site.minfs(*options, "restore", f"/data/{path}")
            for key in keys:
                self.assertEqual(sites.client("s3", site.endpoint).get_object(Bucket="data", Key=key)["Body"].read(), key.encode())

    def test_a_path_keeps_its_history_when_its_folders_are_made_again(self):
        site = self.start("--bucket", "data")
        site.add_user("anna", "write /data")
        token = servers.local_tree({"token": site.minfs("user", "token", "anna")}) / "token"
        as_anna = ["--profile", sites.saved({"token_file": str(token)})]
        for top in ("s3", "rm"):
            path = f"/data/{top}/sub/f"
            for body in (b"old", b"last"):
                site.s3.put_object(Bucket="data", Key=f"{top}/sub/f", Body=body)
            if top == "s3":
                site.s3.delete_object(Bucket="data", Key="s3/sub/f")
            else:
                site.minfs("rm", "-r", "/data/rm")
            site.minfs(*as_anna, "restore", path, "--to", f"/data/from-{top}")
            for _ in range(2):
                self.assertEqual([it["ended_by"] for it in site.json(*as_anna, "log", path)["versions"]], ["replaced", "deleted"])
                site.minfs("mkdir", "-p", f"/data/{top}/sub")
            site.minfs(*as_anna, "restore", path)
            self.assertEqual(site.minfs("cat", path, f"/data/from-{top}"), b"lastlast")
            site.minfs("rm", "--forever", path, f"/data/from-{top}")
            self.assertEqual([site.attempt(command, path).returncode for command in ("log", "restore")], [3, 3])

    def test_a_path_is_found_behind_many_later_folders_of_the_same_name(self):
        site = self.start("--bucket", "data")
        for top, renewed in (("/data/a", "/data/a"), ("/data/b", "/data/b/sub")):
            site.s3.put_object(Bucket="data", Key=f"{top[-1]}/sub/secret", Body=b"x")
            for folder in [renewed] * 70 + [top]:
                site.minfs("rm", "-r", folder)
                site.minfs("mkdir", "-p", f"{top}/sub")
            site.minfs("restore", f"{top}/sub/secret")
            self.assertEqual(site.minfs("cat", f"{top}/sub/secret"), b"x")
            site.minfs("rm", "--forever", f"{top}/sub/secret")
            self.assertEqual(site.attempt("log", f"{top}/sub/secret").returncode, 3)

    def test_an_erasure_fails_if_a_moved_directory_or_the_former_target_of_a_link_keeps_the_path(self):
        site = self.start()
        site.minfs("mkdir", "/moved", "/linked")
        site.minfs("ln", "-s", "linked", "/link")
        for name in ("moved", "linked"):
            site.put(f"/{name}/f", "secret")
        site.minfs("snapshot", "create", "then")
        site.minfs("mv", "/moved", "/trash")
        site.minfs("mkdir", "/moved", "/other")
        site.minfs("ln", "-s", "moved", "/alias")
        site.minfs("ln", "-sfn", "other", "/link")
        for path, keeper in (("/moved/f", b"in /trash/f"), ("/alias/f", b"in /trash/f"), ("/link/f", b"in /linked/f")):
            site.put(path, "new")
            erased = site.attempt("rm", "--forever", path)
            self.assertEqual((erased.returncode, keeper in erased.stderr), (5, True), erased)
        site.minfs("rm", "--forever", "/trash/f")
        site.minfs("rm", "-f", "--forever", "/moved/f")

    def test_an_erasure_takes_a_deleted_name_for_no_pattern(self):
        site = self.start()
        site.minfs("mkdir", "/run1")
        for _ in range(2):
            site.minfs("mkdir", "/run[1]")
            site.minfs("rm", "-r", "/run[1]")
            site.minfs("rm", "-r", "--forever", "/run[1]")
            site.minfs("rm", "-rf", "--forever", "/run[1]")
            self.assertEqual([site.attempt(*command).returncode for command in (("log", "/run[1]"), ("stat", "/run1"))], [3, 0])

    def test_an_emptied_folder_keeps_its_quota(self):
        site = self.start("--bucket", "data")
        site.s3.put_object(Bucket="data", Key="u/a", Body=b"x")
        site.minfs("quota", "/data/u", "--bytes", "100")
        site.s3.delete_object(Bucket="data", Key="u/a")
        self.assertIn(b"100", site.minfs("quota", "/data/u"))

    def test_versions_that_were_deleted_by_their_ids_come_back(self):
        site = self.start("--bucket", "data")
        site.s3.put_bucket_versioning(Bucket="data", VersioningConfiguration={"Status": "Enabled"})
        site.minfs("mkdir", "-p", "/data/deep/empty")
        site.minfs("rm", "-r", "/data/deep")
        self.assertTrue(site.json("restore", "/data/deep")["was_emptied"])
        for key in ("flat/a", "more/sub/a"):
            version = site.s3.put_object(Bucket="data", Key=key, Body=b"x")["VersionId"]
            site.s3.delete_object(Bucket="data", Key=key, VersionId=version)
            site.minfs("restore", f"/data/{key[:4]}")
            self.assertEqual(site.s3.get_object(Bucket="data", Key=key)["Body"].read(), b"x")
        # As `mc rb --force` does. The timeline's first page then has only versions that were current in passing.
        for restored, count in (("/data/flat", 1), ("/data/flat/a", 1), ("/data/flat/a", 20)):
            for body in [b"old"] * count + [b"current"]:
                site.s3.put_object(Bucket="data", Key="flat/a", Body=body)
            for version in site.s3.list_object_versions(Bucket="data", Prefix="flat/")["Versions"]:
                site.s3.delete_object(Bucket="data", Key="flat/a", VersionId=version["VersionId"])
            site.minfs("restore", restored)
            self.assertEqual(site.minfs("cat", "/data/flat/a"), b"current")
        site.minfs("apply", sites.saved({"buckets": {"plain": {"history_as_versions": True}}}))
        site.put("/plain/saved", "good")
        site.put("/plain/saved", "bad")
        then = site.json("log", "/plain/saved")["versions"][0]["at"]
        for version in site.s3.list_object_versions(Bucket="plain")["Versions"][::-1]:
            site.s3.delete_object(Bucket="plain", Key="saved", VersionId=version["VersionId"])
        site.s3.delete_bucket(Bucket="plain")
        site.minfs("restore", "--at", then, "/plain")
        self.assertEqual(site.minfs("cat", "/plain/saved"), b"good")

    def test_the_commands_say_when_a_full_disk_takes_the_history(self):
        site = self.start()
        site.put("/f", "good")
        self.assertNotIn(b"min_free", site.attempt("restore", "/f").stderr)
        site.put("/f", "bad")
        site.kill()
        with open(site.data / "config.yaml", "a") as config:
            config.write("history: { min_free: 1 }\nscheduler: { gc_interval: 1s }\n")
        site.start()
        servers.until("the history has expired", lambda: len(site.json("log", "/f")["versions"]) == 1)
        self.assertIn(b"min_free", site.attempt("restore", "/f").stderr)
        servers.until("the overview warns", lambda: b"min_free" in site.attempt("cluster").stdout)

    def test_the_audit_log_shows_a_preview_as_refused(self):
        site = self.start()
        site.kill()
        config, log = site.data / "config.yaml", servers.local_tree({}) / "audit.log"
        config.write_text(config.read_text().replace("logging: {", f'logging: {{ record: "{log}",'))
        site.start()
        site.put("/gone", "text")
        site.minfs("snapshot", "create", "then")
        site.minfs("rm", "/gone")
        site.minfs("restore", "--dry-run", "--at", "then", "/gone")

        def is_shown():
            lines = map(json.loads, log.read_text().split("\n")[:-1])
            return any(line.get("to") == "/gone" and line["outcome"].startswith("refused") for line in lines)

        servers.until("the audit log has the preview", is_shown)
        self.assertEqual(site.minfs("ls", "/"), b"")
