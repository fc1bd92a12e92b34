"""The only MetaServer has a disk of 64 MiB, at METADATA_DISK."""

import itertools
import os
from errno import ENOSPC
from pathlib import Path

from harness import MIB, PROGRAM, check, fill, main, refused, remote, run, sync, until


def works(call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        assert error.errno == ENOSPC, error
        return False
    return True


@check
def queued_changes_wait_for_space_and_the_programs_behind_them_do_not(a, b):
    disk, closed = Path(os.environ["METADATA_DISK"]), []
    fill(a / "d")
    space = os.statvfs(disk)
    with open(disk / "filler", "wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, space.f_bavail * space.f_frsize - 6 * MIB)
    for name in map(str, itertools.islice(itertools.count(100), 20_000)):
        if not works((a / "d" / name).write_text, name):
            break
        closed.append(name)
    refused(ENOSPC, (a / "d/refused").mkdir)
    assert set(closed) <= set(os.listdir(a / "d")) and os.statvfs(a).f_blocks > 0
    # The queued changes may have fitted or not. Either way the call returns, and no closed file is lost.
    works(sync, a / "d/0")
    # The reader recalls the write lease, and waits for longer than a mount may take to give one back.
    run("sh", "-c", '"$0" --timeout 35s ls "$1" || true', PROGRAM, remote(a / "d"))
    (disk / "filler").unlink()
    until("there is space again", lambda: works((a / "d/later").touch) and works(sync, a / "d"))
    assert [(b / "d" / name).read_text() for name in closed] == closed


main()
