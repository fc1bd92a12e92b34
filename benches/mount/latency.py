"""Counts the serial round trips of daily work in a distant mount. scripts/bench-latency.sh describes the options."""

import argparse
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from latency_work import DATA, WORKLOADS, Workload
from systems import TOOLS, Site, kill_with_children, listens, moosefs_servers

SERVER, CLIENT = "10.77.0.1", "10.77.0.2"

# Returns the command that mounts a system at a directory.
Mounter = Callable[[Path], list[object]]


def link(site: Site, round_trip_ms: float, mbit: float) -> list[str]:
    """Creates the host CLIENT behind the link. Returns the beginning of a command that runs there."""
    (site.dir / "counts").write_bytes(bytes(32))
    site.run("cc", "-std=c23", "-O2", "-o", "wire", Path(__file__).with_name("wire.c"))
    site.start("./wire", round_trip_ms, mbit, ready=lambda: "client:" in Path("/proc/net/dev").read_text())
    host = site.start("unshare", "--net", "sh", "-c", ": >host; exec sleep 7200", ready=Path("host").exists).pid
    site.run("ip", "link", "set", "client", "netns", host)
    there = ["nsenter", f"--net=/proc/{host}/ns/net"]
    for on, device, own, other in [([], "server", SERVER, CLIENT), (there, "client", CLIENT, SERVER)]:
        site.run(*on, "ip", "link", "set", "lo", "up")
        site.run(*on, "ip", "address", "add", own, "dev", device)
        site.run(*on, "ip", "link", "set", device, "up", "mtu", 9000, "txqueuelen", 10000)
        site.run(*on, "ip", "route", "add", other, "dev", device, "congctl", "cubic")
    return there


def minfs_server(site: Site, *options: str) -> None:
    key = ["MINFS_ACCESS_KEY=testkey", "MINFS_SECRET_KEY=testsecret123"]
    site.start("env", *key, "minfs", "server", "--data", "data", *options, ready=lambda: b"MinFS is ready" in Path("log").read_bytes())


def minfs(site: Site) -> Mounter:
    minfs_server(site, "--network", SERVER)
    for command in ("mkdir /v", "user add anna", "user grant anna write /v", "user invite anna --to invitation", "connect invitation"):
        site.run("minfs", *command.split())
    return lambda at: ["minfs", "mount", "/v", at]


def juicefs(site: Site) -> Mounter:
    program, redis = [TOOLS / "juicefs/bin/juicefs", "--no-agent"], f"redis://{SERVER}/1"
    minfs_server(site, "--s3", f"{SERVER}:9000", "--bucket", "objects")
    site.start("redis-server", "--protected-mode", "no", "--save", "", ready=lambda: listens(6379))
    key = ["--access-key", "testkey", "--secret-key", "testsecret123"]
    site.run(*program, "format", "--storage", "minio", "--bucket", f"http://{SERVER}:9000/objects", *key, redis, "volume")
    options = ["--no-usage-report", "--no-syslog", "--backup-meta", "0"]
    return lambda at: [*program, "mount", *options, "--cache-dir", f"{at}-cache", "--log", f"{at}.log", redis, at]


def moosefs(site: Site) -> Mounter:
    mount = moosefs_servers(site, SERVER, 1)
    return lambda at: [*mount, at]


SYSTEMS = {"minfs": minfs, "juicefs": juicefs, "moosefs": moosefs}


class Mount:
    """A mount point, whose process can be replaced by a new one with empty caches."""

    def __init__(self, site: Site, name: str, host: list[str], mounter: Mounter) -> None:
        self.site, self.at = site, site.dir / name
        self.command = [*host, *mounter(self.at)]
        self.process = site.mount(self.at, *self.command)

    def renew(self, keeps_disk_cache: bool = False) -> None:
        self.site.until(f"umount {self.at}")
        self.process.wait(120)
        self.at.rmdir()
        if not keeps_disk_cache:
            shutil.rmtree(f"{self.at}-cache", ignore_errors=True)
        self.process = self.site.mount(self.at, *self.command)


def counts() -> tuple[int, int]:
    """Returns the client's round trips and received bytes so far."""
    _, chain, _, received = struct.unpack("4q", Path("counts").read_bytes())
    return chain, received


def measure(system: str, far: Mount, work: Workload, state: str, limit: int) -> bool:
    """Prints one row. Returns whether the work has succeeded within its limits."""
    with ExitStack() as running:
        if state == "shared":
            writer = running.enter_context(subprocess.Popen(["sh", "-c", f"while date >>near/{work.data}/job.log; do sleep 0.5; done"]))
            running.callback(kill_with_children, writer)
        elif state != "warm":
            far.renew(keeps_disk_cache=state == "remount")
        time.sleep(2 if state in ("warm", "shared") else 0.3)
        before, began = counts(), time.monotonic()
        code = subprocess.call(["timeout", "-k", "2", str(limit), "bash", "-o", "pipefail", "-c", work.command], stdout=subprocess.DEVNULL)
        seconds = time.monotonic() - began
        round_trips, received = (now - then for now, then in zip(counts(), before, strict=True))
    is_too_much = (system, state) == ("minfs", "cold") and (round_trips > work.round_trips or received > work.received)
    note = f" FAILED with code {code}" if code else " TOO MUCH" * is_too_much
    print(f"| {system} | {work.name} | {state} | {seconds:.2f} | {round_trips} | {received / 2**20:.1f} |{note}", flush=True)
    return not note


def measure_system(system: str, site: Site, options: argparse.Namespace) -> list[bool]:
    workloads = [work for work in WORKLOADS if re.search(options.only, work.name)]
    there = link(site, options.round_trip, options.mbit)
    mounter = SYSTEMS[system](site)
    near = Mount(site, "near", [], mounter)
    for data in sorted({work.data for work in workloads}):
        site.run("sh", "-c", DATA[data])
    if system == "minfs":
        # The MetaServers answer with the content of the newest 64 MiB of tiny files. Measure files that are older than that.
        site.run("sh", "-c", "mkdir near/later && head -c 70M /dev/urandom | split -a 4 -b 16000 - near/later/")
    site.run("sync", "near")
    near.renew()
    far = Mount(site, "far", there, mounter)
    return [measure(system, far, work, state, options.limit) for work in workloads for state in work.states.split()]


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench-latency.sh")
    for option, default in [("--round-trip", 20), ("--mbit", 1000), ("--limit", 300)]:
        parser.add_argument(option, type=int, default=default)
    parser.add_argument("--only", default="")
    parser.add_argument("systems", nargs="*", default=["minfs"])
    options = parser.parse_args()
    if not set(options.systems) <= set(SYSTEMS) or not any(re.search(options.only, work.name) for work in WORKLOADS):
        parser.error(f"the systems are {', '.join(SYSTEMS)}, and the workloads are: {'; '.join(work.name for work in WORKLOADS)}")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    path = f"{os.environ['MINFS_BIN_DIR']}:{os.environ['PATH']}"
    print("| system | work | mount | seconds | round trips | MiB received |\n|---|---|---|---:|---:|---:|")
    results = []
    for system in options.systems:
        with tempfile.TemporaryDirectory(prefix="minfs-bench-") as directory, ExitStack() as running:
            os.chdir(directory)
            # No program gets the caller's proxies, keys or saved connection.
            os.environ.clear()
            os.environ.update(HOME=directory, PATH=path, AWS_EC2_METADATA_DISABLED="true")
            results += measure_system(system, Site(Path(directory), running, 9422), options)
    sys.exit(not all(results))


main()
