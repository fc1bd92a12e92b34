"""A file that is open in two mounts is one file.

MINFS_MOUNT_SEED is the first seed of the random calls, and MINFS_MOUNT_ROUNDS the number of seeds.
MINFS_MOUNT_SECONDS is how long readers run beside writers.
"""

import collections
import contextlib
import errno
import fcntl
import functools
import itertools
import mmap
import os
import random
import struct
import threading
import time
import zlib
from errno import EAGAIN
from os import O_APPEND, O_CREAT, O_DSYNC, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY, SEEK_CUR, SEEK_END, SEEK_SET
from pathlib import Path

from harness import BUSY, EVENTUALLY, KIB, Mount, check, ended, local, main, opened, python, refused, remote, sync, together, until
from harness import frozen, repeating, run, write_durably

SEED, ROUNDS = int(os.environ.get("MINFS_MOUNT_SEED", "1")), int(os.environ.get("MINFS_MOUNT_ROUNDS", "3"))
SECONDS = float(os.environ.get("MINFS_MOUNT_SECONDS", "1.5"))
MODES = {"r": O_RDONLY, "w": O_WRONLY, "rw": O_RDWR, "a": O_WRONLY | O_APPEND, "ra": O_RDWR | O_APPEND}

Descriptor = collections.namedtuple("Descriptor", "label door flags real model")


def outcome(call, *arguments):
    try:
        result = call(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return f"{len(result)} bytes, {result.count(0)} zeros, crc {zlib.crc32(result):x}" if isinstance(result, bytes) else result


def size_and_links(file):
    has = os.stat(file)
    return has.st_size, has.st_nlink


def flock_and_unlock(file):
    fcntl.flock(file, fcntl.LOCK_EX)
    fcntl.flock(file, fcntl.LOCK_UN)


def lockf_and_unlock(file):
    fcntl.lockf(file, fcntl.LOCK_EX)
    fcntl.lockf(file, fcntl.LOCK_UN)


class Sequence:
    """Random calls in two mounts. Each one is repeated in a local directory, and must have the same result there."""

    def __init__(self, seed, doors):
        self.seed, self.dice, self.doors, self.model = seed, random.Random(seed), doors, local()
        self.files, self.unpublished, self.calls = [], set(), []

    def same(self, what, real, model):
        self.calls.append(f"{what} -> {real}")
        assert real == model, "\n".join([f"MINFS_MOUNT_SEED={self.seed}", *self.calls, f"a local directory gives {model}"])

    def on_file(self, file, call, *arguments):
        real, model = (outcome(call, it, *arguments) for it in (file.real, file.model))
        shown = [f"<{len(it)} bytes>" if isinstance(it, bytes) else str(it) for it in arguments]
        self.same(f"{'ab'[file.door]}: {call.__name__}({', '.join([file.label, *shown])})", real, model)

    def on_names(self, door, call, *names):
        real, model = (outcome(call, *(root / name for name in names)) for root in (self.doors[door], self.model))
        self.same(f"{'ab'[door]}: {call.__name__}({', '.join(names)})", real, model)

    def open(self, door):
        name, mode = self.dice.choice("xxy"), self.dice.choice(list(MODES))
        truncates = mode != "r" and self.dice.random() < 0.2
        label, flags = f"{mode}{len(self.calls)}", MODES[mode] | O_CREAT | O_TRUNC * truncates
        self.calls.append(f"{'ab'[door]}: {label} = open({name}{', O_TRUNC' * truncates})")
        numbers = (os.open(root / name, flags, 0o644) for root in (self.doors[door], self.model))
        self.files.append(Descriptor(label, door, flags, *numbers))
        if truncates:
            self.unpublished.add(self.files[-1])

    def close(self, file):
        self.files.remove(file)
        self.unpublished.discard(file)
        self.on_file(file, os.close)

    def publish(self, file):
        self.unpublished.remove(file)
        if call := self.dice.choice([os.fsync, os.fsync, os.fdatasync, flock_and_unlock, lockf_and_unlock, None]):
            self.on_file(file, call)
        else:
            self.close(file)

    def amount(self):
        """Within a page, across pages, or more than travels in the log."""
        return self.dice.randrange(self.dice.choice([20, 20, 9 * KIB, 9 * KIB, 70 * KIB]))

    def look(self, file):
        seeks = [(os.lseek, 0, SEEK_END), (os.lseek, 0, SEEK_CUR), (os.lseek, self.amount(), SEEK_SET)]
        reads = [(os.read, self.amount()), (os.pread, self.amount(), self.amount()), (os.pread, 1000 * KIB, 0)]
        self.on_file(file, *self.dice.choice([*seeks, *reads, *reads, (size_and_links,)]))

    def change(self, file):
        data, at = self.dice.randbytes(1 + self.amount()), self.amount()
        writes = [(os.write, data), (os.write, data), (os.pwrite, data, at)]
        call = self.dice.choice([*writes, (os.ftruncate, at), (os.posix_fallocate, at, len(data))])
        # The kernel computes the position behind an append from the size that it has. Only fstat renews that at once.
        appends = file.flags & O_APPEND
        is_blind = appends and self.dice.random() < 0.5
        if appends and not is_blind:
            self.on_file(file, size_and_links)
        self.on_file(file, *call)
        if is_blind:
            self.on_file(file, os.lseek, at, SEEK_SET)
        elif appends:
            self.on_file(file, os.lseek, 0, SEEK_CUR)
        self.unpublished.add(file)

    def step(self, door):
        for file in [it for it in self.files if it in self.unpublished and it.door != door]:
            self.publish(file)
        own, roll = [it for it in self.files if it.door == door], self.dice.random()
        if len(own) < 2 or roll < 0.05:
            self.open(door)
        elif roll < 0.08:
            self.close(self.dice.choice(own))
        elif roll < 0.16:
            call, count = self.dice.choice([(os.unlink, 1), (os.rename, 2), (os.link, 2)])
            self.on_names(door, call, *self.dice.sample("xyz", count))
        elif roll < 0.5 and (writable := [it for it in own if it.flags & os.O_ACCMODE != O_RDONLY]):
            self.change(self.dice.choice(writable))
        else:
            self.look(self.dice.choice(own))

    def run(self):
        try:
            for door in [0, 1] * 25:
                for _ in range(self.dice.randint(1, 4)):
                    self.step(door)
            for file in list(self.files):
                self.close(file)
            for door, name in itertools.product([0, 1], "xyz"):
                self.on_names(door, Path.read_bytes, name)
        except OSError as error:
            self.same("the last call", error, "no error")
        finally:
            for number in (number for it in self.files for number in (it.real, it.model)):
                outcome(os.close, number)
        return len(self.calls)


def random_calls(a, b):
    calls = 0
    for seed in range(SEED, SEED + ROUNDS):
        (a / str(seed)).mkdir()
        calls += Sequence(seed, [a / str(seed), b / str(seed)]).run()
    return f"{ROUNDS} seeds, {calls} calls"


@check
def random_calls_give_what_a_local_disk_gives(a, b):
    return random_calls(a, b)


@check
def without_leases_random_calls_give_the_same(a, b):
    with Mount("--no-read-leases", remote(a)) as first, Mount("--no-read-leases", remote(a)) as second:
        return random_calls(first.path, second.path)


def read_beside(writers, paths):
    """Each writer is a path, its flags, and a change that writes only `x` and `y`, and leaves no hole."""
    end, working, reads = time.monotonic() + SECONDS, set(range(len(writers))), itertools.count()

    def write(n, path, flags, change):
        dice = random.Random(n)
        try:
            with opened(path, flags) as file:
                for count in itertools.count():
                    change(file, dice.choice([b"x", b"y"]) * dice.choice([7, 100, 100, 5000]), dice)
                    os.fsync(file)
                    if count >= 10 and time.monotonic() > end:
                        break
        finally:
            working.remove(n)

    def look(path):
        while working:
            os.stat(path)
            time.sleep(0.0005)

    def read(path, follows):
        with opened(path, O_RDONLY) as file:
            at = 0
            while working:
                data = os.pread(file, 64 * KIB, at)
                assert not (wrong := data.translate(None, b"xy")), f"{path} has {len(wrong)} times {set(wrong)} behind {at}"
                next(reads)
                # A follower that finds nothing goes back, because the file may have shrunk.
                at = at + len(data) if data else max(at - 1, 0) if follows else 0
                time.sleep(0.0005)

    jobs = [functools.partial(write, n, *writer) for n, writer in enumerate(writers)]
    for path in paths:
        jobs += [functools.partial(look, path), *(functools.partial(read, path, it) for it in (True, True, False))]
    together(*jobs)
    assert paths[0].read_bytes() == paths[1].read_bytes()
    return f"{next(reads)} reads"


@check
def beside_appends_and_overwrites_each_byte_read_was_written(a, b):
    def append(file, data, dice):
        os.write(file, data)

    def overwrite(file, data, dice):
        os.pwrite(file, data, dice.randrange(5000))

    paths = [a / "f", b / "f"]
    write_durably(paths[0], b"x" * 5000)
    writers = [(path, *it) for path in paths for it in [(O_WRONLY | O_APPEND, append), (O_RDWR, overwrite)]]
    # With a single writer, the other mount keeps its pages for longer.
    return f"{read_beside(writers[:1], paths)}, then {read_beside(writers, paths)}"


@check
def beside_truncations_each_byte_read_was_written(a, b):
    def rewrite(file, data, dice):
        if dice.random() < 0.4:
            os.ftruncate(file, 0)
        os.write(file, data)

    paths = [a / "f", b / "f"]
    paths[0].touch()
    return read_beside([(path, O_WRONLY | O_APPEND, rewrite) for path in paths], paths)


@check
def a_truncation_is_seen_at_once_beside_other_calls(a, b):
    """The kernel ignores the attributes in a reply if another call on the file ends first."""
    write_durably(a / "f", b"x" * 30_000)
    with opened(a / "f") as writer, opened(b / "f") as reader:
        (b / "f").unlink()
        with repeating(lambda: (os.pwrite(reader, b"x", 0), os.fstat(reader))):
            for size in range(20_000, 0, -1000):
                os.ftruncate(writer, size)
                assert os.lseek(reader, 0, SEEK_END) == size
                assert os.pread(reader, 64 * KIB, 0) == b"x" * size


@check
def a_chmod_takes_effect_at_once_beside_writes(a, b):
    write_durably(a / "f", b"")
    for path, flags in [(a / "f", O_WRONLY), (a / "f", O_RDWR), (b / "f", O_WRONLY | O_APPEND | O_DSYNC)]:
        with opened(path, flags) as file, repeating(*[functools.partial(os.write, file, b"x")] * 2):
            for mode in [0o700, 0o600] * 10:
                (b / "f").chmod(mode)
                assert os.access(a / "f", os.X_OK) == (mode == 0o700), (path, flags)


@check
def beside_appends_the_kernel_has_the_size_that_fstat_reports(a, b):
    """Otherwise a mapping of that size gets SIGBUS. Like a mapping, sendfile uses the kernel's size."""
    write_durably(a / "f", b"x")
    with opened(a / "f", O_WRONLY | O_APPEND) as writer, opened(a / "f", O_RDONLY) as reader, opened(local() / "copy") as copy:
        with repeating(lambda: os.write(writer, b"x" * 100), lambda: os.pread(reader, 9999, os.fstat(reader).st_size - 1)):
            for _ in range(100 * ROUNDS):
                assert os.sendfile(copy, reader, os.fstat(reader).st_size - 1, 1) == 1


@check
def a_detached_mount_sees_a_truncation(a, b):
    write_durably(a / "f", b"x" * 9000)
    with Mount(remote(a)) as detached:
        with opened(detached.path / "f", O_RDONLY) as reader:
            assert os.read(reader, 64 * KIB) == b"x" * 9000
            run("fusermount3", "-uz", detached.path)
            os.truncate(a / "f", 5000)
            assert os.pread(reader, 64 * KIB, 0) == b"x" * 5000
        ended(detached.process)


@check
def beside_writes_a_moved_or_detached_mount_sees_a_truncation(a, b):
    for is_moved in (True, False):
        write_durably(a / "f", b"x" * 30_000)
        old, new = local(), local()
        (old / "mount").mkdir()
        with Mount(remote(a), at=old / "mount") as mount:
            with opened(mount.path / "f") as reader, repeating(lambda: os.pwrite(reader, b"x", 0)):
                if is_moved:
                    old.rename(new)
                else:
                    run("fusermount3", "-uz", mount.path)
                for size in range(20_000, 10_000, -1000):
                    os.truncate(a / "f", size)
                    assert os.pread(reader, 64 * KIB, 0) == b"x" * size
                    assert os.lseek(reader, 0, SEEK_END) == size
            if is_moved:
                new.rename(old)
            else:
                ended(mount.process)


@contextlib.contextmanager
def by_sendfile(file):
    def shows(content):
        with opened(copy, O_WRONLY | O_CREAT | O_TRUNC) as target:
            os.sendfile(target, file, 0, 64 * KIB)
        return copy.read_bytes() == content

    copy = local() / "copy"
    yield shows


@contextlib.contextmanager
def by_mapping(file):
    with mmap.mmap(file, 100, prot=mmap.PROT_READ) as mapping:
        yield lambda content: mapping[:] == content[:100]


@contextlib.contextmanager
def by_position(file):
    def shows(content):
        # An append that comes before the kernel has the size would outdate the size that the mount is bringing.
        if int(run("stat", "--cached=always", "-Lc%s", f"/proc/{os.getpid()}/fd/{file}")) != len(content) + appended[content]:
            return False
        appended[content] += os.write(file, b"+")
        os.fsync(file)
        return os.lseek(file, 0, SEEK_CUR) == len(content) + appended[content]

    appended = collections.Counter()
    yield shows


def follow(a, b, renew):
    """`b` changes a file. `a` sees that at once after `renew`, or else within a second."""
    contents = [b"1" * 5000, b"2" * 5100, b"3" * 9000, b"4" * 9000, b"5" * 200]
    for probe, flags in [(by_sendfile, O_RDONLY), (by_mapping, O_RDONLY), (by_position, O_RDWR | O_APPEND)]:
        name = f"{probe.__name__}-{renew and renew.__name__}"
        write_durably(b / name, contents[0])
        with opened(a / name, flags) as file, opened(b / name) as writer, probe(file) as shows:
            assert shows(contents[0]), name
            for content in contents[1:]:
                shrinks = len(content) < os.fstat(writer).st_size
                os.pwrite(writer, content, 0)
                if shrinks:
                    os.ftruncate(writer, len(content))
                os.fsync(writer)
                if shrinks and probe is by_position and not renew:
                    os.fstat(file)
                if renew:
                    renew(file)
                    assert shows(content), f"{name} does not show version {content[:1]}"
                else:
                    until(f"{name} shows version {content[:1]}", functools.partial(shows, content), seconds=1 + BUSY)


@check
def sendfile_mappings_and_positions_follow_after_fstat_or_a_lock(a, b):
    def flock(file):
        fcntl.flock(file, fcntl.LOCK_UN)
        fcntl.flock(file, fcntl.LOCK_SH)

    def lockf(file):
        fcntl.lockf(file, fcntl.LOCK_UN)
        fcntl.lockf(file, fcntl.LOCK_SH)

    for renew in (os.fstat, flock, lockf):
        follow(a, b, renew)


@check
def sendfile_mappings_and_positions_follow_by_themselves(a, b):
    (a / "plain").mkdir()
    with Mount("--no-read-leases", remote(a / "plain")) as plain:
        together(lambda: follow(a, b, None), lambda: follow(plain.path, b / "plain", None))


@check
def a_write_that_nobody_syncs_is_seen_within_a_second(a, b):
    with opened(a / "f") as writer, opened(b / "f", O_RDONLY) as reader:
        os.write(writer, b"new")
        until("the other mount has it", lambda: os.pread(reader, 9, 0) == b"new", seconds=1 + BUSY)


@check
def an_unlock_alone_publishes_what_was_written_under_the_lock(a, b):
    with opened(a / "f") as writer, opened(b / "f", O_RDONLY) as reader:
        for lock in (fcntl.flock, fcntl.lockf):
            content = lock.__name__.encode()
            lock(writer, fcntl.LOCK_EX)
            os.pwrite(writer, content, 0)
            lock(writer, fcntl.LOCK_UN)
            assert os.pread(reader, 9, 0) == content


@check
def appends_do_not_tear(a, b):
    def append(path, mark, access, is_late, flags, buffers):
        with opened(path, access | flags | O_APPEND * (not is_late)) as file:
            if is_late:
                fcntl.fcntl(file, fcntl.F_SETFL, O_APPEND)
            record, size = mark * 4999 + b"\n", 5000 // buffers
            both.wait()
            for _ in range(count):
                assert os.writev(file, [record[at : at + size] for at in range(0, 5000, size)]) == 5000

    both, count, torn = threading.Barrier(2, timeout=EVENTUALLY), 6, []
    for n, way in enumerate(itertools.product([O_WRONLY, O_RDWR], [False, True], [0, O_DSYNC], [1, 100])):
        write_durably(a / str(n), b"\n")
        together(*(functools.partial(append, door / str(n), mark, *way) for door, mark in [(a, b"a"), (b, b"b")]))
        if sorted((a / str(n)).read_bytes().splitlines()) != [b"", *[b"a" * 4999] * count, *[b"b" * 4999] * count]:
            torn.append("access {}, F_SETFL {}, flags {:#o}, {} buffers".format(*way))
    assert not torn, torn


@check
def a_sync_of_the_mount_tears_no_append(a, b):
    def look():
        os.fsync(directory)
        assert (b / "f").stat().st_size % 5000 == 0

    write_durably(a / "f", b"")
    with opened(a, O_RDONLY) as directory, opened(a / "f") as file, repeating(look, look, look):
        # The kernel splits the appends of such a descriptor at a page boundary.
        fcntl.fcntl(file, fcntl.F_SETFL, O_APPEND)
        for _ in range(1000):
            os.write(file, b"x" * 5000)


# The second part of its append comes from a page that is not in memory yet.
STALLED_APPENDER = """
import fcntl, mmap, os, sys
source = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)
source.madvise(mmap.MADV_RANDOM)
file = os.open(sys.argv[2], os.O_RDWR)
fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
print(source[0], flush=True)
input()
os.write(file, memoryview(source)[mmap.PAGESIZE - 100 : mmap.PAGESIZE + 100])
try:
    os.fsync(file)
except OSError as error:
    print(error.errno)
"""


@check
def an_append_that_stalls_in_the_middle_is_whole_or_fails(a, b):
    before = b"." * (mmap.PAGESIZE - 100)
    for n, (between, rest, said) in enumerate([(b"", b"x" * 100, ""), (b"other", b"", f"{errno.ESTALE}\n")]):
        write_durably(b / "source", b"x" * 2 * mmap.PAGESIZE)
        write_durably(b / str(n), before)
        with Mount(remote(a)) as slow, Mount(remote(a)) as mount:
            appender = python(STALLED_APPENDER, slow.path / "source", mount.path / str(n))
            appender.stdout.readline()
            with frozen(slow):
                print(file=appender.stdin, flush=True)
                until("the first part is committed", lambda n=n: (b / str(n)).stat().st_size == mmap.PAGESIZE)
                with opened(b / str(n), O_WRONLY | O_APPEND) as other:
                    os.write(other, between)
            assert ended(appender) == said
        assert (b / str(n)).read_bytes() == before + b"x" * 100 + between + rest


@check
def a_lock_of_a_descriptor_ends_with_its_last_close(a, b):
    def ofd_lock(file):
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))

    def flock(file):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    for lock in (flock, ofd_lock):
        name = lock.__name__
        with opened(a / name) as held, opened(b / name) as other:
            lock(held)
            os.close(os.dup(held))
            os.close(os.open(a / name, O_RDWR))
            refused(EAGAIN, lock, other)
        for turn, door in enumerate([b, a] * 20 * ROUNDS):
            with opened(door / name, O_RDWR) as file:
                assert outcome(lock, file) is None, f"{name} is refused in turn {turn}"


MAPPER = """
import mmap, os, sys, time
path, end = sys.argv[1], time.monotonic() + float(sys.argv[3])
kept = open(path, "rb") if sys.argv[2] == "stays open" else None
while time.monotonic() < end:
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 100_000, prot=mmap.PROT_READ) as mapping:
        assert mapping[99_999] == ord("x")
    time.sleep(0.005)
"""


@check
def beside_truncations_a_mapping_of_bytes_that_stay_gets_no_sigbus(a, b):
    dice = random.Random(SEED)
    for how in ("stays open", "is closed"):
        write_durably(a / how, b"x" * 300_000)
        readers = [python(MAPPER, b / how, how, SECONDS) for _ in range(3)]
        with opened(a / how) as file:
            while any(reader.poll() is None for reader in readers):
                os.ftruncate(file, 100_000 + dice.randrange(2000))
                time.sleep(dice.random() / 20)
                os.pwrite(file, b"x" * 8000, 100_000)
                os.fsync(file)
                time.sleep(dice.random() / 20)
        for reader in readers:
            ended(reader)


@check
def a_time_that_is_set_stays_around_writes_through_a_mapping(a, b):
    for order in ("set, close, unmap", "close, set, unmap", "set, sync, close, unmap", "close, unmap, set"):
        write_durably(a / order, bytes(8 * KIB))
        file = os.open(a / order, O_RDWR)
        mapping = mmap.mmap(file, 8 * KIB)
        mapping[:3] = b"new"
        steps = {
            "set": functools.partial(os.utime, a / order, ns=(5, 7)),
            "sync": mapping.flush,
            "close": functools.partial(os.close, file),
            "unmap": mapping.close,
        }
        for step in order.split(", "):
            steps[step]()
        sync(a)
        assert (b / order).read_bytes()[:3] == b"new"
        assert [(top / order).stat().st_mtime_ns for top in (a, b)] == [7, 7], order


main()
