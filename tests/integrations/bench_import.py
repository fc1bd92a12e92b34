"""Times `minfs import` and `mc mirror` in turns, from one MinIO into one `minfs server`, and shows their peak memory.

Usage: MINFS_BIN_DIR=target/release unshare --net python3 tests/integrations/bench_import.py [ROUNDS]
"""

import os
import statistics
import subprocess
import sys
import time

import peers

# isort: split
import imports
from sites import Server, servers


def measure(**command):
    """Returns the seconds and the peak memory in MiB."""
    began = time.monotonic()
    _, status, usage = os.wait4(subprocess.Popen(**command).pid, 0)
    assert status == 0, command
    return time.monotonic() - began, usage.ru_maxrss >> 10


def compare(size, count, rounds):
    bucket, files = f"size-{size}-count-{count}", servers.local_tree({})
    for number in range(count):
        (files / str(number // 500)).mkdir(exist_ok=True)
        (files / f"{number // 500}/{number}").write_bytes(os.urandom(size))
    assert peers.shell(f"mc mb old/{bucket} && mc -q mirror {files} old/{bucket} >/dev/null").returncode == 0
    results = {"import": [], "mirror": []}
    for turn in range(rounds):
        for name in sorted(results, reverse=turn % 2 == 1):
            site = Server(MINFS_BUCKETS=bucket)
            peers.alias("new", site.endpoint)
            mirror = {"args": ["mc", "-q", "mirror", f"old/{bucket}", f"new/{bucket}"], "env": peers.MC, "stdout": subprocess.DEVNULL}
            results[name].append(measure(**(mirror if name == "mirror" else imports.command(site, URL, bucket))))
            site.kill()
    for name, runs in results.items():
        seconds, memory = statistics.median(run[0] for run in runs), max(run[1] for run in runs)
        print(f"{count} x {size} bytes, {name}: {count / seconds:.0f} objects/s, {count * size / seconds / 2**20:.1f} MiB/s, {memory} MiB")


subprocess.run([servers.ROOT / "scripts/checks/optimized.sh", servers.PROGRAMS], check=True)
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
URL = peers.minio()[1]
peers.alias("old", URL)
ROUNDS = int(sys.argv[1]) if sys.argv[1:] else 3
compare(4 << 10, 2000, ROUNDS)
compare(32 << 20, 12, ROUNDS)
