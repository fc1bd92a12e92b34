"""A folder of a million names, and a file of 5 GB. Prints the times and the memory of `minfs console`.

MINFS_SCALE divides the sizes.
"""

import filecmp
import os
import re
import statistics
import subprocess
import time
from pathlib import Path

import servers
from browser import Case, expect

SCALE = int(os.environ.get("MINFS_SCALE", "1"))
NAMES, BYTES, MIB = 1_000_000 // SCALE, 5_000_000_000 // SCALE, 1 << 20


class Large(Case):
    def setUp(self):
        super().setUp()
        # A process of its own, so that its memory is not that of the servers.
        key = {"MINFS_ACCESS_KEY": servers.KEY[0], "MINFS_SECRET_KEY": servers.KEY[1]}
        self.console = servers.start("minfs", *self.servers.options, "console", "--listen", "127.0.0.1:0", environment=key)
        self.servers.url = self.console.stdout.readline().split()[-1]
        self.page = self.sign_in(servers.KEY)
        self.page.set_default_timeout(900_000)
        print(f"\nidle: {self.peak_memory()} MiB")

    def peak_memory(self):
        return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.console.pid}/status").read_text())[1]) // 1024

    def check_memory(self, after):
        print(f"peak memory after {after}: {self.peak_memory()} MiB")
        self.assertLess(self.peak_memory(), 128)

    def first_page(self, what, at, rows):
        """The time until the last byte of the page, as the browser measures it."""
        times = []
        for _ in range(7):
            self.open(self.dir, more=f"&at={at}")
            times.append(self.page.evaluate("performance.getEntriesByType('navigation')[0].responseEnd"))
            expect(self.page.get_by_role("slider")).to_be_visible()
        print(f"first page, {what}: median {statistics.median(times):.0f} ms, at most {max(times):.0f} ms")
        self.assertEqual(self.page.locator("tbody tr").count(), rows)
        # A slow page fails the test, but the later steps still run, so that it cannot hide a faulty restore.
        with self.subTest(what):
            self.assertLess(statistics.median(times), 200)

    def test_a_million_names(self):
        self.servers.minfs("mkdir", self.dir)
        self.servers.minfs("snapshot", "create", "empty")
        for first in range(0, NAMES, 10_000):
            self.servers.minfs("touch", *(f"{self.dir}/name-{number:07}" for number in range(first, first + 10_000)))
        self.servers.minfs("snapshot", "create", "full")
        self.first_page("now", "", 200)
        self.first_page("before any name was made", "empty", 200)
        self.open(self.dir)
        _, archive = self.download("Download")
        listed = subprocess.run(["tar", "tf", archive], capture_output=True, check=True).stdout
        self.assertEqual(listed.count(b"\n"), NAMES + 1)
        self.check_memory("the download of the folder")
        for first in range(0, NAMES, 10_000):
            self.servers.minfs("rm", *(f"{self.dir}/name-{number:07}" for number in range(first, first + 10_000)))
        self.servers.minfs("snapshot", "create", "emptied")
        self.first_page("before all were deleted", "full", 200)
        self.first_page("after all were deleted", "emptied", 0)
        self.open(self.dir, more="&at=full")
        self.press("Restore this folder")
        self.page.get_by_role("dialog").wait_for()
        began = time.monotonic()
        self.answer("Restore")
        self.page.locator(".notice").wait_for()
        print(f"restore: {time.monotonic() - began:.0f} s")
        self.expect_text(".head", f"{NAMES:,} items")
        self.check_memory("the restore")

    def test_five_gigabytes(self):
        source = servers.local_tree({}) / "large"
        with open(source, "wb") as file:
            file.writelines(os.urandom(min(MIB, BYTES - first)) for first in range(0, BYTES, MIB))
        self.servers.minfs("mkdir", self.dir)
        self.open(self.dir)
        began = time.monotonic()
        self.drop(source)
        self.page.wait_for_function("() => document.querySelector('progress').position > 0.1")
        self.assertLess(self.page.locator("progress").evaluate("bar => bar.position"), 1)
        self.page.get_by_text("Upload complete").wait_for()
        print(f"upload: {time.monotonic() - began:.0f} s")
        self.check_memory("the upload")
        began = time.monotonic()
        _, copy = self.download("Download large")
        print(f"download: {time.monotonic() - began:.0f} s")
        self.assertTrue(filecmp.cmp(source, copy, shallow=False))
        self.check_memory("the download")
