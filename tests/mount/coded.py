"""Three DataServers, which convert nothing in the background."""

import os

from harness import MIB, ask, check, main, minfs, opened


@check
def whole_blocks_become_shards_at_once(a, b):
    minfs("erasure", "2+1", "--yes")
    content = os.urandom(4 * MIB)
    with opened(a / "f") as file:
        os.write(file, content)
        os.fsync(file)
    assert ask("shards") >= 3
    ask("kill-dataserver 0")
    assert (b / "f").read_bytes() == content


main()
