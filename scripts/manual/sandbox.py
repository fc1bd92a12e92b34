"""Where the servers of the checks run: in a network namespace that has only a loopback interface, with mounts of their own.

So they can use the default ports, and no command of the manual reaches a real cluster. No process outlives the script.
"""

import ctypes
import fcntl
import os
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from .pages import Problem

# The option that tells the script that it runs in its namespace.
INSIDE = "--isolated"
# Seconds until a server or a command has failed. Generous, because the machine may be busy.
PATIENCE = 60

_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1
_PR_SET_CHILD_SUBREAPER = 36


def environment(home: Path) -> dict[str, str]:
    """An environment without the caller's clusters, keys and proxies."""
    return {"PATH": os.environ.get("PATH", os.defpath), "HOME": str(home), "LC_ALL": "C.UTF-8"}


def restart_isolated() -> NoReturn:
    unshare = ["unshare", "--net", "--mount", *([] if os.geteuid() == 0 else ["--map-root-user"])]
    try:
        subprocess.run([*unshare, "true"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"docs.py: the metrics and the quick start need a network namespace: {error}")
    os.execvp(unshare[0], [*unshare, sys.executable, *sys.argv, INSIDE])


@contextmanager
def supervised(isolated: bool) -> Iterator[None]:
    """Makes the namespace usable, if there is one. At the end, kills all processes that were started meanwhile."""
    if isolated:
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
    # scripts/start-cluster.sh detaches its servers. They become children of this process, not of init.
    if ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) != 0:
        sys.exit("docs.py: cannot adopt detached processes")
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        while children := _children():
            for pid in children:
                with suppress(ProcessLookupError, ChildProcessError):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)


def _children() -> list[int]:
    children = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
            if int(parent) == os.getpid():
                children.append(int(process.name))
    return children


def wait_until(lacking: Callable[[], str | None]) -> None:
    """Waits until `lacking` returns None. Otherwise it returns what has not happened yet."""
    deadline = time.monotonic() + PATIENCE
    while (what := lacking()) is not None:
        if time.monotonic() > deadline:
            raise Problem(f"after {PATIENCE} s: {what}")
        time.sleep(0.1)
