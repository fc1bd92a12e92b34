"""A mount copies a tree over a slow link, or without DataServers, while another mount lists it. scripts/faults.sh runs it.

Each fault lasts longer than the 30 s for which the leader waits for a lease. The cluster has one DataServer.
"""

import contextlib
import os
import threading
import time
from pathlib import Path

from harness import BUSY, KIB, MIB, Mount, Skipped, ask, check, differences, ended, files_of, fill, main, need_root
from harness import remote, run, session_of, start, together, until

FAULT_SECONDS = 40
# The longest wait that a mount may cause.
PROMISED_SECONDS = 10
SMALL = [100, 4 * KIB, 16 * KIB]


def copy_during(fault, mount, b, groups, longest_wait=PROMISED_SECONDS):
    """Copies a directory for each group of sizes into `d`, in this order."""
    sources, waits, is_over = [files_of(sizes) for sizes in groups], [], threading.Event()
    fill(mount.path / "d")
    session = session_of(mount.path)["id"]

    def walk(directory):
        began = time.monotonic()
        entries = list(os.scandir(directory))
        waits.append(time.monotonic() - began)
        for entry in entries:
            if entry.is_dir():
                walk(entry)

    def look():
        # The pauses let the mount take its write lease again, and fill its queue.
        while not is_over.wait(4):
            walk(b / "d")

    def copy():
        try:
            with fault:
                cp = start("cp", "-r", *sources, mount.path / "d")
                time.sleep(FAULT_SECONDS)
            ended(cp)
        finally:
            is_over.set()

    together(look, copy)
    lost = [name for source in sources for name in differences(source, b / "d" / source.name)]
    assert not lost, f"{len(lost)} closed files are lost"
    assert session_of(mount.path)["id"] == session
    assert max(waits) < longest_wait + BUSY, waits
    return f"{len(waits)} listings, longest wait {max(waits):.1f} s"


@contextlib.contextmanager
def another_machine():
    """A network namespace whose link `uplink` leads to the loopback addresses of this one. Yields how to run a command there."""
    need_root()
    if run("ip", "route"):
        raise Skipped("it needs a network namespace of its own: scripts/faults.sh --only mounts")
    holder = start("unshare", "--net", "sleep", 600)
    try:
        until("the namespace exists", lambda: Path(f"/proc/{holder.pid}/comm").read_text() == "sleep\n")
        there = ["nsenter", "--net", "--target", holder.pid]
        run("ip", "link", "add", "downlink", "type", "veth", "peer", "name", "uplink", "netns", holder.pid)
        configure = 'ip addr add "$2/24" dev "$1"; ip link set "$1" up; echo 1 >"/proc/sys/net/ipv4/conf/$1/route_localnet"'
        run("sh", "-ec", configure, "sh", "downlink", "192.0.2.1")
        run(*there, "sh", "-ec", configure, "sh", "uplink", "192.0.2.2")
        run(*there, "ip", "route", "add", "127.0.0.0/8", "via", "192.0.2.1")
        yield there
    finally:
        holder.kill()
        holder.wait()


@check
def a_slow_uplink_loses_no_closed_file(a, b):
    @contextlib.contextmanager
    def slow():
        run(*there, "tc", "qdisc", "add", "dev", "uplink", "root", "tbf", "rate", "4mbit", "burst", "32k", "latency", "50ms")
        yield
        run(*there, "tc", "qdisc", "del", "dev", "uplink", "root")

    with another_machine() as there, Mount(remote(a), before=there) as mount:
        return copy_during(slow(), mount, b, [SMALL * 50, [300 * KIB] * 100, SMALL * 50, [5 * MIB]])


@check
def an_uplink_that_slows_down_loses_no_closed_file(a, b):
    @contextlib.contextmanager
    def slowing():
        def slow_down():
            until("cp is at full speed", lambda: sum(len(names) for _, _, names in os.walk(mount.path / "d")) > 400)
            run(*there, "tc", "qdisc", "add", "dev", "uplink", "root", "tbf", "rate", "1mbit", "burst", "32k", "latency", "50ms")

        slower = threading.Thread(target=slow_down)
        slower.start()
        yield
        slower.join()
        run(*there, "tc", "qdisc", "del", "dev", "uplink", "root")

    with another_machine() as there, Mount(remote(a), before=there) as mount:
        # A full queue of 2 MiB takes 17 s then.
        return copy_during(slowing(), mount, b, [[12 * KIB] * 2000], longest_wait=30)


@check
def absent_dataservers_lose_no_closed_file(a, b):
    @contextlib.contextmanager
    def absent():
        ask("kill-dataserver 0")
        try:
            yield
        finally:
            ask("start-dataserver 0")

    with Mount(remote(a)) as mount:
        return copy_during(absent(), mount, b, [SMALL * 30, [*SMALL, 300 * KIB] * 20, [5 * MIB]])


main()
