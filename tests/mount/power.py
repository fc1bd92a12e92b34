"""All machines lose power while a mount writes. Each server has an ext4 of its own, which is shut down without a flush."""

import contextlib
import fcntl
import itertools
import os
import random
import struct
import threading
from pathlib import Path

from harness import KIB, MIB, Mount, ask, check, local, main, need_root, opened, run, together, until, write_durably

CUTS = max(20 // int(os.environ.get("MINFS_MOUNT_SCALE", "1")), 1)
SEED = os.environ.get("MINFS_MOUNT_SEED", "1")
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2
# Contents that travel in the log, that go into packs, and that have several blocks.
SIZES = [100, 4 * KIB, 60 * KIB, 700 * KIB, 5 * MIB]


class Disk:
    """Takes the place of a data directory, with its files."""

    def __init__(self, path):
        self.path, self.image = Path(path), local() / "image"
        run("mkfs.ext4", "-q", "-d", path, self.image, "16G")
        run("mount", "-o", "loop", self.image, path)

    def lose_power(self):
        # The call hits the whole file system.
        assert self.path.is_mount()
        (self.path / "unflushed").write_text("lost")
        with opened(self.path, os.O_RDONLY) as root:
            fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))

    def restart(self):
        run("umount", self.path)
        # Another test's mount namespace may keep the stopped file system alive. Mounting the same file would return it.
        run("cp", "--sparse=always", self.image, f"{self.image}.copy")
        os.replace(f"{self.image}.copy", self.image)
        run("mount", "-o", "loop", self.image, self.path)
        with contextlib.suppress(FileNotFoundError):
            assert (self.path / "unflushed").read_text() != "lost", "the disk was flushed"
            (self.path / "unflushed").unlink()


def servers(action):
    ask(f"{action}-metaservers")
    for n in range(4):
        ask(f"{action}-dataserver {n}")


def create(directory, dice):
    """One fsync covers the files that were closed and renamed before it."""
    for n in itertools.count():
        closed, synced = (dice.randbytes(dice.choice(SIZES)) for _ in range(2))
        (directory / "new").write_bytes(closed)
        (directory / "new").rename(directory / f"closed-{n}")
        write_durably(directory / f"synced-{n}", synced)
        yield f"closed-{n}", 0, closed
        yield f"synced-{n}", 0, synced


def patch(directory, dice):
    write_durably(directory / "patched", bytes(9 * MIB))
    at = 0
    with opened(directory / "patched") as file:
        while True:
            content = dice.randbytes(dice.choice(SIZES[:-1]))
            assert os.pwrite(file, content, at) == len(content)
            os.fsync(file)
            yield "patched", at, content
            at += len(content) + dice.randrange(9000)


def write_until_the_cut(name, disks):
    """Returns the ranges that fsync has acknowledged."""
    mount, is_cut, synced = Mount(), threading.Event(), {create: [], patch: []}
    (mount.path / name).mkdir()

    def write(writer):
        try:
            for written in writer(mount.path / name, random.Random(f"{SEED} {name} {writer.__name__}")):
                synced[writer].append(written)
        except OSError:
            if not is_cut.is_set():
                raise

    def cut():
        enough = random.Random(f"{SEED} {name}").randrange(2, 30)
        try:
            until("both have written", lambda: all(len(ranges) >= enough for ranges in synced.values()))
        finally:
            is_cut.set()
            mount.kill()
        servers("kill")
        for disk in disks:
            disk.lose_power()

    together(lambda: write(create), lambda: write(patch), cut)
    return synced[create] + synced[patch]


@check
def power(a, b):
    need_root()
    servers("kill")
    with contextlib.ExitStack() as cleanup:
        disks, count = [], 0
        for path in os.environ["DATA_DIRS"].split(os.pathsep):
            disks.append(Disk(path))
            cleanup.callback(run, "umount", "--lazy", path)
        servers("start")
        for cut in range(CUTS):
            synced = write_until_the_cut(f"{a.name}/{cut}", disks)
            for disk in disks:
                disk.restart()
            servers("start")
            for name, at, content in synced:
                with opened(b / str(cut) / name, os.O_RDONLY) as file:
                    assert os.pread(file, len(content), at) == content, f"cut {cut}: {name} at {at}"
            count += len(synced)
    return f"{CUTS} power losses, {count} synced writes, seed {SEED}"


main()
