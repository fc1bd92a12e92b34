"""A running mount loses no closed file. Writes that it does lose are reported. The cluster has one DataServer."""

import contextlib
import os
import struct
from errno import EDQUOT, EIO
from subprocess import TimeoutExpired

from harness import BUSY, EVENTUALLY, KIB, PROGRAM, WORK, Mount, ask, check, differences, ended, files_of, fill, frozen, local, main
from harness import minfs, need_root, opened, python, refused, remote, run, session_of, start, sync, until, waits_for_a_mount
from harness import libc, write_durably


def fails_once(number, *paths):
    for path in paths:
        refused(number, sync, path)
        sync(path)


def fill_quota(directory):
    """Leaves room for one byte, because a quota that is full refuses the write itself."""
    write_durably(directory / "filler", bytes(KIB - 1))
    minfs("quota", remote(directory), "--bytes", KIB)


def lose_to_the_quota(path):
    """As a shell does, it ignores the result of close."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(file, b"l")
    os.write(file, b"ost")
    with contextlib.suppress(OSError):
        os.close(file)


def lose_with_the_session(mount, path, elsewhere):
    """`elsewhere` is the same file in another mount."""

    def is_lost():
        write_durably(path, b"")
        session = until("it has a session", lambda: session_of(mount.path))["id"]
        # A child of this process would close its copy of the descriptor, and so wait for the frozen mount.
        writer = python("import os, sys; os.write(os.open(sys.argv[1], os.O_WRONLY), b'lost'); print(flush=True); input()", path)
        writer.stdout.readline()
        with frozen(mount):
            ending = start(PROGRAM, "mounts", "--end", session)
            until("the session ends", lambda: not session_of(mount.path))
        ended(ending)
        # Until then, the mount could queue the closed file, and would store it later.
        until("it has a new session", lambda: session_of(mount.path))
        print(file=writer.stdin, flush=True)
        ended(writer)
        return elsewhere.read_bytes() == b""

    until("the session ends before the write is stored", is_lost)


@check
def a_loss_to_a_quota_fails_one_fsync_of_the_file_and_of_each_directory_above(a, b):
    with Mount(remote(a)) as mount:
        top = mount.path
        for name in ("quota/x/y", "quota/beside", "other"):
            (top / name).mkdir(parents=True)
        fill_quota(a / "quota")
        file = top / "quota/x/y/f"
        above = [top / name for name in ("quota/x/y", "quota/x", "quota", "")]
        for order in ([file, *above], [*reversed(above), file]):
            with opened(file, os.O_RDONLY | os.O_CREAT) as early_file, opened(above[1], os.O_RDONLY) as early_directory:
                lose_to_the_quota(file)
                write_durably(top / "other/f", b"stored")
                for unrelated in ("other", "quota/beside", "quota/filler"):
                    sync(top / unrelated)
                fails_once(EDQUOT, *order)
                # What was open at the time of the loss is told, although others have been.
                for early in (early_file, early_directory):
                    refused(EDQUOT, os.fsync, early)
                    os.fsync(early)
        sync(b / "quota/x/y/f")


def kernel_passes_syncfs():
    """Reads the version of the protocol from the first request of a mount that nobody serves."""
    point = local()
    with opened("/dev/fuse", os.O_RDWR) as device:
        libc("mount", b"probe", bytes(point), b"fuse", 0, f"fd={device},rootmode=40000,user_id=0,group_id=0".encode())
        version = struct.unpack_from("<II", os.read(device, 2048 * KIB), 40)
    libc("umount2", bytes(point), 0)
    return version >= (7, 47)


@check
def syncfs_stores_all_and_reports_a_loss_where_the_kernel_passes_it_on(a, b):
    need_root()
    is_passed = kernel_passes_syncfs()
    with Mount(remote(a)) as mount, opened(mount.path / "open") as file:
        (mount.path / "quota").mkdir()
        fill_quota(a / "quota")
        os.write(file, b"buffered")
        libc("syncfs", file)
        assert not is_passed or (b / "open").read_bytes() == b"buffered"
        lose_to_the_quota(mount.path / "quota/f")
        for _ in range(2 if is_passed else 0):
            refused(EDQUOT, libc, "syncfs", file)
        # No syncfs takes the error away from the program that has lost the write.
        fails_once(EDQUOT, mount.path / "quota/f", mount.path)
        libc("syncfs", file)
    return f"the kernel passes it on: {is_passed}"


@check
def a_loss_moves_with_its_file_and_does_not_stop_later_writes(a, b):
    with Mount(remote(a)) as mount:
        top = mount.path
        for name in ("from", "to/below"):
            (top / name).mkdir(parents=True)
        (top / "to/below/settings").touch()
        fill_quota(a)
        lose_to_the_quota(top / "from/new")
        (top / "from/new").rename(top / "to/below/settings")
        minfs("quota", remote(a), "--clear")
        with opened(top / "to/below/settings", os.O_WRONLY) as file:
            os.write(file, b"later")
        assert (b / "to/below/settings").read_bytes() == b"later"
        fails_once(EDQUOT, top / "to/below", top / "to", top / "to/below/settings", top)


@check
def a_loss_with_a_session_fails_one_fsync_of_the_file_and_of_each_directory_above(a, b):
    with Mount(remote(a)) as mount:
        top = mount.path
        for name in ("x/y", "to", "other"):
            (top / name).mkdir(parents=True)
        lose_with_the_session(mount, top / "x/y/f", b / "x/y/f")
        (top / "other/f").write_bytes(b"stored")
        # An ended session may count as a loss everywhere.
        with contextlib.suppress(OSError):
            sync(top / "other/f")
        fails_once(EIO, top / "x", top / "x/y")
        (top / "x/y/f").rename(top / "to/f")
        fails_once(EIO, top / "to", top, top / "to/f")
        write_durably(top / "to/f", b"later")
        assert (b / "to/f").read_bytes() == b"later"


@check
def the_exit_code_tells_of_a_loss_that_no_fsync_has_reported(a, b):
    def exit_code(lose, then):
        with Mount(remote(a)) as mount:
            lose(mount)
            then(mount.path)
            mount.process.terminate()
            return mount.process.wait(EVENTUALLY)

    def to_the_quota(mount):
        lose_to_the_quota(mount.path / "quota/f")

    (a / "quota").mkdir()
    fill_quota(a / "quota")
    assert exit_code(to_the_quota, lambda top: write_durably(top / "other", b"stored")) > 0
    assert exit_code(to_the_quota, lambda top: fails_once(EDQUOT, top / "quota/f")) == 0
    assert exit_code(to_the_quota, lambda top: fails_once(EDQUOT, top)) == 0
    assert exit_code(lambda mount: lose_with_the_session(mount, mount.path / "f", b / "f"), os.listdir) > 0


def copy_in_a_container(a, b, last):
    """The mount is killed as soon as the command `last` has returned."""
    need_root()
    source, helpers, at = files_of([200 * KIB] * 10 + [10 * KIB] * 50), local(), local()
    (helpers / "umount.fuse.minfs").symlink_to(PROGRAM)
    script = f"""
        mount -t overlay overlay -o "lowerdir={helpers}:$(realpath /sbin)" /sbin
        "{PROGRAM}" mount --daemon --log-file "{WORK}/container.log" "{remote(a)}" "{at}"
        cp -r "{source}" "{at}/copy"
        {last} "{at}"
    """
    run("unshare", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", script)
    # Otherwise the other mount waits for the leases of the dead one.
    if session := session_of(at):
        minfs("mounts", "--end", session["id"])
    assert not (lost := differences(source, b / "copy")), f"{len(lost)} files are lost"


@check
def after_sync_of_the_file_system_all_is_stored(a, b):
    copy_in_a_container(a, b, "sync -f")


@check
def after_umount_all_is_stored(a, b):
    copy_in_a_container(a, b, "umount")


@check
def closed_files_need_no_dataserver(a, b):
    copies = {}

    def copy(sizes):
        source = files_of(sizes)
        copies[source] = start("cp", *sorted(source.iterdir(), key=os.path.getsize), a / "d")
        return copies[source]

    def closed():
        return [source for source, process in copies.items() if process.poll() == 0]

    def close_all_sizes(count):
        """A close that cannot be queued, for example because the lease has lapsed, rightly waits for the DataServer."""
        # The smallest files come first: they renew the write lease.
        with contextlib.suppress(TimeoutExpired):
            copy([1, 100, 4 * KIB, 16 * KIB, 16 * KIB + 1, 100_000, 256 * KIB]).wait(BUSY)
        return len(closed()) >= count

    minfs("quota", remote(a), "--bytes", "1G")
    fill(a / "d")
    ask("kill-dataserver 0")
    try:
        # This file needs the DataServer. It must hold up nothing else.
        large = copy([300 * KIB])
        until("cp has its file", lambda: len(os.listdir(a / "d")) > 8)
        until("cp waits or ends", lambda: large.poll() is not None or waits_for_a_mount(large))
        # The first copy meets a failing upload. The second one goes straight through the log.
        until("two copies have ended", lambda: close_all_sizes(2))
        expected = {path.name: path.stat().st_size for source in closed() for path in source.iterdir()}
        assert {name: (b / "d" / name).stat().st_size for name in expected} == expected
    finally:
        ask("start-dataserver 0")
    for source, process in copies.items():
        ended(process)
        assert differences(source, b / "d") == []


main()
