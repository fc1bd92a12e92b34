"""`minfs backup follow`. tests/hardware/second_site.py has the random kills and cuts."""

import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import tarfile
import unittest
from datetime import UTC, datetime, timedelta

import sites
from sites import servers

MIB = 1 << 20
until = servers.until


class Follower(servers.Servers, servers.Program):
    """A follower that has caught up, and its backup location. Its commands know no cluster."""

    options = ("--server", "127.0.0.1:1")

    def __init__(self, case, source, *more, vault=None, every="200ms"):
        self.source, self.more, self.vault = source, ("--every", every, *more), vault or servers.local_tree({})
        self.monitoring = f"{sites.own_host()}:9190"
        self.start()
        case.addCleanup(self.kill)
        self.catch_up()

    def start(self):
        self.process = servers.start("minfs", *self.source, "backup", "follow", "--monitoring", self.monitoring, *self.more, self.vault)
        assert self.process.stdout.readline(), (servers.WORK / "servers.log").read_text()[-2000:]

    def listed(self):
        return self.json("backup", "list", self.vault)

    def points(self):
        return [name for backup in self.listed()["backups"] for name in [backup["name"], *backup.get("steps", {}).get("names", [])]]

    def catch_up(self, seconds=servers.PATIENCE):
        """Returns a time at which the copy had all earlier changes."""
        began = datetime.now(UTC)

        def is_complete():
            assert self.process.poll() is None, f"the follower has ended with {self.process.returncode}"
            reached = self.listed().get("follower", {}).get("complete_until")
            return reached and datetime.fromisoformat(reached) > began

        try:
            until("the follower has caught up", is_complete, seconds)
        except AssertionError as late:
            raise AssertionError((servers.WORK / "servers.log").read_text()[-2000:]) from late
        return datetime.now(UTC).isoformat()

    def extract(self, path, *options, name=""):
        copy = servers.local_tree({}) / "copy"
        self.minfs("backup", "extract", *options, self.vault / name, path, copy)
        return copy

    def read(self, path, *options):
        return servers.read_tree(self.extract(path, *options))

    def content_bytes(self):
        return sum(path.stat().st_size for path in self.vault.glob("content/*/*/*") if path.name.isdigit())

    def steps(self):
        return sorted(self.vault.glob("steps/*/backup-*[0-9]"))


def patch(path, offset, content):
    with open(path, "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), content, offset)
        os.fsync(file)


class Case(unittest.TestCase):
    def site(self, *options, **environment):
        site = sites.Server(*options, **environment)
        self.addCleanup(site.kill)
        return site


class Steps(Case):
    def test_cost_follows_change(self):
        site = self.site()
        site.fill("/top", {"a/large": os.urandom(5 * MIB), "b/small": "small"})
        far, top = Follower(self, site.options), sites.mount(self, site) / "top"
        stored = far.content_bytes()
        site.minfs("mv", "/top/a", "/top/c")
        far.catch_up()
        self.assertLessEqual(far.steps()[-1].stat().st_size, 4096)
        site.minfs("mv", "/top/b", "/top/a")
        site.minfs("mv", "/top/c", "/top/b")
        site.minfs("cp", "minfs:/top/b/large", "minfs:/top/copy")
        far.catch_up()
        self.assertEqual(far.content_bytes(), stored)

        idle = far.points()
        for _ in range(5):
            far.catch_up()
        self.assertEqual(far.points(), idle)

        # A program that compares sizes and times would miss the patch.
        before = (top / "copy").stat()
        patch(top / "copy", MIB, os.urandom(4096))
        os.utime(top / "copy", ns=(before.st_atime_ns, before.st_mtime_ns))
        subprocess.run(["fallocate", "--punch-hole", "--length", "4M", top / "b/large"], check=True)
        os.link(top / "a/small", top / "linked")
        expected = site.tree("/top")
        far.catch_up()
        self.assertLess(far.content_bytes() - stored, 4096 + 100)
        copy = far.extract("/top")
        self.assertTrue(servers.read_tree(copy) == expected)
        self.assertTrue((copy / "linked").samefile(copy / "a/small"))
        [backup] = far.listed()["backups"]
        self.assertEqual(backup["steps"]["files"], far.json("backup", "verify", far.vault)["files"])
        self.assertGreater(backup["steps"]["files"], backup["files"])

    def test_an_erased_site_comes_back_with_versions_locks_and_keys(self):
        key_file = sites.saved("the key of the backups")
        site = self.site()
        site.kill()
        with open(site.data / "config.yaml", "a") as config:
            config.write(f"backup: {{key_file: {key_file}}}")
        site.start()
        far = Follower(self, site.options, "--key-file", key_file)
        site.s3.create_bucket(Bucket="locked", ObjectLockEnabledForBucket=True)
        named = {"Bucket": "locked", "Key": "a secret name"}
        lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": datetime.now(UTC) + timedelta(days=1)}
        first, second, _ = (site.s3.put_object(**named, **lock, Body=body)["VersionId"] for body in [b"1", b"2" * MIB, b"3"])
        far.catch_up()
        site.s3.delete_object(**named, VersionId=first, BypassGovernanceRetention=True)
        site.s3.put_object_legal_hold(**named, VersionId=second, LegalHold={"Status": "ON"})
        files = {"large": os.urandom(MIB), "small": b"small"}
        site.fill("/work", files)
        far.catch_up()
        annas_key = site.add_user("anna", "read /locked")
        versions, moment = site.s3.list_object_versions(Bucket="locked")["Versions"], far.catch_up()
        site.minfs("rm", "-r", "--forever", "/work")
        site.minfs("user", "delete", "anna")
        far.catch_up()
        site.kill()

        self.assertFalse(any(b"secret name" in path.read_bytes() for path in far.steps()))
        self.assertNotIn("work", far.read("/", "--key-file", key_file))
        self.assertEqual(far.read("/work", "--key-file", key_file, "--at", moment), files)
        restore = ["--restore", far.vault, "--key-file", key_file, "--at", moment]
        without_anna = self.site(*restore)
        self.assertEqual(sites.code_of(sites.client("s3", without_anna.endpoint, annas_key).list_buckets), "InvalidAccessKeyId")
        without_anna.kill()
        restored = self.site(*restore, "--with-deleted-keys")
        self.assertEqual(restored.tree("/work"), files)
        self.assertEqual(restored.s3.list_object_versions(Bucket="locked")["Versions"], versions)
        self.assertEqual(sites.client("s3", restored.endpoint, annas_key).get_object(**named, VersionId=second)["Body"].read(), b"2" * MIB)
        self.assertEqual(sites.code_of(restored.s3.delete_object, **named, VersionId=second, BypassGovernanceRetention=True), "AccessDenied")
        restored.minfs("fsck", "--deep")

    def test_a_busy_database_opens_from_each_step(self):
        site = self.site("--bucket", "data")
        database = sqlite3.connect(sites.mount(self, site) / "data/db", check_same_thread=False)
        database.execute("create table accounts (amount, padding)")
        # SQLite does not sync the deletion of its journal, so a copy could undo that commit. A listing makes the mount send it.
        site.minfs("ls", "/data")

        def insert():
            with database:
                database.execute("insert into accounts values (7, randomblob(3000)), (-7, randomblob(3000))")

        far = Follower(self, site.options)
        with servers.repeating(insert):
            until("there are steps", lambda: len(far.steps()) >= 8)
        database.close()
        counts = []
        for name in far.points():
            with contextlib.closing(sqlite3.connect(far.extract("/data", name=name) / "db")) as copy:
                self.assertEqual(copy.execute("pragma integrity_check").fetchall(), [("ok",)])
                count, total = copy.execute("select count(*), total(amount) from accounts").fetchone()
            self.assertEqual(total, 0)
            counts.append(count)
        self.assertEqual(counts, sorted(counts))
        self.assertGreater(counts[-1], counts[0])

    def test_a_damaged_step_ends_the_chain_until_the_follower_replaces_it(self):
        site = self.site("--bucket", "top")
        far = Follower(self, site.options)
        site.put("/top/a", "a")
        far.catch_up()
        intact = len(far.steps())
        for name in "bc":
            site.put(f"/top/{name}", name)
            far.catch_up()
        far.kill()
        patch(far.steps()[intact], 40, b"damage")
        self.assertEqual(far.attempt("backup", "verify", far.vault).returncode, 10)
        copy = servers.local_tree({})
        done = far.attempt("backup", "extract", far.vault, "/top", copy / "top")
        self.assertIn(b"Newer steps exist, but", done.stdout + done.stderr)
        self.assertEqual(os.listdir(copy / "top"), ["a"])
        far.start()
        far.catch_up()
        self.assertEqual(far.read("/top"), site.tree("/top"))
        far.minfs("backup", "verify", "--read-data", far.vault)

        patch(next(path for path in far.vault.glob("content/*/*/*") if path.name.isdigit()), 20, b"damage")
        self.assertEqual(far.attempt("backup", "verify", "--read-data", far.vault).returncode, 10)
        far.catch_up()
        far.minfs("backup", "verify", "--read-data", far.vault)

    def test_steps_of_the_first_format_open(self):
        top = servers.local_tree({})
        with tarfile.open(servers.ROOT / "tests/golden/formats/steps-1.tar.gz") as archive:
            archive.extractall(top)
        for place in ["plain", "encrypted"]:
            servers.Servers().minfs("backup", "extract", "--key-file", top / "key", top / place, "/tree", top / f"from-{place}")
            self.assertEqual(servers.read_tree(top / f"from-{place}"), servers.read_tree(top / "tree"))


class Outages(Case):
    def test_it_goes_on_after_the_source_has_forgotten_and_sends_no_block_again(self):
        site = self.site("--bucket", "top")
        far = Follower(self, site.options)
        site.put("/top/kept", os.urandom(2 * MIB))
        far.catch_up()
        stored = far.content_bytes()
        far.process.send_signal(signal.SIGSTOP)
        site.put("/top/freed", os.urandom(MIB))
        site.minfs("rm", "--forever", "/top/freed")
        site.put("/top/new", os.urandom(MIB))
        site.kill()
        site.start()
        far.process.send_signal(signal.SIGCONT)
        far.catch_up()
        self.assertTrue(far.read("/top") == site.tree("/top"))
        self.assertLess(far.content_bytes() - stored, MIB + 100)

    def test_the_right_changes_nothing_and_outlasts_a_failover(self):
        cluster, user = servers.cluster(), servers.Servers()
        cluster.fill("/top", {"first": os.urandom(MIB)})
        cluster.add_user("far", "backup /")
        cluster.minfs("security", "issue", "--dir", cluster.dir / "security", "user", "far")
        user.options = ("--server", cluster.addresses, "--security-dir", cluster.dir / "security/far")
        far = Follower(self, user.options)
        for command in ["rm /top/first", "mkdir /new", "snapshot create mine", "user grant far write /", f"backup repair {far.vault}"]:
            self.assertEqual(user.attempt(*command.split()).returncode, 11, command)
        cluster.kill(until("one leads", lambda: json.loads(cluster.attempt("--json", "cluster").stdout)["leader"]))
        cluster.put("/top/second", os.urandom(MIB))
        far.catch_up()
        self.assertTrue(far.read("/top") == cluster.tree("/top"))
        self.assertLess(far.content_bytes(), 2 * MIB + 200)
        cluster.wait_until_whole()
        until("the source knows the lag", lambda: [it["behind_seconds"] is not None for it in cluster.json("cluster")["followers"]] == [True])
        cluster.minfs("user", "revoke", "far", "/")
        until("the follower is refused", lambda: "far" in (far.listed()["follower"]["problem"] or ""))
        self.assertEqual(user.attempt("backup", "follow", servers.local_tree({})).returncode, 11)

    def test_a_full_vault_stops_and_alerts_and_loses_nothing(self):
        site, vault = self.site("--bucket", "top"), servers.local_tree({})
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "none", vault], check=True)
        far = Follower(self, site.options, vault=vault)
        site.put("/top/small", "small")
        far.catch_up()
        site.put("/top/large", os.urandom(3 * MIB))
        until("the source shows it", lambda: b"No space left" in site.attempt("cluster").stdout)
        host, port = site.said["minfs"].split(":")
        for monitoring in [f"http://{host}:{int(port) + 3000}", f"http://{far.monitoring}"]:
            until("the lag grows", lambda url=monitoring: sites.metric(url, "minfs_follower_lag_seconds") > 2)
        self.assertEqual(far.read("/top"), {"small": b"small"})
        subprocess.run(["mount", "-o", "remount,size=20m", vault], check=True)
        far.catch_up()
        self.assertTrue(far.read("/top") == site.tree("/top"))

    def test_old_steps_expire_but_no_ordinary_backup_does(self):
        site, vault = self.site("--bucket", "top"), servers.local_tree({})
        ordinary = site.json("backup", "create", "--with-content", vault)["name"]
        far = Follower(self, site.options, "--keep", "4s", vault=vault)
        site.put("/top/kept", os.urandom(MIB))
        far.catch_up()
        oldest = far.points()[-1]
        until("it has expired", lambda: site.put("/top/busy", os.urandom(9)) or oldest not in far.points())
        self.assertGreater(datetime.now(UTC) - datetime.fromisoformat(oldest.removeprefix("backup-")), timedelta(seconds=4))
        far.catch_up()
        self.assertIn(ordinary, far.points())
        self.assertTrue(far.read("/top") == site.tree("/top"))

    def test_an_ordinary_backup_neither_replaces_nor_hides_young_steps(self):
        site = self.site()
        far = Follower(self, site.options)
        site.put("/erased", "text")
        moment = far.catch_up()
        site.minfs("rm", "--forever", "/erased")
        site.minfs("backup", "create", "--with-content", far.vault)
        site.minfs("backup", "prune", "--keep-last", "1", far.vault)
        self.assertEqual(far.read("/", "--at", moment), {"erased": b"text"})
        site.put("/later", "text")
        far.catch_up()
        self.assertTrue(far.steps()[-1].name.startswith(far.json("backup", "verify", far.vault)["name"]))

    def test_the_way_back_moves_only_what_changed_and_keeps_the_redundancy(self):
        def three_disks(*options):
            return self.site(servers.local_tree({}), servers.local_tree({}), *options)

        home, at_home = three_disks("--bucket", "top"), servers.local_tree({})
        home.minfs("erasure", "2+1", "--yes")
        annas_key, secret = home.add_user("anna", "read /top"), home.data / "security/secrets.key"
        home.put("/top/old", os.urandom(3 * MIB))
        home.put("/top/small", os.urandom(100_000))
        far = Follower(self, home.options)
        far.kill()
        home.put("/top/unsent", "unsent")
        last = home.json("backup", "create", "--with-content", at_home)["name"]
        scheme = home.json("erasure")["scheme"]

        away = self.site("--restore", far.vault)
        away.put("/top/new", os.urandom(MIB))
        back = Follower(self, away.options, vault=at_home)
        self.assertEqual(back.listed()["backups"][-1]["content"]["copied_bytes"], MIB)
        # A late backup of the old site does not take the place of the far site's work.
        home.minfs("backup", "create", "--with-content", at_home)
        home.kill()
        back.catch_up()
        back.kill()
        again = three_disks("--restore", at_home, "--secrets-key", secret)
        sites.client("s3", again.endpoint, annas_key).head_object(Bucket="top", Key="new")
        self.assertTrue(again.tree("/top") == away.tree("/top"))
        self.assertEqual(back.extract("/top/unsent", name=last).read_text(), "unsent")
        self.assertEqual(again.json("erasure")["scheme"], scheme)
        self.assertEqual([(it["expected_replicas"], it["actual_replicas"]) for it in again.json("replicas", "/top/small")["files"]], [(3, 3)])


class Backups(Case):
    def test_a_sleeping_mount_neither_fails_a_backup_nor_loses_files(self):
        site = self.site("--bucket", "top")
        top, mount = sites.mount(self, site) / "top", servers.processes[-1]
        (top / "work").mkdir()
        files = {str(number): b"text" for number in range(40)}
        for name, content in files.items():
            (top / "work" / name).write_bytes(content)
        mount.send_signal(signal.SIGSTOP)
        site.minfs("backup", "create", "--with-content", servers.local_tree({}))
        Follower(self, site.options)
        mount.send_signal(signal.SIGCONT)
        self.assertEqual(site.tree("/top/work"), files)

    def test_a_prune_frees_space_on_a_disk_without_a_free_byte(self):
        site, place = self.site(), servers.local_tree({})
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", place], check=True)
        site.put("/large", os.urandom(2 * MIB))
        first = site.json("backup", "create", "--with-content", place)["name"]
        site.minfs("rm", "--forever", "/large")
        site.minfs("backup", "create", "--with-content", place)
        # An interrupted deletion leaves bundles that no backup needs.
        (place / f"{first}.json").unlink()
        with self.assertRaises(OSError):
            (place / "other").write_bytes(bytes(4 * MIB))
        site.minfs("backup", "prune", "--keep-last", "1", place)
        (place / "more").write_bytes(bytes(MIB))
        site.minfs("backup", "verify", "--read-data", place)
