"""What everyday work costs in entries of the Raft log, and in requests of the kernel. A round of Raft costs the same whatever it carries.

A slow machine puts fewer changes into a batch and fewer commits into a turn. So each limit has to be met once in some tries, and
those for batches are higher for a build without optimization.
"""

import json
import os
import socket
import sqlite3
import sys
import urllib.request

import programs
from harness import PROGRAM, Mount, ask, check, differences, ended, local, main, minfs, opened, python, remote, run, sync

TRIES = 4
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


def at_most(limit, count, prepare, a, b):
    """`prepare` gets a new directory in both mounts, and returns work with `count` steps. It must meet the limit below a quota, too."""
    found = {}
    for kind in ("plain", "quota"):
        for name in (f"{kind}-{n}" for n in range(TRIES)):
            minfs("mkdir", remote(a / name))
            if kind == "quota":
                minfs("quota", remote(a / name), "--bytes", "10G", "--files", 1_000_000)
            work = prepare(a / name, b / name)
            before = ask("log-index")
            work()
            sync(a / name)
            found[kind] = round((ask("log-index") - before) / count, 3)
            if found[kind] <= limit:
                break
    assert max(found.values()) <= limit, found
    return json.dumps(found)


def for_batches(limit):
    return limit if IS_OPTIMIZED else 2.5 * limit


def source_tree():
    source = local()
    programs.source_tree(source / "tree", FILES)
    return source


@check
def tar(a, b):
    source = source_tree()
    run("tar", "-C", source, "-cf", source / "tar", "tree")
    counts = at_most(for_batches(0.1), FILES, lambda here, _: lambda: run("tar", "-C", here, "-xf", source / "tar"), a, b)
    assert differences(source / "tree", b / "quota-0/tree") == []
    return counts


@check
def git_clone(a, b):
    source = source_tree() / "tree"
    for arguments in (["init", "-q"], ["add", "."], ["commit", "-qm", "all"], ["gc", "-q"]):
        programs.git(source, *arguments)
    # A mount sends a batch after 80 ms even if it is not full. The limit leaves room for a CPU of 2 GHz, which needs 0.13.
    return at_most(for_batches(0.15), FILES, lambda here, _: lambda: programs.git(here, "clone", "-q", f"file://{source}"), a, b)


@check
def rewriting_a_small_file(a, b):
    def prepare(here, there):
        minfs("put", "-", remote(here / "f"))

        def work():
            for n in range(FILES):
                (here / "f").write_text(f"version {n}")
            assert (there / "f").read_text() == f"version {FILES - 1}"

        return work

    return at_most(0.2, FILES, prepare, a, b)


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


def sqlite_from_two_mounts(a, b):
    def prepare(here, there):
        database(here / "db")
        return lambda: commit([here / "db", there / "db"], 75)

    return at_most(5, 150, prepare, a, b)


@check
def sqlite_while_another_mount_has_the_file_open(a, b):
    def prepare(here, there):
        database(here / "db")

        def work():
            with opened(there / "db", os.O_RDONLY):
                commit([here / "db"], 200)

        return work

    return at_most(4, 200, prepare, a, b)


@check
def three_sqlite_writers_in_wal_mode(a, b):
    def prepare(here, _):
        database(here / "db", "wal")
        return lambda: commit([here / "db"] * 3, 40, "normal")

    return at_most(4, 120, prepare, a, b)


@check
def a_cold_listing(a, b):
    programs.source_tree(a / "tree", FILES)
    listed, found = run("ls", "-lR", "--time-style=full-iso", ".", cwd=a / "tree"), []
    while len(found) < TRIES and min(found, default=9) > 1.4:
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        with Mount("--monitoring-port", port, remote(a)) as cold:
            assert run("ls", "-lR", "--time-style=full-iso", ".", cwd=cold.path / "tree") == listed
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            lines = opener.open(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode().splitlines()
        found.append(sum(int(line.split()[-1]) for line in lines if line.startswith("minfs_mount_operation_seconds_count")) / FILES)
    assert 0 < min(found) <= 1.4, found
    return min(found)


if "--turns" in sys.argv:
    check(sqlite_from_two_mounts)
main()
