"""A mount is cut off while it has queued changes, and loses its session. It stores the changes when it is back."""

import contextlib
import os
import re
import signal
import socket
import threading
from errno import EIO

from harness import EVENTUALLY, KIB, Mount, check, ended, main, minfs, python, refused, remote, session_of, sync, until
from harness import write_durably


class Link:
    """A relay to the MetaServer, which can hold back the requests or the answers."""

    def __init__(self):
        self.requests, self.answers = threading.Event(), threading.Event()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.connections = []
        self.mend()
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        host, port = os.environ["MINFS_SERVER"].rsplit(":", 1)
        while True:
            near, far = self.listener.accept()[0], socket.create_connection((host, port))
            self.connections += [near, far]
            for way in [(near, far, self.requests), (far, near, self.answers)]:
                way[1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self.relay, args=way, daemon=True).start()

    @staticmethod
    def relay(source, target, is_open):
        with contextlib.suppress(OSError):
            while data := source.recv(64 * KIB):
                is_open.wait()
                target.sendall(data)

    def mend(self):
        """What was held back is lost."""
        while self.connections:
            with contextlib.suppress(OSError):
                self.connections.pop().shutdown(socket.SHUT_RDWR)
        self.requests.set()
        self.answers.set()


def contents(top):
    """Conflict copies appear without their time."""
    files = (path for path in top.rglob("*") if path.is_file())
    return {re.sub(r" \(conflict [^)]*\)", " (conflict)", str(path.relative_to(top))): path.read_bytes() for path in files}


def take_write_leases(top, names):
    for directory in {(top / name).parent for name in names} | {top}:
        os.listdir(directory)
        for _ in range(4):
            (directory / "busy").touch()
            (directory / "busy").unlink()
    for name in names:
        (top / name).stat()
    sync(top)


@contextlib.contextmanager
def cut_off(a, names, work, before=lambda top: None, loses_answers=False):
    """A new mount has the files `names`, and queues `work` without a link. Its session then ends. Yields the mount, its
    directory, and a function that mends the link.

    A mount queues changes only for half a second after it was cut off. On a busy machine that may need another attempt.
    """

    def attempt():
        directory = a / str(len(os.listdir(a)))
        directory.mkdir()
        link = Link()
        with contextlib.ExitStack() as stack:
            mount = stack.enter_context(Mount("--server", link.address, remote(directory)))
            session = until("it has a session", lambda: session_of(mount.path))["id"]
            for name in names:
                (mount.path / name).parent.mkdir(exist_ok=True)
                (mount.path / name).write_bytes(b"old")
            before(mount.path)
            take_write_leases(mount.path, names)
            (link.answers if loses_answers else link.requests).clear()
            worker = threading.Thread(target=lambda: ((mount.path / "first").mkdir(), work(mount.path)))
            worker.start()
            worker.join(1)
            if worker.is_alive():
                link.mend()
                return worker.join()
            # A running mount would soon find the address of the MetaServer itself.
            mount.process.send_signal(signal.SIGSTOP)

            def mend():
                link.mend()
                mount.process.send_signal(signal.SIGCONT)

            minfs("mounts", "--end", session)
            if loses_answers or "first" not in os.listdir(directory):
                return stack.pop_all(), mount, directory, mend
            return mend()

    stack, mount, directory, mend = until("the changes are queued", attempt, seconds=3 * EVENTUALLY)
    with stack:
        yield mount, directory, mend


def save(path, content):
    """As most editors do."""
    path.with_name("saving").write_bytes(content)
    path.with_name("saving").rename(path)


LARGE = os.urandom(40 * KIB)
NAMES = ["rewritten", "saved", "deleted", "renamed", "private"]


def everyday_work(top):
    (top / "new").write_bytes(b"new")
    (top / "rewritten").write_bytes(b"mine")
    save(top / "saved", b"mine")
    (top / "deleted").unlink()
    (top / "private").chmod(0o600)
    (top / "d").mkdir()
    (top / "renamed").rename(top / "d/renamed")
    (top / "d/large").write_bytes(LARGE)
    os.utime(top / "d/large", (5, 5))


STORED = {"new": b"new", "rewritten": b"mine", "saved": b"mine", "private": b"old", "d/renamed": b"old", "d/large": LARGE}


@check
def closed_files_are_stored_after_an_outage(a, b):
    for loses_answers in (False, True):
        with cut_off(a, NAMES, everyday_work, loses_answers=loses_answers) as (mount, directory, mend):
            mend()
            assert contents(mount.path) == STORED
            sync(mount.path)
        assert contents(directory) == STORED
        assert ((directory / "private").stat().st_mode & 0o777, (directory / "d/large").stat().st_mtime) == (0o600, 5)


@check
def an_unmount_waits_for_them_and_a_deleted_directory_comes_back(a, b):
    with cut_off(a, ["d/f"], lambda top: (top / "d/f").write_bytes(b"mine")) as (mount, directory, mend):
        minfs("rm", "-r", remote(directory / "d"))
        mount.process.terminate()
        mend()
        ended(mount.process)
    assert contents(directory) == {"d/f": b"mine"}


@check
def newer_work_of_others_is_kept_beside_conflict_copies(a, b):
    with cut_off(a, NAMES, everyday_work, before=lambda top: (top / "rewritten").chmod(0o600)) as (mount, directory, mend):
        theirs = dict.fromkeys([*NAMES, "new"], b"NEW")
        for name, content in theirs.items():
            write_durably(directory / name, content)
        mend()
        refused(EIO, sync, mount.path)
        copies = {"new (conflict)": b"new", "rewritten (conflict)": b"mine", "saved (conflict)": b"mine"}
        assert contents(mount.path) == contents(directory) == theirs | copies | {"d/large": LARGE}
        assert [path.stat().st_mode & 0o777 for path in directory.glob("rewritten (*")] == [0o600]
        assert "./saved is in conflict" in mount.log.read_text()


@check
def changes_under_a_lost_lock_get_no_real_name(a, b):
    def lock(top):
        hold = "import fcntl, os, sys; fcntl.flock(os.open(sys.argv[1], os.O_RDONLY), fcntl.LOCK_EX); print(flush=True); input()"
        holders.append(python(hold, top / "db/main"))
        holders[-1].stdout.readline()

    def transaction(top):
        (top / "db/journal").write_bytes(b"undo")
        (top / "db/log").unlink()
        (top / "elsewhere").write_bytes(b"new")

    holders = []
    with cut_off(a, ["db/main", "db/log"], transaction, before=lock) as (mount, directory, mend):
        mend()
        refused(EIO, sync, mount.path)
        assert contents(directory) == {"db/main": b"old", "db/log": b"old", "db/journal (conflict)": b"undo", "elsewhere": b"new"}
    for holder in holders:
        print(file=holder.stdin, flush=True)
        ended(holder)


@check
def no_change_follows_a_refused_one(a, b):
    with cut_off(a, ["saved"], lambda top: save(top / "saved", LARGE)) as (mount, directory, mend):
        minfs("quota", remote(directory), "--bytes", KIB)
        mend()
        refused(EIO, sync, mount.path)
        assert (directory / "saved").read_bytes() == b"old"


main()
