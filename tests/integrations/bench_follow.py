"""Measures what `minfs backup follow` costs: the bytes of each kind of change, the source's work, and the follower's memory.

Usage: MINFS_BIN_DIR=target/release unshare --net --mount python3 tests/integrations/bench_follow.py [FILES]
"""

import os
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

import peers  # noqa: F401 (it finds boto3)

# isort: split
from sites import mount, servers
from test_follow import MIB, Case, Follower, patch

BATCH = 20_000


def cpu_seconds(process):
    return sum(map(int, Path(f"/proc/{process.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


def cost_at_the_source(site, far, name, work):
    """Alternates runs beside a running and a suspended follower. The journal runs in both."""
    runs = {signal.SIGCONT: [], signal.SIGSTOP: []}
    for number in range(10):
        order = list(runs)[number % 2]
        far.catch_up(600)
        far.process.send_signal(order)
        began, used = time.monotonic(), cpu_seconds(site.process)
        work(f"{name}-{number}")
        runs[order].append((time.monotonic() - began, cpu_seconds(site.process) - used))
        far.process.send_signal(signal.SIGCONT)
    beside, alone = ([statistics.median(column) for column in zip(*all_runs, strict=True)] for all_runs in runs.values())
    print(f"{name}: {beside[0]:.2f} s against {alone[0]:.2f} s; the source's CPU time {beside[1]:.2f} s against {alone[1]:.2f} s")


def main(case, files):
    site = case.site("--bucket", "top")
    tree = servers.local_tree({f"{number // 100}/{number}": os.urandom(100) for number in range(BATCH)})
    subprocess.run(["tar", "-cf", servers.WORK / "tree.tar", "-C", tree, "."], check=True)
    top = mount(case, site) / "top"

    def put(name):
        site.minfs("sync", f"{tree}/", f"minfs:/top/{name}")

    for number in range(files // BATCH):
        put(number)
    began = time.monotonic()
    far = Follower(case, site.options, every="5s")
    far.catch_up(1200)
    print(f"the first backup of {files} files: {time.monotonic() - began:.0f} s")
    for name, change in {
        "a new file of 32 MiB": lambda: site.put("/top/large", os.urandom(32 * MIB)),
        "a new file of 100 bytes": lambda: site.put("/top/small", os.urandom(100)),
        "a renamed folder": lambda: site.minfs("mv", "/top/0", "/top/renamed"),
        "a patch of 4 KiB": lambda: patch(top / "large", MIB, os.urandom(4096)),
        "a deleted file": lambda: site.minfs("rm", "/top/large"),
        "nothing": far.catch_up,
    }.items():
        steps, content = len(far.steps()), far.content_bytes()
        change()
        far.catch_up()
        print(f"{name}: {sum(it.stat().st_size for it in far.steps()[steps:])} bytes of steps, {far.content_bytes() - content} of bundles")
    began = time.monotonic()
    case.site("--restore", far.vault).kill()
    print(f"the far site serves after {time.monotonic() - began:.0f} s")
    cost_at_the_source(site, far, "puts", put)
    cost_at_the_source(site, far, "tar", lambda name: subprocess.run(["tar", "-xf", servers.WORK / "tree.tar", f"--one-top-level={name}"], cwd=top, check=True))
    print("the follower's peak memory:", int(Path(f"/proc/{far.process.pid}/status").read_text().split("VmHWM:")[1].split()[0]) >> 10, "MiB")


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    owner = Case()
    try:
        main(owner, int(sys.argv[1]) if sys.argv[1:] else 1_000_000)
    finally:
        owner.doCleanups()
