"""The only DataServer has a disk of 48 MiB."""

import os
import random
from errno import ENOSPC

from harness import MIB, check, main, refused, sync, write_durably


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
