"""The page of the cluster, and the console while servers die."""

import os
import re
import subprocess

import servers
from browser import Case, expect


class Cluster(Case):
    start_servers = staticmethod(servers.cluster)

    def setUp(self):
        super().setUp()
        self.addCleanup(self.servers.wait_until_whole)
        self.servers.fill(self.dir, {str(number): os.urandom(100_000) for number in range(8)})

    def expect_answer(self, level):
        expect(self.page.locator("#answer")).to_have_class(re.compile(level))

    def test_a_dead_dataserver_turns_the_page_red_and_its_return_green(self):
        self.press("Cluster")
        self.expect_answer("good")
        self.expect_text("#answer", "HEALTHY: every file has all its replicas")
        self.expect_text("#answer", "Survives the loss of any 1 host or 2 disks")
        self.expect_text("#servers", "zone west")
        self.expect_text("#space", "KiB")
        self.expect_text("#certificates", "MetaServer m")
        expect(self.page.locator("#backup time")).to_be_visible()
        self.press("All backups")
        self.expect_text("#backups", "Metadata and content")
        self.press("Cluster")
        self.servers.kill("ds2")
        self.expect_answer("bad")
        self.expect_text("#answer", "DataServer ds2")
        # With two left, no repair makes a further stop safe.
        self.servers.kill("ds1")
        self.press("Drain: ds3")
        self.expect_text("dialog", "Do not stop ds3")
        self.press("Cancel", "dialog")
        self.servers.wait_until_whole()
        self.expect_answer("good")
        self.expect_text("#requests", "a second")

    def test_a_dead_mount_is_listed_and_ended(self):
        point = servers.local_tree({"<img onerror>/": ""}) / "<img onerror>"
        mount = servers.start("minfs", *self.servers.options, "mount", point)
        self.addCleanup(subprocess.run, ["fusermount3", "-uzq", point])
        (listed,) = servers.until("it is described", lambda: [it for it in self.servers.json("mounts") if it["description"]])
        mount.kill()
        self.press("Users")
        self.press("Mounts")
        self.expect_text("#mounts", str(point))
        self.press(f"End the session {listed['id']}")
        self.expect_text("#mounts", "Nothing is mounted")
        self.assertEqual(self.servers.json("mounts"), [])

    def test_maintenance_and_drain(self):
        self.press("Cluster")
        self.expect_answer("good")
        for action, button, state in [("Maintenance", "Begin maintenance", "maintenance"), ("Drain", "Drain", "drain")]:
            self.press(f"{action}: ds4")
            self.expect_text("dialog", "ds4 can be stopped")
            self.answer(button)
            self.expect_text("#servers tr:has-text('ds4') .state", state)
            self.assertIn(state, self.servers.minfs("cluster").decode().lower())
            self.press(f"End {action.lower()}: ds4")
            self.answer("End it")
            self.expect_text("#servers tr:has-text('ds4') .state", "running")

    def test_pages_wait_through_a_failover_and_explain_an_outage(self):
        watching = self.sign_in(self.servers.key, f"{self.servers.url}cluster")
        self.open(self.dir)
        self.press("New folder")
        self.servers.kill(self.servers.json("cluster")["leader"])
        self.answer("Make folder", name="after")
        self.expect_text(".notice", "after")
        self.press("New folder")
        expect(self.page.get_by_role("dialog")).to_be_visible()
        self.servers.kill(min(name for name in self.servers.running if name.startswith("m")))
        self.answer("Make folder", name="later")
        self.expect_text("dialog", "Waiting for the cluster")
        expect(watching.locator("#answer")).to_contain_text("UNAVAILABLE")
        expect(watching.locator("#answer")).to_contain_text("Start it")
        self.servers.wait_until_whole()
        self.expect_text(".notice", "later")
