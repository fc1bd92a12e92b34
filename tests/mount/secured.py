"""A secured cluster. The two mounts are the administrator's; anna may write /anna, and guest is no user."""

import contextlib
import fcntl
import json
import os
import random
import stat
from errno import EACCES, EAGAIN, EHOSTDOWN, EPERM, ESTALE
from pathlib import Path

from harness import KIB, Mount, ask, check, local, main, minfs, opened, refused, remote, session_of, sync, together, until, write_durably
from harness import ACCESS, USER, acl, as_user, need_root

CERTIFICATES = Path(os.environ["MINFS_SECURITY_DIR"]).parent
CONTENT = random.Random(1).randbytes(300 * KIB)


@check
def a_certificate_or_a_token_gives_the_rights_of_its_user(a, b):
    (a.parent / "anna").mkdir()
    (a / "secret").write_text("secret")
    with Mount("--security-dir", CERTIFICATES / "anna", "/anna") as anna:
        write_durably(anna.path / "f", CONTENT)
        with opened(anna.path / "f") as file:
            os.pwrite(file, b"patched", 100)
    expected = CONTENT[:100] + b"patched" + CONTENT[107:]
    assert (b.parent / "anna/f").read_bytes() == expected
    assert "anna" in minfs("mount", "--security-dir", CERTIFICATES / "anna", f"/{a.name}", local(), code=11)

    tokens, guest = local(), CERTIFICATES / "guest"
    minfs("user", "token", "anna", "--to", tokens / "writes")
    writes = os.environ | {"MINFS_TOKEN_FILE": str(tokens / "writes")}
    minfs("token", "narrow", "--read-only", "--to", tokens / "reads", env=writes)
    minfs("mount", "--security-dir", guest, "/anna", local(), code=11)
    with Mount("--security-dir", guest, "/anna", env=writes) as mount:
        (mount.path / "by-token").write_text("token")
    with Mount("-o", f"security_dir={guest},token_file={tokens / 'reads'}", "/anna") as mount:
        assert (mount.path / "f").read_bytes() == expected
        refused(EACCES, os.unlink, mount.path / "by-token")


@check
def a_personal_mount_does_not_wait_for_ever_for_the_dataservers(a, b):
    write_durably(a / "f", CONTENT)
    with Mount("-o", "personal", f"/{a.name}") as mount, opened(mount.path / "new") as new:
        ask("kill-dataserver 0")
        try:
            os.write(new, CONTENT)
            with opened(mount.path / "f", os.O_RDONLY | os.O_DIRECT) as old:
                together(lambda: refused(EHOSTDOWN, os.read, old, 4096), lambda: refused(EHOSTDOWN, os.fsync, new))
        finally:
            ask("start-secured-dataserver")
        until("the write is stored", lambda: (b / "new").read_bytes() == CONTENT)


@check
def a_personal_mount_calls_writable_what_its_user_may_write(a, b):
    def writable():
        with as_user(USER):
            return [name for name in names if os.access(mount.path / name, os.W_OK, effective_ids=True)]

    need_root()
    names = [".", "theirs", "theirs/f", "homes", "homes/f", "homes/anna", "homes/anna/f"]
    for name in ("theirs", "homes", "homes/anna"):
        (a / name).mkdir()
        (a / name / "f").touch()
    minfs("user", "grant", "anna", "read", remote(a))
    minfs("user", "grant", "anna", "write", remote(a / "homes/anna"))
    with Mount("--security-dir", CERTIFICATES / "anna", "-o", f"personal={USER}", remote(a)) as mount:
        assert writable() == ["homes", "homes/anna", "homes/anna/f"]
        minfs("user", "grant", "anna", "write", remote(a))
        until("she may write everything", lambda: writable() == names)
        for path in (a, a / "homes/anna"):
            minfs("user", "revoke", "anna", remote(path))
        minfs("user", "grant", "anna", "read", remote(a))
        until("she may write nothing", lambda: writable() == [])
    minfs("user", "revoke", "anna", remote(a))


@check
def a_new_file_in_a_personal_mount_belongs_to_the_user_of_the_cluster(a, b):
    def ids(name):
        found = (b / name).lstat()
        return found.st_uid, found.st_gid

    need_root()
    (a / "team").mkdir()
    os.chown(a / "team", -1, 4242)
    (a / "team").chmod(0o2777)
    anna = ["--security-dir", CERTIFICATES / "anna"]
    minfs("user", "grant", "anna", "write", remote(a))
    minfs(*anna, "mkdir", remote(a / "by-command"))
    with Mount(*anna, "-o", "personal", remote(a)) as mount:
        for name in ("file", "team/file"):
            (mount.path / name).write_text("text")
        (mount.path / "directory").mkdir()
        (mount.path / "link").symlink_to("file")
        os.mkfifo(mount.path / "fifo")
    minfs("user", "revoke", "anna", remote(a))
    uid, gid = ids("by-command")
    assert uid != 0 and {ids(name) for name in ("file", "directory", "link", "fifo")} == {(uid, gid)}
    assert ids("team/file") == (uid, 4242)


@check
def a_personal_mount_changes_the_mode_of_its_root_or_refuses(a, b):
    def modes():
        return [stat.S_IMODE(path.stat().st_mode) for path in (mount.path, b)]

    need_root()
    with Mount("-o", "personal", remote(a)) as mount:
        assert modes() == [0o700, 0o755]
        for mode in (0o750, 0o700, 0o755):
            mount.path.chmod(mode)
            assert modes() == [mode, mode]
        refused(EPERM, os.chown, mount.path, USER, -1)
    # Here the mode is all that keeps other accounts out.
    with Mount("-o", f"personal={USER}", remote(a)) as mount:
        refused(EPERM, mount.path.chmod, 0o750)
        refused(EPERM, os.setxattr, mount.path, ACCESS, acl(7, 5, 0))
        mount.path.chmod(0o700)
        assert modes() == [0o700, 0o755]


@check
def a_copy_belongs_to_its_user_and_is_listed_with_her_name(a, b):
    (a / "source").mkdir()
    (a / "source/f").write_text("sample")
    minfs("user", "grant", "anna", "write", remote(a))
    anna, source = ["--security-dir", CERTIFICATES / "anna"], f"minfs:{remote(a / 'source')}"
    minfs(*anna, "cp", "-r", source, f"minfs:{remote(a / 'tree')}")
    minfs(*anna, "cp", f"{source}/f", f"minfs:{remote(a / 'single')}")
    minfs("cp", "-r", f"minfs:{remote(a / 'tree')}", f"minfs:{remote(a / 'by-admin')}")
    minfs("chown", "anna", remote(a / "source/f"))
    for caller in ([], anna):
        for name in ("tree", "tree/f", "single", "by-admin/f", "source/f"):
            assert " anna:" in minfs(*caller, "ls", "-ld", remote(a / name)) and " anna:" in minfs(*caller, "stat", remote(a / name))
    minfs("user", "revoke", "anna", remote(a))


@check
def a_right_that_is_taken_away_is_gone_from_the_cache(a, b):
    write_durably(a / "f", CONTENT)
    minfs("user", "grant", "anna", "read", f"/{a.name}")
    with Mount("--security-dir", CERTIFICATES / "anna", f"/{a.name}") as anna:
        assert (anna.path / "f").read_bytes() == (anna.path / "f").read_bytes() == CONTENT
        minfs("user", "revoke", "anna", f"/{a.name}")
        refused(EACCES, (anna.path / "f").read_bytes)


@check
def a_right_that_is_taken_away_costs_no_file_elsewhere(a, b):
    for name in ("project", "home"):
        (a / name).mkdir()
        minfs("user", "grant", "anna", "write", remote(a / name))
    closed = []

    def work(top):
        with contextlib.suppress(PermissionError):
            for n in range(100_000):
                (top / "home" / str(n)).write_text("closed")
                closed.append(str(n))
                (top / "project" / str(n)).write_text("until it is refused")

    def revoke():
        until("the mount queues changes", lambda: len(closed) > 20)
        minfs("user", "revoke", "anna", remote(a / "project"))

    with Mount("--security-dir", CERTIFICATES / "anna", f"/{a.name}") as anna:
        with opened(anna.path / "home/lock") as lock, opened(b / "home/lock") as other:
            assert gets(fcntl.flock, lock)
            together(lambda: work(anna.path), revoke)
            assert {(b / "home" / name).read_text() for name in closed} == {"closed"}
            assert not gets(fcntl.flock, other)
        with contextlib.suppress(OSError):
            sync(anna.path)  # takes the report of a file in `project` that was open


@check
def a_key_or_a_user_that_is_deleted_costs_no_closed_file(a, b):
    def write_until(name, *deletion):
        token, closed = local() / "token", []
        key = json.loads(minfs("--json", "user", "token", "bert", "--to", token))["key"]
        (a / name).mkdir()

        def work(top):
            with contextlib.suppress(OSError):
                for n in range(100_000):
                    (top / str(n)).write_text("closed")
                    closed.append(str(n))

        def delete():
            until("the mount queues changes", lambda: len(closed) > 20)
            minfs("user", *(word.format(key=key) for word in deletion))

        with Mount("--security-dir", CERTIFICATES / "guest", "--token-file", token, remote(a / name)) as mount:
            together(lambda: work(mount.path), delete)
            mount.kill()
        assert {(b / name / file).read_text() for file in closed} == {"closed"}, name

    minfs("user", "add", "bert")
    minfs("user", "grant", "bert", "write", remote(a))
    write_until("key", "key", "bert", "--delete", "{key}")
    write_until("user", "delete", "bert")


@check
def an_open_file_that_leaves_the_rights_gives_no_old_bytes(a, b):
    (a / "own").mkdir()
    write_durably(a / "own/f", b"old")
    minfs("user", "grant", "anna", "write", remote(a / "own"))

    def is_refused(file):
        with contextlib.suppress(OSError):
            return not os.pread(file, 9, 0)
        return True

    with Mount("--security-dir", CERTIFICATES / "anna", remote(a / "own")) as anna, opened(anna.path / "f", os.O_RDONLY) as file:
        assert os.pread(file, 9, 0) == b"old"
        (a / "own/f").rename(a / "private")
        write_durably(a / "private", b"new")
        until("it is refused", lambda: is_refused(file))


def gets(lock, file):
    with contextlib.suppress(BlockingIOError):
        lock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def store(file, content):
    os.pwrite(file, content, 0)
    os.fsync(file)


def stores(file, content):
    """Whether a write and its fsync succeed."""
    with contextlib.suppress(OSError):
        store(file, content)
        return True
    return False


@check
def a_lock_ends_with_the_right_at_its_file(a, b):
    def grant(path, right="write"):
        minfs("user", "grant", "anna", right, remote(path.parent))

    def revoke(path):
        minfs("user", "revoke", "anna", remote(path.parent))

    # The kind of lock, how its right is lost, and how it comes back.
    ways = {
        "revoked": (fcntl.lockf, revoke, grant),
        "revoked-flock": (fcntl.flock, revoke, grant),
        "downgraded": (fcntl.lockf, lambda path: grant(path, "read"), grant),
        "moved": (fcntl.lockf, lambda path: path.rename(a / "away"), lambda path: (a / "away").rename(path)),
    }
    for name in ["kept", *ways]:
        (a / name).mkdir()
        write_durably(a / name / "f", b"old")
        grant(a / name / "f")
    with Mount("--security-dir", CERTIFICATES / "anna") as anna, opened(anna.path / a.name / "kept/f", os.O_RDWR) as kept:
        fcntl.lockf(kept, fcntl.LOCK_EX)
        for name, (lock, lose, regain) in ways.items():
            held = os.open(anna.path / a.name / name / "f", os.O_RDWR)
            lock(held, fcntl.LOCK_EX)
            with opened(b / name / "f") as other:
                assert not gets(lock, other), name
                lose(a / name / "f")
                until(f"the lock is free: {name}", lambda lock=lock, other=other: gets(lock, other))
            regain(a / name / "f")
            for _ in range(2):
                refused(ESTALE, store, held, b"bad")
            with contextlib.suppress(OSError):
                os.close(held)
            assert (b / name / "f").read_bytes() == b"old", name
            with opened(b / "kept/f") as other:
                assert not gets(fcntl.lockf, other) and stores(kept, b"new"), name


@check
def a_renewed_token_keeps_the_session_and_its_locks(a, b):
    tokens = local()
    write_durably(a / "f", b"old")
    minfs("user", "grant", "anna", "write", remote(a))
    old, _ = (json.loads(minfs("--json", "user", "token", "anna", "--to", tokens / name)) for name in ("used", "next"))
    with Mount("--security-dir", CERTIFICATES / "guest", "--token-file", tokens / "used", remote(a)) as mount:
        with opened(mount.path / "f") as held, opened(b / "f") as other:
            fcntl.flock(held, fcntl.LOCK_EX)
            session = session_of(mount.path)["id"]
            (tokens / "next").rename(tokens / "used")
            minfs("user", "key", "anna", "--delete", old["key"])
            assert stores(held, b"new") and os.pread(other, 9, 0) == b"new"
            refused(EAGAIN, fcntl.flock, other, fcntl.LOCK_EX | fcntl.LOCK_NB)
            assert session_of(mount.path)["id"] == session


@check
def a_token_that_comes_late_costs_no_session(a, b):
    tokens = local()
    minfs("user", "grant", "anna", "write", remote(a))
    minfs("user", "token", "anna", "--to", tokens / "valid")
    minfs("token", "narrow", "--for", "1ms", "--to", tokens / "expired", env=os.environ | {"MINFS_TOKEN_FILE": str(tokens / "valid")})

    def show(name):
        (tokens / "next").write_bytes((tokens / name).read_bytes())
        (tokens / "next").rename(tokens / "used")

    def may_change():
        with contextlib.suppress(PermissionError):
            os.utime(held)
            return True

    show("valid")
    options = ["--no-write-leases", "--security-dir", CERTIFICATES / "guest", "--token-file", tokens / "used"]
    with Mount(*options, remote(a)) as mount, opened(mount.path / "f") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        show("expired")
        until("it is refused", lambda: not may_change())
        show("valid")
        until("it has the new token", may_change)
        assert stores(held, b"new")


def facts(root):
    """What a copy of this tree must have, too."""
    found = {}
    for path in [root, *root.rglob("*")]:
        has = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(has.st_mode) else path.is_symlink() and os.readlink(path)
        extended = {name: os.getxattr(path, name) for name in os.listxattr(path, follow_symlinks=False) if name.startswith("user.")}
        links = stat.S_ISDIR(has.st_mode) or has.st_nlink
        found[path.relative_to(root)] = (has.st_mode, has.st_uid, has.st_mtime_ns, links, extended, content)
    return found


@check
def a_backup_has_all_that_a_mount_can_make(a, b):
    (a / "closed").mkdir()
    write_durably(a / "closed/file", CONTENT)
    with opened(a / "closed/file") as file:
        os.pwrite(file, b"behind a hole", 9000 * KIB)
    os.link(a / "closed/file", a / os.fsdecode(b"caf\xe9"))
    os.setxattr(a / "closed/file", "user.colour", b"\0blue")
    os.utime(a / "closed/file", ns=(1, -1_234_567_891))
    os.mkfifo(a / "pipe")
    os.symlink("/nowhere", a / "link")
    (a / "closed").chmod(0o555)
    place, empty = local(), local()
    minfs("backup", "create", "--with-content", place)
    for to in [local() / "new", empty]:
        minfs("backup", "extract", place, f"/{a.name}", to)
        assert facts(to) == facts(b)
        (to / "closed").chmod(0o755)


main()
