"""Notifications and `minfs watch`. MINFS_EVENT_SEEDS and MINFS_EVENT_STEPS make the random test larger."""

import contextlib
import json
import os
import random
import shutil
import subprocess
import time
import unittest

import requests
import sites
from botocore.exceptions import BotoCoreError, ClientError
from receiver import Receiver
from sites import code_of, metric, saved, servers

PUT, DELETE, MARKER = "ObjectCreated:Put", "ObjectRemoved:Delete", "ObjectRemoved:DeleteMarkerCreated"


def webhooks(receiver):
    targets = {"hook": {"url": receiver.url, "token_file": "token", "buckets": ["b-*"]}}
    return saved({"targets": targets | {"dead": {"url": "http://127.0.0.1:1/?secret", "buckets": ["*"]}}}, token="t0ken\n")


def rule(target="hook", events=("s3:ObjectCreated:*", "s3:ObjectRemoved:*"), **filters):
    rules = [{"Name": name, "Value": value} for name, value in filters.items()]
    return {"QueueArn": f"arn:minio:sqs::{target}:webhook", "Events": list(events)} | ({"Filter": {"Key": {"FilterRules": rules}}} if rules else {})


def notify(s3, bucket, *rules):
    s3.put_bucket_notification_configuration(Bucket=bucket, NotificationConfiguration={"QueueConfigurations": list(rules)})


def listing(s3, bucket):
    pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket)
    return {it["Key"]: (it["Size"], it["ETag"].strip('"')) for page in pages for it in page.get("Contents", [])}


def signed_in(site, console):
    browser = requests.Session()
    browser.trust_env, browser.verify = False, False
    page = browser.post(f"{console}login", {"key": site.key[0], "secret": site.key[1]}).text
    browser.headers["x-minfs-token"] = page.split('name="token" content="')[1].split('"')[0]
    return browser


class Events(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.receiver = Receiver()
        cls.site = sites.Server("--webhooks", webhooks(cls.receiver))
        cls.addClassCleanup(cls.site.kill)

    def bucket(self, *rules):
        self.name, self.seen, self.s3 = f"b-{next(sites.NUMBERS)}", 0, self.site.s3
        self.s3.create_bucket(Bucket=self.name)
        self.s3.put_object(Bucket=self.name, Key="before the rule")
        notify(self.s3, self.name, *rules or [rule(), rule("dead")])
        return self.name

    def expect(self, *events):
        """Exactly these have come since the last call."""
        servers.until(events, lambda: len(self.receiver.events(self.name)) >= self.seen + len(events))
        self.assertEqual(sorted(self.receiver.events(self.name)[self.seen:]), sorted(events))
        self.seen += len(events)

    def test_each_door_raises_the_same_event_and_attributes_raise_none(self):
        bucket, site, key = self.bucket(), self.site, "a/ü +&<\"'%20\n.txt"
        etag = self.s3.put_object(Bucket=bucket, Key=key, Body=b"12")["ETag"]
        self.expect((PUT, key, 2))
        last = self.receiver.records[-1]
        self.assertEqual((last["token"], last["s3"]["object"]["eTag"]), ("Bearer t0ken", etag.strip('"')))
        self.s3.put_object_tagging(Bucket=bucket, Key=key, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
        site.minfs("chmod", "700", f"/{bucket}/a", f"/{bucket}")
        upload = {"Bucket": bucket, "Key": "parts"}
        upload["UploadId"] = self.s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": self.s3.upload_part(**upload, PartNumber=1, Body=b"123")["ETag"]}
        site.put(f"/{bucket}/command", b"x" * 100_000)
        self.expect((PUT, "command", 100_000))
        self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        self.expect((PUT, "parts", 3))
        uploaded = signed_in(site, site.url).put(f"{site.url}upload", b"1234", params={"path": f"/{bucket}/console", "size": 4})
        self.assertTrue(uploaded.ok)
        self.expect((PUT, "console", 4))
        site.minfs("mv", f"/{bucket}/a", f"/{bucket}/b")
        self.expect((DELETE, key, None), (PUT, "b" + key[1:], 2))
        site.minfs("rm", "-r", f"/{bucket}/b")
        self.expect((DELETE, "b" + key[1:], None))
        site.minfs("restore", f"/{bucket}/b")
        self.expect((PUT, "b" + key[1:], 2))
        self.assertGreater(metric(site.monitoring, 'minfs_s3_events_stuck_seconds{target="dead"'), 0)
        self.assertEqual(metric(site.monitoring, 'minfs_s3_events_lost_timestamp_seconds{target="hook"'), 0, site.log())
        site.minfs("rm", "-r", "--forever", f"/{bucket}/b")
        servers.until("the loss is told", lambda: metric(site.monitoring, 'minfs_s3_events_lost_timestamp_seconds{target="hook"'))
        self.assertNotIn("secret", site.log())
        site.stop()
        site.start()
        servers.until("it is told again", lambda: metric(site.monitoring, 'minfs_s3_events_lost_timestamp_seconds{target="hook"'))

    def test_a_file_of_a_mount_comes_when_it_is_closed(self):
        top = sites.mount(self, self.site) / self.bucket()
        with open(top / "slow", "wb", buffering=0) as slow:
            slow.write(b"half")
            os.fsync(slow.fileno())
            # Each is announced later than `slow` would be if only its age counted.
            for name in ("quick", "later"):
                (top / name).write_text("whole")
                self.expect((PUT, name, 5))
            slow.write(b" and the rest")
        self.expect((PUT, "slow", 17))

    def test_a_removal_right_after_the_event_stays_in_the_history_and_a_joined_file_has_its_etag(self):
        top = sites.mount(self, self.site) / self.bucket()
        (top / "consumed").write_text("whole")
        self.expect((PUT, "consumed", 5))
        (top / "consumed").unlink()
        self.expect((DELETE, "consumed", None))
        self.assertIn(b"deleted", self.site.minfs("log", f"/{self.name}/consumed"))
        self.site.put("/part", os.urandom(200_000))
        self.site.minfs("join", "/part", "/part", f"/{self.name}/joined")
        self.expect((PUT, "joined", 400_000))
        self.assertEqual(self.receiver.listing(self.name)["joined"], listing(self.s3, self.name)["joined"])

    def test_versions_and_filters(self):
        bucket = self.bucket(rule(prefix="in/", suffix=".jpg"))
        self.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        photo = {"Bucket": bucket, "Key": "in/a.jpg"}
        for other in ("in/a.png", "out/a.jpg"):
            self.s3.put_object(Bucket=bucket, Key=other)
        made = []
        for change, event in [
            (lambda: self.s3.put_object(**photo, Body=b"1"), (PUT, "in/a.jpg", 1)),
            (lambda: self.s3.put_object(**photo, Body=b"22"), (PUT, "in/a.jpg", 2)),
            (lambda: self.s3.delete_object(**photo), (MARKER, "in/a.jpg", None)),
        ]:
            made.append(change()["VersionId"])
            self.expect(event)
            self.assertEqual(self.receiver.records[-1]["s3"]["object"]["versionId"], made[-1])
        marker = made.pop()
        self.s3.delete_object(**photo, VersionId=marker)
        self.expect((DELETE, "in/a.jpg", None), (PUT, "in/a.jpg", 2))
        for version, left in zip(made, [{"in/a.jpg"}, set()], strict=True):
            self.s3.delete_object(**photo, VersionId=version)
            self.expect((DELETE, "in/a.jpg", None))
            self.assertEqual(self.receiver.records[-1]["s3"]["object"]["versionId"], version)
            self.assertEqual(set(self.receiver.listing(bucket)), left)

    def test_a_version_that_is_deleted_while_nothing_can_be_sent_is_told_after_a_restart(self):
        bucket, site = self.bucket(rule()), self.site
        self.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        version = self.s3.put_object(Bucket=bucket, Key="a/b")["VersionId"]
        self.s3.put_object(Bucket=bucket, Key="c/d")
        self.expect((PUT, "a/b", 0), (PUT, "c/d", 0))
        self.receiver.failures = 1
        self.s3.put_object(Bucket=bucket, Key="e")
        self.s3.delete_object(Bucket=bucket, Key="a/b", VersionId=version)
        site.minfs("mv", f"/{bucket}/c", f"/{bucket}/f")
        site.stop()
        self.receiver.failures = 0
        site.start()
        servers.until("the events give the listing", lambda: set(self.receiver.listing(bucket)) == {"e", "f/d"})

    def test_what_happens_to_buckets_and_rules_while_nothing_can_be_sent_loses_no_event(self):
        site, s3 = self.site, self.site.s3
        for restarts in (False, True):
            again, renamed, edited, versioned = buckets = [self.bucket(rule()) for _ in range(4)]
            s3.put_bucket_versioning(Bucket=versioned, VersioningConfiguration={"Status": "Enabled"})
            made = [s3.put_object(Bucket=bucket, Key="a") for bucket in buckets]
            servers.until("all have come", lambda buckets=buckets: all(map(self.receiver.listing, buckets)))
            self.receiver.failures = 1
            s3.put_object(Bucket=edited, Key="b")
            servers.until("it is stuck", lambda: metric(site.monitoring, 'minfs_s3_events_stuck_seconds{target="hook"'))
            s3.put_object(Bucket=edited, Key="c")
            notify(s3, edited)
            notify(s3, edited, rule())
            for key, version in [("a", made[-1]["VersionId"]), ("before the rule", "null")]:
                s3.delete_object(Bucket=versioned, Key=key, VersionId=version)
            s3.delete_bucket(Bucket=versioned)
            site.minfs("rm", "-r", f"/{again}")
            s3.create_bucket(Bucket=again)
            site.minfs("mv", f"/{renamed}", f"/moved-{renamed}")
            if restarts:
                site.stop()
                site.start()
            self.receiver.failures = 0
            servers.until("the events give the listings",
                          lambda buckets=buckets: [set(self.receiver.listing(it)) for it in buckets] == [set(), set(), {"a", "b", "c"}, set()])
            s3.put_object(Bucket=again, Key="without a rule")
            s3.put_object(Bucket=edited, Key="d")
            servers.until("the next one comes", lambda edited=edited: "d" in self.receiver.listing(edited))
            self.assertEqual(self.receiver.listing(again), {})

    def test_a_refused_event_holds_back_no_other_and_comes_later(self):
        bucket, self.receiver.refused = self.bucket(rule()), {"bad"}
        for key in ("bad", "good"):
            self.s3.put_object(Bucket=bucket, Key=key)
        self.expect((PUT, "good", 0))
        servers.until("it is counted", lambda: metric(self.site.monitoring, 'minfs_s3_events_refused{target="hook"') == 1)
        self.assertIn(f"{bucket}/bad", self.site.log())
        self.receiver.refused = set()
        self.expect((PUT, "bad", 0))

    def test_a_new_rule_announces_no_older_object_after_a_crash(self):
        bucket = self.bucket(rule(suffix=".jpg"))
        self.s3.put_object(Bucket=bucket, Key="old.png")
        notify(self.s3, bucket, rule(suffix=".jpg"), rule(suffix=".png"))
        self.site.kill()
        self.site.start()
        self.s3.put_object(Bucket=bucket, Key="young.png")
        self.expect((PUT, "young.png", 0))

    def test_the_folders_of_a_deleted_key_are_no_keys(self):
        bucket = self.bucket(rule())
        self.s3.put_object(Bucket=bucket, Key="2026/12/31/f")
        self.expect((PUT, "2026/12/31/f", 0))
        self.s3.delete_object(Bucket=bucket, Key="2026/12/31/f")
        self.expect((DELETE, "2026/12/31/f", None))
        self.s3.put_object(Bucket=bucket, Key="last")
        self.expect((PUT, "last", 0))

    def test_a_rule_for_multipart_uploads_matches_no_other_put(self):
        bucket = self.bucket(rule(events=["s3:ObjectCreated:CompleteMultipartUpload"]))
        self.s3.put_object(Bucket=bucket, Key="plain")
        upload = {"Bucket": bucket, "Key": "parts"}
        upload["UploadId"] = self.s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": self.s3.upload_part(**upload, PartNumber=1, Body=b"123")["ETag"]}
        self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        self.expect(("ObjectCreated:CompleteMultipartUpload", "parts", 3))
        self.s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/parts")
        self.site.minfs("mv", f"/{bucket}/parts", f"/{bucket}/renamed")
        upload = {"Bucket": bucket, "Key": "second"}
        upload["UploadId"] = self.s3.create_multipart_upload(**upload)["UploadId"]
        part = {"PartNumber": 1, "ETag": self.s3.upload_part(**upload, PartNumber=1, Body=b"1")["ETag"]}
        self.s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
        self.expect(("ObjectCreated:CompleteMultipartUpload", "second", 1))
        self.assertEqual(code_of(lambda: notify(self.s3, bucket, rule(events=["s3:ObjectCreated:Copy"]))), "InvalidArgument")

    def test_watch_prints_changes_of_older_versions_which_are_no_events(self):
        bucket = self.bucket()
        self.s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        key = {"Bucket": bucket, "Key": "d/k"}
        old = self.s3.put_object(**key)["VersionId"]
        self.expect((PUT, "d/k", 0))
        self.s3.put_object(**key, Body=b"1")
        self.expect((PUT, "d/k", 1))
        command = ["timeout", "60", servers.PROGRAMS / "minfs", *self.site.options, "watch", f"/{bucket}"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch, contextlib.ExitStack() as end:
            end.callback(watch.terminate)
            self.assertIn("watching", watch.stderr.readline())
            self.s3.put_object_tagging(**key, VersionId=old, Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
            self.s3.put_object(Bucket=bucket, Key="next")
            self.expect((PUT, "next", 0))
            printed = [watch.stdout.readline().split()[1:] for _ in range(2)]
            self.assertEqual(printed, [["changed", f"/{bucket}/d/k"], ["changed", f"/{bucket}/next"]])
            self.site.minfs("rm", "-r", f"/{bucket}/d")
            self.expect((MARKER, "d/k", None))
            self.assertEqual(watch.stdout.readline().split()[1:], ["removed", f"/{bucket}/d"])
            self.s3.delete_object_tagging(**key, VersionId=old)
            self.assertEqual(watch.stdout.readline().split()[1:], ["removed", f"/{bucket}/d/k"])

    def test_only_the_operator_names_targets(self):
        bucket = self.bucket()
        self.s3.create_bucket(Bucket="other")
        for name, wrong in [
            ("other", rule()), (bucket, rule("unknown")), (bucket, rule() | {"QueueArn": self.receiver.url}),
            (bucket, rule(events=["s3:ObjectAccessed:*"])), (bucket, rule(middle="a")),
        ]:
            self.assertEqual(code_of(lambda name=name, wrong=wrong: notify(self.s3, name, wrong)), "InvalidArgument")
        stored = self.s3.get_bucket_notification_configuration(Bucket=bucket)["QueueConfigurations"]
        self.assertEqual(stored, [rule() | {"Id": "rule-1"}, rule("dead") | {"Id": "rule-2"}])
        applied = self.site.attempt("apply", saved("buckets: {other: {notifications: [{target: hook}]}}"))
        self.assertEqual(applied.returncode, 2)
        # A renamed bucket keeps its rules, so the sender must refuse, too.
        self.s3.delete_bucket(Bucket="other")
        self.s3.create_bucket(Bucket=f"{bucket}-moved")
        notify(self.s3, f"{bucket}-moved", rule())
        self.site.minfs("mv", f"/{bucket}-moved", "/other")
        self.site.minfs("cp", "-r", f"minfs:/{bucket}", "minfs:/b-copy")
        for name in ("other", "b-copy", bucket):
            self.site.put(f"/{name}/a", "a")
        self.expect((PUT, "a", 1))
        self.assertEqual(self.receiver.events("other") + self.receiver.events("b-copy"), [])
        # Rules are compared with the targets at the start, and then once a minute.
        self.site.stop()
        self.site.start()
        servers.until("the rule is a problem", lambda: b"bucket other go nowhere" in self.site.attempt("cluster").stdout)

    def test_a_restore_from_a_backup_is_told_as_a_loss(self):
        bucket, site, place = self.bucket(rule()), self.site, servers.local_tree({})
        self.s3.put_object(Bucket=bucket, Key="a")
        self.expect((PUT, "a", 0))
        site.minfs("backup", "create", "--with-content", place)
        site.kill()
        self.addCleanup(site.start)
        restored = sites.Server("--webhooks", webhooks(Receiver()), "--restore", place)
        self.addCleanup(restored.kill)
        servers.until("the loss is told", lambda: "the site was restored" in restored.log())
        self.assertGreater(metric(restored.monitoring, 'minfs_s3_events_lost_timestamp_seconds{target="hook"'), 0)

    def own_site(self):
        """A server whose bucket `b-own` has sent the events of the keys `a` and `b`."""
        receiver = Receiver()
        site = sites.Server("--webhooks", webhooks(receiver), "--bucket", "b-own")
        self.addCleanup(site.kill)
        notify(site.s3, "b-own", rule())
        for key in "ab":
            site.s3.put_object(Bucket="b-own", Key=key, Body=b"1")
        servers.until("both have come", lambda: len(receiver.listing("b-own")) == 2)
        site.stop()
        return site, receiver

    def test_an_erasure_whose_name_no_server_remembers_is_told_as_a_loss(self):
        site, _ = self.own_site()
        options, site.more = site.more, ()
        site.start()
        site.minfs("rm", "--forever", "/b-own/a")
        site.kill()
        site.more = options
        site.start()
        servers.until("the loss is told", lambda: metric(site.monitoring, 'minfs_s3_events_lost_timestamp_seconds{target="hook"'))

    def test_removals_come_although_a_full_disk_takes_no_cursor(self):
        (site, receiver), disk = self.own_site(), servers.local_tree({})
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m", "none", disk], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", disk], check=True)
        subprocess.run(["cp", "-a", site.data, disk / "data"], check=True)
        site.data, config = disk / "data", disk / "data/config.yaml"
        config.write_text(config.read_text().replace("database: {", "database: { min_free_space: 100MiB,"))
        site.start()
        site.s3.put_object(Bucket="b-own", Key="c")
        servers.until("it sends", lambda: "c" in receiver.listing("b-own"))
        # What stays free is too little for the MetaServer, and enough for its log.
        subprocess.run(["fallocate", "--length", str(shutil.disk_usage(disk).free - (10 << 20)), disk / "other"], check=True)
        servers.until("it is full", lambda: site.attempt("--timeout", "2s", "mkdir", f"/{next(sites.NUMBERS)}").returncode)
        site.minfs("rm", "/b-own/a")
        # A change that waits for space takes 30 s.
        servers.until("it gives up", lambda: "the cursor of hook is not stored" in site.log(), 20)
        site.minfs("rm", "/b-own/b")
        servers.until("both removals come", lambda: set(receiver.listing("b-own")) == {"c"})

    def test_watch_prints_each_change_at_once(self):
        self.site.minfs("mkdir", "/watched")
        command = [servers.PROGRAMS / "minfs", *self.site.options, "--json", "watch", "/watched"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch, contextlib.ExitStack() as end:
            # After a failure, `with` would wait for ever for its end.
            end.callback(watch.kill)
            self.assertIn("watching", watch.stderr.readline())
            # A gateway with this root would store its progress there.
            self.site.minfs("mkdir", "/watched/.minfs-events")
            self.site.minfs("rm", "/watched/.minfs-events")
            self.site.put("/watched/a b", "123")
            self.assertLess({"event": "changed", "path": "/watched/a b", "size": 3}.items(), json.loads(watch.stdout.readline()).items())
            self.site.minfs("rm", "/watched/a b")
            self.assertEqual(json.loads(watch.stdout.readline())["event"], "removed")
            self.site.minfs("rm", "/watched")
            self.assertEqual(watch.wait(60), 5)


class Walk:
    """Random changes of one bucket through all doors. Many are refused, which is no fault."""

    def __init__(self, case, site, console, bucket, seed):
        self.site, self.bucket, self.dice, self.console = site, bucket, random.Random(seed), console
        self.top, self.browser = sites.mount(case, site) / bucket, signed_in(site, console)

    def step(self, s3):
        dice, site, top = self.dice, self.site, self.top
        key, other = ("/".join(dice.choices("abc", k=dice.randint(1, 3))) for _ in range(2))
        path, body = f"/{self.bucket}/{key}", dice.randbytes(dice.choice([0, 5, 50, 20_000]) + dice.randrange(2))

        def delete_version():
            found = s3.list_object_versions(Bucket=self.bucket, Prefix=key)
            for version in (found.get("Versions", []) + found.get("DeleteMarkers", []))[:1]:
                s3.delete_object(Bucket=self.bucket, Key=version["Key"], VersionId=version["VersionId"])

        change = dice.choice([
            *[lambda: s3.put_object(Bucket=self.bucket, Key=key + dice.choice(["", "", "/"]), Body=body)] * 4,
            lambda: s3.delete_object(Bucket=self.bucket, Key=key + dice.choice(["", "/"])),
            lambda: s3.copy_object(Bucket=self.bucket, Key=other, CopySource=path),
            delete_version,
            lambda: site.attempt("put", "-", path, content=body),
            lambda: site.attempt("append", "-", path, content=body),
            lambda: site.attempt("mv", path, f"/{self.bucket}/{other}"),
            lambda: site.attempt("rm", "-r", path),
            lambda: site.attempt("restore", path),
            lambda: site.attempt("chmod", "750", path),
            lambda: self.browser.put(f"{self.console}upload", body, params={"path": path, "size": len(body), "replace": "1"}),
            lambda: (top / key).write_bytes(body),
            lambda: (top / key).mkdir(parents=True),
            lambda: (top / key).rename(top / other),
            lambda: ((top / key).rename(top / other), (top / key).write_bytes(body)),
            lambda: os.link(top / key, top / other),
            lambda: shutil.rmtree(top / key),
            lambda: (top / key).unlink(),
        ])
        with contextlib.suppress(OSError, ClientError, BotoCoreError):
            change()


class Refused(unittest.TestCase):
    def test_more_refused_events_than_fit_hold_back_no_other_bucket_and_come_later_or_end_with_their_rule(self):
        receiver, names = Receiver(), [str(number) for number in range(12_000)]
        site = sites.Server("--webhooks", webhooks(receiver), "--bucket", "b-kept,b-ended,b-other")
        self.addCleanup(site.kill)
        receiver.refused = {f"raw{slash}{name}" for name in names for slash in ("/", "%2F")}
        folder = servers.local_tree(dict.fromkeys(names, "x"))
        for bucket in ("b-kept", "b-ended", "b-other"):
            notify(site.s3, bucket, rule())
        for bucket in ("b-kept", "b-ended"):
            site.minfs("cp", "-r", folder, "minfs:/raw")
            site.minfs("mv", "/raw", f"/{bucket}/raw")
        site.put("/b-other/a", "a")
        servers.until("the other event comes", lambda: receiver.listing("b-other"))
        notify(site.s3, "b-ended")
        servers.until("the events end", lambda: "have ended with their rule" in site.log())
        receiver.refused = set()
        servers.until("all have come", lambda: sum(key != "raw/" for key in receiver.listing("b-kept")) == len(names), 120)
        self.assertLessEqual(set(receiver.listing("b-ended")), {"raw/"})


class Random(unittest.TestCase):
    def run_walks(self, site, receiver, s3, console, accident):
        buckets = []
        for seed in range(int(os.environ.get("MINFS_EVENT_SEEDS", 2))):
            buckets.append(bucket := f"b-{next(sites.NUMBERS)}-seed-{seed}")
            s3().create_bucket(Bucket=bucket)
            if seed % 2:
                s3().put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
            notify(s3(), bucket, rule(), rule("dead"))
            walk = Walk(self, site, console, bucket, seed)
            for step in range(int(os.environ.get("MINFS_EVENT_STEPS", 100))):
                walk.step(s3())
                if step % 25 == 0:
                    receiver.failures = walk.dice.choice([0, 0, 0.3, 1])
                if step % 100 == 70:
                    accident(walk.dice)
            os.listdir(walk.top)
            subprocess.run(["sync", "-f", walk.top], check=False)
            receiver.failures, end = 0, time.monotonic() + servers.PATIENCE
            while receiver.listing(bucket) != listing(s3(), bucket) and time.monotonic() < end:
                time.sleep(0.2)
            told, real = receiver.listing(bucket), listing(s3(), bucket)
            wrong = {key: (told.get(key), real.get(key)) for key in told | real if told.get(key) != real.get(key)}
            events = [it["s3"]["object"] for it in receiver.records if it["key"] in wrong and it["s3"]["bucket"]["name"] == bucket]
            histories = [site.attempt("--json", "log", f"/{bucket}/{key}").stdout for key in wrong]
            self.assertFalse(wrong, f"seed {seed}: {events} {histories}")
        print(f"{len(receiver.records)} events give the listings of {len(buckets)} buckets")

    def test_a_server_that_is_killed(self):
        receiver = Receiver()
        site = sites.Server("--webhooks", webhooks(receiver))
        self.run_walks(site, receiver, lambda: site.s3, site.url, lambda _: (site.kill(), site.start()))

    def test_a_cluster_whose_gateways_and_servers_are_killed(self):
        receiver, cluster = Receiver(), servers.cluster()
        gateways = [sites.Gateway(cluster, "--webhooks", webhooks(receiver)) for _ in range(2)]
        clients = [gateway.client("s3", cluster.key) for gateway in gateways]

        def accident(dice):
            for gateway in dice.sample(gateways, dice.randint(1, 2)):
                gateway.kill()
                gateway.start()
            for name in dice.sample(["m1", "m2", "m3"], dice.choice([1, 3])):
                cluster.kill(name)
            cluster.wait_until_whole()

        self.run_walks(cluster, receiver, lambda: random.choice(clients), cluster.url, accident)
