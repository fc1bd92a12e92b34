"""A mount is cut off while it has queued changes, and loses its session. It stores the changes when it is back."""

import contextlib
import fcntl
import os
import re
import socket
import threading
from errno import EIO

from harness import KIB, PROGRAM, Mount, check, ended, main, minfs, refused, remote, session_of, start, sync, until, write_durably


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


@contextlib.contextmanager
def cut_off(a, names, work, before=lambda top: None, loses_answers=False):
    """A new mount has the files `names`, and queues `work` without a link. Its session then ends. Yields the mount, its
    directory, and a function that mends the link.

    A mount queues changes only for half a second after it was cut off. On a busy machine that may need another attempt.
    """

    def attempt():
        directory = a / str(len(os.listdir(a)))
        directory.mkdir()
        link, is_done = Link(), threading.Event()
        with contextlib.ExitStack() as stack:
            mount = stack.enter_context(Mount("--server", link.address, remote(directory)))
            session = until("it has a session", lambda: session_of(mount.path))["id"]
            for name in names:
                (mount.path / name).parent.mkdir(exist_ok=True)
                (mount.path / name).write_bytes(b"old")
            before(mount.path)
            for directory_of_names in {(mount.path / name).parent for name in names} | {mount.path}:
                os.listdir(directory_of_names)
                for _ in range(4):
                    (directory_of_names / "busy").touch()
                    (directory_of_names / "busy").unlink()
            for name in names:
                (mount.path / name).stat()
            sync(mount.path)
            (link.answers if loses_answers else link.requests).clear()
            worker = threading.Thread(target=lambda: (work(mount.path), is_done.set()))
            worker.start()
            if is_done.wait(2):
                return stack.pop_all(), mount, directory, link, session
            link.mend()
            worker.join()

    stack, mount, directory, link, session = until("the changes are queued", attempt)
    with stack:
        ending = start(PROGRAM, "mounts", "--end", session)
        until("the session ends", lambda: not session_of(mount.path))
        ended(ending)
        yield mount, directory, link.mend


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
            assert loses_answers or sorted(os.listdir(directory)) == sorted(NAMES)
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
        with contextlib.suppress(OSError):
            sync(mount.path)


@check
def changes_under_a_lost_lock_get_no_real_name(a, b):
    def lock(top):
        held.append(os.open(top / "db/main", os.O_RDONLY))
        fcntl.flock(held[-1], fcntl.LOCK_EX)

    def transaction(top):
        (top / "db/journal").write_bytes(b"undo")
        (top / "db/log").unlink()
        (top / "elsewhere").write_bytes(b"new")

    held = []
    with cut_off(a, ["db/main", "db/log"], transaction, before=lock) as (mount, directory, mend):
        mend()
        refused(EIO, sync, mount.path)
        refused(EIO, os.close, held[-1])
        assert contents(directory) == {"db/main": b"old", "db/log": b"old", "db/journal (conflict)": b"undo", "elsewhere": b"new"}
        with contextlib.suppress(OSError):
            sync(mount.path)


@check
def no_change_follows_a_refused_one(a, b):
    with cut_off(a, ["saved"], lambda top: save(top / "saved", LARGE)) as (mount, directory, mend):
        minfs("quota", remote(directory), "--bytes", KIB)
        mend()
        refused(EIO, sync, mount.path)
        assert (directory / "saved").read_bytes() == b"old"
        with contextlib.suppress(OSError):
            sync(mount.path)


main()
