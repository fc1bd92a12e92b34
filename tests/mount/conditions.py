"""The condition of a call holds when the call takes effect, whatever another mount has done since the kernel checked it."""

import contextlib
import functools
import itertools
import os
import struct
import threading
import time
from errno import EACCES, EIO, EPERM

from harness import EVENTUALLY, EXCHANGE, FOR_ALL_USERS, Mount, as_user, check, local, main, need_root, opened, refused, remote
from harness import ACCESS, USER, acl, copy_file_range, rename, repeating, together, until, warm, write_durably

ROUNDS = 8
OTHER = 1002


def race(a, b, prepare, call):
    """`prepare` makes `x`, which `call` must spare, and `y`, which it may take. `b` exchanges them, while `a` calls it on `x`."""

    def one_round(here, there):
        def exchange():
            # An odd number, so that the call succeeds in the end.
            with contextlib.suppress(FileNotFoundError):
                for _ in range(15):
                    if not has_succeeded.is_set():
                        rename(there / "x", there / "y", EXCHANGE)

        def repeat():
            end = time.monotonic() + EVENTUALLY
            while not has_succeeded.is_set():
                try:
                    call(here / "x")
                    has_succeeded.set()
                except OSError as error:
                    assert error.errno != EIO and time.monotonic() < end, error

        there.mkdir()
        prepare(there)
        spared, has_succeeded = (there / "x").stat().st_ino, threading.Event()
        together(exchange, repeat)
        left = {path.name: path.stat().st_ino for path in there.iterdir()}
        assert spared in (left.get("x"), left.get("y")), f"{call.__name__} has taken the inode {spared}; {there} has {left}"

    for n in range(ROUNDS):
        one_round(a / f"{call.__name__}-{n}", b / f"{call.__name__}-{n}")


@check
def rmdir_deletes_no_file(a, b):
    race(a, b, lambda d: ((d / "x").touch(), (d / "y").mkdir()), os.rmdir)


@check
def unlink_deletes_no_directory(a, b):
    race(a, b, lambda d: ((d / "x").mkdir(), (d / "y").touch()), os.unlink)


def race_in_a_sticky_directory(a, b, call):
    def prepare(directory):
        directory.chmod(0o1777)
        for name, owner in [("x", OTHER), ("y", USER), ("own", USER)]:
            with as_user(owner):
                (directory / name).touch()

    need_root()
    race(a, b, prepare, as_user(USER)(call))


@check
def a_sticky_directory_lets_nobody_delete_the_file_of_another(a, b):
    race_in_a_sticky_directory(a, b, os.unlink)


@check
def a_sticky_directory_lets_nobody_replace_the_file_of_another(a, b):
    def replace(path):
        path.with_name("own").rename(path)

    race_in_a_sticky_directory(a, b, replace)


@check
def a_sticky_directory_lets_nobody_move_the_file_of_another(a, b):
    def move(path):
        path.rename(path.with_name("moved"))

    race_in_a_sticky_directory(a, b, move)


@check
def only_one_mount_creates_an_extended_attribute(a, b):
    names, won, both = [f"user.{n:02}" for n in range(20)], [], threading.Barrier(2, timeout=EVENTUALLY)

    def create(path, value):
        for name in names:
            both.wait()
            with contextlib.suppress(FileExistsError):
                os.setxattr(path, name, value, os.XATTR_CREATE)
                won.append((name, value))

    (a / "f").touch()
    together(lambda: create(a / "f", b"a"), lambda: create(b / "f", b"b"))
    assert sorted(won) == [(name, os.getxattr(b / "f", name)) for name in names], won


@check
def a_mode_that_follows_from_the_old_one_undoes_no_chmod(a, b):
    changes = [lambda path: os.chown(path, USER, USER), lambda path: os.setxattr(path, ACCESS, acl(6, 0, 0))]
    need_root()
    for n, change in enumerate(changes * ROUNDS):
        ours, theirs = a / str(n), b / str(n)
        ours.touch()
        ours.chmod(0o4755)
        together(functools.partial(change, ours), functools.partial(theirs.chmod, 0o600))
        assert theirs.stat().st_mode & 0o7777 == 0o600


@check
def a_write_clears_a_setuid_bit_that_the_mount_has_not_seen(a, b):
    for flags in (os.O_WRONLY, os.O_RDWR):
        with opened(a / "tool", flags | os.O_CREAT) as file:
            (b / "tool").chmod(0o4755)
            with as_user(USER):
                os.write(file, b"changed")
        assert {(door / "tool").stat().st_mode & 0o7777 for door in (a, b)} == {0o755}


@check
def so_does_each_other_change_of_the_content(a, b):
    (a / "source").write_text("other")
    with opened(a / "source") as source:
        for n, call in enumerate([lambda f: os.ftruncate(f, 1), lambda f: os.posix_fallocate(f, 0, 9), lambda f: copy_file_range(source, f, 5)]):
            with opened(a / str(n)) as file:
                (b / str(n)).chmod(0o4755)
                os.setxattr(b / str(n), "security.capability", struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0))
                with as_user(USER):
                    call(file)
            assert ((b / str(n)).stat().st_mode & 0o7777, os.listxattr(b / str(n))) == (0o755, []), n


@check
def a_former_owner_changes_no_mode(a, b):
    def chmod(path):
        for _ in range(20):
            may_chmod(path)

    for n in range(2 * ROUNDS):
        (b / str(n)).touch()
        os.chown(b / str(n), USER, USER)
        together(functools.partial(chmod, a / str(n)), functools.partial(os.chown, b / str(n), 0, 0))
        assert (b / str(n)).stat().st_mode & 0o4000 == 0


@check
def a_former_owner_changes_nothing_without_a_lookup(a, b):
    for options in ([], ["-o", "idmap"]):
        with Mount(*FOR_ALL_USERS, *options, remote(a)) as mount, opened(mount.path / "f") as file:
            for ours, theirs in [(mount.path, b), (file, b / "f")]:
                os.chown(ours, USER, USER)
                os.chmod(ours, 0o777)
                os.fsync(file)
                os.chown(theirs, 0, 0)
                theirs.chmod(0o700)
                with as_user(USER):
                    refused(EPERM, os.chmod, ours, 0o775)
                    refused(EPERM, os.utime, ours, (1, 1))
                    with contextlib.suppress(PermissionError):
                        os.chmod(ours, 0o777)
                assert theirs.stat().st_mode & 0o777 == 0o700


@check
def a_former_owner_keeps_neither_the_special_bits_nor_the_times(a, b):
    with Mount(*FOR_ALL_USERS, remote(a)) as mount, opened(mount.path / "f", os.O_RDONLY | os.O_CREAT) as file:
        for ours, theirs in [(mount.path, b), (file, b / "f")]:
            for number, call in [(EPERM, lambda it: os.chmod(it, 0o755)), (EPERM, lambda it: os.chmod(it, 0o6755)), (EACCES, os.utime)]:
                os.chown(ours, USER, USER)
                os.chmod(ours, 0o6755)
                os.fsync(file)
                os.chown(theirs, 0, 0)
                theirs.chmod(0o6755)
                os.utime(theirs, (5, 5))
                with as_user(USER):
                    refused(number, call, ours)
                assert (theirs.stat().st_mode & 0o7777, theirs.stat().st_mtime) == (0o6755, 5)


@check
def every_writer_may_set_the_times_to_the_present(a, b):
    (a / "f").touch()
    for entries in (acl(6, 4, 6), acl(6, 4, 4, user=6, mask=6)):
        os.setxattr(b / "f", ACCESS, entries)
        os.utime(b / "f", (5, 5))
        as_user(USER)(os.utime)(a / "f")
        assert (b / "f").stat().st_mtime > 5


@check
def only_a_member_of_the_group_keeps_the_setgid_bit(a, b):
    def write_with(path, flags):
        with opened(path, flags) as file:
            os.write(file, b"x")

    changes = [functools.partial(write_with, flags=it) for it in (os.O_WRONLY, os.O_RDWR)]
    changes += [lambda path: os.truncate(path, 1), lambda path: os.setxattr(path, ACCESS, acl(7, 6, 6))]
    need_root()
    (a / "f").touch()
    for options in ([], ["-o", "idmap"]):
        with Mount(*FOR_ALL_USERS, *options, remote(a)) as mount:
            for (n, change), (group, mode) in itertools.product(enumerate(changes), [(USER, 0o2766), (OTHER, 0o766)]):
                os.chown(b / "f", USER, group)
                (b / "f").chmod(0o2766)
                as_user(USER)(change)(mount.path / "f")
                assert (b / "f").stat().st_mode & 0o7777 == mode, (options, n, group)


@check
def a_new_group_decides_on_the_setgid_bit_of_an_open_file(a, b):
    """A new size makes the mount notify the kernel, which then ignores the group in the reply to its lookup."""
    need_root()
    with Mount(*FOR_ALL_USERS, "-o", "idmap", remote(a)) as mount, opened(mount.path / "f"):
        os.chown(mount.path / "f", USER, OTHER)
        for size, (group, mode) in enumerate([(USER, 0o2766), (OTHER, 0o766)] * 2, 1):
            os.chown(b / "f", USER, group)
            (b / "f").chmod(0o2766)
            os.truncate(b / "f", size)
            as_user(USER)(os.setxattr)(mount.path / "f", ACCESS, acl(7, 6, 6))
            assert (b / "f").stat().st_mode & 0o7777 == mode, (size, group)


@check
def a_write_from_before_a_change_of_attributes_does_not_undo_it(a, b):
    write_durably(a / "f", b"old")
    warm((a / "f").stat)
    with opened(a / "f") as file:
        as_user(USER)(os.write)(file, b"new")
        (b / "f").chmod(0o4755)
        os.utime(b / "f", (5, 5))
    assert ((b / "f").read_bytes(), (b / "f").stat().st_mode & 0o7777, (b / "f").stat().st_mtime) == (b"new", 0o4755, 5)


def may_chmod(path):
    with as_user(USER), contextlib.suppress(PermissionError):
        path.chmod(0o4755)
        return True
    return False


@check
def beside_writes_a_chmod_or_chown_binds_each_mount(a, b):
    f = b / "f"
    grants = [lambda: f.chmod(0o666), lambda: os.chown(f, USER, 0), lambda: os.chown(f, 0, USER)]
    b.chmod(0o1777)
    for is_moved, options in itertools.product([False, True], [[], ["-o", "idmap"]]):
        old = local()
        new = local() if is_moved else old
        (old / "mount").mkdir()
        with Mount(*FOR_ALL_USERS, *options, remote(a), at=old / "mount"), contextlib.ExitStack() as stack:
            old.rename(new)
            stack.callback(new.rename, old)
            path = new / "mount/f"
            with opened(path, os.O_WRONLY | os.O_CREAT) as file, repeating(*[lambda: os.write(file, b"x")] * 2):
                # The second ACL gives the right to a group that USER is not in.
                for grant, closed in itertools.product(grants, [acl(6, 6, 0), acl(6, 6, 0, member=6, mask=6)]):
                    os.setxattr(f, ACCESS, acl(6, 6, 0))
                    grant()
                    until("access", functools.partial(as_user(USER)(os.access), path, os.W_OK, effective_ids=True))
                    if not (is_moved and options):
                        os.close(as_user(USER)(os.open)(path, os.O_RDWR))
                    os.chown(f, 0, 0)
                    os.setxattr(f, ACCESS, closed)
                    with as_user(USER):
                        refused(EPERM, os.chmod, path, 0o666)
                        refused(EPERM, os.utime, path, (1, 1))
                        refused(EPERM, os.unlink, path)
                        refused(EACCES, os.open, path, os.O_RDONLY)
                        refused(EACCES, os.truncate, path, 0)
                if not is_moved:
                    os.chown(f, USER, 0)
                    until("the new owner may chmod", functools.partial(may_chmod, path))


main(*FOR_ALL_USERS)
