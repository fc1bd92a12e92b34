"""A secured cluster. The two mounts are the administrator's; anna may write /anna, and guest is no user."""

import os
import random
import stat
from errno import EACCES
from pathlib import Path

from harness import KIB, Mount, check, local, main, minfs, opened, refused, write_durably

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
def a_right_that_is_taken_away_is_gone_from_the_cache(a, b):
    write_durably(a / "f", CONTENT)
    minfs("user", "grant", "anna", "read", f"/{a.name}")
    with Mount("--security-dir", CERTIFICATES / "anna", f"/{a.name}") as anna:
        assert (anna.path / "f").read_bytes() == (anna.path / "f").read_bytes() == CONTENT
        minfs("user", "revoke", "anna", f"/{a.name}")
        refused(EACCES, (anna.path / "f").read_bytes)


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
