"""A secured cluster. The two mounts are the administrator's; anna may write /anna, and guest is no user."""

import os
import random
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


main()
