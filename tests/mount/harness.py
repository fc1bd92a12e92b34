"""What the checks of the mount share. tests/cluster/mount/ starts their cluster, and runs one file of checks.

A check is a function with `@check`. Its arguments are one new directory, as two mounts show it.
"""

import contextlib
import ctypes
import errno
import functools
import itertools
import json
import os
import signal
import struct
import subprocess
import sys
import threading
import time
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "support"))
import wait  # noqa: E402
from wait import repeating  # noqa: E402, F401
from functions import all_pass  # noqa: E402

PROGRAM = os.environ["PROGRAM"]
WORK = Path(os.environ["WORK"])
KIB, MIB = 1 << 10, 1 << 20
# The time limit for a fact. It is long because the machine may be busy.
EVENTUALLY = 40
# Seconds that a busy machine may add to a promised delay.
BUSY = 3
AT_FDCWD, NOREPLACE, EXCHANGE = -100, 1, 2
# The arguments of a mount that `as_user` can use. Only root has both.
ACCESS, USER, MEMBER = "system.posix_acl_access", 1001, 1002
FOR_ALL_USERS = ["--allow-other"] if os.geteuid() == 0 else []
LIBC = ctypes.CDLL(None, use_errno=True)

checks = []
left_out = []
numbers = itertools.count()
until = functools.partial(wait.until, seconds=EVENTUALLY)


class Skipped(unittest.SkipTest):
    """This machine cannot run the check. In CI that is a failure."""


def check(function):
    checks.append(function)
    return function


def long_check(part, runs):
    """A check for this part of `scripts/test.sh --long`. Any other run names it as left out."""

    def register(function):
        if runs:
            return check(function)
        left_out.append(f"{Path(sys.argv[0]).name}::{function.__name__}\tleft to scripts/test.sh --long {part}\n")
        return function

    return register


def name_left_out():
    """scripts/checks/tally.py lists the lines of MINFS_SKIPS at the end of a run."""
    sys.stdout.writelines(left_out)
    if path := os.environ.get("MINFS_SKIPS"):
        with open(path, "a") as skips:
            skips.writelines(left_out)


def need_root():
    if os.geteuid() != 0:
        raise Skipped("it needs root")


def ask(request):
    """Has tests/cluster/mount/driver.rs do something to the cluster."""
    sys.stdout.write(f"? {request}\n")
    return int(sys.stdin.readline())


def start(*command, **options):
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen([str(word) for word in command], text=True, errors="replace", **pipes | options)


def ended(process, code=0, limit=120):
    """Waits for the process and checks its exit code. Returns its output."""
    try:
        said, _ = process.communicate(timeout=limit)
    finally:
        process.kill()
    assert process.returncode == code, f"{process.args} ended with {process.returncode}:\n{(said or '')[-6000:]}"
    return said


def has_ended(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def run(*command, code=0, limit=120, **options):
    return ended(start(*command, **options), code, limit)


def minfs(*arguments, **options):
    return run(PROGRAM, *arguments, **options)


def s3(path, *arguments):
    key = f"{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}"
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", key, "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    return run("curl", "-sS", "--fail-with-body", "--noproxy", "*", *signed, *arguments, os.environ["AWS_ENDPOINT_URL"] + path)


def python(program, *arguments):
    """Starts another process, whose locks and signals are its own. It can wait for a line on stdin."""
    return start(sys.executable, "-S", "-c", program, *arguments, stdin=subprocess.PIPE)


def refused(number, call, *arguments, **named):
    try:
        call(*arguments, **named)
    except OSError as error:
        assert error.errno == number, f"expected {errno.errorcode[number]}: {error}"
    else:
        raise AssertionError(f"expected {errno.errorcode[number]}: {call.__name__}{arguments}"[:300])


@contextlib.contextmanager
def opened(path, flags=os.O_RDWR | os.O_CREAT):
    file = os.open(path, flags, 0o644)
    try:
        yield file
    finally:
        os.close(file)


def write_durably(path, content):
    with open(path, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file)


def sync(path):
    with opened(path, os.O_RDONLY) as file:
        os.fsync(file)


def libc(name, *arguments):
    """A system call that Python lacks."""
    result = getattr(LIBC, name)(*arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), name)
    return result


def copy_file_range(source, target, length):
    return libc("copy_file_range", source, None, target, None, ctypes.c_size_t(length), 0)


def rename(source, target, flags):
    libc("renameat2", AT_FDCWD, bytes(source), AT_FDCWD, bytes(target), flags)


@contextlib.contextmanager
def as_user(number):
    """This thread uses files with this user and group id, and without the privileges of root."""
    need_root()
    group, user = LIBC.setfsgid(number), LIBC.setfsuid(number)
    try:
        yield
    finally:
        LIBC.setfsuid(user)
        LIBC.setfsgid(group)


def acl(owner, group, other, user=None, member=None, mask=None):
    """The value of the extended attribute. `user` are the permissions of USER, and `member` those of the group MEMBER."""
    entries = [(1, owner, -1), (2, user, USER), (4, group, -1), (8, member, MEMBER), (16, mask, -1), (32, other, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries if entry[1] is not None)


def together(*calls):
    """Runs the calls at the same time. Raises the first error."""
    errors = []

    def one(call):
        try:
            call()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=one, args=[call], daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]


def local(name="local"):
    """A new directory that is in no mount."""
    path = WORK / f"{name}-{next(numbers)}"
    path.mkdir()
    return path


def remote(path):
    """The path in the cluster of a path in a mount of the root."""
    return "/" + "/".join(path.relative_to(WORK).parts[1:])


def mounts_at(path):
    """The lines of /proc/self/mounts for this mount point, as lists of words."""
    lines = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    return [words for words in lines if words[1].replace("\\040", " ") == str(path)]


def session_of(point):
    found = [it for it in json.loads(minfs("--json", "mounts")) if it["description"].endswith(f":{point}")]
    return found[0] if found else None


def cost(what, work):
    before = ask(what)
    work()
    return ask(what) - before


def warm(work):
    until("it asks the servers nothing", lambda: cost("requests", work) == 0)


def after_back_off(directory):
    """Creating the directory has recalled the leases on its parent. Until they are granted again, each path costs requests."""
    warm((directory / "missing").exists)


def fill(directory, count=8):
    """Enough changes for a write lease."""
    directory.mkdir()
    for n in range(count):
        (directory / str(n)).write_text(str(n))


@contextlib.contextmanager
def frozen(*mounts):
    for mount in mounts:
        mount.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for mount in mounts:
            mount.process.send_signal(signal.SIGCONT)


def waits_for_a_mount(process):
    return "request_wait_answer" in Path(f"/proc/{process.pid}/wchan").read_text()


def differences(source, copy):
    """The files of `source` that `copy` lacks, or has with other bytes."""
    names = (path.relative_to(source) for path in sorted(source.rglob("*")) if path.is_file())
    return [str(it) for it in names if not (copy / it).exists() or (copy / it).read_bytes() != (source / it).read_bytes()]


def files_of(sizes):
    """A new local directory with random files of these sizes."""
    directory = local()
    for n, size in enumerate(sizes):
        (directory / f"{directory.name}-{n}").write_bytes(os.urandom(size))
    return directory


class Mount:
    """`minfs mount` in the foreground. It is ready when the constructor returns."""

    def __init__(self, *arguments, at=None, before=(), program=PROGRAM, **options):
        self.path = at or local("mount")
        self.log = WORK / f"mount-{next(numbers)}.log"
        with open(self.log, "w") as log:
            self.process = start(*before, program, "mount", *arguments, self.path, stderr=log, **options)
        assert self.process.stdout.readline().startswith("mounted "), self.log.read_text()

    def kill(self):
        """Leaves a stale mount point."""
        self.process.kill()
        self.process.wait()

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        ended(self.process)
        assert not mounts_at(self.path)

    def memory(self, which):
        status = dict(line.split(":", 1) for line in Path(f"/proc/{self.process.pid}/status").read_text().splitlines())
        return int(status[which].split()[0]) * KIB

    def __enter__(self):
        return self

    def __exit__(self, failed, *_):
        if failed:
            self.kill()
        elif self.process.poll() is None:
            self.stop()


def run_check(function, mounts):
    directory = function.__name__.replace("_", "-")[:60].strip("-")
    minfs("mkdir", f"/{directory}")
    try:
        return function(*(mount.path / directory for mount in mounts))
    except Skipped as why:
        ask(f"skip {function.__name__}: {why}")
        raise


def end_with(parent):
    """A test that is killed leaves no mount and no process."""
    while os.getppid() == parent:
        time.sleep(0.5)
    for words in map(str.split, Path("/proc/self/mounts").read_text().splitlines()):
        if words[1].startswith(f"{WORK}/"):
            subprocess.run(["fusermount3", "-uzq", words[1].replace("\\040", " ")])
    os.killpg(0, signal.SIGKILL)


def main(*arguments):
    """Runs the checks, or those whose names have a word of MINFS_MOUNT_ONLY. `arguments` are for the two mounts."""
    if os.getpgrp() == os.getpid():
        threading.Thread(target=end_with, args=[os.getppid()], daemon=True).start()
    words = os.environ.get("MINFS_MOUNT_ONLY", "").split()
    chosen = [one for one in checks if not words or any(word in one.__name__ for word in words)]
    if not chosen:
        ask("skip MINFS_MOUNT_ONLY names none of its checks")
        return
    with Mount(*arguments) as first, Mount(*arguments) as second:
        passed = all_pass({one.__name__: functools.partial(run_check, one, [first, second]) for one in chosen})
        alive = [mount.process.poll() is None for mount in (first, second)]
    name_left_out()
    if not (passed and all(alive)):
        for log in sorted(WORK.glob("*.log")):
            print(f"--- the end of {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")
        sys.exit(1)
