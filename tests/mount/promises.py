"""The promises of docs/guides/mount.md that need no fault. `a` and `b` are one directory in two mounts."""

import errno
import fcntl
import itertools
import json
import mmap
import os
import random
import re
import socket
import stat
import struct
import threading
import time
from errno import E2BIG, EAGAIN, EDQUOT, EEXIST, EISDIR, ENAMETOOLONG, ENODATA, ENOENT, ENOSPC, ENOTDIR, ENOTEMPTY, EROFS, ESTALE

import programs
from harness import KIB, MIB, check, cost, ended, local, main, minfs, opened, python, refused, remote, run, together, until
from harness import EVENTUALLY, EXCHANGE, NOREPLACE, copy_file_range, rename, s3, sync, warm, write_durably


def content(size, seed=1):
    return random.Random(seed).randbytes(size)


def blocks_of(path):
    (file,) = json.loads(minfs("--json", "replicas", remote(path)))["files"]
    return [block["block"] for block in file["blocks"]]


@check
def changes_of_names_are_seen_at_once(a, b):
    assert not (b / "f").exists()
    (a / "f").write_text("one")
    inode = (a / "f").stat().st_ino
    assert (b / "f").read_text() == "one"
    (b / "f").write_text("two")
    assert (a / "f").read_text() == "two"
    (a / "d").mkdir()
    (b / "f").rename(b / "d/g")
    assert (os.listdir(a), (a / "d/g").stat().st_ino) == (["d"], inode)
    (a / "link").symlink_to("d/g")
    assert (os.readlink(b / "link"), (b / "link").read_text()) == ("d/g", "two")
    (a / "d/g").chmod(0o640)
    assert stat.S_IMODE((b / "d/g").stat().st_mode) == 0o640


@check
def each_refusal_has_its_errno(a, b):
    (a / "d/e").mkdir(parents=True)
    (a / "empty").mkdir()
    for name in "fg":
        (a / name).write_text(name)
    refused(ENOENT, os.stat, b / "missing")
    refused(EEXIST, os.mkdir, b / "d")
    refused(ENOTEMPTY, os.rmdir, b / "d")
    refused(ENOTEMPTY, os.rename, b / "empty", b / "d")
    refused(EISDIR, os.rename, b / "f", b / "d")
    refused(ENOTDIR, os.mkdir, b / "f/d")
    refused(ENAMETOOLONG, os.mkdir, b / ("n" * 256))
    refused(EEXIST, rename, b / "f", b / "g", NOREPLACE)
    rename(b / "f", b / "d", EXCHANGE)
    assert ((a / "d").read_text(), os.listdir(a / "f")) == ("f", ["e"])


@check
def names_may_have_any_bytes(a, b):
    names = {b"\xff\xfe", b"new\nline", b"back\\slash", "\uf7ff\U0010ffff".encode(), b"\xff" * 255, b"x" * 255, b" ", b"%self"}
    for name in names:
        (a / os.fsdecode(name)).write_bytes(name)
    assert set(os.listdir(bytes(b))) == names
    assert all((b / os.fsdecode(name)).read_bytes() == name for name in names)
    os.symlink(b"\xff/../\xfe", bytes(a / "link"))
    assert os.readlink(bytes(b / "link")) == b"\xff/../\xfe"


@check
def attributes_are_kept(a, b):
    (a / "f").write_text("content")
    os.utime(a / "f", ns=(1_234_567_890_123_456_789, -987_654_321))
    assert ((b / "f").stat().st_atime_ns, (b / "f").stat().st_mtime_ns) == (1_234_567_890_123_456_789, -987_654_321)
    os.setxattr(a / "f", "user.colour", b"\0\xff")
    assert (os.listxattr(b / "f"), os.getxattr(b / "f", "user.colour")) == (["user.colour"], b"\0\xff")
    refused(EEXIST, os.setxattr, b / "f", "user.colour", b"", os.XATTR_CREATE)
    refused(ENODATA, os.setxattr, b / "f", "user.other", b"", os.XATTR_REPLACE)
    try:
        os.setxattr(b / "f", "user.large", bytes(64 * KIB))
    except OSError as error:
        assert error.errno in (E2BIG, ENOSPC), error
    os.removexattr(b / "f", "user.colour")
    refused(ENODATA, os.getxattr, a / "f", "user.colour")
    os.mkfifo(a / "fifo")
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(a / "socket"))
    assert (b / "fifo").is_fifo() and (b / "socket").is_socket()


@check
def holes_and_truncation(a, b):
    with opened(a / "f") as file:
        os.pwrite(file, b"begin", 0)
        os.pwrite(file, b"end", 1 << 33)
    with opened(b / "f") as file:
        assert os.pread(file, 8, (1 << 33) - 2) == b"\0\0end"
        assert os.pread(file, 8 * KIB, 5 * MIB) == bytes(8 * KIB)
        os.ftruncate(file, 3)
        os.ftruncate(file, 6)
    assert (a / "f").read_bytes() == b"beg\0\0\0"


@check
def lseek_finds_holes(a, b):
    with opened(a / "f") as file:
        os.pwrite(file, b"begin", 0)
        os.pwrite(file, b"middle", 9 * MIB)
        os.posix_fallocate(file, 0, 20 * MIB)
        assert (os.lseek(file, 0, os.SEEK_HOLE), os.lseek(file, 5, os.SEEK_DATA)) == (5, 9 * MIB)
        refused(errno.ENXIO, os.lseek, file, 10 * MIB, os.SEEK_DATA)
        refused(errno.EFBIG, os.pwrite, file, b"beyond the largest file", 1 << 60)


@check
def a_lock_brings_the_pages_of_a_mapping(a, b):
    (a / "f").write_bytes(bytes(1))
    with opened(a / "f") as first, opened(b / "f") as second, mmap.mmap(first, 0) as one, mmap.mmap(second, 0) as other:
        for count, (file, mapping) in enumerate([(first, one), (second, other), (first, one)]):
            fcntl.flock(file, fcntl.LOCK_EX)
            assert mapping[0] == count
            mapping[0] += 1
            fcntl.flock(file, fcntl.LOCK_UN)


@check
def writes_to_different_bytes_do_not_undo_each_other(a, b):
    write_durably(a / "f", bytes(8 * KIB))
    with opened(a / "f") as first, opened(b / "f") as second:
        assert os.pread(first, 4, 0) == os.pread(second, 4, 0)
        os.pwrite(first, b"aa", 0)
        os.pwrite(second, b"bb", 2)
    assert (a / "f").read_bytes()[:5] == (b / "f").read_bytes()[:5] == b"aabb\0"


@check
def a_mapping_is_written(a, b):
    with opened(a / "f") as file:
        os.ftruncate(file, 20 * KIB)
        mapping = mmap.mmap(file, 0)
    mapping[5000:5005] = b"first"
    mapping.flush()
    assert (b / "f").read_bytes()[4999:5006] == b"\0first\0"
    mapping[:4] = b"last"
    mapping.close()
    until("the other mount has the last page", lambda: (b / "f").read_bytes()[:4] == b"last")


@check
def an_open_file_outlives_its_name(a, b):
    old = content(100 * KIB)
    for name in ("deleted", "replaced", "renamed"):
        (a / name).write_bytes(old)
    with opened(a / "deleted") as deleted, opened(a / "replaced") as replaced, opened(a / "renamed") as renamed:
        (b / "deleted").unlink()
        (b / "new").write_text("new")
        (b / "new").rename(b / "replaced")
        (b / "d").mkdir()
        (b / "renamed").rename(b / "d/moved")
        for file in (deleted, replaced, renamed):
            os.pwrite(file, b"more", len(old))
            os.fsync(file)
            os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(file, MIB, 0) == old + b"more"
        assert [os.fstat(file).st_nlink for file in (deleted, replaced, renamed)] == [0, 0, 1]
        assert sorted(os.listdir(a)) == ["d", "replaced"]
    assert ((b / "replaced").read_text(), (b / "d/moved").read_bytes()) == ("new", old + b"more")


@check
def an_open_file_outlives_what_s3_and_the_command_do_to_its_name(a, b):
    new = local() / "new"
    new.write_text("new")
    changes = {
        "rm": lambda path: minfs("rm", path),
        "mv": lambda path: minfs("mv", path, f"{path}-moved"),
        "delete": lambda path: s3(path, "--request", "DELETE"),
        "put": lambda path: s3(path, "--upload-file", new),
    }
    for name, change in changes.items():
        write_durably(a / name, b"old")
        with opened(a / name) as file:
            change(remote(a / name))
            os.pwrite(file, b"er", 3)
            os.fsync(file)
            assert os.pread(file, 9, 0) == b"older", name
    assert {path.name: path.read_text() for path in b.iterdir()} == {"mv-moved": "older", "put": "new"}


@check
def a_save_fails_if_a_restore_has_replaced_its_file(a, b):
    minfs("mkdir", remote(a / "d"))
    path = a / "d/f"
    write_durably(path, b"first")
    minfs("snapshot", "create", "first-save")
    for restore in ([remote(path)], ["--in-place", remote(a / "d")]):
        write_durably(path, b"second")
        file = os.open(path, os.O_RDWR)
        minfs("restore", "--at", "first-save", *restore)
        os.write(file, b"third")
        refused(ESTALE, os.fsync, file)
        refused(ESTALE, os.close, file)
        assert (b / "d/f").read_bytes() == b"first"
    minfs("snapshot", "delete", "first-save")


@check
def hard_links_are_one_file(a, b):
    (a / "d").mkdir()
    (a / "f").write_text("one")
    os.link(b / "f", b / "d/g")
    with open(a / "d/g", "a") as file:
        file.write(" file")
    (a / "d/g").chmod(0o600)
    first, second = (b / "f").stat(), (b / "d/g").stat()
    assert first == second and (first.st_nlink, stat.S_IMODE(first.st_mode)) == (2, 0o600)
    assert minfs("cat", remote(a / "f")) == "one file"
    (b / "f").unlink()
    assert ((a / "d/g").stat().st_nlink, (a / "d/g").read_text()) == (1, "one file")


@check
def appends_of_two_mounts_never_mix(a, b):
    def records(mark):
        return [f"{mark} {n:03} ".encode().ljust(40 * KIB if n % 10 == 0 else 60, mark.encode()) for n in range(30)]

    def append(directory, mark):
        with opened(directory / "log", os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
            for record in records(mark):
                os.write(file, record + b"\n")

    together(lambda: append(a, "a"), lambda: append(b, "b"))
    lines = (a / "log").read_bytes().splitlines()
    assert sorted(lines, key=lambda line: line[:1]) == records("a") + records("b")


@check
def the_largest_atomic_appends_never_mix(a, b):
    def append(directory, mark):
        # With O_DSYNC, each request of the kernel is a commit. So a split would let the other mount in.
        with opened(directory / "log", os.O_WRONLY | os.O_APPEND | os.O_DSYNC) as file:
            for _ in range(3):
                both.wait()
                assert os.write(file, mark * length + b"\n") == 512 * KIB

    length = 512 * KIB - 1
    both = threading.Barrier(2, timeout=EVENTUALLY)
    write_durably(a / "log", b"\n")
    together(lambda: append(a, b"a"), lambda: append(b, b"b"))
    assert sorted((a / "log").read_bytes().splitlines()) == [b""] + [b"a" * length] * 3 + [b"b" * length] * 3


@check
def only_one_mount_creates_a_name(a, b):
    made = []

    def create(directory):
        for n in range(10):
            try:
                os.close(os.open(directory / str(n), os.O_CREAT | os.O_EXCL))
                made.append(n)
            except FileExistsError:
                pass

    together(lambda: create(a), lambda: create(b))
    assert sorted(made) == list(range(10))


@check
def locks_hold_across_mounts(a, b):
    now = fcntl.LOCK_NB
    with opened(a / "f") as first, opened(b / "f") as second:
        fcntl.flock(first, fcntl.LOCK_SH)
        refused(EAGAIN, fcntl.flock, second, fcntl.LOCK_EX | now)
        fcntl.flock(second, fcntl.LOCK_SH | now)
        fcntl.lockf(first, fcntl.LOCK_EX, 10, 100)
        refused(EAGAIN, fcntl.lockf, second, fcntl.LOCK_SH | now, 1, 109)
        fcntl.lockf(second, fcntl.LOCK_EX | now, 1, 110)
        found = fcntl.fcntl(second, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))
        assert struct.unpack("hhqqi4x", found)[:4] == (fcntl.F_WRLCK, 0, 100, 10)
        # Closing any descriptor of a file ends the process's fcntl locks.
        os.close(os.open(a / "f", os.O_RDONLY))
        fcntl.lockf(second, fcntl.LOCK_EX | now, 10, 100)
    with opened(a / "f") as file:
        fcntl.flock(file, fcntl.LOCK_EX)


@check
def a_lock_brings_the_bytes_that_were_written_under_it(a, b):
    count = """
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
print(os.pread(file, 4, 0), flush=True)
input()
for _ in range(10):
    fcntl.lockf(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%4d" % (int(os.pread(file, 4, 0)) + 1), 0)
    fcntl.lockf(file, fcntl.LOCK_UN)
"""
    (a / "f").write_text("   0")
    processes = [python(count, a / "f"), python(count, b / "f")]
    # Both have cached the old content before one of them counts.
    for process in processes:
        process.stdout.readline()
    for process in processes:
        print(file=process.stdin, flush=True)
    for process in processes:
        ended(process)
    assert (a / "f").read_text() == "  20"


@check
def a_small_fsync_is_one_log_entry(a, b):
    expected = bytearray(content(9 * MIB))
    write_durably(a / "f", expected)
    numbers = itertools.count()

    def write_and_sync():
        n = next(numbers)
        at, page = n % 12 * 701 * KIB, content(4 * KIB, n)
        os.pwrite(file, page, at)
        os.fsync(file)
        expected[at : at + len(page)] = page

    with opened(a / "f") as file:
        # Without a lease, an fsync also asks whether the file still has its name.
        warm(lambda: os.fstat(file))
        changes = [cost("changes", write_and_sync) for _ in range(12)]
        assert min(changes) == sorted(changes)[6] == 1, changes
        # The servers add entries of their own, such as for the delivery of these bytes. A busy machine has more of them between two syncs.
        until("that change is one entry", lambda: cost("log-index", write_and_sync) == 1)
    assert (b / "f").read_bytes() == expected


@check
def copy_file_range_shares_blocks(a, b):
    expected = content(8 * MIB + 5)
    write_durably(a / "f", expected)
    with opened(a / "f") as source, opened(a / "copy") as target:
        while copy_file_range(source, target, 1 << 30):
            pass
    assert blocks_of(a / "copy")[:2] == blocks_of(a / "f")[:2] != []
    with opened(a / "f") as source:
        os.write(source, b"changed")
    assert (b / "copy").read_bytes() == expected


@check
def the_past_is_a_directory(a, b):
    (a / "project").mkdir()
    (a / "project/f").write_text("old")
    minfs("snapshot", "create", "before")
    (a / "project/f").write_text("new content")
    assert "before" in os.listdir(b / ".past") and os.listdir(b) == ["project"]
    assert (b / ".past/before/project/f").read_text() == (b / "project/.past/before/f").read_text() == "old"
    assert ".past" not in run("find", b)
    assert "f" in run("diff", "-r", ".", ".past/before", cwd=b, code=1)
    refused(EROFS, os.unlink, b / ".past/before/project/f")
    refused(EROFS, os.open, b / ".past/before/project/f", os.O_WRONLY)
    refused(ENOENT, os.stat, b / ".past/no-such-snapshot")
    # A time that moves is a link to a fixed one.
    assert re.fullmatch(r"[-\d]+T[:\d]+Z", os.readlink(b / ".past/yesterday"))
    refused(ENOENT, os.stat, b / ".past" / time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime(time.time() + 3600)))
    run("rm", "-r", "project", cwd=a)
    run("cp", "-r", ".past/before/project", ".", cwd=a)
    assert run("diff", "-r", ".", ".past/before", cwd=b) == ""


@check
def a_quota_refuses_and_statfs_shows_it(a, b):
    minfs("quota", remote(a), "--bytes", 2 * MIB, "--files", 3)
    write_durably(a / "kept", content(MIB))
    space = os.statvfs(b)
    assert (space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize) == (2 * MIB, MIB), space
    refused(EDQUOT, write_durably, a / "large", content(2 * MIB))
    refused(EDQUOT, sync, a)
    (a / "third").touch()
    refused(EDQUOT, os.mkdir, b / "fourth")
    assert (b / "kept").read_bytes() == content(MIB)


@check
def s3_and_the_command_have_the_same_files(a, b):
    files = local()
    expected = bytearray(content(5 * MIB))
    (files / "put").write_bytes(expected)
    minfs("put", files / "put", remote(a / "by-minfs"))
    s3(remote(a / "by-s3"), "--upload-file", files / "put")
    assert (b / "by-minfs").read_bytes() == (b / "by-s3").read_bytes() == expected
    with opened(a / "by-s3") as file:
        os.pwrite(file, b"patched", 4 * MIB - 3)
        os.pwrite(file, b"after a hole", 6 * MIB)
    expected[4 * MIB - 3 : 4 * MIB + 4] = b"patched"
    expected += bytes(MIB) + b"after a hole"
    s3(remote(a / "by-s3"), "--output", files / "s3")
    minfs("get", remote(a / "by-s3"), files / "minfs")
    assert (files / "s3").read_bytes() == (files / "minfs").read_bytes() == expected
    s3(remote(a / "by-s3"), "--request", "DELETE")
    assert os.listdir(b) == ["by-minfs"]


@check
def sqlite_from_two_mounts(a, b):
    return programs.sqlite(a, b, commits=3)


@check
def git(a, b):
    """The suite `git` has more: with debug programs, a clone alone takes many seconds."""
    programs.git(a, "init", "--template=")
    (a / "f").write_text("content")
    programs.git(a, "add", "f")
    programs.git(b, "commit", "-m", "first")
    assert programs.git(a, "show", "HEAD:f") == "content"


main()
