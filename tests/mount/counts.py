"""What everyday work costs in entries of the Raft log, and in requests of the kernel. A round of Raft costs the same whatever it carries.

Each piece of work runs once. The counts depend on speed: a mount sends a batch after a short time even if the batch is not full, and
the kernel's cache expires each second. So the checks that count need the release build, and run only with --counts.
"""

import json
import os
import socket
import sqlite3
import sys
import urllib.request

import programs
from harness import Mount, ask, check, differences, ended, local, main, minfs, opened, python, remote, run, sync
from harness import after_back_off, long_check, session_of, until

FILES = 400
counting_check = long_check("mount-counts", runs="--counts" in sys.argv)

COMMITS = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=100)
db.execute(f"pragma synchronous = {sys.argv[3]}")
for _ in range(int(sys.argv[2])):
    db.execute("begin immediate")
    db.execute("insert into t values (randomblob(200))")
    db.execute("commit")
"""


def at_most(count, prepare, a, b, *, entries):
    """`prepare` gets a new directory in both mounts, and returns work with `count` steps. `entries` is the limit for each step."""
    found = {}
    minfs("mkdir", remote(a / "plain"), remote(a / "quota"))
    minfs("quota", remote(a / "quota"), "--bytes", "10G", "--files", 1_000_000)
    after_back_off(a)
    for name in ("plain", "quota"):
        work = prepare(a / name, b / name)
        before = ask("log-index")
        work()
        sync(a / name)
        found[name] = (ask("log-index") - before) / count
        assert found[name] <= entries, found
    return json.dumps(found)


def source_tree():
    source = local()
    programs.source_tree(source / "tree", FILES)
    return source


@check
def another_mount_sees_all_that_tar_has_extracted(a, b):
    source = source_tree()
    run("tar", "-C", source, "-cf", source / "tar", "tree")
    run("tar", "-C", a, "-xf", source / "tar")
    assert differences(source / "tree", b / "tree") == []


@counting_check
def tar(a, b):
    source = source_tree()
    run("tar", "-C", source, "-cf", source / "tar", "tree")
    run("tar", "-C", a, "-xf", source / "tar")  # Not counted: a new session needs about five entries to reach full requests.
    counts = at_most(FILES, lambda here, _: lambda: run("tar", "-C", here, "-xf", source / "tar"), a, b, entries=0.1)
    assert differences(source / "tree", b / "quota/tree") == []
    return counts


@counting_check
def git_clone(a, b):
    source = source_tree() / "tree"
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"], ["gc", "-q"]):
        programs.git(source, *arguments)
    return at_most(FILES, lambda here, _: lambda: programs.git(here, "clone", "-q", f"file://{source}"), a, b, entries=0.15)


@counting_check
def rewriting_a_small_file(a, b):
    def prepare(here, there):
        minfs("put", "-", remote(here / "f"))
        after_back_off(here)

        def work():
            for n in range(FILES):
                (here / "f").write_text(f"version {n}")
            assert (there / "f").read_text() == f"version {FILES - 1}"

        return work

    return at_most(FILES, prepare, a, b, entries=0.1)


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


@check
def three_sqlite_writers_in_wal_mode_lose_no_row(a, _):
    database(a / "db", "wal")
    commit([a / "db"] * 3, 40, "normal")


@counting_check
def sqlite_from_two_mounts(a, b):
    def prepare(here, there):
        database(here / "db")
        return lambda: commit([here / "db", there / "db"], 75)

    return at_most(150, prepare, a, b, entries=5)


@counting_check
def sqlite_while_another_mount_has_the_file_open(a, b):
    def prepare(here, there):
        database(here / "db")

        def work():
            with opened(there / "db", os.O_RDONLY):
                commit([here / "db"], 200)

        return work

    return at_most(200, prepare, a, b, entries=3.5)


@counting_check
def three_sqlite_writers_in_wal_mode(a, b):
    def prepare(here, _):
        database(here / "db", "wal")
        return lambda: commit([here / "db"] * 3, 40, "normal")

    return at_most(120, prepare, a, b, entries=3.5)


@counting_check
def a_cold_listing(a, b):
    programs.source_tree(a / "tree", FILES)
    listed = run("ls", "-lR", "--time-style=full-iso", ".", cwd=a / "tree")
    # A recall would keep the new mount from caching.
    until("the writer has given its write leases back", lambda: session_of(a.parent)["write_leases"] == 0)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with Mount("--monitoring-port", port, remote(a)) as cold:
        assert run("ls", "-lR", "--time-style=full-iso", ".", cwd=cold.path / "tree") == listed
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        lines = opener.open(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode().splitlines()
    requests = sum(int(line.split()[-1]) for line in lines if line.startswith("minfs_mount_operation_seconds_count"))
    assert 0 < requests <= 1.4 * FILES, requests
    return f"{requests} requests"


main()
