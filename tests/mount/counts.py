"""What everyday work costs in entries of the Raft log, and in requests of the kernel. A round of Raft costs the same whatever it carries.

Each piece of work runs once. A slow machine needs more entries, because a mount sends a batch after LINGER even if the batch is not
full. So every build has a limit for the entries that this timer does not explain. An optimized build also has a limit for all entries.
"""

import json
import os
import socket
import sqlite3
import sys
import time
import urllib.request

import programs
from harness import PROGRAM, Mount, ask, check, differences, ended, local, main, minfs, opened, python, remote, run, sync
from harness import after_back_off, long_check, session_of, until

# In seconds, as in crates/client/src/session/sender.rs.
LINGER = 0.08
FILES = 400
IS_OPTIMIZED = "/debug/" not in PROGRAM

COMMITS = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=100)
db.execute(f"pragma synchronous = {sys.argv[3]}")
for _ in range(int(sys.argv[2])):
    db.execute("begin immediate")
    db.execute("insert into t values (randomblob(200))")
    db.execute("commit")
"""


def at_most(count, prepare, a, b, *, total, untimed, timed=0.5):
    """`prepare` gets a new directory in both mounts, and returns work with `count` steps. The limits are entries for each step.

    However slow the machine is, the timer excuses at most `timed` entries.
    """
    found = {}
    minfs("mkdir", remote(a / "plain"), remote(a / "quota"))
    minfs("quota", remote(a / "quota"), "--bytes", "10G", "--files", 1_000_000)
    after_back_off(a)
    for name in ("plain", "quota"):
        work = prepare(a / name, b / name)
        before = ask("log-index")
        began = time.monotonic()
        work()
        sync(a / name)
        excused = min((time.monotonic() - began) / LINGER, timed * count)
        entries = ask("log-index") - before
        found[name] = {"total": round(entries / count, 3), "untimed": round((entries - excused) / count, 3)}
        assert found[name]["untimed"] <= untimed, found
        assert found[name]["total"] <= total or not IS_OPTIMIZED, found
    return json.dumps(found)


def source_tree():
    source = local()
    programs.source_tree(source / "tree", FILES)
    return source


@check
def tar(a, b):
    source = source_tree()
    run("tar", "-C", source, "-cf", source / "tar", "tree")
    run("tar", "-C", a, "-xf", source / "tar")  # Not counted: a new session needs about five entries to reach full requests.
    counts = at_most(FILES, lambda here, _: lambda: run("tar", "-C", here, "-xf", source / "tar"), a, b, total=0.1, untimed=0.12)
    assert differences(source / "tree", b / "quota/tree") == []
    return counts


@check
def git_clone(a, b):
    source = source_tree() / "tree"
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"], ["gc", "-q"]):
        programs.git(source, *arguments)
    return at_most(FILES, lambda here, _: lambda: programs.git(here, "clone", "-q", f"file://{source}"), a, b, total=0.15, untimed=0.15)


@check
def rewriting_a_small_file(a, b):
    def prepare(here, there):
        minfs("put", "-", remote(here / "f"))
        after_back_off(here)

        def work():
            for n in range(FILES):
                (here / "f").write_text(f"version {n}")
            assert (there / "f").read_text() == f"version {FILES - 1}"

        return work

    return at_most(FILES, prepare, a, b, total=0.2, untimed=0.1)


def database(path, journal="delete"):
    db = sqlite3.connect(path, isolation_level=None)
    db.execute(f"pragma journal_mode = {journal}")
    db.execute("create table t (data)")
    db.close()


def commit(paths, each, synchronous="full"):
    for writer in [python(COMMITS, path, each, synchronous) for path in paths]:
        ended(writer)
    db = sqlite3.connect(paths[0])
    assert db.execute("select count(*) from t").fetchone() == (each * len(paths),)
    db.close()


@check
def sqlite_from_two_mounts_loses_no_row(a, b):
    database(a / "db")
    commit([a / "db", b / "db"], 25)


@long_check("mount-counts", runs="--turns" in sys.argv)
def sqlite_from_two_mounts(a, b):
    def prepare(here, there):
        database(here / "db")
        return lambda: commit([here / "db", there / "db"], 75)

    return at_most(150, prepare, a, b, total=5, untimed=5)


@check
def sqlite_while_another_mount_has_the_file_open(a, b):
    def prepare(here, there):
        database(here / "db")

        def work():
            with opened(there / "db", os.O_RDONLY):
                commit([here / "db"], 200)

        return work

    return at_most(200, prepare, a, b, total=4, untimed=3.5, timed=1.5)


@check
def three_sqlite_writers_in_wal_mode(a, b):
    def prepare(here, _):
        database(here / "db", "wal")
        return lambda: commit([here / "db"] * 3, 40, "normal")

    return at_most(120, prepare, a, b, total=4, untimed=3.5, timed=1.5)


@check
def a_cold_listing(a, b):
    programs.source_tree(a / "tree", FILES)
    listed = run("ls", "-lR", "--time-style=full-iso", ".", cwd=a / "tree")
    # A recall would keep the new mount from caching.
    until("the writer has given its write leases back", lambda: session_of(a.parent)["write_leases"] == 0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with Mount("--monitoring-port", port, remote(a)) as cold:
        began = time.monotonic()
        assert run("ls", "-lR", "--time-style=full-iso", ".", cwd=cold.path / "tree") == listed
        seconds = time.monotonic() - began
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        lines = opener.open(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode().splitlines()
    requests = sum(int(line.split()[-1]) for line in lines if line.startswith("minfs_mount_operation_seconds_count"))
    # The kernel's cache expires each second. It may then ask again for the 20 files of the current directory.
    # The allowance is bounded, so that one more request for each file always fails.
    assert 0 < requests <= 1.4 * FILES + 20 * min(int(seconds), 5), (requests, seconds)
    return f"{requests} requests in {seconds:.1f} s"


main()
