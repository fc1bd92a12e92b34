"""A follower on another host, behind the one port of a single server. hosts.py says how to run it."""

import contextlib
import glob
import json
import os
import random
import shutil
import statistics
import time
from datetime import datetime
from pathlib import Path

from hosts import KEYS, NEAR, carried, link, main, repeating, run, start, stop, until, works
from office import mount, serve

SOURCE = f"data --network {NEAR}"


def invite(mbit):
    """Starts the source. Returns its process, and the command that follows it from the far host."""
    unset = " ".join(f"-u {name}" for name in [*KEYS, "MINFS_SERVER"])
    there = f"{link(mbit)} env {unset} XDG_CONFIG_HOME={os.getcwd()}/profiles"
    source = serve(SOURCE)
    for command in ["mkdir /work", "user add far", "user grant far backup /", "user invite far --to far.txt"]:
        run(f"minfs {command}")
    assert "minfs backup follow" in run(f"{there} minfs connect far.txt")
    os.mkdir("vault")
    return source, f"{there} minfs backup follow vault"


def listed():
    return json.loads(run("minfs --json backup list vault"))


def points():
    return [name for backup in listed()["backups"] for name in [backup["name"], *backup["steps"]["names"]]]


def catch_up():
    """Waits until all earlier changes are in the copy, and returns how many seconds that took."""
    began = time.time()

    def is_complete():
        reached = listed().get("follower", {}).get("complete_until")
        return reached and datetime.fromisoformat(reached).timestamp() > began

    until("the follower has caught up", is_complete, seconds=600)
    return time.time() - began


def extract(name):
    shutil.rmtree("copy", ignore_errors=True)
    run(f"minfs backup extract vault/{name} /work copy")
    return Path("copy")


def content_of(number):
    dice = random.Random(number)
    return b"%9d" % number + dice.randbytes(dice.choice([10, 3000, 40_000, 300_000]))


@contextlib.contextmanager
def writes():
    """Overwrites 20 files in turn. So each state of the source has the last 20 numbers, and no others."""
    written = []

    def write():
        number = len(written)
        Path("next").write_bytes(content_of(number))
        until("the source takes it", lambda: works(f"minfs put next /work/{number % 20}"))
        written.append(len(content_of(number)))

    with repeating(write, pause=0.15):
        yield written


def count_of_writes(name):
    """Checks that the source has had the state of this step."""
    files = {int(content[:9]): content for content in map(Path.read_bytes, extract(name).iterdir())}
    count = max(files, default=-1) + 1
    assert files == {number: content_of(number) for number in range(max(0, count - 20), count)}, (name, sorted(files))
    return count


def kills_and_cuts(mbit, faults):
    seed = int(os.environ.get("MINFS_SEED", "1"))
    dice = random.Random(seed)
    source, follow = invite(mbit)
    follow += " --every 300ms"
    follower = start("follower", follow)
    with writes() as written:
        for number, fault in enumerate(dice.choices(["follower", "source", "link"], [3, 1, 2], k=faults)):
            # A slow link needs longer for a bundle than the time between two faults.
            if number % 8 == 0:
                catch_up()
            # The pauses choose the moment and the length of a fault.
            time.sleep(dice.uniform(0, 2.5))
            assert follower.poll() is None
            if fault == "follower":
                follower.kill()
                follower = start("follower", follow)
            elif fault == "source":
                source.kill()
                source.wait()
                source = serve(SOURCE)
            else:
                run("ip rule add to 10.66.0.2 blackhole")
                time.sleep(dice.uniform(0, 2))
                run("ip rule delete to 10.66.0.2 blackhole")
    catch_up()
    stop(follower)
    counts = [count_of_writes(name) for name in points()]
    assert counts == sorted(counts) and counts[-1] == len(written), counts
    stored = sum(path.stat().st_size for path in Path("vault").glob("content/*/*/*") if path.name.isdigit())
    print(f"seed {seed}: {faults} faults, {len(counts)} steps; {sum(written)} bytes written, {stored} stored, {carried()[1]} sent")
    assert len(counts) > faults / 10 and stored < 1.05 * sum(written)
    stop(source)
    serve("restored --restore vault")
    run("minfs fsck --deep")


def a_change_is_safe_within_15_seconds():
    start("follower", invite(10)[1])
    catch_up()
    lags = []
    with writes():
        for phase in range(20):
            time.sleep(phase / 4)
            lags.append(catch_up())
    print(f"lag at 10 Mbit/s and 30 ms: median {statistics.median(lags):.1f} s, worst {max(lags):.1f} s")
    assert max(lags) <= 15
    assert "\nThis is a single server: the changes since its last backup" in run("minfs cluster")


def postgres_opens_from_each_step():
    follow = invite(1000)[1]
    mount("", "--allow-other")
    run("install -d -o nobody -m 700 mnt/db")
    tools = f"setpriv --reuid nobody --regid nogroup --clear-groups env PGHOST=localhost PGDATABASE=postgres {max(glob.glob('/usr/lib/postgresql/*/bin'))}"

    def postgres(data):
        process = start("postgres", f"{tools}/postgres -D {data} -k ''")
        until("PostgreSQL is ready", lambda: works(f"{tools}/pg_isready"))
        return process

    run(f"{tools}/initdb --data-checksums mnt/db")
    database = postgres("mnt/db")
    run(f"{tools}/pgbench --initialize")
    start("follower", f"{follow} --every 1s")
    catch_up()
    load = start("pgbench", f"{tools}/pgbench --client=4 --time=600")
    until("there are steps", lambda: len(points()) > 12, seconds=300)
    stop(load)
    stop(database)
    balances = set()
    for name in points():
        database = postgres(extract(name) / "db")
        sums = [("abalance", "accounts"), ("tbalance", "tellers"), ("bbalance", "branches"), ("delta", "history")]
        [balance] = {run(f"{tools}/psql -Atc 'select coalesce(sum({column}), 0) from pgbench_{table}'") for column, table in sums}
        balances.add(balance)
        run(f"{tools}/pg_amcheck --install-missing --heapallindexed")
        stop(database)
    assert len(balances) > 6, balances


def small_files_cross_2_mbit_once():
    """Their content comes in the MetaServer's answers, which take longer than a request may be silent."""
    _, follow = invite(2)
    start("follower", follow)
    catch_up()
    os.mkdir("small")
    for number in range(1500):
        Path(f"small/{number}").write_bytes(os.urandom(3000))
    run("minfs sync small/ minfs:/work")
    catch_up()
    run(f"diff -r small {extract(points()[-1])}")
    print(f"the link has carried {carried()[1]} bytes")
    assert carried()[1] < 1.5 * 1500 * 3000


if __name__ == "__main__":
    TESTS = {"kills_and_cuts": lambda: kills_and_cuts(1000, 200), "kills_and_cuts_at_10_mbit": lambda: kills_and_cuts(10, 200)}
    main(TESTS | {test.__name__: test for test in [a_change_is_safe_within_15_seconds, small_files_cross_2_mbit_once, postgres_opens_from_each_step]}, 2)
