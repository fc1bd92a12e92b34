"""The only DataServer has a disk of 48 MiB."""

import os
import random
from errno import EDQUOT, ENOSPC

from harness import KIB, MIB, check, main, minfs, opened, refused, remote, sync, write_durably


@check
def a_quota_gives_edquot_in_close_and_a_full_one_in_write(a, b):
    minfs("quota", remote(a), "--bytes", KIB)
    file = os.open(a / "closed", os.O_WRONLY | os.O_CREAT)
    os.write(file, b"fits")
    os.write(file, bytes(KIB))
    refused(EDQUOT, os.close, file)
    for path in (a / "closed", a):
        refused(EDQUOT, sync, path)
    write_durably(a / "closed", bytes(KIB))
    with opened(b / "more") as file:
        refused(EDQUOT, os.write, file, b"x")


@check
def a_full_cluster_gives_enospc_and_loses_nothing(a, b):
    kept = random.Random(1).randbytes(5 * MIB)
    write_durably(a / "kept", kept)
    space = os.statvfs(a)
    assert 0 < space.f_bavail * space.f_frsize <= space.f_blocks * space.f_frsize <= 48 * MIB, space
    refused(ENOSPC, write_durably, a / "large", kept * 12)
    # Without an fsync, close tells.
    refused(ENOSPC, (a / "closed").write_bytes, kept * 12)
    for path in (a / "closed", a):
        refused(ENOSPC, sync, path)
    assert (b / "kept").read_bytes() == kept
    (b / "large").unlink()
    assert sorted(os.listdir(a)) == ["closed", "kept"]


main()
