"""Measures what `minfs backup follow` costs its source.

Usage: MINFS_BIN_DIR=target/release unshare --net --mount python3 tests/integrations/bench_follow.py
"""

import os
import statistics
import subprocess
import time
from pathlib import Path

import peers  # noqa: F401 (it finds boto3)

# isort: split
from sites import mount, servers
from test_follow import Case, Follower

BATCH = 20_000
ROUNDS = 7


def cpu_seconds(process):
    return sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


def put(site, tree, name):
    site.minfs("sync", f"{tree}/", f"minfs:/top/{name}")


def cost_at_the_source(case, tree):
    """Compares a followed server with one that nobody follows. The follower has a core of its own, as on another machine."""
    near_core, far_core = sorted(os.sched_getaffinity(0))[:2]
    archive = servers.WORK / "tree.tar"
    subprocess.run(["tar", "-cf", archive, "-C", tree, "."], check=True)
    os.sched_setaffinity(0, {near_core})
    followed = case.site("--bucket", "top")
    alone = case.site("--bucket", "top")
    tops = {site: mount(case, site) / "top" for site in (followed, alone)}
    os.sched_setaffinity(0, {far_core})
    far = Follower(case, followed.options, every="5s")
    os.sched_setaffinity(0, {near_core})
    far.catch_up()

    def tar(site, _, name):
        subprocess.run(["tar", "-xf", archive, f"--one-top-level={name}"], cwd=tops[site], check=True)

    def measure(work, site, name):
        """The CPU time includes the steps that follow the work."""
        used = cpu_seconds(site.process)
        began = time.monotonic()
        work(site, tree, name)
        seconds = time.monotonic() - began
        far.catch_up(600)
        return seconds, cpu_seconds(site.process) - used

    for work in (put, tar):
        rounds = []
        for number in range(ROUNDS):
            order = (followed, alone) if number % 2 else (alone, followed)
            rounds.append({site: measure(work, site, f"{work.__name__}-{number}") for site in order})
        for column, what in enumerate(["time", "the source's CPU time"]):
            ratios = sorted(it[followed][column] / it[alone][column] for it in rounds)
            base = statistics.median(it[alone][column] for it in rounds)
            print(f"{work.__name__}, {what}: {statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}) times {base:.2f} s")


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    owner = Case()
    try:
        batch = servers.local_tree({f"{number // 100}/{number}": os.urandom(100) for number in range(BATCH)})
        cost_at_the_source(owner, batch)
    finally:
        owner.doCleanups()
