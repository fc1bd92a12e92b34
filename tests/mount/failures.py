"""Mounts outlive servers and each other. The cluster has three MetaServers and four DataServers."""

import contextlib
import fcntl
import os
import random
import re
import signal
from errno import EAGAIN
from pathlib import Path

import programs
from harness import EVENTUALLY, KIB, MIB, Mount, ask, check, ended, main, need_root, opened, python, refused, until
from harness import repeating, waits_for_a_mount, write_durably


@check
def calls_go_on_when_the_leader_and_a_dataserver_are_killed(a, b):
    written = {}

    def work():
        n = len(written)
        content = random.Random(n).randbytes([3 * KIB, 200 * KIB, MIB][n % 3])
        write_durably(a / "new", content)
        (a / "new").rename(a / str(n))
        assert (b / str(n)).read_bytes() == content
        assert os.statvfs(a).f_bavail > 0
        written[n] = content

    with opened(a / "lock") as held, opened(b / "lock") as other:
        fcntl.flock(held, fcntl.LOCK_EX)
        with repeating(work):
            for fault in ("kill-leader", "kill-dataserver 0", "start-dataserver 0"):
                ask(fault)
                enough = len(written) + 3
                until(f"files are written after {fault}", lambda enough=enough: len(written) >= enough)
        refused(EAGAIN, fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert all((b / str(n)).read_bytes() == content for n, content in written.items())


@check
def without_servers_calls_wait_and_can_be_interrupted(a, b):
    write_durably(a / "synced", b"before all were killed")
    # A job in the background of a script inherits that SIGINT is ignored.
    call = "import os, signal, sys; signal.signal(2, signal.default_int_handler); print(flush=True); input(); os.mkdir(sys.argv[1])"
    # Each call has its own directory, or it could wait for the kernel's directory lock instead of the mount.
    # The other mount creates them, so that this one has no write lease under which it could queue the calls.
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGKILL)
    for name in ("patient", *(it.name for it in signals)):
        (b / name).mkdir()
        assert os.listdir(a / name) == []
    interrupted = {it: python(call, a / it.name / "never") for it in signals}
    patient = python(call, a / "patient/later")
    for process in (*interrupted.values(), patient):
        process.stdout.readline()
    buffered = os.open(a / "synced", os.O_WRONLY)
    ask("kill-metaservers")
    try:
        os.write(buffered, b"before")
        # A child closes its copy of the descriptor, and does not wait for that.
        ended(python("pass"))
        for process in (*interrupted.values(), patient):
            print(file=process.stdin, flush=True)
            until("the call waits", lambda process=process: waits_for_a_mount(process))
        for number, process in interrupted.items():
            process.send_signal(number)
        for number, process in interrupted.items():
            ended(process, code=-number, limit=10)
        assert patient.poll() is None
    finally:
        ask("start-metaservers")
    ended(patient)
    os.close(buffered)
    assert list(b.glob("*/*")) == [b / "patient/later"]
    assert (b / "synced").read_bytes() == b"before all were killed"


@check
def a_killed_mount_leaves_no_lock_and_loses_nothing_that_was_synced(a, b):
    with Mount() as doomed:
        return programs.sqlite_with_a_killed_mount(doomed, doomed.path / a.name, b, commits=1)


def waits_for_a_page(process):
    for thread in Path(f"/proc/{process.pid}/task").iterdir():
        with contextlib.suppress(OSError):
            if re.search("folio_|_page", (thread / "wchan").read_text()):
                return True
    return False


@check
def a_mount_ends_while_the_kernel_waits_for_it(a, b):
    """A read holds a page, and the mount waits in the kernel to drop that page. No signal ends this wait."""
    need_root()
    write_durably(a / "file", os.urandom(5 * MIB))
    # A mount drops only the pages of files from which it has served a read, and the signal can overtake the read that
    # waits. So the reader first reads a byte of another block.
    read = (
        f"import os, sys; file = os.open(sys.argv[1], os.O_RDWR); os.pread(file, 1, {5 * MIB - 1}); "
        "print(flush=True); input(); os.pread(file, 1, 900_000)"
    )
    for last in (signal.SIGKILL, signal.SIGTERM):
        mount = Mount()
        reader = python(read, mount.path / a.name / "file")
        reader.stdout.readline()
        for n in range(4):
            ask(f"kill-dataserver {n}")
        try:
            print(file=reader.stdin, flush=True)
            until("the read waits", lambda reader=reader: waits_for_a_page(reader))
            mount.process.terminate()
            until("the mount waits for the page", lambda mount=mount: waits_for_a_page(mount.process))
            mount.process.send_signal(last)
            mount.process.wait(EVENTUALLY)
            assert "Errno" in ended(reader, code=1, limit=EVENTUALLY)
        finally:
            for n in range(4):
                ask(f"start-dataserver {n}")


main()
