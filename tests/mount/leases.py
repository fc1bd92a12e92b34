"""Caches that are never stale, changes that return early, and what others wait for."""

import contextlib
import fcntl
import functools
import os
import random
import stat
import struct
import time
from errno import EAGAIN, EDQUOT, EIO, ENOENT

import programs
from harness import BUSY, KIB, Mount, ask, check, fill, frozen, local, main, minfs, opened, refused, remote, s3, session_of
from harness import PROGRAM, after_back_off, cost, ended, python, run, sync, together, until, warm, write_durably


def facts(root, *more):
    found = {}
    for path in [root, *root.rglob("*")]:
        has = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(has.st_mode) else path.is_symlink() and os.readlink(path)
        found[str(path.relative_to(root))] = (has.st_mode, content, *(getattr(has, f"st_{name}") for name in more))
    return found


@check
def warm_work_sends_nothing_and_sees_each_door_at_once(a, b):
    source = local() / "f"
    source.write_text("new")

    def same_size_and_time(d):
        before = (d / "0").stat()
        with opened(d / "0") as file:
            os.write(file, b"x")
        os.utime(d / "0", ns=(before.st_atime_ns, before.st_mtime_ns))

    changes = [
        lambda d: (d / "missing").touch(),
        lambda d: (d / "0").chmod(0o600),
        lambda d: d.chmod(0o700),
        lambda d: os.link(d / "0", a / "elsewhere"),
        same_size_and_time,
        lambda d: minfs("mv", remote(d / "0"), remote(d / "missing")),
        lambda d: minfs("rm", remote(d / "0")),
        lambda d: s3(remote(d / "0"), "--upload-file", source),
    ]
    for n in range(len(changes)):
        minfs("mkdir", remote(a / str(n)))
        minfs("put", source, remote(a / str(n) / "0"))
    with Mount("--no-read-leases", remote(a)) as plain:
        for n, change in enumerate(changes):

            def look(top, file, n=n):
                d = top / str(n)
                return os.fstat(file).st_nlink, os.pread(file, 9, 0), (d / "missing").exists(), facts(d, "ino", "mtime_ns")

            with opened(b / str(n) / "0") as cached:
                warm(lambda look=look, cached=cached: look(b, cached))
                with opened(plain.path / str(n) / "0") as uncached:
                    before = look(b, cached)
                    change(a / str(n))
                    assert before != look(b, cached) == look(plain.path, uncached), n
        assert session_of(plain.path)["read_leases"] == 0


@check
def a_delete_from_above_ends_the_leases_below(a, b):
    minfs("mkdir", "-p", remote(a / "x/y/z"))
    with opened(b / "x/y", os.O_RDONLY) as inside:
        warm(lambda: os.stat("z", dir_fd=inside))
        minfs("rm", "-r", remote(a / "x"))
        assert not os.access("z", os.F_OK, dir_fd=inside)


@check
def a_name_that_moves_out_of_a_lease_is_not_kept(a, b):
    minfs("mkdir", remote(a / "own"), remote(a / "shared"))
    for n in map(str, range(10)):
        (a / "own" / n).touch()
        (a / "own" / n).rename(a / "shared" / n)
        (b / "shared" / n).unlink()
        refused(ENOENT, os.stat, a / "shared" / n)


@check
def queued_changes_give_what_the_servers_and_a_local_disk_give(a, b):
    seed = int(os.environ.get("MINFS_MOUNT_SEED", "1"))
    dice, model = random.Random(seed), local()
    calls = [
        *[lambda p, q, n: p.write_bytes(random.Random(n).randbytes([0, 10, 5 * KIB, 40 * KIB][n % 4]))] * 3,
        lambda p, q, n: p.mkdir(),
        lambda p, q, n: p.symlink_to("/nowhere/at/all"),
        lambda p, q, n: p.unlink(),
        lambda p, q, n: p.rmdir(),
        lambda p, q, n: os.rename(p, q),
        lambda p, q, n: n % 3 or os.link(p, q, follow_symlinks=False),
        lambda p, q, n: p.chmod(0o700 | n % 64),
        lambda p, q, n: os.utime(p, ns=(n, n)),
        lambda p, q, n: os.truncate(p, n % 2 * (n % 50)),
        lambda p, q, n: sorted((it.name, it.is_dir(follow_symlinks=False) or it.stat(follow_symlinks=False).st_size) for it in os.scandir(p.parent)),
        lambda p, q, n: p.read_bytes(),
        lambda p, q, n: sorted(os.listdir(p)),
    ]

    def result(call, root, names, n):
        try:
            return call(*(root / name for name in names), n)
        except OSError as error:
            return error.errno

    for top in map(str, range(int(os.environ.get("MINFS_MOUNT_ROUNDS", "3")))):
        for root in (a, model):
            (root / top / "x").mkdir(parents=True)
        for n in range(150):
            call, names = dice.choice(calls), [dice.choice(["", "", "x/", "y/"]) + dice.choice("xyzvw") for _ in "pq"]
            assert result(call, a / top, names, n) == result(call, model / top, names, n), (seed, top, n, names)
        every = ("ino", "nlink", "size", "uid", "gid", "atime_ns", "mtime_ns", "ctime_ns")
        own, other = facts(a / top, *every), facts(b / top, *every)
        assert own == other, [(name, it[2:], other.get(name, ())[2:]) for name, it in own.items() if it != other.get(name)]
        assert facts(a / top) == facts(model / top)


@check
def a_tree_is_sent_in_batches_and_read_in_batches(a, b):
    model = local()
    programs.source_tree(model / "tree", 100)
    after_back_off(a)
    assert cost("requests", lambda: programs.source_tree(a / "tree", 100)) < 100
    minfs("snapshot", "create", "at-once")
    assert facts(b / "tree") == facts(model / "tree")
    assert os.listdir(b / ".past/at-once/tree/d0/e4") == os.listdir(b / "tree/d0/e4")

    def read():
        with Mount(remote(a)) as cold:
            facts(cold.path / "tree")

    warm(lambda: facts(b / "tree"))
    assert cost("requests", read) < 100, "neighbours are fetched together"
    with Mount("-o", "no_write_leases", remote(a)) as plain:
        assert cost("requests", lambda: fill(plain.path / "plain", 10)) >= 20


@check
def queued_locks_and_a_new_quota_hold(a, b):
    fill(a / "locks")
    with opened(a / "locks/0") as own, opened(a / "locks/0") as second:
        fcntl.flock(own, fcntl.LOCK_EX)
        fcntl.lockf(own, fcntl.LOCK_EX)
        refused(EAGAIN, fcntl.flock, second, fcntl.LOCK_SH | fcntl.LOCK_NB)
        with opened(b / "locks/0") as other:
            refused(EAGAIN, fcntl.lockf, other, fcntl.LOCK_SH | fcntl.LOCK_NB)
    fill(a / "quota")
    minfs("quota", remote(a), "--files", 18)
    refused(EDQUOT, (a / "quota/more").touch)
    assert len(os.listdir(b / "quota")) == 8


@check
def locks_of_one_mount_meet_as_on_a_local_disk(a, b):
    def answers(path):
        dice, found = random.Random(1), []
        with opened(path) as first, opened(path) as second, opened(path) as third:
            for step in range(600):
                # A mount that only locks asks for no write lease, so it would not regain one that it has lost.
                if step % 100 == 10:
                    os.pwrite(first, b"x", 0)
                file, mode = dice.choice([first, second, third]), dice.choice([fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK])
                lock = struct.pack("hhqqi4x", mode, 0, dice.randrange(12), dice.randrange(5), 0)
                try:
                    fcntl.fcntl(file, fcntl.F_OFD_SETLK, lock)
                except BlockingIOError:
                    # Of several locks in the way, any may be named. One byte has at most one kind.
                    byte = struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, dice.randrange(12), 1, 0)
                    found.append(struct.unpack("hhqqi4x", fcntl.fcntl(file, fcntl.F_OFD_GETLK, byte))[0])
                else:
                    found.append(None)
        return found

    expected = answers(local() / "f")

    def same():
        assert answers(a / "leased/f") == expected

    after_back_off(a)
    fill(a / "leased")
    entries = cost("log-index", same)
    assert entries < 100, f"most locks need no server, but they took {entries} entries"
    with opened(b / "leased/f") as other:
        until("all are given up", lambda: outcome_of(fcntl.lockf, other, fcntl.LOCK_EX | fcntl.LOCK_NB))


def outcome_of(call, *arguments):
    with contextlib.suppress(BlockingIOError):
        call(*arguments)
        return True


@check
def a_visitor_waits_one_turn(a, b):
    program = """
import fcntl, os, select, sys
file, counted = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT), 0
print(flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    fcntl.lockf(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % (int(os.pread(file, 9, 0) or 0) + 1), 0)
    fcntl.lockf(file, fcntl.LOCK_UN)
    counted += 1
print(counted)
"""
    writers, waits = [python(program, top / "counter") for top in (a, b)], []
    for writer in writers:
        writer.stdout.readline()
    for _ in range(20):
        began = time.monotonic()
        assert ask(f"list {remote(a)}") == 0
        waits.append(time.monotonic() - began)
        # The mounts take turns again meanwhile.
        time.sleep(0.25)
    for writer in writers:
        print(file=writer.stdin, flush=True)
    counts = [int(ended(writer)) for writer in writers]
    assert int((a / "counter").read_text()) == sum(counts) and min(counts) > sum(counts) / 10, counts
    assert max(waits) < 0.5 + BUSY and sorted(waits)[10] < 0.5, waits
    return f"{counts}, longest wait {max(waits):.2f} s"


@check
def mounts_without_write_leases_queue_for_a_lock(a, b):
    program = """
import fcntl, os, select, sys, time
file, lock = os.open(sys.argv[1], os.O_RDWR), getattr(fcntl, sys.argv[2])
print(flush=True)
while not select.select([sys.stdin], [], [], 0)[0]:
    lock(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % (int(os.pread(file, 9, 0) or 0) + 1), 0)
    time.sleep(0.05)
    lock(file, fcntl.LOCK_UN)
"""

    def poll(lock, file):
        """As SQLite does."""
        while not outcome_of(lock, file, fcntl.LOCK_EX | fcntl.LOCK_NB):
            time.sleep(0.1)

    def wait(lock, file):
        lock(file, fcntl.LOCK_EX)

    write_durably(a / "counter", b"0")
    personal, waits = ["-o", "personal", remote(a)], []
    with Mount(*personal) as first, Mount(*personal) as second, Mount(*personal) as third, opened(third.path / "counter") as file:
        for lock, take in [(fcntl.flock, wait), (fcntl.lockf, poll)]:
            holders = [python(program, mount.path / "counter", lock.__name__) for mount in (first, second)]
            for holder in holders:
                holder.stdout.readline()
            count = 0
            for _ in range(8):
                until("the others have the lock", lambda count=count: int(os.pread(file, 9, 0)) > count)
                before = int(os.pread(file, 9, 0))
                take(lock, file)
                count = int(os.pread(file, 9, 0))
                waits.append(count - before)
                lock(file, fcntl.LOCK_UN)
            for holder in holders:
                print(file=holder.stdin, flush=True)
            for holder in holders:
                ended(holder)
    assert max(waits) <= 10, waits
    return f"the others went first {waits} times"


@check
def a_find_or_a_copy_that_skips_its_directory_ends_no_frozen_session(a, b):
    minfs("mkdir", "-p", remote(a / "source/skipped"))
    with Mount(remote(a / "source/skipped")) as writer:
        fill(a / "source/deep")
        for n in range(12):
            (writer.path / str(n)).write_text("closed")
        before = session_of(writer.path)
        assert before["write_leases"] > 0
        with frozen(writer):
            (a / "source/deep/queued").write_text("closed")
            minfs("cp", "-r", "--exclude", "skipped", f"minfs:{remote(a / 'source')}", f"minfs:{remote(a / 'copy')}")
            assert "queued" in run("find", b / "source", "-name", "skipped", "-prune", "-o", "-print")
            run("ls", "-l", b / "source")
            minfs("stat", remote(a / "source/skipped"))
            until("it has been silent for longer than a recall allows", lambda: session_of(writer.path)["silent_ms"] > 11_000)
        sync(writer.path)
        assert session_of(writer.path)["id"] == before["id"] and (b / "source/skipped/11").read_text() == "closed"
    assert os.listdir(b / "copy") == ["deep"] and (b / "copy/deep/queued").read_text() == "closed"


@check
def a_mount_that_only_locks_takes_no_write_lease(a, b):
    minfs("put", "-", remote(a / "f"))
    with Mount(remote(a)) as mount, opened(mount.path / "f", os.O_RDONLY) as file:
        for _ in range(20):
            fcntl.flock(file, fcntl.LOCK_UN)
            fcntl.flock(file, fcntl.LOCK_EX)
        assert session_of(mount.path)["write_leases"] == 0


@check
def a_full_quota_ends_no_frozen_session(a, b):
    minfs("quota", remote(a), "--files", 1000, "--bytes", "1M")
    minfs("mkdir", remote(a / "other"))
    source = local() / "large"
    source.write_bytes(bytes(2048 * KIB))
    with Mount(remote(a)) as writer:
        fill(writer.path / "written")
        session = session_of(writer.path)["id"]
        (writer.path / "written/queued").write_text("closed")
        with frozen(writer):
            for _ in range(2):
                assert "quota exceeded" in run("sh", "-c", '! "$0" put "$1" "$2"', PROGRAM, source, remote(a / "other/large"))
            until("it has been silent for longer than a recall allows", lambda: session_of(writer.path)["silent_ms"] > 11_000)
        sync(writer.path)
        assert session_of(writer.path)["id"] == session and (b / "written/queued").read_text() == "closed"


@check
def a_walk_through_its_neighbours_ends_no_frozen_session(a, b):
    minfs("mkdir", "-p", *(remote(a / f"{n}/docs") for n in range(6)))
    with Mount(remote(a)) as walker, Mount(remote(a)) as writer:
        session = session_of(writer.path)["id"]
        for n in range(12):
            (writer.path / f"5/docs/{n}").write_text("closed")
        with frozen(writer):
            os.listdir(walker.path)
            run("find", *(walker.path / str(n) for n in range(4)))
            until("it has been silent for longer than a recall allows", lambda: session_of(writer.path)["silent_ms"] > 11_000)
        sync(writer.path)
        assert session_of(writer.path)["id"] == session and (b / "5/docs/11").read_text() == "closed"


@check
def a_stream_that_fits_beside_a_booking_ends_no_frozen_session(a, b):
    minfs("quota", remote(a), "--bytes", "64M")
    minfs("mkdir", remote(a / "other"))
    with Mount(remote(a)) as writer:
        fill(writer.path / "written")
        session = session_of(writer.path)["id"]
        (writer.path / "written/queued").write_text("closed")
        with frozen(writer):
            run("sh", "-c", 'head -c 40000000 /dev/zero | "$0" put - "$1"', PROGRAM, remote(a / "other/piped"))
        sync(writer.path)
        assert session_of(writer.path)["id"] == session and (b / "written/queued").read_text() == "closed"


@check
def a_copy_of_a_tree_waits_only_for_the_mounts_that_write_in_it(a, b):
    minfs("mkdir", "-p", remote(a / "source"), remote(a / "elsewhere/below"))
    with Mount(remote(a / "elsewhere")) as writer:
        fill(a / "source/deep")
        for n in range(12):
            (writer.path / str(n)).write_text("closed")
        session = session_of(writer.path)["id"]
        with frozen(writer):
            (a / "source/deep/queued").write_text("closed")
            minfs("cp", "-r", f"minfs:{remote(a / 'source')}", f"minfs:{remote(a / 'elsewhere/below/copy')}")
        sync(writer.path)
        assert session_of(writer.path)["id"] == session and (b / "elsewhere/below/copy/deep/queued").read_text() == "closed"


@check
def a_copy_or_a_restore_of_the_past_waits_for_no_mount(a, b):
    minfs("mkdir", "-p", remote(a / "source/old"))
    minfs("snapshot", "create", "before-the-writer")
    minfs("mkdir", "-p", remote(a / "source/new/deep"))
    with Mount(remote(a / "source/new/deep")) as writer:
        for n in range(12):
            (writer.path / str(n)).write_text("closed")
        session, source = session_of(writer.path)["id"], remote(a / "source")
        with frozen(writer):
            minfs("cp", "-r", "--at", "before-the-writer", f"minfs:{source}", f"minfs:{source}-copy")
            minfs("restore", "--at", "before-the-writer", source, "--to", f"{source}-restored")
        sync(writer.path)
        assert session_of(writer.path)["id"] == session
    assert os.listdir(b / "source-copy") == os.listdir(b / "source-restored") == ["old"]
    minfs("snapshot", "delete", "before-the-writer")


@check
def below_a_quota_changes_are_queued_and_two_mounts_fill_it_exactly(a, b):
    minfs("quota", remote(a), "--bytes", "1G", "--files", 10_000)
    after_back_off(a)
    assert cost("requests", lambda: fill(a / "tree", 50)) < 50

    def until_full(directory, size, made):
        for n in range(1000):
            try:
                (directory / str(n)).write_bytes(bytes(size))
            except OSError as error:
                assert error.errno == EDQUOT, error
                made.append(n)
                # That reports the loss, if the content was refused.
                with contextlib.suppress(OSError):
                    sync(directory / str(n))
                return

    for unit, limit, size, fitting in [("files", 122, 10, 120), ("bytes", 60 * 20 * KIB, 20 * KIB, 60)]:
        made = []
        minfs("mkdir", "-p", remote(a / unit / "a"), remote(a / unit / "b"))
        minfs("quota", remote(a / unit), f"--{unit}", limit)
        together(*(functools.partial(until_full, top / unit / name, size, made) for top, name in [(a, "a"), (b, "b")]))
        assert sum(made) == fitting == sum(path.stat().st_size == size for path in (b / unit).glob("*/*")), made
        # The room of a deletion that has only returned is there for others.
        directory = max([a / unit / "a", a / unit / "b"], key=lambda it: len(os.listdir(it)))
        for n in range(8):
            (directory / str(n)).unlink()
        (b / unit / "late").write_bytes(bytes(8 * size))


@check
def a_walk_shares_the_leases_of_its_directories(a, b):
    for n in range(60):
        (a / f"tree/{n % 4}/{n}").mkdir(parents=True)
        (a / f"tree/{n % 4}/{n}/file").write_text(str(n))
    listed = run("ls", "-lR", "--time-style=full-iso", ".", cwd=a / "tree")
    directories = sum(1 for _ in os.walk(a / "tree"))

    def walk():
        with Mount(remote(a)) as cold:
            assert run("ls", "-lR", "--time-style=full-iso", ".", cwd=cold.path / "tree") == listed

    # Recalls would add entries.
    until("the writer has given its write leases back", lambda: session_of(a.parent)["write_leases"] == 0)
    assert cost("log-index", walk) < directories


@check
def a_frozen_mount_delays_others_only_in_its_directories(a, b):
    minfs("mkdir", remote(a / "read"), remote(a / "other"), remote(a / "locked"))
    minfs("put", "-", remote(a / "locked/f"))
    hold = "import fcntl, os, sys; fcntl.flock(os.open(sys.argv[1], os.O_RDONLY), fcntl.LOCK_EX); print(flush=True); input()"
    took = {}

    def lock():
        with opened(a / "locked/f", os.O_RDONLY) as file:
            fcntl.flock(file, fcntl.LOCK_EX)

    def timed(name, work):
        began = time.monotonic()
        work()
        took[name] = time.monotonic() - began

    def others():
        timed("elsewhere", (b / "other/f").touch)
        together(
            lambda: timed("read", (b / "read/f").touch),
            lambda: timed("written", lambda: os.listdir(b / "written")),
            lambda: timed("lock", lock),
            lambda: timed("one request", lambda: took.update(code=ask(f"list {remote(b / 'written')}"))),
        )

    with Mount(remote(a)) as reader, Mount(remote(a)) as writer, Mount(remote(a)) as locker:
        holder = python(hold, locker.path / "locked/f")
        holder.stdout.readline()
        warm((reader.path / "read/f").exists)
        fill(writer.path / "written")
        (writer.path / "written/new").write_bytes(b"synced")
        (writer.path / "written/new").rename(writer.path / "written/synced")
        # An fsync of any file stores the closed files and the changes of names.
        sync(writer.path / "written/0")
        (writer.path / "written/queued").touch()
        with frozen(reader, writer, locker):
            others()
        print(file=holder.stdin, flush=True)
        ended(holder)
        assert (reader.path / "read/f").exists() and (b / "written/synced").read_bytes() == b"synced"
        assert os.listdir(writer.path / "written") == os.listdir(b / "written")
        until("it has a new session", lambda: session_of(writer.path))
        sync(writer.path / "written")
        assert (b / "written/queued").exists()
        write_durably(writer.path / "written/later", b"later")
    assert took.pop("code") == 14, "UNAVAILABLE"
    limits = {"elsewhere": 0, "read": 3, "written": 10, "lock": 10, "one request": 5}
    assert all(took[name] < limit + BUSY for name, limit in limits.items()) and took["read"] > 2 and took["lock"] > 5, took
    return ", ".join(f"{name} {seconds:.2f} s" for name, seconds in took.items())


@check
def an_operator_ends_a_session(a, b):
    (a / "f").touch()
    with Mount(remote(a)) as mount, opened(b / "f") as other:
        held = os.open(mount.path / "f", os.O_RDONLY)
        fcntl.flock(held, fcntl.LOCK_EX)
        first = until("it is listed", lambda: session_of(mount.path))["id"]
        assert f"{remote(a)} on " in minfs("mounts")
        minfs("mounts", "--end", first)
        fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert until("it has a new session", lambda: session_of(mount.path))["id"] != first
        refused(EIO, os.close, held)
    assert session_of(mount.path) is None
    assert "there is no mount 1" in minfs("mounts", "--end", 1, code=3)


main()
