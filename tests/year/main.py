"""Runs story.py on machines with the Debian package and systemd, and checks.py after each chapter. It needs root.

MINFS_BIN_DIR has the programs, and MINFS_FORMER_PROGRAMS those of the last release. MINFS_SEED chooses the writes and what is lost.
"""

import os
import re
import shutil
import sys
import time
from pathlib import Path

TESTS, CACHE = Path(__file__).resolve().parents[1], Path.home() / ".cache/minfs"
sys.path += map(str, [TESTS / "install", TESTS / "integrations", CACHE / "s3", CACHE / "python-grpc-tools-protoc"])
os.environ |= {"GRPC_ENABLE_FORK_SUPPORT": "0", "GRPC_VERBOSITY": "NONE", "GRPC_DNS_RESOLVER": "native", "no_proxy": "*"}

import checks  # noqa: E402
import sandbox  # noqa: E402
import story  # noqa: E402
from common import PROGRAMS, ROOT, run  # noqa: E402
from world import ADDRESSES, Site  # noqa: E402

FORMER = Path(os.environ["MINFS_FORMER_PROGRAMS"]).resolve()


def prepare(work):
    sandbox.debian()
    shared, source = work / "shared", work / "former"
    source.mkdir()
    commit = re.search("Commit: `(.*)`", (ROOT / "CHANGELOG.md").read_text())[1]
    run("sh", "-c", 'git -C "$1" archive "$2" | tar -x -C "$3"', "-", ROOT, commit, source)
    for name, tree, programs in [("old", source, FORMER), ("new", ROOT, PROGRAMS)]:
        run(tree / "scripts/package.sh", "--quick", shared, env=os.environ | {"MINFS_BIN_DIR": str(programs)})
        [package] = shared.glob("minfs_*.deb")
        package.rename(shared / f"{name}.deb")
    shutil.copy(PROGRAMS / "minfs", shared)
    run("cc", "-std=c23", "-shared", "-fPIC", "-o", shared / "preload.so", TESTS / "faults/preload.c", "-ldl")
    run("chmod", "-R", "a+rX", shared)


def tell(site, chapter):
    site.chapter, began = chapter.__name__, time.monotonic()
    print(f"the site {site.chapter.replace('_', ' ')}")
    chapter(site)
    site.wait_for_writes(4)
    with site.still():
        failures = [failure for writer in site.writers for failure in writer.failures]
        print(f"    {sum(writer.acknowledged for writer in site.writers)} writes so far; {len(failures)} failed in this chapter")
        assert not (failures and hasattr(chapter, "is_quiet")), failures
        for check in checks.ALL:
            check(site)
        for writer in site.writers:
            writer.failures.clear()
    print(f"    {len(site.ledger.files)} paths and {len(site.ledger.versions)} locked versions are right, {time.monotonic() - began:.0f} s")


def test(work):
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    run("ip", "address", "add", f"{ADDRESSES['m1']}/24", "dev", "switch")
    (work / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in (ADDRESSES | {"localhost": "127.0.0.1"}).items()))
    run("mount", "--bind", work / "hosts", "/etc/hosts")
    sys.path.append(str(work / "former/src/proto"))
    site = Site(work, int(os.environ.get("MINFS_SEED", 1)), FORMER)
    print(f"MINFS_SEED={site.seed}")
    try:
        for chapter in story.CHAPTERS:
            tell(site, chapter)
    except BaseException:
        print(*[failure for writer in site.writers for failure in writer.failures[-2:]], site.minfs("cluster", code=None), sep="\n")
        for host in site.hosts:
            print(host("journalctl -u 'metaserver*' -u 'dataserver*' -u 'minfs-*' | grep -v ' INFO ' | tail -n 20", code=None))
        raise
    finally:
        site.has_ended.set()


sandbox.main("package", prepare, test)
