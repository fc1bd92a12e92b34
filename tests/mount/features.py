"""What Linux has beyond POSIX: ACLs, unnamed files, creation times, holes, overlayfs and file handles."""

import contextlib
import ctypes
import os
import stat
import struct
import time
from errno import EEXIST, ESTALE

from harness import AT_FDCWD, FOR_ALL_USERS, KIB, MIB, Mount, as_user, check, libc, local, main, minfs, need_root, opened
from harness import ACCESS, MEMBER, USER, acl, refused, remote, run, sync, until, write_durably

DEFAULT = "system.posix_acl_default"
STRANGER = 1003


def may(user, path, flags):
    with as_user(user), contextlib.suppress(PermissionError), opened(path, flags):
        return True
    return False


def permissions(root):
    """Modes and ACLs, and who can really open what."""
    found = {}
    for path in root.rglob("*"):
        mode = path.stat().st_mode
        ways = [os.O_RDONLY, os.O_WRONLY] if stat.S_ISREG(mode) else [os.O_RDONLY | os.O_NONBLOCK]
        acls = {name: os.getxattr(path, name).hex() for name in os.listxattr(path) if name in (ACCESS, DEFAULT)}
        opens = [may(user, path, flags) for user in (USER, MEMBER, STRANGER) for flags in ways]
        found[str(path.relative_to(root))] = (oct(mode), acls, opens)
    return found


def like_a_local_directory(a, b, *steps):
    need_root()
    model = local()
    for n, step in enumerate(steps):
        step(model)
        step(a)
        expected = permissions(model)
        for door in (b, a):
            assert (found := permissions(door)) == expected, f"after step {n} in {door}:\n{found}\n{expected}"


def link(file, path):
    # Without a `dir_fd`, Python calls link, which does not follow the link in /proc.
    with opened("/proc/self/fd", os.O_RDONLY) as descriptors:
        os.link(str(file), path, src_dir_fd=descriptors)


@check
def a_copy_without_the_acl_gives_nobody_more(a, b):
    (a / "d").mkdir()
    for name, entries in [("group", acl(6, 0, 0, user=6, mask=6)), ("user", acl(6, 4, 4, user=0, mask=4))]:
        (a / "d" / name).write_text("secret")
        os.setxattr(a / "d" / name, ACCESS, entries)
    down = local()
    minfs("sync", f"minfs:{remote(a / 'd')}", down)
    minfs("cp", "-a", a / "d", f"minfs:{remote(a / 'up')}")
    assert {path.stat().st_mode & 0o777 for top in (down, b / "up") for path in top.iterdir()} == {0o600}


@check
def an_acl_is_enforced_and_its_mask_is_the_mode(a, b):
    def chmod_by_the_command(d):
        return minfs("chmod", "640", remote(d / "f")) if d == a else (d / "f").chmod(0o640)

    like_a_local_directory(
        a, b,
        lambda d: (d / "f").touch(0o600),
        lambda d: os.setxattr(d / "f", ACCESS, acl(6, 0, 0, user=6, member=4, mask=6)),
        lambda d: (d / "f").chmod(0o600),
        chmod_by_the_command,
        lambda d: os.setxattr(d / "f", ACCESS, acl(6, 4, 4, user=0, mask=4)),
        lambda d: os.removexattr(d / "f", ACCESS),
        # An ACL that a mode can express is only a mode.
        lambda d: os.setxattr(d / "f", ACCESS, acl(7, 5, 0)),
    )


@check
def a_default_acl_is_inherited_instead_of_the_umask(a, b):
    def create(directory):
        before = os.umask(0o077)
        try:
            (directory / "file").touch(0o666)
            (directory / "narrow").touch(0o640)
            (directory / "below").mkdir()
            os.mkfifo(directory / "below/fifo")
        finally:
            os.umask(before)

    like_a_local_directory(
        a, b,
        lambda d: ((d / "shared").mkdir(), os.setxattr(d / "shared", DEFAULT, acl(7, 5, 0, user=7, member=5, mask=7))),
        lambda d: (create(d / "shared"), create(d)),
        lambda d: (os.removexattr(d / "shared/below", DEFAULT), create(d / "shared/below")),
    )


@check
def cp_keeps_acls(a, b):
    source = local()
    (source / "f").write_text("content")
    os.setxattr(source / "f", ACCESS, acl(6, 0, 0, user=6, mask=4))
    os.setxattr(source, DEFAULT, acl(7, 0, 0, member=7, mask=7))
    like_a_local_directory(a, b, lambda d: run("cp", "-a", source, d / "in"), lambda d: run("cp", "-a", d / "in", d / "again"))


@check
def an_unnamed_file_gets_its_name_from_linkat(a, b):
    content = os.urandom(100 * KIB)
    (a / "taken").touch()
    with opened(a, os.O_TMPFILE | os.O_RDWR) as file, opened(a, os.O_TMPFILE | os.O_WRONLY) as dropped:
        os.write(dropped, b"never named")
        os.write(file, content)
        os.fsync(file)
        assert (os.fstat(file).st_nlink, os.pread(file, MIB, 0)) == (0, content)
        assert os.listdir(a) == os.listdir(b) == ["taken"]
        refused(EEXIST, link, file, a / "taken")
        link(file, a / "named")
        assert (b / "named").read_bytes() == content
        assert [(it.st_ino, it.st_nlink) for it in (os.fstat(file), (b / "named").stat())] == [(os.fstat(file).st_ino, 1)] * 2
        os.write(file, b"more")
    assert (sorted(os.listdir(b)), (b / "named").read_bytes()) == (["named", "taken"], content + b"more")


@check
def the_creation_time_never_changes(a, b):
    def births(*paths):
        return run("stat", "--format=%.9W", *paths, env=os.environ | {"LC_ALL": "C"}).split()

    source, names, began = local() / "f", ["file", "directory", "put"], time.time()
    source.write_text("content")
    os.utime(source, (1, 1))
    (a / "file").touch()
    (a / "directory").mkdir()
    minfs("put", source, remote(a / "put"))
    born = births(*(a / name for name in names))
    assert all(began - 1 < float(it) < time.time() + 1 for it in born), born
    assert births(*(b / name for name in names)) == born
    for name in names:
        write_durably(b / name / "f" if name == "directory" else b / name, b"changed")
        os.utime(b / name, (2, 2))
        (b / name).rename(b / f"moved-{name}")
    assert births(*(door / f"moved-{name}" for door in (a, b) for name in names)) == born * 2


@check
def holes_take_no_blocks(a, b):
    def used(name):
        (size,) = {(door / name).stat().st_blocks * 512 for door in (a, b)}
        return size

    write_durably(a / "dense", os.urandom(300 * KIB))
    with opened(a / "sparse") as file:
        os.ftruncate(file, 64 * MIB)
        os.fsync(file)
        assert used("sparse") == 0
        os.pwrite(file, os.urandom(100 * KIB), 32 * MIB)
        # A program that finds no blocks skips the file's content.
        assert os.fstat(file).st_blocks > 0
    sync(a / "sparse")
    assert 100 * KIB <= used("sparse") < MIB and 300 * KIB <= used("dense") < 400 * KIB
    os.truncate(b / "sparse", MIB)
    assert used("sparse") == 0


@check
def it_is_the_upper_layer_of_overlayfs(a, b):
    def in_overlay(door, script):
        mount = f'mount -t overlay overlay -o "lowerdir={lower},upperdir={door}/upper,workdir={door}/work" "{merged}"'
        return run("unshare", "--mount", "sh", "-ec", f'{mount}; cd "{merged}"; {script}')

    need_root()
    lower, merged = local(), local()
    for directory in (a / "upper", a / "work", lower / "d"):
        directory.mkdir()
    for name in ("renamed", "deleted", "changed", "d/hidden"):
        (lower / name).write_text(f"{name}\n")
    in_overlay(a, "mv renamed new; rm -r deleted d; mkdir d; echo more >>changed")
    for name in ("renamed", "deleted"):
        has = (b / "upper" / name).lstat()
        assert stat.S_ISCHR(has.st_mode) and has.st_rdev == 0, name
    assert in_overlay(b, "ls . d; cat new changed").split() == ".: changed d new d: renamed changed more".split()


@check
def a_file_handle_outlives_the_inode_of_the_kernel(a, b):
    def handle_of(path):
        handle = ctypes.create_string_buffer(struct.pack("I", 128), 8 + 128)
        libc("name_to_handle_at", AT_FDCWD, bytes(path), handle, ctypes.byref(ctypes.c_int()), 0)
        return handle

    def by_handle(name, use):
        with opened(mount.path, os.O_RDONLY) as root:
            file = libc("open_by_handle_at", root, handles[name], os.O_RDONLY)
        try:
            return use(file)
        finally:
            os.close(file)

    def is_stale():
        try:
            by_handle("deleted", os.fstat)
        except OSError as error:
            return error.errno == ESTALE

    need_root()
    (a / "x/y").mkdir(parents=True)
    for name in ("x/y/f", "deleted"):
        write_durably(a / name, b"content")
    with Mount(remote(a)) as mount:
        handles = {name: handle_of(mount.path / name) for name in ("x/y/f", "x/y", "deleted")}
        # A remount makes the kernel forget all inodes that are not in use.
        run("mount", "--internal-only", "-o", "remount", mount.path)
        (b / "far").mkdir()
        (b / "x").rename(b / "far/moved")
        (b / "deleted").unlink()
        assert by_handle("x/y/f", lambda file: os.read(file, 100)) == b"content"
        assert by_handle("x/y", os.listdir) == ["f"]
        assert by_handle("x/y", lambda file: os.readlink(f"/proc/self/fd/{file}")) == str(mount.path / "far/moved/y")
        until("the handle of a deleted file is stale", is_stale)


main(*FOR_ALL_USERS)
