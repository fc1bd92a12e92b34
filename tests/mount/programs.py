"""Programs at work in two mounts. The quick checks run them at a small size, and suites.py at a large one."""

import os
import random
import sqlite3

from harness import ended, python, run

LONG = 3600

# Prints each row when it is committed. With `hold`, it ends inside a transaction that has written to the database.
COMMITS = """
import sqlite3, sys
path, name, count, *hold = sys.argv[1:]
db = sqlite3.connect(path, isolation_level=None, timeout=3600)
for n in range(int(count)):
    db.execute("begin immediate")
    db.execute("insert into t values (?, randomblob(2000))", [f"{name}-{n}"])
    db.execute("commit")
    print(f"{name}-{n}", flush=True)
if hold:
    db.execute("pragma cache_size = 1")
    db.execute("begin immediate")
    db.executemany("insert into t values (?, randomblob(4000))", [[f"never-{n}"] for n in range(50)])
    print("holding", flush=True)
    input()
"""


def new_database(path):
    with sqlite3.connect(path) as db:
        db.execute("create table t (name text primary key, data blob)")
    db.close()


def check_rows(path, expected):
    db = sqlite3.connect(path, timeout=LONG)
    assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
    assert sorted(name for (name,) in db.execute("select name from t")) == sorted(expected)
    db.close()
    return f"{len(expected)} rows, integrity_check ok"


def sqlite(a, b, commits):
    new_database(a / "db")
    writers = [python(COMMITS, a / "db", "a", commits), python(COMMITS, b / "db", "b", commits)]
    rows = [row for writer in writers for row in ended(writer, limit=LONG).split()]
    assert len(rows) == 2 * commits
    check_rows(a / "db", rows)
    return check_rows(b / "db", rows)


def sqlite_with_a_killed_mount(doomed, a, b, commits):
    """`a` is in the mount `doomed`. That is killed while it has the lock and a hot journal."""
    new_database(b / "db")
    writer, other = python(COMMITS, a / "db", "a", commits, "hold"), python(COMMITS, b / "db", "b", commits)
    rows = [writer.stdout.readline().strip() for _ in range(commits + 1)]
    assert rows.pop() == "holding", rows
    doomed.kill()
    writer.kill()
    writer.wait()
    rows += ended(other, limit=LONG).split() + run_commits(b / "db", "after")
    assert len(rows) == 2 * commits + 1
    return check_rows(b / "db", rows)


def run_commits(path, name):
    return ended(python(COMMITS, path, name, 1), limit=60).split()


def source_tree(root, files):
    """Like source code: most files are small."""
    dice = random.Random(1)
    for n in range(files):
        path = root / f"d{n // 200}/e{n // 20 % 10}/f{n}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dice.randbytes(min(int(dice.lognormvariate(7.6, 1.2)), 100_000)).hex())


def git(directory, *arguments):
    environment = os.environ | {"GIT_CONFIG_GLOBAL": "/dev/null", "GIT_CONFIG_NOSYSTEM": "1"}
    who = ["-c", "user.name=anna", "-c", "user.email=anna@example.invalid"]
    return run("git", *who, *arguments, cwd=directory, env=environment, limit=LONG)
