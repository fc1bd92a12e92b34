"""Counts the bytes and the calls of usual work. The suite has a network of its own, so loopback carries nothing else."""

import os
import random
import unittest
from pathlib import Path

from sites import Server, metric, mount, servers


def moved():
    return next(int(line.split()[1]) for line in Path("/proc/net/dev").read_text().splitlines() if "lo:" in line)


class Mounts(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.site = Server()
        cls.images = {f"{number:03}": os.urandom(100_000) for number in range(400)}
        cls.site.minfs("cp", "-r", servers.local_tree(cls.images), "minfs:/images")

    def locations(self):
        port = int(self.site.options[1].rpartition(":")[2])
        return metric(f"http://localhost:{port + 3000}", 'minfs_requests_total{service="minfs.v1.FileSystem",method="Locate')

    def test_any_order_fetches_little_more_than_it_reads_and_shares_its_locates(self):
        draw, names = random.Random(1), sorted(self.images)
        for cache, wanted in [("16M", draw.sample(names, 100)), ("1G", draw.sample(names, 45)), ("16M", names[::-1])]:
            top = mount(self, self.site, "--cache-size", cache) / "images"
            self.assertEqual(sorted(os.listdir(top)), names)
            located, before = self.locations(), moved()
            for name in wanted:
                self.assertTrue((top / name).read_bytes() == self.images[name])
            self.assertLess(moved() - before, 1.5 * len(wanted) * 100_000)
            self.assertIn(self.locations() - located, range(1, len(wanted) // 2))

    def test_what_was_prefetched_is_not_read_after_a_change(self):
        for size in (100_000, 300_000):
            self.site.minfs("cp", "-r", servers.local_tree({str(number): bytes(size) for number in range(5)}), f"minfs:/{size}")
            top = mount(self, self.site) / str(size)
            for name in sorted(os.listdir(top))[:3]:
                self.assertTrue((top / name).read_bytes() == bytes(size))
            new = os.urandom(size)
            self.site.s3.put_object(Bucket=str(size), Key="3", Body=new)
            with (top / "4").open("r+b") as file:
                file.write(b"new")
            self.assertTrue((top / "3").read_bytes() == new)
            self.assertTrue((top / "4").read_bytes() == b"new" + bytes(size - 3))


class S3Requests(unittest.TestCase):
    def cost(self, site, work):
        """The calls of the MetaServer's file system, and the log entries."""
        port = int(site.options[1].rpartition(":")[2])
        names = ['minfs_requests_total{service="minfs.v1.FileSystem"', "minfs_raft_last_log_index"]
        before = [metric(f"http://localhost:{port + 3000}", name) for name in names]
        work()
        return [metric(f"http://localhost:{port + 3000}", name) - then for name, then in zip(names, before, strict=True)]

    def test_a_request_costs_few_calls_and_entries(self):
        site = Server("--bucket", "data")
        s3, tags = site.s3, {"TagSet": [{"Key": "a", "Value": "b"}]}
        flat, deep = [f"k{number}" for number in range(40)], [f"d{number}/k" for number in range(40)]
        for key in flat + deep:
            s3.put_object(Bucket="data", Key=key, Body=b"x")
        steps = {
            "head": (lambda: [s3.head_object(Bucket="data", Key=key) for key in flat], 1, 0),
            "tag": (lambda: [s3.put_object_tagging(Bucket="data", Key=key, Tagging=tags) for key in flat], 2, 1),
            "delete": (lambda: [s3.delete_object(Bucket="data", Key=key) for key in flat], 3, 1),
            "delete folders": (lambda: s3.delete_objects(Bucket="data", Delete={"Objects": [{"Key": key} for key in deep]}), 3, 1),
        }
        for name, (work, calls, entries) in steps.items():
            cost = self.cost(site, work)
            # The server's own work, such as collecting garbage, adds a few.
            self.assertLess(cost[0], 40 * (calls + 0.5), name)
            self.assertLess(cost[1], 40 * (entries + 0.5), name)
